#!/usr/bin/env python3
"""Measures whether a Kafka request costs only what it names, on sequor and on Kafka.

    benches/perf/kafka-requests.py PROGRAMS        PROGRAMS has a release build of `sequor` (feature `gateway`)

Requires Linux, Java 17, Maven and python3-venv. sequor has one broker and a gateway. Kafka has one node, which does not
call fsync. Each column has a topic of its own, a group with an offset for each partition, and a transactional id. In
the column "1 of 1,000", they have 1,000 partitions, and a request names one. A request that cannot name partitions has
no figure in the column "1,000 of 1,000".

Each cell has the median latency and the median CPU time of the servers, without the client's encoding and decoding.
Work that follows the response is not counted, such as Kafka's transaction markers and the files of its new partitions.
Neither are attempts that get a retriable error. `Fetch` is the sum of the requests that it takes to read one record
from each named partition.

Fails if a request gets an error that is not retriable.
"""
import collections, itertools, os, statistics, sys, time, uuid

from harness import TIMEOUT_S, Cluster, Processes, argument_parser, expect, require, scratch_directory, wait_for
from harness.kafka.install import version
from harness.kafka.messages import decode_response, encode_request, install_codecs, message, partitions_of
from harness.kafka.programs import start_kafka
from harness.kafka.wire import frames
from harness.ports import connect
from kafka_comparison import JVM, Servers

install_codecs()
from kafka.protocol.consumer import ConsumerProtocolAssignment, ConsumerProtocolSubscription
from kafka.record.default_records import DefaultRecordBatchBuilder

# Each column has a number of partitions, and the partitions that a request names.
COLUMNS = {"1 of 1": (1, [0]), "1 of 1,000": (1000, [500]), "1,000 of 1,000": (1000, range(1000))}
COMMIT_COLUMNS = {"1 of 1": (1, [0]), "1 of 500": (500, [250]), "first and last of 500": (500, [0, 499])}
# Kafka assigns partitions in the first heartbeat, and keeps small index files.
SETTINGS = """group.consumer.assignment.interval.ms=0 group.consumer.assignor.offload.enable=false
log.index.size.max.bytes=65536""".split()
# These errors mean that a partition or a coordinator is not ready yet, or that a transaction is still ending.
RETRIABLE = {3, 6, 14, 15, 16, 51, 88}
# From version 4 on, the first JoinGroup of a member only returns its id.
JOIN_VERSION = 3
ROUNDS_MIN = 3
TIMEOUT_MS = TIMEOUT_S * 1000
TOPIC_RESOURCE = 2
LATEST = -1
MAX_TIMESTAMP = -3


def error_codes(value):
    """Returns the error codes in all parts of a response."""
    if isinstance(value, list):
        return set().union(*map(error_codes, value))
    if not isinstance(value, dict):
        return set()
    return {it for name, it in value.items() if name.endswith("error_code") and it} | error_codes([*value.values()])


class Client:
    """Sends the latest versions that the gateway supports. `costs` has the latency and the CPU time of each row."""

    def __init__(self, servers, versions):
        self.servers = servers
        self.versions = versions
        self.connections = collections.defaultdict(lambda: connect(servers.address, TIMEOUT_S))
        self.costs = {}

    def call(self, api, row=None, via=None, version=None, **fields):
        """Repeats a request until it succeeds, and adds the cost of that attempt to `row`. `via` names a connection."""
        def attempt():
            cpu_ms = self.servers.cpu_ms()
            started = time.monotonic()
            connection.sendall(request)
            frame = next(frames(connection))
            latency_ms = 1000 * (time.monotonic() - started)
            response = decode_response(api, version, frame)
            cpu_ms = self.servers.cpu_ms() - cpu_ms
            errors = error_codes(response)
            require(errors <= RETRIABLE, f"{api} has failed with the error codes {errors}")
            if row and not errors:
                self.costs.setdefault(row, []).append((latency_ms, cpu_ms))
            return not errors and response

        connection = self.connections[via]
        version = version or self.versions[message(f"{api}Request").API_KEY]
        request = encode_request(api, version, fields)
        return wait_for(f"a successful {api}", attempt)

    def measure(self, api, detail="", **fields):
        return self.call(api, f"`{api}` {detail}".strip(), **fields)


