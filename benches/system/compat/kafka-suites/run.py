#!/usr/bin/env python3
"""Runs the unchanged tests of kafka-go and kafka-python, from their packages, against Kafka 4.4 and against sequor.

    benches/system/compat/kafka-suites/run.py [--logs DIRECTORY] PROGRAMS

PROGRAMS is the directory with `sequor` (feature `gateway`).

Fails unless each test that passes only on Kafka is in `differences.toml`, under a difference from docs/kafka*.md.
Also fails on an entry that matches no failure on sequor.

kafka-go's tests use fixed ports, so everything runs in a network namespace.
Needs Linux with `unshare` and `ip`, Python 3.11, pip, Go, Java 17 and Maven.
"""
import argparse, contextlib, fnmatch, json, os, re, shutil, subprocess, sys, tempfile, tomllib
from pathlib import Path
from xml.etree import ElementTree

from harness import CACHE, Cluster, Processes, argument_parser, is_listening, wait_for
from harness.kafka.install import JARS, install_kafka, version
from harness.kafka.programs import SINGLE_NODE, SMALL_JVM, start_node

HERE = Path(__file__).resolve().parent
GO_MODULE = "github.com/segmentio/kafka-go"
GO_VERSION = "v0.4.51"
GO_PACKAGES = ["", "/compress", "/topics", "/sasl"]  # Those with tests that need a broker.
PYTHON_VERSION = "3.0.13"
PYTHON_PACKAGES = ["pytest==9.2.0", "pytest-mock==3.17.0", "pytest-timeout==2.4.0", "python-snappy==0.7.3",
                   "lz4==4.4.5", "zstandard==0.26.0"]
HOME = CACHE / f"kafka-suites-{GO_VERSION}-{PYTHON_VERSION}"
TEST_TIMEOUT_S = 150
# The suites expect two listeners, these users, an authorizer, transactions and large batches.
KAFKA_SETTINGS = """listeners=PLAINTEXT://localhost:9092,SASL_PLAINTEXT://localhost:9093,CONTROLLER://localhost:9094
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
advertised.listeners=PLAINTEXT://localhost:9092,SASL_PLAINTEXT://localhost:9093
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer allow.everyone.if.no.acl.found=true
super.users=User:ANONYMOUS message.max.bytes=200000000"""
SUITE_SETTINGS = {
    "kafka-go": "node.id=1 controller.quorum.voters=1@localhost:9094",
    "kafka-python": "node.id=0 controller.quorum.voters=0@localhost:9094 group.initial.rebalance.delay.ms=0 "
                    "group.min.session.timeout.ms=1000 num.partitions=4",
}
KAFKA_LOGINS = """KafkaServer {
    org.apache.kafka.common.security.plain.PlainLoginModule required user_adminplain="admin-secret";
    org.apache.kafka.common.security.scram.ScramLoginModule required;
};"""


def at_home(*command):
    return subprocess.check_output(command, cwd=HOME, text=True)


def install():
    install_kafka()
    if (HOME / "installed").exists():
        return
    shutil.rmtree(HOME, ignore_errors=True)
    HOME.mkdir()
    at_home("go", "mod", "init", "suite")
    at_home("go", "get", "-t", f"{GO_MODULE}@{GO_VERSION}")
    at_home("go", "test", "-mod=mod", "-vet=off", "-c", *(GO_MODULE + package for package in GO_PACKAGES))
    pip = [sys.executable, "-m", "pip", "-q"]
    at_home(*pip, "install", "-t", "python", *PYTHON_PACKAGES)
    at_home(*pip, "download", "--no-deps", "--no-binary", "kafka-python", f"kafka-python=={PYTHON_VERSION}")
    at_home("tar", "xf", f"kafka_python-{PYTHON_VERSION}.tar.gz")
    # The package omits two files that its tests import. The second one manages broker processes.
    tests = HOME / f"kafka_python-{PYTHON_VERSION}/test"
    (tests / "__init__.py").touch()
    (tests / "service.py").write_text("ExternalService = SpawnedService = lambda *_: None\n")
    (HOME / "installed").touch()


def start_kafka(stack, logs, suite):
    processes = stack.enter_context(Processes(logs))
    logins = processes.append("jaas.conf", [KAFKA_LOGINS])
    jvm = [*SMALL_JVM, "-Xmx700m", f"-Djava.security.auth.login.config={logins}"]
    users = [f"--add-scram=SCRAM-SHA-{bits}=[name=adminscram{bits},password=admin-secret-{bits}]"
             for bits in (256, 512)]
    start_node(processes, "kafka", SINGLE_NODE + KAFKA_SETTINGS.split() + SUITE_SETTINGS[suite].split(), jvm, users)
    wait_for("Kafka", lambda: is_listening("127.0.0.1:9092") and is_listening("127.0.0.1:9093"))
    stack.callback(processes.require_running)


