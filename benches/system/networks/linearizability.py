"""The scene `linearizable`: clients use etcd's API at five gateways under faults, and Porcupine checks the history.

`porcupine/` has the clients, the model and the checker.
"""
import json, random, time

from harness import Failure, paused
from network import SCRATCH, wait_for


class Nemesis:
    """Injects one fault after the other. Each fault is a method that returns once the fault is in place."""

    def __init__(self, trial, clients):
        self.network, self.cluster, self.clients = trial.network, trial.cluster, clients
        self.random = random.Random(trial.seed)

    def run(self, seconds):
        """Injects all faults in a random order, again and again. Returns their number."""
        deadline, count, faults = time.monotonic() + seconds, 0, []
        while time.monotonic() < deadline:
            # The two most important faults come first, so that a short run has them too.
            faults = faults or [self.isolate_leader, self.kill_leader_with_lost_responses,
                                *self.random.sample(self.other_faults(), len(self.other_faults()))]
            self.leader = self.cluster.leader()
            self.follower, self.other_follower = self.random.sample(self.cluster.followers(self.leader), 2)
            fault = faults.pop(0)
            with open(SCRATCH / "faults.log", "a") as log:
                print(time.monotonic_ns(), fault.__name__, "with the leader on", self.leader.name, file=log)
            fault()
            time.sleep(self.random.uniform(0.5, 1.5))
            self.repair()
            time.sleep(0.5)
            count += 1
        return count

    def repair(self):
        self.network.heal()
        for host in self.cluster.hosts:
            if host not in self.cluster.servers:
                self.cluster.start_server(host)
        for client in self.clients.values():
            if client.gateway.poll() is not None:
                client.start_gateway()

    def other_faults(self):
        return [self.isolate_follower, self.cut_one_link, self.block_to_leader, self.block_from_leader,
                self.block_in_a_ring, self.flap, self.lose_packets, self.kill_all_brokers, self.pause_leader,
                self.kill_gateway, self.transfer_leadership]

    def isolate_leader(self):
        self.network.partition(self.leader, self.follower, self.other_follower)

    def isolate_follower(self):
        self.network.partition(self.follower, self.leader, self.other_follower)

    def cut_one_link(self):
        self.network.partition(self.leader, self.follower)

    def block_to_leader(self):
        for follower in self.follower, self.other_follower:
            self.network.block(follower, self.leader)

    def block_from_leader(self):
        for follower in self.follower, self.other_follower:
            self.network.block(self.leader, follower)

    def block_in_a_ring(self):
        self.network.block(self.leader, self.follower)
        self.network.block(self.follower, self.other_follower)
        self.network.block(self.other_follower, self.leader)

    def flap(self):
        for change in [self.isolate_leader, self.network.heal] * 3:
            change()
            time.sleep(0.3)

    def lose_packets(self):
        self.network.lose(percent=10)

    def kill_leader_with_lost_responses(self):
        """Makes the clients retry writes that are already committed."""
        for number in 8, 9:
            self.network.block(self.leader, self.network.hosts[number])
        time.sleep(0.3)
        self.cluster.kill(self.leader)

    def kill_all_brokers(self):
        for host in self.cluster.hosts:
            self.cluster.kill(host)

    def pause_leader(self):
        """Lets the leader resume after the others have replaced it, without a way to learn that."""
        with paused(self.cluster.servers[self.leader]):
            self.isolate_leader()
            time.sleep(1)

    def kill_gateway(self):
        self.clients[self.leader].gateway.stop()

    def transfer_leadership(self):
        self.clients[self.leader].start("transfer", "--request-timeout", "3s", "member", "transfer",
                                        self.follower.number)


def linearizable(trial):
    """Porcupine checks a history of etcd's API under partitions, loss, pauses and kills."""
    cluster, seconds = trial.cluster, trial.choose(full=100, short=22)
    trial.network.delay(2, jitter_ms=1)
    cluster.start()
    clients = {host: cluster.client(host) for host in trial.hosts.values()}
    for client in clients.values():
        client.start_gateway()
    wait_for("the gateways", lambda: all(client.put() for client in clients.values()))
    term, histories, recorders = cluster.term(), [], []
    for host, client in clients.items():
        # The suffix makes `run.py` keep the history with the logs if the scene fails.
        histories.append(SCRATCH / f"history-{host.number}.log")
        with open(histories[-1], "wb") as history:
            recorders.append(host.start(f"recorder-{host.number}", "porcupine", "record", "--endpoint", client.GATEWAY,
                                        "--seconds", seconds, "--name", host.name, stdout=history))
    trial.report("faults", Nemesis(trial, clients).run(seconds - 2), at_least=2)
    trial.report_failures("failed recorders", [recorder.failure(30) for recorder in recorders])
    cluster.leader()
    trial.report("new terms", cluster.term() - term, at_least=1)

    with open(SCRATCH / "verdict", "wb") as output:
        checker = trial.hosts[9].start("checker", "porcupine", "check", *histories, stdout=output)
    if failure := checker.failure(trial.timeout_s):
        raise Failure(failure)
    verdict = json.loads((SCRATCH / "verdict").read_text())
    trial.report("completed operations", verdict["Completed"], at_least=500)
    trial.report("writes with an unknown outcome", verdict["Unknown"])
    trial.report("linearizable histories", verdict["Recorded"]["Linearizable"], at_least=1)
    trial.report("illegal histories", verdict["Recorded"]["Illegal"], at_most=0)
    trial.report("undecided histories", verdict["Recorded"]["Undecided"], at_most=0)
    trial.report("revisions out of order", verdict["RevisionsOutOfOrder"], at_most=0)
    for name, counts in verdict["Controls"].items():
        trial.report(f"control, {name}: rejected", counts["Illegal"], at_least=1)
        trial.report(f"control, {name}: accepted", counts["Linearizable"], at_most=0)
