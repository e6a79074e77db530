#!/usr/bin/env python3
"""Times the examples of the guides on three brokers, and compares builds in alternating runs.

    cargo build --release -p sequor -p sequor-lab --bins --example guide
    benches/perf/guide.py target/release                          the main workloads
    benches/perf/guide.py OLD target/release --runs 5             the last column is the ratio of the medians
    benches/perf/guide.py target/release --rtt 5ms --only all     all examples, with 1 and 256 callers

A build is a directory with `sequor`, and with `guide` or `examples/guide`. For a commit without the benchmark, copy
benches/perf/guide to its tools/src/bin, and see recent.rs. `--rtt` needs `sequor-lab` in the last build.

Each run starts new brokers in TMPDIR, which should be on a disk. The output is a table of the medians per second on a
terminal, and otherwise JSON lines with all runs.
"""
import collections, json, statistics, sys
from pathlib import Path

from harness import Cluster, argument_parser, free_addresses, scratch_directory

TIMEOUT_S = 1800
# A build without a workload is compared by the one that did the same work there.
PREDECESSORS = {"handler-loop": "commit-each"}


class DistantCluster(Cluster):
    """A proxy delays all traffic, that of the clients too."""

    def __init__(self, directory, programs, lab, rtt):
        super().__init__(directory, programs)
        self.proxy = [lab, "delay", "--rtt", rtt]

    def set_up(self):
        addresses = free_addresses(6)
        advertised, listening = addresses[:3], addresses[3:]
        self.sequor("certs", "init", "cluster", "--brokers", 3, "--listen", ",".join(advertised))
        self.start("proxy", [*self.proxy, *map("=".join, zip(advertised, listening))])
        for name, listen in zip(self.brokers, listening):
            self.start(name, ["sequor", "serve", "--config", f"cluster/{name}.toml", "--set", f"listen={listen}"])
        self.wait_for_quorum()


def measure(args, build):
    program = next((path for path in [build / "guide", build / "examples/guide"] if path.exists()), build / "guide")
    with scratch_directory("guide") as directory:
        lab = args.builds[-1] / "sequor-lab"
        with DistantCluster(directory, build, lab, args.rtt) if args.rtt else Cluster(directory, build) as cluster:
            command = [program, "--seconds", args.seconds, "--callers", args.callers, *args.only]
            return [json.loads(line) for line in cluster.run(command, timeout=TIMEOUT_S).splitlines()]


def print_table(builds, rates):
    print(f"{'workload':24}{'callers':>8}" + "".join(f"{build.name:>14}" for build in builds))
    for name, callers in dict.fromkeys(key[1:] for key in sorted(rates, key=lambda key: key[0] != builds[-1])):
        runs = [rates.get((build, name, callers)) or rates.get((build, PREDECESSORS.get(name), callers))
                for build in builds]
        medians = [statistics.median(values) if values else None for values in runs]
        ratio = f"{medians[-1] / medians[0]:10.2f}" if len(builds) > 1 and all(medians) else ""
        print(f"{name:24}{callers:8}" + "".join(f"{rate or 0:14,.0f}" for rate in medians) + ratio)


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("builds", nargs="+", type=lambda path: Path(path).resolve(), metavar="BUILD")
    parser.add_argument("--only", nargs="+", default=[], metavar="WORKLOAD", help="workloads, or `all`")
    parser.add_argument("--callers", default="1,256", help="for the workloads of --only; default: 1,256")
    parser.add_argument("--seconds", type=float, default=3, help="of each workload; default: 3")
    parser.add_argument("--runs", type=int, default=1, help="of each build; default: 1")
    parser.add_argument("--rtt", help="the round trip between any two processes, such as 5ms; default: none")
    parser.add_argument("--table", action="store_true", help="print the table even without a terminal")
    args = parser.parse_args()

    rates = collections.defaultdict(list)
    for run in range(args.runs):
        for build in args.builds[::-1] if run % 2 else args.builds:
            for row in measure(args, build):
                rates[build, row["workload"], row["callers"]].append(row["per_second"])

    if args.table or sys.stdout.isatty():
        print_table(args.builds, rates)
    else:
        for (build, name, callers), values in rates.items():
            print(json.dumps({"build": str(build), "workload": name, "callers": callers, "per_second": values}))


if __name__ == "__main__":
    main()
