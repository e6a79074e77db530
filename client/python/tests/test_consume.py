"""`consume`: retries, dead letters and partitions."""

import asyncio
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial

import pytest
from conftest import TIMEOUT, texts, wait_for

import pysequor as sequor
from pysequor import aio


@pytest.fixture
def consume(client, name):
    return partial(client.consume, name, producer=name, follow=False, backoff=timedelta(milliseconds=1))


def decline(record):
    raise ValueError(f"declined {record.text}")


def test_failing_record_is_retried_then_dead_lettered_and_can_be_retried_later(client, name, consume, caplog):
    client.append_once(name, ["a", "flaky", "bad", "huge", "b"])
    attempts = Counter()

    def handle(record):
        attempts[record.text] += 1
        if record.text == "bad" or (record.text == "flaky" and attempts["flaky"] < 3):
            decline(record)
        return [bytes(500_000)] * 3 + [bytes(2 << 20)] if record.text == "huge" else record.text.upper()

    assert consume(handle, max_attempts=4, max_backoff=0.003) == (3, 2)
    assert attempts == {"a": 1, "flaky": 3, "bad": 4, "huge": 4, "b": 1}
    assert [line.split()[-1] for line in caplog.messages if "declined bad. Retrying" in line] == ["1ms", "2ms", "3ms"]
    bad, huge = client.dead_letters(name)
    assert (bad.record.text, bad.reason) == ("bad", "ValueError: declined bad") and "does not fit" in huge.reason
    assert client.delete_dead_letter(huge) and client.retry_dead_letter(bad)
    assert consume(decline, max_attempts=4) == (0, 1)
    assert client.retry_dead_letter(bad)
    assert consume(lambda record: sequor.Record("fixed")) == (1, 0)
    assert texts(client, f"consumer/{name}") == ["A", "FLAKY", "B", "fixed"]
    assert client.dead_letters(name) == [] and not client.retry_dead_letter(bad)


def test_without_max_attempts_the_exception_is_raised_and_the_record_is_kept(client, name, consume):
    client.append_once(name, ["a"])
    with pytest.raises(ValueError, match="declined a"):
        consume(decline)
    with pytest.raises(TypeError, match="not dict"):
        consume(lambda record: {"wrong": "type"}, max_attempts=1)
    assert consume(lambda record: None) == (1, 0)


def test_outage_of_the_handler_creates_a_limited_number_of_dead_letters(client, name, consume):
    client.append_once(name, map(str, range(5)))
    with pytest.raises(sequor.NotWritten, match="raise `max_consecutive_dead_letters`"):
        consume(decline, max_attempts=1, max_consecutive_dead_letters=2)
    assert len(client.dead_letters(name)) == 2
    assert consume(decline, max_attempts=1, max_consecutive_dead_letters=5) == (0, 3)


def test_members_share_partitions_keep_key_order_and_stop_when_closed(cluster, client, name):
    members, seen, sent = [cluster.client(), cluster.client()], set(), []

    def handle(record):
        seen.add(threading.get_ident())
        return sequor.Record(record.value, key=record.key)

    def both_have_worked():
        records = [sequor.Record(str(len(sent) + number), key=str(number)) for number in range(16)]
        sent.extend(records)
        client.append_once(name, sent)
        wait_for(lambda: len(texts(client, f"consumer/{name}/*")) >= len(sent))
        return len(seen) == 2

    with ThreadPoolExecutor(2) as pool, members[0], members[1]:
        running = [pool.submit(member.consume, name, handle, producer=name, partitions=4) for member in members]
        wait_for(both_have_worked)
    assert all(it.result().processed > 0 for it in running)
    results = list(client.tail(producer=f"consumer/{name}/*", follow=False))
    by_key = sorted(results, key=lambda record: record.key)
    assert [record.text for record in by_key] == [it.value for it in sorted(sent, key=lambda record: record.key)]


def test_closing_the_client_commits_the_current_record_and_starts_no_other(cluster, client, name):
    client.append_once(name, ["a", "b"])

    async def main():
        client = aio.Client(cluster.context)

        async def handle(record):
            started.set()
            await may_end.wait()
            return (await client.once(name, lambda: record.text, arguments=record.text)).result

        started, may_end = asyncio.Event(), asyncio.Event()
        consuming = asyncio.create_task(client.consume(name, handle, producer=name))
        await started.wait()
        asyncio.get_running_loop().call_soon(may_end.set)
        await client.close()
        assert await consuming == (1, 0)

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    assert texts(client, f"consumer/{name}") == ["a"]


