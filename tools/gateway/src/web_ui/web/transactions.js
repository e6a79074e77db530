// The list of staged transactions.

import { formatBytes, formatDuration, formatNumber } from "./format.js";
import { listPanel } from "./panel.js";
import { badge, card, hint, numeric, pagedTable, topicLinks } from "./widgets.js";

const COLUMNS = [
  ["Owner", "data name"],
  ["Topics", "data"],
  ...numeric("ID", "Age", "Timeout", "Records", "Size"),
  ["State"],
];

const cells = ({ id, owner, topics, age_ms, timeout_ms, records, bytes, state }) => [
  owner,
  topics.length > 0 ? topicLinks(topics) : "–",
  id,
  formatDuration(age_ms),
  formatDuration(timeout_ms),
  formatNumber(records),
  formatBytes(bytes),
  badge(state === "open" ? "good" : "bad", state),
];

export function transactionsPage(query) {
  const render = (page) => pagedTable(page, COLUMNS, cells);
  return [
    card("", listPanel({ ...query, view: "transactions" }, render, "No transaction is open.")),
    hint("Staged records take disk space, but delay no reader. `sequor transaction abort ID` discards them."),
  ];
}
