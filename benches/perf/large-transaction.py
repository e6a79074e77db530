#!/usr/bin/env python3
"""Compares one large transaction with plain appends of the same file, in alternating runs.

    benches/perf/large-transaction.py [--mb 100] [--runs 5] PROGRAMS      the directory with `sequor`

Each run starts three new brokers in TMPDIR, which should be on a disk, times one `sequor append`, and reads the records
back. Both modes fill their batches. The log bytes are the growth of the leader's segment files, without their
preallocated zeros. The elections are the increase of the Raft term.

Exit code 1: the medians miss a target. The transaction may take 1.05 times the log bytes, must reach 0.9 times the
rate, and must cause no election.
"""
import collections, os, statistics, sys, tempfile, time
from pathlib import Path

from disk_cluster import DiskCluster
from harness import argument_parser, require

MODES = {"plain": ["--batch", 65_536], "transaction": ["--atomic"]}
LOG_BYTES_RATIO_MAX = 1.05
RATE_RATIO_MIN = 0.9

Result = collections.namedtuple("Result", "log_bytes mb_per_s elections")


def measure(args, flags, path):
    with DiskCluster(args, args.programs) as cluster:
        cluster.sequor("topic", "create", "data")
        leader = cluster.leader()
        term = cluster.term()
        bytes_before = cluster.log_bytes(leader)
        os.sync()

        started = time.monotonic()
        cluster.sequor("append", "--topic", "data", *flags, path)
        seconds = time.monotonic() - started

        records = cluster.sequor("tail", "--topic", "data", "--from", 0)
        require(records == path.read_text(), "the topic differs from the input")
        elections = cluster.term() - term
        return Result(cluster.log_bytes(leader) - bytes_before, len(records) / 1e6 / seconds, elections)


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("programs", metavar="PROGRAMS")
    parser.add_argument("--mb", type=int, default=100, help="the size of the input; default: 100")
    parser.add_argument("--record-bytes", type=int, default=1000, help="default: 1000")
    parser.add_argument("--runs", type=int, default=5, help="of each mode; default: 5")
    parser.add_argument("--segment-mib", type=int, default=64, help="default: 64")
    args = parser.parse_args()

    results = {mode: [] for mode in MODES}
    print("| mode | log bytes | MB/s | elections |\n|---|---|---|---|")
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, "input")
        count = args.mb * 1_000_000 // args.record_bytes
        path.write_text("".join(os.urandom(args.record_bytes // 2).hex() + "\n" for _ in range(count)))
        for run in range(args.runs):
            for mode in sorted(MODES, reverse=run % 2 == 1):
                result = measure(args, MODES[mode], path)
                results[mode].append(result)
                print(f"| {mode} | {result.log_bytes:,} | {result.mb_per_s:.1f} | {result.elections} |", flush=True)

    medians = {mode: Result(*map(statistics.median, zip(*runs))) for mode, runs in results.items()}
    bytes_ratio = medians["transaction"].log_bytes / medians["plain"].log_bytes
    rate_ratio = medians["transaction"].mb_per_s / medians["plain"].mb_per_s
    elections = sum(result.elections for result in results["transaction"])
    print(f"\ntransaction / plain: log bytes {bytes_ratio:.4f}, rate {rate_ratio:.2f}; {elections} elections")
    return int(bytes_ratio > LOG_BYTES_RATIO_MAX or rate_ratio < RATE_RATIO_MIN or elections > 0)


if __name__ == "__main__":
    sys.exit(main())
