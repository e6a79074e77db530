#!/usr/bin/env python3
"""Sends the same random, well-formed requests to Kafka 4.4 and to sequor, and compares the responses.

    benches/system/compat/kafka-differential.py [--seed N] [--operations N] PROGRAMS

PROGRAMS is the directory with `sequor` (feature `gateway`).

A run consists of episodes, each with its own topics and group. An episode ends early if a difference leaves the servers
in different states. Fails on a difference that is not in KNOWN, or whose row is not in docs/kafka-reference.md.
Needs Java 17, Maven and python3-venv.
"""
import collections, contextlib, itertools, random, re, select, sys, time, uuid

from harness import REPOSITORY, TIMEOUT_S, Cluster, argument_parser, scratch_directory, wait_for
from harness.kafka.messages import decode_response, encode_request, install_codecs, message, partitions_of
from harness.kafka.programs import SMALL_JVM, start_kafka
from harness.ports import connect

# One node, without the delays and the background work that would make its responses depend on timing.
SETTINGS = """log.cleaner.enable=false group.consumer.assignment.interval.ms=0
group.consumer.assignor.offload.enable=false log.initial.task.delay.ms=86400000 log.index.size.max.bytes=65536"""
NOW_MS = int(time.time() * 1000)
HOUR_MS = 3_600_000
# The partition counts of an episode's topics at its start, when the third one does not exist.
PARTITIONS = [3, 1]
LATEST = -1
EARLIEST = -2
MAX_TIMESTAMP = -3
EARLIEST_LOCAL = -4
LATEST_TIERED = -5
# The special timestamps of ListOffsets, each with the version that introduced it.
SPECIAL_TIMESTAMPS = {LATEST: 1, EARLIEST: 1, MAX_TIMESTAMP: 7, EARLIEST_LOCAL: 8, LATEST_TIERED: 9}
# Texts, addresses and random ids, and the leader epochs that sequor does not offer.
IGNORED = {"throttle_time_ms", "error_message", "record_errors", "cluster_id", "controller_id", "node_id", "port",
           "leader_id", "replica_nodes", "isr_nodes", "producer_id", "leader_epoch", "committed_leader_epoch"}
ERROR, ANY = "error_code", "(?s).*"
# By row of docs/kafka-reference.md: the APIs, a fact about the request, and patterns for the field,
# Kafka's value and sequor's.
KNOWN = {
    "a first batch whose sequence number is not 0": [
        ("Produce", "late start", ERROR, "0", "59"), ("Produce", "skips a rejected batch", ERROR, "0", "45")],
    "a used sequence number with other records": [("Produce", "other records", ERROR, "0", "45")],
    "a retry of a batch older than the last five": [("Produce", "old retry", ERROR, "45", "0|46")],
    "size of a batch": [("Produce", "large batch", ERROR, "0", "10"), ("Produce", "large record", ERROR, "0", "10")],
    "a `Produce` response": [("Produce", "", "log_start_offset|log_append_time_ms", r"\d+", "-1")],
    "`DeleteRecords` under a running consumer": [
        ("Fetch", "continues", ERROR, "1", "0"), ("Fetch", "continues", "log_start_offset", ANY, r"\d+")],
    "the offset of the largest timestamp": [("ListOffsets", "deleted maximum", "offset|timestamp", ANY, ANY)],
    "topic names": [("CreateTopics DeleteTopics Metadata DescribeConfigs IncrementalAlterConfigs AlterConfigs",
                     "odd name", ERROR, "3|17|42", "0|3|17")],
    "`Metadata` that creates a topic": [("Metadata", "creates", ERROR, "3", "0")],
    "default retention": [("DescribeConfigs CreateTopics", "", r"\['retention.ms'\].value", "604800000", "-1")],
    "the source of a setting": [("DescribeConfigs CreateTopics", "", "config_source", "1|5", "1|5")],
    "`max.message.bytes`": [("CreateTopics", "", r"\['max.message.bytes'\].value", "1048588", "1114112")],
    "`max.decompressed.message.bytes`": [
        ("CreateTopics", "", r"\['max.decompressed.message.bytes'\].value", "2147483639", "1114112")],
    # Kafka's controller sets the first default, and `SETTINGS` the second.
    "settings of a broker": [("CreateTopics", "", r"\['min.insync.replicas'\].config_source", "3", "5"),
                             ("CreateTopics", "", r"\['segment.index.bytes'\]\..*", "4|65536", ANY)],
    "a `DeleteTopics` response": [("DeleteTopics", "", "topic_id", ANY, "None")],
    "a request with several errors": [
        ("Produce", "", ERROR, "3", "10|21|32|45|87"), ("OffsetCommit", "", ERROR, "[1-9].*", "12"),
        ("Produce", "late start", ERROR, "3", "59"),
        ("CreateTopics IncrementalAlterConfigs AlterConfigs", "wrong value", ERROR, "40", "3|17|37|38"),
        ("CreateTopics IncrementalAlterConfigs AlterConfigs", "odd name", ERROR, "17", "37|38|40")],
    "a commit for a partition that another member owns": [("OffsetCommit", "other owner", ERROR, "0", "22|113")],
    "a commit of a negative offset": [("OffsetFetch", "negative", "name|partitions.*", ANY, "None|-1|")],
    "a group without members and offsets": [
        ("OffsetCommit ConsumerGroupHeartbeat", "Dead", ERROR, "22|69", "25"),
        ("DeleteGroups OffsetDelete", "Dead", ERROR, "0", "69"), ("OffsetDelete", "Dead", ERROR, "3", "None"),
        ("ConsumerGroupHeartbeat", "Empty", ERROR, "69", "25"), ("ListGroups", "Dead", ".*", ANY, "None"),
        ("DescribeGroups", "Dead", "group_state|protocol_type", "Empty|consumer", "Dead|")],
    "a group that is not stable, or has only offsets": [
        ("DescribeGroups", "Rebalance", "protocol_data|member_metadata|member_assignment", "|b''", ANY),
        ("ListGroups DescribeGroups", "Empty", "protocol_type", "", "consumer"),
        ("ListGroups", "Empty", "group_type", "consumer", "classic")],
    "a static classic member restarts with other topics": [
        ("DescribeGroups JoinGroup", "other topics", "is_joining|leader|members.*", "False|member-.*|None", ANY),
        ("JoinGroup", "other topics", "skip_assignment", "True", "False")],
    "heartbeat interval of KIP-848": [("ConsumerGroupHeartbeat", "", "heartbeat_interval_ms", "0|5000", "3000")],
    "new partitions in a KIP-848 group": [("ConsumerGroupHeartbeat", "just grown", r"owners\..*", ANY, ANY)],
    "a KIP-848 group": [
        ("DescribeGroups", "KIP-848", ".*", "Dead|None|", ANY), ("OffsetCommit", "KIP-848", ERROR, "35", "0|113")],
}


