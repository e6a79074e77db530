#!/usr/bin/env python3
"""Runs real Kafka programs, unchanged, against three brokers and a gateway, and checks the result of each.

    benches/system/compat/kafka-programs/run.py PROGRAMS [NAME...]        PROGRAMS has `sequor` (feature `gateway`)

Requires Java 17, Maven and kcat (apt-get install kcat). Kafka and Spring come from Maven Central. The scenarios run one
after another, each on a new cluster. A scenario also fails if the gateway logs an error.
"""
import collections, json, re, subprocess, time

from harness import Cluster, code_block, expect, free_addresses, require, wait_for
from harness.kafka.install import JARS, install_kafka, version
from harness.kafka.programs import TOOLS, rest, small_java, start_connect_worker
from scenarios import HERE, parse_options, run_scenarios

SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def numbered(start, stop, prefix=""):
    return [f"{prefix}{number}" for number in range(start, stop)]


def expect_match(pattern, text):
    require(re.search(pattern, text), f"expected {pattern!r} in {text!r:.600}")


class ToolCluster(Cluster):
    def set_up(self):
        super().set_up()
        self.address = self.start_gateway(kafka=True).kafka

    def tool_command(self, tool, arguments):
        return small_java(f"{TOOLS}.{tool}", "--bootstrap-server", self.address, *arguments.split())

    def tool(self, tool, arguments, **kwargs):
        return self.run(self.tool_command(tool, arguments), **kwargs)

    def kcat(self, arguments, lines=()):
        return self.run(["kcat", "-b", self.address, *arguments.split()], lines).splitlines()

    def produce(self, topic, lines, arguments=""):
        self.kcat(f"-P -t {topic} -X enable.idempotence=true {arguments}", lines)

    def consume(self, topic, arguments=""):
        return self.kcat(f"-C -t {topic} -e -q {arguments}")

    def create(self, topic, partitions):
        self.tool("TopicCommand", f"--create --topic {topic} --partitions {partitions}")

    def partition_counts(self):
        return {each["topic"]: len(each["partitions"]) for each in json.loads(self.kcat("-L -J")[0])["topics"]}

    def offset(self, topic, timestamp, partition=0):
        return int(self.kcat(f"-Q -t {topic}:{partition}:{timestamp}")[0].split()[-1])

    def lags(self, group):
        """Returns the lag of a group in each partition for which it has committed an offset."""
        return [each["lag"] for each in self.rows("consumer", "list") if each["group"].startswith(f"kafka/{group}/")]


def example(cluster, language):
    return code_block("docs/kafka.md", language).replace("localhost:9092", cluster.address)


@scenario
def guide(cluster):
    """the shell and Java examples of docs/kafka.md"""
    for line in example(cluster, "sh").splitlines():
        if not line.startswith("sequor dev"):
            printed = cluster.run(["sh", "-c", line])
            for quoted in re.findall(r'# "(.*)"', line):
                expect_match(re.escape(quoted), printed)
    packages = ["clients.producer", "clients.consumer", "common.serialization"]
    imports = [f"import {name}.*;" for name in ["java.time", "java.util", *(f"org.apache.kafka.{p}" for p in packages)]]
    main = "class Example { public static void main(String[] arguments) throws Exception {"
    cluster.start("java", small_java(cluster.append("Example.java", [*imports, main, example(cluster, "java"), "}}"])))
    expect("records after kcat's commit", wait_for("a record", lambda: cluster.lines("java.out")), ["order 1"])


