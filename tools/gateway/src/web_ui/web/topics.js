// The list of topics, and the page of a topic or a partition.

import { element, table } from "./dom.js";
import { formatBytes, formatNumber, formatRetention, formatTimestamp } from "./format.js";
import { groupsOfTopic } from "./groups.js";
import { listPanel, panel } from "./panel.js";
import { NO_SUCH_TOPIC, recordsCard } from "./records.js";
import { pageUrl, topicPath, withQuery } from "./url.js";
import { card, facts, link, numeric, pagedTable, pager, topicLink } from "./widgets.js";

const lastWrite = (topic) => formatTimestamp(topic.last_write_ms ?? 0);

const retentionWithSource = (topic) => `${formatRetention(topic.retention)} (${topic.retention_source})`;

export function topicsPage(query) {
  const columns = [["Topic", "data name"], ...numeric("Partitions", "Records", "Size", "Retention", "Last write")];
  const row = (topic) => {
    const counts = [topic.partitions, topic.records].map(formatNumber);
    const retention = retentionWithSource(topic);
    return ["", topicLink(topic.name), ...counts, formatBytes(topic.bytes), retention, lastWrite(topic)];
  };
  const render = ({ rows, next }) => [
    table(columns, rows.map(row)),
    pager("", { First: query.from && withQuery({ from: "" }), Next: next && withQuery({ from: next }) }),
  ];
  const empty = "There are no topics. `sequor append --topic NAME` creates one.";
  return card("", listPanel({ ...query, view: "topics" }, render, empty));
}

export function topicPage(query, name) {
  if (name.endsWith("*")) return recordsCard(query, name);
  const render = ({ topic, partitions }) => [
    card("", summary(topic)),
    topic.partitions > 1 ? partitionsCard(name, partitions) : recordsCard(query, name),
    card("Consumer groups", groupsOfTopic(topic.name)),
  ];
  return panel({ ...query, view: "topic", name }, render, { once: true, missing: NO_SUCH_TOPIC });
}

const summary = (topic) =>
  facts({
    "Partition of": topic.name.includes("#") && topicLink(topic.name.split("#")[0]),
    Partitions: topic.partitions > 1 && formatNumber(topic.partitions),
    Records: formatNumber(topic.records),
    Size: formatBytes(topic.bytes),
    "First offset": topic.partitions === 1 && formatNumber(topic.first_offset),
    "End offset": topic.partitions === 1 && formatNumber(topic.end_offset),
    Retention: retentionWithSource(topic),
    "Last write": lastWrite(topic),
  });

function partitionsCard(name, page) {
  const columns = [["Partition", "data name"], ...numeric("First offset", "End offset", "Size", "Last write")];
  const cells = (it) =>
    [topicLink(it.name), ...[it.first_offset, it.end_offset].map(formatNumber), formatBytes(it.bytes), lastWrite(it)];
  const merged = link("Records of all partitions", pageUrl(topicPath(`${name}#*`)), "button");
  return card("", element("div", "title", element("h2", "", "Partitions"), merged), pagedTable(page, columns, cells));
}
