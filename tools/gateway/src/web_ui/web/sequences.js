// The list of id sequences, and the page of a sequence.

import { formatNumber } from "./format.js";
import { listPanel, panel } from "./panel.js";
import { pageUrl } from "./url.js";
import { alert, badge, card, facts, gauge, hint, link, note, numeric, pagedTable } from "./widgets.js";

/** The share of used ids from which `sequor check` warns. */
const WARNING_SHARE = 0.8;

const formatId = (digits) => formatNumber(BigInt(digits));
const formatMax = (digits) => (BigInt(digits) === 2n ** 63n - 1n ? "2⁶³ − 1" : formatId(digits));

const pauseAlert = ({ are_ids_paused }) =>
  are_ids_paused &&
  alert("warning", "After a restore or lost commits, each sequence is paused until `sequor recovery` resumes it.");

function usage({ start, next, remaining }) {
  const used = Math.max(0, Number(BigInt(next) - BigInt(start)));
  const share = used / (used + Number(remaining));
  return remaining === "0" ? badge("bad", "exhausted") : gauge(share, share >= WARNING_SHARE ? "bad" : "");
}

export function sequencesPage(query) {
  const columns = [["Sequence", "data name"], ...numeric("Next ID", "Maximum"), ["Used", "share"]];
  const cells = (it) =>
    [link(it.name, pageUrl(["sequences", it.name])), formatId(it.next), formatMax(it.max), usage(it)];
  const render = (page) => [pauseAlert(page), ...pagedTable(page, columns, cells)];
  const empty = "There are no id sequences. `sequor ids allocate NAME` creates one.";
  return card("", listPanel({ ...query, view: "sequences" }, render, empty));
}

export function sequencePage(query, name) {
  const render = (view) => [pauseAlert(view), card("", summary(view.sequence)), rangesCard(view.ranges)];
  const missing = "There is no such sequence. It may have been deleted.";
  return panel({ ...query, view: "sequence", name }, render, { missing });
}

const summary = (sequence) =>
  facts({
    "Next ID": formatId(sequence.next),
    Start: formatId(sequence.start),
    Maximum: formatId(sequence.max),
    Remaining: formatId(sequence.remaining),
    Used: usage(sequence),
  });

function rangesCard(page) {
  const cells = ({ first, last, state }) => [formatId(first), formatId(last), badge("", state)];
  return card(
    "Unconfirmed ranges",
    hint("A gapless allocation reserves a range. If it is not confirmed, it becomes free for the next reservation."),
    page.total > 0 ? pagedTable(page, [["First ID"], ["Last ID"], ["State"]], cells) : note("There are none."),
  );
}
