// Browser tests of the web UI of `sequor dev`. They run in order and share one page. `run.sh` starts them.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, readdirSync, statSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { after, afterEach, test } from "node:test";
import { setInterval } from "node:timers/promises";

import axe from "axe-core";

import { createSampleData, fillAndTrim, openTransaction } from "./sample-data.js";
import { PAGE, PICTURES, TIMEOUT_MS, browser, open, sequor } from "./setup.js";

const MARKUP = "<img src=x onerror=alert(1)>";

after(() => browser.close());

const page = await open("about:blank");
const problems = [];
page.on("console", (entry) => ["error", "warning"].includes(entry.type()) && problems.push(entry.text()));
page.on("pageerror", (error) => problems.push(String(error)));
afterEach(() => assert.deepEqual(problems.splice(0), [], "the console has no error"));

const press = (name) => page.getByRole("button", { name, exact: true }).click();
const follow = (name, on = page) => on.getByRole("link", { name, exact: true }).first().click();
const expectText = (selector, text, on = page) => on.locator(selector, { hasText: text }).first().waitFor();
const leader = async () => Number((await page.locator(".broker.leader").getAttribute("id")).split("-")[1]);

/** Goes to another page, and waits until the UI has replaced the previous one. */
const visit = (path, on = page) =>
  on.evaluate(async (hash) => {
    if (location.hash === hash) return;
    location.hash = hash;
    await new Promise((resolve) => addEventListener("hashchange", resolve, { once: true }));
  }, `#/${path}`);

/** Visits each path, and waits for its text. */
async function expectPages(texts, on = page) {
  for (const [path, text] of Object.entries(texts)) {
    await visit(path, on);
    await expectText(".page:visible", text, on);
  }
}

/** Returns the text of the elements whose content is too wide. */
const overflowing = (selector) =>
  page.evaluate((selector) => {
    const all = [...document.querySelectorAll(selector)];
    return all.filter((it) => it.scrollWidth > it.clientWidth).map((it) => it.textContent);
  }, selector);

async function append(text) {
  await visit("log");
  await page.getByLabel("Record value").fill(text);
  await page.keyboard.press("Enter");
  await visit("");
  await expectText("#events", `You sent the record “${text}”`);
}

