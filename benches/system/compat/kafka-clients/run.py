#!/usr/bin/env python3
"""Runs Kafka's client libraries against three brokers and two gateways under faults, and prints the result of each.

    benches/system/compat/kafka-clients/run.py PROGRAMS [NAME...]        PROGRAMS has `sequor` (feature `gateway`)

Each subdirectory is one client, with two scripts. Both run in a persistent per-client directory, and find their sources
in $SOURCE. `start.*` connects to $KAFKA_BROKERS, and uses $NAME as its client id, its topic and its group.

- `install.sh` installs the client there, and prints its name and version.
- `start.* produce` sends each word of an input line as a record with acks=all, and prints how many of them were
  acknowledged before the first failure. It is given the others again.
- `start.* consume` prints the value of each record. `java-kip848` and `librdkafka-kip848` differ in $GROUP_PROTOCOL.

All clients run concurrently, and write a quarter of their records in each of the first four rounds. They reach the
gateways through relays, which lose two Produce responses of each client in each of these rounds.

| round | fault |
|---|---|
| `refused` | the first batch of each producer gets a retriable error, and the response to its retry is lost |
| `leader` | the leader of the brokers is killed just after each producer has sent a batch |
| `gateway-1`, `gateway-2` | this gateway is killed after it has stored batches, whose responses are lost |
| `expired` | the producers are deleted, and both gateways restart three days later, by `faketime` |

Fails if a record is lost or reordered in the topic or at the consumer, if an idempotent producer duplicates one, if a
fault misses a client, or if a group of three consumers does not settle, or rebalances while nothing fails.
"""
import argparse, collections, concurrent.futures, contextlib, json, os, pathlib, random, shutil, socket, struct
import subprocess, sys, tempfile, threading, time

HERE = os.path.dirname(os.path.realpath(__file__))
CACHE = os.path.join(os.environ.get("XDG_CACHE_HOME", os.path.expanduser("~/.cache")), "sequor-peers")
HOME = os.environ.get("SEQUOR_PEERS", CACHE)
GATEWAYS = ["gateway-1", "gateway-2"]
ROUNDS = ["refused", "leader", *GATEWAYS]
VARIANTS = ["java-kip848", "librdkafka-kip848"]
NOT_IDEMPOTENT, WITHOUT_GROUPS = {"kafka-go", "rskafka"}, {"rskafka"}
LINES_PER_ROUND = 50
MEMBERS_AT_REST = 3
TIMEOUT_S = 120
# A killed server restarts when all producers have failed over, or after this time: a client may know no other gateway.
DOWNTIME_MAX_S = 10

PRODUCE, METADATA, FIND_COORDINATOR, JOIN_GROUP, HEARTBEAT, CONSUMER_GROUP_HEARTBEAT = 0, 3, 10, 11, 12, 68
NOT_ENOUGH_REPLICAS, INVALID_REQUIRED_ACKS, UNKNOWN_PRODUCER_ID = 19, 21, 59


def free_addresses(count, kind=socket.SOCK_STREAM):
    sockets = [socket.socket(type=kind) for _ in range(count)]
    for each in sockets:
        each.bind(("127.0.0.1", 0))
    addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]
    for each in sockets:
        each.close()
    return addresses


