#!/usr/bin/env python3
"""Compares sequor's gateway with Kafka, using Kafka's own tools and alternating within one run.

    benches/perf/kafka-gateway.py [--rounds 5] PROGRAMS    PROGRAMS has a release build of `sequor` (feature `gateway`)

Requires Linux, kcat, Java 17 and Maven. sequor has three brokers and a gateway. Kafka has three combined nodes with the
JVM options of kafka-server-start.sh, three replicas and flush.messages=1. Each round uses new topics with one
partition, records of 128 bytes, and idempotent producers with acks=all. Other client settings are the defaults.

| row | measured with |
|---|---|
| one record at a time | kafka-producer-perf-test with batch.size=0, linger.ms=0 and one request in flight |
| batched producing | kafka-producer-perf-test |
| consuming a backlog | kafka-consumer-perf-test on that topic, without the time to join the group |
| anonymous memory | the sum of RssAnon of all server processes after each round |
| takeover | two kafka-console-consumer in one group: the one that receives records is killed |
| kcat | 500,000 JSON orders (91 MB), or as many random bytes. CPU time and written bytes are those of all servers |
| written to the disks | kcat with zstd, repeated until each broker has filled about ten segments of 64 MiB |

Each rate includes the warm-up of the tool's JVM. The first rounds warm up the servers, and are discarded. While one
system is measured, the other ones are idle.
"""
import concurrent.futures, contextlib, filecmp, json, os, random, re, statistics, subprocess, tempfile, time

from harness import Cluster, Processes, argument_parser, expect, wait_for
from harness.kafka.install import install_kafka, version
from harness.kafka.programs import TOOLS, java
from kafka_comparison import JVM, Servers, alternate, start_three_nodes

TOOL_JVM = f"-Xmx512M {JVM}".split()
GROUP_TOOL = "consumer.group.ConsumerGroupCommand"
PROTOCOLS = ["classic", "consumer"]
UNBATCHED = "batch.size=0 linger.ms=0 max.in.flight.requests.per.connection=1"
KCAT_UNBATCHED = "-X batch.num.messages=1 -X linger.ms=0"
IDEMPOTENT = "-X enable.idempotence=true"
# By default, librdkafka pauses for up to a second whenever a server has filled its queue.
FULL_QUEUE = "-X queued.min.messages=1000000 -X queued.max.messages.kbytes=1000000"
ORDERS = 500_000
TEN_SEGMENTS_MB = 10 * (64 << 20) / 1e6
IDLE_S = 5


def write_orders(path, count):
    draw = random.Random(1)
    with open(path, "w") as file:
        for number in range(count):
            item = {"sku": f"SKU-{draw.randrange(5000):05}", "quantity": draw.randint(1, 9)}
            print(json.dumps({
                "order": number, "customer": f"customer-{draw.randrange(100_000):06}", "items": [item],
                "total": draw.randrange(100_000) / 100, "currency": draw.choice(["EUR", "USD", "GBP"]),
                "status": draw.choice(["created", "paid", "shipped"]), "created_ms": 1_800_000_000_000 + 37 * number,
                "channel": draw.choice(["web", "app", "store"]),
            }, separators=(",", ":")), file=file)


