// Browser tests of the web UI of `sequor dev`. They run in order and share one page. `run.sh` starts them.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { after, afterEach, test } from "node:test";

import axe from "axe-core";

import { PAGE, PICTURES, TIMEOUT_MS, browser, open, sequor } from "./setup.js";

const MARKUP = "<img src=x onerror=alert(1)>";

after(() => browser.close());

const page = await open("about:blank");
const problems = [];
page.on("console", (entry) => ["error", "warning"].includes(entry.type()) && problems.push(entry.text()));
page.on("pageerror", (error) => problems.push(String(error)));
afterEach(() => assert.deepEqual(problems.splice(0), [], "the console has no error"));

const press = (name) => page.getByRole("button", { name, exact: true }).click();
const expectText = (selector, text, on = page) => on.locator(selector, { hasText: text }).first().waitFor();
const leader = async () => Number((await page.locator(".broker.leader").getAttribute("id")).split("-")[1]);

async function append(text) {
  await page.getByLabel("Record value").fill(text);
  await page.keyboard.press("Enter");
  await expectText("#events", `You sent the record “${text}”`);
}

async function screenshot(name, fullPage = true) {
  if (!PICTURES) return;
  await page.evaluate(() => scrollTo(0, 0));
  await page.screenshot({ path: `${PICTURES}/${name}.png`, fullPage });
}

