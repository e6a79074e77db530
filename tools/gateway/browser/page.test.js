// What somebody sees who opens the page of `sequor dev`. The tests follow each other on one page. `run` starts them.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { after, afterEach, test } from "node:test";

import axe from "axe-core";
import { chromium } from "playwright-core";

const { PAGE, PICTURES, SEQUOR_CHROMIUM } = process.env;
const DEADLINE_MS = 30_000;
const MARKUP = "<img src=x onerror=alert(1)>";

const sequor = (words, input) => execFileSync("sequor", words, { input, stdio: "pipe", timeout: DEADLINE_MS });

const browser = await chromium.launch({ executablePath: SEQUOR_CHROMIUM });
after(() => browser.close());

async function open(url) {
  const opened = await browser.newPage({ viewport: { width: 1280, height: 900 } });
  opened.setDefaultTimeout(DEADLINE_MS);
  await opened.goto(url);
  return opened;
}

const page = await open("about:blank");
const complaints = [];
page.on("console", (said) => ["error", "warning"].includes(said.type()) && complaints.push(said.text()));
page.on("pageerror", (error) => complaints.push(String(error)));
afterEach(() => assert.deepEqual(complaints.splice(0), [], "the console has no error"));

const press = (name) => page.getByRole("button", { name, exact: true }).click();
const see = (where, text, on = page) => on.locator(where, { hasText: text }).first().waitFor();
const leader = async () => Number((await page.locator(".broker.leader").getAttribute("id")).split("-")[1]);

async function append(text) {
  await page.getByLabel("Value of the record").fill(text);
  await page.keyboard.press("Enter");
  await see("#story", `You have sent the record “${text}”`);
}

async function picture(name, fullPage = true) {
  if (!PICTURES) return;
  await page.evaluate(() => scrollTo(0, 0));
  await page.screenshot({ path: `${PICTURES}/${name}.png`, fullPage });
}

test("it shows three brokers, groups, schedules, and records as text", async () => {
  await page.goto(PAGE);
  await see("#state", "Every broker answers");
  assert.equal(await page.locator(".broker").count(), 3);
  await see(".broker", String(sequor(["--version"])).trim().split(" ")[1]);
  await picture("new");
  sequor(["consumer", "run", "billing", "--until-end", "--", "cat"]);
  sequor(["cron", "add", "report", "30 2 * * *", "--", "/bin/true"]);
  sequor(["append", "--producer", "orders"], `${MARKUP}\n{"order":1042,"total":"19.90"}\n`);
  await see("#records td", MARKUP);
  await see("#groups tr", /billing2.*nobody runs it/);
  await see("#schedules tr", "report");
  assert.equal(await page.locator("main img").count(), 0);
});

test("one of two workers gets a lock, and the other is refused", async () => {
  await press("Take a lock in two places");
  await see("#locks", /worker [AB] has it\s*token \d+/);
  const other = (await page.locator("#locks b").textContent()) === "worker A" ? "worker B" : "worker A";
  await see("#refused", `“${other}” was refused the lock “demo”`);
  await see("#refused", "1 write without the newest token");
  await see("#outcome", `“${other}” was refused the lock, and its write to a key was refused.`);
});

test("the leader is stopped, another one leads, and what was appended meanwhile is there", async () => {
  await press("Start the writer");
  await see("#records", "tick 2");
  const [first, holder] = [await leader(), await page.locator("#locks li").textContent()];
  await press("Stop the leader");
  await append("meanwhile");
  await see(`#broker-${first}`, "stopped");
  await see("#state", new RegExp(`Broker [^${first}] leads. Broker ${first} does not answer`));
  await see("#story", `Broker ${await leader()} is elected`);
  await see("#records tr", /page.*meanwhile/);
  await see(`#broker-${first}`, /Lacks up to \d+ record/);
  await see("#tally", "No record is lost");
  assert.equal(await page.locator("#locks li").textContent(), holder);
});

