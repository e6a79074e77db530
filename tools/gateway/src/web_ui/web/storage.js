// The storage page: the disk of each broker, what pins its log, and the largest topics.

import { element, table, withCode } from "./dom.js";
import { formatBytes, formatCount, formatDuration, formatNumber, formatRetention } from "./format.js";
import { listPanel, panel } from "./panel.js";
import { alert, badge, bar, card, facts, gauge, hint, numeric, pagedTable, topicLink } from "./widgets.js";

/** By default, `sequor check` warns if the room for more data is less than this share of the disk. */
const ROOM_SHARE_MIN = 0.1;
const HOUR_MS = 3_600_000;
const PRESSURE_WARNINGS = { Backpressure: "appends wait", Full: "full" };

export function storagePage(query) {
  const disks = (brokers) => [element("div", "columns disks", brokers.map(diskCard)), pinsCard(brokers)];
  const topics = listPanel({ ...query, view: "largest-topics" }, largestTopics, "There are no topics.", { once: true });
  return [panel({ view: "disks" }, disks), card("Largest topics", topics)];
}

function diskCard({ id, disk }) {
  const title = (...states) => element("div", "title", element("h2", "", `Broker ${id}`), states);
  if (!disk) return card("", title(badge("bad", "unreachable")));
  const { space, retained, log_bytes, checkpoint_bytes, checkpoint_error, is_reclaiming } = disk;
  const isLow = space && retained && roomBytes(retained) < ROOM_SHARE_MIN * space.size;
  const warning = PRESSURE_WARNINGS[retained?.pressure] ?? (isLow && "low on space");
  return card(
    "",
    title(is_reclaiming && badge("", "reclaiming"), warning && badge("bad", warning)),
    facts({ Log: formatBytes(log_bytes), Checkpoint: formatBytes(checkpoint_bytes), Free: formatBytes(space?.free) }),
    retained && retainedFacts(retained),
    space && diskBar(space, log_bytes),
    checkpoint_error && alert("bad", `The last checkpoint failed: ${checkpoint_error}`),
  );
}

const roomBytes = ({ live_bytes, live_bytes_max }) => Math.max(0, live_bytes_max - live_bytes);

function retainedFacts(retained) {
  const hours = roomBytes(retained) / retained.growth_bytes_per_hour;
  return facts({
    Retained: formatBytes(retained.live_bytes),
    Limit: formatBytes(retained.live_bytes_max),
    "Full in": hours > 0 && hours < 365 * 24 && formatDuration(hours * HOUR_MS),
  });
}

function diskBar({ size, free }, logBytes) {
  const otherBytes = Math.max(0, size - free - logBytes);
  const entry = (classes, text) => element("span", "", element("i", classes), text);
  const entries = [entry("series-0", "log"), entry("other", `other: ${formatBytes(otherBytes)}`)];
  return [
    bar(["", logBytes / size], ["other", otherBytes / size]),
    element("p", "key", entries, element("span", "last", `of ${formatBytes(size)}`)),
  ];
}

function pinsCard(brokers) {
  const pins = brokers.map(({ disk }) => disk?.pins ?? []);
  const adviceByHolder = new Map(pins.flat().map(({ holder, advice }) => [holder, advice]));
  const sizes = (holder) => pins.map((own) => formatBytes(own.find((pin) => pin.holder === holder)?.bytes));
  const columns = [["Holder", "name"], ...numeric(...brokers.map(({ id }) => `Broker ${id}`)), ["To release", "text"]];
  return card(
    "What pins the log",
    hint("A broker deletes a segment when nothing needs it. Several holders can pin the same segments."),
    table(columns, [...adviceByHolder].map(([holder, advice]) => ["", holder, ...sizes(holder), withCode(advice)])),
  );
}

function largestTopics(page) {
  const columns = [["Topic", "data name"], ...numeric("Records", "Retention", "Size"), ["Share", "share"]];
  const cells = ({ name, records, retention, bytes }) => [
    name ? topicLink(name) : "(no topic)",
    formatNumber(records),
    formatRetention(retention),
    formatBytes(bytes),
    gauge(bytes / (page.bytes || 1)),
  ];
  const total = `The readable records of ${formatCount(page.total, "topic")} take ${formatBytes(page.bytes)}.`;
  return [hint(total), ...pagedTable(page, columns, cells)];
}
