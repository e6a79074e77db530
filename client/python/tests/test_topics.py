"""Creating, altering, describing, listing, trimming and deleting topics."""

import asyncio
from datetime import timedelta
from unittest.mock import ANY

import pytest
from conftest import wait_for

import pysequor as sequor

WEEK = sequor.Retention(age=timedelta(days=7), bytes=10**9)


def test_topic_is_created_once_altered_and_deleted(client, name):
    assert client.topic(name) is None
    created = sequor.Topic(name, 0, 0, WEEK, 0, None, WEEK, None, id=ANY)
    assert client.create_topic(name, WEEK) == client.create_topic(name, WEEK) == created
    with pytest.raises(sequor.Conflict, match="another retention"):
        client.create_topic(name)
    assert [client.alter_topic(name, it).retention for it in ("forever", "inherit")] == ["forever", "inherit"]
    assert client.topics(name) == [client.topic(name)]
    assert [client.delete_topic(name), client.delete_topic(name)] == [True, False]
    with pytest.raises(sequor.Conflict, match="does not exist"):
        client.alter_topic(name, "inherit")


def test_shorter_retention_is_previewed_and_needs_confirmation(client, name):
    pattern = f"{name}/*"
    topic = f"{name}/1"
    client.append(sequor.Record("a", topic=topic))
    for scope, change in (pattern, client.set_retention_rule), (topic, client.alter_topic):
        estimate = sequor.DeletionEstimate(topic, 1, client.topic(topic).bytes)
        assert client.preview_retention(scope, sequor.Retention(bytes=1)) == [estimate]
        with pytest.raises(sequor.Conflict, match="shorten=True"):
            change(scope, WEEK)

    client.set_retention_rule(pattern, WEEK, shorten=True)
    assert client.retention_rules()[pattern] == client.topic(topic).effective_retention == WEEK
    assert client.topic(topic).retention_rule == pattern


def test_consumer_group_protects_its_topic(client, name):
    client.append(sequor.Record("a", topic=name))
    client.consume(name, lambda _: None, topic=name, follow=False)
    client.append(sequor.Record("b", topic=name))
    for change in lambda: client.trim_topic(name, 2), lambda: client.delete_topic(name):
        with pytest.raises(sequor.Conflict, match="group"):
            change()
    assert [client.trim_topic(name, 2, unprocessed=it) for it in ("keep", "delete")] == [1, 2]


def test_trim_warns_of_a_group_that_cannot_be_decoded(single_broker, caplog):
    with sequor.connect(single_broker.context) as client:
        client.append(sequor.Record("a", topic="t"))
        client.put(b"\0group\0offset\0newer\0", b"\x09")
        assert client.trim_topic("t", 1) == 1
        wait_for(lambda: "may have needed what was trimmed" in caplog.text)


def test_invalid_arguments_raise_value_error(client, name):
    for call in (
        lambda: client.create_topic("a b"),
        lambda: client.topic("*"),
        lambda: client.set_retention_rule(name, "forever"),
        lambda: client.create_topic(name, "7d"),
        lambda: client.trim_topic(name, 0, unprocessed="skip"),
        lambda: sequor.Retention(bytes=0),
    ):
        with pytest.raises(ValueError):
            call()


def test_asyncio_client_manages_topics(cluster, name):
    async def scenario():
        async with sequor.aio.connect(cluster.context) as client:
            await client.create_topic(name, "forever")
            await client.append(sequor.Record("a", topic=name))
            assert await client.trim_topic(name, 1) == 1
            await client.set_retention_rule(f"{name}*", "inherit")
            assert (await client.retention_rules())["*"] == "forever"
            assert await client.preview_retention(name, WEEK) == []
            topic = await client.alter_topic(name, WEEK, shorten=True)
            assert (topic.first, topic.end, topic.retention) == (1, 1, WEEK)
            assert await client.topics(name) == [await client.topic(name)]
            assert await client.delete_topic(name)

    asyncio.run(scenario())


def test_group_can_skip_trimmed_records(client, name):
    client.create_topic(name)
    client.consume(name, lambda _: None, topic=name, follow=False)
    for value in "abc":
        client.append(sequor.Record(value, topic=name))
    client.trim_topic(name, 2, unprocessed="delete")
    with pytest.raises(sequor.Error, match="trimmed"):
        client.consume(name, lambda _: None, topic=name, follow=False)

    offsets = []
    client.consume(name, lambda record: offsets.append(record.offset), topic=name, follow=False, skip_trimmed=True)
    assert offsets == [2]


def test_readers_of_a_prefix_skip_earlier_removals(client, name):
    for value in "aba":
        client.append(sequor.Record(value, topic=f"{name}/{value}"))
    client.trim_topic(f"{name}/b", 1, unprocessed="delete")
    prefix = f"{name}/*"
    with pytest.raises(sequor.Error, match="removed"):
        list(client.tail(0, topic=prefix, follow=False))
    assert [it.text for it in client.tail(0, topic=prefix, follow=False, skip_trimmed=True)] == ["a", "a"]

    values = []
    client.consume(name, lambda record: values.append(record.text), topic=prefix, follow=False)
    assert values == ["a", "a"]
