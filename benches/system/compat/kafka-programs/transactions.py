#!/usr/bin/env python3
"""Runs Kafka Streams, Connect and Flink, unchanged, in their exactly-once modes under faults.

    benches/system/compat/kafka-programs/transactions.py PROGRAMS [NAME...]    PROGRAMS has `sequor` (feature `gateway`)

Requires Linux, Java 17, Maven and python3-venv. Each scenario has three brokers, two gateways and ACLs. Requests are
delayed, responses are lost, and the leader, the gateways and the workers are killed and paused, in random order and
always within a transaction. Each input must have exactly one result. relay.log lists the faults and the requests.
"""
import collections, logging, shutil, struct, time

from harness import TIMEOUT_S, Failure, Processes, expect, free_addresses, poll, wait_for
from harness.kafka.install import JARS, install_jars, install_kafka, version
from harness.kafka.programs import TOOLS, rest, small_java, start_connect_worker
from harness.kafka.relayed import GATEWAYS, Sequor
from harness.kafka.transaction_relay import Relay
from harness.kafka.wire import string
from harness.processes import repeating
from pipeline import PARTITIONS, USER, Pipeline, Program, input_of
from scenarios import HERE, parse_options, run_scenarios

# `pipeline` has installed this package.
from confluent_kafka import KafkaError, KafkaException, Producer, TopicPartition

DESCRIBE_GROUPS = 15
# INVALID_PRODUCER_EPOCH and PRODUCER_FENCED.
FENCED_CODES = 47, 90


class Streams(Pipeline):
    """two instances with exactly_once_v2 repartition numbers, and sum them in a state store"""

    rules = ["read topic:input", "append topic:output", "group kafka/totals", "transaction kafka/totals-*",
             "read topic:totals-*", "append topic:totals-*", "manage topic:totals-*"]
    kinds = ["Produce", "TxnOffsetCommit", "commit"]
    workers = ["first", "second"]
    # Less than Streams' transaction timeout of 10 s, which would abort the transaction in any case.
    LATE_COMMIT_S = 7
    main_class = "StreamsTotals"

    def __init__(self, *arguments):
        super().__init__(*arguments)
        # A takeover must fit into `LATE_COMMIT_S`.
        self.processes.append("client.properties", ["session.timeout.ms=4000", "heartbeat.interval.ms=500"])
        self.processes.run(["javac", "-proc:none", "-cp", f"{JARS}/*", "-d", ".", f"{HERE}/{self.main_class}.java"])

    def start(self):
        for worker in self.workers:
            self.start_worker(worker)

    def start_worker(self, worker):
        self.processes.start(worker, small_java("-cp", f".:{JARS}/*", "-Djava.io.tmpdir=.", self.main_class,
                                                "client.properties", worker))

    def has_joined(self, worker):
        self.processes.running[worker].require_running()
        is_its_commit = lambda it: it.kind == "commit" and it.error == 0 and self.sender(it) == worker
        with self.relay.hold(is_its_commit, 5) as commit:
            return commit

    def worker_faults(self):
        return [*super().worker_faults(), (self.lose_worker_and_disk, "commit")]

    def lose_worker_and_disk(self, kind):
        """The commit arrives when the other instance has had time to restore the state without it."""
        with self.holding(self.relay.request, kind) as (request, worker):
            self.processes.kill(worker)
            request.connection.abandon()
            self.missing_results(self.LATE_COMMIT_S)
        self.wait_for_takeover()
        shutil.rmtree(f"{self.processes.directory}/{worker}")
        self.restart(worker)

    def check(self, results):
        totals = collections.Counter()
        for result in results:
            number = input_of(result)
            totals[number % 10] += number
            expect("a number and its running total", result, f"{number} {totals[number % 10]}")


class StreamsRebalance(Streams):
    """a second instance joins while the first has an open transaction, and no transaction times out"""

    def run(self):
        with repeating(self.send_next, 0.02):
            for worker in self.workers:
                self.start_worker(worker)
                wait_for(f"a commit of {worker}", lambda: self.has_joined(worker))
        expect("fenced requests", [kind for kind, code in self.relay.responses if code in FENCED_CODES], [])
        return f"{self.relay.responses['commit', 0]} commits"