class EndOfEpisode(Exception):
    pass


def install():
    install_codecs()
    global kafka
    import kafka.protocol.consumer, kafka.record.default_records


def flatten(value, names={}, path=""):
    """Returns the leaves of a response by path. `names` replaces the ids that a server has chosen."""
    if isinstance(value, list) and value and isinstance(value[0], dict):
        keys = ["name", "group_id", "member_id", "partition_index", "index", "offset"]
        key = next((key for key in keys if key in value[0]), None)
        value = {f"[{names.get(it[key], it[key]) if key else index!r:.40}]": it for index, it in enumerate(value)}
    if not isinstance(value, dict):
        return {} if value in ([], None) else {path: str(names.get(str(value), value))}
    parts = (flatten(it, names, f"{path}.{name}") for name, it in value.items() if name not in IGNORED)
    return {path: leaf for part in parts for path, leaf in part.items()}


def without_topic_ids(_server, response):
    return dict(topics=[it | dict(topic_id=None) for it in response["topics"]])


def decode_records(data, start):
    for batch in kafka.record.MemoryRecords(bytes(data or b"")):
        assert batch.validate_crc()
        yield from (dict(offset=it.offset, timestamp=it.timestamp, key=it.key, value=it.value,
                         headers=[dict(key=key, header=value) for key, value in it.headers])
                    for it in batch if it.offset >= start)


class Server:
    """One side of the comparison. Each member of a group has its own connection, which `via` names."""

    def __init__(self, address):
        self.sockets = collections.defaultdict(lambda: connect(address, TIMEOUT_S))
        self.ids, self.epochs, self.owned = {}, collections.defaultdict(int), collections.defaultdict(list)

    def send(self, api, version, via=None, **fields):
        self.sockets[via].sendall(encode_request(api, version, fields))

    def receive(self, api, version, via=None):
        with self.sockets[via].makefile("rb") as file:
            frame = file.read(int.from_bytes(file.read(4), "big"))
        assert frame, f"a server has closed the connection after {api} v{version}"
        return decode_response(api, version, frame)

    def call(self, api, version, via=None, **fields):
        self.send(api, version, via, **fields)
        return self.receive(api, version, via)

    def barrier(self):
        """Waits until Kafka's broker has applied the controller's changes. It has when it starts on a later one."""
        topic = dict(resource_type=2, resource_name="barrier")
        for value in str(time.time_ns()), str(time.time_ns() + 1):
            configs = [dict(name="retention.bytes", value=value)]
            self.call("IncrementalAlterConfigs", 1, resources=[topic | dict(configs=configs)])
            resources = [topic | dict(configuration_keys=["retention.bytes"])]
            wait_for("Kafka's metadata", lambda: value in str(self.call("DescribeConfigs", 1, resources=resources)))

    def topic(self, name):
        return self.call("Metadata", 12, topics=[dict(name=name)], allow_auto_topic_creation=False)["topics"][0]

    def end(self, topic, index=0):
        """Returns the end offset of a partition, or -1 if it does not exist."""
        return self.offset(topic, index, LATEST)

    def offset(self, topic, index, timestamp):
        response = self.call("ListOffsets", 7, replica_id=-1, topics=partitions_of(topic, [index], timestamp=timestamp))
        return response["topics"][0]["partitions"][0]["offset"]

    def state(self, group):
        return self.call("DescribeGroups", 0, groups=[group])["groups"][0]["group_state"]