/** Returns the disk space of a broker's segments. One that was closed early takes less than its length. */
function usedSegmentBytes(directory) {
  let bytes = 0;
  for (const name of readdirSync(directory).filter((name) => name.startsWith("segment-"))) {
    try {
      // A spare segment has only zeros after its header.
      const isUsed = readFileSync(`${directory}/${name}`).subarray(512, 65_536).some(Boolean);
      if (isUsed) bytes += statSync(`${directory}/${name}`).blocks * 512;
    } catch (error) {
      if (error.code !== "ENOENT") throw error;
    }
  }
  return bytes;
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
  await follow("Log");
  await expectText("#records td", MARKUP);
  await follow("Groups");
  await expectText("#page tr", /billing\(the log\)2.*no members/);
  await follow("Schedules");
  await expectText("#schedules tr", "report");
  await expectText("#schedules td code", "sequor cron run");
  assert.doesNotMatch(await page.locator("body").innerText(), /`/);
  assert.equal(await page.locator("main img").count(), 0);
});

test("shows whole offsets, and the time and sequence number of a record", async () => {
  sequor(["append", "--producer", "numbers"], "n\n".repeat(1166));
  await follow("Overview");
  await expectText("#broker-1 .cell.committed", /^1,167$/);
  assert.deepEqual(await overflowing(".broker .cell"), []);
  await visit("log");
  await expectText("#records tr", /^1,167(\S+ )?\d\d:\d\d:\d\d–numbers · 1,165–n$/);
});

test("opens the whole value of a truncated record or key, and the help", async () => {
  const long = `${"word ".repeat(100)}${MARKUP}`;
  sequor(["append", "--producer", "long"], `${long} record\n`);
  sequor(["kv", "put", "long", `${long} key`]);
  await follow("1,168");
  await expectText("#page pre", `${long} record`);
  await visit("keys");
  await press("Show all");
  await expectText("#value pre", `${long} key`);
  await press("Close");
  await press("Help");
  await expectText("#help", "docs/web-ui.md");
  await screenshot("help", false);
  await press("Close");
});

test("a topic with an odd name and its records have URLs that survive a reload and the back button", async () => {
  const name = "../größe/50%25?a=b&c+<i>";
  sequor(["append", "--topic", name], `{"id":1,"id":12345678901234567890,"note":"${MARKUP}"}\n`.repeat(30));
  await follow("Topics");
  await page.getByLabel("Filter by prefix").fill(name);
  await page.waitForURL(/prefix=/);
  await follow(name);
  await page.locator("#page").getByLabel("or local time").fill("2100-01-01T00:00");
  await press("Go");
  await expectText("#page", "no records from here on");
  await page.locator("#page").getByLabel("From offset").fill("2");
  await press("Go");
  await follow("2");
  await page.reload();
  await expectText("#page .facts", /Topic offset2Log.*Time\d{4}-\d\d-\d\d [\d:.]{12} UTC/);
  await expectText("#page pre", `"id": 1, "id": 12345678901234567890, "note": "${MARKUP}"`);
  assert.equal(await page.title(), `2 · ${name} · Topics · sequor`);
  assert.equal(await page.locator("main img").count(), 0);
  await page.goBack();
  await expectText("#page tr:first-child a", /^2$/);

  sequor(["topic", "alter", name, "--partitions", "2"]);
  await page.goForward();
  await expectText("#page .facts", "Topic offset2");
});

test("a URL says so if its target was trimmed or deleted, or never existed", async () => {
  sequor(["topic", "create", "old"]);
  sequor(["consumer", "run", "late", "--topic", "old", "--until-end", "--", "cat"]);
  sequor(["append", "--topic", "old"], "a\nb\nc\n");
  sequor(["topic", "trim", "old", "--before", "2", "--yes"]);
  await expectPages({
    "topics/old/1": "This record was trimmed. The first offset is 2.",
    "topics/old/3": "does not exist yet",
    "groups/late": "2 unprocessed records were trimmed",
  });
  await follow("0");
  await expectText("#page", "The records before offset 2 were trimmed");
  sequor(["consumer", "delete", "late", "--yes"]);
  sequor(["topic", "trim", "old", "--before", "3", "--yes"]);
  sequor(["topic", "delete", "old", "--yes"]);
  await expectPages({
    "topics/old/2": "no such topic",
    "groups/late": "no such group",
    "topics/100%": "no such topic",
    "sequences/none": "no such sequence",
    "migrations/none": "no such migration set",
    "constructor/x": "no page at this URL",
  });
});

test("shows partitions, groups, id sequences and migrations", async () => {
  createSampleData();
  await expectPages({
    "topics/payments#1": /Partition ofpaymentsRecords1Size/,
    "topics/orders": /Consumer groups.*shippingorders20/,
    "groups/shipping": /Lag20.*shipping\/0.*shipping\/1/,
    sequences: /invoice8511,00085%order9,007,199,254,740,993/,
    "sequences/invoice": /1850reserved/,
    migrations: /shop0003_drop_carts32failednone/,
    "migrations/shop": /carts0 of 2failed.*1 of 2pending.*2 of 2applied.*eu\.db\w+2 of 3failed.*no such table/,
    "topics/payments": /Partitions3Records26/,
  });
  await follow("Records of all partitions");
  await follow("Older");
  await expectText("#page tr", "payments#1");
});

test("pages through topics and partitions without a gap or a repeat", async () => {
  // The partitions of `many/33` take two requests, and sort after the first topic of the second page.
  const names = [...Array.from({ length: 25 }, (_, at) => `many/${String(at + 9).padStart(2, "0")}`), "many/33!"];
  const request = { method: "POST", headers: { "content-type": "application/json" }, body: "1" };
  await Promise.all(names.map((name) => fetch(`${PAGE}v1/log/${name}`, request)));
  sequor(["topic", "alter", "many/33", "--partitions", "600"]);
  const listed = () => page.locator("#page td.name").allTextContents();
  await expectPages({ "topics?prefix=many/": "many/33600" });
  const first = await listed();
  await follow("Next");
  await expectText("#page", "First");
  assert.deepEqual([...first, ...(await listed())], names);
  await expectPages({ "topics/many%2F33?skip=9999": /many\/33#599.*576–600 of 600/ });
  await follow("Previous");
  await expectText("#page", /many\/33#574.*551–575 of 600/);
});

test("shows a transaction until it commits", async (t) => {
  const writer = openTransaction();
  t.after(() => writer.kill("SIGKILL"));
  await expectPages({ transactions: /producer #\d+archive.*open/ });
  writer.stdin.end();
  await expectText("#page", "No transaction is open");
});

test("one of two workers acquires a lock, and the other is fenced", async () => {
  await visit("");
  await press("Race for a lock");
  await visit("locks");
  await expectText("#locks", /worker [AB] holds it\s*fencing token \d+/);
  const other = (await page.locator("#locks b").textContent()) === "worker A" ? "worker B" : "worker A";
  await expectText("#rejected", `“${other}” stopped waiting for the lock “demo” without acquiring it`);
  await expectText("#rejected", "rejected 1 write with a stale fencing token");
  await visit("");
  await expectText("#outcome", `“${other}” did not get the lock, and its write to a key was rejected.`);
});

test("a failover elects a new leader and keeps the records appended meanwhile", async () => {
  await press("Start the writer");
  await expectPages({ log: "tick 2", "": "acknowledged" });
  const [first, holder] = [await leader(), await page.locator("#locks li").textContent()];
  await press("Stop the leader");
  await append("meanwhile");
  await expectText(`#broker-${first}`, "stopped");
  await expectText("#state", new RegExp(`Broker [^${first}] is the leader. Broker ${first} is unreachable`));
  await expectText("#events", `Broker ${await leader()} was elected leader`);
  await expectPages({ log: /page · \d+–meanwhile/ });
  await visit("");
  await expectText(`#broker-${first}`, /Up to \d+ records? behind/);
  await expectText("#writer-stats", "No records lost or duplicated");
  await expectText("#throughput .legend", /^[1-9][\d,]* committed records\/s$/);
  assert.equal(await page.locator("#locks li").textContent(), holder);
});