class StreamsPunctuator(Streams):
    """a punctuator stalls in a transaction without offsets, and commits after another instance has got its task"""

    main_class = "StreamsPunctuator"
    # The stalled instance leaves after 10 s. The other one has the remaining time to restore the task.
    STALL_S = 35

    def run(self):
        directory = self.processes.directory
        orders = [PARTITIONS * number for number in range(11)]
        for order in orders[:-1]:
            self.send(order)
        self.producer.flush(TIMEOUT_S)
        self.start_worker("first")
        with self.output_consumer({"group.id": "totals"}) as monitor:
            position = lambda: monitor.committed([TopicPartition("input", 0)], TIMEOUT_S)[0].offset
            wait_for("the stored orders", lambda: position() == len(orders) - 1, 0.2)

        # After a restart, the task has consumed nothing, so its transactions have no offsets.
        self.processes.kill("first")
        self.processes.append("stall", [])
        self.processes.append("due", [])
        self.start_worker("first")
        wait_for("the stall", (directory / "stalled").exists)
        self.start_worker("second")
        poll(self.stored_output, self.STALL_S, 1)
        has_committed = self.faults.has_committed()
        (directory / "stalled").unlink()
        wait_for("the late commit", has_committed)

        self.send(orders[-1])
        wait_for("the last order", lambda: str(orders[-1]) in self.stored_output(), 1)
        expect("the results", sorted(map(int, self.stored_output())), orders)
        return f"{len(orders)} results"


class Connect(Pipeline):
    """two distributed workers run an exactly-once source that follows a file"""

    rules = ["append topic:output", "group kafka/connect", "transaction kafka/connect-*",
             "read topic:connect-*", "append topic:connect-*", "manage topic:connect-*"]
    kinds = ["Produce", "commit"]

    def start(self):
        self.workers = free_addresses(2)
        for worker in self.workers:
            self.start_worker(worker)
        self.wait_for_workers()
        config = {"connector.class": "FileStreamSource", "file": "input.txt", "topic": "output",
                  "exactly.once.support": "required"}
        wait_for("the creation of the source", lambda: rest(self.workers[0], "connectors/source/config", config))

    def start_worker(self, worker):
        clients = [prefix + line for prefix in ["", "producer.", "consumer.", "admin."]
                   for line in self.processes.lines("client.properties")]
        start_connect_worker(self.processes, worker, ["exactly.once.source.support=enabled", *clients])

    def has_joined(self, worker):
        self.processes.running[worker].require_running()
        # A worker that was paused is healthy before it has rejoined. If the other one died then, Connect would leave
        # the task with this worker, where it has been fenced.
        request = DESCRIBE_GROUPS, 0, struct.pack(">i", 1) + string("connect")
        group = b"".join(self.cluster.request(gateway, *request) for gateway in GATEWAYS)
        return string("Stable") in group and string(f"connect-{worker}") in group and rest(worker, "health")

    def send(self, number):
        self.processes.append("input.txt", [number])

    def check(self, results):
        offsets = wait_for("the offsets", lambda: rest(self.workers[0], "connectors/source/offsets"))["offsets"]
        size = sum(len(line) + 1 for line in results)
        expect("the source's offsets", [each["offset"] for each in offsets], [{"position": size}])


