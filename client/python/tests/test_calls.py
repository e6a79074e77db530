"""Keys, records, groups, locks and `once`, in one process."""

import logging
import pickle
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import texts, wait_for

import pysequor as sequor


def test_compare_and_set_rejects_stale_updates(client, name):
    assert client.get(name) is None
    revision = client.create(name, '{"a": 1}')
    found = client.get(name)
    assert (found.json(), found.revision) == ({"a": 1}, revision)
    client.update(found, b"\xff")
    for late in lambda: client.update(found, "late"), lambda: client.create(name, "late"):
        with pytest.raises(sequor.Conflict) as conflict:
            late()
        assert pickle.loads(pickle.dumps(conflict.value)).current.value == b"\xff"
    assert [client.delete(name), client.delete(name)] == [True, False]
    assert [client.add(name), client.add(name, 41)] == [1, 42]
    assert [item.text for item in client.items(name)] == ["42"]
    client.put(name, "soon gone", ttl=0.5)
    wait_for(lambda: client.get(name) is None)


def test_invalid_input_is_rejected_and_nothing_is_written(client, name):
    with pytest.raises(TypeError, match="json.dumps"):
        client.put(name, {"a": 1})
    with pytest.raises(TypeError, match="in a list"):
        client.append_once(name, "tea")
    with pytest.raises(ValueError, match="at least 0 seconds"):
        client.lock(name, wait=-1)
    with pytest.raises(ValueError, match="between 500"):
        client.lock(name, ttl=0.1)
    with pytest.raises(ValueError, match="reserved"):
        client.lock("@cron/")
    with pytest.raises(ValueError, match="number of slots"):
        client.lock(name, slots=0)
    with pytest.raises(ValueError, match="fence every key"):
        client.lock(name, fence="")
    with client.producer(name) as producer:
        with pytest.raises(sequor.NotWritten, match="at index 1"):
            producer.extend(["small", bytes(2 << 20)])
        with pytest.raises(sequor.NotWritten):
            producer.append(bytes(2 << 20))
    assert texts(client, name) == []
    with pytest.raises(sequor.ConnectError, match="context file /nowhere/context.toml .* does not exist"):
        sequor.connect("/nowhere/context.toml")


def test_settings_follow_their_keys(client, name):
    client.put(f"{name}/mode", "fast")
    settings = client.follow(f"{name}/")
    assert settings == {"mode": "fast"} and not settings.changed(0.05)
    client.put(f"{name}/limit", "7")
    assert settings.changed() and settings["limit"] == "7"
    client.delete(f"{name}/mode")
    wait_for(lambda: settings.copy() == {"limit": "7"})
    assert settings.changed(0), "reading the settings does not consume the change"


def test_compressed_records_with_null_headers_are_read_by_prefix(client, name):
    records = [sequor.Record("x" * 1000, headers=[("h", None)], topic=f"{name}/1")] * 100
    client.producer(name, compression="zstd").extend(records)
    assert client.topic(f"{name}/1").bytes < 10_000
    assert [record.headers for record in client.tail(topic=f"{name}/*", follow=False)] == [[(b"h", None)]] * 100


def test_append_once_deduplicates_and_rejects_different_records(client, name):
    assert client.append_once(name, ["tea", "coffee"]) == (0, 2)
    assert client.append_once(name, iter(["tea", "coffee", sequor.Record(None, "k", [("h", "1")])])) == (2, 1)
    for others in ["tea"], ["tea", "coffee", "milk"]:
        with pytest.raises(sequor.Conflict):
            client.append_once(name, others)
    *_, last = client.tail(producer=name, follow=False)
    assert (last.value, last.key, last.headers, last.producer) == (None, b"k", [(b"h", b"1")], name)
    assert next(iter(client.tail(client.append(name)))).text == name


def test_concurrent_append_once_calls_all_succeed(client, name):
    values = [str(number) for number in range(5000)]
    with ThreadPoolExecutor(3) as pool:
        assert list(map(sum, pool.map(client.append_once, [name] * 3, [values] * 3))) == [5000] * 3
    assert texts(client, name) == values


