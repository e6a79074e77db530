// The list of migration sets, and the page of a set.

import { element, table } from "./dom.js";
import { formatNumber, formatTimestamp } from "./format.js";
import { listPanel, panel } from "./panel.js";
import { pageUrl } from "./url.js";
import { badge, card, facts, hint, link, note, numeric, pagedTable } from "./widgets.js";

const BADGE_KINDS = { applied: "good", pending: "", started: "warning", failed: "bad" };

const progressCells = ({ applied, state }, total) =>
  [`${formatNumber(applied)} of ${formatNumber(total)}`, badge(BADGE_KINDS[state], state)];

export function migrationSetsPage(query) {
  const counts = numeric("Scripts", "Databases");
  const columns = [["Set", "data name"], ["Newest script", "data"], ...counts, ["State"], ["Runner"]];
  const cells = ({ name, newest, scripts, databases, state, runner }) => [
    link(name, pageUrl(["migrations", name])),
    newest ?? "–",
    ...[scripts, databases].map(formatNumber),
    badge(BADGE_KINDS[state], state),
    runner ?? "none",
  ];
  const empty = "There are no migration sets. `sequor migrate publish` creates one.";
  return card("", listPanel({ ...query, view: "migration-sets" }, (page) => pagedTable(page, columns, cells), empty));
}

export function migrationSetPage(query, name) {
  const render = ({ scripts, databases, events, runner }) => [
    card("", facts({ Scripts: scripts.total, Databases: databases.total, Runner: runner ?? "none" })),
    element("div", "columns", scriptsCard(scripts, databases.total), databasesCard(databases, scripts.total)),
    events.length > 0 && eventsCard(events),
    hint("This page shows what the runners have recorded. `sequor migrate status` queries the databases themselves."),
  ];
  return panel({ ...query, view: "migration-set", name }, render, { missing: "There is no such migration set." });
}

function scriptsCard(page, databaseCount) {
  const columns = [["Script", "data name"], ["Databases", "numeric"], ["State"]];
  return card("Scripts", pagedTable(page, columns, (it) => [it.name, ...progressCells(it.progress, databaseCount)]));
}

function databasesCard({ rows, total }, scriptCount) {
  const columns = [["Database", "data name"], ["Scripts", "numeric"], ["State"]];
  const row = ({ id, address, progress }) =>
    ["", [address, element("div", "none", id)], ...progressCells(progress, scriptCount)];
  return card(
    "Databases",
    total > 0 ? table(columns, rows.map(row)) : note("No database was migrated yet."),
    total > rows.length && note(`And ${formatNumber(total - rows.length)} more.`),
  );
}

function eventsCard(events) {
  const columns = [["Script", "data name"], ["Time", "time"], ["Database", "data"], ["Event", "text"]];
  const row = (it) => [it.is_failure ? "bad" : "", it.script, formatTimestamp(it.at_ms), it.address, it.text];
  return card("Latest events", table(columns, events.map(row)));
}
