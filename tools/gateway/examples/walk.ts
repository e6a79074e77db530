// Elects a leader that writes each record exactly once, with npm's `etcd3`. Connects to $ETCD_ENDPOINTS, or to
// `sequor dev`.
//
//     In a directory with a copy of this file: npm install etcd3 tsx && npx tsx walk.ts
import { Etcd3 } from "etcd3";

const RECORDS = 1000;
const client = new Etcd3({ hosts: (process.env.ETCD_ENDPOINTS ?? "127.0.0.1:2379").split(",") });

// Each transaction writes only if this process is still the leader and the keys do not exist.
async function write(ownKey: string, prefix: string, batch: number) {
  const start = performance.now();
  let written = 0;
  for (let first = 0; first < RECORDS; first += batch) {
    const txn = client.if(ownKey, "Create", ">", 0);
    const puts = [];
    for (let number = first; number < first + batch; number++) {
      const key = prefix + String(number).padStart(6, "0");
      txn.and(key, "Create", "==", 0);
      puts.push(client.put(key).value(`record ${number}`));
    }
    const response = await txn.then(...puts).else(client.get(ownKey)).commit();
    if (response.succeeded) written += batch;
    else if (response.responses[0].response_range.kvs.length === 0) throw new Error("no longer the leader");
  }
  const rate = Math.round((RECORDS * 1000) / (performance.now() - start));
  console.log(`${prefix}: ${written} written, ${RECORDS - written} already existed, ${rate} records/s`);
}

async function main() {
  const name = `node-${process.pid}`;
  const campaign = await client.election("walk", 10).campaign(name).wait();
  const ownKey = await campaign.getCampaignKey();

  // When the campaign's lease expires, this process loses the leadership and `/leader` is deleted.
  const { lease } = (await client.get(ownKey).exec()).kvs[0];
  const watcher = await client.watch().key("/leader").create();
  const seen = new Promise((resolve) => watcher.once("put", (kv) => resolve(kv.value)));
  await client.put("/leader").value(name).lease(lease);
  console.log(`the leader is ${await seen}`);
  await watcher.cancel();

  await write(ownKey, "individual/", 1);
  await write(ownKey, "batched/", 100);
  await campaign.resign();
}

main().finally(() => client.close());
