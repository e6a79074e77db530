// Fills the cluster with a small shop, for the tests of the pages and for the screenshots.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { mkdirSync, writeFileSync } from "node:fs";

import { sequor } from "./setup.js";

const ACK_ALL = ["sed", "-uE", String.raw`s/^\{"offset":([0-9]+).*/{"ack":\1}/`];

const order = (id) => `customer-${(id * 37) % 90}={"order":${1000 + id},"total":"${(id * 13) % 80}.90","paid":true}\n`;

function appendOrders(topic, count) {
  const lines = Array.from({ length: count }, (_, id) => order(id)).join("");
  sequor(["append", "--topic", topic, "--producer", "checkout", "--continue", "--key-separator", "="], lines);
}

function migrate(database, scripts) {
  mkdirSync("migrations", { recursive: true });
  for (const [name, sql] of Object.entries(scripts)) writeFileSync(`migrations/${name}.up.sql`, sql);
  sequor(["migrate", "up", "migrations", "--name", "shop", "--database", `sqlite:${database}`]);
}

export function createSampleData() {
  sequor(["topic", "create", "orders", "--retention", "30d"]);
  sequor(["topic", "create", "payments", "--partitions", "3", "--retention", "forever"]);
  appendOrders("payments#1", 1);
  appendOrders("payments#0", 25);
  appendOrders("orders", 40);
  sequor(["consumer", "run", "shipping", "--topic", "orders", "--partitions", "2", "--until-end", "--", ...ACK_ALL]);
  appendOrders("orders", 20);

  sequor(["ids", "create", "order", "--start", "9007199254740993"]);
  sequor(["ids", "create", "invoice", "--start", "1", "--max", "1000"]);
  sequor(["ids", "allocate", "invoice", "--range", "850", "--gapless", "--ttl", "1h"]);

  migrate("us.db", { "0001_create_orders": "CREATE TABLE orders (id int);" });
  const scripts = { "0002_add_total": "ALTER TABLE orders ADD total int;", "0003_drop_carts": "DROP TABLE carts;" };
  assert.throws(() => migrate("eu.db", scripts), /no such table/);
}

/** Returns a process whose transaction stays open until its input ends. */
export function openTransaction() {
  const writer = spawn("sequor", ["append", "--atomic", "--topic", "archive"]);
  // The command does not stage a small input.
  writer.stdin.write(`${"x".repeat(2 ** 16)}\n`.repeat(48));
  return writer;
}

/** Writes more than one segment, and trims the whole log. */
export function fillAndTrim() {
  sequor(["append"], `${"x".repeat(2 ** 19)}\n`.repeat(20));
  const { offset } = JSON.parse(sequor(["tail", "-n", "1", "-o", "json"]));
  sequor(["trim", "--before", String(offset + 1), "--yes"]);
}
