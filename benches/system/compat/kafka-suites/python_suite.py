"""The tests of kafka-python."""
import sys
from xml.etree import ElementTree

from harness import CACHE
from harness.kafka.install import JARS
from running import output, run_logged

PACKAGES = ["pytest==9.2.0", "pytest-mock==3.17.0", "pytest-timeout==2.4.0", "python-snappy==0.7.3", "lz4==4.4.5",
            "zstandard==0.26.0"]
TIMEOUT_S = 150


class KafkaPython:
    version = "3.0.13"
    home = CACHE / f"kafka-suites-kafka-python-{version}"
    source = home / f"kafka_python-{version}"
    partitions = 4
    kafka_brokers = 1
    kafka_settings = """node.id=0 controller.quorum.voters=0@localhost:9094 group.initial.rebalance.delay.ms=0
        group.min.session.timeout.ms=1000 message.max.bytes=200000000"""

    def install(self):
        pip = [sys.executable, "-m", "pip", "-q"]
        output(self.home, *pip, "install", "-t", "python", *PACKAGES)
        output(self.home, *pip, "download", "--no-deps", "--no-binary", "kafka-python", f"kafka-python=={self.version}")
        output(self.home, "tar", "xf", f"{self.source}.tar.gz")
        # The package omits two files that its tests import. The second one manages broker processes.
        (self.source / "test/__init__.py").touch()
        (self.source / "test/service.py").write_text("ExternalService = SpawnedService = lambda *_: None\n")

    def run(self, logs):
        """Yields each test with its result. The tests of TLS and SASL cannot use an external broker."""
        files = [f"test/integration/test_{name}_integration.py" for name in ("admin", "consumer", "producer")]
        command = [sys.executable, "-m", "pytest", "-v", "--tb=native", "--log-level=INFO", f"--timeout={TIMEOUT_S}",
                   "--timeout-method=signal", f"--junit-xml={logs}/pytest.xml", *files]
        run_logged(command, self.source, logs / "pytest.log", PYTHONPATH=f"{self.home}/python",
                   KAFKA_URI="kafka://localhost:9092", KAFKA_ROOT=JARS)
        for case in ElementTree.parse(logs / "pytest.xml").iter("testcase"):
            tags = {child.tag for child in case}
            yield case.get("name"), "FAIL" if tags & {"failure", "error"} else "SKIP" if "skipped" in tags else "PASS"
