#!/usr/bin/env python3
"""Runs a consume-transform-produce loop with each of seven Kafka clients under faults, and checks each result.

    benches/system/compat/kafka-transactions/run.py PROGRAMS [CLIENT...]     PROGRAMS has `sequor` (feature `gateway`)

Two workers share four partitions, and abort three in ten transactions. They reach two gateways and three brokers
through a relay, and have only the ACL rules that docs/kafka.md lists. Each round has these faults, in random order:

| fault | what happens |
|---|---|
| `delay_request` | a Produce, a TxnOffsetCommit, a commit and an abort each arrive during a later transaction |
| `delay_aborted_batch` | so does a Produce whose transaction is aborted without waiting for it |
| `delay_request_briefly` | the first three arrive just before the first batch of the next transaction |
| `lose_response` | each of those four requests succeeds, but its response is lost |
| `kill_leader`, `pause_leader` | with a request in flight, until another broker leads |
| `kill_gateway`, `pause_gateway` | with a request in flight, until the producer uses the other one, or for 20 s |
| `kill_worker` | with a request in flight. The worker restarts at once |
| `pause_worker` | before its offsets and before its commit arrive, until the other worker has taken over |

Fails unless each input has exactly one result, in order, and each transaction has all its results or none, as its
worker was told. Also fails if a fault cannot be injected, or if the workers do not recover from it. A worker that is
stuck is restarted, which is a failure unless its client is one of `STUCK_ON_KAFKA`.

With `--kafka`, the clients of transaction protocol v1 are expected to fail: Kafka accepts their delayed requests.
Stuck workers are only counted there, because a healthy one may wait a minute for the transaction of a paused one.
"""
import collections, contextlib, logging, random, sys, threading, time

from harness import TIMEOUT_S, Failure, argument_parser, paused, require, scratch_directory, wait_for
from harness.drivers import KAFKA_CLIENTS
from harness.kafka.consumers import read_to_end
from harness.kafka.install import install_confluent_kafka
from harness.kafka.relayed import OPERATOR, Kafka, Sequor
from harness.kafka.transaction_faults import KINDS, Faults
from harness.kafka.transaction_relay import Relay
from harness.processes import repeating
from workers import Worker

install_confluent_kafka()
from confluent_kafka import Consumer, Producer, TopicPartition

CLIENTS = ["java", "franz-go", "librdkafka", "sarama", "kafka-python", "aiokafka", "kafkajs"]
# These clients can block beyond their timeouts after the loss of a server, also on three nodes of Kafka.
STUCK_ON_KAFKA = ["librdkafka", "kafka-python"]
# The counts are coprime, so that both workers write to each partition of the results.
INPUT_PARTITIONS = 4
RESULT_PARTITIONS = 3
INPUT_INTERVAL_S = 0.2


class Topics:
    """Writes the inputs of one client and reads its results, with librdkafka."""

    def __init__(self, cluster, name):
        self.name = name
        self.inputs = 0
        self.settings = cluster.operator_settings()
        self.settings |= {"reconnect.backoff.max.ms": 500, "logger": logging.getLogger("librdkafka")}
        cluster.create_topic(name, INPUT_PARTITIONS)
        cluster.create_topic(f"{name}-results", RESULT_PARTITIONS)

    @contextlib.contextmanager
    def writing_inputs(self):
        producer = Producer(self.settings | {"enable.idempotence": True})

        def write():
            for partition in range(INPUT_PARTITIONS):
                producer.produce(self.name, str(self.inputs), partition=partition)
                self.inputs += 1
            producer.poll(0)

        with repeating(write, INPUT_INTERVAL_S):
            yield
        require(producer.flush(TIMEOUT_S) == 0, "the inputs were not acknowledged")

    def consumer(self):
        settings = {"group.id": self.name, "enable.auto.commit": False, "enable.partition.eof": True}
        return contextlib.closing(Consumer(self.settings | settings))

    def wait_until_consumed(self):
        partitions = [TopicPartition(self.name, index) for index in range(INPUT_PARTITIONS)]
        with self.consumer() as consumer:
            consumed = lambda: sum(it.offset for it in consumer.committed(partitions, TIMEOUT_S))
            wait_for("the offsets of the last inputs", lambda: consumed() == self.inputs)

    def results(self):
        """Yields the input and the attempt of each committed result."""
        with self.consumer() as consumer:
            consumer.assign([TopicPartition(f"{self.name}-results", index, 0) for index in range(RESULT_PARTITIONS)])
            for record in read_to_end(consumer, RESULT_PARTITIONS):
                yield tuple(map(int, record.value().split()))