def poll(condition, timeout_s=TIMEOUT_S):
    """Returns the first true value of `condition`, or None after the timeout."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if found := condition():
                return found
        time.sleep(0.05)


def wait_for(what, condition):
    return poll(condition) or sys.exit(f"timed out waiting for {what}")


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def connect(address):
    return socket.create_connection(address.split(":"))


def frames(connection):
    """Yields each request or response that arrives, without its length prefix."""
    with connection.makefile("rb") as stream:
        while len(prefix := stream.read(4)) == 4:
            if len(frame := stream.read(size := int.from_bytes(prefix, "big"))) == size:
                yield bytearray(frame)


def send(connection, frame):
    connection.sendall(struct.pack(">i", len(frame)) + frame)


class Relay:
    """Listens at a gateway's advertised address. Observes the requests of each client, and injects faults."""

    def __init__(self, gateway, upstream, clients):
        self.gateway, self.upstream, self.clients = gateway, upstream, {it.name: it for it in clients}
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        spawn(self.accept)

    def accept(self):
        while True:
            client = self.listener.accept()[0]
            try:
                gateway, produces = connect(self.upstream), {}
            except OSError:
                client.close()
                continue
            spawn(self.forward, client, gateway, self.on_request, produces)
            spawn(self.forward, gateway, client, self.on_response, produces)

    def forward(self, source, target, inspect, produces):
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for frame in frames(source):
                inspect(frame, produces)
                send(target, frame)
        for each in source, target:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def on_request(self, frame, produces):
        api, version, correlation_id, length = struct.unpack_from(">hhih", frame)
        body = 10 + length
        if not (client := self.clients.get(frame[10:body].decode())):
            return
        if api == PRODUCE:
            # From version 9 on, the header has tagged fields, and lengths are compact.
            expected = b"\0\0\xff\xff" if version >= 9 else b"\xff" * 4
            assert frame[body:body + 4] == expected, "expected no transactional id, and acks=all"
            if refuse := client.leader is None:
                # The gateway rejects this value of `acks`, and `on_response` replaces the error code.
                struct.pack_into(">h", frame, body + 2, 2)
            client.leader, produces[correlation_id] = self.gateway, (client, refuse, version)
            client.pause_at("request")
        elif api in (FIND_COORDINATOR, JOIN_GROUP):
            client.heartbeats.clear()
            client.joins += api == JOIN_GROUP
        elif api == (CONSUMER_GROUP_HEARTBEAT if client.name in VARIANTS else HEARTBEAT):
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
        client, refuse, version = produces.pop(struct.unpack_from(">i", frame)[0], (None, False, 0))
        if not client:
            return
        error_at = (12 if version >= 9 else 18) + len(client.name)
        error, = struct.unpack_from(">h", frame, error_at)
        if refuse and error == INVALID_REQUIRED_ACKS:
            struct.pack_into(">h", frame, error_at, NOT_ENOUGH_REPLICAS)
            client.faults["refused batch"] += 1
            client.lose_response = True
        elif error:
            client.errors[error] += 1
            if error == UNKNOWN_PRODUCER_ID:
                # A slow response: the retry of the refused batch is then in flight when the client reacts to this.
                time.sleep(0.3)
        elif client.pause_at("response") and client.killed == self.gateway:
            client.faults["killed gateway"] += 1
            raise ConnectionAbortedError
        elif client.lose_response:
            client.lose_response = False
            client.faults["lost response"] += 1
            raise ConnectionAbortedError


