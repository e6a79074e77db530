#!/usr/bin/env python3
"""Chaos test of retention: a topic that is kept for ever outlives many windows of the log, and the disks stay small.

    benches/system/chaos/retention.py [--gigabytes 5] PROGRAMS          the directory with `sequor`

Three brokers have a window of 200 MB, and one second of key history. In each round, one producer appends 100 MB to the
topic `noise`, which retains as much, and another appends its share of 10 MB to the topic `audit`. The leader is killed
with SIGKILL in every fifth round, while both write. In the end, `audit` must have each record once and in order, and no
data directory may ever have exceeded 600 MB.
"""
import contextlib

from harness import Cluster, argument_parser, require, scratch_directory
from harness.processes import repeating

SETTINGS = {"window_bytes": 200_000_000, "segment_bytes": 12 << 20}
DISK_BYTES_MAX = 600_000_000
ROUND_BYTES, AUDIT_BYTES, RECORD_BYTES = 100_000_000, 10_000_000, 1000
ROUNDS_PER_KILL = 5


def directory_bytes(path):
    total = 0
    for file in path.iterdir():
        with contextlib.suppress(FileNotFoundError):  # The broker has just deleted it.
            total += file.stat().st_size
    return total


class WatchedCluster(Cluster):
    peak_bytes = 0

    def start_append(self, topic, producer, batch, file):
        return self.start(topic, ["sequor", "append", "--topic", topic, "--producer", producer, "--batch", batch, file])

    def measure_disks(self):
        sizes = [directory_bytes(self.directory / "cluster" / broker) for broker in self.brokers]
        self.peak_bytes = max(self.peak_bytes, *sizes)


def run_rounds(cluster, scratch, rounds):
    """Returns the lines that were written to `audit`."""
    noise, audit, lines = scratch / "noise", scratch / "audit", []
    noise.write_text(("x" * (RECORD_BYTES - 1) + "\n") * (ROUND_BYTES // RECORD_BYTES))
    for number in range(rounds):
        count = AUDIT_BYTES // RECORD_BYTES * (number + 1) // rounds
        lines += [f"{index:0{RECORD_BYTES - 1}}\n" for index in range(len(lines), count)]
        audit.write_text("".join(lines))
        commands = [("noise", f"noise/{number}", "500", noise), ("audit", "audit", "3", audit)]
        writers = [cluster.start_append(*command) for command in commands]
        if number % ROUNDS_PER_KILL == ROUNDS_PER_KILL - 1:
            cluster.restart(cluster.leader())
        for writer in writers:
            writer.require_success()
        print(f"round {number + 1} of {rounds}: at most {cluster.peak_bytes // 10**6} MB on a disk", flush=True)
    return lines


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--gigabytes", type=float, default=5)
    parser.add_argument("programs")
    args = parser.parse_args()
    with (scratch_directory("chaos-retention") as scratch,
          WatchedCluster(scratch, args.programs, request_timeout="2min", **SETTINGS) as cluster):
        with repeating(cluster.measure_disks, 0.05):
            cluster.sequor("topic", "create", "audit", "--retention", "forever")
            cluster.sequor("topic", "create", "noise", "--retention", "100MB")
            cluster.sequor("kv", "retain", "1s")
            lines = run_rounds(cluster, scratch, round(args.gigabytes * 1e9 / ROUND_BYTES))
            require(cluster.sequor("tail", "--topic", "audit", "--from", "start") == "".join(lines), "audit differs")
        for broker in cluster.brokers:
            cluster.running[broker].require_running()
        require(cluster.peak_bytes <= DISK_BYTES_MAX, f"a data directory has reached {cluster.peak_bytes} B")
    print(f"audit has each of its {len(lines)} records once")


if __name__ == "__main__":
    main()