test("every page fits a phone, a tablet and a desktop, and is accessible", async () => {
  await page.evaluate(axe.source);
  const sections = await page.locator("#sections a").evaluateAll((links) => links.map(({ hash }) => hash.slice(2)));
  const details = ["topics/orders", "topics/orders/7", "groups/shipping", "sequences/invoice", "migrations/shop"];
  // An audit is slow, and these pages have nearly all kinds of elements.
  const audits = { "": ["dark", "light"], "migrations/shop": ["dark"], "groups/shipping": ["light"] };
  for (const path of [...details, ...sections.toReversed()]) {
    await visit(path);
    await page.waitForFunction(() => !document.querySelector(".panel[aria-busy]"));
    for (const width of [390, 768, 1280]) {
      await page.setViewportSize({ width, height: 900 });
      assert.deepEqual(await overflowing("html, .card"), [], `#/${path} at ${width} px`);
      await screenshot(`${path.replaceAll("/", "-") || "overview"}-${width}`);
    }
    for (const colorScheme of audits[path] ?? []) {
      await page.emulateMedia({ colorScheme });
      const { violations } = await page.evaluate(() => axe.run({ preload: false, resultTypes: ["violations"] }));
      assert.deepEqual(violations.map(({ help, nodes }) => `${help}: ${nodes[0].html}`), []);
    }
  }
  // A chart is drawn only while it is visible.
  await page.locator("#lag").scrollIntoViewIfNeeded();
  await page.waitForFunction(() => document.querySelectorAll(".plot svg:has(path[d^=M])").length === 4);
});

