"""The tests of kafka-go and franz-go."""
import re
from pathlib import Path

from harness import CACHE
from running import failures, output, run_logged


class GoSuite:
    """The tests of some `packages` of a `module`, which get the environment `variables`."""

    partitions = 1
    kafka_brokers = 1

    def install(self):
        output(self.home, "go", "mod", "init", "suite")
        output(self.home, "go", "get", "-t", f"{self.module}@{self.version}")
        packages = [self.module + package for package in self.packages]
        output(self.home, "go", "test", "-mod=mod", "-vet=off", "-c", *packages)

    def run(self, logs):
        """Yields each test and subtest with its result."""
        source = output(self.home, "go", "list", "-m", "-f", "{{.Dir}}", self.module).strip()
        for package in self.packages:
            program = self.home / f"{Path(self.module + package).name}.test"
            directory = Path(source + package)
            for test in self.list_tests(program, directory):
                results = self.run_test(program, directory, logs, test)
                # Some tests race with Kafka's asynchronous creation and deletion of topics.
                # sequor gets no second attempt.
                for _ in range(2 if logs.name == "kafka" else 0):
                    for name in failures(results):
                        results |= self.run_test(program, directory, logs, name)
                for name, result in results.items():
                    yield f"{package}/{name}".lstrip("/"), result

    def list_tests(self, program, directory):
        return output(directory, program, "-test.list=^Test").split()

    def run_test(self, program, directory, logs, test):
        """Returns the results of a test and its subtests. Repeats alone each subtest that a panic has interrupted."""
        pattern = "/".join(f"^{re.escape(part)}$" for part in test.split("/"))
        command = [program, "-test.v", "-test.parallel=16", f"-test.timeout={self.timeout_s}s", f"-test.run={pattern}"]
        log = logs / f"{program.stem}-{test.replace('/', '-')}.log"
        text = run_logged(command, directory, log, **self.variables)
        results = {name: result for result, name in re.findall(r"--- (PASS|FAIL|SKIP): (\S+)", text)}
        for name in re.findall(rf"=== RUN +({re.escape(test)}/\S+)", text):
            if name not in results:
                results = self.run_test(program, directory, logs, name) | results
        return {test: "FAIL"} | results


class KafkaGo(GoSuite):
    module = "github.com/segmentio/kafka-go"
    version = "v0.4.51"
    home = CACHE / f"kafka-suites-kafka-go-{version}"
    packages = ["", "/compress", "/topics", "/sasl"]  # Those with tests that need a broker.
    variables = {"KAFKA_SKIP_NETTEST": "1"}  # kafka-go's README recommends this from Kafka 2.3.1 on.
    timeout_s = 150
    kafka_settings = "node.id=1 controller.quorum.voters=1@localhost:9094 message.max.bytes=200000000"


class FranzGo(GoSuite):
    module = "github.com/twmb/franz-go"
    version = "v1.22.4"
    home = CACHE / f"kafka-suites-franz-go-{version}"
    packages = ["/pkg/kgo"]
    variables = {"KGO_TEST_RF": "1", "KGO_TEST_RECORDS": "20000"}  # The defaults are 3 replicas and 500,000 records.
    timeout_s = 300
    kafka_settings = """node.id=1 controller.quorum.voters=1@localhost:9094 group.initial.rebalance.delay.ms=0
        share.coordinator.state.topic.replication.factor=1 share.coordinator.state.topic.min.isr=1
        share.coordinator.state.topic.num.partitions=1"""

    def list_tests(self, program, directory):
        """Returns the tests that connect to the broker. Most others are unit tests."""
        source = "".join(file.read_text() for file in sorted(directory.glob("*_test.go")))
        tests = re.findall(r"(?ms)^func (Test\w+)(.*?)^}", source)
        return [name for name, body in tests if re.search(r"newTestClient|getSeedBrokers|tmpTopic|adm\(\)", body)]
