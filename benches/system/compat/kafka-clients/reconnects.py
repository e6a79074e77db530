#!/usr/bin/env python3
"""Checks that reconnects cause no rebalance for Java and librdkafka, in both group protocols.

    benches/system/compat/kafka-clients/reconnects.py PROGRAMS        PROGRAMS has `sequor` (feature `gateway`)

Four groups with two members each run concurrently, with automatic commits and default timeouts, against three brokers
and two gateways. Relays close all connections twenty times, as the reload of a proxy does. The members have handled
records just before that, and must send heartbeats on new connections before the next time.

Fails if a client calls a rebalance callback after the first reconnect, or unless it handles each record exactly once.
"""
import collections, contextlib, struct, sys

from harness import argument_parser, expect, scratch_directory, spawn, wait_for
from harness.drivers import KAFKA_CLIENTS
from harness.kafka.wire import frames, send, shut_down, start_relay
from run import CONSUMER_GROUP_HEARTBEAT, HEARTBEAT, KIP_848, PARTITIONS, Cluster, duplicates

NAMES = sorted(["java", "librdkafka", *KIP_848])
MEMBERS = 2
RECORDS_PER_ROUND = 10 * PARTITIONS


class Relay:
    """Relays the connections to all gateways. `heartbeats` has the counts of each connection, by client id."""

    def __init__(self):
        self.heartbeats = {}

    def listen(self, _gateway, address):
        return start_relay(address, self.on_connection)

    def on_connection(self, client, gateway):
        counts = self.heartbeats[client] = collections.Counter()
        spawn(self.forward, client, gateway, counts)
        spawn(self.forward, gateway, client, None)

    def forward(self, source, target, counts):
        with contextlib.suppress(OSError):
            for frame in frames(source):
                if counts is not None and int.from_bytes(frame[:2], "big") in (HEARTBEAT, CONSUMER_GROUP_HEARTBEAT):
                    length, = struct.unpack_from(">h", frame, 8)
                    counts[frame[10:10 + length].decode()] += 1
                send(target, frame)
        shut_down(source, target)

    def close_connections(self):
        for client in list(self.heartbeats):
            del self.heartbeats[client]
            shut_down(client)

    def wait_for_heartbeats(self):
        """Waits for two further heartbeats of each member. The second one shows that it has handled a response."""
        def active_members(name):
            connections = self.heartbeats.copy().items()
            return sum(counts[name] >= before.get((client, name), 0) + 2 for client, counts in connections)

        before = {(client, name): counts[name] for client, counts in self.heartbeats.copy().items() for name in NAMES}
        wait_for("heartbeats of all members", lambda: all(active_members(name) >= MEMBERS for name in NAMES))


class Group:
    """The members of one group, and the producer for their topic. `outputs` has the lines of each member."""

    def __init__(self, cluster, name, processes):
        def start(installation, role, log):
            process = KAFKA_CLIENTS.start(installation, [role], environment, cluster.directory / f"{name}-{log}.log")
            processes.callback(process.stop)
            return process

        environment = {"NAME": name, "PASSWORD": cluster.passwords[name], "KAFKA_BROKERS": cluster.bootstrap,
                       "PARTITIONS": str(PARTITIONS), "COMPRESSION": "none",
                       "GROUP_PROTOCOL": "consumer" if name in KIP_848 else "classic"}
        cluster.add_client(name)
        self.name = name
        self.produced = 0
        self.producer = start("librdkafka", "produce", "producer")
        self.outputs = [[] for _ in range(MEMBERS)]
        for number, output in enumerate(self.outputs):
            member = start(name.removesuffix("-kip848"), "observe", f"member-{number}")
            spawn(output.extend, map(str.split, member.stdout))

    def handled(self):
        return [int(words[0]) for output in self.outputs for words in output if words[0].isdigit()]

    def callbacks(self):
        return collections.Counter(words[0] for output in self.outputs for words in output if not words[0].isdigit())

    def is_balanced(self):
        signs = {"assigned": 1, "revoked": -1, "lost": -1}
        owned = lambda output: sum(signs[words[0]] * int(words[1]) for words in output if words[0] in signs)
        return all(owned(output) == PARTITIONS // MEMBERS for output in self.outputs)

    def produce(self):
        print(*range(self.produced, self.produced + RECORDS_PER_ROUND), file=self.producer.stdin, flush=True)
        expect(f"the unacknowledged records of {self.name}", self.producer.stdout.readline(), "\n")
        self.produced += RECORDS_PER_ROUND

    def has_caught_up(self):
        return set(self.handled()) == set(range(self.produced))


def handle_records(groups):
    for group in groups:
        group.produce()
    for group in groups:
        wait_for(f"the records of {group.name}", group.has_caught_up)


def report(groups, initial_callbacks):
    """Prints the table of results, and returns whether all groups passed."""
    print("| client | result | assigned | revoked | lost | records | handled again |\n|---|---|--:|--:|--:|--:|--:|")
    passed = True
    for group in groups:
        callbacks = group.callbacks() - initial_callbacks[group]
        repeated = duplicates(group.handled())
        failed = bool(callbacks or repeated)
        print(f"| {group.name} | {'FAILED' if failed else 'ok'} | {callbacks['assigned']} | {callbacks['revoked']} "
              f"| {callbacks['lost']} | {group.produced} | {repeated} |")
        passed &= not failed
    return passed


def main():
    options = argument_parser(__doc__)
    options.add_argument("--reconnects", type=int, default=20)
    options.add_argument("programs")
    options = options.parse_args()
    print(*(KAFKA_CLIENTS.install(name, OLD_RELEASE="") for name in ["java", "librdkafka"]), sep=", ", end="\n\n")
    relay = Relay()
    with (scratch_directory("kafka-reconnects") as directory,
          Cluster(directory, options.programs, relay.listen, NAMES) as cluster, contextlib.ExitStack() as processes):
        groups = [Group(cluster, name, processes) for name in NAMES]
        for group in groups:
            wait_for(f"equal shares in {group.name}", group.is_balanced)
        relay.wait_for_heartbeats()
        initial_callbacks = {group: group.callbacks() for group in groups}
        for number in range(1, 1 + options.reconnects):
            handle_records(groups)
            print(f"reconnect {number}", file=sys.stderr)
            relay.close_connections()
            relay.wait_for_heartbeats()
        handle_records(groups)
        if not report(groups, initial_callbacks):
            sys.exit("some groups failed")
        cluster.require_no_gateway_errors()


if __name__ == "__main__":
    main()