class Flink(Pipeline):
    """an exactly-once sink on two task managers recovers from checkpoints, with a new transactional id for each"""

    naming = "INCREMENTING"
    rules = ["read topic:input", "append topic:output", "group kafka/copy", "transaction kafka/copy-*"]
    kinds = ["Produce", "commit"]
    workers = ["first", "second"]
    # Flink's start scripts derive these from the size of the process.
    MEMORY_MB = {"framework.heap.size": 128, "task.heap.size": 128, "framework.off-heap.size": 64,
                 "task.off-heap.size": 0, "managed.size": 0, "network.min": 16, "network.max": 16,
                 "jvm-metaspace.size": 256, "jvm-overhead.min": 192, "jvm-overhead.max": 192}

    @staticmethod
    def producer_of(transactional_id):
        return transactional_id.rpartition("-")[0]

    def java(self, *arguments):
        jars = install_jars("flink")
        return small_java("-cp", f"{jars}/*", f"-Djava.io.tmpdir={self.processes.directory}", *arguments)

    def start(self):
        self.address, rpc = free_addresses(2)
        hosts = ["jobmanager.rpc.address", "jobmanager.bind-host", "taskmanager.host", "taskmanager.bind-host",
                 "rest.address", "rest.bind-address"]
        self.processes.append("config.yaml", [
            *(f"{key}: 127.0.0.1" for key in hosts),
            f"rest.port: {self.address.split(':')[1]}", f"jobmanager.rpc.port: {rpc.split(':')[1]}",
            *(f"taskmanager.memory.{key}: {size}m" for key, size in self.MEMORY_MB.items()),
            "taskmanager.cpu.cores: 1", "taskmanager.numberOfTaskSlots: 2", "parallelism.default: 2",
            "execution.target: remote", "execution.checkpointing.interval: 1s",
            "heartbeat.interval: 2s", "heartbeat.timeout: 15s", "restart-strategy.type: exponential-delay",
            "restart-strategy.exponential-delay.max-backoff: 2s",
        ])
        entrypoint = "org.apache.flink.runtime.entrypoint.StandaloneSessionClusterEntrypoint"
        self.processes.start("job-manager", self.java(entrypoint, "--configDir", "."))
        wait_for("the job manager", lambda: rest(self.address, "overview"))
        for worker in self.workers:
            self.start_worker(worker)
        self.job = self.processes.run(self.java(f"{HERE}/FlinkCopy.java", "client.properties", self.naming)).strip()

    def start_worker(self, worker):
        self.processes.start(worker, self.java("org.apache.flink.runtime.taskexecutor.TaskManagerRunner",
                                               "--configDir", ".", f"-Dtaskmanager.resource-id={worker}"))

    def has_joined(self, worker):
        self.processes.running[worker].require_running()
        return self.is_registered(worker)

    def is_registered(self, worker):
        return any(each["id"] == worker for each in rest(self.address, "taskmanagers")["taskmanagers"])

    def after_pause(self, worker):
        """Replaces the task manager, because Flink can shut it down when its producer reports that it is fenced."""
        process = self.processes.running[worker]
        wait_for(f"{worker} to rejoin or exit", lambda: process.poll() is not None or self.is_registered(worker))
        self.processes.kill(worker)
        wait_for(f"the removal of {worker}", lambda: not self.is_registered(worker))
        self.restart(worker)

    def worker_faults(self):
        return [*super().worker_faults(), (self.faults.lose_response, "InitProducerId"),
                (self.delay_until_commit, "InitProducerId")]

    def delay_until_commit(self, kind):
        """Delivers a request after the checkpoint of its transaction, when Flink can no longer repeat the records."""
        def has_hit_a_commit():
            with self.relay.request(kind) as old:
                old.connection.abandon()
                is_commit = lambda it: it.kind == "commit" and it.transactional_id == old.transactional_id
                with self.relay.hold(is_commit, 20) as commit:
                    old.release()
                    old.wait_for_response()
                    return commit

        # Flink does not commit an empty transaction.
        wait_for(f"a commit after a delayed {kind}", has_hit_a_commit)

    def check(self, _results):
        recoveries = rest(self.address, f"jobs/{self.job}/checkpoints")["counts"]["restored"]
        stopped = sum(count for fault, count in self.faults.injected.items() if "worker" in fault)
        expect(f"{recoveries} recoveries from a checkpoint for {stopped} stopped workers", recoveries >= stopped, True)


class FlinkPooling(Flink):
    """the same with a pool of transactional ids, whose open transactions Flink lists when it recovers"""

    naming = "POOLING"
    rules = [*Flink.rules, "read topic:output"]