class Workload(Client):
    """One column on one system. Each method in `SCENARIOS` measures some rows once."""

    def __init__(self, servers, versions, name, count, named):
        super().__init__(servers, versions)
        self.name = name
        self.all = range(count)
        self.named = named
        self.offsets = itertools.count()
        self.sequences = collections.Counter()
        self.topic_id = self.create_topic(name)
        self.call("FindCoordinator", key_type=0, coordinator_keys=[name])
        self.call("FindCoordinator", key_type=1, coordinator_keys=[name])
        self.call("OffsetCommit", group_id=name, topics=self.new_offsets(self.all))
        self.idempotent = self.init_producer(None)
        self.transactional = self.init_producer(name)
        self.session = None

    def measure_whole(self, api, detail="", **fields):
        """Measures a request that cannot name partitions, unless the column names several."""
        is_repetition = len(self.named) > 1
        return self.call(api, **fields) if is_repetition else self.measure(api, detail, **fields)

    def create_topic(self, name):
        topics = [dict(name=name, num_partitions=len(self.all), replication_factor=1)]
        created = self.measure_whole("CreateTopics", topics=topics, timeout_ms=TIMEOUT_MS)
        self.end_offsets(name, self.all)
        return created["topics"][0]["topic_id"]

    def end_offsets(self, topic, indexes):
        """Waits until the partitions exist, and returns their end offsets."""
        response = self.call("ListOffsets", replica_id=-1, topics=partitions_of(topic, indexes, timestamp=LATEST))
        return {it["partition_index"]: it["offset"] for it in response["topics"][0]["partitions"]}

    def new_offsets(self, indexes):
        return partitions_of(self.name, indexes, committed_offset=next(self.offsets))

    def init_producer(self, transactional_id):
        response = self.measure_whole("InitProducerId", transactional_id=transactional_id,
                                      transaction_timeout_ms=TIMEOUT_MS)
        return dict(transactional_id=transactional_id, producer_id=response["producer_id"],
                    producer_epoch=response["producer_epoch"])

    def new_batches(self, producer, indexes):
        """Returns the fields of a `Produce` request with one record for each partition."""
        def batch(index):
            key = producer_id, epoch, index
            builder = DefaultRecordBatchBuilder(
                magic=2, compression_type=0, is_transactional=bool(transactional_id), producer_id=producer_id,
                producer_epoch=epoch, base_sequence=self.sequences[key], batch_size=1024)
            builder.append(0, None, None, b"x" * 128, [])
            self.sequences[key] += 1
            return dict(index=index, records=bytes(builder.build()))

        transactional_id, producer_id, epoch = producer.values()
        topics = [dict(name=self.name, partition_data=[*map(batch, indexes)])]
        return dict(transactional_id=transactional_id, acks=-1, timeout_ms=TIMEOUT_MS, topic_data=topics)

    def fetch_fields(self, positions):
        partitions = [dict(partition=it, fetch_offset=positions[it], partition_max_bytes=1 << 20) for it in positions]
        topics = [dict(topic_id=self.topic_id, partitions=partitions)] if partitions else []
        return dict(topics=topics, min_bytes=1, max_bytes=50 << 20, max_wait_ms=500)

    def fetch(self, detail, positions, **fields):
        """Returns the partitions for which the response has records."""
        response = self.measure("Fetch", detail, via=detail, **self.fetch_fields(positions), **fields)
        return {it["partition_index"] for topic in response["responses"] for it in topic["partitions"] if it["records"]}

    def produce_and_fetch(self):
        def has_read_all():
            received = self.fetch(detail, advanced, **next(self.session))
            advanced.clear()
            advanced.update({index: unread.pop(index) + 1 for index in received})
            return not unread

        detail = "in a session with all partitions"
        if not self.session:
            ends = self.end_offsets(self.name, self.all)
            session_id = self.call("Fetch", via=detail, session_epoch=0, **self.fetch_fields(ends))["session_id"]
            self.session = (dict(session_id=session_id, session_epoch=epoch) for epoch in itertools.count(1))
        response = self.measure("Produce", **self.new_batches(self.idempotent, self.named))
        unread = {it["index"]: it["base_offset"] for it in response["responses"][0]["partition_responses"]}
        advanced = {}
        wait_for("the new records", has_read_all, 0)
        self.call("Fetch", via=detail, **self.fetch_fields(advanced) | dict(max_wait_ms=0), **next(self.session))

    def seeks(self):
        """Reads the last records of `produce_and_fetch`."""
        def has_read_all():
            for index in self.fetch("after a seek", unread):
                del unread[index]
            return not unread

        unread = {index: end - 1 for index, end in self.end_offsets(self.name, self.named).items()}
        wait_for("the last records", has_read_all, 0)
        for detail, timestamp in {"of the end": LATEST, "of a time": 0, "of the latest time": MAX_TIMESTAMP}.items():
            topics = partitions_of(self.name, self.named, timestamp=timestamp)
            self.measure("ListOffsets", detail, replica_id=-1, topics=topics, timeout_ms=TIMEOUT_MS)

    def delete_records(self):
        self.call("Produce", **self.new_batches(self.idempotent, self.named))
        self.measure("DeleteRecords", topics=partitions_of(self.name, self.named, offset=LATEST), timeout_ms=TIMEOUT_MS)

    def topic_settings(self):
        resource = dict(resource_type=TOPIC_RESOURCE, resource_name=self.name)
        self.measure_whole("Metadata", topics=[dict(name=self.name)])
        self.measure("DescribeTopicPartitions", topics=[dict(name=self.name)], response_partition_limit=len(self.named))
        self.measure("DescribeLogDirs", topics=[dict(topic=self.name, partitions=[*self.named])])
        self.measure_whole("DescribeConfigs", resources=[resource | dict(configuration_keys=None)])
        for api in "AlterConfigs", "IncrementalAlterConfigs":
            configs = [dict(name="retention.ms", value=str(10**9 + next(self.offsets)))]
            self.measure_whole(api, resources=[resource | dict(configs=configs)])

    def topic_lifetime(self):
        name = f"{self.name}-{next(self.offsets)}"
        self.create_topic(name)
        topics = [dict(name=name, count=len(self.all) + 1, assignments=None)]
        self.measure_whole("CreatePartitions", "by one", topics=topics, timeout_ms=TIMEOUT_MS)
        self.end_offsets(name, [len(self.all)])
        self.measure_whole("DeleteTopics", topics=[dict(name=name)], timeout_ms=TIMEOUT_MS)

    def commits(self):
        self.measure("OffsetCommit", group_id=self.name, topics=self.new_offsets(self.named))
        self.measure_whole("AddOffsetsToTxn", group_id=self.name, **self.transactional)
        topics = self.new_offsets(self.named)
        self.measure("TxnOffsetCommit", group_id=self.name, topics=topics, **self.transactional)
        self.measure("EndTxn", "with only these offsets", committed=True, **self.transactional)
        groups = [dict(group_id=self.name, topics=[dict(name=self.name, partition_indexes=[*self.named])])]
        fetched = self.measure("OffsetFetch", groups=groups, require_stable=True)["groups"][0]["topics"]
        offsets = lambda topics: {it["partition_index"]: it["committed_offset"] for it in topics[0]["partitions"]}
        expect("the committed offsets", offsets(fetched), offsets(topics))

    def large_transaction(self):
        """Measures the requests that complete a transaction with a record and an offset for each partition."""
        def write(indexes, send):
            fields = {f"v3_and_below_{name}": value for name, value in self.transactional.items()}
            send("AddPartitionsToTxn", v3_and_below_topics=[dict(name=self.name, partitions=indexes)], **fields)
            send("Produce", **self.new_batches(self.transactional, indexes))
            self.call("AddOffsetsToTxn", group_id=self.name, **self.transactional)
            send("TxnOffsetCommit", group_id=self.name, topics=self.new_offsets(indexes), **self.transactional)

        detail = "in a transaction with all partitions"
        if others := sorted({*self.all} - {*self.named}):
            write(others, self.call)
        write([*self.named], lambda api, **fields: self.measure(api, detail, **fields))
        self.measure("DescribeProducers", topics=[dict(name=self.name, partition_indexes=[*self.named])])
        self.measure_whole("DescribeTransactions", transactional_ids=[self.name])
        self.measure_whole("ListTransactions", producer_id_filters=[self.transactional["producer_id"]])
        self.measure_whole("EndTxn", detail, committed=True, **self.transactional)
        self.transactional = self.init_producer(self.name)

    def classic_group(self):
        subscription = ConsumerProtocolSubscription(0, topics=[self.name], user_data=None).encode()
        assignment = ConsumerProtocolAssignment(0, [(self.name, [*self.all])], None).encode()
        self.measure_whole("FindCoordinator", key_type=0, coordinator_keys=[self.name])
        joined = self.measure_whole("JoinGroup", version=JOIN_VERSION, group_id=self.name, protocol_type="consumer",
                                    session_timeout_ms=TIMEOUT_MS, rebalance_timeout_ms=TIMEOUT_MS,
                                    protocols=[dict(name="range", metadata=subscription)])
        member = dict(group_id=self.name, member_id=joined["member_id"])
        generation = joined["generation_id"]
        self.measure_whole("SyncGroup", generation_id=generation, protocol_type="consumer", protocol_name="range",
                           assignments=[dict(member_id=joined["member_id"], assignment=assignment)], **member)
        self.measure_whole("Heartbeat", generation_id=generation, **member)
        self.measure("OffsetCommit", "of a classic member", generation_id_or_member_epoch=generation,
                     topics=self.new_offsets(self.named), **member)
        self.measure_whole("DescribeGroups", groups=[self.name])
        self.measure_whole("LeaveGroup", group_id=self.name, members=[dict(member_id=joined["member_id"])])

    def consumer_group(self):
        api = "ConsumerGroupHeartbeat"
        member = dict(group_id=self.name, member_id=str(uuid.uuid4()))
        joined = self.measure_whole(api, "that joins", member_epoch=0, rebalance_timeout_ms=TIMEOUT_MS,
                                    subscribed_topic_names=[self.name], topic_partitions=[], **member)
        epoch = joined["member_epoch"]
        owned = joined["assignment"]["topic_partitions"]
        expect("the assignment", [sorted(it["partitions"]) for it in owned], [[*self.all]])
        self.call(api, member_epoch=epoch, topic_partitions=owned, **member)
        self.measure_whole(api, "without a change", member_epoch=epoch, **member)
        self.measure("OffsetCommit", "of a KIP-848 member", generation_id_or_member_epoch=epoch,
                     topics=self.new_offsets(self.named), **member)
        self.measure_whole("ConsumerGroupDescribe", group_ids=[self.name])
        self.measure_whole(api, "that leaves", member_epoch=-1, **member)

    def empty_group(self):
        group = f"{self.name}-empty"
        self.call("OffsetCommit", group_id=group, topics=self.new_offsets(self.all))
        self.measure_whole("DescribeGroups", "without members", groups=[group])
        self.measure_whole("ListGroups", "of the whole cluster")
        self.measure("OffsetDelete", group_id=group, topics=partitions_of(self.name, self.named))
        self.measure("OffsetCommit", "of new partitions", group_id=group, topics=self.new_offsets(self.named))
        self.measure_whole("DeleteGroups", groups_names=[group])


