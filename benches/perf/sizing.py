#!/usr/bin/env python3
"""Measures the disk space, network traffic, CPU time and memory that a broker needs, for docs/sizing.md.

    benches/perf/sizing.py PROGRAMS      the directory with a release build of `sequor`

Each row starts three new brokers in TMPDIR, which should be on a disk. The log bytes are the growth of the leader's
segment files. CPU time and anonymous memory come from /proc. The CPU time includes heartbeats and preallocation.
"""
import argparse, contextlib, importlib, os, time
from pathlib import Path
from subprocess import PIPE

old_data = importlib.import_module("old-data")
large_transaction = importlib.import_module("large-transaction")

# The number of records, their size in bytes, the records per batch, and the batches in flight.
APPENDS = [(3000, 100, 1, 1), (100_000, 100, 1, 256), (2_000_000, 100, 100, 16), (300_000, 1000, 1000, 16)]
KEYS = 1_000_000
KEYS_PER_TRANSACTION = 4000
READERS = 200
IDLE_S = 10


@contextlib.contextmanager
def new_cluster(args):
    with old_data.Cluster(args, args.programs, voters=3) as cluster:
        cluster.start_cold(args.programs)
        is_healthy = old_data.becomes_true(lambda: cluster.run("check", "--disk-free", 0, check=False)[:2] == b"OK", 60)
        old_data.require(is_healthy, "the brokers preallocate their segments")
        cluster.run("topic", "create", "data")
        yield cluster


def cpu_seconds(process):
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_mib(cluster):
    """Returns the anonymous memory of the largest broker."""
    texts = (Path(f"/proc/{process.pid}/status").read_text() for process in cluster.brokers.values())
    return max(int(text.split("RssAnon:")[1].split()[0]) for text in texts) // 1024


def costs(cluster, work):
    """Returns the log bytes, the bytes that the leader sends, its CPU seconds, and those of a follower."""
    leader = large_transaction.leader_status(cluster)

    def totals():
        status = large_transaction.leader_status(cluster)
        old_data.require(status["term"] == leader["term"], "no election happens")
        cpu = {broker: cpu_seconds(process) for broker, process in cluster.brokers.items()}
        return status["counters"]["bytes_sent"], cpu.pop(leader["id"]), sum(cpu.values()) / len(cpu)

    log_before = large_transaction.log_bytes(cluster, leader["id"])
    before = totals()
    work()
    growth = [after - earlier for after, earlier in zip(totals(), before)]
    return large_transaction.log_bytes(cluster, leader["id"]) - log_before, *growth


def measure_appends(cluster, records, size, batch, in_flight):
    path = cluster.directory / "input"
    path.write_bytes((b"x" * size + b"\n") * records)
    command = ["append", "--topic", "data", "--batch", batch, "--in-flight", in_flight, path]
    log, sent, leader, follower = (cost / records for cost in costs(cluster, lambda: cluster.run(*command)))
    print(f"{size} B, batches of {batch}, {in_flight} in flight: {memory_mib(cluster)} MiB; per record: "
          f"log {log:.0f} B, sent {sent:.0f} B, leader {leader * 1e6:.2f} µs, follower {follower * 1e6:.2f} µs")


def measure_idle(cluster):
    _, sent, leader, follower = (cost / IDLE_S for cost in costs(cluster, lambda: time.sleep(IDLE_S)))
    print(f"idle: {memory_mib(cluster)} MiB, sent {sent:.0f} B/s, leader {leader:.1%}, follower {follower:.1%}")

    appender = cluster.spawn("append", "--topic", "data", stdin=PIPE)
    appender.stdin.write(b"ready\n")
    old_data.finish(appender)
    for _ in range(READERS):
        reader = cluster.spawn("tail", "--topic", "data", "--follow", stdout=PIPE)
        old_data.require(reader.stdout.readline() == b"ready\n", "a reader gets the record")
    print(f"{READERS} clients that follow a topic: {memory_mib(cluster)} MiB")


def measure_keys(cluster):
    path = cluster.directory / "input"
    for first in range(0, KEYS, KEYS_PER_TRANSACTION):
        puts = (f"put {os.urandom(16).hex()} {number:0100}\n" for number in range(first, first + KEYS_PER_TRANSACTION))
        path.write_text("then\n" + "".join(puts))
        cluster.run("kv", "txn", path)
    memory = memory_mib(cluster)

    # A broker writes a checkpoint when it shuts down.
    cluster.brokers[1].terminate()
    cluster.brokers[1].wait(old_data.TIMEOUT_S)
    checkpoint = max((cluster.directory / "broker-1").glob("checkpoint-*")).stat().st_size
    print(f"{KEYS} random keys of 32 B with values of 100 B: {memory} MiB, checkpoint {checkpoint // old_data.MIB} MiB")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs")
    parser.add_argument("--segment-mib", type=int, default=64)
    args = parser.parse_args()
    for measure, *parameters in [[measure_idle], *([measure_appends, *row] for row in APPENDS), [measure_keys]]:
        with new_cluster(args) as cluster:
            measure(cluster, *parameters)


if __name__ == "__main__":
    main()
