#!/usr/bin/env node
// etcd3 for Node: put, STM transaction and get in each round, with a watch, a lock and a leadership held throughout.
const { once } = require("events");
const { setTimeout: sleep } = require("timers/promises");
const { Etcd3, EtcdLockFailedError } = require(`${process.cwd()}/node_modules/etcd3`);

const etcd = new Etcd3({ hosts: process.env.ETCD_ENDPOINTS.split(",") }).namespace("node/");
let seen = [], watchEnded = false, deposed = false;

function check(holds, otherwise) {
  if (!holds) throw new Error(otherwise);
}

async function until(condition, otherwise) {
  for (const deadline = Date.now() + 30000; !(await condition()); await sleep(100)) {
    check(Date.now() < deadline, otherwise);
  }
}

async function watch(from) {
  const watcher = await etcd.watch().key("key").startRevision(from).create();
  watchEnded = false;
  watcher.on("put", (kv) => seen.push(kv.value.toString())).on("error", () => (watchEnded = true));
}

async function round(name) {
  // After a failure, the library rejects calls for a while.
  await until(() => etcd.get("key").then(() => true, () => false), "no connection");
  seen = [];
  const { revision } = (await etcd.put("key").value("draft")).header;
  await etcd.stm().transact(async (txn) => txn.put("key").value(`${await txn.get("key")} ${name}`));
  check((await etcd.get("key")) === `draft ${name}`, "a wrong value");
  await until(() => seen.length >= 2 || watchEnded, "the watch delivered no events");
  // The library resumes a watch, but fails it if its revision has been compacted.
  const line = watchEnded ? "ok, after a new watch" : "ok";
  if (watchEnded) await watch(revision);
  await until(() => seen.length >= 2, "the new watch delivered no events");
  check(seen.join() === `draft,draft ${name}`, "unexpected watch events");
  const second = await etcd.lock("lock").acquire().catch((error) => error);
  check(second instanceof EtcdLockFailedError, "a second lock request was not rejected");
  const observer = await etcd.election("vote").observe();
  await until(() => !deposed && observer.leader() === "first", "the leadership is lost");
  await observer.cancel();
  return line;
}

async function main() {
  await watch("0");
  await etcd.lock("lock").ttl(30).acquire();
  await once(etcd.election("vote", 30).campaign("first").on("error", () => (deposed = true)), "elected");
  for await (const name of require("readline").createInterface({ input: process.stdin })) {
    console.log(await round(name).catch((error) => (console.error(error), error.message.split("\n")[0])));
  }
  process.exit();
}

main();
