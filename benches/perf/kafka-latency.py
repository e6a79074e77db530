#!/usr/bin/env python3
"""Measures the latency from a Kafka producer to a consumer through a gateway, alternating between builds.

    benches/perf/kafka-latency.py [--rounds 3] BUILD...    BUILD has a release build of `sequor` (feature `gateway`)

Requires Go. Each run starts three brokers and a gateway. franz-go, with its default settings, sends 5,000 records of
1 KiB per second to 16 partitions in an open loop, and consumes them. A latency starts at the scheduled send time.
There is no warm-up, so the figures include the start of both clients. Each run prints one line of JSON to stderr,
with the maximum latency in each 250 ms.

franz-go lingers for 10 ms before it sends a batch. If its consumer does not find the topic, it waits 250 ms before it
asks again: `--late-topic` shows how that one wait decides the p99 of a short run.
"""
import json, statistics, sys

from harness import REPOSITORY, Cluster, argument_parser, scratch_directory
from harness.processes import run

CLIENT_SOURCE = REPOSITORY / "benches/perf/kafka-latency"
COLUMNS = {"p50_ms": "p50", "p99_ms": "p99", "p999_ms": "p99.9", "max_ms": "maximum"}


def measure(directory, build, client):
    with Cluster(directory, build) as cluster:
        gateway = cluster.start_gateway(kafka=True)
        printed = cluster.run([*client, f"-address={gateway.kafka}"], stderr=None, timeout=None)
        cluster.require_no_gateway_errors()
    return json.loads(printed)


def print_table(results):
    print(f"| ms: median (min to max) | {' | '.join(COLUMNS.values())} |\n|---|{'--:|' * len(COLUMNS)}")
    for latency in "end-to-end", "acknowledgement":
        for build, runs in results.items():
            columns = [[each[latency][column] for each in runs] for column in COLUMNS]
            cells = [f"{statistics.median(each):.1f} ({min(each):.1f} to {max(each):.1f})" for each in columns]
            print(f"| {latency}, {build} | {' | '.join(cells)} |")


def main():
    options = argument_parser(__doc__)
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--seconds", type=float, default=8)
    options.add_argument("--late-topic", action="store_true", help="start the consumer before the topic exists")
    options.add_argument("--verbose", action="store_true", help="log every request of the clients to stderr")
    options.add_argument("builds", nargs="+", metavar="BUILD")
    options = options.parse_args()
    results = {build: [] for build in options.builds}
    with scratch_directory("kafka-latency") as scratch:
        client = [scratch / "client", f"-duration={options.seconds}s", f"-late-topic={options.late_topic}",
                  f"-verbose={options.verbose}"]
        run(["go", "build", "-o", client[0], "."], cwd=CLIENT_SOURCE, timeout=None)
        for number in range(options.rounds):
            for build in options.builds[:: -1 if number % 2 else 1]:
                with scratch_directory("kafka-latency") as directory:
                    result = measure(directory, build, client)
                print(json.dumps({"round": number, "build": build} | result), file=sys.stderr)
                results[build].append(result)
    print_table(results)


if __name__ == "__main__":
    main()
