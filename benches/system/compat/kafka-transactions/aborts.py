#!/usr/bin/env python3
"""Aborts 1,000 transactions of a librdkafka producer with default settings, many of them with batches in flight.

    benches/system/compat/kafka-transactions/aborts.py PROGRAMS        PROGRAMS has `sequor` (feature `gateway`)

Every fourth transaction commits. Fails if an abort takes a second, or unless a consumer gets exactly the committed
records.
"""
import contextlib, itertools, random, statistics, time

from harness import TIMEOUT_S, argument_parser, expect, require, scratch_directory
from harness.kafka.consumers import read_to_end
from harness.kafka.install import install_confluent_kafka
from harness.kafka.relayed import Sequor

install_confluent_kafka()
from confluent_kafka import Consumer, Producer, TopicPartition, libversion

ABORTS = 1000
# Each gateway is likely to lead one of the topics.
TOPICS = ["a", "b", "c", "d"]
# The producer sends a batch after 5 ms.
WORK_MAX_S = 0.015


def transact(bootstrap):
    """Returns the committed values, and the duration of each abort in seconds."""
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": "aborts"})
    producer.init_transactions(TIMEOUT_S)
    committed = []
    durations = []
    for number in itertools.count():
        values = {topic: f"{topic} {number}" for topic in TOPICS}
        producer.begin_transaction()
        for topic, value in values.items():
            producer.produce(topic, value)
        time.sleep(random.uniform(0, WORK_MAX_S))
        if number % 4 == 0:
            producer.commit_transaction(TIMEOUT_S)
            committed += values.values()
            continue
        started = time.monotonic()
        producer.abort_transaction(TIMEOUT_S)
        durations.append(time.monotonic() - started)
        require(durations[-1] < 1, f"abort {len(durations)} took {durations[-1]:.1f} s")
        if len(durations) == ABORTS:
            return committed, durations


def read_values(bootstrap):
    settings = {"bootstrap.servers": bootstrap, "group.id": "unused", "enable.partition.eof": True}
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0) for topic in TOPICS])
        return [record.value().decode() for record in read_to_end(consumer, len(TOPICS))]


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("programs")
    programs = parser.parse_args().programs
    with (scratch_directory("kafka-aborts") as directory,
          Sequor(directory, programs, lambda _, address: address) as cluster):
        for topic in TOPICS:
            cluster.create_topic(topic, 1)
        committed, durations = transact(cluster.bootstrap)
        expect("the records", sorted(read_values(cluster.bootstrap)), sorted(committed))
    print(f"librdkafka {libversion()[0]}: {len(durations)} aborts, "
          f"median {statistics.median(durations) * 1000:.0f} ms, longest {max(durations) * 1000:.0f} ms")


if __name__ == "__main__":
    main()