class WorkerFaults(Faults):
    def __init__(self, cluster, relay, workers):
        super().__init__(cluster, relay)
        self.workers = {worker.name: worker for worker in workers}

    def one_round(self, options):
        faults = self.of_network([*KINDS, "abort"]) + [(self.kill_worker, random.choice(KINDS))]
        if not options.quick:
            faults += [(self.delay_request_briefly, kind) for kind in KINDS]
            faults += [(self.delay_aborted_batch, "Produce")]
            faults += [(self.pause_worker, kind) for kind in ("TxnOffsetCommit", "commit")]
            faults += self.of_gateways(KINDS) if options.kafka else self.of_servers(KINDS)
        elif not options.kafka:
            faults += [(self.kill_leader, "commit")]
        if options.only:
            return [(getattr(self, name), kind) for name, kind in (each.split(":") for each in options.only)]
        return faults

    def on_late_delivery(self, old, later):
        super().on_late_delivery(old, later)
        if old.kind == "TxnOffsetCommit":
            # Stale offsets do harm only if a consumer reads them before the next commit.
            self.workers[later.client_id].kill_after_transaction = True

    def delay_aborted_batch(self, kind):
        is_doomed = lambda it: (it.kind == kind and it.error is None
                                and self.workers[it.client_id].attempts[-1].plan == "abort-early")
        is_held = threading.Event()
        for worker in self.workers.values():
            worker.early_abort = is_held
        with self.relay.expect("a batch before an early abort", is_doomed) as request:
            for worker in self.workers.values():
                worker.early_abort = None
            is_held.set()
            self.deliver_late(request)

    def kill_worker(self, kind):
        self.workers[self.in_flight(kind).client_id].process.kill()

    def pause_worker(self, kind):
        with self.relay.request(kind) as request:
            worker = self.workers[request.client_id]
            successor, = set(self.workers.values()) - {worker}
            first = worker.attempts[-1].inputs[0]
            has_taken_over = lambda: any(value >= first and (value - first) % INPUT_PARTITIONS == 0
                                         for it in successor.attempts if it.outcome == "committed"
                                         for value in it.inputs)
            worker.is_paused = True
            with paused(worker.process):
                wait_for(f"{successor.name} to take over", has_taken_over)
            worker.is_paused = False
        request.wait_for_response()


def anomalies(inputs, attempts, results):
    """Returns a description of each kind of anomaly that occurs."""
    counts = collections.Counter(value for value, _ in results)
    written = collections.defaultdict(list)
    # The inputs that share both their partitions.
    streams = collections.defaultdict(list)
    for value, attempt in results:
        written[attempt].append(value)
    for value in counts:
        streams[value % INPUT_PARTITIONS, value % RESULT_PARTITIONS].append(value)
    visible = [it for it in attempts if written[it.number]]
    found = {
        "inputs without a result": [value for value in range(inputs) if not counts[value]],
        "inputs with several results": [value for value, count in counts.items() if count > 1],
        "results out of order": [b for each in streams.values() for a, b in zip(each, each[1:]) if b < a],
        "torn transactions": [it.number for it in visible if sorted(written[it.number]) != sorted(it.inputs)],
        "visible aborts": [it.number for it in visible if it.plan != "commit" or it.outcome == "aborted"],
        "lost commits": [it.number for it in attempts if it.outcome == "committed" and not written[it.number]],
    }
    return [f"{len(cases)} {name} (first: {min(cases)})" for name, cases in found.items() if cases]


