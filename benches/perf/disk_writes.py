#!/usr/bin/env python3
"""Runs a benchmark against three brokers, each with its disk writes capped by a cgroup. Requires root.

    benches/perf/disk_writes.py target/release -- sequor bench --existing --rate 5000 --size 1024 --seconds 130

The command finds the cluster in SEQUOR_CONTEXT, and the build in its PATH. TMPDIR must be on a disk.
"""
import contextlib, subprocess

from disk_cluster import DiskCluster, throttled
from harness import argument_parser


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--cap-mb", type=int, default=30, help="each broker's limit, in MB per second")
    parser.add_argument("--segment-mib", type=int, default=64)
    parser.add_argument("programs", help="a directory with `sequor`")
    parser.add_argument("command", nargs="+")
    args = parser.parse_args()
    with DiskCluster(args, args.programs) as cluster, contextlib.ExitStack() as stack:
        for process in map(cluster.running.get, cluster.brokers):
            stack.enter_context(throttled(process, cluster.directory, "write", args.cap_mb * 1_000_000))
        segments_before = len(cluster.segments("broker-1"))
        subprocess.run(args.command, env=cluster.environment, check=True)
        print(f"new segments: {len(cluster.segments('broker-1')) - segments_before}")


if __name__ == "__main__":
    main()
