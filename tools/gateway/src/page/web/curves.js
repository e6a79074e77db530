// Throughput, latency and lag since the page was opened. uPlot draws them; their newest values stand above as text.

import { byId, element, fill, set } from "./dom.js";
import { clock, grouped, millis } from "./words.js";

/** At so many points, two become one: the higher. So a peak stays, however long the page is open. */
const POINTS_MAX = 1200;
/** The time axis is at least so long. */
const SECONDS_MIN = 30;
/** After so long without a round, a curve has a gap. */
const GAP_S = 5;
const HEIGHT = 150;
/** Groups that get a curve: those with the largest lag. */
const GROUPS_MAX = 5;

const short = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });
const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);

class Curves {
  #times = [];
  /** The values of each curve, by its name. */
  #values = new Map();
  #plot = null;
  #isSeen = false;

  constructor(id, format, none) {
    Object.assign(this, { format, legend: element("p", "legend"), canvas: element("div", "plot") });
    this.none = element("p", "empty", none);
    this.canvas.ariaHidden = "true";
    byId(id).append(this.legend, this.canvas, this.none);
    new IntersectionObserver((changes) => {
      this.#isSeen = changes.at(-1).isIntersecting;
      this.#draw();
    }).observe(this.canvas);
    new ResizeObserver(() => this.#plot?.setSize(this.#size())).observe(this.canvas);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.#drawAnew());
  }

  has(name) {
    return this.#values.has(name);
  }

  /** Adds a round: a value for each curve, as pairs with its name. Curves that are not named end. */
  add(atMs, named) {
    const [time, last, now] = [atMs / 1000, this.#times.at(-1), new Map(named)];
    if (time <= last) return;
    const isSame = now.size === this.#values.size && named.every(([name]) => this.has(name));
    if (!isSame) {
      this.#values = new Map(named.map(([name]) => [name, this.#values.get(name) ?? this.#times.map(() => null)]));
    }
    if (time - last > GAP_S) this.#push(last + 1, new Map());
    this.#push(time, now);
    const entry = (name, at) =>
      element("span", "", element("i", `swatch curve-${at}`), element("b", "", this.format(now.get(name))), ` ${name}`);
    fill(this.legend, [...this.#values.keys()].map(entry));
    set(this.none, { hidden: now.size > 0 });
    set(this.canvas, { hidden: now.size === 0 });
    if (isSame) this.#draw();
    else this.#drawAnew();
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

  #size() {
    return { width: this.canvas.clientWidth, height: HEIGHT };
  }

  #drawAnew() {
    this.#plot?.destroy();
    this.#plot = null;
    this.#draw();
  }

  #draw() {
    if (!this.#isSeen || document.hidden || this.#values.size === 0) return;
    const data = [this.#times, ...this.#values.values()];
    if (this.#plot) this.#plot.setData(data);
    else this.#plot = new uPlot(this.#options(), data, this.canvas);
  }

  #options() {
    const axis = { stroke: colour("faint"), font: "11px system-ui, sans-serif", ticks: { show: false } };
    const curve = (_, at) => {
      const stroke = colour(`curve-${at}`);
      // A value between two gaps has no line.
      const ifAlone = (value, at, all) => (value !== null && (all[at - 1] ?? all[at + 1]) == null ? at : []);
      const alone = (plot, series) => plot.data[series].flatMap(ifAlone);
      return { stroke, width: 2, points: { show: false, filter: alone, size: 5, fill: stroke } };
    };
    return {
      ...this.#size(),
      legend: { show: false },
      cursor: { show: false },
      padding: [8, 26, 0, 0],
      scales: {
        x: { range: (_, from, until) => [Math.min(from, until - SECONDS_MIN), until] },
        y: { range: (_, __, most) => [0, Math.max(1, 1.15 * most)] },
      },
      axes: [
        { ...axis, grid: { show: false }, size: 28, space: 80, values: (_, all) => all.map((s) => clock(1000 * s)) },
        { ...axis, grid: { stroke: colour("line"), width: 1 }, size: 42, values: (_, all) => all.map(short.format) },
      ],
      series: [{}, ...[...this.#values.keys()].map(curve)],
    };
  }
}

const throughput = new Curves("throughput", grouped);
const latency = new Curves("latency", millis);
const lag = new Curves("lag", grouped, "Each consumer group gets a curve here: the records that it has not processed.");

export function showCurves({ at_ms, leader, brokers, groups }) {
  const all = (name) => brokers.map((it) => (it.answers ? it.figures[name] : null)).filter((value) => value !== null);
  const sum = (name) => (all(name).length > 0 ? all(name).reduce((sum, value) => sum + value) : null);
  const most = (name) => (all(name).length > 0 ? Math.max(...all(name)) : null);
  throughput.add(at_ms, [
    ["records/s", sum("records_per_s")],
    ["write requests/s", sum("writes_per_s")],
    ["read requests/s", sum("reads_per_s")],
  ]);
  latency.add(at_ms, [
    ["to commit", most("commit_ms")],
    ["to sync a disk", most("sync_ms")],
  ]);
  // A group keeps its curve until another one lags twice as much.
  const weight = (group) => (lag.has(group.name) ? 2 * group.lag + 1 : group.lag);
  const worst = groups.rows.toSorted((one, other) => weight(other) - weight(one)).slice(0, GROUPS_MAX);
  lag.add(at_ms, worst.map((group) => [group.name, leader === null ? null : group.lag]));
}
