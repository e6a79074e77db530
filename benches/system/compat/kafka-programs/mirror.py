#!/usr/bin/env python3
"""Follows docs/kafka-migration.md: MirrorMaker 2 moves a Kafka cluster to sequor, and from there to an empty Kafka.

    benches/system/compat/kafka-programs/mirror.py PROGRAMS        PROGRAMS has `sequor` (feature `gateway`)

Requires Java 17, Maven and python3-venv. Compares each partition with the records that were produced, and checks the
settings of the topics and where groups resume. Also fails if MirrorMaker or the gateway logs an error.
"""
import collections, contextlib, re, struct, sys, time

import harness
from harness import TIMEOUT_S, code_block, expect, poll, scratch_directory, wait_for
from harness.kafka.consumers import read_to_end
from harness.kafka.install import install_confluent_kafka, install_jars, install_kafka
from harness.kafka.programs import small_java, start_kafka

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
INTERNAL_TOPIC = re.compile(r"__.*|heartbeats|mm2-.*\.source\.internal|source\.checkpoints\.internal")
DAY_MS = 86_400_000
LAG = 30


if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
    sys.exit(__doc__)
install_kafka()
install_confluent_kafka()
MIRROR_JARS = install_jars("mirror")
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition, admin

# What each cluster must hold: the records by topic and partition, and the settings by topic.
records = collections.defaultdict(list)
settings = {}


def results(futures):
    return [future.result(TIMEOUT_S) for future in futures.values()]


def eventually(what, actual, expected):
    poll(lambda: actual() == expected, interval_s=1)
    expect(what, actual(), expected)


def partition_counts():
    return dict(collections.Counter(topic for topic, _ in records))


def new_record(topic, partition, number):
    """Returns a key, a value, headers and a timestamp. The timestamps lie in the past, and are not in order."""
    name = f"{topic}/{partition}/{number}".encode()
    is_compacted = settings[topic].get("cleanup.policy") == "compact"
    key = name if is_compacted else [name, None, b""][number % 3]
    value = [name, name * 200, bytes(range(256)), b"", None][number % 5]
    headers = [("id", name), ("null", None), ("empty", b""), ("id", b"again")] if number % 4 else []
    return key, value, headers, time.time_ns() // 10**6 - DAY_MS - number % 7 * 60_000


class Cluster:
    """A Kafka cluster or a gateway. The methods that change it also update `records` and `settings`."""

    def __init__(self, name, address):
        self.name = name
        self.address = address
        self.config = {"bootstrap.servers": address, "log_level": 0}
        self.admin = admin.AdminClient(self.config)

    def partition_counts(self):
        topics = self.admin.list_topics(timeout=TIMEOUT_S).topics
        return {name: len(each.partitions) for name, each in topics.items() if not INTERNAL_TOPIC.fullmatch(name)}

    def settings(self, topic):
        [entries] = results(self.admin.describe_configs([admin.ConfigResource("topic", topic)]))
        source = admin.ConfigSource.DYNAMIC_TOPIC_CONFIG.value
        return {name: entry.value for name, entry in entries.items() if entry.source == source}

    def create(self, topic, count, config):
        results(self.admin.create_topics([admin.NewTopic(topic, count, config=config)]))
        settings[topic] = config
        self.expect_partitions(topic, count)

    def grow(self, topic, count):
        results(self.admin.create_partitions([admin.NewPartitions(topic, count)]))
        self.expect_partitions(topic, count)

    def expect_partitions(self, topic, count):
        for partition in range(count):
            records.setdefault((topic, partition), [])
        eventually(f"partitions in {self.name}", self.partition_counts, partition_counts())

    def alter(self, topic, changes):
        """Sets each setting, or deletes it if its value is None."""
        resource = admin.ConfigResource("topic", topic)
        for name, value in changes.items():
            operation = admin.AlterConfigOpType["SET" if value else "DELETE"]
            resource.add_incremental_config(admin.ConfigEntry(name, value, incremental_operation=operation))
        results(self.admin.incremental_alter_configs([resource]))
        settings[topic] = {name: value for name, value in (settings[topic] | changes).items() if value}

    def trim(self, topic, partition, offset):
        results(self.admin.delete_records([TopicPartition(topic, partition, offset)]))
        del records[topic, partition][:offset]

    def produce(self):
        """Appends to each partition with each codec."""
        errors = set()
        for codec in CODECS:
            producer = Producer(self.config | {"enable.idempotence": True, "compression.type": codec})
            for topic in settings:
                producer.list_topics(topic, TIMEOUT_S)
            for (topic, partition), sent in records.items():
                for _ in range(100 + partition):
                    sent.append(new_record(topic, partition, len(sent)))
                    fields = dict(zip(["key", "value", "headers", "timestamp"], sent[-1]))
                    producer.produce(topic, partition=partition, callback=lambda error, _: errors.add(error), **fields)
            expect("unsent records", producer.flush(TIMEOUT_S), 0)
        expect("delivery errors", errors, {None})

    def abort_a_transaction(self, topic, partition):
        producer = Producer(self.config | {"transactional.id": "aborted"})
        producer.init_transactions(TIMEOUT_S)
        producer.begin_transaction()
        producer.produce(topic, "aborted", partition=partition)
        expect("unsent records", producer.flush(TIMEOUT_S), 0)
        producer.abort_transaction(TIMEOUT_S)

    def consumer(self, group):
        config = {"group.id": group, "enable.auto.commit": False, "auto.offset.reset": "error"}
        return contextlib.closing(Consumer(self.config | config | {"enable.partition.eof": True, "check.crcs": True}))

    def ends(self):
        latest = {TopicPartition(*key): admin.OffsetSpec.latest() for key in records}
        found = self.admin.list_offsets(latest, request_timeout=TIMEOUT_S)
        return {(each.topic, each.partition): future.result().offset for each, future in found.items()}

    def commit(self, group, lag):
        with self.consumer(group) as consumer:
            consumer.commit(offsets=[TopicPartition(*key, end - lag) for key, end in self.ends().items()],
                            asynchronous=False)

    def committed(self, group):
        with self.consumer(group) as consumer:
            found = consumer.committed([TopicPartition(*key) for key in records], TIMEOUT_S)
        return {(each.topic, each.partition): each.offset for each in found if each.offset >= 0}

    def expect_records(self, starts, group=None):
        """Reads as a member of `group`, or else from the beginning. Expects the records from `starts` to the end."""
        found = collections.defaultdict(list)
        with self.consumer(group or "unused") as consumer:
            if group:
                consumer.subscribe(list(settings))
            else:
                consumer.assign([TopicPartition(*key, OFFSET_BEGINNING) for key in records])
            for each in read_to_end(consumer, len(records)):
                fields = each.key(), each.value(), each.headers() or [], each.timestamp()[1]
                found[each.topic(), each.partition()].append(fields)
        for key, sent in records.items():
            for offset, pair in enumerate(zip(found[key], sent[starts[key]:]), starts[key]):
                expect(f"record {offset} of {key} in {self.name}", *pair)
            expect(f"records of {key} in {self.name}", len(found[key]), len(sent) - starts[key])

    def expect_copy(self):
        eventually(f"partitions in {self.name}", self.partition_counts, partition_counts())
        for topic, expected in settings.items():
            eventually(f"settings of {topic} in {self.name}", lambda: self.settings(topic), expected)
        wait_for("the copy", lambda: all(end >= len(records[key]) for key, end in self.ends().items()), 1)
        self.expect_records(dict.fromkeys(records, 0))