test("shows brokers, groups and schedules, and renders records as text", async () => {
  await page.goto(PAGE);
  await expectText("#state", "All brokers are reachable");
  assert.equal(await page.locator(".broker").count(), 3);
  await expectText(".broker", String(sequor(["--version"])).trim().split(" ")[1]);
  await screenshot("new");
  sequor(["consumer", "run", "billing", "--until-end", "--", "cat"]);
  sequor(["cron", "add", "report", "30 2 * * *", "--", "/bin/true"]);
  sequor(["append", "--producer", "orders"], `${MARKUP}\n{"order":1042,"total":"19.90"}\n`);
  await expectText("#records td", MARKUP);
  await expectText("#groups tr", /billing2.*no members/);
  await expectText("#schedules tr", "report");
  await expectText("#schedules td code", "sequor cron run");
  assert.doesNotMatch(await page.locator("body").innerText(), /`/);
  assert.equal(await page.locator("main img").count(), 0);
});

test("shows whole offsets, and the time and sequence number of a record", async () => {
  sequor(["append", "--producer", "numbers"], "n\n".repeat(1166));
  await expectText("#broker-1 .cell.committed", /^1,167$/);
  await expectText("#records tr", /^1,167(\S+ )?\d\d:\d\d:\d\dnumbers1,165–n$/);
  const overflows = (cells) => cells.filter((cell) => cell.scrollWidth > cell.clientWidth).length;
  assert.equal(await page.locator(".broker .cell").evaluateAll(overflows), 0);
});

test("opens the whole value of a truncated record or key, and the help", async () => {
  const long = `${"word ".repeat(100)}${MARKUP}`;
  sequor(["append", "--producer", "long"], `${long} record\n`);
  sequor(["kv", "put", "long", `${long} key`]);
  for (const [list, end] of [["#records", "record"], ["#keys", "key"]]) {
    await page.locator(list).getByRole("button", { name: "Show all" }).click();
    await expectText("#value pre", `${long} ${end}`);
    await screenshot("value", false);
    await press("Close");
  }
  await press("Help");
  await expectText("#help", "docs/monitoring.md");
  await screenshot("help", false);
  await press("Close");
});

test("lists topics and groups, goes to an offset or a time, and opens a record", async () => {
  const order = `{"id":1,"id":12345678901234567890,"note":"${MARKUP}"}\n`;
  sequor(["append", "--topic", "shop/eu"], order.repeat(30));
  await press("Groups");
  await expectText("#console-list tr", /billing.*the log/);
  await page.locator("#console-prefix").fill("shop/");
  await press("Topics");
  await press("shop/eu");
  await expectText("#console-records", "the end offset is 30");
  await page.getByLabel("Or from local time").fill("2100-01-01T00:00");
  await press("Go");
  await expectText("#console-records", "no records from here on");
  await page.getByLabel("From offset").fill("2");
  await press("Go");
  await press("2");
  await expectText("#value dd", "shop/eu, offset 2");
  await expectText("#value pre", `"id": 1, "id": 12345678901234567890, "note": "${MARKUP}"`);
  await screenshot("record", false);
  await press("Close");
  await screenshot("console");
  assert.equal(await page.locator("main img, #value img").count(), 0);
});

test("lists each partition, and shows the records of all under the topic's name", async () => {
  sequor(["topic", "create", "shop/us", "--partitions", "2"]);
  sequor(["append", "--topic", "shop/us#1"], "oldest\n");
  sequor(["append", "--topic", "shop/us#0"], "newer\n".repeat(25));
  await press("Topics");
  await press("shop/us#0");
  await expectText("#console-records", "the end offset is 25");
  await page.locator("#console-go [name=topic]").fill("shop/us");
  await press("Go");
  await expectText("#console-records", "in the order of the log");
  await press("Older");
  await expectText("#console-records tr", /shop\/us#1.*oldest/);
  await screenshot("partitions");
});

test("one of two workers acquires a lock, and the other is fenced", async () => {
  await press("Race for a lock");
  await expectText("#locks", /worker [AB] holds it\s*fencing token \d+/);
  const other = (await page.locator("#locks b").textContent()) === "worker A" ? "worker B" : "worker A";
  await expectText("#rejected", `“${other}” stopped waiting for the lock “demo” without acquiring it`);
  await expectText("#rejected", "rejected 1 write with a stale fencing token");
  await expectText("#outcome", `“${other}” did not get the lock, and its write to a key was rejected.`);
});

test("a failover elects a new leader and keeps the records appended meanwhile", async () => {
  await press("Start the writer");
  await expectText("#records", "tick 2");
  const [first, holder] = [await leader(), await page.locator("#locks li").textContent()];
  await press("Stop the leader");
  await append("meanwhile");
  await expectText(`#broker-${first}`, "stopped");
  await expectText("#state", new RegExp(`Broker [^${first}] is the leader. Broker ${first} is unreachable`));
  await expectText("#events", `Broker ${await leader()} was elected leader`);
  await expectText("#records tr", /page.*meanwhile/);
  await expectText(`#broker-${first}`, /Up to \d+ records? behind/);
  await expectText("#writer-stats", "No records lost or duplicated");
  await expectText("#throughput .legend", /^[1-9][\d,]* committed records\/s$/);
  assert.equal(await page.locator("#locks li").textContent(), holder);
});

test("fits desktop and phone widths, and is accessible in light and dark mode", async () => {
  await page.evaluate(axe.source);
  await page.setViewportSize({ width: 390, height: 900 });
  await screenshot("collapsed");
  const height = await page.evaluate(() => document.documentElement.scrollHeight);
  assert.ok(height < 2700, `the page is ${height} px long on a phone`);
  const collapsed = page.locator(".toggle[aria-expanded=false]");
  while ((await collapsed.count()) > 0) await collapsed.first().click();
  for (const [colorScheme, width] of [["light", 390], ["dark", 390], ["dark", 1280], ["light", 1280]]) {
    await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    // A chart is drawn only while it is visible.
    await page.setViewportSize({ width, height: 6000 });
    await page.waitForFunction(() => document.querySelectorAll(".plot svg:has(path[d^=M])").length === 4);
    await page.waitForFunction(() => document.documentElement.scrollWidth <= innerWidth);
    await page.setViewportSize({ width, height: 900 });
    await screenshot(`${colorScheme}-${width}`);
    const { violations } = await page.evaluate(() => axe.run({ preload: false, resultTypes: ["violations"] }));
    assert.deepEqual(violations.map(({ help, nodes }) => `${help}: ${nodes[0].html}`), []);
  }
  await screenshot("first-screen", false);
});

test("without a quorum an append waits, and commits when a broker returns", async () => {
  const stopped = (await page.locator(".broker.unreachable").getAttribute("id")).split("-")[1];
  const frozen = await leader();
  await press(`Freeze broker ${frozen}`);
  await expectText("#state", "a quorum needs 2 of the 3 brokers");
  await append("delayed");
  await expectText("#writer-stats", /records? (is|are) waiting for a leader/);
  assert.equal(await page.locator("#records td", { hasText: "delayed" }).count(), 0);
  await expectText("#throughput .legend", /^0 committed records\/s$/);
  await screenshot("no-majority");
  await press(`Start broker ${stopped}`);
  await expectText("#records", "delayed");
  await press(`Resume broker ${frozen}`);
  await expectText("#events", `Broker ${stopped} has caught up`);
  await press("Stop the writer");
  await expectText("#state", "All brokers are reachable");
  await expectText("#writer-stats", /No records lost or duplicated.*?(\d+) sent\1 acknowledged\1 read back/);
});

test("puts a key, shows its history, releases the lock and filters the log", async () => {
  await press("Put the key");
  await expectText("#events", "You set the key “colour”");
  assert.equal(String(sequor(["kv", "get", "colour"])).trim(), "green");
  await press("colour");
  await expectText("#history", "green");
  sequor(["kv", "put", "colour", MARKUP]);
  await expectText("#keys", MARKUP);
  await expectText("#history", /onerror.*green/);
  await screenshot("keys");
  await press("Release it");
  await expectText("#locks", "No application holds a lock");
  await page.getByPlaceholder("Filter by producer").fill("ord");
  await page.waitForFunction(() => document.querySelectorAll("#records tr").length === 2);
  await expectText("#records", MARKUP);
});

test("a button request from another local origin gets 403", async (t) => {
  const server = createServer((_, response) => response.end("another page")).listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  const other = await open(`http://127.0.0.1:${server.address().port}/`);
  const body = JSON.stringify({ press: "stop", broker: 1 });
  const send = async ([url, body]) => (await fetch(url, { method: "POST", body })).status;
  assert.equal(await other.evaluate(send, [`${PAGE}page/press`, body]), 403);
  await other.close();
});

test("a gateway with bearer tokens prompts for one, and applies its ACL", async (t) => {
  writeFileSync("tokens", "reader 0123456789abcdef\n");
  sequor(["access", "grant", "reader", "read log"]);
  const gateway = spawn("sequor", ["gateway", "--listen", "127.0.0.1:0", "--bearer-tokens", "tokens"]);
  t.after(() => gateway.kill("SIGKILL"));
  const [firstLine] = await once(gateway.stderr, "data", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const secured = await open(String(firstLine).match(/http:\/\/[^/]+\//)[0]);
  const attempts = [["wrong", "#login", "rejected"], ["0123456789abcdef", "#records", "delayed"]];
  for (const [token, selector, text] of attempts) {
    await secured.getByLabel("Token", { exact: true }).fill(token);
    await secured.keyboard.press("Enter");
    await expectText(selector, text, secured);
  }
  await secured.getByPlaceholder("Filter by producer").fill("long");
  await secured.waitForFunction(() => document.querySelectorAll("#records tr").length === 1);
  await secured.getByRole("button", { name: "Show all" }).click();
  await expectText("#value pre", `${MARKUP} record`, secured);
  await secured.keyboard.press("Escape");
  await expectText("#locks", "the ACL rule read state", secured);
  await expectText("#locks code", "read state", secured);
  await expectText("#console-list", "read state", secured);
  assert.equal(await secured.getByRole("button", { name: "Stop" }).count(), 0);
  if (PICTURES) await secured.screenshot({ path: `${PICTURES}/with-a-token.png`, fullPage: true });
  await secured.close();
});

test("reports an unreachable cluster and an unreachable gateway", async () => {
  for (const broker of [1, 2, 3]) await press(`Stop broker ${broker}`);
  await expectText("#state", "The cluster is unreachable");
  assert.deepEqual(problems, []);
  sequor(["dev", "--stop"]);
  await expectText("#state", /The gateway .* Showing the state at/);
  await screenshot("gone");
  await page.close();
  // Chromium itself reports each connection that fails.
  assert.deepEqual(problems.splice(0).filter((entry) => !entry.includes("net::ERR_")), []);
});
