#!/usr/bin/env python3
"""Runs Kafka's client libraries against three brokers and two gateways under faults, and prints the result of each.

    benches/system/compat/kafka-clients/run.py PROGRAMS [NAME...]        PROGRAMS has `sequor` (feature `gateway`)

Each subdirectory is one client, with two scripts. Both run in a persistent per-client directory, and find their sources
in $SOURCE. `start.*` connects to $KAFKA_BROKERS, and uses $NAME as its client id, its topic, its group and its user.
It logs in with SASL PLAIN and $PASSWORD. The user has only the ACL rules that docs/kafka.md lists.

- `install.sh` installs the client there, and prints its name and version. `java-old`, `librdkafka-old` and
  `kafka-python-old` differ in $OLD_RELEASE. The last two need `python3.11`.
- `start.* produce` sends each number N of an input line as a record to the partition N modulo $PARTITIONS, with
  acks=all and $COMPRESSION. It prints a line of those that were not acknowledged, and is given them again.
- `start.* consume` prints the value of each record. `java-kip848` and `librdkafka-kip848` differ in $GROUP_PROTOCOL.
- `start.* observe` also prints each rebalance callback, for `reconnects.py`. Only Java and librdkafka have it.
- `start.* transform` is a worker of `../kafka-transactions`.

Each topic has six partitions, and each group has three members. rskafka has no groups, so one consumer reads all.
All clients run concurrently, and write a quarter of their records in each of the first four rounds. They reach the
gateways through relays, which lose two Produce responses of each client in each of these rounds.

| round | fault |
|---|---|
| `refused` | the first request of each producer gets a retriable error, and the response to its retry is lost |
| `leader` | the leader of the brokers is killed just after each producer has sent a batch |
| `gateway-1`, `gateway-2` | this gateway is killed after it has stored batches, whose responses are lost |
| `expired` | the producers are deleted, and both gateways restart three days later, by `faketime` |

Fails if a record is lost or reordered within a partition, as stored or as consumed, if an idempotent producer
duplicates one, if a fault misses a client, or if a producer does not use its codec. Also fails if the members of a
group do not share the partitions evenly, or if it rebalances while nothing fails.
"""
import collections, concurrent.futures, contextlib, random, struct, sys, threading, time

from harness import argument_parser, poll, scratch_directory, spawn, wait_for
from harness.drivers import KAFKA_CLIENTS
from harness.kafka.relayed import GATEWAYS, Sequor
from harness.kafka.wire import Reader, frames, send, shut_down, start_relay
from harness.processes import exit_if_static

ROUNDS = ["refused", "leader", *GATEWAYS]
KIP_848 = ["java-kip848", "librdkafka-kip848"]
# The newest releases at the end of January 2023.
OLD_RELEASES = {"java-old": "3.3.2", "librdkafka-old": "2.0.2", "kafka-python-old": "2.0.2"}
NOT_IDEMPOTENT = {"kafka-go", "kafka-python-old", "rskafka"}
WITHOUT_GROUPS = {"rskafka"}
COMPRESSION = {
    "franz-go": "snappy", "java": "zstd", "java-old": "snappy", "kafka-go": "lz4", "kafka-python-old": "gzip",
    "kafkajs": "gzip", "librdkafka": "zstd", "librdkafka-old": "lz4", "sarama": "zstd",
}
PARTITIONS = 6
MEMBERS = 3
# Few enough that a line fills several batches for each partition, which are then in flight together.
LINES_PER_ROUND = 10
# A killed server restarts when all producers have failed over, or after this time: a client may know no other gateway.
DOWNTIME_MAX_S = 10
RECOVERY_MAX_S = 120

PRODUCE, FIND_COORDINATOR, JOIN_GROUP, HEARTBEAT, CONSUMER_GROUP_HEARTBEAT = 0, 10, 11, 12, 68
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
NOT_ENOUGH_REPLICAS, INVALID_REQUIRED_ACKS, UNKNOWN_PRODUCER_ID = 19, 21, 59


