"""Tails and groups as iterators with timeouts."""

import asyncio

import pytest

import pysequor as sequor
from pysequor import Record, aio

SHORT = 0.01


def next_despite_timeouts(iterator):
    while True:
        try:
            return next(iterator)
        except sequor.Timeout:
            continue


@pytest.mark.parametrize("kind", ["tail", "group"])
def test_reader_is_an_iterator_that_continues_after_a_timeout(client, name, kind):
    client.create_topic(name)
    open_reader = client.tail if kind == "tail" else lambda **options: client.group(name, **options)
    with open_reader(topic=name, timeout=SHORT) as reader:
        assert iter(reader) is reader
        for offset, iterator in enumerate([reader, reader.batches()]):
            with pytest.raises(sequor.Timeout, match="no record"):
                next(iterator)
            client.append(Record("event", topic=name))
            read = next_despite_timeouts(iterator)
            assert (read if iterator is reader else read[0]).offset == offset
            if kind == "group":
                read.commit()
    assert next(reader, "ended") == "ended"


def test_timeouts_hide_neither_a_record_nor_an_error(client, name):
    client.create_topic(name)
    tail = client.tail(0, topic=name, timeout=0.0001)
    with client.producer(name) as producer:
        for offset in range(50):
            producer.send(Record("event", topic=name))
            assert next_despite_timeouts(tail).offset == offset
    client.delete_topic(name)
    for _ in range(2):
        with pytest.raises(sequor.Error, match="was deleted"):
            next_despite_timeouts(tail)


def test_standby_gives_up_after_the_join_timeout_and_leaves_the_queue(client, name):
    client.create_topic(name)
    with client.group(name, topic=name), pytest.raises(sequor.Timeout, match="active member"):
        client.group(name, topic=name, ttl=3600, join_timeout=0.1)
    client.group(name, topic=name, join_timeout=60).close()


def test_timeout_must_be_positive(client):
    with pytest.raises(ValueError, match="more than 0"):
        client.tail(timeout=0)


def test_asyncio_readers_continue_after_a_timeout(cluster, name):
    async def next_record(reader):
        while True:
            try:
                return await anext(reader)
            except sequor.Timeout:
                continue

    async def main():
        async with aio.connect(cluster.context) as client:
            await client.create_topic(name)
            readers = [
                await client.tail(topic=name, timeout=SHORT),
                await client.group(name, topic=name, timeout=SHORT),
            ]
            for reader in readers:
                with pytest.raises(sequor.Timeout, match="no record"):
                    await anext(reader)
            with pytest.raises(sequor.Timeout, match="active member"):
                await client.group(name, topic=name, join_timeout=SHORT)
            await client.append(Record("event", topic=name))
            assert [(await next_record(reader)).text for reader in readers] == ["event"] * 2

    asyncio.run(main())