def new_kafka(processes, name):
    return Cluster(name, start_kafka(processes, [name], ["log.retention.hours=1000"]))


def start_mirror(processes, source, target):
    config = code_block("docs/kafka-migration.md", "properties")
    config = config.replace("kafka.example:9092", source.address).replace("gw1.example:9092", target.address)
    name = f"mirror-to-{target.name}"
    file = processes.append(f"{name}.properties", [config])
    processes.start(name, small_java("-cp", f"{MIRROR_JARS}/*", "org.apache.kafka.connect.mirror.MirrorMaker", file))
    return name


def migrate(processes, source, target, changes):
    started = time.monotonic()
    # The offsets of this partition differ between the clusters, so they must be translated.
    source.trim("orders", 1, 123)
    source.commit("current", 0)
    mirror = start_mirror(processes, source, target)
    target.expect_copy()

    source.alter("orders", changes)
    source.grow("orders", partition_counts()["orders"] + 2)
    source.create(f"from-{source.name}", 2, {})
    source.produce()
    source.commit("current", 0)
    source.commit("lagging", LAG)
    target.expect_copy()
    ends = target.ends()
    eventually("offsets of the group without lag", lambda: target.committed("current"), ends)
    eventually("partitions of the group with lag", lambda: set(target.committed("lagging")), set(records))
    expect("MirrorMaker's errors", [line for line in processes.lines(f"{mirror}.log") if " ERROR " in line], [])
    processes.running[mirror].terminate()
    processes.running[mirror].wait(TIMEOUT_S)

    lagging = target.committed("lagging")
    repeats = {key: ends[key] - LAG - lagging[key] for key in records}
    expect("partitions in which the group with lag skips records", [key for key in records if repeats[key] < 0], [])
    target.produce()
    target.expect_records(ends, "current")
    target.expect_records(lagging, "lagging")
    print(f"{source.name} to {target.name}: ok in {time.monotonic() - started:.0f} s. {sum(ends.values())} records in",
          f"{len(ends)} partitions. The group with lag repeats up to {max(repeats.values())} in each.", flush=True)


def there_and_back(processes):
    kafka = new_kafka(processes, "kafka")
    kafka.create("orders", 6, {"retention.ms": str(30 * DAY_MS), "segment.ms": str(DAY_MS)})
    kafka.create("profiles", 3, {"cleanup.policy": "compact"})
    kafka.create("app.audit", 1, {"retention.ms": "-1", "retention.bytes": "1000000000", "compression.type": "lz4"})
    kafka.produce()
    kafka.abort_a_transaction("orders", 2)
    sequor = Cluster("sequor", processes.start_gateway(kafka=True).kafka)
    migrate(processes, kafka, sequor, {"retention.ms": "-1", "segment.ms": None})
    processes.kill("kafka")
    migrate(processes, sequor, new_kafka(processes, "new-kafka"), {"retention.ms": str(90 * DAY_MS)})
    processes.require_no_gateway_errors()

    # MirrorMaker ignores a misspelt setting, so check the header of a batch that it has written.
    segment = (processes.directory / f"new-kafka/orders-0/{0:020}.log").read_bytes()
    attributes, producer_id = struct.unpack_from(">21xh20xq", segment)
    expect("MirrorMaker's codec", CODECS[attributes & 7], "zstd")
    expect("MirrorMaker is idempotent", producer_id >= 0, True)


def main():
    with scratch_directory("kafka-mirror") as directory, harness.Cluster(directory, sys.argv[1]) as processes:
        there_and_back(processes)


if __name__ == "__main__":
    main()
