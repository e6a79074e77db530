"""The processes of the aging test. All paths are relative to the scratch directory, which is the current one."""
import json, os, queue, re, shutil, subprocess, urllib.request
from pathlib import Path

from harness import TIMEOUT_S, is_listening, processes, require, spawn, wait_for

MIB = 1 << 20
DISK_BYTES = 2048 * MIB
# The size of the brokers' window, and the retention of the busy topic.
WINDOW_BYTES = 256 * MIB
LOGS = Path("logs")
# The test has its own network namespace, so all ports are free.
BROKER_PORTS = range(7400, 7403)
KAFKA_ADDRESS = "127.0.0.1:9092"
HTTP_ADDRESS = "127.0.0.1:4437"
FULL_DISK = re.compile("its disk is full|the log cannot grow|fills the volume|No space left")

# The first item ends the test: an exception from any thread, or None after the last check.
outcomes = queue.Queue()


def prepare_namespaces(programs, scratch, logs):
    os.environ["PATH"] = f"{programs}:{os.environ['PATH']}"
    os.environ["SEQUOR_LOG_FORMAT"] = "text"
    os.environ["SEQUOR_REQUEST_TIMEOUT"] = str(TIMEOUT_S)
    logs.mkdir(parents=True, exist_ok=True)
    for old_log in logs.glob("*.log"):
        old_log.unlink()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    os.chdir(scratch)
    LOGS.symlink_to(logs)


def require_no_full_disk():
    """Clients retry a write that is rejected for space, so only the logs show it."""
    for log in LOGS.glob("*.log"):
        require(not FULL_DISK.search(log.read_text()), f"{log.name} reports a full disk")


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

    def __init__(self, number, disk_bytes, settings):
        self.port = BROKER_PORTS[number - 1]
        self.settings = settings | {"http": f"127.0.0.1:{7480 + number}"}
        self.name = f"machine-{number}"
        self.disk = Path(self.name)
        self.data = self.disk / "data"
        self.disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={disk_bytes}", self.name, self.disk], check=True)
        self.install(number, "cluster")

    def install(self, broker_id, directory):
        """Erases the disk, and starts the new broker whose files are in `directory`."""
        self.id = broker_id
        self.config = f"{directory}/broker-{broker_id}.toml"
        shutil.rmtree(self.data, ignore_errors=True)
        shutil.move(f"{directory}/broker-{broker_id}", self.data)
        self.start()

    def start(self):
        settings = {f"SEQUOR_{key.upper()}": str(value) for key, value in self.settings.items()}
        settings["SEQUOR_DATA"] = str(self.data.resolve())
        self.broker = Process(f"broker-{self.id}", f"sequor serve --config {self.config}", env=os.environ | settings)

    def metrics(self):
        """Returns the metrics that have no labels, without the prefix of their names."""
        with urllib.request.urlopen(f"http://{self.settings['http']}/metrics", timeout=TIMEOUT_S) as response:
            found = re.findall(r"^sequor_(\w+) (\S+)$", response.read().decode(), re.MULTILINE)
        return {name: float(value) for name, value in found}

    def used_bytes(self):
        usage = os.statvfs(self.disk)
        return (usage.f_blocks - usage.f_bfree) * usage.f_frsize


class Cluster:
    """Brokers on their own file systems, and optionally a gateway."""

    def __init__(self, brokers=3, disk_bytes=DISK_BYTES, **settings):
        sequor(f"certs init cluster --brokers {brokers}")
        os.environ["SEQUOR_CONTEXT"] = "cluster/context.toml"
        self.machines = [Machine(number, disk_bytes, settings) for number in range(1, brokers + 1)]
        self.wait_until_caught_up()
        self.gateway = None

    def start_gateway(self):
        self.gateway = Process("gateway", f"sequor gateway --listen {HTTP_ADDRESS} --kafka-listen {KAFKA_ADDRESS}")
        wait_for("the gateway", lambda: is_listening(KAFKA_ADDRESS))

    def _applied_indexes(self):
        brokers = json.loads(sequor("status -o json", check=False) or "{}").get("brokers", [])
        applied = {broker["id"]: broker.get("applied") for broker in brokers}
        return [applied.get(machine.id) or 0 for machine in self.machines]

    def wait_until_caught_up(self):
        """Waits until all brokers serve, and have applied what any of them had applied at that time."""
        target = wait_for("all brokers", lambda: all(applied := self._applied_indexes()) and max(applied), 0.3)
        wait_for("the brokers to catch up", lambda: min(self._applied_indexes()) >= target, 0.3)