class Episode:
    """Random operations, which a subclass lists in WEIGHTS. The first two topics exist at the start."""

    def __init__(self, run, number):
        self.run, self.random, self.history, self.facts = run, random.Random(f"{run.seed} {number}"), [], {""}
        self.servers = self.kafka, self.sequor = [Server(address) for address in run.addresses]
        self.topics = [f"t{number}-{index}-{self.pick('a', 'A.b', 'x' * 230)}" for index in range(3)]
        self.group = f"g{number}-" + self.pick("a", "a/b *,%\né", "x" * 2000)
        self.members, self.names = {}, (f"member-{index}" for index in range(1000))
        counts = dict(zip(self.topics, PARTITIONS))
        self.partitions = [(name, index) for name in counts for index in range(counts[name])]
        topics = [dict(name=name, num_partitions=counts[name], replication_factor=1) for name in counts]
        self.both("CreateTopics", dict(topics=topics), view=without_topic_ids)

    def pick(self, *choices):
        return self.random.choice(choices)

    def rarely(self, usual, *unusual, chance=0.08):
        return self.pick(*unusual) if self.random.random() < chance else usual

    def indexes(self):
        """Returns some partition numbers, which a topic need not have."""
        return self.random.sample(range(4), self.pick(1, 2, 4))

    def version(self, api, lowest=0):
        schema = message(f"{api}Request")
        return self.random.randint(max(lowest, schema.valid_versions[0]), self.run.versions[schema.API_KEY])

    def both(self, api, fields, facts=[], version=None, via=None, view=lambda server, response: response):
        """Sends a request to both servers, and compares the responses. `fields` may be a function of the server."""
        version = self.version(api) if version is None else version
        requests = [fields(server) if callable(fields) else fields for server in self.servers]
        responses = [view(server, server.call(api, version, via, **it)) for server, it in zip(self.servers, requests)]
        if api in ("CreateTopics", "CreatePartitions", "DeleteTopics", "IncrementalAlterConfigs", "AlterConfigs"):
            self.kafka.barrier()
        return self.compare(api, version, requests[0], responses, facts)

    def compare(self, api, version, request, responses, facts=[]):
        """Counts the known differences, and prints the others. Returns whether Kafka has reported no error."""
        facts = {*self.facts, *filter(None, facts)}
        if "Group" in api or api in ("OffsetCommit", "OffsetDelete"):
            facts.add(re.sub("Preparing|Completing", "", self.sequor.state(self.group)))
        self.history.append(re.sub(r"(.)\1{20,}", r"\1…", f"{api} v{version} {sorted(facts)[1:]} {request}")[:600])
        left, right = (flatten(it, {id: name for name, id in server.ids.items()})
                       for server, it in zip(self.servers, responses))
        leaves = {path: (left.get(path, "None"), right.get(path, "None")) for path in left | right}
        errors = {path: pair for path, pair in leaves.items() if path.endswith(ERROR) and {*pair} - {"0", "None"}}
        scopes, rows, unknown = tuple(path.removesuffix(ERROR) for path in errors), set(), []
        for path, pair in leaves.items():
            # Next to an error, the other fields have no meaning.
            if pair[0] != pair[1] and (path in errors or not path.startswith(scopes)):
                known = {row for row in KNOWN for apis, fact, field, *values in KNOWN[row] if api in apis.split()
                         and fact in facts and all(map(re.fullmatch, [rf".*\.(?:{field})", *values], [path, *pair]))}
                rows |= known
                unknown += [] if known else ["{}: Kafka {:.200}, sequor {:.200}".format(path, *pair)]
        self.run.requests[api].update(["all", *{pair[0] for pair in errors.values()} - {"0", "None"}])
        self.run.known.update(rows)
        if unknown:
            kind = re.sub(r"\[.*?\]", "[]", f"{api} {unknown[0]}")
            self.run.unknown[kind] += 1
            if self.run.unknown[kind] == 1:
                print("DIFFERENCE after", *self.history[-3:], *unknown[:6], sep="\n  ", flush=True)
        changes_nothing = {"Fetch", "Metadata", "DescribeConfigs", "other records", "old retry"}
        if any("0" in pair for pair in errors.values()) and not changes_nothing & {api, *facts}:
            raise EndOfEpisode
        return all(pair[0] == "0" for pair in errors.values())

    def grow(self):
        topics = [dict(name=self.pick(*self.topics), count=self.random.randrange(7), assignments=None)]
        fields = dict(topics=topics, timeout_ms=30_000, validate_only=self.rarely(False, True))
        return self.both("CreatePartitions", fields)

    def commit(self, topic=None, indexes=None, identity=lambda server: {}, facts=[], route=()):
        """`route` is the version and the connection."""
        offset = self.rarely(self.random.randrange(20), -1, 1 << 62)
        partitions = [dict(partition_index=index, committed_offset=offset + position,
                           committed_metadata=self.rarely(self.pick("", "é", None), "x" * 4096, "x" * 4097))
                      for position, index in enumerate(indexes or self.indexes())]
        topics = [dict(name=topic or self.pick(*self.topics), partitions=partitions)]
        self.facts.add("negative" if offset < 0 else "")
        self.both("OffsetCommit", lambda it: identity(it) | dict(group_id=self.group, topics=topics), facts, *route)

    def fetch_offsets(self):
        version = self.version("OffsetFetch")
        topics = [dict(name=it, partition_indexes=self.indexes()) for it in self.topics]
        topics = self.pick(topics, None) if version > 1 else topics
        group = dict(group_id=self.group, topics=topics)
        self.both("OffsetFetch", group | dict(groups=[group]), version=version)

    def inspect_group(self):
        own = lambda _, body: body | dict(groups=[it for it in body["groups"] if it["group_id"] == self.group])
        self.both("ListGroups", dict(states_filter=self.pick([], [], ["Stable"], ["empty"])), view=own)
        if all(name in self.sequor.ids for name in self.members):  # A new member learns its id when the join ends.
            self.both("DescribeGroups", dict(groups=[self.group]))
        self.both("FindCoordinator", dict(key=self.group, coordinator_keys=[self.group, "other"]))

    def delete_group(self):
        topics = partitions_of(self.pick(*self.topics), self.indexes())
        self.both("OffsetDelete", dict(group_id=self.group, topics=topics))
        self.fetch_offsets()
        self.both("DeleteGroups", dict(groups_names=[self.group]))


