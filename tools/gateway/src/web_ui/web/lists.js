// Locks and schedules.

import { byId, element, fill, table, withCode } from "./dom.js";
import { formatCount, fromNow, formatNumber } from "./format.js";
import { numeric } from "./widgets.js";

export function showLists({ at_ms: now, locks, schedules }) {
  const internal = locks.rows.filter((lock) => lock.is_internal);
  const others = locks.rows.filter((lock) => !lock.is_internal);
  const hint = `sequor uses ${formatCount(internal.length, "internal lock")}: see \`sequor top\``;
  fill(
    byId("locks"),
    others.map(lock),
    note({ ...locks, rows: others }, "No application holds a lock. `sequor lock` and `sequor elect` acquire one."),
    internal.length > 0 && element("p", "hint", withCode(hint)),
  );
  const columns = [["Schedule", "data name"], ["When", "data"], ...numeric("Next", "Last"), ["State", "text"]];
  fill(
    byId("schedules"),
    schedules.rows.length > 0 && table(columns, schedules.rows.map((row) => schedule(row, now))),
    note(schedules, "There are no schedules. `sequor cron add` adds one."),
  );
}

function note({ rows, more, error, undecodable }, none) {
  const stale = rows.length > 0 ? "Showing the last known state. " : "";
  if (error) return element("p", "empty", withCode(`${stale}This list cannot be read: ${error}`));
  if (undecodable) return element("p", "empty", withCode(`This list is incomplete: ${undecodable}`));
  if (more > 0) return element("p", "empty", `And ${formatNumber(more)} more.`);
  return rows.length === 0 && element("p", "empty", withCode(none));
}

function lock({ name, holders, waiters, holder_count, waiter_count }) {
  const badge = (token) => element("span", "badge", `fencing token ${token}`);
  const holder = ({ owner, fencing_token }) =>
    element("li", "", element("span", "", element("b", "", owner), " holds it"), badge(fencing_token));
  const waiter = ({ owner }) => element("li", "waiter", `${owner} is waiting`);
  const more = holder_count + waiter_count - holders.length - waiters.length;
  const clients = [...holders.map(holder), ...waiters.map(waiter)];
  if (more > 0) clients.push(element("li", "waiter", `${more} more`));
  const title = element("h3", "", "Lock ", element("code", "", name));
  return element("div", "lock", title, element("ul", "", clients));
}

function schedule({ name, when, next_ms, last_ms, last, failures, state }, now) {
  const next = next_ms === null ? "paused" : fromNow(next_ms, now);
  const isBad = next_ms !== null && (failures > 0 || state?.startsWith("blocked:"));
  const previous = last_ms === null ? "–" : fromNow(last_ms, now);
  return [isBad ? "bad" : "", name, when, next, previous, withCode(state ?? last ?? "")];
}