class System(Servers):
    def command(self, tool, arguments):
        return java(*TOOL_JVM, f"{TOOLS}.{tool}", "--bootstrap-server", self.address, *arguments.split())

    def tool(self, tool, arguments):
        return self.processes.run(self.command(tool, arguments))

    def create(self, topic):
        self.tool("TopicCommand", f"--create --topic {topic} --partitions 1 --replication-factor 3")

    def produce(self, topic, count, settings=""):
        self.create(topic)
        printed = self.tool("ProducerPerformance", f"--topic {topic} --num-records {count} --record-size 128 "
                                                   f"--throughput -1 --command-property acks=all {settings}")
        sent, rate = re.findall(r"(\d+) records sent, ([\d.]+) records/sec", printed)[-1]
        expect("acknowledged records", int(sent), count)
        return float(rate)

    def consume(self, topic, count):
        printed = self.tool("ConsumerPerformance", f"--topic {topic} --num-records {count} --timeout 120000 "
                                                   f"--group {topic}")
        result = dict(zip(*(line.split(", ") for line in printed.splitlines()[:2])))
        expect("consumed records", int(result["data.consumed.in.nMsg"]), count)
        return float(result["fetch.nMsg.sec"])

    def written_mb(self):
        return sum(server.counter("io", "write_bytes") for server in self.servers) / 1e6

    def log_mb(self, topic):
        """Returns the size of one replica of a topic, as `DescribeLogDirs` reports it."""
        return int(re.search(r'"size":(\d+)', self.tool("LogDirsCommand", f"--describe --topic-list {topic}"))[1]) / 1e6

    def kcat(self, row, topic, arguments, output=None):
        """Returns the rows for the duration of a command, and for the servers' CPU time."""
        cpu_ms = self.cpu_ms()
        started = time.monotonic()
        subprocess.run(["kcat", "-b", self.address, "-t", topic, *arguments.split()], check=True, stdout=output)
        took_ms = 1000 * (time.monotonic() - started)
        return {f"{row}, ms": took_ms, f"{row}, ms of CPU": self.cpu_ms() - cpu_ms}

    def kcat_round_trip(self, name, topic, orders, count, arguments):
        self.create(topic)
        rows = self.kcat(f"kcat produces {name}", topic, f"-P -l {arguments} {orders}")
        with tempfile.NamedTemporaryFile() as output:
            rows |= self.kcat(f"kcat consumes {name}", topic, f"-C -q -o beginning -c {count} {FULL_QUEUE}", output)
            expect("the consumed records equal the input", filecmp.cmp(orders, output.name, shallow=False), True)
        return rows

    def kcat_rows(self, number, directory):
        orders = f"{directory}/orders"
        rows = self.kcat_round_trip("uncompressed", f"plain-{number}", orders, ORDERS, IDEMPOTENT)
        rows |= self.kcat_round_trip("zstd", f"zstd-{number}", orders, ORDERS, f"{IDEMPOTENT} -z zstd")
        rows |= self.kcat_round_trip("random bytes", f"noise-{number}", f"{directory}/noise", ORDERS, IDEMPOTENT)
        rows |= self.kcat_round_trip("2,000 unbatched", f"few-{number}", f"{directory}/few", 2000, KCAT_UNBATCHED)
        return rows

    def disk_rows(self, directory):
        self.create("disk")
        produce = lambda: self.kcat("", "disk", f"-P -l {IDEMPOTENT} -z zstd {directory}/orders")
        produce()
        log_mb = self.log_mb("disk")
        repeats = round(TEN_SEGMENTS_MB / log_mb)
        before_mb = self.written_mb()
        for _ in range(repeats):
            produce()
        return {"zstd: size of the log, kB": 1000 * log_mb,
                "zstd: written to the disks, MB": (self.written_mb() - before_mb) / repeats}

    def idle_cpu(self, _number):
        cpu_ms = self.cpu_ms()
        time.sleep(IDLE_S)
        return {"idle, ms of CPU per s": (self.cpu_ms() - cpu_ms) / IDLE_S}

    def takeover(self, topic, protocol):
        """Returns the seconds from the kill of the active consumer to the first record of the standby."""
        group = f"{topic}-{protocol}"
        first, second = names = f"{group}-first", f"{group}-second"
        received = lambda name: len(self.processes.lines(f"{name}.out"))
        describe = f"--describe --state --group {group} --timeout 120000"
        for name in names:
            arguments = f"--topic {topic} --group {group} --command-property group.protocol={protocol}"
            self.processes.start(name, self.command("consumer.ConsoleConsumer", arguments))
            wait_for("the first record", lambda: received(first))
        wait_for("a stable group", lambda: re.search(r"Stable\s+2", self.tool(GROUP_TOOL, describe)))
        before = {name: received(name) for name in names}
        active = wait_for("a record", lambda: [name for name in names if received(name) > before[name]])[0]
        standby, killed = first if active == second else second, time.monotonic()
        self.processes.kill(active)
        expect("records of the standby", received(standby), before[standby])
        wait_for("the takeover", lambda: received(standby) > before[standby], 0.01)
        took = time.monotonic() - killed
        self.processes.kill(standby)
        return took

    def takeovers(self, number):
        """Measures both protocols at once, because a takeover mostly waits for timers."""
        self.create(topic := f"ticks-{number}")
        ticks = f"--topic {topic} --num-records 1000000 --record-size 128 --throughput 20"
        self.processes.start("ticks", self.command("ProducerPerformance", ticks))
        with concurrent.futures.ThreadPoolExecutor() as pool:
            took = list(pool.map(lambda protocol: self.takeover(topic, protocol), PROTOCOLS))
        self.processes.kill("ticks")
        return {f"takeover with group.protocol={protocol}, ms": 1000 * each for protocol, each in zip(PROTOCOLS, took)}

    def rates(self, number, options):
        return {
            "one record at a time, records/s": self.produce(f"single-{number}", options.single, UNBATCHED),
            "batched producing, records/s": self.produce(f"batched-{number}", options.batched),
            "consuming a backlog, records/s": self.consume(f"batched-{number}", options.batched),
            "anonymous memory, MiB": sum(server.anonymous_mib() for server in self.servers),
        }


