// The latest records of the log, newest first.

import { byId, fill } from "./dom.js";
import { formatNumber } from "./format.js";
import { recordsTable, seekForm } from "./records.js";
import { currentRoute, pageUrl } from "./url.js";
import { note, pager } from "./widgets.js";

let newest = null;
let isPaused = false;

byId("pause").after(seekForm(""));
byId("pause").addEventListener("click", ({ target }) => {
  isPaused = !isPaused;
  target.textContent = isPaused ? "Resume" : "Pause";
  showLog();
});

export function showLog(log = newest) {
  newest = log;
  if (!log || isPaused || byId("log-page").hidden) return;
  // Replacing a link while it is pressed would cancel the click.
  if (byId("records").querySelector("a:active")) return;
  const { records } = log;
  const text = describe(log);
  fill(
    byId("records"),
    records.length > 0 && recordsTable("", records.toReversed()),
    text && note(text),
    pager("", { Older: records[0]?.offset > 0 && pageUrl(["log"], { before: records[0].offset }) }),
  );
}

function describe({ records, searched_from, error }) {
  if (error) return `The log cannot be read: ${error}`;
  if (!currentRoute().query.producer) return records.length > 0 ? "" : "The log has no records.";
  const none = records.length > 0 ? "" : "No record has a producer with this prefix. ";
  const searched = `Not all records before offset ${formatNumber(searched_from)} were searched.`;
  return none + (searched_from === null ? "" : searched);
}
