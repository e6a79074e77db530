// Charts of the metrics since the UI was opened. The legends show the latest values.

import { byId, element, fill, set } from "./dom.js";
import { formatNumber, formatMs } from "./format.js";
import { linePlot } from "./line-plot.js";

/** At this many points, each pair is merged into its maximum, so that peaks survive downsampling. */
const POINTS_MAX = 1200;
/** A series has a gap if two polls are more than this many seconds apart. */
const GAP_S = 5;
/** Minimum time over which the throughput is measured. Polls are more frequent when the leader changes. */
const RATE_WINDOW_MIN_MS = 800;
/** Maximum number of consumer groups in the lag chart. Those with the largest lag are shown. */
const GROUPS_MAX = 5;

class Chart {
  #times = [];
  /** The values of each series, by name. */
  #values = new Map();
  #isVisible = false;

  constructor(id, format, emptyText) {
    Object.assign(this, { format, legend: element("p", "legend"), plot: element("div", "plot") });
    this.placeholder = element("p", "empty", emptyText);
    this.plot.ariaHidden = "true";
    byId(id).append(this.legend, this.plot, this.placeholder);
    new IntersectionObserver((changes) => {
      this.#isVisible = changes.at(-1).isIntersecting;
      this.#draw();
    }).observe(this.plot);
    new ResizeObserver(() => this.#draw()).observe(this.plot);
  }

  has(name) {
    return this.#values.has(name);
  }

  /** Adds one poll as `[name, value]` pairs. Series that are not listed are removed. */
  add(atMs, named) {
    const [time, last, now] = [atMs / 1000, this.#times.at(-1), new Map(named)];
    if (time <= last) return;
    const isSame = now.size === this.#values.size && named.every(([name]) => this.has(name));
    if (!isSame) {
      this.#values = new Map(named.map(([name]) => [name, this.#values.get(name) ?? this.#times.map(() => null)]));
    }
    if (time - last > GAP_S) this.#push(last + 1, new Map());
    this.#push(time, now);
    const latest = (name) => element("b", "", this.format(now.get(name)));
    const entry = (name, at) => element("span", "", element("i", `swatch series-${at}`), latest(name), ` ${name}`);
    fill(this.legend, [...this.#values.keys()].map(entry));
    set(this.placeholder, { hidden: now.size > 0 });
    set(this.plot, { hidden: now.size === 0 });
    this.#draw();
  }

  #push(time, now) {
    this.#times.push(time);
    for (const [name, values] of this.#values) values.push(now.get(name) ?? null);
    if (this.#times.length < POINTS_MAX) return;
    const higher = (one, other) => (one === null || other > one ? other : one);
    this.#times = this.#times.filter((_, at) => at % 2 === 1);
    for (const [name, values] of this.#values) {
      this.#values.set(name, this.#times.map((_, at) => higher(values[2 * at], values[2 * at + 1])));
    }
  }

  #draw() {
    if (!this.#isVisible || document.hidden || this.#values.size === 0) return;
    const { clientWidth, clientHeight } = this.plot;
    this.plot.replaceChildren(linePlot(clientWidth, clientHeight, this.#times, [...this.#values.values()]));
  }
}

const throughput = new Chart("throughput", formatNumber);
const requests = new Chart("requests", formatNumber);
const latency = new Chart("latency", formatMs);
const lag = new Chart("lag", formatNumber, "There are no consumer groups to chart.");

/** When the current measurement of the throughput started, and the end offset then, if it is known. */
let start = { atMs: 0, end: undefined };

/** Adds the committed records per second. They are counted by the end offset, which retries do not advance. */
function showThroughput(atMs, leader, brokers) {
  const elapsedMs = atMs - start.atMs;
  if (leader !== null && elapsedMs < RATE_WINDOW_MIN_MS) return;
  // The rate is unknown after a gap in the polls, and while no broker responds.
  const isObserved = elapsedMs <= 1000 * GAP_S && brokers.some((broker) => broker.reachable);
  const from = isObserved ? start.end : undefined;
  const end = brokers.find((broker) => broker.id === leader)?.metrics.end_offset ?? from;
  let rate = end >= from ? (1000 * (end - from)) / elapsedMs : null;
  if (isObserved && leader === null) rate = 0;
  throughput.add(atMs, [["committed records/s", rate]]);
  start = { atMs, end };
}

export function showCharts({ at_ms, leader, brokers, groups }) {
  const all = (name) =>
    brokers.map((it) => (it.reachable ? it.metrics[name] : null)).filter((value) => value !== null);
  const sum = (name) => (all(name).length > 0 ? all(name).reduce((sum, value) => sum + value) : null);
  const max = (name) => (all(name).length > 0 ? Math.max(...all(name)) : null);
  showThroughput(at_ms, leader, brokers);
  requests.add(at_ms, [
    ["writes/s", sum("writes_per_s")],
    ["reads/s", sum("reads_per_s")],
  ]);
  latency.add(at_ms, [
    ["commit", max("commit_ms")],
    ["fsync", max("sync_ms")],
  ]);
  // Hysteresis: a group stays in the chart until another group has twice its lag.
  const weight = (group) => (lag.has(group.name) ? 2 * group.lag + 1 : group.lag);
  const worst = groups.rows.toSorted((one, other) => weight(other) - weight(one)).slice(0, GROUPS_MAX);
  lag.add(at_ms, worst.map((group) => [group.name, leader === null ? null : group.lag]));
}
