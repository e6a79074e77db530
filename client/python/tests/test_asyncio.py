"""The asyncio client: ordering, cancellation, and lost locks."""

import asyncio
import inspect
import signal
import threading
from functools import partial

import pytest
from conftest import texts

import pysequor as sequor
from pysequor import aio


def run(cluster, scenario):
    async def main():
        async with aio.connect(cluster.context) as client:
            await asyncio.wait_for(scenario(client), 60)

    asyncio.run(main())


@pytest.mark.parametrize(
    "kind", ["Client", "Producer", "ElectedProducer", "Lock", "Tail", "Group", "Settings", "Transaction"]
)
def test_both_clients_have_the_same_names_and_defaults(kind):
    def surface(module):
        methods = inspect.getmembers(getattr(module, kind), inspect.isfunction)
        each = {name: inspect.signature(method).parameters.values() for name, method in methods if name[0] != "_"}
        return {name: [(it.name, it.kind, it.default) for it in parameters] for name, parameters in each.items()}

    assert surface(aio) == surface(sequor)


@pytest.mark.parametrize("module", [sequor, aio])
def test_public_classes_and_methods_have_docstrings(module):
    kinds = "Acknowledgement", "Client", "Producer", "ElectedProducer", "Lock", "Tail", "Group", "Settings"
    classes = [getattr(module, kind) for kind in (*kinds, "Transaction")]
    methods = [it for kind in classes for name, it in vars(kind).items() if name[0] != "_" and callable(it)]
    assert [it for it in [module.connect, *classes, *methods] if not it.__doc__] == []


def test_gather_preserves_call_order(cluster, client, name):
    # The total size exceeds what the Rust client keeps in flight.
    values = [f"{number:01000}" for number in range(20_000)]

    async def scenario(client):
        async with client.producer(name) as producer:
            offsets = await asyncio.gather(*map(producer.append, values))
        offsets += await asyncio.gather(*map(client.append, values[:1000]))
        assert offsets == list(range(offsets[0], offsets[0] + 21_000))
        async with client.producer(f"{name}/batch") as producer:
            assert await producer.append_batch(["a", "b"]) == range(offsets[-1] + 1, offsets[-1] + 3)

    run(cluster, scenario)
    assert texts(client, name) == values


def test_cancelled_or_unawaited_append_is_still_written(start, client, name):
    start("""
        async def main():
            producer = await sequor.aio.Client().producer(name)
            asyncio.create_task(producer.append("before it began")).cancel()
            waiting = asyncio.create_task(producer.append("while it waited"))
            await asyncio.sleep(0)
            waiting.cancel()
            producer.send("never awaited")
        asyncio.run(main())
    """).end()
    assert texts(client, name) == ["before it began", "while it waited", "never awaited"]


def test_producer_rejects_sends_at_the_in_flight_limit(single_broker):
    async def scenario(client):
        async with client.producer("p") as producer:
            single_broker.freeze(1)
            with pytest.raises(sequor.NotWritten, match="64 MiB in flight"):
                for _ in range(200):
                    producer.send(bytes(512 << 10))
            single_broker.thaw(1)
        assert await client.end() == 128

    run(single_broker, scenario)


def test_keys_settings_and_once(cluster, name):
    async def scenario(client):
        settings = await client.follow(f"{name}/")
        assert not await settings.changed(0.01)
        await client.create(f"{name}/mode", "fast")
        assert await settings.changed() and settings == {"mode": "fast"}
        found = await client.get(f"{name}/mode")
        await client.update(found, "safe")
        with pytest.raises(sequor.Conflict):
            await client.update(found, "late")
        all_done = await asyncio.gather(*(client.once(name, partial(client.add, name)) for _ in range(5)))
        assert [done.result for done in all_done] == [1] * 5

    run(cluster, scenario)


def test_cancelled_wait_loses_no_record_and_leaks_no_lock(cluster, name):
    async def scenario(client):
        async with client.producer(name) as producer, client.group(name, producer=name) as group:
            orders = aiter(group)
            for number in range(50):
                producer.send(str(number))
                order = None
                while order is None:
                    waiting = asyncio.ensure_future(anext(orders))
                    await asyncio.sleep(0.0005)
                    order = None if waiting.cancel() else waiting.result()
                await order.commit(order.text)
        results = [record.text async for record in client.tail(producer=f"consumer/{name}", follow=False)]
        assert results == [str(number) for number in range(50)]

        cancelled = []
        for delay in range(20):
            cancelled.append(asyncio.ensure_future(client.lock(name, ttl=3600)))
            await asyncio.sleep(delay / 2000)
            if not cancelled[-1].cancel():
                await cancelled[-1].result().release()
        async with client.lock(name):
            pass

    run(cluster, scenario)


