"""Leader-elected producers, with both clients."""

import asyncio
import json
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from textwrap import dedent
from threading import Event

import pytest
from conftest import TIMEOUT, texts, wait_for

import pysequor as sequor
from pysequor import aio


@pytest.fixture(params=["blocking", "asyncio"])
def elect(request, cluster, client, name):
    """Runs a task that awaits nothing with one of the clients. The TTL is so long that only resigning ends a term."""

    def blocking(task):
        return client.elected_producer(name, task, ttl=3600)

    async def asynchronous(task):
        async def run_task(producer, first):
            return task(producer, first)

        return await aio_client.elected_producer(name, run_task, ttl=3600)

    # The clients are closed after the test, which shows that the call has resigned and reported all failures.
    aio_client = aio.Client(cluster.context)
    yield blocking if request.param == "blocking" else lambda task: asyncio.run(asynchronous(task))
    asyncio.run(aio_client.close())


def test_next_term_continues_after_the_records_of_a_failed_task(elect, client, name):
    producers = []

    def fail(producer, first):
        producers.append(producer)
        assert (first, producer.deposed) == (0, False) and "process" in client.leader(name)
        for number in range(1000):
            producer.send(str(number))
        raise sequor.Unknown("an error of the task, although it looks like an outage")

    with pytest.raises(sequor.Unknown, match="error of the task"):
        elect(fail)
    assert texts(client, name) == [str(number) for number in range(1000)]
    assert elect(lambda producer, first: (first, producer.token > producers[0].token)) == (1000, True)
    assert producers[0].deposed
    with pytest.raises(sequor.Closed):
        producers[0].send("after its term")
    with pytest.raises(sequor.NotWritten):
        client.producer(name)


INVALID_WRITES = {
    "large record": (sequor.NotWritten, lambda producer: producer.send(bytes(2 << 20))),
    "type in send": (TypeError, lambda producer: producer.send({})),
    "type in append": (TypeError, lambda producer: producer.append(7)),
    "large record in extend": (sequor.NotWritten, lambda producer: producer.extend(["b", bytes(2 << 20)])),
    "failing iterator": (ValueError, lambda producer: producer.extend(str(int(text)) for text in "1x")),
    "large batch": (sequor.NotWritten, lambda producer: producer.append_batch([bytes(600 << 10)] * 2)),
}


@pytest.mark.parametrize("case", INVALID_WRITES)
def test_ignored_invalid_write_ends_the_call_and_nothing_follows_it(elect, client, name, case):
    kind, write_invalid = INVALID_WRITES[case]

    def task(producer, _):
        producer.send("a")
        with suppress(Exception):
            write_invalid(producer)
        with suppress(Exception):
            producer.send("c")

    with pytest.raises(kind) as raised:
        elect(task)
    assert type(raised.value) is kind and texts(client, name) == ["a"] and client.leader(name) is None


def test_invalid_arguments_are_rejected(client, name):
    async def coroutine(producer, first):
        pass

    for task in coroutine, "a result":
        with pytest.raises(TypeError):
            client.elected_producer(name, task)
    with pytest.raises(ValueError, match="between 500"):
        client.elected_producer(name, print, ttl=0.1)


def test_failed_write_cancels_the_task_but_an_outer_cancellation_ends_the_call(cluster, client, name):
    async def main():
        client, is_waiting = aio.Client(cluster.context), asyncio.Event()

        async def write_invalid(producer, _):
            producer.send(bytes(2 << 20))
            await asyncio.Event().wait()

        async def wait(producer, _):
            producer.send("a")
            is_waiting.set()
            await asyncio.Event().wait()

        with pytest.raises(sequor.NotWritten, match="does not fit"):
            await client.elected_producer(name, write_invalid, ttl=3600)
        leading = asyncio.create_task(client.elected_producer(name, wait, ttl=3600))
        await is_waiting.wait()
        leading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await leading
        assert await client.elected_producer(name, lambda _, first: asyncio.sleep(0, first)) == 1
        await client.close()

    asyncio.run(main())


