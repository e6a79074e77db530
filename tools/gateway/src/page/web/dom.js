// Elements. Whatever comes from the cluster becomes a text node here, and never markup.
//
// A page stays open for days. So nothing is touched that has not changed: an idle cluster costs the browser little, and
// a selection or a screen reader keeps its place.

export const byId = (id) => document.getElementById(id);

/** An element with classes and children. A child that is false or null is left out. */
export function element(tag, classes, ...children) {
  const made = document.createElement(tag);
  if (classes) made.className = classes;
  made.append(...children.flat().filter((child) => child !== false && child != null));
  return made;
}

/** Sets properties, such as `textContent` or `hidden`, where they differ. */
export function set(target, properties) {
  for (const [name, value] of Object.entries(properties)) {
    if (target[name] !== value) target[name] = value;
  }
}

const shown = new WeakMap();

/** Gives a parent these children, unless it has such ones already. */
export function fill(parent, ...children) {
  const fresh = element("div", "", ...children);
  if (shown.get(parent)?.isEqualNode(fresh)) return;
  shown.set(parent, fresh.cloneNode(true));
  parent.replaceChildren(...fresh.childNodes);
}

/** A table. A column is its name and its classes. A row is its classes and its cells. */
export function table(columns, rows) {
  const head = columns.map(([name, classes]) => element("th", classes, name));
  const cell = (content, at) => element("td", columns[at][1], content);
  const body = rows.map(([classes, ...cells]) => element("tr", classes, cells.map(cell)));
  return element("table", "", element("thead", "", element("tr", "", head)), element("tbody", "", body));
}