def main():
    options = argument_parser(__doc__)
    options.add_argument("--rounds", type=int, default=5)
    options.add_argument("--takeovers", type=int, default=3, help="rounds of takeovers, each over a minute long")
    options.add_argument("--single", type=int, default=3000, help="records that are produced one at a time")
    options.add_argument("--batched", type=int, default=1_000_000, help="records that are produced in batches")
    options.add_argument("--baseline", metavar="PROGRAMS", help="another build of sequor, for a third column")
    options.add_argument("programs")
    options = options.parse_args()
    install_kafka()
    load_average, rates = os.getloadavg()[0], lambda system, number: system.rates(number, options)
    with (tempfile.TemporaryDirectory() as directory, Cluster(f"{directory}/sequor", options.programs) as ours,
          Processes(f"{directory}/kafka") as theirs, contextlib.ExitStack() as stack):
        systems = {"sequor": System(ours, ours.start_gateway(kafka=True).kafka),
                   "Kafka": System(theirs, start_three_nodes(theirs))}
        if options.baseline:
            baseline = stack.enter_context(Cluster(f"{directory}/baseline", options.baseline))
            systems["baseline"] = System(baseline, baseline.start_gateway(kafka=True).kafka)
        write_orders(f"{directory}/orders", ORDERS)
        write_orders(f"{directory}/few", 2000)
        with open(f"{directory}/noise", "wb") as noise:
            noise.writelines(random.randbytes(181).replace(b"\n", b" ") + b"\n" for _ in range(ORDERS))
        kcat = lambda system, number: system.kcat_rows(number, directory)
        alternate(systems, [-1, 0], kcat)
        results = alternate(systems, range(1, 1 + options.rounds), kcat)
        results |= alternate(systems, [0], lambda system, _: system.disk_rows(directory))
        results |= alternate(systems, range(options.rounds), System.idle_cpu)
        alternate(systems, [0], rates)
        results |= alternate(systems, range(1, 1 + options.rounds), rates)
        results |= alternate(systems, range(options.takeovers), System.takeovers)
    print(f"{os.cpu_count()} cores, load average {load_average:.1f} at the start; median (min to max)\n")
    print(f"| | {' | '.join(systems)} | times Kafka {version('kafka_2.13')} |\n|---|{'--:|' * len(systems)}--:|")
    for row, by_system in results.items():
        values = by_system.values()
        medians = [statistics.median(each) for each in values]
        cells = [f"{median:,.0f} ({min(each):,.0f} to {max(each):,.0f})" for median, each in zip(medians, values)]
        print(f"| {row} | {' | '.join(cells)} | {medians[0] / medians[1]:.2f} |")


if __name__ == "__main__":
    main()
