// The newest records of the log.

import { byId, element, set } from "./dom.js";
import { grouped } from "./words.js";

/** By offset. A record never changes, so its row stays while it is among the newest. */
const rows = new Map();
let [newest, isPaused] = [null, false];

byId("pause").addEventListener("click", ({ target }) => {
  isPaused = !isPaused;
  target.textContent = isPaused ? "Go on" : "Pause";
  if (newest) showLog(newest);
});

export function showLog(log) {
  newest = log;
  if (isPaused) return;
  const offsets = new Set(log.records.map((record) => record.offset));
  for (const [offset, old] of rows) {
    if (!offsets.has(offset) && rows.delete(offset)) old.remove();
  }
  let older = null;
  for (const record of log.records) {
    if (!rows.has(record.offset)) rows.set(record.offset, byId("records").insertBefore(row(record), older));
    older = rows.get(record.offset);
  }
  const text = note(log);
  set(byId("log-note"), { textContent: text, hidden: text === "" });
}

function row({ offset, producer, key, value }) {
  const cell = (text, none) => (text === null ? element("td", "none", none) : element("td", "data", text));
  const cells = [element("td", "figure", grouped(offset)), cell(producer), cell(key, "–"), cell(value, "tombstone")];
  return element("tr", "", cells);
}

function note({ records, searched_from, trouble }) {
  if (trouble) return `The log cannot be read: ${trouble}`;
  if (byId("producer").value.trim() === "") return records.length > 0 ? "" : "The log has no records.";
  const none = records.length > 0 ? "" : "No record is of a producer whose name begins like that. ";
  const searched = `Not all records before offset ${grouped(searched_from)} were searched.`;
  return none + (searched_from === null ? "" : searched);
}
