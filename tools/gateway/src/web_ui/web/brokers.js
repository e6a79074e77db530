// The brokers: one card per broker with the end of its log, and a timeline of their roles.

import { onAction } from "./buttons.js";
import { byId, element, fill, set } from "./dom.js";
import { formatTime, formatCount, formatNumber, formatMs, formatBytes, formatDuration } from "./format.js";

/** Maximum number of records that a card shows. */
const CELLS_MAX = 6;
/** Number of characters that fit across a card. Each record takes those of its offset, and one more. */
const CARD_CHARACTERS = 26;
/** Minimum and maximum time span of the timeline. It grows to the maximum, and then scrolls. */
const LANES_MS = [30_000, 600_000];
/** The timeline shows a gap if two polls are further apart than this. */
const GAP_MS = 5000;

/** Cards by broker id. They are reused, so that their buttons keep the focus. */
const cards = new Map();
/** Timeline lanes by broker id: intervals, each with a role, a start and an end. */
const lanes = new Map();

export function showBrokers(overview, panel) {
  const { brokers } = overview;
  if (String([...cards.keys()]) !== String(brokers.map((broker) => broker.id))) {
    cards.clear();
    for (const broker of brokers) cards.set(broker.id, new Card(broker));
    byId("brokers").replaceChildren(...[...cards.values()].map((card) => card.element));
  }
  const end = Math.max(0, ...brokers.map((broker) => broker.metrics?.end_offset ?? 0));
  for (const broker of brokers) cards.get(broker.id).show(broker, overview, end, panel);
  showLanes(overview);
}

/** Returns a broker's role as a CSS class. */
function roleClass(broker, { leader }) {
  if (!broker.reachable) return "unreachable";
  if (leader === null) return "candidate";
  return broker.id === leader ? "leader" : "follower";
}

class Card {
  #halt;

