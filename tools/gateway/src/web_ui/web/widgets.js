// The elements that the pages share.

import { element, table, withCode } from "./dom.js";
import { formatNumber } from "./format.js";
import { pageUrl, topicPath, withQuery } from "./url.js";

/** Maximum number of topics in a cell. */
const TOPICS_MAX = 3;

export const link = (text, href, classes = "") => Object.assign(element("a", classes, text), { href });
export const note = (text) => element("p", "empty", withCode(text));
export const hint = (text) => element("p", "hint", withCode(text));
export const card = (title, ...children) =>
  element("section", "card", title !== "" && element("h2", "", title), ...children);

/** `kind` is `good`, `warning`, `bad` or empty. */
export const badge = (kind, text) => element("span", `badge ${kind}`, text);
export const alert = (kind, text) => element("p", `alert ${kind}`, withCode(text));

/** Returns right-aligned columns for `table`. */
export const numeric = (...names) => names.map((name) => [name, "numeric"]);

export const topicLink = (name) => link(name || "(the log)", pageUrl(topicPath(name)));

export function topicLinks(names) {
  const links = names.slice(0, TOPICS_MAX).flatMap((name) => [", ", topicLink(name)]).slice(1);
  return [...links, names.length > TOPICS_MAX && ` and ${names.length - TOPICS_MAX} more`];
}

/** Returns a row of labelled values. Those that are false are omitted. */
export function facts(values) {
  const fact = ([name, value]) => element("div", "", element("dt", "", name), element("dd", "", value));
  return element("dl", "facts", Object.entries(values).filter(([, value]) => value !== false).map(fact));
}

/** Returns a bar. Each part is `[classes, share]`, with a share from 0 to 1. */
export function bar(...parts) {
  const segment = ([classes, share]) => {
    const created = element("i", classes);
    created.style.width = `${(100 * share).toFixed(1)}%`;
    return created;
  };
  return element("span", "bar", parts.filter(([, share]) => share > 0).map(segment));
}

/** Returns a bar with its percentage, which is rounded down. */
export const gauge = (share, classes = "") =>
  element("span", "gauge", bar([classes, share]), element("span", "", `${Math.floor(100 * share)}%`));

/** Returns a text and buttons. `urls` has the URL of each button by its label, or false to omit it. */
export function pager(text, urls) {
  const buttons = Object.entries(urls).map(([label, url]) => url && link(label, url, "button"));
  return buttons.some(Boolean) && element("div", "pager", element("span", "none", text), buttons);
}

/** Returns the table and the pager for one page of a list. `cells(row)` returns the cells of a row. */
export function pagedTable({ rows, skip, total, size }, columns, cells) {
  const end = skip + rows.length;
  return [
    table(columns, rows.map((row) => ["", ...cells(row)])),
    pager(`${formatNumber(skip + 1)}–${formatNumber(end)} of ${formatNumber(total)}`, {
      Previous: skip > 0 && withQuery({ skip: Math.max(0, skip - size) }),
      Next: end < total && withQuery({ skip: end }),
    }),
  ];
}
