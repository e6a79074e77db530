// The brokers: a card for each with the end of its log, and below them who led when.

import { onPress } from "./buttons.js";
import { byId, element, fill, set } from "./dom.js";
import { clock, count, grouped, millis, size, span } from "./words.js";

/** Records that a card shows. */
const CELLS = 6;
/** The lanes begin with so much time, and grow. Then they keep the newest part. */
const LANES_MS = [30_000, 600_000];
/** After so long without a round, nobody knows what was in between. */
const GAP_MS = 5000;

/** By the id of its broker. Its buttons stay the same elements, so they keep the focus. */
const cards = new Map();
/** By the id of its broker: what it was, from when, and until when. */
const lanes = new Map();

export function showBrokers(overview, panel) {
  const { brokers } = overview;
  if (String([...cards.keys()]) !== String(brokers.map((broker) => broker.id))) {
    cards.clear();
    for (const broker of brokers) cards.set(broker.id, new Card(broker));
    byId("brokers").replaceChildren(...[...cards.values()].map((card) => card.element));
  }
  const end = Math.max(0, ...brokers.map((broker) => broker.figures?.end_offset ?? 0));
  for (const broker of brokers) cards.get(broker.id).show(broker, overview, end, panel);
  showLanes(overview);
}

/** What a broker is, as a class. */
function part(broker, { leader }) {
  if (!broker.answers) return "silent";
  if (leader === null) return "candidate";
  return broker.id === leader ? "leader" : "follower";
}

class Card {
  #halt;

  constructor({ id, address }) {
    this.badge = element("span", "badge");
    this.records = element("p", "records");
    this.standing = element("p", "standing");
    this.cells = element("div", "cells");
    this.cells.ariaHidden = "true";
    this.facts = element("dl");
    this.stop = element("button");
    this.freeze = element("button");
    onPress(this.stop, () => ({ press: this.#halt === "stopped" ? "start" : "stop", broker: id }));
    onPress(this.freeze, () => ({ press: this.#halt === "frozen" ? "start" : "freeze", broker: id }));
    this.buttons = element("div", "field", this.stop, this.freeze);
    const name = element("h3", "", `Broker ${id}`);
    name.title = address;
    const title = element("div", "title", name, this.badge);
    this.element = element("article", "", title, this.records, this.cells, this.standing, this.facts, this.buttons);
    this.element.id = `broker-${id}`;
  }

  show(broker, overview, end, panel) {
    const { id, figures, lacks } = broker;
    const halt = (this.#halt = panel?.halted[id]);
    const now = broker.answers ? figures : null;
    const what = halt ? "silent" : part(broker, overview);
    const words = { leader: "leader", follower: now?.role, candidate: "no leader", silent: halt ?? "silent" };
    set(this.element, { className: `broker ${what}` });
    set(this.badge, { textContent: words[what] });

    // A follower applies a record a moment after its log has it.
    const has = lacks === 0 ? end : (figures?.end_offset ?? 0);
    const open = now ? Math.max(0, now.last_index - Math.max(...overview.brokers.map(commit))) : 0;
    const unit = `${has === 1 ? " record" : " records"}${now ? "" : ", last seen"}`;
    fill(this.records, element("b", "", figures ? grouped(has) : "?"), unit);
    fill(this.cells, cells(has, end, open));
    set(this.standing, { textContent: standing(broker, end - has, open) });

    const facts = [
      ["Version", figures?.version ?? "–"],
      ["Up for", now ? span(now.uptime_ms) : "–"],
      ["Clients", grouped(now?.clients)],
      ["Sync", millis(now?.sync_ms)],
      ["Disk free", size(now?.disk_free)],
      ["Memory", size(now?.memory)],
    ];
    const fact = ([name, value]) => element("div", "", element("dt", "", name), element("dd", "", value));
    fill(this.facts, facts.map(fact));

    const [stop, freeze] = [halt === "stopped" ? "Start" : "Stop", halt === "frozen" ? "Thaw" : "Freeze"];
    const first = (is) => (is ? "first" : "");
    set(this.buttons, { hidden: !panel });
    set(this.stop, { textContent: stop, ariaLabel: `${stop} broker ${id}`, className: first(halt === "stopped") });
    set(this.freeze, { textContent: freeze, ariaLabel: `${freeze} broker ${id}`, className: first(halt === "frozen") });
    set(this.freeze, { hidden: halt === "stopped" });
  }
}

const commit = (broker) => broker.figures?.commit ?? 0;

/** The last records of the cluster's log, each with the end of its offset, as one broker has them. */
function cells(has, end, open) {
  const first = Math.max(0, end - CELLS);
  const records = Array.from({ length: CELLS }, (_, at) => first + at).map((offset) => {
    if (offset >= end) return element("i", "cell");
    return element("i", offset < has ? "cell committed" : "cell missing", String(offset).slice(-3));
  });
  // An entry that is not committed has no offset yet.
  records.splice(end - first, 0, element("i", open > 0 ? "cell open" : "cell"));
  return records;
}

function standing({ figures, answers, lacks }, missing, open) {
  if (!figures) return "It has not answered yet.";
  if (answers && figures.hindrance) return `Held up: ${figures.hindrance}.`;
  // A silent broker may have got more after its last answer.
  if (missing > 0 && !answers) return `Lacks up to ${count(missing, "record")}. It gets them back from the others.`;
  if (missing > 0) return `Lacks ${count(missing, "record")}.`;
  if (!answers) return `Last answer at ${clock(figures.at_ms)}.`;
  if (lacks > 0) return `Lacks ${count(lacks, "entry", "entries")}.`;
  if (open > 0) return "Its newest writes wait for a majority.";
  return "Has all that is committed.";
}

function showLanes(overview) {
  const { at_ms: now, brokers } = overview;
  for (const id of lanes.keys()) if (!cards.has(id)) lanes.delete(id);
  for (const broker of brokers) {
    const lane = (lanes.get(broker.id) ?? []).filter((piece) => piece.until > now - LANES_MS[1]);
    const [last, what] = [lane.at(-1), part(broker, overview)];
    const goesOn = last && now - last.until < GAP_MS;
    if (goesOn) last.until = now;
    if (!goesOn || last.what !== what) lane.push({ what, from: now, until: now });
    lanes.set(broker.id, lane);
  }
  const from = Math.max(now - LANES_MS[1], Math.min(...[...lanes.values()].map((lane) => lane[0].from)));
  const whole = Math.max(LANES_MS[0], now - from);
  const percent = (ms) => `${((100 * ms) / whole).toFixed(1)}%`;
  const bar = (piece) => {
    const [made, begins] = [element("i", `swatch ${piece.what}`), Math.max(piece.from, from)];
    Object.assign(made.style, { right: percent(now - piece.until), width: percent(piece.until - begins) });
    return made;
  };
  const lane = ([id, pieces]) => [element("span", "", `Broker ${id}`), element("div", "lane", pieces.map(bar))];
  fill(byId("lanes"), [...lanes].flatMap(lane));
  set(byId("lanes-span"), { textContent: `the last ${span(whole)}, up to now` });
}
