// Pages of records. A topic name is empty for the log, and ends with `*` for several topics with the log's offsets.

import { byId, element, table } from "./dom.js";
import { formatNumber, formatTimestamp } from "./format.js";
import { panel } from "./panel.js";
import { pageUrl, topicPath } from "./url.js";
import { alert, card, link, note, pager, topicLink } from "./widgets.js";

export const NO_SUCH_TOPIC = "There is no such topic. It may have been deleted.";

export function recordsTable(name, records) {
  const ifMixed = (cell) => (name === "" || name.endsWith("*") ? [cell] : []);
  const none = (text) => element("span", "none", text);
  const row = ({ offset, timestamp_ms, topic, producer, sequence, key, value }) => [
    "",
    link(formatNumber(offset), pageUrl([...topicPath(name), offset])),
    formatTimestamp(timestamp_ms),
    ...ifMixed(topic === null ? none("–") : topicLink(topic)),
    [producer, none(` · ${formatNumber(sequence)}`)],
    key ?? none("–"),
    value ?? none("tombstone"),
  ];
  const texts = [...ifMixed("Topic"), "Producer · sequence", "Key"].map((title) => [title, "data short"]);
  return table([["Offset", "numeric"], ["Time", "time"], ...texts, ["Value", "data value"]], records.map(row));
}

/** Returns the form that goes to an offset or a time. */
export function seekForm(name) {
  const form = byId("seek").content.firstElementChild.cloneNode(true);
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const { offset, time } = Object.fromEntries(new FormData(form));
    form.reset();
    location.hash = pageUrl(topicPath(name), time ? { time: Date.parse(time) } : { offset: offset.replace(/,/g, "") });
  });
  return form;
}

/** Returns the page that the query selects with `offset`, `time` or `before`, and otherwise the last page. */
export function recordsCard(query, name) {
  const url = (start) => pageUrl(topicPath(name), start);
  const render = ({ rows, first, end, from, size }) => {
    const next = rows.length === size ? rows.at(-1).offset + 1 : end;
    const isTrimmed = Number(query.offset ?? query.before - 1) < first;
    return [
      isTrimmed && alert("warning", `The records before offset ${formatNumber(first)} were trimmed.`),
      rows.length > 0 ? recordsTable(name, rows) : note(`There are no records${first < end ? " from here on" : ""}.`),
      pager(name.endsWith("*") ? "In the order of the log, and with its offsets" : "", {
        Oldest: from > first && url({ offset: first }),
        Older: from > first && url({ before: from }),
        Newer: next < end && url({ offset: next }),
        Newest: url({}),
      }),
    ];
  };
  const records = panel({ ...query, view: "records", name }, render, { once: true, missing: NO_SUCH_TOPIC });
  return card("", element("div", "title", element("h2", "", "Records"), seekForm(name)), records);
}
