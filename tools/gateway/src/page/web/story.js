// What has happened since the page was opened: what the gateway has seen, and what the buttons have done.

import { byId, element, fill } from "./dom.js";
import { clock } from "./words.js";

const EVENTS_MAX = 200;
/** Refusals that are repeated beside the locks. */
const REFUSALS_MAX = 4;

/** The newest first, each with its element. */
const events = [];

/** Takes the events of a round. Most of them were in the one before, too. */
export function showEvents(newest) {
  for (const event of newest) tell(event);
}

export function tell(event) {
  if (events.some((known) => known.at_ms === event.at_ms && known.text === event.text)) return;
  const before = events.findIndex((known) => known.at_ms <= event.at_ms);
  const place = before < 0 ? events.length : before;
  if (place >= EVENTS_MAX) return;
  const item = line(event);
  byId("story").insertBefore(item, events[place]?.item ?? null);
  events.splice(place, 0, { ...event, item });
  for (const old of events.splice(EVENTS_MAX)) old.item.remove();
  const refusals = events.filter(({ mood }) => mood === "refused").slice(0, REFUSALS_MAX);
  if (refusals.length > 0) {
    fill(byId("refused"), element("h3", "small", "Who was refused"), element("ul", "", refusals.map(line)));
  }
}

function line({ at_ms, mood, text }) {
  return element("li", `event ${mood}`, element("time", "", clock(at_ms)), element("span", "", text));
}
