"""The workloads of compare.py: which systems run them, and how each run is started."""
import collections, contextlib, functools, json, math, os, tempfile

from harness import Cluster
from harness.peers import peer_cluster
from harness.processes import run

# How a system sends a batch: as individual records, as a transaction, or as one value that holds all records.
BATCH_MODES = {
    "null": ["each"], "null-in-place": ["each"], "sequor": ["each"],
    "etcd": ["txn", "value"], "etcd-latest": ["txn", "value"],
    "nats": ["each", "value"], "nats-latest": ["each", "txn", "value"],
    "nats-default": ["each", "value"],
    "zookeeper": ["txn", "value"], "kafka": ["each"], "kafka-default": ["each"],
}
OWN = {"null": "stores bytes only", "null-in-place": "stores bytes only, reusing one segment", "sequor": "defaults"}
# The families of systems that run each workload.
WORKLOADS = {
    "append": ["null", "sequor", "etcd", "nats", "zookeeper", "kafka"],
    "latency": ["sequor", "etcd", "nats", "kafka"],
    "topics": ["sequor", "nats", "kafka"],
}
LATENCY_RATE = 5000
LATENCY_RECORD_BYTES = 1024
# These two are fixed in the workload `send-100-topics` of guide/producers.rs.
TOPIC_COUNT = 100
TOPIC_RECORD_BYTES = 126
# How much longer than its measurement a run may take.
TIMEOUT_MARGIN_S = 600

# A row of a table. `section` is a point of `append`, or another workload. `measure` takes the seconds of a run.
Case = collections.namedtuple("Case", "section name measure")


def family(system):
    return system.split("-")[0]


def run_json(command, seconds, **options):
    return json.loads(run([*command, f"--seconds={seconds}"], timeout=seconds + TIMEOUT_MARGIN_S, **options))


class OwnSystem:
    """sequor or the null log. Each run starts its own nodes."""

    def __init__(self, args, system, directory):
        self.args = args
        self.system = system
        self.directory = directory
        self.environment = os.environ | {"TMPDIR": directory}

    def append(self, _mode, point, seconds):
        batch, in_flight = point.split("x")
        arguments = ["bench", "append", f"--batch={batch}", f"--in-flight={in_flight}"]
        if self.system != "sequor":
            arguments = ["null-log", "run", f"--point={point}", f"--data={tempfile.mkdtemp(dir=self.directory)}"]
        if self.system == "null-in-place":
            arguments += ["--in-place", "--segment-bytes=268435456"]
        command = [self.args.lab, *arguments, f"--size={self.args.size}", "-o=json"]
        return run_json(command, seconds, env=self.environment)["results"][0]

    def latency(self, seconds):
        command = [self.args.sequor, "bench", f"--rate={LATENCY_RATE}", f"--size={LATENCY_RECORD_BYTES}", "-o=json"]
        return run_json(command, seconds, env=self.environment)["rate_results"][0]

    def topics(self, seconds):
        command = [self.args.guide, "--seconds", seconds, f"send-{TOPIC_COUNT}-topics"]
        with tempfile.TemporaryDirectory(dir=self.directory) as directory:
            with Cluster(directory, self.args.sequor.parent) as cluster:
                rate = json.loads(cluster.run(command, timeout=seconds + TIMEOUT_MARGIN_S))["per_second"]
        return {"records_per_s": rate, "bytes_per_s": rate * TOPIC_RECORD_BYTES}


class Peer:
    """The running nodes of another system."""

    def __init__(self, args, system, addresses, processes):
        self.size = args.size
        self.command = [args.driver, family(system), f"--endpoint={addresses}",
                        "--process=" + ",".join(map(str, processes))]
        if system == "kafka":
            self.command.append("--flush-messages=1")

    def drive(self, seconds, *arguments):
        return run_json([*self.command, *arguments], seconds)["results"][0]

    def append(self, mode, point, seconds):
        return self.drive(seconds, f"--point={point}", f"--how={mode}", f"--size={self.size}", "--warm-up=1")

    def latency(self, seconds):
        # `sequor bench` also warms up for a tenth of the run.
        return self.drive(seconds, f"--rate={LATENCY_RATE}", f"--size={LATENCY_RECORD_BYTES}",
                          f"--warm-up={math.ceil(seconds / 10)}")

    def topics(self, seconds):
        return self.drive(seconds, f"--topics={TOPIC_COUNT}", f"--size={TOPIC_RECORD_BYTES}")


def cases(args, workload, system, target):
    name = {"null": "null log", "null-in-place": "null log, in place"}.get(system, system)
    if workload != "append":
        return [Case(workload, name, getattr(target, workload))]
    return [Case(point, name if mode == "each" else f"{name}, {mode}", functools.partial(target.append, mode, point))
            for point in args.point.split(",")
            for mode in (["each"] if point.startswith("1x") else BATCH_MODES[system])]


@contextlib.contextmanager
def started(args, workload, system):
    """Yields the cases of a workload, and the durability and settings of the system."""
    with tempfile.TemporaryDirectory(dir=args.data) as directory:
        if system in OWN:
            setup = {"durability": "fsync by a majority", "settings": f"{OWN[system]}, TLS"}
            yield cases(args, workload, system, OwnSystem(args, system, directory)), setup
            return
        with peer_cluster(system, directory) as (addresses, setup):
            yield cases(args, workload, system, Peer(args, system, addresses, setup["processes"])), setup
