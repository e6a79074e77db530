#!/usr/bin/env python3
"""Measures the disk space, network traffic, CPU time and memory that a broker needs, for docs/sizing.md.

    benches/perf/sizing.py PROGRAMS      the directory with a release build of `sequor`

Each row starts three new brokers in TMPDIR, which should be on a disk. The log bytes are the growth of the leader's
segment files. Anonymous memory comes from /proc. The CPU time includes heartbeats and preallocation.
"""
import os, time
from subprocess import PIPE

from disk_cluster import MIB, TIMEOUT_S, DiskCluster
from harness import argument_parser, expect, wait_for

# The number of records, their size in bytes, the records per batch, and the batches in flight.
APPENDS = [(3000, 100, 1, 1), (100_000, 100, 1, 256), (2_000_000, 100, 100, 16), (300_000, 1000, 1000, 16)]
KEYS = 1_000_000
KEYS_PER_TRANSACTION = 4000
READERS = 200
IDLE_S = 10


def memory_mib(cluster):
    """Returns the anonymous memory of the largest broker."""
    return int(max(cluster.running[broker].anonymous_mib() for broker in cluster.brokers))


def costs(cluster, work):
    """Returns the log bytes, the bytes that the leader sends, its CPU seconds, and those of a follower."""
    leader = cluster.leader()
    term = cluster.term()

    def totals():
        status = cluster.statuses()[leader]
        expect("the term", status["term"], term)
        cpu = {broker: cluster.running[broker].cpu_seconds() for broker in cluster.brokers}
        return status["counters"]["bytes_sent"], cpu.pop(leader), sum(cpu.values()) / len(cpu)

    log_before = cluster.log_bytes(leader)
    before = totals()
    work()
    growth = [after - earlier for after, earlier in zip(totals(), before)]
    return cluster.log_bytes(leader) - log_before, *growth


def measure_appends(cluster, records, size, batch, in_flight):
    path = cluster.directory / "input"
    path.write_bytes((b"x" * size + b"\n") * records)
    command = ["append", "--topic", "data", "--batch", batch, "--in-flight", in_flight, path]
    log, sent, leader, follower = (cost / records for cost in costs(cluster, lambda: cluster.sequor(*command)))
    print(f"{size} B, batches of {batch}, {in_flight} in flight: {memory_mib(cluster)} MiB; per record: "
          f"log {log:.0f} B, sent {sent:.0f} B, leader {leader * 1e6:.2f} µs, follower {follower * 1e6:.2f} µs")


def measure_idle(cluster):
    _, sent, leader, follower = (cost / IDLE_S for cost in costs(cluster, lambda: time.sleep(IDLE_S)))
    print(f"idle: {memory_mib(cluster)} MiB, sent {sent:.0f} B/s, leader {leader:.1%}, follower {follower:.1%}")

    cluster.sequor("append", "--topic", "data", lines=["ready"])
    for _ in range(READERS):
        reader = cluster.start_client("tail", "--topic", "data", "--follow", stdout=PIPE)
        expect("the record of a reader", reader.stdout.readline(), b"ready\n")
    print(f"{READERS} clients that follow a topic: {memory_mib(cluster)} MiB")


def measure_keys(cluster):
    path = cluster.directory / "input"
    for first in range(0, KEYS, KEYS_PER_TRANSACTION):
        puts = (f"put {os.urandom(16).hex()} {number:0100}\n" for number in range(first, first + KEYS_PER_TRANSACTION))
        path.write_text("then\n" + "".join(puts))
        cluster.sequor("kv", "txn", path)
    memory = memory_mib(cluster)

    # A broker writes a checkpoint when it shuts down.
    cluster.running["broker-1"].terminate()
    cluster.running["broker-1"].wait(TIMEOUT_S)
    checkpoint = max((cluster.directory / "cluster/broker-1").glob("checkpoint-*")).stat().st_size
    print(f"{KEYS} random keys of 32 B with values of 100 B: {memory} MiB, checkpoint {checkpoint // MIB} MiB")


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("programs")
    parser.add_argument("--segment-mib", type=int, default=64)
    args = parser.parse_args()
    for measure, *parameters in [[measure_idle], *([measure_appends, *row] for row in APPENDS), [measure_keys]]:
        with DiskCluster(args, args.programs) as cluster:
            wait_for("preallocated segments", lambda: cluster.sequor("check", "--disk-free=0", check=False)[:2] == "OK")
            cluster.sequor("topic", "create", "data")
            measure(cluster, *parameters)


if __name__ == "__main__":
    main()