test("it fits and can be read in both colours, on a desk and on a phone", async () => {
  await page.evaluate(axe.source);
  for (const [colorScheme, width] of [["light", 390], ["dark", 390], ["dark", 1280], ["light", 1280]]) {
    await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    // A curve is drawn when it is in sight.
    await page.setViewportSize({ width, height: 4000 });
    await page.waitForFunction(() => document.querySelectorAll("canvas").length === 3);
    await page.waitForFunction(() => document.documentElement.scrollWidth <= innerWidth);
    await page.setViewportSize({ width, height: 900 });
    await picture(`${colorScheme}-${width}`);
    const { violations } = await page.evaluate(() => axe.run({ preload: false, resultTypes: ["violations"] }));
    assert.deepEqual(violations.map(({ help, nodes }) => `${help}: ${nodes[0].html}`), []);
  }
  await picture("first-screen", false);
});

test("without a majority a record waits, and is written when a broker is back", async () => {
  const stopped = (await page.locator(".broker.silent").getAttribute("id")).split("-")[1];
  const frozen = await leader();
  await press(`Freeze broker ${frozen}`);
  await see("#state", "a leader needs 2 of the 3 brokers");
  await append("patient");
  await see("#tally", /records? waits? for a leader/);
  assert.equal(await page.locator("#records td", { hasText: "patient" }).count(), 0);
  await picture("no-majority");
  await press(`Start broker ${stopped}`);
  await see("#records", "patient");
  await press(`Thaw broker ${frozen}`);
  await see("#story", `Broker ${stopped} has caught up`);
  await press("Stop the writer");
  await see("#state", "Every broker answers");
  await see("#tally", /No record is lost.*?(\d+) sent\1 confirmed\1 read back/);
});

test("a key is put and has a history, the lock is released, and the log is filtered", async () => {
  await press("Put the key");
  await see("#story", "You have put the key “colour”");
  assert.equal(String(sequor(["kv", "get", "colour"])).trim(), "green");
  await press("colour");
  await see("#history", "green");
  sequor(["kv", "put", "colour", MARKUP]);
  await see("#keys", MARKUP);
  await see("#history", /onerror.*green/);
  await picture("keys");
  await press("Release it");
  await see("#locks", "None of your programs holds a lock");
  await page.getByPlaceholder("Filter by producer").fill("ord");
  await page.waitForFunction(() => document.querySelectorAll("#records tr").length === 2);
  await see("#records", MARKUP);
});

test("another page of this machine gets 403 for a button", async (t) => {
  const server = createServer((_, answer) => answer.end("another page")).listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  const other = await open(`http://127.0.0.1:${server.address().port}/`);
  const body = JSON.stringify({ press: "stop", broker: 1 });
  const send = async ([url, body]) => (await fetch(url, { method: "POST", body })).status;
  assert.equal(await other.evaluate(send, [`${PAGE}page/press`, body]), 403);
  await other.close();
});

test("a gateway with tokens asks for one, and shows what its rules allow", async (t) => {
  writeFileSync("tokens", "reader 0123456789abcdef\n");
  sequor(["access", "grant", "reader", "read log"]);
  const gateway = spawn("sequor-gateway", ["--listen", "127.0.0.1:0", "--bearer-tokens", "tokens"]);
  t.after(() => gateway.kill("SIGKILL"));
  const [said] = await once(gateway.stderr, "data", { signal: AbortSignal.timeout(DEADLINE_MS) });
  const guarded = await open(String(said).match(/http:\/\/[^/]+\//)[0]);
  for (const [token, where, text] of [["wrong", "#door", "not know"], ["0123456789abcdef", "#records", "patient"]]) {
    await guarded.getByLabel("Token", { exact: true }).fill(token);
    await guarded.keyboard.press("Enter");
    await see(where, text, guarded);
  }
  await see("#locks", "the rule `read state`", guarded);
  assert.equal(await guarded.getByRole("button", { name: "Stop" }).count(), 0);
  if (PICTURES) await guarded.screenshot({ path: `${PICTURES}/with-a-token.png`, fullPage: true });
  await guarded.close();
});

test("it says so when nothing answers", async () => {
  for (const broker of [1, 2, 3]) await press(`Stop broker ${broker}`);
  await see("#state", "The cluster does not answer");
  assert.deepEqual(complaints, []);
  sequor(["dev", "--stop"]);
  await see("#state", /The gateway .* This is how it was at/);
  await picture("gone");
  await page.close();
  // Chromium itself reports each connection that fails.
  assert.deepEqual(complaints.splice(0).filter((said) => !said.includes("net::ERR_")), []);
});