test("without a quorum an append waits, and commits when a broker returns", async () => {
  const stopped = (await page.locator(".broker.unreachable").getAttribute("id")).split("-")[1];
  const frozen = await leader();
  await press(`Freeze broker ${frozen}`);
  await expectText("#state", "a quorum needs 2 of the 3 brokers");
  await append("delayed");
  await expectText("#writer-stats", /records? (is|are) waiting for a leader/);
  await expectPages({ log: "tick" });
  assert.equal(await page.locator("#records td", { hasText: "delayed" }).count(), 0);
  await visit("");
  await expectText("#throughput .legend", /^0 committed records\/s$/);
  await screenshot("no-majority");
  await press(`Start broker ${stopped}`);
  await expectPages({ log: "delayed" });
  await visit("");
  await press(`Resume broker ${frozen}`);
  await expectText("#events", `Broker ${stopped} has caught up`);
  await press("Stop the writer");
  await expectText("#state", "All brokers are reachable");
  await expectText("#writer-stats", /No records lost or duplicated.*?(\d+) sent\1 acknowledged\1 read back/);
});

test("puts a key, shows its history, releases the lock and filters the log", async () => {
  await visit("keys");
  await press("Put the key");
  await follow("colour");
  assert.equal(String(sequor(["kv", "get", "colour"])).trim(), "green");
  await expectText("#history", "green");
  sequor(["kv", "put", "colour", MARKUP]);
  await expectText("#keys", MARKUP);
  await expectText("#history", /onerror.*green/);
  await screenshot("keys");
  await visit("");
  await press("Release it");
  await expectPages({ locks: "No application holds a lock" });
  await visit("log");
  await page.getByPlaceholder("Filter by producer").fill("ord");
  await page.waitForFunction(() => document.querySelectorAll("#records tbody tr").length === 2);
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
  sequor(["access", "grant", "reader", "read topic:orders", "ids invoice"]);
  const gateway = spawn("sequor", ["gateway", "--listen", "127.0.0.1:0", "--bearer-tokens", "tokens"]);
  t.after(() => gateway.kill("SIGKILL"));
  const [firstLine] = await once(gateway.stderr, "data", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const secured = await open(String(firstLine).match(/http:\/\/[^/]+\//)[0] + "#/topics/orders/7");
  const attempts = [["wrong", "#login", "rejected"], ["0123456789abcdef", "#page", "1007"]];
  for (const [token, selector, text] of attempts) {
    await secured.getByLabel("Token", { exact: true }).fill(token);
    await secured.keyboard.press("Enter");
    await expectText(selector, text, secured);
  }
  for (const path of ["groups", "transactions", "sequences", "migrations", "locks", "topics?prefix=orders"]) {
    await expectPages({ [path]: "the ACL rule read state" }, secured);
  }
  await follow("Open orders", secured);
  await expectText("#page", /customer-.*the ACL rule read state/, secured);
  for (const path of ["log/0", "topics/payments#1/0", "groups/shipping", "sequences/order", "migrations/shop"]) {
    await expectPages({ [path]: /^This data cannot be read.*sequor access grant/ }, secured);
  }
  await expectPages({ "sequences/invoice": "851", storage: /pins the log.*read state/, "": "Brokers" }, secured);
  assert.equal(await secured.getByRole("button", { name: "Stop" }).count(), 0);
  if (PICTURES) await secured.screenshot({ path: `${PICTURES}/with-a-token.png`, fullPage: true });
  await secured.close();
});

test("after several trims, the size of the log is that of its segment files", async () => {
  sequor(["topic", "create", "audit", "--retention", "forever"]);
  sequor(["append", "--topic", "audit"], `${"x".repeat(2 ** 19)}\n`.repeat(60));
  for (let round = 0; round < 2; round++) fillAndTrim();
  await expectPages({
    "log/0": "This record was trimmed",
    "topics/orders/7": "1007",
    storage: /retained records\d+ MiB.*Shareaudit60forever30 MiB9\d%/,
  });
  // The broker may still be deleting segments, so both sizes are read again until they agree.
  for await (const deadline of setInterval(200, Date.now() + TIMEOUT_MS)) {
    const shown = await page.locator(".disks .card").first().textContent();
    const mib = usedSegmentBytes("sequor-dev/broker-1") / 2 ** 20;
    if (Math.abs(shown.match(/Broker 1Log([\d.]+) MiB/)?.[1] - mib) < 1) break;
    assert.ok(Date.now() < deadline, `the segments take ${mib} MiB, but the page shows ${shown}`);
  }
});

test("reports an unreachable cluster and an unreachable gateway", async () => {
  await visit("");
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
