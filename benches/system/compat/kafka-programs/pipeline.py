"""Gives numbers to a program with two workers, injects faults, and checks that each number has exactly one result."""
import collections, contextlib, itertools, os, pathlib

from harness import TIMEOUT_S, expect, paused, poll, wait_for
from harness.kafka.consumers import read_to_end
from harness.kafka.install import install_confluent_kafka
from harness.kafka.relayed import OPERATOR
from harness.kafka.transaction_faults import Faults
from harness.processes import repeating

install_confluent_kafka()
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

USER = "shop"
PARTITIONS = 4
INPUT_INTERVAL_S = 0.1


class Program:
    """A program that logs in as `USER`, with the ACL rules `rules` and the settings in client.properties."""

    @staticmethod
    def producer_of(transactional_id):
        return transactional_id

    def __init__(self, processes, cluster, relay):
        self.processes = processes
        self.cluster = cluster
        self.relay = relay
        cluster.grant(USER, f"append producer:kafka/{USER}/*", *self.rules)
        cluster.grant(OPERATOR, "read topic:*", "append topic:*", f"append producer:kafka/{OPERATOR}/*",
                      "group kafka/*", "transaction kafka/test-*")
        for topic in "input", "output":
            cluster.create_topic(topic, PARTITIONS)
        self.operator = cluster.operator_settings() | {"log_level": 0, "reconnect.backoff.max.ms": 1000}
        processes.append("client.properties", [
            f"bootstrap.servers={cluster.bootstrap}", "security.protocol=SASL_PLAINTEXT", "sasl.mechanism=PLAIN",
            "sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required "
            f'username="{USER}" password="{cluster.passwords[USER]}";',
        ])

    def output_consumer(self, settings):
        consumer = Consumer(self.operator | {"group.id": "test", "enable.auto.commit": False} | settings)
        consumer.assign([TopicPartition("output", each, OFFSET_BEGINNING) for each in range(PARTITIONS)])
        return contextlib.closing(consumer)

    def stored_output(self):
        """Returns the values of `output`, in order within each partition."""
        with self.output_consumer({"enable.partition.eof": True}) as consumer:
            return [record.value().decode() for record in read_to_end(consumer, PARTITIONS)]


def input_of(result):
    return int(result.split()[0])


class Pipeline(Program):
    """A program that writes a record to `output` for each input. The value starts with the input's number.

    A subclass has `workers`, the `kinds` of requests that they send, `start`, `start_worker`, `has_joined` and `check`.
    """

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.faults = Faults(self.cluster, self.relay)
        self.producer = Producer(self.operator | {"enable.idempotence": True})
        self.sent = 0
        self.received = []

    def run(self):
        with self.output_consumer({}) as consumer, repeating(lambda: self.receive(consumer), INPUT_INTERVAL_S):
            with repeating(self.send_next, INPUT_INTERVAL_S):
                self.start()
                self.wait_for_workers()
                self.wait_for_results()
                self.faults.inject(self.faults.of_network(self.kinds) + self.faults.of_servers(self.kinds)
                                   + self.worker_faults())
                self.wait_for_workers()
            self.wait_for_results()
            stored = self.stored_output()
        counts = collections.Counter(map(input_of, stored))
        expect("inputs with several results", sorted(number for number, count in counts.items() if count > 1), [])
        expect("inputs with a result", sorted(counts), list(range(self.sent)))
        expect("the results that were read during the faults", sorted(self.received), sorted(stored))
        self.check(stored)
        commits = self.relay.responses["commit", 0]
        return f"{self.sent} results, {commits} commits, {self.faults.injected.total()} faults"

    def send(self, number):
        self.producer.produce("input", str(number), partition=number % PARTITIONS)
        self.producer.poll(0)

    def send_next(self):
        self.send(self.sent)
        self.sent += 1

    def receive(self, consumer):
        self.received += [record.value().decode() for record in consumer.consume(1000, 0) if not record.error()]

    def missing_results(self, timeout_s):
        """Waits for the results of all inputs so far. Returns the inputs that have none."""
        inputs = set(range(self.sent))
        missing = lambda: sorted(inputs.difference(map(input_of, self.received)))
        poll(lambda: not missing(), timeout_s)
        return missing()

    def wait_for_results(self):
        expect("inputs without a result", self.missing_results(TIMEOUT_S), [])

    def wait_for_takeover(self):
        """Waits for the results of inputs that a stopped worker cannot have seen."""
        before = self.sent
        wait_for("an input in each partition", lambda: self.sent > before + PARTITIONS)
        self.wait_for_results()

    def wait_for_workers(self):
        for worker in self.workers:
            wait_for(f"the worker {worker}", lambda: self.has_joined(worker))

    def sender(self, request):
        """Returns the worker that owns the socket from which a request came, or None if it has closed the socket."""
        with contextlib.suppress(OSError):
            downstream = request.connection.downstream
            ports = [f"{address[1]:04X}" for address in (downstream.getpeername(), downstream.getsockname())]
            rows = [line.split() for table in pathlib.Path("/proc/net").glob("tcp*")
                    for line in table.read_text().splitlines()]
            sockets = {f"socket:[{row[9]}]" for row in rows if [row[1][-4:], row[2][-4:]] == ports}
            for worker in self.workers:
                for descriptor in pathlib.Path(f"/proc/{self.processes.running[worker].pid}/fd").iterdir():
                    with contextlib.suppress(FileNotFoundError):
                        if os.readlink(descriptor) in sockets:
                            return worker

    def worker_faults(self):
        return [*itertools.product([self.kill_worker, self.pause_worker], self.kinds),
                (self.kill_worker_before_response, "commit")]

    @contextlib.contextmanager
    def holding(self, hold, kind):
        """Holds a request or a response of a worker. Yields the request and the worker."""
        worker = None
        while not worker:
            with hold(kind) as request:
                if worker := self.sender(request):
                    yield request, worker

    def restart(self, worker):
        self.start_worker(worker)
        self.wait_for_workers()

    def kill_worker(self, kind):
        """Kills a worker. Its last request arrives after the other worker has taken over."""
        with self.holding(self.relay.request, kind) as (request, worker):
            self.processes.kill(worker)
            request.connection.abandon()
            self.wait_for_takeover()
        request.wait_for_response()
        self.restart(worker)

    def kill_worker_before_response(self, kind):
        with self.holding(self.relay.response, kind) as (_, worker):
            self.processes.kill(worker)
        self.wait_for_takeover()
        self.restart(worker)

    def pause_worker(self, kind):
        """Pauses a worker and its last request until the other worker has taken over."""
        with self.holding(self.relay.request, kind) as (request, worker), paused(self.processes.running[worker]):
            self.wait_for_takeover()
        request.wait_for_response()
        self.after_pause(worker)

    def after_pause(self, _worker):
        self.wait_for_workers()