@scenario
def kcat(cluster):
    """each codec, keys, headers, null values, offsets by position and by time, a group that resumes"""
    codecs = ["none", "gzip", "snappy", "lz4", "zstd"]
    for codec in codecs:
        cluster.produce("t", numbered(0, 2000, codec), f"-X compression.codec={codec}")
    values = [value for codec in codecs for value in numbered(0, 2000, codec)]
    expect("values", cluster.consume("t", "-X check.crcs=true"), values)
    expect("the last three", cluster.consume("t", "-o -3"), values[-3:])
    expect("a group", cluster.kcat("-G g -X auto.offset.reset=earliest -e t"), values)
    now_ms = time.time_ns() // 10**6
    cluster.produce("t", ["a:1", "b:"], "-K: -Z -H h=x")
    expect("the offset by time", cluster.offset("t", now_ms), len(values))
    resumed = cluster.kcat(r"-G g -X auto.offset.reset=earliest -e -Z -f %o,%k,%s,%h\n t")
    expect("the resumed group", resumed, ["10000,a,1,h=x", "10001,b,NULL,h=x"])
    expect("metadata", cluster.partition_counts(), {"t": 1})


@scenario
def console(cluster):
    """kafka-console-producer and kafka-console-consumer, with keys and headers"""
    lines = [f"h:{number}\tkey-{number}\tvalue-{number}" for number in range(1000)]
    cluster.tool("ConsoleProducer", "--topic t --reader-property parse.key=true --reader-property parse.headers=true",
                 lines=lines)
    consume = "--topic t --formatter-property print.key=true --formatter-property print.headers=true --max-messages"
    for arguments, expected in [
        ("600 --group g --from-beginning", lines[:600]),
        ("400 --group g --isolation-level read_committed --command-property group.protocol=consumer", lines[600:]),
        ("10 --partition 0 --offset 990", lines[990:]),
    ]:
        expect(arguments, cluster.tool("consumer.ConsoleConsumer", f"{consume} {arguments}").splitlines(), expected)


@scenario
def topics(cluster):
    """kafka-topics, kafka-configs, kafka-get-offsets and kafka-delete-records, on a topic that grows"""
    cluster.tool("TopicCommand", "--create --topic t --partitions 3 --config retention.ms=900000")
    expect_match("already exists", cluster.tool("TopicCommand", "--create --topic t", check=False))
    cluster.produce("u", numbered(0, 10))
    expect("--list", cluster.tool("TopicCommand", "--list").split(), ["t", "u"])
    described = cluster.tool("TopicCommand", "--describe --topic t")
    expect_match(r"PartitionCount: 3\s.*retention.ms=900000", described)
    expect("partitions with a leader", re.findall(r"Partition: (\d+)\s+Leader: \d", described), numbered(0, 3))
    cluster.tool("TopicCommand", "--alter --topic t --partitions 4")
    expect_match("Error while", cluster.tool("TopicCommand", "--alter --topic t --partitions 2", check=False))
    expect("partitions", cluster.partition_counts(), {"t": 4, "u": 1})
    for partition in 0, 1, 3:
        cluster.produce("t", numbered(0, 5 + partition), f"-p {partition}")
    for change, expected in [
        ("--add-config retention.bytes=50000000", ["retention.bytes=50000000", "retention.ms=900000"]),
        ("--delete-config retention.bytes,retention.ms", []),
    ]:
        cluster.tool("ConfigCommand", f"--topic t --alter {change}")
        described = cluster.tool("ConfigCommand", "--topic t --describe")
        expect(f"settings after {change}", sorted(re.findall(r"(?m)^ +(retention\S+)", described)), expected)
    trim = {"version": 1, "partitions": [{"topic": "t", "partition": 3, "offset": 4}]}
    cluster.tool("DeleteRecordsCommand", f"--offset-json-file {cluster.append('trim.json', [json.dumps(trim)])}")
    for end, expected in ("latest", "t:0:5 t:1:6 t:2:0 t:3:8 u:0:10"), ("earliest", "t:0:0 t:1:0 t:2:0 t:3:4 u:0:0"):
        expect(f"{end} offsets", cluster.tool("GetOffsetShell", f"--time {end}").split(), expected.split())
    cluster.tool("TopicCommand", "--delete --topic t")
    expect("--list after --delete", cluster.tool("TopicCommand", "--list").split(), ["u"])
    cluster.create("t", 2)
    expect("offsets of a new topic", cluster.tool("GetOffsetShell", "--topic t").split(), ["t:0:0", "t:1:0"])


