// Draws time series as SVG, with a time axis and a value axis that starts at 0. The style sheet sets the colours.

import { formatTime } from "./format.js";

/** The space around the plot area for the labels, in pixels. */
const MARGIN = { top: 8, right: 26, bottom: 28, left: 42 };
/** Minimum distance between the ticks of each axis, in pixels. */
const TICK_DISTANCE_MIN = { time: 80, value: 25 };
/** Minimum span of the time axis, in seconds. */
const SECONDS_MIN = 30;
/** The intervals between time ticks, in seconds. Longer intervals are whole days. */
const TIME_STEPS = [1, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 21_600, 43_200];
const DAY_S = 86_400;

const compact = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });

function svgElement(tag, attributes, ...children) {
  const created = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) created.setAttribute(name, value);
  created.append(...children);
  return created;
}

const timeStep = (min) => TIME_STEPS.find((step) => step >= min) ?? DAY_S * Math.ceil(min / DAY_S);

/** Rounds up to 1, 2 or 5 times a power of ten. */
function valueStep(min) {
  const power = 10 ** Math.floor(Math.log10(min));
  return power * ([1, 2, 5].find((factor) => factor * power >= min) ?? 10);
}

/** Returns the multiples of `step` from `from` to `until`. */
function multiples(step, from, until) {
  const first = Math.ceil(from / step);
  return Array.from({ length: Math.floor(until / step) - first + 1 }, (_, at) => (first + at) * step);
}

/** Returns an `svg` element. `times` are Unix seconds, and each series has a value or null (a gap) for each time. */
export function linePlot(width, height, times, series) {
  const right = width - MARGIN.right;
  const bottom = height - MARGIN.bottom;
  const until = times.at(-1);
  const from = Math.min(times[0], until - SECONDS_MIN);
  const max = Math.max(1, 1.15 * Math.max(...series.flat()));
  const secondsPerPixel = (until - from) / Math.max(1, right - MARGIN.left);
  const valuePerPixel = max / Math.max(1, bottom - MARGIN.top);
  const x = (time) => (right - (until - time) / secondsPerPixel).toFixed(1);
  const y = (value) => (bottom - value / valuePerPixel).toFixed(1);

  const timeAxis = multiples(timeStep(TICK_DISTANCE_MIN.time * secondsPerPixel), from, until).map((time) =>
    svgElement("text", { x: x(time), y: bottom + 18, "text-anchor": "middle" }, formatTime(1000 * time)),
  );
  const valueAxis = multiples(valueStep(TICK_DISTANCE_MIN.value * valuePerPixel), 0, max).flatMap((value) => [
    svgElement("line", { x1: MARGIN.left, x2: right, y1: y(value), y2: y(value) }),
    svgElement("text", { x: MARGIN.left - 6, y: y(value), dy: 4, "text-anchor": "end" }, compact.format(value)),
  ]);

  const segment = (value, at, values) => {
    if (value === null) return "";
    const point = `${x(times[at])},${y(value)}`;
    // With round caps, `h0` draws a value between two gaps as a dot.
    return values[at - 1] == null ? `M${point}h0` : `L${point}`;
  };
  const lines = series.map((values, at) =>
    svgElement("path", { stroke: `var(--series-${at})`, d: values.map(segment).join("") }),
  );

  return svgElement("svg", { width: "100%", height }, ...timeAxis, ...valueAxis, ...lines);
}