def test_producer_preserves_order_until_it_is_fenced(client, name):
    values = [f"{number:01000}" for number in range(3000)]
    producer = client.producer(name)
    first = producer.send(values[0])
    producer.extend(values[1:-1])
    assert producer.append(values[-1]) == first.result() + 2999
    assert texts(client, name) == values
    client.producer(name).close()
    with pytest.raises(sequor.Superseded):
        producer.append("seen")
    producer.flush()
    unseen = producer.send("unseen")
    wait_for(unseen.done)
    with pytest.raises(sequor.Superseded, match="without their errors being retrieved"):
        producer.send("not sent")
    producer.send("unseen")
    with pytest.raises(sequor.Superseded, match="without their errors being retrieved"):
        producer.close()


def test_append_batch_is_atomic_and_returns_its_offsets(client, name):
    with client.producer(name) as producer:
        first = producer.send("a")
        assert producer.append_batch(iter("bcd")) == range(first.result() + 1, first.result() + 4)
        assert not producer.append_batch([])
        with pytest.raises(sequor.NotWritten, match="only the first 1 of 2 records .* `extend`"):
            producer.append_batch([bytes(600 << 10)] * 2)
        with pytest.raises(sequor.NotWritten, match="only the first 65536 of 65537"):
            producer.append_batch([""] * 65_537)
        producer.append("e")
    assert texts(client, name) == list("abcde")


def test_every_kind_of_write_sets_the_timestamp(client, name):
    record, before = sequor.Record(bytes(400 << 10), key=name), time.time_ns() // 1_000_000
    client.append(record)
    client.append_once(f"{name}/once", [record])
    with client.producer(name) as producer:
        producer.append_batch([record] * 2)
        producer.extend([record] * 3)
    with client.group(name, keys=name) as group:
        next(iter(group)).commit(record)
    timestamps = [record.timestamp for record in client.tail(keys=name, follow=False)]
    assert len(timestamps) == 8 and all(before <= it <= time.time() * 1000 for it in timestamps)


def test_filtered_batches_have_only_matching_records(client, name):
    with client.producer(name) as producer:
        producer.append_batch(sequor.Record(str(number), key=f"{name}/{number % 2}") for number in range(6))
    for read in client.tail, lambda **options: client.group(name, **options):
        with read(keys=f"{name}/1", follow=False) as reader:
            assert [record.text for record in next(reader.batches())] == ["1", "3", "5"]


def test_closing_the_client_flushes_its_producers_and_reports_their_failures(cluster, client, name):
    closing = sequor.connect(cluster.context)
    fenced, producer = closing.producer(f"{name}/fenced"), closing.producer(name)
    client.producer(f"{name}/fenced")
    fenced.send("lost")
    for number in range(1000):
        producer.send(str(number))
    with pytest.raises(sequor.Superseded, match="without their errors being retrieved"):
        closing.close()
    assert len(texts(client, name)) == 1000


def test_threads_share_a_client_and_a_producer(client, name):
    with client.producer(name) as producer, ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda thread: [producer.send(f"{thread} {at}") for at in range(2000)], range(4)))
        assert sorted(pool.map(client.add, [name] * 100)) == list(range(1, 101))
    written = texts(client, name)
    for thread in range(4):
        assert [text for text in written if text[0] == str(thread)] == [f"{thread} {at}" for at in range(2000)]


def test_group_commits_results_offset_and_state_atomically(client, name):
    client.append_once(name, list("abcde"))
    with client.group(name, producer=name, state=1) as group:
        orders = iter(group)
        order = next(orders)
        order.commit(f"{group.state} {order.text}", state=group.state + 1)
        with pytest.raises(RuntimeError, match="already called"):
            order.commit("twice")
        assert next(orders).text == "b"
        with pytest.raises(RuntimeError, match=r"call commit\(\)"):
            next(orders)
    with client.group(name, producer=name, state=1, follow=False) as group:
        for batch in group.batches(3):
            numbered = [f"{number} {order.text}" for number, order in enumerate(batch, group.state)]
            batch.commit(numbered, state=group.state + len(batch))
    assert texts(client, f"consumer/{name}") == ["1 a", "2 b", "3 c", "4 d", "5 e"]