@scenario
def groups(cluster):
    """kafka-consumer-groups with both protocols and two partitions: list, describe, reset offsets, delete"""
    names = ["classic", "consumer"]
    both = "--group classic --group consumer"

    def tool(arguments, **kwargs):
        return cluster.tool("consumer.group.ConsumerGroupCommand", arguments, **kwargs)

    def expect_rows(arguments, *patterns):
        """Expects one row for each group and pattern."""
        rows = [line.split() for line in tool(f"{both} {arguments}").splitlines()]
        rows = sorted(row for row in rows if row and row[0] in names)
        expect(f"groups of {arguments}", [row[0] for row in rows], sorted(names * len(patterns)))
        for row, pattern in zip(rows, patterns * len(names)):
            expect_match(f"^{pattern}$", " ".join(row[1:]))

    cluster.create("t", 2)
    cluster.produce("t", numbered(0, 40, "a"), "-p 0")
    cluster.produce("t", numbered(0, 100), "-p 1")
    for name in names:
        arguments = f"--topic t --from-beginning --group {name} --command-property group.protocol={name}"
        cluster.start(name, cluster.tool_command("consumer.ConsoleConsumer", arguments))
        wait_for(f"the commit of {name}", lambda: cluster.lags(name) == [0, 0])
    expect("--list", sorted(tool("--list").split()), names)
    owner = r"\S{2,} /?127\.0\.0\.1 console-consumer"
    expect_rows("--describe", f"t 0 40 40 0 {owner}", f"t 1 100 100 0 {owner}")
    expect_rows("--describe --state", ".* Stable 1")
    expect_rows("--describe --members --verbose", ".* console-consumer 2 .*t:0,1.*")
    expect("live groups that --delete rejects", tool(f"{both} --delete", check=False).count("GroupNotEmpty"), 2)
    cluster.kill(*names)
    cluster.produce("t", numbered(100, 130), "-p 1")
    wait_for("the members to expire", lambda: tool(f"{both} --describe --state").count("Empty") == 2)
    expect_rows("--describe", "t 0 40 40 0 - - -", "t 1 100 130 30 - - -")
    expect_rows("--reset-offsets --topic t:1 --shift-by -3 --execute", "t 1 97")
    resumed = "--topic t --group consumer --command-property group.protocol=consumer --max-messages 33"
    expect("records after the reset", cluster.tool("consumer.ConsoleConsumer", resumed).split(), numbered(97, 130))
    expect_rows("--reset-offsets --all-topics --by-duration PT1H --execute", "t 0 0", "t 1 0")
    expect("sequor's lags", [sorted(cluster.lags(name)) for name in names], [[40, 130]] * 2)
    tool(f"{both} --delete")
    expect("--list after --delete", tool("--list").split(), [])


@scenario
def static(cluster):
    """a static consumer reads partitions that are added after its restart, and while it is down"""
    settings = ["group.protocol=classic", "group.instance.id=pod", "session.timeout.ms=600000",
                "metadata.max.age.ms=500"]
    arguments = f"--topic t --from-beginning --group g --command-config {cluster.append('properties', settings)}"
    consumer = cluster.tool_command("consumer.ConsoleConsumer", arguments)

    def expect_delivery(partition, record):
        cluster.produce("t", [record], f"-p {partition}")
        wait_for(record, lambda: record in cluster.lines("consumer.out"))

    cluster.create("t", 1)
    cluster.start("consumer", consumer)
    expect_delivery(0, "the first record")
    cluster.restart("consumer")
    expect_delivery(0, "a record after the restart")
    cluster.tool("TopicCommand", "--alter --topic t --partitions 2")
    expect_delivery(1, "a record of a partition that was added after the restart")
    cluster.kill("consumer")
    cluster.tool("TopicCommand", "--alter --topic t --partitions 3")
    cluster.start("consumer", consumer)
    expect_delivery(2, "a record of a partition that was added during the restart")


