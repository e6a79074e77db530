"""Elects a leader that writes each record exactly once, with `aetcd`. Connects to $ETCD_ENDPOINTS, or to `sequor dev`.

    pip install aetcd && python walk.py
"""
import asyncio, os, time

import aetcd

RECORDS = 1000


async def renew(lease):
    while (await lease.refresh()).TTL > 0:
        await asyncio.sleep(3)


async def campaign(client, lease, name):
    """Waits until this candidate has the oldest key. Returns the key, and a compare that holds while the key exists."""
    key = b"election/walk/%x" % lease.id
    created = (await client.put(key, name, lease=lease)).header.revision
    while True:
        queue = await client.get_prefix(b"election/walk/", sort_order="ascend", sort_target="create")
        if queue.kvs[0].key == key:
            return key, client.transactions.create(key) == created
        await client.watch_once(queue.kvs[0].key, start_revision=queue.header.revision + 1)


async def write(client, own_key, is_leader, prefix, batch):
    """Each transaction writes only if this process is still the leader and the keys do not exist."""
    start, written, txn = time.monotonic(), 0, client.transactions
    for first in range(0, RECORDS, batch):
        records = {f"{prefix}{n:06}".encode(): f"record {n}".encode() for n in range(first, first + batch)}
        compares = [is_leader, *(txn.create(key) == 0 for key in records)]
        puts = [txn.put(key, value) for key, value in records.items()]
        succeeded, responses = await client.transaction(compares, puts, [txn.get(own_key)])
        if succeeded:
            written += batch
        elif not responses[0]:
            raise SystemExit("no longer the leader")
    rate = RECORDS / (time.monotonic() - start)
    print(f"{prefix}: {written} written, {RECORDS - written} already existed, {rate:.0f} records/s")


async def main():
    host, port = os.environ.get("ETCD_ENDPOINTS", "127.0.0.1:2379").split(",")[0].rsplit(":", 1)
    name = b"python-%d" % os.getpid()
    async with aetcd.Client(host, int(port)) as client:
        # When the lease expires, this process loses the leadership and `/leader` is deleted.
        lease = await client.lease(10)
        renewing = asyncio.create_task(renew(lease))
        own_key, is_leader = await campaign(client, lease, name)
        published = await client.put(b"/leader", name, lease=lease)
        seen = await client.watch_once(b"/leader", start_revision=published.header.revision)
        print("the leader is", seen.kv.value.decode())
        await write(client, own_key, is_leader, "individual/", 1)
        await write(client, own_key, is_leader, "batched/", 100)
        renewing.cancel()
        await lease.revoke()


asyncio.run(main())