class Cluster:
    def __init__(self, directory, programs, clients):
        self.directory, self.commands, self.running, self.relays = directory, {}, {}, []
        self.sequor = [f"{programs}/sequor", "--context", f"{directory}/cluster/context.toml"]
        listen = ",".join(free_addresses(3, socket.SOCK_DGRAM))
        init = [self.sequor[0], "certs", "init", f"{directory}/cluster", "--listen", listen]
        subprocess.run(init, check=True, capture_output=True)
        for number in 1, 2, 3:
            config = f"{directory}/cluster/broker-{number}.toml"
            self.commands[f"broker-{number}"] = [self.sequor[0], "serve", "--config", config]
        addresses = free_addresses(4)
        for name, http, kafka in zip(GATEWAYS, addresses[:2], addresses[2:]):
            self.relays.append(relay := Relay(name, kafka, clients))
            self.commands[name] = [
                *self.sequor, "gateway", "--listen", http, "--kafka-listen", kafka,
                "--kafka-advertise", relay.address,
            ]

    def command(self, *arguments, check=True):
        return subprocess.run([*self.sequor, *arguments], stdout=subprocess.PIPE, text=True, check=check).stdout

    def start(self, *names):
        for name in names:
            with open(f"{self.directory}/{name}.log", "ab") as log:
                self.running[name] = subprocess.Popen(self.commands[name], stdout=log, stderr=log)

    def kill(self, *names):
        for process in [self.running.pop(name) for name in names]:
            process.kill()
            process.wait()

    def leader(self):
        status = json.loads(self.command("status", "-o", "json", check=False) or "{}")
        leaders = (f"broker-{each['id']}" for each in status.get("brokers", []) if each.get("role") == "leader")
        return next(leaders, None)

    def expire_producers(self):
        for producer in map(json.loads, self.command("producer", "list", "-o", "json").splitlines()):
            if producer["name"].startswith("kafka/"):
                self.command("producer", "retire", producer["name"], "--delete", "--yes")
        # `faketime` itself would stay the parent of a gateway, and get its signals.
        library = subprocess.check_output(["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"], text=True).strip()
        self.kill(*GATEWAYS)
        for name in GATEWAYS:
            self.commands[name][:0] = ["env", f"LD_PRELOAD={library}", "FAKETIME=+3d", "DONT_FAKE_MONOTONIC=1"]
        self.start(*GATEWAYS)
        wait_for("the gateways", self.is_ready)

    def is_ready(self):
        """Returns whether each gateway lists both as Kafka brokers."""
        for relay in self.relays:
            with connect(relay.upstream) as connection:
                connection.settimeout(10)
                send(connection, struct.pack(">hhihi", METADATA, 1, 0, 0, 0))
                if next(frames(connection), b"")[4:8] != struct.pack(">i", len(GATEWAYS)):
                    return False
        return True