# The order matters: `seeks` needs records, and Kafka removes the files of deleted topics in the background.
SCENARIOS = [Workload.commits, Workload.classic_group, Workload.consumer_group, Workload.empty_group,
             Workload.topic_settings, Workload.large_transaction, Workload.produce_and_fetch, Workload.seeks,
             Workload.delete_records, Workload.topic_lifetime]


def run_rounds(workload, scenario, options):
    """Yields the row, the latency and the CPU time of each measurement."""
    # The first round opens connections, fills caches and loads classes.
    scenario(workload)
    deadline = time.monotonic() + options.seconds
    for number in range(options.rounds):
        if number >= ROUNDS_MIN and time.monotonic() > deadline:
            break
        workload.costs.clear()
        scenario(workload)
        yield from ((row, *map(sum, zip(*costs))) for row, costs in workload.costs.items())


def print_table(systems, versions, columns, scenarios, options):
    workloads = {f"{column}: {system}": Workload(servers, versions, uuid.uuid4().hex[:8], *columns[column])
                 for column in columns for system, servers in systems.items()}
    results = collections.defaultdict(lambda: {key: [] for key in workloads})
    for scenario in scenarios:
        print(f"measuring {scenario.__name__}", file=sys.stderr)
        for key, workload in workloads.items():
            for row, *cost in run_rounds(workload, scenario, options):
                results[row][key].append(cost)
    print(f"\n| ms: latency / CPU time | {' | '.join(workloads)} |\n|---|{'--:|' * len(workloads)}")
    for row, by_key in results.items():
        cells = [" / ".join(f"{statistics.median(each):,.2f}" for each in zip(*costs)) for costs in by_key.values()]
        print(f"| {row} | {' | '.join(cells)} |", flush=True)