def test_leader_campaigns_again_after_an_outage_although_its_task_ignores_the_errors(single_broker):
    client, terms, has_failed = single_broker.client(request_timeout=1), [], Event()

    def task(producer, first):
        terms.append(first)
        for number in range(first, 4):
            if (len(terms), number) == (1, 2):
                single_broker.freeze(1)
            try:
                producer.append(str(number))
            except sequor.Error:
                assert producer.deposed
                has_failed.set()
        return len(terms)

    with ThreadPoolExecutor(1) as pool:
        leading = pool.submit(client.elected_producer, "p", task, ttl=5)
        assert has_failed.wait(TIMEOUT)
        single_broker.thaw(1)
        assert leading.result() == len(terms) > 1
    assert texts(single_broker.client(), "p") == list("0123")


def test_task_whose_own_request_fails_in_an_outage_shorter_than_the_ttl_runs_again(single_broker, caplog):
    client, terms = single_broker.client(request_timeout=5), []

    def task(_producer, first):
        terms.append(first)
        if len(terms) == 1:
            single_broker.freeze(1)
            client.end()
        return len(terms)

    with ThreadPoolExecutor(1) as pool:
        leading = pool.submit(client.elected_producer, "p", task, ttl=20)
        wait_for(lambda: leading.done() or "the cluster is unavailable" in caplog.text)
        single_broker.thaw(1)
        assert leading.result() == 2


def test_task_that_returns_because_it_is_deposed_runs_again(client, cluster, name, caplog):
    def task(producer, first):
        if first == 0:
            producer.append("a")
            holder = json.loads(cluster.run("lock", name, "--show", "-o", "json"))
            cluster.run("lease", "revoke", str(holder["lease"]))
            wait_for(lambda: producer.deposed)
            with pytest.raises(sequor.Superseded):
                producer.append("b")
        return first

    assert client.elected_producer(name, task, ttl=3600) == 1
    assert "campaigning again" in caplog.text and texts(client, name) == ["a"]


CANDIDATES = {
    "blocking": """
        def task(producer, first):
            for number in itertools.count(first):
                if os.path.exists("finish"):
                    return number
                producer.send(str(number))
                time.sleep(0.005)
        print(client.elected_producer(name, task, ttl=1, value=str(os.getpid())))
    """,
    "asyncio": """
        async def task(producer, first):
            for number in itertools.count(first):
                if os.path.exists("finish"):
                    return number
                producer.send(str(number))
                await asyncio.sleep(0.005)
        print(asyncio.run(sequor.aio.Client().elected_producer(name, task, ttl=1, value=str(os.getpid()))))
    """,
}


def test_candidates_write_each_record_once_while_they_and_a_broker_fail(sequor_cluster, start, name, tmp_path):
    client, candidates = sequor_cluster.client(), {}

    def start_candidate(kind):
        program = start(f"import itertools, logging\nlogging.disable(){dedent(CANDIDATES[kind])}", on=sequor_cluster)
        candidates[str(program.pid)] = program

    def writing_leader(other_than=None):
        leader = wait_for(lambda: (value := client.leader(name)) != other_than and value)
        end = client.end()
        wait_for(lambda: client.end() > end + 10)
        return leader

    start_candidate("asyncio")
    leader = writing_leader()
    start_candidate("blocking")
    start_candidate("blocking")
    for _ in "asyncio", "blocking":
        frozen = candidates[leader]
        frozen.send_signal(signal.SIGSTOP)
        leader = writing_leader(other_than=leader)
        frozen.send_signal(signal.SIGCONT)
    candidates.pop(leader).kill()
    sequor_cluster.kill(sequor_cluster.leader())
    writing_leader(other_than=leader)
    (tmp_path / "finish").touch()
    counts, written = [program.end() for program in candidates.values()], texts(client, name)
    assert written == [str(number) for number in range(len(written))] and counts == [[str(len(written))]] * 2


def test_ctrl_c_flushes_and_resigns_but_a_forked_child_does_not(start, client, name):
    program = start("""
        def task(producer, _):
            if (child := os.fork()) == 0:
                try:
                    producer.send("child")
                except sequor.Forked:
                    print("forked", producer.deposed)
                sys.exit()
            assert os.waitpid(child, 0)[1] == 0
            producer.append("0")
            for number in range(1, 1000):
                producer.send(str(number))
            signal.raise_signal(signal.SIGINT)
        try:
            client.elected_producer(name, task, ttl=3600)
        except KeyboardInterrupt as kept_as_in_a_notebook:
            print("interrupted")
            input()
    """)
    assert [program.line(), program.line()] == ["forked True", "interrupted"]
    assert client.elected_producer(name, lambda _, first: first) == 1000
    program.resume()
    program.end()
