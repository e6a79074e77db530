// Locks, consumer groups and schedules.

import { byId, element, fill, table } from "./dom.js";
import { count, fromNow, grouped, span } from "./words.js";

/** A group whose records have waited for so long needs attention. */
const WAITING_MS_MAX = 10_000;

export function showLists({ at_ms: now, locks, groups, schedules }) {
  const [own, others] = [true, false].map((isOwn) => locks.rows.filter((lock) => lock.is_own === isOwn));
  fill(
    byId("locks"),
    others.map(lock),
    note({ ...locks, rows: others }, "None of your programs holds a lock. `sequor lock` and `sequor elect` take one."),
    own.length > 0 && element("p", "hint", `sequor itself uses ${count(own.length, "lock")}: see `, code("sequor top")),
  );
  const figures = (...names) => names.map((name) => [name, "figure"]);
  show("groups", groups, "There is no group. `sequor consumer run` begins one.", (it) => group(it, now), [
    ["Group", "data"],
    ...figures("Lag", "Last commit", "Members"),
    ["State"],
  ]);
  show("schedules", schedules, "There is no schedule. `sequor cron add` makes one.", (it) => schedule(it, now), [
    ["Schedule", "data"],
    ...figures("Next", "Last"),
    ["State"],
  ]);
}

function show(id, list, none, row, columns) {
  fill(byId(id), list.rows.length > 0 && table(columns, list.rows.map(row)), note(list, none));
}

function note({ rows, more, trouble }, none) {
  if (trouble) return element("p", "empty", `${rows.length > 0 ? "This is how it was last seen. It" : "This"} cannot be read now: ${trouble}`);
  if (more > 0) return element("p", "empty", `And ${grouped(more)} more.`);
  return rows.length === 0 && element("p", "empty", none.split("`").map((part, at) => (at % 2 ? code(part) : part)));
}

const code = (text) => element("code", "", text);

function lock({ name, holders, waiters, holding, waiting }) {
  const badge = (token) => element("span", "badge", `token ${token}`);
  const holder = ({ who, token }) =>
    element("li", "", element("span", "", element("b", "", who), " has it"), badge(token));
  const waiter = ({ who }) => element("li", "waits", `${who} waits`);
  const more = holding + waiting - holders.length - waiters.length;
  const parties = [...holders.map(holder), ...waiters.map(waiter), more > 0 && element("li", "waits", `${more} more`)];
  return element("div", "lock", element("h3", "", "Lock ", code(name)), element("ul", "", parties));
}

function group({ name, lag, at_most, committed_ms, waiting_ms, members, set_aside, fault }, now) {
  let [mood, state] = ["", lag > 0 ? "works" : "up to date"];
  if (set_aside > 0) state += `; ${grouped(set_aside)} set aside`;
  if (lag > 0 && waiting_ms >= WAITING_MS_MAX) [mood, state] = ["bad", `stands still for ${span(waiting_ms)}`];
  if (members === 0) [mood, state] = [lag > 0 ? "bad" : "", "nobody runs it"];
  if (fault) [mood, state] = ["bad", `failed: ${fault}`];
  const committed = fromNow(Math.min(committed_ms, now), now);
  return [mood, name, `${at_most ? "at most " : ""}${grouped(lag)}`, committed, grouped(members), state];
}

function schedule({ name, next_ms, last_ms, last, failures, now: state }, now) {
  const next = next_ms === null ? "paused" : fromNow(next_ms, now);
  const isBad = next_ms !== null && (failures > 0 || state?.startsWith("waits:"));
  return [isBad ? "bad" : "", name, next, last_ms === null ? "–" : fromNow(last_ms, now), state ?? last ?? ""];
}
