#!/usr/bin/env python3
"""Compares what retained records cost in two builds: the size of the checkpoint, memory, and the time to replay them.

    benches/perf/retained-data.py OLD NEW      two directories with a release build of `sequor`

Each build runs one broker in TMPDIR, which needs 10 GiB. The costs per TiB are extrapolated from the growth between a
quarter of the log and all of it. Anonymous memory is sampled after a restart. The builds take turns to replay that
quarter.
"""
import statistics, time
from subprocess import PIPE

from disk_cluster import MIB, TIMEOUT_S, DiskCluster
from harness import argument_parser, require

# The size of a record in bytes, the records per batch, and the MiB of input.
LOGS = [(1023, 64, 4096), (127, 1, 256)]
REPLAYS = 7
BROKER = "broker-1"


def append_and_measure(cluster, size, batch, mib):
    """Returns the bytes of the log, of the checkpoint and of anonymous memory."""
    appender = cluster.start_client("append", "--topic", "data", "--batch", batch, "--in-flight", 256, stdin=PIPE)
    one_mib = (b"x" * size + b"\n") * (MIB // (size + 1))
    appender.stdin.writelines([one_mib] * mib)
    appender.stdin.close()
    require(appender.wait(TIMEOUT_S) == 0, "the append has failed")

    # A broker writes a checkpoint when it shuts down.
    cluster.running[BROKER].terminate()
    cluster.running[BROKER].wait(TIMEOUT_S)
    cluster.restart(BROKER)
    cluster.wait_until_caught_up(cluster.brokers)
    checkpoint = max(cluster.directory.glob(f"cluster/{BROKER}/checkpoint-*[0-9]")).stat().st_size
    return cluster.log_bytes(BROKER), checkpoint, cluster.running[BROKER].anonymous_mib() * MIB


def replay_seconds(cluster, flags):
    started = time.monotonic()
    require(cluster.start_client("tail", "--from", "start", *flags).wait() == 0, "the replay has failed")
    return time.monotonic() - started


def compare(old, new, size, batch, mib):
    print(f"{mib} MiB in records of {size} B, {batch} per batch")
    clusters = {"old": old, "new": new}
    before = {name: append_and_measure(cluster, size, batch, mib // 4) for name, cluster in clusters.items()}
    for source, flags in ("log", []), ("topic", ["--topic", "data"]):
        ratios = [replay_seconds(old, flags) / replay_seconds(new, flags) for _ in range(REPLAYS)]
        print(f"  replay of the {source}: {statistics.median(ratios):.0%} of the old rate "
              f"({min(ratios):.0%} to {max(ratios):.0%})", flush=True)
    for name, cluster in clusters.items():
        after = append_and_measure(cluster, size, batch, mib * 3 // 4)
        log, checkpoint, memory = (end - start for start, end in zip(before[name], after))
        print(f"  {name}, per TiB: checkpoint {checkpoint / log * MIB:.0f} MiB, memory {memory / log * MIB:.0f} MiB")


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("old")
    parser.add_argument("new")
    parser.add_argument("--segment-mib", type=int, default=64)
    args = parser.parse_args()
    for log in LOGS:
        with DiskCluster(args, args.old, brokers=1) as old, DiskCluster(args, args.new, brokers=1) as new:
            compare(old, new, *log)


if __name__ == "__main__":
    main()