class ProduceReader(Reader):
    """Reads a Produce request or response for one topic. Version 9 brought compact lengths and tagged fields."""

    def __init__(self, frame, start, version):
        super().__init__(frame, start, flexible=version >= 9)
        self.version = version

    def partitions(self):
        """Yields after the index of each partition."""
        assert self.length(4) == 1, "expected one topic"
        # From version 13 on, the topic's id replaces its name.
        self.read(16 if self.version >= 13 else self.length(2))
        for _ in range(self.length(4)):
            yield self.read(4)
            self.skip_tagged_fields()

    def codecs(self):
        """Returns the codecs in the attributes of a request's batches. Starts after the timeout."""
        return {CODECS[self.read(self.length(4))[22] & 7] for _ in self.partitions()}

    def error_codes(self):
        """Yields the position and the value of each error code of a response. Starts after the correlation id."""
        self.skip_tagged_fields()
        for _ in self.partitions():
            yield self.tell(), int.from_bytes(self.read(2), "big", signed=True)
            # The offsets and the timestamp follow, and from version 8 on the errors of records and a message.
            self.read(24 if self.version >= 5 else 16)
            if self.version >= 8:
                assert self.length(4) == 0, "expected no invalid records"
                self.read(self.length(2))


class Relay:
    """Listens at a gateway's advertised address. Observes the requests of each client, and injects faults."""

    def __init__(self, gateway, clients):
        self.gateway = gateway
        self.clients = {it.name: it for it in clients}

    def on_connection(self, client, gateway):
        produces = {}
        spawn(self.forward, client, gateway, self.on_request, produces)
        spawn(self.forward, gateway, client, self.on_response, produces)

    def forward(self, source, target, inspect, produces):
        with contextlib.suppress(OSError):
            for frame in frames(source):
                inspect(frame, produces)
                send(target, frame)
        shut_down(source, target)

    def on_request(self, frame, produces):
        api, version, correlation_id, length = struct.unpack_from(">hhih", frame)
        body = 10 + length
        if not (client := self.clients.get(frame[10:body].decode())):
            return
        if api == PRODUCE:
            # From version 9 on, the header has tagged fields, and lengths are compact.
            expected = b"\0\0\xff\xff" if version >= 9 else b"\xff" * 4
            assert frame[body:body + 4] == expected, "expected no transactional id, and acks=all"
            client.codecs |= ProduceReader(frame, body + 8, version).codecs()
            if refuse := client.leader is None:
                # The gateway rejects this value of `acks`, and `on_response` replaces the error code.
                struct.pack_into(">h", frame, body + 2, 2)
            client.leader, produces[correlation_id] = self.gateway, (client, refuse, version)
            client.pause_at("request")
        elif api in (FIND_COORDINATOR, JOIN_GROUP):
            client.heartbeats.clear()
            client.joins += api == JOIN_GROUP
        elif api == (CONSUMER_GROUP_HEARTBEAT if client.name in KIP_848 else HEARTBEAT):
            client.heartbeats[threading.current_thread()] += 1
            client.coordinator = self.gateway
            if api == CONSUMER_GROUP_HEARTBEAT:
                # The member epoch follows the header's tagged fields, the group id and the member id.
                member_id = body + 1 + frame[body + 1]
                epoch, = struct.unpack_from(">i", frame, member_id + frame[member_id])
                member = bytes(frame[member_id:member_id + frame[member_id]])
                client.joins += epoch != client.epochs.get(member)
                client.epochs[member] = epoch

    def on_response(self, frame, produces):
        # The response to a login after SaslHandshake 0 is empty.
        if not frame or not (request := produces.pop(struct.unpack_from(">i", frame)[0], None)):
            return
        client, refuse, version = request
        errors = {position: code for position, code in ProduceReader(frame, 4, version).error_codes() if code}
        if refuse and INVALID_REQUIRED_ACKS in errors.values():
            for position in errors:
                struct.pack_into(">h", frame, position, NOT_ENOUGH_REPLICAS)
            client.faults["refused batch"] += 1
            client.lose_response = True
        elif errors:
            client.errors.update(errors.values())
            if UNKNOWN_PRODUCER_ID in errors.values():
                # A slow response: the retry of the refused batch is then in flight when the client reacts to this.
                time.sleep(0.3)
        elif client.killed == self.gateway and client.pause_at("response"):
            client.faults["killed gateway"] += 1
            raise ConnectionAbortedError
        elif client.lose_response:
            client.lose_response = False
            client.faults["lost response"] += 1
            raise ConnectionAbortedError


