"""The tests of librdkafka."""
import concurrent.futures, fnmatch, os, re, shlex

from harness import CACHE
from harness.kafka.programs import TOOLS, small_java
from running import failures, output, run_logged

# Confluent's package for Node.js has the source of librdkafka with its tests.
PACKAGE = "@confluentinc/kafka-javascript@1.11.1"
CONFIGURE_FLAGS = ["--disable-optimization", "--disable-debug-symbols", "--disable-curl", "--disable-gssapi",
                   "--disable-zstd", "--disable-lz4-ext"]
OMITTED = [
    "*_mock",  # These use librdkafka's mock broker, although they are not marked as local.
    "*_share_consumer_*", "*_auth", "0109_*",  # These need share groups or Kafka's ACLs, which sequor does not offer.
    "0097_*", "0126_*", "0135_*", "0142_*",  # These need TLS or SASL.
    "0053_*", "0098_*", "0101_*", "0110_*",  # These need RapidJSON.
    "0055_*",  # It measures latencies, so it needs an idle machine.
]
# These mark the tests that need no broker, that the runner skips, or that need a broker with other settings.
OMITTED_FLAGS = r"TEST_F_LOCAL|TEST_F_MANUAL|TEST_F_KNOWN_ISSUE\b|noautocreate"
# A file ends at its first failure. So each subtest of these long files gets its own process.
SPLIT = ["0045", "0081", "0102", "0103", "0113", "0137"]
# These files would keep the CPU busy for minutes. The runner's quick mode gives them fewer records.
QUICK = ["0038"]
# These files have deadlines of about a second, so they run first, and alone. The others mostly wait for timeouts.
ALONE = ["0001", "0033", "0040", "0045"]
CONCURRENT_TESTS = 10
TIMEOUT_S = 600


def list_subtests(file):
    """Returns the names of the subtests that need a broker."""
    functions = dict(re.findall(r"(?ms)^(?:static )?(?:void |int )?(\w+)\((.*?)^}", file.read_text()))
    local = "".join(body for name, body in functions.items() if re.fullmatch(r"main_\w+_(local|mock)", name))
    return [name for name, body in functions.items() if "SUB_TEST" in body and f" {name}(" not in local]


class Librdkafka:
    version = "2.16.0"
    home = CACHE / f"kafka-suites-librdkafka-{version}"
    source = home / "package/deps/librdkafka"
    tests = source / "tests"
    partitions = 4
    kafka_brokers = 3  # The tests of transactions ask for three replicas.
    kafka_settings = "node.id=1 controller.quorum.voters=1@localhost:9094"

    def install(self):
        archive = output(self.home, "npm", "pack", "--silent", PACKAGE).strip()
        output(self.home, "tar", "xf", archive)
        output(self.source, "./configure", *CONFIGURE_FLAGS)
        output(self.source, "make", f"-j{os.cpu_count()}", "libs")
        output(self.tests, "make", f"-j{os.cpu_count()}", "build")
        (self.tests / "test.conf").write_text("bootstrap.servers=localhost:9092\ntest.timeout.multiplier=3\n")
        # Some tests create topics with this script of Kafka's distribution.
        script = self.home / "bin/kafka-topics.sh"
        script.parent.mkdir()
        script.write_text(f'#!/bin/sh\nexec {shlex.join(small_java(f"{TOOLS}.TopicCommand"))} "$@"\n')
        script.chmod(0o755)

    def run(self, logs):
        """Returns each file, or each subtest of a split file, with its result."""
        tests = list(self.list_tests())
        results = {test: self.run_test(logs, test) for test in tests if test[:4] in ALONE}
        # The longest tests are near the end.
        results |= self.run_concurrently(logs, [test for test in reversed(tests) if test not in results])
        # Some tests race with Kafka's asynchronous creation and deletion of topics. sequor gets no second attempt.
        for _ in range(2 if logs.name == "kafka" else 0):
            results |= self.run_concurrently(logs, failures(results))
        return results.items()

    def list_tests(self):
        """Yields the tests that need a broker, as FILE or FILE/SUBTEST."""
        entries = re.findall(r"_TEST\((\d{4}_\w+),([^)]*)", (self.tests / "test.c").read_text())
        names = [name for name, flags in entries if not re.search(OMITTED_FLAGS, flags)]
        numbers = {name[:4] for name in names if not any(fnmatch.fnmatch(name, pattern) for pattern in OMITTED)}
        for file in sorted(self.tests.glob("[0-9]*.c*")):
            if file.name[:4] in SPLIT:
                yield from (f"{file.stem}/{name}" for name in list_subtests(file))
            elif file.name[:4] in numbers:
                yield file.stem

    def run_concurrently(self, logs, tests):
        with concurrent.futures.ThreadPoolExecutor(CONCURRENT_TESTS) as pool:
            return dict(zip(tests, pool.map(lambda test: self.run_test(logs, test), tests)))

    def run_test(self, logs, test):
        file, _, subtest = test.partition("/")
        number = file[:4]
        # `-L` omits the tests that need no broker, and `-p1` runs the tests of a file one after another.
        command = ["timeout", str(TIMEOUT_S), "./test-runner", "-L", "-p1", *(["-Q"] if number in QUICK else [])]
        selection = {"TESTS": number} | ({"SUBTESTS": f"{subtest}:"} if subtest else {})
        text = run_logged(command, self.tests, logs / f"{test.replace('/', '-')}.log", **selection,
                          LD_LIBRARY_PATH="../src:../src-cpp", KAFKA_PATH=self.home, BROKERS="localhost:9092")
        if "ALL TESTS PASSED" not in text or re.search(r"\| +FAILED \|", text):
            return "FAIL"
        passed = rf"\[ {subtest}:.*: PASS" if subtest else rf"Test {number}\w+ PASSED"
        return "PASS" if re.search(passed, text) else "SKIP"
