"""Staged transactions: begin, append, commit and abort, and the large results of consumers."""

import asyncio
from datetime import timedelta

import pytest
from conftest import wait_for

import pysequor as sequor
from pysequor import aio

# Too large for one request.
VALUES = [f"{number:01000}" for number in range(2000)]


def records(topic):
    return [sequor.Record(value, topic=topic) for value in VALUES]


def read(client, topic):
    return [record.text for record in client.tail(topic=topic, follow=False)]


def listed(client, topic):
    return [it for it in client.transactions() if topic in it.topics]


def test_records_appear_at_the_commit_and_delay_no_other_writer(client, name):
    with client.begin(compression="lz4") as transaction:
        for record in records(name):
            transaction.append(record)
        transaction.flush()
        with client.begin() as other:
            other.append(sequor.Record("other", topic=name))
        assert read(client, name) == ["other"]
        offsets = transaction.commit()

    assert read(client, name) == ["other", *VALUES]
    assert [record.log_offset for record in client.tail(1, topic=name, follow=False)] == list(offsets)
    with pytest.raises(RuntimeError, match="already called"):
        transaction.commit()
    assert len(client.begin().commit()) == 0


def test_abort_exception_and_garbage_collection_discard_the_records(client, name):
    with client.producer(name) as producer:
        with producer.begin() as aborted:
            aborted.extend(records(name))
            aborted.abort()
        with pytest.raises(KeyError), producer.begin() as failed:
            failed.extend(records(name))
            raise KeyError
        producer.begin().extend(records(name))
        with producer.begin() as committed:
            committed.append(sequor.Record("kept", topic=name))
    assert (read(client, name), listed(client, name)) == (["kept"], [])


@pytest.mark.parametrize("invalid", [17, bytes(2 << 20)], ids=["type", "size"])
def test_ignored_error_prevents_the_commit(client, name, invalid):
    with pytest.raises(sequor.NotWritten), client.begin() as transaction:
        transaction.extend(records(name))
        transaction.flush()
        with pytest.raises((TypeError, sequor.NotWritten)):
            transaction.append(invalid)
    wait_for(lambda: not listed(client, name))
    assert read(client, name) == []


def test_create_key_makes_a_second_run_write_nothing(client, name):
    with client.begin(create_key=name) as first:
        first.extend(records(name))
    with pytest.raises(sequor.Conflict, match="exists"), client.begin(create_key=name) as second:
        second.extend(records(name))
    assert read(client, name) == VALUES


def test_operator_lists_and_aborts_a_transaction(client, name):
    transaction = client.producer(name).begin(timeout=600)
    transaction.extend(records(name))
    transaction.flush()
    [found] = listed(client, name)
    assert (found.producer, found.records, found.timeout) == (name, len(VALUES), timedelta(minutes=10))

    assert client.abort_transaction(found.id)
    with pytest.raises(sequor.NotWritten, match="aborted by an operator"):
        transaction.commit()
    wait_for(lambda: not client.abort_transaction(found.id))
    assert read(client, name) == []


def test_expired_or_fenced_transaction_cannot_commit(client, name):
    producer = client.producer(name)
    with pytest.raises(sequor.NotWritten, match="timeout of 1 ms"), producer.begin(timeout=0.001) as expired:
        expired.append(sequor.Record("late", topic=name))
        expired.flush()
        wait_for(lambda: any(it.failure for it in client.transactions() if it.producer == name))
    with pytest.raises(sequor.Superseded), producer.begin() as fenced:
        fenced.extend(records(name))
        client.producer(name)
    assert read(client, name) == []


def test_invalid_timeout_and_elected_producer_are_refused(client, name):
    with pytest.raises(ValueError, match="timeout"):
        client.begin(timeout=timedelta(hours=3))
    with pytest.raises(TypeError, match="no transactions"):
        client.elected_producer(name, lambda producer, _: producer.begin())


def test_exit_with_an_open_transaction_writes_nothing(client, name, start):
    start("""
        transaction = client.begin()
        transaction.append(sequor.Record("open", topic=name))
        transaction.flush()
    """).end()
    assert read(client, name) == []


def test_asyncio_keeps_call_order_and_aborts_a_cancelled_block(cluster, client, name):
    async def cancelled(client):
        async with client.begin() as transaction:
            await transaction.extend(records(name))
            await transaction.flush()
            assert [name] in [it.topics for it in await client.transactions()]
            asyncio.current_task().cancel()
            await asyncio.Event().wait()

    async def main():
        async with aio.connect(cluster.context) as client, client.producer(name) as producer:
            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(cancelled(client))
            async with producer.begin() as transaction:
                await transaction.extend(records(name))
                await transaction.abort()
            async with producer.begin() as transaction:
                await asyncio.gather(*map(transaction.append, records(name)))

    asyncio.run(main())
    assert (read(client, name), listed(client, name)) == (VALUES, [])


def test_group_commits_large_results_with_its_offset_and_state(client, name):
    client.append_once(name, ["a", "b"])
    with client.group(name, producer=name, follow=False) as group:
        for batch in group.batches():
            batch.commit(records(name) * len(batch), state="done")
    with client.group(name, producer=name, follow=False) as group:
        assert (list(group), group.state) == ([], "done")
    assert read(client, name) == VALUES * 2


def test_consume_commits_large_results_after_a_transaction_that_exceeded_a_limit(single_broker):
    results = {"wide": [sequor.Record("x", topic=f"t{n}") for n in range(4100)], "large": records("out")}
    with single_broker.client() as client:
        client.append_once("in", results)
        done = client.consume("group", lambda record: results[record.text], producer="in", follow=False, max_attempts=1)
        assert done == (1, 1)
        assert "too many topics" in client.dead_letters("group")[0].reason
        assert [record.text for record in client.tail(follow=False)] == [*results, *VALUES]