class Cluster(Sequor):
    def add_client(self, name):
        """Gives a client its ACL rules and its topic."""
        rules = [f"append topic:{name}", f"read topic:{name}"]
        rules += [] if name in NOT_IDEMPOTENT else [f"append producer:kafka/{name}/*"]
        rules += [] if name in WITHOUT_GROUPS else [f"group kafka/{name}"]
        self.grant(name, *rules)
        self.create_topic(name, PARTITIONS)

    def stored(self, topic):
        """Returns the values in each partition."""
        tail = lambda index: self.sequor("tail", "--topic", f"{topic}#{index}", "--from", "start")
        return [list(map(int, tail(index).split())) for index in range(PARTITIONS)]

    def expire_producers(self):
        for producer in self.rows("producer", "list"):
            if producer["name"].startswith("kafka/"):
                self.sequor("producer", "retire", producer["name"], "--delete", "--yes")
        # `faketime` itself would stay the parent of a gateway, and get its signals.
        library = self.run(["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"]).strip()
        for name in GATEWAYS:
            command, _ = self.commands[name]
            command[:0] = ["env", f"LD_PRELOAD={library}", "FAKETIME=+3d", "DONT_FAKE_MONOTONIC=1"]
        self.restart(*GATEWAYS)
        wait_for("the gateways", self.is_ready)