def run_client(cluster, relay, name, options):
    """Returns the client's row of the report."""
    start = time.monotonic()
    if not options.kafka:
        cluster.grant(OPERATOR, "append topic:*", "read topic:*", f"append producer:kafka/{OPERATOR}/*",
                      "group kafka/*")
        cluster.grant(name, f"read topic:{name}", f"append topic:{name}-results", f"group kafka/{name}",
                      f"transaction kafka/{name}-*", f"append producer:kafka/{name}/*")
    topics = Topics(cluster, name)
    environment = {"NAME": name, "PASSWORD": cluster.passwords[name], "KAFKA_BROKERS": cluster.bootstrap,
                   "PARTITIONS": str(RESULT_PARTITIONS)}
    workers = [Worker(f"{name}-{number}", environment, cluster.directory) for number in (1, 2)]
    faults = WorkerFaults(cluster, relay, workers)
    attempts = lambda: [attempt for worker in workers for attempt in worker.attempts]
    try:
        with workers[0], workers[1]:
            with topics.writing_inputs():
                wait_for("a commit of each worker",
                         lambda: all(any(it.outcome == "committed" for it in each.attempts) for each in workers))
                for _ in range(options.rounds):
                    faults.inject(faults.one_round(options))
            topics.wait_until_consumed()
        problems = anomalies(topics.inputs, attempts(), list(topics.results()))
    except Failure as error:
        problems = [str(error)]
    times_stuck = sum(worker.times_stuck for worker in workers)
    if times_stuck and not options.kafka and name not in STUCK_ON_KAFKA:
        problems.append("a worker was stuck")
    outcomes = collections.Counter(attempt.outcome for attempt in attempts())
    return {
        "result": "; ".join(problems) or "ok",
        "inputs": topics.inputs,
        **{outcome: outcomes[outcome] for outcome in ("committed", "aborted", "unknown")},
        "faults": faults.injected.total(),
        "workers exited": sum(worker.exits for worker in workers),
        "workers stuck": times_stuck,
        "codes of delayed requests": ", ".join(sorted(f"{kind} {code}" for kind, code in faults.delayed)),
        "seconds": round(time.monotonic() - start),
    }


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="no pauses or gateway faults; by default only librdkafka")
    parser.add_argument("--kafka", action="store_true", help="use three nodes of Kafka, with the faults of gateways")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--only", action="append", metavar="FAULT:REQUEST", help="such as delay_request:abort")
    parser.add_argument("--keep-logs", action="store_true", help="history.log has each fault, request and transaction")
    parser.add_argument("programs")
    parser.add_argument("clients", nargs="*", help=", ".join(CLIENTS))
    options = parser.parse_args()
    names = options.clients or (["librdkafka"] if options.quick else CLIENTS)
    versions = {name: KAFKA_CLIENTS.install(name) for name in names}
    relay = Relay()
    passed = True
    with (scratch_directory("kafka-transactions", options.keep_logs) as directory,
          Kafka(directory, relay.listen, names) if options.kafka
          else Sequor(directory, options.programs, relay.listen, names) as cluster):
        logging.basicConfig(filename=directory / "history.log", level="DEBUG",
                            format="%(asctime)s %(name)s %(message)s")
        for name in names:
            row = {"client": versions[name]} | run_client(cluster, relay, name, options)
            if name == names[0]:
                print("| " + " | ".join(row) + " |\n" + "|---" * len(row) + "|")
            print("| " + " | ".join(map(str, row.values())) + " |", flush=True)
            passed &= row["result"] == "ok"
        if not passed:
            sys.exit("some clients failed")


if __name__ == "__main__":
    main()
