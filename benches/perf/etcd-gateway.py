#!/usr/bin/env python3
"""Benchmarks etcd's Go client against etcd 3.7 and sequor's gateway: three nodes each on this machine, alternating.

    benches/perf/etcd-gateway.py [--rounds N] [--seconds S] [--in-flight N] [--keys FEW,MANY] [--size BYTES] [--rest S]

Each round starts each system twice with empty data. With FEW keys, it measures memory, concurrent gets, sequential puts
and concurrent puts. With MANY keys, it measures only memory. Memory is the total RssAnon of all server processes,
--rest seconds after the keys were written. It excludes mapped files, such as etcd's database. Prints the medians of the
rounds.

sequor runs three brokers and one gateway. With etcd, the client connects to all three members. Requires Go. Set
PROGRAMS=DIR to use prebuilt sequor binaries.
"""
import collections, json, os, statistics, subprocess, sys, tempfile, time

from harness import REPOSITORY, argument_parser
from harness.etcd import Etcd, Sequor

CLIENT_SOURCE = REPOSITORY / "benches/system/compat/etcd-client"


def built_programs():
    if "PROGRAMS" in os.environ:
        return os.path.realpath(os.environ["PROGRAMS"])
    build = ["cargo", "build", "--locked", "--release", "-p", "sequor", "--features", "full"]
    subprocess.run(build, cwd=REPOSITORY, check=True)
    return os.path.join(REPOSITORY, os.environ.get("CARGO_TARGET_DIR", "target"), "release")


def measure(servers, client, keys, with_loads, options):
    """Yields the label and the value of each table row."""

    def run(*arguments):
        common = ["--endpoints", ",".join(servers.endpoints), "--keys", keys, "--size", options.size]
        return json.loads(subprocess.check_output([client, *map(str, [*arguments, *common])]))

    def load(op, in_flight):
        return run("load", "--op", op, "--in-flight", in_flight, "--seconds", options.seconds)

    run("fill")
    time.sleep(options.rest)
    yield f"RssAnon with {keys:,} keys, MiB", sum(server.anonymous_mib() for server in servers.running.values())
    if with_loads:
        yield f"gets/s, {options.in_flight} in flight", load("get", options.in_flight)["ops_per_s"]
        yield "p99 of a put, 1 in flight, µs", load("put", 1)["p99_us"]
        yield f"puts/s, {options.in_flight} in flight", load("put", options.in_flight)["ops_per_s"]


def main():
    options = argument_parser(__doc__)
    for name, default in {"rounds": 3, "seconds": 10, "in-flight": 256, "size": 256, "rest": 10}.items():
        options.add_argument(f"--{name}", type=int, default=default, help=f"default: {default}")
    options.add_argument("--keys", default="10000,1000000", help="default: %(default)s")
    options = options.parse_args()
    few, many = map(int, options.keys.split(","))
    programs, rows = built_programs(), collections.defaultdict(lambda: {"sequor": [], "etcd": []})
    with tempfile.TemporaryDirectory(prefix="etcd-gateway-") as scratch:
        client = f"{scratch}/etcd-client"
        subprocess.run(["go", "build", "-o", client, "."], cwd=CLIENT_SOURCE, check=True)
        for number in range(options.rounds):
            for keys, with_loads in (few, True), (many, False):
                for system in ["sequor", "etcd"][:: -1 if number % 2 else 1]:
                    with tempfile.TemporaryDirectory(dir=scratch) as directory:
                        servers = Etcd(directory) if system == "etcd" else Sequor(directory, programs, ["gateway"])
                        with servers:
                            for row, value in measure(servers, client, keys, with_loads, options):
                                print(f"round {number + 1}, {system}: {row}: {value:,.0f}", file=sys.stderr)
                                rows[row][system].append(value)
    print("| | sequor | etcd | sequor / etcd |\n|---|---:|---:|---:|")
    for row in sorted(rows, key=lambda row: row.startswith("RssAnon")):
        ours, theirs = map(statistics.median, rows[row].values())
        print(f"| {row} | {ours:,.0f} | {theirs:,.0f} | {ours / theirs:.2f} |")


if __name__ == "__main__":
    main()
