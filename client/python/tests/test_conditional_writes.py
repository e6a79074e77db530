"""Key transactions, conditional appends, and a projection by a group on a prefix."""

import asyncio

import pytest

import pysequor as sequor
from pysequor import Compare, Op, Record, aio


def test_transaction_executes_one_branch_and_returns_the_result_of_each_operation(client, name):
    old, new, topic = f"{name}/old", f"{name}/new", name
    client.put(old, "1")
    client.append(Record("first", topic=topic))
    log_end = client.end()
    event = Op.append(Record("event", topic=topic))
    move = {
        "when": [Compare.exists(old), Compare.absent(new)],
        "then": [Op.put(new, "2"), event, event, Op.delete(old), Op.append("plain"), event, Op.get(new), Op.get(old)],
        "otherwise": [Op.delete(old), Op.get(new), event],
    }

    done = client.transact(**move)
    item = sequor.Item(new.encode(), b"2", done.revision)
    assert done and done.results == [None, 1, 2, True, log_end + 2, 3, item, None]
    again = client.transact(**move)
    assert not again and (again.failed_compare, again.results) == (0, [False, item, 4])


def test_compares_hold_only_for_the_stored_value_and_revision(client, name):
    client.put(name, "b")
    stale = client.get(name)
    client.put(name, "b")
    holding = [Compare.value(name, *it) for it in [("==", "b"), ("!=", "a"), ("<", "c"), (">", "a")]]
    failing = [Compare.value(name, *it) for it in [("==", "a"), ("!=", "b"), ("<", "b"), (">", "b")]]
    assert client.transact(when=[*holding, Compare.unchanged(client.get(name))])
    for compare in *failing, Compare.unchanged(stale), Compare.absent(name), Compare.exists(f"{name}/missing"):
        assert client.transact(when=[*holding, compare]).failed_compare == len(holding), compare


def test_invalid_transaction_writes_nothing(client, name):
    put = Op.put(name, "1")
    with pytest.raises(sequor.NotWritten):
        client.transact(then=[put, put])
    with pytest.raises(sequor.NotWritten):
        client.transact(then=[put, Op.append(b"x" * (2 << 20))])
    with pytest.raises(ValueError, match="<="):
        client.transact(when=[Compare.value(name, "<=", "1")], then=[put])
    with pytest.raises(TypeError):
        Compare.unchanged(client.get(name))
    assert client.get(name) is None


def test_value_that_does_not_fit_into_the_response_is_not_reported_as_missing(client, name):
    client.put(name, b"x" * 700_000)
    done = client.transact(then=[Op.get(name), Op.get(name)])
    assert done
    with pytest.raises(sequor.NoResult):
        done.results  # noqa: B018


def test_conditional_append_fails_after_another_append_or_a_deletion(client, name):
    absent = client.load_topic(name)
    assert client.append_if_unchanged(absent, ["opened", Record("100", key="k")]) == range(2)
    loaded, described = client.load_topic(name), client.topic(name)
    assert [record.text for record in loaded.records] == ["opened", "100"]

    client.delete_topic(name)
    client.append_if_unchanged(absent, ["opened", "5"])
    for stale in absent, loaded, described:
        with pytest.raises(sequor.Conflict):
            client.append_if_unchanged(stale, ["stale"])
    with pytest.raises(ValueError, match="transact"):
        client.append_if_unchanged(client.topic(name), [Record("1", topic="other")])
    assert client.append_if_unchanged(client.topic(name), ["1"]) == range(2, 3)


def test_entity_whose_first_events_are_removed_cannot_be_loaded(client, name):
    client.append_if_unchanged(client.load_topic(name), ["100", "5"])
    client.trim_topic(name, 1)
    with pytest.raises(sequor.Error, match="before offset 1 are removed") as error:
        client.load_topic(name)
    assert not isinstance(error.value, sequor.Conflict)


def test_groups_read_all_topics_with_a_prefix(client, name):
    for topic in f"{name}/1", f"{name}-other", f"{name}/2":
        client.append(Record("event", topic=topic))
    consumed = []
    client.consume(f"{name}/consume", lambda event: consumed.append(event.topic), topic=f"{name}/*", follow=False)
    with client.group(f"{name}/group", topic=f"{name}/*", follow=False) as group:
        for event in group:
            consumed.append(event.topic)
            event.commit()
    assert consumed == [f"{name}/1", f"{name}/2"] * 2


def test_asyncio_client_lets_one_of_several_conditional_writes_succeed(cluster, name):
    async def main():
        async with aio.connect(cluster.context) as client:
            account = await client.load_topic(name)
            appends = [client.append_if_unchanged(account, ["opened"]) for _ in range(3)]
            outcomes = await asyncio.gather(*appends, return_exceptions=True)
            assert sorted(type(it).__name__ for it in outcomes) == ["Conflict", "Conflict", "range"]
            creates = [client.transact(when=[Compare.absent(name)], then=[Op.put(name, "")]) for _ in range(3)]
            assert sorted(map(bool, await asyncio.gather(*creates))) == [False, False, True]

    asyncio.run(main())