def warm_up(servers, versions, seconds):
    """Lets the JIT compiler see the requests."""
    workload = Workload(servers, versions, "warm-up", 1, [0])
    scenarios = SCENARIOS[:-1]
    for scenario in scenarios:
        deadline = time.monotonic() + seconds / len(scenarios)
        while time.monotonic() < deadline:
            scenario(workload)


def main():
    options = argument_parser(__doc__)
    options.add_argument("--rounds", type=int, default=30)
    options.add_argument("--seconds", type=float, default=3, help="ends the rounds of a cell, but not before three")
    options.add_argument("--warm-up", type=float, default=60, help="seconds for Kafka")
    options.add_argument("programs")
    options = options.parse_args()
    print(f"Kafka {version('kafka_2.13')}, {os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f} at the start")
    with (scratch_directory("kafka-requests") as directory, Processes(directory / "kafka") as theirs,
          Cluster(directory / "sequor", options.programs, brokers=1) as ours):
        systems = {"sequor": Servers(ours, ours.start_gateway(kafka=True).kafka),
                   "Kafka": Servers(theirs, start_kafka(theirs, ["kafka"], SETTINGS, f"-Xmx1G -Xms1G {JVM}".split()))}
        supported = Client(systems["sequor"], {}).call("ApiVersions", version=1)["api_keys"]
        versions = {it["api_key"]: it["max_version"] for it in supported}
        warm_up(systems["Kafka"], versions, options.warm_up)
        print_table(systems, versions, COMMIT_COLUMNS, [Workload.commits], options)
        print_table(systems, versions, COLUMNS, SCENARIOS, options)
        ours.require_no_gateway_errors()


if __name__ == "__main__":
    main()
