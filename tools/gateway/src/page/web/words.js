// Numbers and times for people, as the command line has them.

const whole = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const timeOfDay = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });

export const grouped = (number) => (number == null ? "–" : whole.format(number));

export const count = (number, one, many = `${one}s`) => `${grouped(number)} ${number === 1 ? one : many}`;

export const clock = (ms) => timeOfDay.format(ms);

export const millis = (ms) => (ms == null ? "–" : `${ms < 10 ? ms.toFixed(1) : grouped(ms)} ms`);

/** Milliseconds, in the largest unit of which they are two. */
export function span(ms) {
  const units = [[86_400_000, "d"], [3_600_000, "h"], [60_000, "min"]];
  const [unit, name] = units.find(([unit]) => ms >= 2 * unit) ?? [1000, "s"];
  return `${Math.floor(ms / unit)} ${name}`;
}

/** Bytes, in the largest unit of which they are ten. */
export function size(bytes) {
  if (bytes == null) return "–";
  const units = [[2 ** 40, "TiB"], [2 ** 30, "GiB"]];
  const [unit, name] = units.find(([unit]) => bytes >= 10 * unit) ?? [2 ** 20, "MiB"];
  return `${Math.floor(bytes / unit)} ${name}`;
}

/** A moment, as seen from now. */
export const fromNow = (ms, nowMs) => (ms > nowMs ? `in ${span(ms - nowMs)}` : `${span(nowMs - ms)} ago`);