class Records(Episode):
    WEIGHTS = dict(produce=6, produce_idempotent=14, fetch=8, list_offsets=5, delete_records=1, init_producer=1,
                   grow=1)

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.stored = collections.defaultdict(list)  # The batches of each producer and partition.
        self.started = set()  # The producers and partitions for which sequence number 0 was sent.
        self.busiest = self.pick(*self.partitions)
        self.read_to = {}  # Where the last fetch of each partition has ended.

    def target(self):
        """Returns a topic and a partition. One is preferred, so that its producers get a long history."""
        missing = [(self.topics[0], 3), (self.topics[1], 1), (self.topics[2], 0)]
        return self.rarely(self.pick(self.busiest, self.pick(*self.partitions)), *missing, chance=0.1)

    def targets(self):
        topic, index = self.target()
        return topic, self.pick([index], self.indexes())

    def timestamp(self):
        return self.rarely(NOW_MS + self.random.randrange(-50, 50), 0, NOW_MS - 900 * HOUR_MS, NOW_MS + HOUR_MS // 2)

    def records(self, count):
        data = lambda: self.pick(None, b"", self.random.randbytes(5), b"compressible " * self.random.randrange(300))
        headers = lambda: [(self.pick("a", "b", "", "é"), data()) for _ in range(self.pick(0, 0, 1, 3))]
        return [(self.timestamp(), data(), data(), headers()) for _ in range(count)]

    def append(self, topic, batches, producer, facts):
        """`batches` has the records of each partition."""
        def encode(records):
            builder = kafka.record.default_records.DefaultRecordBatchBuilder(2, codec, False, *producer, 1 << 30)
            for offset, record in enumerate(records):
                builder.append(offset, *record)
            return bytes(builder.build())

        version = self.version("Produce")
        codec = self.random.randrange(5 if version >= 7 else 4)
        data = [dict(name=topic, partition_data=[dict(index=it, records=encode(batches[it])) for it in batches])]
        fields = dict(transactional_id=None, acks=self.rarely(self.pick(-1, 1), 2), timeout_ms=30_000, topic_data=data)
        self.both("Produce", fields, [*facts, f"{codec=} {producer=}"], version)

    def produce(self):
        fact, *record = self.rarely(
            ("", -1, None, None, []), ("future", NOW_MS + 48 * HOUR_MS, None, b"", []),
            ("large record", 0, None, bytes(1_200_000), []), ("large key or headers", 0, bytes(70_000), b"", []),
            ("large key or headers", 0, None, b"", [("a", b"")] * 65), chance=0.05)
        topic, indexes = self.targets()
        batches = {index: self.records(self.pick(1, 20)) for index in indexes}
        megabytes = self.rarely(0, 2, 2, 9, chance=0.04)
        filler = [(0, None, bytes(1_000_000), [])] * megabytes
        batches[self.pick(*indexes)] = self.records(self.pick(0, 1, 20)) + filler + [record]
        self.append(topic, batches, (-1, -1, -1), [fact, megabytes > 8 and "large batch"])

    def produce_idempotent(self):
        (topic, index), producer, records = self.target(), self.pick(1, 1, 1, 2), self.records(self.pick(1, 2, 3))
        stored, end = self.stored[producer, topic, index], self.kafka.end(topic, index)
        kinds = ["next"] * 16 + ["retry"] * 5 + ["other records", "gap", "overlap", "new epoch", "old epoch"]
        kind, (epoch, first, last) = (self.pick(*kinds), stored[-1]) if stored else ("first batch", (0, 0, []))
        following, age = first + len(last), self.random.randrange(len(stored) or 1)
        batch = {"first batch": (0, self.rarely(0, 3), records), "next": (epoch, following, records),
                 "retry": stored and stored[-1 - age], "other records": (epoch, first, self.records(len(last))),
                 "gap": (epoch, following + self.pick(1, 1000), records),
                 "overlap": (epoch, following - 1, self.records(2)), "old epoch": (epoch - 1, following, records),
                 "new epoch": (epoch + 1, self.pick(0, 0, following), records)}[kind]
        facts = [kind, kind == "retry" and age >= 5 and "old retry", not stored and batch[1] > 0 and "late start"]
        if batch[1] == 0:
            self.started.add((producer, topic, index))
        elif not stored and (producer, topic, index) in self.started:
            facts.append("skips a rejected batch")
        self.append(topic, {index: batch[2]}, (producer, max(batch[0], 0), batch[1]), facts)
        stored += [(max(batch[0], 0), *batch[1:])] if self.kafka.end(topic, index) > end else []

    def init_producer(self):
        self.both("InitProducerId", dict(transactional_id=None, transaction_timeout_ms=60_000))

    def fetch(self):
        """Reads to the end of some partitions, because the servers may divide the records differently."""
        def read(server):
            topic_id = server.topic(topic)["topic_id"] or uuid.uuid4()
            records = {index: [] for index in indexes}
            results = {}
            offsets = dict(starts)
            while offsets:
                partitions = [dict(partition=it, fetch_offset=offsets[it], partition_max_bytes=limit) for it in offsets]
                topics = [dict(topic=topic, topic_id=topic_id, partitions=partitions)]
                # A gateway that has read to the end learns of new records a moment after their acknowledgement.
                wait_ms = 5000 * any(offsets[it] < ends[it] for it in offsets)
                response = server.call("Fetch", version, topics=topics, max_wait_ms=wait_ms, **fields)
                previous = dict(offsets)
                for partition in (it for each in response["responses"] for it in each["partitions"]):
                    index = partition["partition_index"]
                    records[index] += decode_records(partition["records"], offsets[index])
                    results[index] = partition | dict(records=records[index])
                    offsets[index] = self.read_to[topic, index, by_id] = starts[index] + len(records[index])
                    if partition[ERROR] or offsets[index] == ends[index]:
                        del offsets[index]
                if offsets == previous:
                    break
            return response | dict(responses=list(results.values()))

        topic, indexes = self.targets()
        version = self.version("Fetch")
        by_id = version >= 13  # The gateway keeps separate positions for fetches by id and by name.
        limit = self.pick(1, 5000, 1 << 20)
        ends = {index: self.kafka.end(topic, index) for index in indexes}
        positions = {index: self.read_to.get((topic, index, by_id), 0) for index in indexes}
        starts = {index: self.rarely(self.pick(positions[index], self.random.randint(0, max(end, 0))), end + 1, -1)
                  for index, end in ends.items()}
        fields = dict(min_bytes=1, max_bytes=limit, isolation_level=self.pick(0, 1))
        facts = [starts.items() & positions.items() and "continues"]
        self.compare("Fetch", version, (topic, starts, fields), list(map(read, self.servers)), facts)

    def list_offsets(self):
        timestamp = self.pick(*SPECIAL_TIMESTAMPS, *(self.timestamp() for _ in range(3)))
        version = self.version("ListOffsets", SPECIAL_TIMESTAMPS.get(timestamp, 1))
        topic, indexes = self.targets()
        topics = partitions_of(topic, indexes, timestamp=timestamp)
        is_deleted = timestamp == MAX_TIMESTAMP and any(
            0 <= self.kafka.offset(topic, it, timestamp) < self.kafka.offset(topic, it, EARLIEST) for it in indexes)
        fields = dict(replica_id=-1, isolation_level=self.pick(0, 1), topics=topics, timeout_ms=30_000)
        self.both("ListOffsets", fields, [is_deleted and "deleted maximum"], version)

    def delete_records(self):
        topic, indexes = self.targets()
        offset = self.rarely(self.random.randint(0, self.kafka.end(topic, indexes[0]) + 1), -1, -2)
        self.both("DeleteRecords", dict(topics=partitions_of(topic, indexes, offset=offset), timeout_ms=30_000))


class Topics(Episode):
    WEIGHTS = dict(create=4, delete=2, metadata=4, alter=4, describe=5, commit=3, fetch_offsets=3, inspect_group=1,
                   delete_group=1, grow=3)
    VALUES = {"retention.ms": ["-1", "86400000"], "retention.bytes": ["-1", "1000000000"],
              "cleanup.policy": ["delete", "compact", "compact,delete"]}

    def name(self):
        name = self.rarely(self.pick(*self.topics), "", *(self.topics[0] + end for end in [" a", "é", "/a", "x" * 250]))
        self.facts = self.facts - {"odd name"} if name in self.topics else self.facts | {"odd name"}
        return name

    def setting(self):
        name = self.pick(*self.VALUES)
        name, value = self.rarely((name, self.pick(*self.VALUES[name])), (name, "wrong"), ("segment.ms", "86400000"),
                                  ("segment.ms", "wrong"), ("retention.msec", "wrong"))
        return dict(name=name, value=value), [name, f"{value} value"]

    def create(self):
        (setting, facts), name, count = self.setting(), self.name(), self.rarely(self.pick(1, -1, 2, 5), 0)
        topic = dict(name=name, num_partitions=count, configs=self.pick([], [setting]),
                     replication_factor=self.rarely(self.pick(1, -1), 0) if count else 1)
        fields = dict(topics=[topic] * self.rarely(1, 2), validate_only=self.rarely(False, True))
        self.both("CreateTopics", fields, facts, view=without_topic_ids)

    def delete(self):
        name = self.name()
        self.both("DeleteTopics", dict(topic_names=[name], topics=[dict(name=name)], timeout_ms=30_000))

    def metadata(self):
        own = lambda _, body: body | dict(topics=[it | dict(topic_id=bool(it.get("topic_id"))) for it in body["topics"]
                                                  if names or it["name"] in self.topics])
        version, names = self.version("Metadata"), self.pick([], [self.name()])
        creates = version < 4 or self.pick(False, True)
        topics = [dict(name=name) for name in names] or (None if version else [])
        fields = dict(topics=topics, allow_auto_topic_creation=creates)
        self.both("Metadata", fields, [creates and "creates"], version, view=own)
        if names and creates and self.sequor.end(*names) >= 0:
            if "odd name" in self.facts:
                raise EndOfEpisode
            wait_for("Kafka to create a topic", lambda: self.kafka.end(*names) >= 0)

    def alter(self):
        setting, facts = self.setting()
        api = self.pick("AlterConfigs", "IncrementalAlterConfigs")
        configs = [setting if api == "AlterConfigs" else setting | dict(config_operation=self.pick(0, 0, 1))]
        resources = [dict(resource_type=2, resource_name=self.name(), configs=configs)]
        self.both(api, dict(resources=resources, validate_only=self.rarely(False, True)), facts)

    def describe(self):
        resource = dict(resource_type=2, resource_name=self.name(), configuration_keys=list(self.VALUES))
        self.both("DescribeConfigs", dict(resources=[resource]))


class ClassicGroup(Episode):
    """`members` has the instance id of each member, and `waiting` the JoinGroup requests that have no response yet."""
    WEIGHTS = dict(join=6, sync=6, heartbeat=5, leave=2, member_commit=6, commit=1, fetch_offsets=2, inspect_group=3,
                   delete_group=1)

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.waiting, self.owners, self.subscribed, self.leader = {}, {}, {}, None

    def caller(self, generation="generation_id", leader=None):
        """Returns a member, and a function for the fields that identify it. Those of a follower may be wrong."""
        idle, former = ([it for it in names if it not in self.waiting] for names in (self.members, self.sequor.ids))
        name = leader or self.rarely(self.pick(*idle or ["stranger"]), "stranger", *former)
        own = self.members.get(name)
        instance, shift = self.rarely((own, 0), (own, -1), (own, 1), ("a", 0), chance=0 if leader else 0.15)
        return name, lambda server: {"group_id": self.group, "member_id": server.ids.get(name, name),
                                     "group_instance_id": instance, generation: server.epochs[name] + shift}

    def send_join(self, name):
        topics, instance = self.rarely(self.topics[:2], self.topics), self.members[name]
        metadata = kafka.protocol.consumer.ConsumerProtocolSubscription(0, topics=topics, user_data=None).encode()
        if instance and name not in self.sequor.ids and self.subscribed.get(instance, topics) != topics:
            self.facts.add("other topics")
        version, self.subscribed[instance] = self.version("JoinGroup", 5 if instance else 0), topics
        fields = dict(group_id=self.group, session_timeout_ms=600_000, rebalance_timeout_ms=600_000,
                      group_instance_id=instance, protocol_type="consumer",
                      protocols=[dict(name="range", metadata=metadata)])
        if name not in self.kafka.ids and version >= 4 and not instance:
            responses = [server.call("JoinGroup", version, name, **fields) for server in self.servers]
            for server, response in zip(self.servers, responses):
                server.ids[name] = response["member_id"]
            self.compare("JoinGroup", version, fields, [{ERROR: response[ERROR]} for response in responses])
        for server in self.servers:
            server.send("JoinGroup", version, name, member_id=server.ids.get(name, ""), **fields)
            wait_for("a join", lambda: select.select([server.sockets[name]], [], [], 0)[0] or self.is_joining(server))
        self.waiting[name] = version, fields | dict(member_id=name)

    def is_joining(self, server):
        return server.state(self.group) == "PreparingRebalance"

    def join(self):
        if was_joining := self.is_joining(self.kafka):
            names = [name for name in self.members if name not in self.waiting]
        elif self.random.random() < len(self.members) / 4:
            names = [self.pick(*self.members)]
        else:
            names, instance = [next(self.names)], self.pick(None, None, "a", "b")
            self.members = {name: it for name, it in self.members.items() if not it or it != instance}
            self.members[names[0]] = instance
        for name in names:
            self.send_join(name)
        self.collect(was_joining or len(self.members) == 1)

    def collect(self, is_complete=False):
        """Compares the responses to JoinGroup, unless the group is still waiting for members."""
        states = [dict(is_joining=not is_complete and self.is_joining(server)) for server in self.servers]
        self.compare("DescribeGroups", 0, self.waiting, states)
        if states[0] != states[1]:
            raise EndOfEpisode
        waiting, self.waiting = ({}, self.waiting) if states[0]["is_joining"] else (self.waiting, {})
        responses = {name: [it.receive("JoinGroup", waiting[name][0], name) for it in self.servers] for name in waiting}
        for name, pair in responses.items():
            for server, it in zip(self.servers, pair):
                server.ids[name], generation = it["member_id"], it["generation_id"]
                it["generation_id"], server.epochs[name] = generation > server.epochs[name], generation
        for name, pair in responses.items():
            # A static leader that restarts is told its predecessor's id before version 9.
            leaders = [next((member for member in self.members if server.ids[member] == it["leader"]), name)
                       for server, it in zip(self.servers, pair)]
            if self.leader not in self.members and leaders[0] != leaders[1]:
                raise EndOfEpisode  # Any member may succeed a leader that has left.
            self.compare("JoinGroup", *waiting[name], pair)
            self.leader = leaders[0]
        if "other topics" in self.facts:
            raise EndOfEpisode

    def owned(self, member, topic):
        return [index for (name, index), owner in self.owners.items() if (name, owner) == (topic, member)]

    def sync(self):
        assignments, is_syncing = {}, self.kafka.state(self.group) == "CompletingRebalance"
        name, identity = self.caller(leader=is_syncing and self.leader)
        self.owners = {it: self.pick(*self.members) for it in self.partitions} if is_syncing else self.owners
        for member in self.members if is_syncing else []:
            owned = [(topic, self.owned(member, topic)) for topic in self.topics[:2]]
            assignments[member] = kafka.protocol.consumer.ConsumerProtocolAssignment(0, owned, None).encode()
        protocol = dict(protocol_type="consumer", protocol_name="range")
        self.both("SyncGroup", lambda server: identity(server) | protocol | dict(assignments=[
            dict(member_id=server.ids[member], assignment=it) for member, it in assignments.items()]), via=name)

    def heartbeat(self):
        name, identity = self.caller()
        self.both("Heartbeat", identity, via=name)

    def leave(self):
        name, _ = self.caller()
        instance = self.members.pop(name, None)
        id, by_instance = lambda server: server.ids.get(name, name), instance and self.pick(True, False)
        self.both("LeaveGroup", lambda server: dict(group_id=self.group, member_id=id(server), members=[
            dict(member_id="" if by_instance else id(server), group_instance_id=instance)]), via=name)
        self.collect()

    def member_commit(self):
        name, identity = self.caller("generation_id_or_member_epoch")
        topic = self.pick(*[it for it in self.topics if self.owned(name, it)] or self.topics[2:])
        own = topic, self.owned(name, topic) or [0]
        topic, indexes = self.rarely(own, (self.pick(*self.topics), self.indexes()), chance=0.2)
        facts = [self.owners.get((topic, index), name) != name and "other owner" for index in indexes]
        self.commit(topic, indexes, identity, facts, (None, name))


class ConsumerGroup(Episode):
    """KIP-848. The assignors differ, so the members converge after each change, and only the result is compared."""
    WEIGHTS = dict(join=4, subscribe=2, leave=2, wrong_heartbeat=3, member_commit=6, commit=1, fetch_offsets=2,
                   inspect_group=1, delete_group=1, grow=1)

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.instances, self.facts = {}, {"", "KIP-848"}

    def apply(self, server, response):
        if not response[ERROR]:
            name, assignment = response["member_id"], response["assignment"]
            server.ids[name], server.epochs[name] = name, response["member_epoch"]
            server.owned[name] = assignment["topic_partitions"] if assignment else server.owned[name]
        return response | dict(member_epoch=min(response["member_epoch"], 1), assignment=None)

    def heartbeat(self, name, epoch=None, shift=0, **fields):
        fields |= dict(group_id=self.group, member_id=name, instance_id=self.instances.get(name))
        request = lambda server: fields | dict(member_epoch=server.epochs[name] + shift if epoch is None else epoch)
        return self.both("ConsumerGroupHeartbeat", request, via=name, view=self.apply)

    def owners(self, server, topic):
        """Returns a sorted pair of a partition number and a member for each assignment."""
        topic_id = server.topic(topic)["topic_id"]
        return sorted((index, name) for name in self.members for it in server.owned[name]
                      if it["topic_id"] == topic_id for index in it["partitions"])

    def converge(self, facts=[]):
        def result(server):
            # A member learns of a revocation and confirms it. Then another one gets the partition, and confirms that.
            codes = {self.apply(server, server.call(
                "ConsumerGroupHeartbeat", 1, it, group_id=self.group, member_id=it, member_epoch=server.epochs[it],
                topic_partitions=server.owned[it]))[ERROR] for it in [*self.members] * 4}
            owners = {topic: [(index, topic in self.members[it]) for index, it in self.owners(server, topic)]
                      for topic in self.topics}
            return dict(owners=owners, codes=sorted(codes))

        self.compare("ConsumerGroupHeartbeat", 1, dict(converge=self.members), list(map(result, self.servers)), facts)

    def join(self, instance=None):
        name, topics = next(self.names), self.random.sample(self.topics, self.pick(1, 2, 3))
        self.instances[name] = instance or self.pick(None, None, "a")
        if self.heartbeat(name, 0, rebalance_timeout_ms=600_000, subscribed_topic_names=topics, topic_partitions=[],
                          server_assignor=None if instance else self.rarely(self.pick(None, "uniform"), "unknown")):
            self.members[name] = topics
        self.converge()

    def subscribe(self):
        name, topics = self.pick(*self.members or ["stranger"]), self.random.sample(self.topics, self.pick(0, 1, 2))
        if self.heartbeat(name, None if self.members else 1, subscribed_topic_names=topics):
            self.members[name] = topics
        self.converge()

    def leave(self):
        name = self.pick(*self.members or ["stranger"])
        restarts = self.instances.get(name) and self.pick(True, False)
        self.heartbeat(name, -2 if restarts else -1)
        self.members.pop(name, None)
        self.join(self.instances[name]) if restarts else self.converge()

    def grow(self):
        if super().grow() and self.members:
            self.converge(["just grown"])
            time.sleep(3 * ((len(self.members) + 3) // 4))
            self.converge()

    def wrong_heartbeat(self):
        self.heartbeat(self.pick("stranger", *self.members), shift=1000)

    def member_commit(self):
        topic, shift = self.pick(*self.topics), self.rarely(0, 1000)
        owners = dict(self.owners(self.sequor, topic))
        name = self.rarely(self.pick(*owners.values() or self.members or ["stranger"]), "stranger", *self.members)
        identity = lambda server: dict(member_id=name, generation_id_or_member_epoch=server.epochs[name] + shift)
        indexes = self.rarely([index for index in owners if owners[index] == name], []) or self.indexes()
        facts = [owners.get(index, name) != name and "other owner" for index in indexes]
        self.commit(topic, indexes, identity, facts, (self.rarely(9, 8), name))


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--operations", type=int, default=5000, help="the minimum number of compared requests")
    parser.add_argument("programs")
    run, number = parser.parse_args(), 0
    kinds = itertools.cycle([Records, ClassicGroup, Records, Topics, Records, ConsumerGroup])
    run.requests = collections.defaultdict(collections.Counter)
    run.known, run.unknown = collections.Counter(), collections.Counter()
    install()
    print("seed", run.seed, flush=True)
    with scratch_directory("kafka-differential") as directory, Cluster(directory, run.programs, brokers=1) as cluster:
        run.addresses = [start_kafka(cluster, ["kafka"], SETTINGS.split(), [*SMALL_JVM, "-Xmx400m"]),
                         cluster.start_gateway(kafka=True).kafka]
        for server in map(Server, run.addresses):
            wait_for("a server", lambda: server.call("InitProducerId", 0, transactional_id=None)[ERROR] == 0)
            server.call("CreateTopics", 4, topics=[dict(name="barrier", num_partitions=1, replication_factor=1)])
            wait_for("groups", lambda: server.call("FindCoordinator", 0, key="g") and server.state("g") == "Dead")
        run.versions = {it["api_key"]: it["max_version"] for it in server.call("ApiVersions", 0)["api_keys"]}
        while sum(counts["all"] for counts in run.requests.values()) < run.operations:
            with contextlib.suppress(EndOfEpisode):
                episode = next(kinds)(run, number := number + 1)
                for name in episode.random.choices([*episode.WEIGHTS], episode.WEIGHTS.values(), k=100):
                    getattr(episode, name)()
    with open(REPOSITORY / "docs/kafka-reference.md") as guide:
        missing = KNOWN.keys() - {line.split("|")[1].strip() for line in guide if line.startswith("|")}
    for api, counts in sorted(run.requests.items()):
        print(f"{counts.pop('all'):6} {api:24} Kafka's error codes:", *sorted(counts, key=lambda it: (len(it), it)))
    for row in KNOWN:
        print(f"{run.known[row]:6} known: {row}" + " (NOT IN docs/kafka-reference.md)" * (row in missing))
    for kind, count in sorted(run.unknown.items()):
        print(f"{count:6} UNKNOWN: {kind}")
    sys.exit(1 if run.unknown or missing else 0)


if __name__ == "__main__":
    main()
