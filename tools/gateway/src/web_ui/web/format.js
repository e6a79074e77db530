// Formats numbers, durations and times as the command line does.

const integer = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const timeOfDay = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
/** The Swedish format is ISO 8601 with a space. */
const dateAndTime = new Intl.DateTimeFormat("sv-SE", { dateStyle: "short", timeStyle: "medium" });

export const formatNumber = (number) => (number == null ? "–" : integer.format(number));

export const formatCount = (number, one, many = `${one}s`) =>
  `${formatNumber(number)} ${number === 1 ? one : many}`;

export const formatTime = (ms) => timeOfDay.format(ms);

/** Formats a record's timestamp, with the date unless it is today. A producer can set any number, or 0 for none. */
export function formatTimestamp(ms) {
  const date = new Date(ms);
  if (ms === 0 || Number.isNaN(date.getTime())) return "–";
  return date.toDateString() === new Date().toDateString() ? formatTime(ms) : dateAndTime.format(ms);
}

/** Formats a record's timestamp in UTC, with its date and milliseconds. */
export const formatExactTimestamp = (ms) =>
  ms === 0 ? "–" : (new Date(ms).toJSON()?.replace("T", " ").replace("Z", " UTC") ?? String(ms));

export const formatMs = (ms) => (ms == null ? "–" : `${ms < 10 ? ms.toFixed(1) : formatNumber(ms)} ms`);

/** Formats milliseconds in the largest unit that gives at least 2. */
export function formatDuration(ms) {
  const units = [[86_400_000, "d"], [3_600_000, "h"], [60_000, "min"]];
  const [unit, name] = units.find(([unit]) => ms >= 2 * unit) ?? [1000, "s"];
  return `${Math.floor(ms / unit)} ${name}`;
}

/** Formats bytes in the largest unit that gives at least 1. */
export function formatBytes(bytes) {
  if (bytes == null) return "–";
  const units = [[2 ** 40, "TiB"], [2 ** 30, "GiB"], [2 ** 20, "MiB"], [2 ** 10, "KiB"]];
  const [unit, name] = units.find(([unit]) => bytes >= unit) ?? [1, "B"];
  return `${(bytes / unit).toFixed(unit > 1 && bytes < 10 * unit ? 1 : 0)} ${name}`;
}

/** Separates the numbers of a retention from their units, as in `30days`. */
export const formatRetention = (text) => text.replace(/(\d)([a-z])/g, "$1 $2");

/** Formats a timestamp relative to now. */
export const fromNow = (ms, nowMs) =>
  ms > nowMs ? `in ${formatDuration(ms - nowMs)}` : `${formatDuration(nowMs - ms)} ago`;