@scenario
def perf(cluster):
    """kafka-producer-perf-test, kafka-consumer-perf-test and kafka-e2e-latency"""
    cluster.create("t", 6)
    produced = cluster.tool("ProducerPerformance", "--topic t --num-records 50000 --record-size 128 --throughput -1")
    expect_match(r"(?m)^50000 records sent.*99.9th", produced)
    expect("the end offsets", sum(cluster.offset("t", -1, partition) for partition in range(6)), 50000)
    consumed = cluster.tool("ConsumerPerformance", "--topic t --num-records 50000 --timeout 60000")
    expect("consumed records", consumed.splitlines()[-1].split(", ")[4], "50000")
    latencies = cluster.tool("EndToEndLatency", "--topic e --num-records 100 --producer-acks all --record-size 128")
    expect_match("Percentiles", latencies)


@scenario
def connect(cluster):
    """two distributed workers copy a file through a topic, and each is killed in turn"""
    workers, lines = free_addresses(2), []

    def start(worker):
        start_connect_worker(cluster, worker, [f"bootstrap.servers={cluster.address}", "offset.flush.interval.ms=1000"])

    def busy_workers(worker):
        tasks = [task for name in ["Source", "Sink"] for task in rest(worker, f"connectors/{name}/status")["tasks"]]
        return sorted(task["worker_id"] for task in tasks if task["state"] == "RUNNING")

    def copy_more(worker):
        """Waits for both commits, so that a task that resumes elsewhere must repeat nothing."""
        lines.extend(more := numbered(len(lines), len(lines) + 1000))
        cluster.append("Source.txt", more)
        wait_for("the sink's last line", lambda: lines[-1] in cluster.lines("Sink.txt"))
        expect("the sink's file", cluster.lines("Sink.txt"), lines)
        for name, offset in ("Source", {"position": len("\n".join(lines)) + 1}), ("Sink", {"kafka_offset": len(lines)}):
            offsets = lambda: [each["offset"] for each in rest(worker, f"connectors/{name}/offsets")["offsets"]]
            wait_for(f"the offset of {name}", lambda: offsets() == [offset])

    for worker in workers:
        start(worker)
    for worker in workers:
        wait_for("a healthy worker", lambda: rest(worker, "health"))
    internal = {name: count for name, count in cluster.partition_counts().items() if name.startswith("connect-")}
    expect("partitions", internal, {"connect-config": 1, "connect-offset": 25, "connect-status": 5})
    cluster.append("Source.txt", [])
    for worker, name, topic in zip(workers, ["Source", "Sink"], ["topic", "topics"]):
        config = {"connector.class": f"FileStream{name}", "file": f"{name}.txt", topic: "lines"}
        wait_for(f"the creation of {name}", lambda: rest(worker, f"connectors/{name}/config", config))
    for victim, survivor in workers, reversed(workers):
        if survivor not in cluster.running:
            start(survivor)
        wait_for("a task on each worker", lambda: busy_workers(survivor) == sorted(workers))
        copy_more(survivor)
        cluster.kill(victim)
        wait_for("both tasks on the survivor", lambda: busy_workers(survivor) == [survivor] * 2)
        copy_more(survivor)


