// The buttons beside `sequor dev`, and what became of the records that they have written.

import { byId, element, fill, set } from "./dom.js";
import { tell } from "./story.js";
import { count, grouped, millis, span } from "./words.js";

/** `dev` answers sooner. */
const PATIENCE_MS = 35_000;

let [leader, isWriting] = [null, false];

/** Sends what `pressed` returns when a button is clicked or a form is sent. One press at a time for each. */
export function onPress(target, pressed) {
  target.addEventListener(target.tagName === "FORM" ? "submit" : "click", async (event) => {
    event.preventDefault();
    if (target.ariaBusy === "true" || target.ariaDisabled === "true") return;
    const atMs = Date.now();
    target.ariaBusy = "true";
    const { Ok: done, Err: why } = await send(pressed());
    target.ariaBusy = null;
    byId("press-trouble").textContent = why ? `That has failed: ${why}.` : "";
    tell({ at_ms: atMs, mood: why ? "bad" : "yours", text: done ?? `That has failed: ${why}.` });
  });
}

async function send(press) {
  try {
    const answer = await fetch("page/press", {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(press),
      signal: AbortSignal.timeout(PATIENCE_MS),
    });
    return answer.ok ? (await answer.json()).said : { Err: (await answer.text()).trim() };
  } catch {
    return { Err: "the gateway does not answer. Does `sequor dev` still run?" };
  }
}

const fields = (id) => Object.fromEntries(new FormData(byId(id)));

onPress(byId("write"), () => ({ press: "write", on: !isWriting }));
onPress(byId("stop-leader"), () => ({ press: "stop", broker: leader }));
onPress(byId("contest"), () => ({ press: "contest" }));
onPress(byId("release"), () => ({ press: "release" }));
onPress(byId("append"), () => ({ press: "append", ...fields("append") }));
onPress(byId("put"), () => ({ press: "put", ...fields("put") }));

export function showPanel(panel, overview) {
  for (const id of ["try", "append", "put"]) set(byId(id), { hidden: !panel });
  if (!panel) return;
  leader = panel.halted[overview.leader] ? null : overview.leader;
  isWriting = panel.writer?.is_writing ?? false;
  const write = isWriting ? { textContent: "Stop the writer", className: "" } : null;
  set(byId("write"), write ?? { textContent: "Start the writer", className: "first" });
  for (const id of ["stop-leader", "contest"]) set(byId(id), { ariaDisabled: String(leader === null) });
  set(byId("release"), { hidden: !panel.contest });
  set(byId("outcome"), { hidden: !panel.contest, textContent: panel.contest ?? "" });
  set(byId("tally"), { hidden: !panel.writer });
  if (panel.writer) showTally(panel.writer);
}

function showTally(tally) {
  const figure = (value, name) => element("span", "", element("b", "", value), ` ${name}`);
  const [mood, text] = verdict(tally);
  fill(
    byId("tally"),
    element("strong", mood, text),
    figure(grouped(tally.sent), "sent"),
    figure(grouped(tally.confirmed), "confirmed"),
    figure(grouped(tally.found), "read back"),
    figure(tally.longest_ms < 2000 ? millis(tally.longest_ms) : span(tally.longest_ms), "longest confirmation"),
  );
}

function verdict({ sent, confirmed, found, misplaced, trouble }) {
  if (misplaced > 0) return ["bad", `${count(misplaced, "record")} came twice, or after a gap.`];
  if (trouble) return ["bad", `The writer has ended: ${trouble}.`];
  if (sent > confirmed && leader === null) {
    return ["warning", `${count(sent - confirmed, "record waits", "records wait")} for a leader.`];
  }
  if (found < confirmed) return ["", "The reader checks the newest records…"];
  return ["good", "No record is lost, and none is there twice."];
}
