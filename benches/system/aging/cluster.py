"""The processes of the aging test. All paths are relative to the scratch directory, which is the current one."""
import json, os, queue, shutil, subprocess
from pathlib import Path

from harness import is_listening, processes, require, spawn, wait_for

MIB = 1 << 20
DISK_BYTES = 1024 * MIB
KEEP_BYTES = 256 * MIB
LOGS = Path("logs")
# The test has its own network namespace, so all ports are free.
BROKER_PORTS = range(7400, 7403)
KAFKA_ADDRESS = "127.0.0.1:9092"

# The first item ends the test: an exception from any thread, or None after the last check.
outcomes = queue.Queue()


def in_background(function, *arguments):
    def report_exception():
        try:
            function(*arguments)
        except Exception as error:
            outcomes.put(error)

    return spawn(report_exception)


def sequor(arguments, **options):
    """Runs a command, and returns its output."""
    return processes.run(["sequor", *arguments.split()], **options)


class Process(processes.Process):
    """A process with a log file. Unless it `may_exit`, the test fails if it exits before `stop` is called."""

    def __init__(self, name, command, *arguments, may_exit=False, **options):
        self.name = name
        self.may_exit = may_exit
        super().__init__([*command.split(), *arguments], LOGS / f"{name}.log", **options)
        in_background(self._watch)

    def _watch(self):
        self.wait()
        require(self.may_exit, self.describe_exit())

    def log_since(self, position):
        return self.log.read_bytes()[position:]

    def stop(self):
        self.may_exit = True
        super().stop()


class Machine:
    """A file system, and the broker on it. A replacement has another id, but the same machine."""

    def __init__(self, number):
        self.name = f"machine-{number}"
        self.disk = Path(self.name)
        self.data = self.disk / "data"
        self.disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", self.name, self.disk], check=True)
        self.install(number, "cluster")

    def install(self, broker_id, directory):
        """Erases the disk, and starts the new broker whose files are in `directory`."""
        self.id = broker_id
        self.config = f"{directory}/broker-{broker_id}.toml"
        shutil.rmtree(self.data, ignore_errors=True)
        shutil.move(f"{directory}/broker-{broker_id}", self.data)
        self.start()

    def start(self):
        settings = {"SEQUOR_DATA": str(self.data.resolve()), "SEQUOR_KEEP_BYTES": str(KEEP_BYTES)}
        self.broker = Process(f"broker-{self.id}", f"sequor serve --config {self.config}", env=os.environ | settings)

    def used_bytes(self):
        usage = os.statvfs(self.disk)
        return (usage.f_blocks - usage.f_bfree) * usage.f_frsize


class Cluster:
    """Three brokers and a gateway."""

    def __init__(self):
        sequor("certs init cluster")
        os.environ["SEQUOR_CONTEXT"] = "cluster/context.toml"
        self.machines = [Machine(number) for number in (1, 2, 3)]
        self.wait_until_caught_up()
        self.gateway = Process("gateway", f"sequor gateway --kafka-listen {KAFKA_ADDRESS}")
        wait_for("the gateway", lambda: is_listening(KAFKA_ADDRESS))

    def _applied_indexes(self):
        brokers = json.loads(sequor("status -o json", check=False) or "{}").get("brokers", [])
        applied = {broker["id"]: broker.get("applied") for broker in brokers}
        return [applied.get(machine.id) or 0 for machine in self.machines]

    def wait_until_caught_up(self):
        """Waits until all brokers serve, and have applied what any of them had applied at that time."""
        target = wait_for("all brokers", lambda: all(applied := self._applied_indexes()) and max(applied), 0.3)
        wait_for("the brokers to catch up", lambda: min(self._applied_indexes()) >= target, 0.3)