class Client:
    """The producer and the consumers of one library, and what happened to them."""

    def __init__(self, name):
        self.name = name
        self.installation = name.removesuffix("-kip848")
        self.compression = COMPRESSION.get(name, "none")
        self.processes = []
        self.failure = None
        self.acknowledged = 0
        self.retries = 0
        # For each consumer, the values that it has printed.
        self.consumed = []
        self.produce_waits = []
        self.consume_waits = []
        # The relays use the rest. `leader` and `coordinator` are the gateways that this client used last.
        self.leader = self.coordinator = self.killed = self.breakpoint = None
        self.epochs = {}
        self.codecs = set()
        self.joins, self.lose_response, self.paused = 0, False, False
        # The heartbeats since the last join, by the thread that relays their connection.
        self.heartbeats = collections.Counter()
        self.faults, self.errors, self.resumed = collections.Counter(), collections.Counter(), threading.Event()
        self.version = KAFKA_CLIENTS.install(self.installation, OLD_RELEASE=OLD_RELEASES.get(name, ""))
        self.version += ", KIP-848" if name in KIP_848 else ""

    def start(self, cluster, role):
        environment = {
            "NAME": self.name,
            "PASSWORD": cluster.passwords[self.name],
            "KAFKA_BROKERS": cluster.bootstrap,
            "PARTITIONS": str(PARTITIONS),
            "COMPRESSION": self.compression,
            "GROUP_PROTOCOL": "consumer" if self.name in KIP_848 else "classic",
        }
        log = cluster.directory / f"{self.name}-{role}-{len(self.processes)}.log"
        self.processes.append(KAFKA_CLIENTS.start(self.installation, [role], environment, log))
        if role == "consume":
            self.consumed.append([])
            spawn(self.consumed[-1].extend, map(int, self.processes[-1].stdout))

    def fail(self, reason):
        self.failure = self.failure or reason
        for process in self.processes:
            process.stop()

    def wait_until(self, condition, otherwise):
        exited = lambda: any(process.poll() is not None for process in self.processes)
        if not poll(lambda: condition() or exited(), RECOVERY_MAX_S, 0.05) or exited():
            self.fail("the producer or a consumer exited" if exited() else otherwise)

    def pause_at(self, place):
        """Holds the caller back if the breakpoint is at this place, and returns whether it did."""
        if hit := self.breakpoint == place:
            self.paused = True
            self.resumed.wait()
        return hit

    def produce(self, end):
        producer, start = self.processes[0], time.monotonic()
        watchdog = threading.Timer(RECOVERY_MAX_S, self.fail, [f"record {self.acknowledged} was not acknowledged"])
        watchdog.start()
        # Some clients compress only if that makes a batch smaller, which the leading zeros ensure.
        values = [f"{value:08}" for value in range(self.acknowledged, end)]
        try:
            while values:
                print(" ".join(values), file=producer.stdin, flush=True)
                values = sorted(next(producer.stdout).split())
                self.retries += bool(values)
            self.acknowledged = max(self.acknowledged, end)
        except (BrokenPipeError, StopIteration):
            self.fail("the producer exited")
        watchdog.cancel()
        self.produce_waits.append(time.monotonic() - start)

    def shares(self):
        """Returns, for each consumer, which of the last records of the partitions it has received."""
        last = set(range(self.acknowledged - PARTITIONS, self.acknowledged))
        return [last.intersection(values) for values in self.consumed]

    def catch_up(self):
        start = time.monotonic()
        self.wait_until(lambda: len(set().union(*self.shares())) == PARTITIONS, "a partition is not consumed")
        self.consume_waits.append(time.monotonic() - start)

    def is_balanced(self):
        """Writes a record to each partition, and returns whether each consumer gets an equal share of them."""
        self.produce(self.acknowledged + PARTITIONS)
        self.catch_up()
        return all(len(share) == PARTITIONS // len(self.consumed) for share in self.shares())

    def wait_until_balanced(self):
        self.wait_until(lambda: self.is_balanced() or time.sleep(0.3), "the members do not share the partitions")

    def one_round(self, records):
        lossy = random.sample(range(1, LINES_PER_ROUND), 2)
        for line in range(LINES_PER_ROUND):
            self.lose_response |= line in lossy
            self.produce(self.acknowledged + records // LINES_PER_ROUND)
            # A producer that does not use the gateway that is to be killed waits here.
            self.pause_at("response")
        self.catch_up()

    def wait_until_group_is_stable(self):
        self.heartbeats.clear()
        # Further heartbeats of a member show that its first was accepted, and that it has its assignment.
        is_stable = lambda: sum(count >= 4 for count in list(self.heartbeats.values())) >= MEMBERS
        self.wait_until(is_stable, "the group does not settle")

    def rest(self, seconds):
        if self.name in WITHOUT_GROUPS or self.failure:
            return
        self.wait_until_balanced()
        self.wait_until_group_is_stable()
        joins = self.joins
        poll(lambda: self.failure, seconds)
        self.wait_until_group_is_stable()
        if not self.is_balanced() or self.joins != joins:
            self.fail("the group rebalanced while nothing failed")

    def missed_faults(self):
        expected = ["refused batch", "lost response", "killed leader", "killed gateway"]
        expected += [] if self.name in WITHOUT_GROUPS else ["killed coordinator"]
        return [fault for fault in expected if not self.faults[fault] and not self.failure]

    def check(self, stored):
        """Returns what went wrong."""
        problems = [self.failure]
        for index, values in enumerate(stored):
            if any(value % PARTITIONS != index for value in values):
                problems.append(f"partition {index} has records of another one")
            if self.name not in NOT_IDEMPOTENT and duplicates(values):
                problems.append(f"partition {index} has duplicates")
            consumed = [[value for value in each if value % PARTITIONS == index] for each in self.consumed]
            for verb, readers in ("stored", [values]), ("consumed", consumed):
                if (gap := first_gap(index, readers)) < self.acknowledged:
                    is_late = any(gap in each for each in readers)
                    problems.append(f"record {gap} was " + (f"{verb} out of order" if is_late else f"not {verb}"))
        if self.compression not in self.codecs:
            problems.append(f"no batch has the codec {self.compression}")
        problems += [f"no {fault}" for fault in self.missed_faults()]
        return list(filter(None, problems))


def first_gap(partition, readers):
    """Returns the first value of a partition that is missing, or that a later one has overtaken.

    A reader may repeat values, and skip those that another one has read. The order between readers is not known.
    """
    expected = partition
    queues = [collections.deque(values) for values in readers]
    while queue := next((each for each in queues if each and each[0] <= expected), None):
        if queue.popleft() == expected:
            expected += PARTITIONS
    return expected


def duplicates(values):
    return len(values) - len(set(values))


def kill_during_round(cluster, clients, name, start_round):
    """Starts a round, kills a server while each producer waits for a response, and restarts the server.

    Returns how many records of each client were acknowledged at the kill.
    """
    victim = cluster.leader() if name == "leader" else name
    for client in clients:
        client.breakpoint, client.paused, client.killed = "request" if name == "leader" else "response", False, victim
        client.resumed.clear()
    start_round()
    poll(lambda: all(client.paused or client.failure for client in clients))
    written = {client: client.acknowledged for client in clients}
    if name != "leader":
        cluster.kill(victim)
    for client in clients:
        client.faults["killed coordinator"] += client.coordinator == victim
        client.breakpoint = None
        client.resumed.set()
    if name == "leader":
        # The batches are now anywhere between the gateways and the followers' disks.
        time.sleep(random.uniform(0, 0.02))
        cluster.kill(victim)
        written = {client: client.acknowledged for client in clients}
    failed_over = lambda client: client.acknowledged > written[client]
    poll(lambda: all(client.failure or failed_over(client) for client in clients), DOWNTIME_MAX_S)
    cluster.restart(victim)
    wait_for("the gateways", cluster.is_ready)
    return written


def run_rounds(cluster, clients, pool, records, rest_s):
    for number, name in enumerate(ROUNDS + GATEWAYS, 1):
        # A client that changed gateways between the kills may have missed both, so they are repeated for it.
        if number > len(ROUNDS) and not any(client.missed_faults() for client in clients):
            break
        print(f"{time.strftime('%X')} {name}", file=sys.stderr)
        count = records // len(ROUNDS)
        ends = {client: client.acknowledged + count for client in clients}
        rounds = []
        start_round = lambda: rounds.extend(pool.submit(client.one_round, count) for client in clients)
        if name == "refused":
            start_round()
            # The first heartbeat shows which gateway is the coordinator.
            for client in clients:
                if client.name not in WITHOUT_GROUPS:
                    client.wait_until(lambda: client.coordinator, "the consumers send no heartbeats")
        else:
            for client, written in kill_during_round(cluster, clients, name, start_round).items():
                client.faults["killed leader"] += name == "leader" and written < ends[client]
        for each in rounds:
            each.result()
        if name == "refused":
            # Each member then owns partitions when the first server is killed.
            list(pool.map(Client.wait_until_balanced, clients))
    if rest_s:
        print(f"{time.strftime('%X')} rest", file=sys.stderr)
        list(pool.map(lambda client: client.rest(rest_s), clients))
    print(f"{time.strftime('%X')} expired", file=sys.stderr)
    cluster.expire_producers()
    list(pool.map(lambda client: (client.produce(client.acknowledged + 500), client.catch_up()), clients))


def report(cluster, clients):
    """Prints the table of results, and returns whether all clients passed."""
    columns = ["client", "codec", "result", "records", "lost responses", "duplicates stored", "consumed again",
               "library gave up", "longest wait: producer, consumer", "Produce errors"]
    print("| " + " | ".join(columns) + " |\n" + "|---" * len(columns) + "|")
    passed = True
    for client in clients:
        stored = cluster.stored(client.name)
        problems = client.check(stored)
        # The first waits include the start of the programs.
        waits = (f"{max(each[1:], default=0):.1f} s" for each in (client.produce_waits, client.consume_waits))
        cells = [
            client.version, client.compression, "; ".join(problems) or "ok", client.acknowledged,
            client.faults["lost response"], sum(map(duplicates, stored)), duplicates(sum(client.consumed, [])),
            client.retries, ", ".join(waits),
            ", ".join(f"{count} × code {code}" for code, count in sorted(client.errors.items())),
        ]
        print("| " + " | ".join(map(str, cells)) + " |")
        passed &= not problems
    return passed


def main():
    options = argument_parser(__doc__)
    options.add_argument("--rest", type=int, default=120, help="seconds for which consumers then stay in their groups")
    options.add_argument("--records", type=int, default=20000, help="records of each client")
    options.add_argument("programs")
    options.add_argument("names", nargs="*")
    options = options.parse_args()
    exit_if_static(f"{options.programs}/sequor")
    clients = [Client(name) for name in options.names or sorted([*KAFKA_CLIENTS.names, *KIP_848, *OLD_RELEASES])]
    relay = lambda gateway, upstream: start_relay(upstream, Relay(gateway, clients).on_connection)
    with (scratch_directory("kafka-clients") as directory, concurrent.futures.ThreadPoolExecutor(len(clients)) as pool,
          Cluster(directory, options.programs, relay, [client.name for client in clients]) as cluster):
        try:
            for client in clients:
                cluster.add_client(client.name)
            for client in clients:
                client.start(cluster, "produce")
                for _ in range(1 if client.name in WITHOUT_GROUPS else MEMBERS):
                    client.start(cluster, "consume")
            run_rounds(cluster, clients, pool, options.records, options.rest)
            if not report(cluster, clients):
                sys.exit("some clients failed")
        finally:
            for client in clients:
                client.fail("stopped")


if __name__ == "__main__":
    main()