  constructor({ id, address }) {
    this.badge = element("span", "badge");
    this.records = element("p", "records");
    this.replication = element("p", "replication");
    this.cells = element("div", "cells");
    this.cells.ariaHidden = "true";
    this.facts = element("dl");
    this.stop = element("button");
    this.freeze = element("button");
    onAction(this.stop, () => ({ press: this.#halt === "stopped" ? "start" : "stop", broker: id }));
    onAction(this.freeze, () => ({ press: this.#halt === "frozen" ? "start" : "freeze", broker: id }));
    this.buttons = element("div", "field", this.stop, this.freeze);
    const name = element("h3", "", `Broker ${id}`);
    name.title = address;
    const title = element("div", "title", name, this.badge);
    this.element = element("article", "", title, this.records, this.cells, this.replication, this.facts, this.buttons);
    this.element.id = `broker-${id}`;
  }

  show(broker, overview, end, panel) {
    const { id, metrics, lag_entries: lagEntries } = broker;
    const halt = (this.#halt = panel?.halted[id]);
    const current = broker.reachable ? metrics : null;
    const role = halt ? "unreachable" : roleClass(broker, overview);
    const labels = {
      leader: "leader",
      follower: current?.role,
      candidate: "no leader",
      unreachable: halt ?? (broker.snapshot ? "catching up" : "unreachable"),
    };
    set(this.element, { className: `broker ${role}` });
    set(this.badge, { textContent: labels[role] });

    // A follower applies a record shortly after it is in its log.
    const stored = lagEntries === 0 ? end : (metrics?.end_offset ?? 0);
    const pending = current ? Math.max(0, current.last_index - Math.max(...overview.brokers.map(commit))) : 0;
    const unit = `${stored === 1 ? " record" : " records"}${current ? "" : ", last seen"}`;
    fill(this.records, element("b", "", metrics ? formatNumber(stored) : "?"), unit);
    fill(this.cells, cells(stored, end, pending));
    set(this.replication, { textContent: describeReplication(broker, end - stored, pending) });

    const facts = [
      ["Version", metrics?.version ?? "–"],
      ["Uptime", current ? formatDuration(current.uptime_ms) : "–"],
      ["Clients", formatNumber(current?.clients)],
      ["Fsync", formatMs(current?.sync_ms)],
      ["Disk free", formatBytes(current?.disk_free)],
      ["Memory", formatBytes(current?.memory)],
    ];
    const fact = ([name, value]) => element("div", "", element("dt", "", name), element("dd", "", value));
    fill(this.facts, facts.map(fact));

    const [stop, freeze] = [halt === "stopped" ? "Start" : "Stop", halt === "frozen" ? "Resume" : "Freeze"];
    const primary = (isPrimary) => (isPrimary ? "primary" : "");
    set(this.buttons, { hidden: !panel });
    set(this.stop, { textContent: stop, ariaLabel: `${stop} broker ${id}`, className: primary(halt === "stopped") });
    set(this.freeze, { textContent: freeze, ariaLabel: `${freeze} broker ${id}` });
    set(this.freeze, { className: primary(halt === "frozen"), hidden: halt === "stopped" });
  }
}

const commit = (broker) => broker.metrics?.commit ?? 0;

/** Returns cells for the cluster's last records: the offset of each, and whether this broker has it. */
function cells(stored, end, pending) {
  const length = Math.min(CELLS_MAX, Math.floor(CARD_CHARACTERS / (formatNumber(end).length + 1)));
  const first = Math.max(0, end - length);
  const records = Array.from({ length }, (_, at) => first + at).map((offset) => {
    if (offset >= end) return element("i", "cell");
    return element("i", offset < stored ? "cell committed" : "cell missing", formatNumber(offset));
  });
  // An uncommitted entry has no offset yet.
  records.splice(end - first, 0, element("i", pending > 0 ? "cell next pending" : "cell next"));
  return records;
}

function describeReplication({ metrics, reachable, snapshot, lag_entries: lagEntries }, missing, pending) {
  if (snapshot) return `Receiving a snapshot: ${snapshot.percent}%, ${formatBytes(snapshot.received_bytes)}.`;
  if (!metrics) return "No response yet.";
  if (reachable && metrics.condition) return `Not ready: ${metrics.condition}.`;
  // An unreachable broker may have received more records since its last response.
  if (missing > 0 && !reachable) return `Up to ${formatCount(missing, "record")} behind. It catches up later.`;
  if (missing > 0) return `${formatCount(missing, "record")} behind.`;
  if (!reachable) return `Last response at ${formatTime(metrics.at_ms)}.`;
  if (lagEntries > 0) return `${formatCount(lagEntries, "entry", "entries")} behind.`;
  if (pending > 0) return "Its latest entries are waiting for a quorum.";
  return "Has all committed entries.";
}

function showLanes(overview) {
  const { at_ms: now, brokers } = overview;
  for (const id of lanes.keys()) if (!cards.has(id)) lanes.delete(id);
  for (const broker of brokers) {
    const lane = (lanes.get(broker.id) ?? []).filter((interval) => interval.until > now - LANES_MS[1]);
    const [last, role] = [lane.at(-1), roleClass(broker, overview)];
    const isContiguous = last && now - last.until < GAP_MS;
    if (isContiguous) last.until = now;
    if (!isContiguous || last.role !== role) lane.push({ role, from: now, until: now });
    lanes.set(broker.id, lane);
  }
  const from = Math.max(now - LANES_MS[1], Math.min(...[...lanes.values()].map((lane) => lane[0].from)));
  const totalMs = Math.max(LANES_MS[0], now - from);
  const percent = (ms) => `${((100 * ms) / totalMs).toFixed(1)}%`;
  const bar = (interval) => {
    const [swatch, start] = [element("i", `swatch ${interval.role}`), Math.max(interval.from, from)];
    Object.assign(swatch.style, { right: percent(now - interval.until), width: percent(interval.until - start) });
    return swatch;
  };
  const lane = ([id, intervals]) =>
    [element("span", "", `Broker ${id}`), element("div", "lane", intervals.map(bar))];
  fill(byId("lanes"), [...lanes].flatMap(lane));
  set(byId("lanes-span"), { textContent: `last ${formatDuration(totalMs)}` });
}
