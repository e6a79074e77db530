// The page: it hands each line of the gateway to the parts that show it, and says at the top how the cluster is.

import { showBrokers } from "./brokers.js";
import { showPanel } from "./buttons.js";
import { showCurves } from "./curves.js";
import { byId, set } from "./dom.js";
import { onKey, showKeys } from "./keys.js";
import { showLists } from "./lists.js";
import { Live } from "./live.js";
import { showLog } from "./log.js";
import { showEvents } from "./story.js";
import { clock } from "./words.js";

/** Pause after a key, before the filter is sent. */
const TYPING_MS = 300;

const main = document.querySelector("main");
const door = byId("door");
let heardMs = null;

function say(mood, text) {
  set(byId("state"), { className: mood, textContent: text });
}

/** How the cluster is: a mood, and a sentence or two. */
function state({ leader, brokers }) {
  const silent = brokers.filter((broker) => !broker.answers).map((broker) => broker.id);
  const voters = brokers.filter((broker) => broker.votes);
  const [answering, needed] = [voters.filter((broker) => broker.answers).length, (voters.length >> 1) + 1];
  if (leader !== null) {
    const hindrance = brokers.find((broker) => broker.id === leader).figures.hindrance;
    if (hindrance) return ["bad", `Broker ${leader} leads, but is held up: ${hindrance}.`];
    if (silent.length === 0) return ["good", `Broker ${leader} leads. Every broker answers.`];
    const who = silent.length === 1 ? `Broker ${silent} does` : `Brokers ${silent.join(", ")} do`;
    return ["warning", `Broker ${leader} leads. ${who} not answer. The cluster works on.`];
  }
  if (silent.length === brokers.length) return ["bad", "The cluster does not answer. This is how it was last seen."];
  if (answering >= needed) return ["bad", "No broker leads. The brokers hold an election."];
  return ["bad", `No broker leads: a leader needs ${needed} of the ${voters.length} brokers. Writers wait.`];
}

const live = new Live({
  line({ overview, panel, log, keys }) {
    if (log) showLog(log);
    if (keys) showKeys(keys);
    if (log || keys) byId(log ? "records" : "keys").classList.remove("awaited");
    if (!overview) return;
    heardMs = Date.now();
    set(door, { hidden: true });
    set(main, { hidden: false, className: "" });
    say(...state(overview));
    showPanel(panel, overview);
    showBrokers(overview, panel);
    showEvents(overview.events);
    showLists(overview);
    showCurves(overview);
  },
  lost(why) {
    set(main, { className: "old" });
    say("bad", `${why} ${heardMs ? `This is how it was at ${clock(heardMs)}. ` : ""}The page tries again.`);
  },
  locked(hadToken) {
    set(main, { hidden: true });
    set(door, { hidden: false });
    say("", "Nothing is shown without a token.");
    byId("door-trouble").textContent = hadToken ? "The gateway does not know this token." : "";
    door.elements.token.focus();
  },
});

door.addEventListener("submit", (event) => {
  event.preventDefault();
  live.useToken(door.elements.token.value.trim());
  door.reset();
});

/** What an earlier filter has found is hidden until the next answer comes. In an outage that takes seconds. */
function onTyped(id, found, choice) {
  let typing;
  byId(id).addEventListener("input", ({ target }) => {
    clearTimeout(typing);
    typing = setTimeout(() => {
      byId(found).classList.add("awaited");
      live.choose(choice(target.value.trim()));
    }, TYPING_MS);
  });
}

onTyped("producer", "records", (producer) => ({ producer }));
onTyped("prefix", "keys", (prefix) => ({ prefix, key: "" }));
onKey((key) => live.choose({ key }));
