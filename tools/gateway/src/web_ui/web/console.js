// The console: pages of topics, groups and records. It reads only when the user asks for a page.

import { byId, element, fill, set, table, withCode } from "./dom.js";
import { formatNumber, formatTimestamp } from "./format.js";
import { describeRecord } from "./record.js";

/** Longer than the gateway's own timeout. */
const REQUEST_TIMEOUT_MS = 15_000;

/** The newest request for each element, so that a late response cannot replace a newer one. */
const newest = new Map();
let request;

async function load(id, parameters, render) {
  const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  newest.set(id, signal);
  const read = async () => {
    const response = await request(parameters, signal);
    return response.ok ? { page: await response.json() } : { error: await response.text() };
  };
  const { page, error } = await read().catch(() => ({ error: "The gateway is not responding." }));
  if (newest.get(id) !== signal) return;
  const hadFocus = byId(id).contains(document.activeElement);
  byId(id).replaceChildren(element("div", "", error ? note(error) : render(page)));
  byId(id).scrollTop = 0;
  if (hadFocus) byId(id).focus();
}

const note = (text) => element("p", "empty", withCode(text));
const numeric = (name) => [name, "numeric"];

function action(text, onclick, classes = "link") {
  return Object.assign(element("button", classes, text), { onclick });
}

function showList(view, from = "") {
  const prefix = byId("console-prefix").value.trim();
  const topic = ({ name, records, end, written_ms }) =>
    ["", action(name, () => reveal(name)), formatNumber(records), formatNumber(end), formatTimestamp(written_ms ?? 0)];
  const group = ({ name, topic, position, lag, is_exact }) => {
    const input = action(topic ?? "(the log)", () => reveal(topic ?? "", { offset: position }));
    return ["", name, input, `${is_exact ? "" : "at most "}${formatNumber(lag)}`];
  };
  const [columns, row] = view === "topics"
    ? [[["Topic", "data"], numeric("Records"), numeric("End"), numeric("Last write")], topic]
    : [[["Group", "data"], ["Topic", "data"], numeric("Lag")], group];
  load("console-list", { view, prefix, from }, ({ rows, next }) => [
    rows.length > 0 ? table(columns, rows.map(row)) : note(`There are no such ${view}.`),
    element(
      "div",
      "field pager",
      from !== "" && action("First page", () => showList(view), ""),
      next !== null && action("Next page", () => showList(view, next), ""),
    ),
  ]);
}

/** Like `browse`, but also expands the section, which is collapsed on a phone. */
function reveal(topic, start) {
  const section = byId("console-records").closest("section");
  if (!byId("console-records").checkVisibility()) section.querySelector(".toggle").click();
  section.scrollIntoView({ block: "nearest" });
  browse(topic, start);
}

/** Shows records of a topic, or of the log if `topic` is empty. `start` has an `offset` or a `time`. */
function browse(topic, start = {}) {
  set(byId("console-go").elements.topic, { value: topic });
  load("console-records", { view: "records", topic, ...start }, recordPage);
}

/** Renders a page of records. Its `topic` ends with `*` if it has several topics or partitions, and log offsets. */
function recordPage({ topic, rows, first, end, from, size, exists }) {
  if (!exists) return note("There is no such topic.");
  const isMerged = topic.endsWith("*");
  const ofLog = (cell) => (topic === "" || isMerged ? [cell] : []);
  const row = ({ offset, timestamp, topic: name, key, value }) => {
    const link = action(formatNumber(offset), () => open(topic, offset));
    return ["", link, formatTimestamp(timestamp), ...ofLog(name ?? "–"), key ?? "–", value ?? "(tombstone)"];
  };
  const columns = [numeric("Offset"), numeric("Time"), ...ofLog(["Topic", "data"]), ["Key", "data"], ["Value", "data"]];
  const go = (text, start) => action(text, () => browse(topic, start), "");
  const next = rows.length === size ? rows.at(-1).offset + 1 : end;
  const hint = isMerged
    ? `These are the records of ${topic}, in the order of the log and with its offsets.`
    : `The first offset is ${formatNumber(first)}, and the end offset is ${formatNumber(end)}.`;
  return [
    element("p", "hint", hint),
    rows.length > 0 ? table(columns, rows.map(row)) : note("There are no records from here on."),
    element(
      "div",
      "field pager",
      from > first && [go("Oldest", { offset: first }), go("Older", { before: from })],
      next < end && go("Newer", { offset: next }),
      go("Newest", {}),
    ),
  ];
}

function open(topic, offset) {
  fill(byId("value-title"), `Record at offset ${formatNumber(offset)} of ${topic || "the log"}`);
  byId("value-text").replaceChildren("Loading…");
  byId("value").showModal();
  const render = (record) => (record ? describeRecord(record) : note("This record was trimmed or deleted."));
  load("value-text", { view: "record", topic, offset }, render);
}

/** Connects the console's forms. `get(parameters, signal)` fetches a page. */
export function startConsole(get) {
  request = get;
  byId("console-find").addEventListener("submit", (event) => {
    event.preventDefault();
    showList(event.submitter.value);
  });
  byId("console-go").addEventListener("submit", (event) => {
    event.preventDefault();
    const { topic, offset, time } = event.target.elements;
    const start = time.value ? { time: Math.max(0, Date.parse(time.value)) } : { offset: offset.value };
    event.target.elements.offset.value = time.value = "";
    browse(topic.value.trim(), start);
  });
}

/** Shows the first page of topics and the end of the log. */
export function resetConsole() {
  showList("topics");
  browse("");
}