@scenario
def streams(cluster):
    """counts words in four partitions, is killed while it works, and restores its state into an empty directory"""
    words, committed, in_flight = numbered(0, 20, "word-"), 300, 50

    def counts():
        found = collections.defaultdict(list)
        for word, count in (line.split(":") for line in cluster.consume("counts", "-K:")):
            found[word].append(int(count))
        return found

    cluster.create("counts", 1)
    cluster.produce("words", words * committed)
    cluster.start("first", small_java(f"{HERE}/WordCount.java", cluster.address, "first-state"))
    wait_for("all counts", lambda: cluster.offset("counts", -1) >= len(words) * committed)
    expect("counts", dict(counts()), {word: list(range(1, committed + 1)) for word in words})
    wait_for("the commits", lambda: cluster.lags("word-count") == [0] * 5)
    repartition = "word-count-by-word-repartition"
    for topic in repartition, "word-count-totals-changelog":
        expect(f"partitions of {topic}", cluster.partition_counts().get(topic), 4)
    for partition in range(4):
        wait_for(f"the purge of partition {partition}", lambda: cluster.offset(repartition, -2, partition) > 0)
    cluster.produce("words", words * in_flight)
    wait_for("a new count", lambda: cluster.offset("counts", -1) > len(words) * committed, 0)
    cluster.kill("first")
    last_words = numbered(0, 20, "last-")
    cluster.produce("words", words + last_words)
    cluster.start("second", small_java(f"{HERE}/WordCount.java", cluster.address, "second-state"))
    final = wait_for("the last words of all partitions", lambda: set(last_words) <= set(found := counts()) and found)
    for word in words:
        # Each of the two subtopologies can repeat the records that were in flight.
        repeated = final[word][-1] - (committed + in_flight + 1)
        expect(f"{word} is counted {repeated} times too often", 0 <= repeated <= 2 * in_flight, True)
        expect(f"restarts of {word} at 1", final[word].count(1), 1)


@scenario
def spring(cluster):
    """two listeners in one group share the four partitions of two topics, and one is killed"""
    names = ["first", "second"]
    partitions = [("left", 0), ("left", 1), ("left", 2), ("right", 0)]

    def assigned(name):
        return [line.split()[1] for line in cluster.lines(f"{name}.out") if line.startswith("assigned")][-1:]

    def received(name):
        return [line for line in cluster.lines(f"{name}.out") if re.fullmatch(r"(left|right)-\d:\d+", line)]

    def by_partition(values):
        return sorted(values, key=lambda value: value.split(":")[0])

    def produce(start, stop):
        sent = []
        for topic, partition in partitions:
            values = numbered(start, stop, f"{topic}-{partition}:")
            cluster.produce(topic, values, f"-k key -p {partition}")
            sent += values
        wait_for("the commits", lambda: cluster.lags("spring") == [0] * len(partitions))
        return sent

    cluster.run(["javac", "-proc:none", "-cp", f"{JARS}/*", "-d", ".", f"{HERE}/Listener.java"])
    for name in names:
        cluster.start(name, small_java("-cp", f".:{JARS}/*", "Listener", cluster.address))
        wait_for(f"an assignment of {name}", lambda: assigned(name) or cluster.running[name].poll() is not None)
        expect(f"exit status of {name}", cluster.running[name].poll(), None)
    wait_for("two partitions for each listener", lambda: [assigned(name) for name in names] == [["2"], ["2"]])
    sent = produce(0, 500)
    expect("records of the listeners", by_partition(received("first") + received("second")), sent)
    cluster.kill("first")
    sent = produce(500, 1000)
    expect("records after the kill", by_partition(received("second")[1000:]), sent)
    expect("Spring's errors", [line for name in names for line in cluster.lines(f"{name}.out") if "ERROR" in line], [])


def run(function, directory, programs):
    with ToolCluster(directory, programs) as cluster:
        function(cluster)
        cluster.require_no_gateway_errors()


def main():
    options = parse_options(__doc__, SCENARIOS)
    install_kafka()
    kcat_version = re.search(r"Version (\S+)", subprocess.check_output(["kcat", "-V"], text=True))[1]
    print(f"Kafka {version('kafka-tools')}, Spring Kafka {version('spring-kafka')}, kcat {kcat_version}\n")
    run_scenarios(options, SCENARIOS, run)


if __name__ == "__main__":
    main()
