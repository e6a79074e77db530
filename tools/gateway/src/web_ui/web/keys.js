// The key browser, and the history of the selected key.

import { byId, element, fill, table, withCode } from "./dom.js";
import { formatNumber } from "./format.js";
import { currentRoute, pageUrl } from "./url.js";
import { expandable } from "./values.js";
import { link } from "./widgets.js";

export function showKeys({ rows, has_more, history, error }) {
  const selected = history[0];
  const { prefix } = currentRoute().query;
  const keyLink = ({ id, key }) => link(key, pageUrl(["keys"], { prefix, key: id }));
  const row = (item) => [item.id === selected?.id ? "selected" : "", keyLink(item), valueOf(item), item.version];
  const columns = [["Key", "data name"], ["Value", "data"], ["Version", "numeric"]];
  const text = note(rows, has_more, error, prefix);
  const message = text && element("p", "empty", withCode(text));
  fill(byId("keys"), rows.length > 0 && table(columns, rows.map(row)), message);

  const revisionRow = (item) =>
    [item.value === null ? "none" : "", formatNumber(item.revision), valueOf(item) ?? "deleted"];
  fill(byId("history-title"), "History", selected ? [" of ", element("code", "", selected.key)] : []);
  fill(
    byId("history"),
    selected
      ? table([["Revision", "numeric"], ["Value", "data"]], history.map(revisionRow))
      : element("p", "empty", "Select a key to see its earlier values."),
  );
}

const valueOf = ({ id, key, value, revision }) =>
  value && expandable(value, `Key ${key} at revision ${formatNumber(revision)}`, { key: id, revision });

function note(rows, hasMore, error, prefix) {
  if (error) return `These keys cannot be read: ${error}`;
  if (hasMore) return "There are more keys. Type a prefix to narrow the list.";
  return rows.length === 0 && (prefix ? "No key has this prefix." : "There are no keys.");
}
