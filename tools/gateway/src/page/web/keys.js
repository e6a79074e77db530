// Keys, and the history of the one that is chosen.

import { byId, element, fill, set, table } from "./dom.js";
import { grouped } from "./words.js";

/** Calls `choose` with the id of each key that is chosen. */
export function onKey(choose) {
  byId("keys").addEventListener("click", ({ target }) => {
    if (target.tagName === "BUTTON") choose(target.value);
  });
}

export function showKeys({ rows, has_more, history, trouble }) {
  const [chosen, focused] = [history[0], byId("keys").querySelector("button:focus")?.value];
  const row = ({ id, key, value, version }) => {
    const button = element("button", "link", key);
    set(button, { value: id, ariaPressed: String(id === chosen?.id) });
    return ["", button, value, grouped(version)];
  };
  const columns = [["Key", "data"], ["Value", "data"], ["Version", "figure"]];
  const text = note(rows, has_more, trouble);
  fill(byId("keys"), rows.length > 0 && table(columns, rows.map(row)), text && element("p", "empty", text));
  for (const button of byId("keys").querySelectorAll("button")) {
    if (button.value === focused) button.focus({ preventScroll: true });
  }

  const past = ({ revision, value }) => [value === null ? "none" : "", grouped(revision), value ?? "deleted"];
  fill(byId("history-title"), "History", chosen ? [" of ", element("code", "", chosen.key)] : []);
  fill(
    byId("history"),
    chosen
      ? table([["Revision", "figure"], ["Value", "data"]], history.map(past))
      : element("p", "empty", "Choose a key to see its earlier values."),
  );
}

function note(rows, hasMore, trouble) {
  if (trouble) return `These keys cannot be read: ${trouble}`;
  if (hasMore) return "There are more. Type the beginning of those that you look for.";
  return rows.length === 0 && (byId("prefix").value === "" ? "There is no key." : "No key begins like that.");
}