def test_once_that_is_cancelled_at_any_point_runs_once(cluster, name):
    async def scenario(client):
        for delay in range(30):
            runs = []
            work = partial(runs.append, 1)
            task = asyncio.create_task(client.once(f"{name}/{delay}", work, ignore=["self"]))
            await asyncio.sleep(delay / 2000)
            task.cancel()
            await client.once(f"{name}/{delay}", work, ignore=["self"])
            assert runs == [1]

    run(cluster, scenario)


def test_lost_lock_cancels_its_block_but_not_the_task(start, client, name):
    program = start("""
        async def main():
            client = sequor.aio.Client()
            try:
                async with client.lock(name, ttl=1):
                    print("held")
                    await asyncio.Event().wait()
            except sequor.LockLost:
                print("lost", await client.get(name))
        asyncio.run(main())
    """)
    assert program.line() == "held"
    program.send_signal(signal.SIGSTOP)
    client.lock(name)
    program.send_signal(signal.SIGCONT)
    assert program.end() == ["lost None"]


def test_work_of_once_is_cancelled_when_its_lock_is_lost(single_broker):
    async def scenario(client):
        async def work():
            single_broker.freeze(1)
            try:
                await asyncio.Event().wait()
            finally:
                single_broker.thaw(1)

        for _ in range(2):
            with pytest.raises(sequor.UnknownOutcome, match="LockLost"):
                await client.once("lost", work, ttl=1, retry_on=Exception, arguments=())

    run(single_broker, scenario)


class Payment:
    """A blocking call that ends only when the test allows it."""

    def __init__(self):
        self.started, self.may_end, self.charges = threading.Event(), threading.Event(), []

    def __call__(self):
        self.started.set()
        assert self.may_end.wait(60)
        self.charges.append(threading.current_thread())
        return "receipt"

    async def cancel_when_started(self, awaitable):
        task = asyncio.ensure_future(awaitable)
        assert await asyncio.to_thread(self.started.wait, 60)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


@pytest.mark.parametrize("form", ["plain", "to_thread"])
def test_work_of_once_outlives_its_cancelled_caller_under_its_lock(cluster, client, name, form):
    pay = Payment()
    work = pay if form == "plain" else lambda: asyncio.to_thread(pay)

    async def scenario(client):
        once = partial(client.once, name, work, check=lambda: bool(pay.charges), grace=0, arguments=())
        await pay.cancel_when_started(once())
        with pytest.raises(sequor.LockHeld):
            await once(wait=0)
        # Closing the client must wait for the work.
        asyncio.get_running_loop().call_later(0.05, pay.may_end.set)

    run(cluster, scenario)
    assert client.once(name, work, arguments=()).result == "receipt"
    assert len(pay.charges) == 1 and pay.charges != [threading.main_thread()]


def test_plain_work_is_recorded_if_the_loop_ends_before_it(cluster, client, name):
    pay = Payment()

    async def main():
        await pay.cancel_when_started(aio.Client(cluster.context).once(name, pay, arguments=()))
        asyncio.get_running_loop().call_later(0.05, pay.may_end.set)

    asyncio.run(main())
    assert client.once(name, pay, arguments=()).result == "receipt"


def test_once_holds_its_lock_for_a_thread_that_the_work_has_abandoned(cluster, name):
    pay, abandoned = Payment(), asyncio.Event()

    async def work():
        await pay.cancel_when_started(asyncio.to_thread(pay))
        abandoned.set()
        raise TimeoutError

    async def scenario(client):
        once = partial(client.once, name, work, check=lambda: bool(pay.charges), grace=0, arguments=())
        first = asyncio.create_task(once())
        await abandoned.wait()
        with pytest.raises(sequor.LockHeld):
            await once(wait=0.1)
        pay.may_end.set()
        await first
        assert len(pay.charges) == 1

    run(cluster, scenario)


def test_cancelled_lock_block_holds_the_lock_until_its_thread_ends(cluster, name):
    pay = Payment()

    async def scenario(client):
        async def block():
            async with client.lock(name):
                await asyncio.to_thread(pay)

        await pay.cancel_when_started(block())
        with pytest.raises(sequor.LockHeld):
            await client.lock(name, wait=0)
        pay.may_end.set()
        async with client.lock(name):
            assert len(pay.charges) == 1

    run(cluster, scenario)


def test_plain_work_does_not_queue_for_the_executor_of_the_loop(cluster, name):
    all_running = threading.Barrier(100, timeout=60)

    async def scenario(client):
        once = partial(client.once, work=all_running.wait, ignore=["self"])
        done = await asyncio.gather(*(once(f"{name}/{number}") for number in range(100)))
        assert sorted(it.result for it in done) == list(range(100))

    run(cluster, scenario)