class Client:
    """The producer and the consumer of one library, and what happened to them."""

    def __init__(self, name):
        self.name, self.library, self.processes, self.failure = name, name.removesuffix("-kip848"), [], None
        self.acknowledged, self.retries, self.consumed, self.produce_waits, self.consume_waits = 0, 0, [], [], []
        # The relays use the rest. `leader` and `coordinator` are the gateways that this client used last.
        self.leader = self.coordinator = self.killed = self.breakpoint = None
        self.epochs = {}
        self.joins, self.lose_response, self.paused = 0, False, False
        # The heartbeats since the last join, by the thread that relays their connection.
        self.heartbeats = collections.Counter()
        self.faults, self.errors, self.resumed = collections.Counter(), collections.Counter(), threading.Event()
        installing = self.script(["install.sh"])
        printed = installing.communicate()[0].splitlines()
        if installing.returncode != 0:
            sys.exit(f"{name} could not be installed")
        self.version = printed[-1] + (", KIP-848" if name in VARIANTS else "")

    def script(self, command, environment={}, **kwargs):
        os.makedirs(directory := f"{HOME}/kafka-clients/{self.library}", exist_ok=True)
        source = f"{HERE}/{self.library}"
        path = min(pathlib.Path(source).glob(command[0]), default=None) or sys.exit(f"{self.name} has no {command[0]}")
        return subprocess.Popen([path, *command[1:]], cwd=directory, text=True,
                                env=os.environ | environment | {"SOURCE": source}, stdout=subprocess.PIPE, **kwargs)

    def start(self, cluster, role):
        brokers = ",".join(relay.address for relay in cluster.relays)
        protocol = "consumer" if self.name in VARIANTS else "classic"
        environment = {"NAME": self.name, "KAFKA_BROKERS": brokers, "GROUP_PROTOCOL": protocol}
        with open(f"{cluster.directory}/{self.name}-{role}.log", "a") as log:
            self.processes.append(self.script(["start.*", role], environment, stdin=subprocess.PIPE, stderr=log))
        if role == "consume":
            spawn(self.consumed.extend, map(int, self.processes[-1].stdout))

    def stop(self):
        for process in self.processes:
            process.kill()
            process.wait()

    def fail(self, reason):
        self.failure = self.failure or reason
        self.stop()

    def wait_until(self, condition, otherwise):
        exited = lambda: any(process.poll() is not None for process in self.processes)
        if not poll(lambda: condition() or exited()) or exited():
            self.fail("the producer or the consumer exited" if exited() else otherwise)

    def pause_at(self, place):
        """Holds a Produce request or response back if the breakpoint is there, and returns whether it did."""
        if hit := self.breakpoint == place:
            self.paused = True
            self.resumed.wait()
        return hit

    def produce(self, end):
        producer, start = self.processes[0], time.monotonic()
        watchdog = threading.Timer(TIMEOUT_S, self.fail, [f"record {self.acknowledged} was not acknowledged"])
        watchdog.start()
        try:
            while self.acknowledged < end and not self.failure:
                print(" ".join(map(str, range(self.acknowledged, end))), file=producer.stdin, flush=True)
                self.acknowledged += int(producer.stdout.readline())
                self.retries += self.acknowledged < end
        except (BrokenPipeError, ValueError):
            self.fail("the producer exited")
        watchdog.cancel()
        self.produce_waits.append(time.monotonic() - start)

    def catch_up(self):
        last, start = self.acknowledged - 1, time.monotonic()
        self.wait_until(lambda: last in self.consumed, f"record {last} was not consumed")
        self.consume_waits.append(time.monotonic() - start)

    def one_round(self, end):
        first, lossy = self.acknowledged, random.sample(range(2, LINES_PER_ROUND + 1), 2)
        for line in range(1, LINES_PER_ROUND + 1):
            self.lose_response |= line in lossy
            self.produce(first + (end - first) * line // LINES_PER_ROUND)
        self.catch_up()

    def wait_until_group_is_stable(self):
        self.heartbeats.clear()
        # Further heartbeats of a member show that its first was accepted, and that it has its assignment.
        is_stable = lambda: sum(count >= 4 for count in list(self.heartbeats.values())) >= MEMBERS_AT_REST
        self.wait_until(is_stable, "the group does not settle")

    def rest(self, cluster, seconds):
        if self.name in WITHOUT_GROUPS or self.failure:
            return
        for _ in range(1, MEMBERS_AT_REST):
            self.start(cluster, "consume")
        self.wait_until_group_is_stable()
        joins = self.joins
        poll(lambda: self.failure, seconds)
        self.wait_until_group_is_stable()
        self.produce(self.acknowledged + 1)
        self.catch_up()
        if self.joins != joins:
            self.fail("the group rebalanced while nothing failed")

    def missed_faults(self):
        expected = ["refused batch", "lost response", "killed leader", "killed gateway"]
        expected += [] if self.name in WITHOUT_GROUPS else ["killed coordinator"]
        return [fault for fault in expected if not self.faults[fault] and not self.failure]

    def check(self, stored):
        """Returns what went wrong."""
        problems = [self.failure]
        for place, values in ("topic", stored), ("consumer", self.consumed):
            firsts = list(dict.fromkeys(values))
            if lost := set(range(self.acknowledged)) - set(firsts):
                problems.append(f"the {place} lacks {len(lost)} records from {min(lost)} on")
            if firsts != sorted(firsts):
                problems.append(f"the {place} has records out of order")
        if self.name not in NOT_IDEMPOTENT and duplicates(stored):
            problems.append("the topic has duplicates")
        problems += [f"no {fault}" for fault in self.missed_faults()]
        return list(filter(None, problems))


def duplicates(values):
    return len(values) - len(set(values))


def kill_during_round(cluster, clients, name, start_round):
    """Starts a round, kills a server while each producer waits for a response, and restarts the server.

    Returns how many records of each client were acknowledged at the kill.
    """
    victim = wait_for("a leader", cluster.leader) if name == "leader" else name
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
    cluster.start(victim)
    wait_for("the gateways", cluster.is_ready)
    return written


def run_rounds(cluster, clients, pool, records, rest_s):
    for number, name in enumerate(ROUNDS + GATEWAYS, 1):
        # A client that changed gateways between the kills may have missed both, so they are repeated for it.
        if number > len(ROUNDS) and not any(client.missed_faults() for client in clients):
            break
        print(f"{time.strftime('%X')} {name}", file=sys.stderr)
        end, rounds = records * number // len(ROUNDS), []
        start_round = lambda: rounds.extend(pool.submit(client.one_round, end) for client in clients)
        if name == "refused":
            start_round()
            # The first heartbeat shows which gateway is the coordinator.
            for client in clients:
                if client.name not in WITHOUT_GROUPS:
                    client.wait_until(lambda: client.coordinator, "the consumer sends no heartbeats")
        else:
            for client, written in kill_during_round(cluster, clients, name, start_round).items():
                client.faults["killed leader"] += name == "leader" and written < end
        for each in rounds:
            each.result()
    if rest_s:
        print(f"{time.strftime('%X')} rest", file=sys.stderr)
        list(pool.map(lambda client: client.rest(cluster, rest_s), clients))
    print(f"{time.strftime('%X')} expired", file=sys.stderr)
    cluster.expire_producers()
    list(pool.map(lambda client: (client.produce(client.acknowledged + 500), client.catch_up()), clients))


def report(cluster, clients):
    """Prints the table of results, and returns whether all clients passed."""
    columns = ["client", "result", "records", "lost responses", "duplicates stored", "consumed again",
               "library gave up", "longest wait: producer, consumer", "Produce errors"]
    print("| " + " | ".join(columns) + " |\n" + "|---" * len(columns) + "|")
    passed = True
    for client in clients:
        stored = list(map(int, cluster.command("tail", "--topic", client.name, "--from", "start").split()))
        problems = client.check(stored)
        # The first waits include the start of the programs.
        waits = (f"{max(each[1:], default=0):.1f} s" for each in (client.produce_waits, client.consume_waits))
        cells = [
            client.version, "; ".join(problems) or "ok", client.acknowledged, client.faults["lost response"],
            duplicates(stored), duplicates(client.consumed), client.retries, ", ".join(waits),
            ", ".join(f"{count} × code {code}" for code, count in sorted(client.errors.items())),
        ]
        print("| " + " | ".join(map(str, cells)) + " |")
        passed &= not problems
    return passed


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--rest", type=int, default=120, help="seconds for which consumers then stay in their groups")
    options.add_argument("--records", type=int, default=20000, help="records of each client")
    options.add_argument("programs")
    options.add_argument("names", nargs="*")
    options = options.parse_args()
    libraries = [name for name in os.listdir(HERE) if os.path.exists(f"{HERE}/{name}/install.sh")]
    clients = [Client(name) for name in options.names or sorted(libraries + VARIANTS)]
    directory = tempfile.mkdtemp(prefix="kafka-clients-")
    print(f"the logs are in {directory}, which is deleted if all clients pass", file=sys.stderr)
    cluster = Cluster(directory, os.path.realpath(options.programs), clients)
    with concurrent.futures.ThreadPoolExecutor(len(clients)) as pool:
        try:
            cluster.start(*cluster.commands)
            for client in clients:
                cluster.command("topic", "create", client.name)
            wait_for("the gateways", cluster.is_ready)
            for client in clients:
                client.start(cluster, "produce")
                client.start(cluster, "consume")
            run_rounds(cluster, clients, pool, options.records, options.rest)
            passed = report(cluster, clients)
        finally:
            for client in clients:
                client.fail("stopped")
            cluster.kill(*cluster.running)
    if not passed:
        sys.exit("some clients failed")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