def test_commit_after_a_seek_is_rejected(client, cluster, name):
    client.append_once(name, ["a", "b"])
    with client.group(name, producer=name) as group:
        order = next(iter(group))
        cluster.run("consumer", "seek", name, str(client.end()))
        with pytest.raises(sequor.Superseded):
            order.commit("late")
        with pytest.raises(sequor.Superseded):
            next(iter(group))
    assert texts(client, f"consumer/{name}") == []


def test_close_ends_following_readers_and_fails_bounded_ones(cluster, name):
    client = sequor.connect(cluster.context)
    client.append_once(name, ["a", "b"])
    group, bounded = client.group(name, keys=name), client.tail(producer=name, follow=False)
    with ThreadPoolExecutor(2) as pool:
        loops = [pool.submit(list, group), pool.submit(list, client.tail(keys=name))]
        group.close()
        assert loops[0].result() == []
        client.close()
        assert loops[1].result() == []
    for closed in lambda: list(bounded), lambda: client.put(name, "late"):
        with pytest.raises(sequor.Closed):
            closed()


def test_lock_is_exclusive_and_reports_when_this_process_holds_it(client, cluster, name):
    with client.lock(name, fence=f"{name}/") as held:
        with pytest.raises(sequor.LockHeld, match="the holder is this process"):
            client.lock(name, wait=0)
        with pytest.raises(sequor.LockHeld):
            client.lock(name, wait=0.1)
        with pytest.raises(sequor.NotWritten), sequor.connect(cluster.context) as other:
            other.put(f"{name}/a", "other")
        held.put(f"{name}/a", "held")
        assert not held.lost and not held.wait_lost(0.01)
    with client.elect(name, "me", wait=0) as leader:
        assert leader.token > held.token and client.leader(name) == "me"
        with pytest.raises(sequor.LockLost):
            held.put("any key", "the same client has the lock again")
    assert held.lost and client.leader(name) is None
    with pytest.raises(RuntimeError, match="for each block"), held:
        pass
    with pytest.raises(sequor.LockLost), sequor.connect(cluster.context) as other, other.lock(name):
        other.close()
    waited = client.lock(name)
    with ThreadPoolExecutor(1) as pool:
        is_lost = pool.submit(waited.wait_lost)
        waited.release()
        assert is_lost.result()


def test_leader_failure_loses_and_duplicates_no_record(sequor_cluster):
    with sequor.connect() as client, client.producer("orders") as orders:
        leader = sequor_cluster.leader()
        for number in range(5000):
            orders.send(str(number))
            if number == 2500:
                sequor_cluster.kill(leader)
        orders.flush()
        sequor_cluster.restart(leader)
        assert texts(client, "orders") == [str(number) for number in range(5000)]


def test_named_producer_continues_after_an_outage_longer_than_the_request_timeout(single_broker):
    client = single_broker.client(request_timeout=1)
    producer = client.producer("p")
    producer.append("first")
    single_broker.freeze(1)
    with pytest.raises(sequor.Unknown):
        producer.append("perhaps")
    single_broker.thaw(1)
    single_broker.leader()
    producer.append("last")
    assert texts(client, "p") in (["first", "last"], ["first", "perhaps", "last"])


def test_without_a_response_writes_are_unknown_and_reads_time_out(single_broker, caplog):
    client = single_broker.client(request_timeout=1)
    client.append("first")
    single_broker.freeze(1)
    with pytest.raises(sequor.Unknown) as unknown:
        client.append("perhaps")
    assert not isinstance(unknown.value, TimeoutError)
    with pytest.raises(TimeoutError):
        client.get("a")
    wait_for(lambda: [line for line in caplog.records if line.name == "pysequor" and line.levelno == logging.WARNING])
    single_broker.thaw(1)
    single_broker.leader()
    client.append("last")
    assert texts(client, None) in (["first", "last"], ["first", "perhaps", "last"])
