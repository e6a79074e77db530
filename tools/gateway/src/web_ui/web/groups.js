// The list of consumer groups, and the page of a group.

import { table } from "./dom.js";
import { formatCount, formatDuration, formatNumber, formatTimestamp } from "./format.js";
import { listPanel, panel } from "./panel.js";
import { pageUrl, topicPath } from "./url.js";
import { alert, badge, card, facts, link, note, numeric, pagedTable, topicLinks } from "./widgets.js";

/** A group counts as stalled once its records have been pending for this long. */
const STALLED_AFTER_MS = 10_000;

const COLUMNS = [["Group", "data name"], ["Topic", "data"], ...numeric("Lag", "Last commit"), ["State"]];

const formatLag = ({ lag, is_upper_bound }) => `${is_upper_bound ? "at most " : ""}${formatNumber(lag)}`;

const cells = (group) => [
  link(group.name, pageUrl(["groups", group.name])),
  topicLinks(group.topics),
  formatLag(group),
  formatTimestamp(group.committed_ms),
  [state(group), " ", group.dead_letters > 0 && badge("warning", formatCount(group.dead_letters, "dead letter"))],
];

function state({ lag, trimmed, waiting_ms, has_members, last_error }) {
  if (trimmed > 0) return badge("bad", "offset trimmed");
  if (last_error) return badge("bad", "failed");
  if (!has_members) return badge(lag > 0 ? "warning" : "", "no members");
  if (lag > 0 && waiting_ms >= STALLED_AFTER_MS) return badge("bad", `stalled for ${formatDuration(waiting_ms)}`);
  return badge("good", lag > 0 ? "processing" : "up to date");
}

export function groupsPage(query) {
  const empty = "There are no consumer groups. `sequor consumer run` creates one.";
  return card("", listPanel({ ...query, view: "groups" }, (page) => pagedTable(page, COLUMNS, cells), empty));
}

export function groupsOfTopic(name) {
  const render = ({ rows, total }) => [
    table(COLUMNS, rows.map((group) => ["", ...cells(group)])),
    total > rows.length && note(`And ${formatNumber(total - rows.length)} more.`),
  ];
  return listPanel({ view: "groups", name }, render, "No group reads this topic.");
}

export function groupPage(query, name) {
  const columns = [["Partition", "data name"], ...numeric("Committed offset", "Lag"), ["State"], ["Active member"]];
  const partitionCells = (partition) => [
    partition.name,
    link(formatNumber(partition.position), pageUrl(topicPath(partition.topic), { offset: partition.position })),
    formatLag(partition),
    state(partition),
    partition.member || "–",
  ];
  const render = ({ group, partitions }) => [
    group.trimmed > 0 && alert("bad", describeTrimmed(group)),
    group.last_error && alert("bad", `The last attempt failed: ${group.last_error}`),
    card("", summary(group)),
    card("Offsets", pagedTable(partitions, columns, partitionCells)),
  ];
  const missing = "There is no such group. It may have been deleted.";
  return panel({ ...query, view: "group", name }, render, { missing });
}

const describeTrimmed = ({ trimmed, is_trimmed_exact }) =>
  `${is_trimmed_exact ? "" : "At most "}${formatCount(trimmed, "unprocessed record was", "unprocessed records were")}` +
  " trimmed.";

const summary = (group) =>
  facts({
    State: state(group),
    Topic: topicLinks(group.topics),
    Lag: formatLag(group),
    "Dead letters": formatNumber(group.dead_letters),
    "Last commit": formatTimestamp(group.committed_ms),
  });
