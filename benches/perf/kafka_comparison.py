"""The clusters and the order of the runs in the comparisons with Kafka."""
import collections, sys

from harness.kafka.programs import start_kafka

JVM = "-XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 -XX:+ExplicitGCInvokesConcurrent"


def start_three_nodes(processes, fsync=True):
    settings = ["default.replication.factor=3", "min.insync.replicas=2"]
    settings += ["log.flush.interval.messages=1"] if fsync else []
    return start_kafka(processes, ["node-1", "node-2", "node-3"], settings, f"-Xmx1G -Xms1G {JVM}".split())


class Servers:
    """The processes that are running now, and their bootstrap address."""

    def __init__(self, processes, address):
        self.processes = processes
        self.address = address
        self.servers = list(processes.running.values())

    def cpu_ms(self):
        return sum(1000 * server.cpu_seconds() for server in self.servers)


def alternate(systems, rounds, measure):
    """Returns the values of each row for each system. The systems take turns to go first."""
    results = collections.defaultdict(lambda: {name: [] for name in systems})
    for number in rounds:
        for name in sorted(systems, reverse=number % 2):
            for row, value in measure(systems[name], number).items():
                print(f"round {number}, {name}, {row}: {value:,.0f}", file=sys.stderr)
                results[row][name].append(value)
    return results
