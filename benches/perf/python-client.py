#!/usr/bin/env python3
"""Compares pysequor with the Rust client and with confluent-kafka, alternating within one run.

    benches/perf/python-client.py [--rounds 5] PROGRAMS          the directory with a release build of `sequor-lab`

Requires a Python environment with a pysequor wheel and confluent-kafka. Installs Kafka, which requires Java and Maven.
Both clusters have three nodes on this machine, and acknowledge after fsync. Records and values have 128 bytes.

| load | sequor | Kafka, with `linger.ms` 0 and 5 |
|---|---|---|
| get | sequential gets, from Python and from Rust | |
| awaited | 100 asyncio tasks that each await an append | the same, with a future for each delivery report |
| list | `extend` with 100,000 records | `produce` for each, then `flush` |
"""
import asyncio, json, os, statistics, subprocess, tempfile, threading, time

import confluent_kafka
import confluent_kafka.admin
import pysequor
from pysequor.testing import Cluster

from harness import TIMEOUT_S, argument_parser, wait_for
from harness.peers import PEERS, peer_cluster

VALUE = os.urandom(128)
SECONDS = 3
IN_FLIGHT = 100
LISTED = 100_000


def kafka_producers(servers):
    admin = confluent_kafka.admin.AdminClient(servers)
    wait_for("three nodes", lambda: len(admin.list_topics(timeout=TIMEOUT_S).brokers) == 3)
    topic = confluent_kafka.admin.NewTopic("t", 1, 3, config={"flush.messages": "1", "min.insync.replicas": "2"})
    admin.create_topics([topic])["t"].result()
    durable = {"acks": "all", "enable.idempotence": True, "queue.buffering.max.messages": 10 * LISTED}
    return {linger: confluent_kafka.Producer(servers | durable | {"linger.ms": linger}) for linger in (0, 5)}


def gets_from_python(client):
    client.put("key", VALUE)
    count, started = 0, time.monotonic()
    while (took := time.monotonic() - started) < SECONDS:
        client.get("key")
        count += 1
    return count / took


def gets_from_rust(lab, cluster):
    load = ["--op", "get", "--in-flight", "1", "--keys", "2", "--size", "128", "--seconds", str(SECONDS)]
    words = [lab, "bench", "kv", "--existing", "--context", cluster.context, *load, "-o", "json"]
    return json.loads(subprocess.check_output(words, stderr=subprocess.DEVNULL))["results"][0]["ops_per_s"]


async def awaited(append):
    async def one_task():
        count = 0
        while time.monotonic() - started < SECONDS:
            await append()
            count += 1
        return count

    started = time.monotonic()
    return sum(await asyncio.gather(*(one_task() for _ in range(IN_FLIGHT)))) / (time.monotonic() - started)


async def awaited_from_sequor(cluster):
    async with pysequor.aio.connect(cluster.context) as client, client.producer("awaited") as producer:
        return await awaited(lambda: producer.append(VALUE))


async def awaited_from_kafka(producer):
    """Polls delivery reports in a thread, which wakes the event loop once per batch of reports."""
    loop, reports, finished = asyncio.get_running_loop(), [], False

    def deliver(batch):
        for future, error in batch:
            future.set_exception(confluent_kafka.KafkaException(error)) if error else future.set_result(None)

    def poll():
        while not finished:
            if producer.poll(0.05):
                producer.poll(0)
                loop.call_soon_threadsafe(deliver, reports[:])
                reports.clear()

    def append():
        future = loop.create_future()
        producer.produce("t", VALUE, on_delivery=lambda error, _: reports.append((future, error)))
        return future

    polling = threading.Thread(target=poll)
    polling.start()
    try:
        return await awaited(append)
    finally:
        finished = True
        polling.join()


def listed(write):
    values, started = [VALUE] * LISTED, time.monotonic()
    write(values)
    return LISTED / (time.monotonic() - started)


def list_to_kafka(producer, values):
    errors = []
    report = lambda error, _: error and errors.append(error)
    for value in values:
        producer.produce("t", value, on_delivery=report)
    assert producer.flush() == 0 and not errors, errors[:1]


def main():
    options = argument_parser(__doc__)
    options.add_argument("--rounds", type=int, default=5)
    options.add_argument("programs")
    options = options.parse_args()
    subprocess.run([PEERS / "kafka.sh", "install"], check=True)
    with tempfile.TemporaryDirectory() as directory, peer_cluster("kafka", directory) as (addresses, setup):
        servers = {"bootstrap.servers": addresses, "log_level": 0}
        with Cluster(f"{directory}/sequor", segment_bytes=64 << 20) as cluster:
            client, kafka = cluster.client(), kafka_producers(servers)
            loads = {
                ("get", "sequor, Python"): lambda: gets_from_python(client),
                ("get", "sequor, Rust"): lambda: gets_from_rust(f"{options.programs}/sequor-lab", cluster),
                ("awaited", "sequor"): lambda: asyncio.run(awaited_from_sequor(cluster)),
                ("list", "sequor"): lambda extend=client.producer("list").extend: listed(extend),
            }
            for linger, producer in kafka.items():
                name = f"Kafka {setup['version']}, linger.ms {linger}"
                loads["awaited", name] = lambda it=producer: asyncio.run(awaited_from_kafka(it))
                loads["list", name] = lambda it=producer: listed(lambda values: list_to_kafka(it, values))
            # The first three rounds warm up the JVM.
            rounds = [{key: load() for key, load in loads.items()} for _ in range(3 + options.rounds)][3:]
    print(f"confluent-kafka {confluent_kafka.__version__}; {options.rounds} rounds\n")
    print("| load | system | ops/s: median | min | max |\n|---|---|--:|--:|--:|")
    for load, system in sorted(loads):
        rates = [each[load, system] for each in rounds]
        print(f"| {load} | {system} | {statistics.median(rates):,.0f} | {min(rates):,.0f} | {max(rates):,.0f} |")


if __name__ == "__main__":
    main()