def start_sequor(stack, logs, programs):
    """Starts a cluster for each listener, because the gateways of one cluster advertise each other."""
    for port, flags in (9092, []), (9093, ["--bearer-tokens", "tokens.txt"]):
        cluster = stack.enter_context(Cluster(logs / str(port), programs, brokers=1))
        cluster.append("tokens.txt", ["adminplain longer-admin-secret"])
        cluster.grant("adminplain", "read topic:*", "append topic:*")
        cluster.start_gateway("gateway", "--kafka-advertise", f"localhost:{port}", *flags, kafka=f"127.0.0.1:{port}")
        stack.callback(cluster.require_running)


def run_logged(command, directory, log, **variables):
    variables = os.environ | variables | {"KAFKA_VERSION": version("kafka-clients")}
    with open(log, "w") as file:
        subprocess.run(command, cwd=directory, env=variables, stdout=file, stderr=file)
    return log.read_text(errors="replace")


def failures(results):
    """Returns the failed tests, without the parents of failed subtests."""
    failed = [test for test, result in results.items() if result == "FAIL"]
    return {test for test in failed if not any(other.startswith(f"{test}/") for other in failed)}


def go_test(program, directory, logs, test):
    """Returns the results of a test and its subtests. Repeats alone each subtest that a panic has interrupted."""
    pattern = "/".join(f"^{re.escape(part)}$" for part in test.split("/"))
    command = [program, "-test.v", "-test.parallel=16", f"-test.timeout={TEST_TIMEOUT_S}s", f"-test.run={pattern}"]
    log = logs / f"{program.stem}-{test.replace('/', '-')}.log"
    # kafka-go's README recommends this variable from Kafka 2.3.1 on.
    output = run_logged(command, directory, log, KAFKA_SKIP_NETTEST="1")
    results = {name: result for result, name in re.findall(r"--- (PASS|FAIL|SKIP): (\S+)", output)}
    for name in re.findall(rf"=== RUN +({re.escape(test)}/\S+)", output):
        if name not in results:
            results = go_test(program, directory, logs, name) | results
    return {test: "FAIL"} | results


def kafka_go(logs):
    """Yields each test and subtest with its result."""
    source = at_home("go", "list", "-m", "-f", "{{.Dir}}", GO_MODULE).strip()
    for package in GO_PACKAGES:
        program = HOME / f"{Path(GO_MODULE + package).name}.test"
        for test in at_home(program, "-test.list=^Test").split():
            results = go_test(program, source + package, logs, test)
            # Some tests race with Kafka's asynchronous creation and deletion of topics. sequor gets no second attempt.
            for _ in range(2 if logs.name == "kafka" else 0):
                for name in failures(results):
                    results |= go_test(program, source + package, logs, name)
            for name, result in results.items():
                yield f"{package}/{name}".lstrip("/"), result


def kafka_python(logs):
    """Yields each test with its result. The tests of TLS and SASL cannot use an external broker."""
    files = [f"test/integration/test_{name}_integration.py" for name in ("admin", "consumer", "producer")]
    command = [sys.executable, "-m", "pytest", "-v", "--tb=native", "--log-level=INFO", f"--timeout={TEST_TIMEOUT_S}",
               "--timeout-method=signal", f"--junit-xml={logs}/pytest.xml", *files]
    run_logged(command, HOME / f"kafka_python-{PYTHON_VERSION}", logs / "pytest.log", PYTHONPATH=f"{HOME}/python",
               KAFKA_URI="kafka://localhost:9092", KAFKA_ROOT=JARS)
    for case in ElementTree.parse(logs / "pytest.xml").iter("testcase"):
        tags = {child.tag for child in case}
        yield case.get("name"), "FAIL" if tags & {"failure", "error"} else "SKIP" if "skipped" in tags else "PASS"


def run_suite(suite, logs, start, *arguments):
    shutil.rmtree(logs, ignore_errors=True)
    with contextlib.ExitStack() as stack:
        start(stack, logs, *arguments)
        results = dict(suite(logs))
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
    options = parser.parse_args()
    if not options.in_namespace:
        install()
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", sys.executable, *sys.argv, "--in-namespace"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    logs = Path(options.logs or tempfile.mkdtemp(prefix="kafka-suites-")).resolve()
    print("logs in", logs, flush=True)
    problems = []
    for name, suite in ("kafka-go", kafka_go), ("kafka-python", kafka_python):
        saved = logs / name / "kafka/results.json"
        if not saved.exists():
            run_suite(suite, saved.parent, start_kafka, name)
        kafka = json.loads(saved.read_text())
        sequor = run_suite(suite, logs / name / "sequor", start_sequor, options.programs)
        problems += [f"FAILED {name}: {problem}" for problem in compare(name, kafka, sequor)]
    if not problems and not options.logs:
        shutil.rmtree(logs)
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
