#!venv/bin/python -u
"""aetcd: put, replace and get in each round, with a watch and a lock held throughout."""
import asyncio, contextlib, os, sys, traceback

import aetcd

KEY, LOCK = b"aetcd/key", b"aetcd-lock"


async def renew(lock):
    while not await asyncio.sleep(2):
        with contextlib.suppress(Exception):
            await lock.refresh()


async def watch(etcd, seen):
    async def follow(events):
        async for event in events:
            seen.put_nowait(event.kv.value)

    return asyncio.create_task(follow(await etcd.watch(KEY)))


async def connected(etcd):
    with contextlib.suppress(aetcd.ConnectionFailedError):
        return await etcd.status()


async def one_round(etcd, lock, seen, value):
    await etcd.put(KEY, b"draft")
    assert not await etcd.replace(KEY, b"other", b"wrong") and await etcd.replace(KEY, b"draft", value), "a wrong txn"
    assert [found.value for found in await etcd.get_prefix(b"aetcd/")] == [value], "a wrong value"
    assert [await seen.get(), await seen.get()] == [b"draft", value], "unexpected watch events"
    assert await lock.is_acquired() and (await lock.refresh()).TTL > 0, "the lock is lost"
    assert not await etcd.lock(LOCK, ttl=30).acquire(timeout=1), "the lock was acquired twice"


async def main():
    async with aetcd.Client(*os.environ["ETCD_ENDPOINTS"].split(",")[0].split(":")) as etcd:
        seen, lock = asyncio.Queue(), etcd.lock(LOCK, ttl=30)
        assert await lock.acquire()
        watching, renewing = await watch(etcd, seen), asyncio.create_task(renew(lock))
        while name := await asyncio.to_thread(sys.stdin.readline):
            try:
                # The library neither retries calls nor resumes watches.
                while not await connected(etcd):
                    await asyncio.sleep(0.2)
                if ended := watching.done():
                    watching = await watch(etcd, seen)
                await asyncio.wait_for(one_round(etcd, lock, seen, name.strip().encode()), 40)
                print("ok, after a new watch" if ended else "ok")
            except Exception as error:
                traceback.print_exc()
                print(error if isinstance(error, AssertionError) else type(error).__name__)
        renewing.cancel()


asyncio.run(main())
