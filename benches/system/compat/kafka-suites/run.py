#!/usr/bin/env python3
"""Runs the unchanged tests of four Kafka clients, from their packages, against Kafka 4.4 and against sequor.

    benches/system/compat/kafka-suites/run.py [--logs DIRECTORY] PROGRAMS [SUITE...]

PROGRAMS is the directory with `sequor` (feature `gateway`). The suites are kafka-go, kafka-python, franz-go and
librdkafka. By default, all of them run.

Fails unless each test that passes only on Kafka is in `differences.toml`, under a difference from docs/kafka*.md.
Also fails on an entry that matches no failure on sequor, unless it is `intermittent`.

kafka-go's tests use fixed ports, so everything runs in a network namespace.
Needs Linux with `unshare` and `ip`, Python 3.11, pip, Go, Java 17 and Maven. librdkafka's tests also need npm, make,
a C++ compiler, and the headers of zlib and OpenSSL.
"""
import argparse, contextlib, fnmatch, json, os, shutil, subprocess, sys, tempfile, tomllib
from pathlib import Path

from go_suites import FranzGo, KafkaGo
from harness import argument_parser
from harness.kafka.install import install_kafka
from librdkafka_suite import Librdkafka
from python_suite import KafkaPython
from running import failures
from servers import start_kafka, start_sequor

HERE = Path(__file__).resolve().parent
# A suite can `install` itself in its `home`, and `run` its tests. It expects `kafka_brokers` with `kafka_settings`,
# and that a topic that is created automatically has its number of `partitions`.
SUITES = {"kafka-go": KafkaGo(), "kafka-python": KafkaPython(), "franz-go": FranzGo(), "librdkafka": Librdkafka()}


def install(suite):
    if not (suite.home / "installed").exists():
        shutil.rmtree(suite.home, ignore_errors=True)
        suite.home.mkdir()
        suite.install()
        (suite.home / "installed").touch()


def run_suite(suite, logs, start, *arguments):
    shutil.rmtree(logs, ignore_errors=True)
    with contextlib.ExitStack() as stack:
        start(stack, logs, suite, *arguments)
        results = dict(suite.run(logs))
    (logs / "results.json").write_text(json.dumps(results, indent=0))
    return results


def compare(suite, kafka, sequor):
    """Prints a summary, and yields the problems."""
    passing = {test for test, result in kafka.items() if result == "PASS"}
    on_both = {test for test in passing if sequor.get(test) == "PASS"}
    not_run = {test for test in passing if sequor.get(test, "SKIP") == "SKIP"}
    differing = passing & failures(sequor) | not_run
    print(f"{suite}: {len(kafka)} tests, {len(passing)} pass on Kafka, {len(on_both)} of those on sequor")
    for test in sorted(failures(kafka)):
        print(f"       fails on Kafka: {test} (sequor: {sequor.get(test)})")
    if len(passing) < 0.8 * len(kafka):
        yield "too few tests pass on Kafka"
    guide = " ".join(word for page in HERE.parents[3].glob("docs/kafka*.md") for word in page.read_text().split())
    explained = set()
    for difference, suites in tomllib.loads((HERE / "differences.toml").read_text()).items():
        matches = {pattern: fnmatch.filter(failures(sequor) | not_run, pattern) for pattern in suites.get(suite, [])}
        if not suites.get("intermittent"):
            yield from (f"stale entry: {pattern}" for pattern, tests in matches.items() if not tests)
        if tests := set().union(*matches.values()):
            print(f"{len(tests & differing):6} known: {difference}")
            explained |= tests
            if difference not in guide:
                yield f"not in docs/kafka*.md: {difference}"
    yield from (f"passes only on Kafka: {test}" for test in sorted(differing - explained))


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--logs", help="where to keep the logs. Kafka's results of an earlier run there are reused")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("programs", type=os.path.abspath)
    parser.add_argument("suites", nargs="*", default=list(SUITES))
    options = parser.parse_args()
    if unknown := set(options.suites) - SUITES.keys():
        parser.error(f"unknown suites: {', '.join(sorted(unknown))}")
    if not options.in_namespace:
        install_kafka()
        for name in options.suites:
            install(SUITES[name])
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", sys.executable, *sys.argv, "--in-namespace"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    logs = Path(options.logs or tempfile.mkdtemp(prefix="kafka-suites-")).resolve()
    print("logs in", logs, flush=True)
    problems = []
    for name in options.suites:
        saved = logs / name / "kafka/results.json"
        if not saved.exists():
            run_suite(SUITES[name], saved.parent, start_kafka)
        kafka = json.loads(saved.read_text())
        sequor = run_suite(SUITES[name], logs / name / "sequor", start_sequor, options.programs)
        problems += [f"FAILED {name}: {problem}" for problem in compare(name, kafka, sequor)]
    if not problems and not options.logs:
        shutil.rmtree(logs)
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
