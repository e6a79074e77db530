"""One client with many locks and calls. Short TTLs are tested in virtual time, in Rust."""

import asyncio
import resource
import threading
from concurrent.futures import ThreadPoolExecutor

import pysequor as sequor
from pysequor import aio

LOCKS, CALLS = 10_000, 1000
TTL = TIMEOUT = 100


def test_threads_hold_10_000_locks_and_run_1_000_once_calls_with_1_024_file_descriptors(single_broker):
    all_running = threading.Barrier(CALLS, timeout=TIMEOUT)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    try:
        with (
            sequor.connect(single_broker.context, request_timeout=TIMEOUT) as client,
            ThreadPoolExecutor(CALLS) as pool,
        ):
            locks = list(pool.map(lambda n: client.lock(f"user/{n}", ttl=TTL), range(LOCKS)))
            done = pool.map(lambda n: client.once(f"order/{n}", all_running.wait, ttl=TTL, arguments=n), range(CALLS))
            assert sorted(it.result for it in done) == list(range(CALLS))
            assert not any(lock.lost for lock in locks)
            locks[0].put("key", "value")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_tasks_hold_10_000_locks_and_run_1_000_once_calls(single_broker):
    running, all_running = [], asyncio.Event()

    async def work():
        running.append(sequor.token())
        if len(running) == CALLS:
            all_running.set()
        await all_running.wait()

    async def main():
        async with aio.connect(single_broker.context, request_timeout=TIMEOUT) as client:
            locks = await asyncio.gather(*(client.lock(f"user/{n}", ttl=TTL) for n in range(LOCKS)))
            await asyncio.gather(*(client.once(f"order/{n}", work, ttl=TTL, arguments=n) for n in range(CALLS)))
            assert len(set(running)) == CALLS
            assert not any(lock.lost for lock in locks)
            await locks[0].put("key", "value")

    asyncio.run(main())