class Tool(Program):
    """kafka-transactions: list, describe, describe-producers, find-hanging and forceTerminateTransaction"""

    rules = ["read topic:output", "transaction kafka/test-*"]

    def table(self, arguments):
        command = small_java(f"{TOOLS}.TransactionsCommand", "--bootstrap-server", self.cluster.bootstrap,
                             "--command-config", "client.properties", *arguments.split())
        rows = [[cell.strip() for cell in line.split("\t")] for line in self.processes.run(command).splitlines()]
        return [dict(zip(rows[0], row)) for row in rows[1:]]

    def states(self, arguments=""):
        return sorted((row["TransactionalId"], row["TransactionState"]) for row in self.table(f"list {arguments}"))

    def open_producers(self, partition):
        rows = self.table(f"describe-producers --topic output --partition {partition}")
        return [(row["ProducerId"], row["ProducerEpoch"]) for row in rows
                if row["CurrentTransactionStartOffset"] != "None"]

    def begin(self, name, partitions):
        producer = Producer(self.operator | {"transactional.id": name, "transaction.timeout.ms": 600_000})
        producer.init_transactions(TIMEOUT_S)
        producer.begin_transaction()
        for partition in partitions:
            producer.produce("output", name, partition=partition)
        expect("unacknowledged records", producer.flush(TIMEOUT_S), 0)
        return producer

    def run(self):
        self.begin("test-aborted", [0]).abort_transaction(TIMEOUT_S)
        self.begin("test-committed", [0]).commit_transaction(TIMEOUT_S)
        self.begin("test-empty", [])
        before_ms = 1000 * time.time()
        producer = self.begin("test-open", [0, 1])
        after_ms = 1000 * time.time()
        # librdkafka starts a new epoch after an abort.
        expect("list", self.states(), [("test-aborted", "Empty"), ("test-committed", "CompleteCommit"),
                                       ("test-empty", "Empty"), ("test-open", "Ongoing")])
        [described] = self.table("describe --transactional-id test-open")
        expect("the state", described["TransactionState"], "Ongoing")
        expect("the timeout", described["TransactionTimeoutMs"], "600000")
        expect("the partitions", sorted(described["TopicPartitions"].split(",")), ["output-0", "output-1"])
        started_ms = int(described["CurrentTransactionStartTimeMs"])
        expect(f"{started_ms} is about {after_ms}", before_ms - 1000 <= started_ms <= after_ms + 1000, True)
        expect("producers of partition 0", self.open_producers(0),
               [(described["ProducerId"], described["ProducerEpoch"])])
        expect("producers of partition 2", self.open_producers(2), [])
        # With this timeout, the tool examines each open transaction.
        expect("find-hanging", self.table("find-hanging --topic output --max-transaction-timeout 0"), [])
        self.table("forceTerminateTransaction --transactionalId test-open")
        expect("producers after the termination", self.open_producers(0), [])
        try:
            producer.commit_transaction(TIMEOUT_S)
        except KafkaException as error:
            expect("the error of the commit", error.args[0].code(), KafkaError._FENCED)
        else:
            raise Failure("a terminated transaction was committed")
        expect("the output", self.stored_output(), ["test-committed"])


SCENARIOS = {"tool": Tool, "streams": Streams, "streams-rebalance": StreamsRebalance,
             "streams-punctuator": StreamsPunctuator, "connect": Connect, "flink": Flink, "flink-pooling": FlinkPooling}


def run(program, directory, programs):
    relay = Relay(program.producer_of)
    with Processes(directory) as processes, Sequor(directory, programs, relay.listen, [USER]) as cluster:
        logging.basicConfig(filename=f"{directory}/relay.log", level=logging.DEBUG, force=True,
                            format="%(asctime)s %(name)s %(message)s")
        summary = program(processes, cluster, relay).run()
        cluster.require_no_gateway_errors()
    return summary


def main():
    options = parse_options(__doc__, SCENARIOS)
    install_kafka()
    print(f"Kafka {version('kafka-tools')}, Flink {version('flink-clients', install_jars('flink'))}\n")
    run_scenarios(options, SCENARIOS, run)


if __name__ == "__main__":
    main()