def test_asyncio_members_run_plain_handlers_in_threads_and_list_the_dead_letters_of_partitions(cluster, client, name):
    client.append_once(name, [sequor.Record(str(number), key=str(number)) for number in range(20)])

    def plain(record):
        assert threading.current_thread() is not threading.main_thread()
        return decline(record) if record.text == "7" else None

    async def main():
        async with aio.connect(cluster.context) as client:
            consume = partial(client.consume, name, producer=name, follow=False, partitions=3, max_attempts=1)
            counts = await asyncio.gather(consume(plain), consume(plain))
            assert [sum(column) for column in zip(*counts, strict=True)] == [19, 1]
            [letter] = await client.dead_letters(name)
            assert letter.record.text == "7" and await client.retry_dead_letter(letter)
            assert await consume(lambda record: asyncio.sleep(0)) == (1, 0)

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


@pytest.mark.parametrize("partitions", [None, 1])
def test_member_rejoins_after_it_has_lost_its_lock(single_broker, partitions):
    single_broker.client().append_once("orders", ["a", "b"])
    deliveries = []

    async def handle(record):
        deliveries.append(record.text)
        if len(deliveries) == 1:
            single_broker.freeze(1)
            try:
                await asyncio.Event().wait()
            finally:
                single_broker.thaw(1)
        return record.text

    client = aio.Client(single_broker.context)
    options = {"producer": "orders", "follow": False, "ttl": 0.5, "partitions": partitions}
    asyncio.run(asyncio.wait_for(client.consume("billing", handle, **options), TIMEOUT))
    assert deliveries[:2] == ["a", "a"] and texts(single_broker.client(), "consumer/billing*") == ["a", "b"]


@pytest.mark.parametrize("partitions", [None, 2])
def test_each_record_has_one_result_although_members_are_killed(start, client, name, partitions):
    client.append_once(name, [sequor.Record(str(number), key=str(number)) for number in range(60)])
    program = f"""
        def handle(record):
            if (calls := client.add(name)) in (10, 20):
                # The first member dies in its handler, and the second around its commit.
                kill = threading.Timer(0.001, os.kill, (os.getpid(), signal.SIGKILL))
                kill.run() if calls == 10 else kill.start()
            return record.text
        client.consume(name, handle, producer=name, follow=False, ttl=0.5, partitions={partitions})
    """
    assert [start(program).wait(TIMEOUT) for _ in range(3)] == [-9, -9, 0]
    assert sorted(map(int, texts(client, f"consumer/{name}*"))) == list(range(60))


def test_unprintable_exception_and_unencodable_result_become_dead_letters(client, name, consume):
    class Unprintable(Exception):
        def __str__(self):
            raise ValueError

    def handle(record):
        if record.text == "raise":
            raise Unprintable
        return "\ud800"

    client.append_once(name, ["raise", "return"])
    assert consume(handle, max_attempts=1) == (0, 2)
    assert [letter.reason.partition(":")[0] for letter in client.dead_letters(name)] == [
        "Unprintable",
        "UnicodeEncodeError",
    ]


def test_handler_that_returns_a_coroutine_creates_no_dead_letter(client, name, consume):
    client.append_once(name, ["a"])
    with pytest.raises(TypeError, match="cannot run a coroutine"):
        consume(lambda record: asyncio.sleep(0), max_attempts=1)
    assert client.dead_letters(name) == []


@pytest.mark.skipif(sys.version_info < (3, 11), reason="a task does not count its cancellations")
def test_handler_that_awaits_a_cancelled_task_does_not_end_the_consumer(client, cluster, name):
    async def handle(record):
        (task := asyncio.create_task(asyncio.sleep(TIMEOUT))).cancel()
        await task

    client.append_once(name, ["a"])
    consume = partial(aio.Client(cluster.context).consume, name, handle, producer=name, follow=False, max_attempts=1)
    assert asyncio.run(consume()) == (0, 1)


def test_topic_has_its_own_offsets_for_appends_tails_and_groups(client, name):
    orders, invoices = f"{name}/orders", f"{name}/invoices"
    client.append("no topic")
    assert [client.append(sequor.Record(text, topic=orders)) for text in "abc"] == [0, 1, 2]
    assert client.end(orders) == 3
    assert [(record.offset, record.topic) for record in client.tail(2, topic=orders, follow=False)] == [(2, orders)]

    def bill(record):
        return [sequor.Record(record.text.upper(), topic=invoices), record]

    assert client.consume(name, bill, topic=orders, follow=False) == (3, 0)
    assert [record.text for record in client.tail(topic=invoices, follow=False)] == ["A", "B", "C"]
    assert client.end(orders) == 3, "a copy of an input record has no topic"
