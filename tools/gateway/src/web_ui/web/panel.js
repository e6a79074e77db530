// A panel is a part of a page that reads one view from the gateway. Each panel fails on its own, because the viewer's
// ACL may allow only some views.

import { element, fill } from "./dom.js";
import { currentRoute, pageUrl } from "./url.js";
import { alert, link, note } from "./widgets.js";

/** Longer than the gateway's own timeout. */
const REQUEST_TIMEOUT_MS = 15_000;
/** A panel pauses for this many times the duration of its last read, so that a long list is read less often. */
const PAUSE_FACTOR = 20;
const PAUSE_MIN_MS = 2000;
const PAUSE_MAX_MS = 20_000;

const NO_RESPONSE = { status: 503, error: "the gateway is not responding" };

const retry = () => element("p", "", link("Try again", location.hash, "button"));

let request;
/** Ends the panels of the current page. */
let controller = new AbortController();
let firstReads = [];

/** Sets the function `get(parameters, signal)`, which fetches a view. */
export function connectPanels(get) {
  request = get;
}

export function closePanels() {
  controller.abort();
  controller = new AbortController();
  firstReads = [];
}

/** Resolves when all panels of the page show their first result, including those inside other panels. */
export async function panelsLoaded() {
  for (const read of firstReads) await read;
}

/**
 * Returns an element that shows `render(view)`, and refreshes it unless `once` is set. `missing` is the text for an
 * object that does not exist, and `denied()` returns the content for a viewer who lacks an ACL rule.
 */
export function panel(parameters, render, { once = false, missing, denied } = {}) {
  const { signal } = controller;
  const problem = element("div");
  const content = element("div", "stack", note("Loading…"));
  const container = element("div", "panel stack", problem, content);
  container.ariaBusy = "true";

  const refresh = async () => {
    const startMs = performance.now();
    const { status, view, error } = await read(parameters, signal).catch(() => NO_RESPONSE);
    if (signal.aborted) return;
    const isOutage = status >= 500;
    const isReplaced = status === 403 && denied !== undefined;
    const omissions = (view?.undecodable ?? []).map((text) => alert("warning", `This list is incomplete: ${text}`));
    fill(problem, status !== 200 && !isReplaced && alert("bad", `This data cannot be read: ${error}`), omissions);
    // The last result stays during an outage.
    if (status === 200) fill(content, view === null ? note(missing) : render(view));
    else if (!isOutage || container.ariaBusy) fill(content, isReplaced && denied(), once && isOutage && retry());
    container.ariaBusy = null;

    const pauseMs = isOutage ? 0 : Math.min(PAUSE_FACTOR * (performance.now() - startMs), PAUSE_MAX_MS);
    // A hidden tab gets no animation frames, and so reads nothing.
    if (!once) setTimeout(() => requestAnimationFrame(refresh), Math.max(pauseMs, PAUSE_MIN_MS));
  };
  firstReads.push(refresh());
  return container;
}

/** Returns a panel for a view with `rows`. `empty` is the text for a list without any. */
export function listPanel(parameters, render, empty, options) {
  const { prefix } = parameters;
  // The brokers' own advice names a rule that would also allow changing all objects of the list.
  const denied = () => [
    note("This list requires the ACL rule `read state`."),
    prefix && link(`Open ${prefix}`, pageUrl([...currentRoute().path, prefix])),
  ];
  const rows = (view) => (view.rows.length > 0 ? render(view) : note(prefix ? "No name has this prefix." : empty));
  return panel(parameters, rows, { ...options, denied });
}

async function read(parameters, signal) {
  const response = await request(parameters, AbortSignal.any([signal, AbortSignal.timeout(REQUEST_TIMEOUT_MS)]));
  const { status, ok } = response;
  return ok ? { status, view: await response.json() } : { status, error: (await response.text()).trim() };
}
