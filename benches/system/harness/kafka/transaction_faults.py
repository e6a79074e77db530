"""Injects faults into the transactions of a running program.

    relay = Relay()
    with Sequor(directory, programs, relay.listen) as cluster:
        ...  # Start a program that connects to `cluster.bootstrap`, and keep giving it input.
        faults = Faults(cluster, relay)
        faults.inject(faults.of_network(KINDS) + faults.of_servers(KINDS))

Each fault waits for a request of the given kind, so it hits an open transaction. It raises `Failure` if none comes.
"""
import collections, logging, random, signal, time

from .. import paused, require, wait_for
from .transaction_relay import Api

# The kinds of requests that a consume-transform-produce loop sends. One that aborts also sends "abort".
KINDS = ["Produce", "TxnOffsetCommit", "commit"]
# A gateway returns when the program has gone on without it, or after this time.
DOWNTIME_MAX_S = 20

log = logging.getLogger("faults")


def is_vulnerable_to(old):
    """Returns a condition for the request of a later transaction before which `old` would do the most harm."""
    # An EndTxn would separate the records from their offsets. Records and offsets would be committed.
    kinds = ["AddOffsetsToTxn", "TxnOffsetCommit", "commit", "abort"] if old.api == Api.EndTxn else ["commit"]
    return is_later(old, kinds)


def is_later(old, kinds=("Produce",)):
    """Returns a condition for a request of a later transaction of the same producer."""
    return lambda it: (it.producer == old.producer and it.transaction > old.transaction and it.kind in kinds
                       and it.error is None)


class Faults:
    """`injected` counts the faults by name. `delayed` counts the delayed requests by kind and error code."""

    def __init__(self, cluster, relay):
        self.cluster = cluster
        self.relay = relay
        self.injected = collections.Counter()
        self.delayed = collections.Counter()

    def of_network(self, kinds):
        return [(fault, kind) for fault in (self.delay_request, self.lose_response) for kind in kinds]

    def of_servers(self, kinds):
        of_leaders = [(fault, random.choice(kinds)) for fault in (self.kill_leader, self.pause_leader)]
        return of_leaders + self.of_gateways(kinds)

    def of_gateways(self, kinds):
        """Returns the faults of the servers that clients connect to. These may also be nodes of Kafka."""
        return [(fault, random.choice(kinds)) for fault in (self.kill_gateway, self.pause_gateway)]

    def inject(self, faults):
        """Calls each (function, kind) in random order. The program must commit after each, and no server may exit."""
        for fault, kind in random.sample(faults, len(faults)):
            log.info("%s at %s", fault.__name__, kind)
            fault(kind)
            self.injected[fault.__name__] += 1
            wait_for(f"a commit after {fault.__name__} at {kind}", self.has_committed())
            self.cluster.require_running()

    def has_committed(self):
        """Returns a condition that holds once a further commit has succeeded."""
        before = self.relay.responses["commit", 0]
        return lambda: self.relay.responses["commit", 0] > before

    def delay_request(self, kind):
        with self.relay.request(kind) as request:
            self.deliver_late(request)

    def delay_request_briefly(self, kind):
        with self.relay.request(kind) as request:
            self.deliver_late(request, is_later)

    def deliver_late(self, old, before=is_vulnerable_to):
        """Disconnects the client of a held request, and delivers that during a later transaction of its producer."""
        old.connection.abandon()
        with self.relay.expect(f"a transaction after {old}", before(old)) as later:
            require(not old.connection.closed, f"the server closed the connection before it got {old}")
            old.release()
            old.wait_for_response()
            self.on_late_delivery(old, later)

    def on_late_delivery(self, old, later):
        log.info("%s got code %s before %s", old, old.error, later)
        self.delayed[old.kind, old.error] += 1

    def lose_response(self, kind):
        with self.relay.response(kind) as request:
            request.connection.abandon()

    def in_flight(self, kind):
        """Returns a request that is now anywhere between the relay and the followers' disks, or on its way back."""
        with self.relay.request(kind) as request:
            request.release()
            time.sleep(random.uniform(0, 0.005))
        return request

    def kill_leader(self, kind):
        leader = self.cluster.leader()
        self.in_flight(kind)
        self.cluster.kill(leader)
        self.cluster.leader()  # Waits for the successor.
        self.cluster.restart(leader)

    def pause_leader(self, kind):
        leader = self.cluster.leader()
        self.in_flight(kind)
        with paused(self.cluster.running[leader]):
            self.cluster.leader()  # Waits for the successor.

    def kill_gateway(self, kind):
        request = self.in_flight(kind)
        self.cluster.kill(request.connection.server)
        with self.relay.hold(is_vulnerable_to(request), DOWNTIME_MAX_S):
            self.cluster.restart(request.connection.server)
        wait_for("the gateways", self.cluster.is_ready)

    def pause_gateway(self, kind):
        """Pauses a gateway that has a request, until the producer runs a later transaction through the other one."""
        old = self.in_flight(kind)
        gateway = self.cluster.running[old.connection.server]
        with paused(gateway):
            old.connection.abandon()
            with self.relay.hold(is_vulnerable_to(old), DOWNTIME_MAX_S):
                gateway.send_signal(signal.SIGCONT)
                old.wait_for_response()
        wait_for("the gateways", self.cluster.is_ready)
