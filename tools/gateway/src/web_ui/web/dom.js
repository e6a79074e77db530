// DOM helpers. Data from the cluster always becomes a text node, and is never parsed as markup.
//
// The UI can stay open for days, so unchanged elements are not touched. An idle cluster then costs the browser little,
// and a text selection or a screen reader keeps its position.

export const byId = (id) => document.getElementById(id);

const escapeControls = (text) =>
  text.replace(/(?![\n\t])[\p{Cc}\p{Bidi_Control}]/gu, (found) => `\\u{${found.codePointAt(0).toString(16)}}`);

/** Creates an element with classes and children. It skips false and null, and escapes control characters. */
export function element(tag, classes, ...children) {
  const created = document.createElement(tag);
  if (classes) created.className = classes;
  const present = children.flat().filter((child) => child !== false && child != null);
  created.append(...present.map((child) => (typeof child === "string" ? escapeControls(child) : child)));
  return created;
}

/** Converts a message to children for `element` or `fill`. Text in backticks becomes a `code` element. */
export const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? element("code", "", part) : part));

/** Sets properties, such as `textContent` or `hidden`, where they differ. */
export function set(target, properties) {
  for (const [name, value] of Object.entries(properties)) {
    if (target[name] !== value) target[name] = value;
  }
}

const rendered = new WeakMap();

/** Replaces the children of `parent`, unless it already has equal ones. A link or a button keeps the focus. */
export function fill(parent, ...children) {
  const fresh = element("div", "", ...children);
  if (rendered.get(parent)?.isEqualNode(fresh)) return;
  rendered.set(parent, fresh.cloneNode(true));
  const focused = parent.querySelector(":focus");
  parent.replaceChildren(...fresh.childNodes);
  const candidates = focused ? [...parent.querySelectorAll(focused.localName)] : [];
  candidates.find((candidate) => candidate.isEqualNode(focused))?.focus({ preventScroll: true });
}

/** Creates a table. A column is `[name, classes]`, and a row is `[classes, ...cells]`. */
export function table(columns, rows) {
  const head = columns.map(([name, classes]) => element("th", classes, name));
  const cell = (content, at) => {
    const created = element("td", columns[at][1], content);
    created.dataset.label = columns[at][0];
    return created;
  };
  const body = rows.map(([classes, ...cells]) => element("tr", classes, cells.map(cell)));
  return element("table", "", element("thead", "", element("tr", "", head)), element("tbody", "", body));
}
