#!/usr/bin/env python3
"""Compares small Kafka transactions on sequor and on Kafka, alternating within one run of seven minutes.

    benches/perf/kafka-transactions.py PROGRAMS        PROGRAMS has a release build of `sequor` (feature `gateway`)

Requires Linux, Java 17, Maven and python3-venv. The clusters are those of kafka-gateway.py, with three nodes each. One
Kafka cluster has flush.messages=1 for all topics, including its transaction log. The other one never calls fsync.

One librdkafka producer with default settings commits transactions of one record of 128 bytes, back to back. A consumer
then counts the records. Before the first round, concurrent producers warm up the servers: one alone would send too few
requests for the JIT compiler. Log entries include those that an idle cluster writes in the same time. The batch and
the offsets of a transaction can share an entry, because librdkafka sends them concurrently.
"""
import concurrent.futures, contextlib, os, statistics, sys, tempfile, time

from harness import TIMEOUT_S, Cluster, Processes, argument_parser, expect, wait_for
from harness.kafka.install import install_confluent_kafka, install_kafka, version
from kafka_comparison import Servers, alternate, start_three_nodes

install_confluent_kafka()
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition, libversion
from confluent_kafka.admin import AdminClient, NewTopic

RECORD = b"x" * 128
WARM_UP_PRODUCERS = 16
COUNTED_TRANSACTIONS = 300
RATE = "transactions/s"


class Writer:
    """A transactional producer with a topic of its own. It has committed once, so its connections are open."""

    def __init__(self, system, topic):
        self.settings = {"bootstrap.servers": system.address, "log_level": 2}
        self.topic = topic
        self.committed = 0
        admin = AdminClient(self.settings)
        admin.create_topics([NewTopic(topic, 1, 3)])[topic].result()
        self.producer = Producer(self.settings | {"transactional.id": topic})
        self.producer.init_transactions(TIMEOUT_S)
        # Otherwise, librdkafka looks for the topic's leader only after up to a second.
        self.producer.list_topics(topic, TIMEOUT_S)
        self.commit()

    def commit(self, group=None):
        self.producer.begin_transaction()
        self.producer.produce(self.topic, RECORD)
        if group:
            self.producer.send_offsets_to_transaction([TopicPartition(self.topic, 0, self.committed)], group, TIMEOUT_S)
        self.producer.commit_transaction(TIMEOUT_S)
        self.committed += 1

    def commit_for(self, seconds):
        """Returns the duration of each transaction in seconds."""
        durations = []
        deadline = time.monotonic() + seconds
        while (started := time.monotonic()) < deadline:
            self.commit()
            durations.append(time.monotonic() - started)
        return durations

    def consumer(self):
        settings = {"group.id": self.topic, "enable.auto.commit": False, "enable.partition.eof": True}
        return contextlib.closing(Consumer(self.settings | settings))

    def check(self):
        count = 0
        with self.consumer() as consumer:
            consumer.assign([TopicPartition(self.topic, 0, OFFSET_BEGINNING)])
            # Kafka shows the last record some time after it has acknowledged the commit.
            while (record := consumer.poll(TIMEOUT_S)) is not None:
                if not record.error():
                    count += 1
                elif count >= self.committed:
                    break
        expect("committed records", count, self.committed)


def warm_up(system, seconds):
    """Returns the number of transactions."""
    commit = lambda number: len(Writer(system, f"warm-up-{number}").commit_for(seconds))
    with concurrent.futures.ThreadPoolExecutor(WARM_UP_PRODUCERS) as pool:
        return sum(pool.map(commit, range(WARM_UP_PRODUCERS)))


def measure(system, writer, seconds):
    cpu_ms = system.cpu_ms()
    durations = writer.commit_for(seconds)
    return {RATE: len(durations) / sum(durations), "median latency, ms": 1000 * statistics.median(durations),
            "servers' CPU per transaction, ms": (system.cpu_ms() - cpu_ms) / len(durations)}


def entries_per_transaction(writer, last_index, group=None):
    writer.commit(group)
    before = last_index()
    for _ in range(COUNTED_TRANSACTIONS):
        writer.commit(group)
    return (last_index() - before) / COUNTED_TRANSACTIONS


def count_entries(system):
    """Returns sequor's log entries per transaction, without offsets and with those of a group's member."""
    def last_index():
        return max(broker["last_index"] for broker in system.processes.statuses().values())

    writer = Writer(system, "entries")
    without_offsets = entries_per_transaction(writer, last_index)
    with writer.consumer() as member:
        member.subscribe([writer.topic])
        wait_for("an assignment", lambda: member.poll(0) is not None and member.assignment())
        with_offsets = entries_per_transaction(writer, last_index, member.consumer_group_metadata())
        expect("the committed offset", member.committed(member.assignment(), TIMEOUT_S)[0].offset, writer.committed - 1)
    writer.check()
    return without_offsets, with_offsets


def start_kafka(processes, fsync):
    system = Servers(processes, start_three_nodes(processes, fsync))
    admin = AdminClient({"bootstrap.servers": system.address, "log_level": 2})
    wait_for("three nodes", lambda: len(admin.list_topics(timeout=TIMEOUT_S).brokers) == 3)
    return system


def print_row(name, columns):
    cells = [f"{statistics.median(each):,.1f} ({min(each):,.1f} to {max(each):,.1f})" for each in columns]
    print(f"| {name} | {' | '.join(cells)} |")


def main():
    options = argument_parser(__doc__)
    options.add_argument("--rounds", type=int, default=5)
    options.add_argument("--seconds", type=float, default=3, help="the duration of a round on one cluster")
    options.add_argument("--warm-up", type=float, default=150, help="seconds for each Kafka cluster")
    options.add_argument("programs", type=os.path.realpath)
    options = options.parse_args()
    install_kafka()
    load_average = os.getloadavg()[0]
    with (tempfile.TemporaryDirectory() as directory, Cluster(f"{directory}/sequor", options.programs) as ours,
          Processes(f"{directory}/synced") as synced, Processes(f"{directory}/unsynced") as unsynced):
        sequor = Servers(ours, ours.start_gateway(kafka=True).kafka)
        entries = count_entries(sequor)
        systems = {"sequor": sequor, "Kafka, flush.messages=1": start_kafka(synced, fsync=True),
                   "Kafka without fsync": start_kafka(unsynced, fsync=False)}
        for name, system in systems.items():
            count = warm_up(system, options.seconds if system is sequor else options.warm_up)
            print(f"warm-up, {name}: {count:,} transactions", file=sys.stderr)
        writers = {system: Writer(system, "measured") for system in systems.values()}
        one_round = lambda system, _: measure(system, writers[system], options.seconds)
        alternate(systems, [0], one_round)
        results = alternate(systems, range(1, 1 + options.rounds), one_round)
        for writer in writers.values():
            writer.check()
    print(f"Kafka {version('kafka_2.13')}, librdkafka {libversion()[0]}, {os.cpu_count()} cores, "
          f"load average {load_average:.1f} at the start; median (min to max)\n")
    print(f"| | {' | '.join(systems)} |\n|---|{'--:|' * len(systems)}")
    for row, by_system in results.items():
        print_row(row, by_system.values())
    rates = results[RATE]
    print_row("sequor's rate divided by this one",
              [[our / their for our, their in zip(rates["sequor"], each)] for each in rates.values()])
    print(f"\nsequor's log entries per transaction: {entries[0]:.2f}, and {entries[1]:.2f} with offsets")


if __name__ == "__main__":
    main()
