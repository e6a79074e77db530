"""Runs Kafka's nodes, tools and Connect workers, after `install_kafka`."""
import json, urllib.request

from ..ports import free_addresses, is_listening
from ..waiting import wait_for
from .install import JARS

TOOLS = "org.apache.kafka.tools"
SMALL_JVM = ["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
SINGLE_NODE = """offsets.topic.replication.factor=1 offsets.topic.num.partitions=1 transaction.state.log.min.isr=1
    transaction.state.log.replication.factor=1 transaction.state.log.num.partitions=1
    log.cleaner.dedupe.buffer.size=2000000""".split()


def java(*arguments):
    logging = ["defaultLogLevel=warn", "showDateTime=true", "dateTimeFormat=HH:mm:ss.SSS"]
    return ["java", "-cp", f"{JARS}/*", *(f"-Dorg.slf4j.simpleLogger.{each}" for each in logging), *arguments]


def small_java(*arguments):
    return java(*SMALL_JVM, *arguments)


def start_node(processes, name, settings, jvm=SMALL_JVM, format_flags=()):
    """Formats and starts a node that is both a broker and a controller."""
    common = ["process.roles=broker,controller", "controller.listener.names=CONTROLLER", f"log.dirs={name}"]
    file = processes.append(f"{name}.properties", [*common, *settings])
    processes.run(small_java("kafka.tools.StorageTool", "format", "-t", "A" * 22, "-c", file, *format_flags))
    processes.start(name, java(*jvm, "kafka.Kafka", file))


def start_kafka(processes, names, settings=(), jvm=SMALL_JVM):
    """Starts a cluster with a node for each name, and returns its bootstrap servers."""
    brokers = free_addresses(len(names))
    controllers = free_addresses(len(names))
    voters = ",".join(f"{number}@{address}" for number, address in enumerate(controllers, 1))
    for number, (name, broker, controller) in enumerate(zip(names, brokers, controllers), 1):
        start_node(processes, name, [
            f"node.id={number}", f"controller.quorum.voters={voters}", "group.initial.rebalance.delay.ms=0",
            f"listeners=PLAINTEXT://{broker},CONTROLLER://{controller}", *(SINGLE_NODE if len(names) == 1 else []),
            *settings,
        ], jvm)
    wait_for("Kafka", lambda: all(map(is_listening, brokers)))
    return ",".join(brokers)


def start_connect_worker(processes, worker, settings):
    """Starts a distributed worker of Kafka Connect. `worker` is its name and the address of its REST API."""
    converter = "org.apache.kafka.connect.storage.StringConverter"
    file = processes.append(f"{worker}.properties", [
        "group.id=connect", f"listeners=http://{worker}", f"key.converter={converter}", f"value.converter={converter}",
        "plugin.discovery=service_load", f"plugin.path={JARS}/plugins", "scheduled.rebalance.max.delay.ms=0",
        *(f"{kind}.storage.topic=connect-{kind}" for kind in ["config", "offset", "status"]), *settings,
    ])
    processes.start(worker, small_java("org.apache.kafka.connect.cli.ConnectDistributed", file))


def rest(address, path, body=None):
    """Sends a GET request, or a PUT request if there is a body. Returns the parsed response."""
    request = urllib.request.Request(f"http://{address}/{path}", body and json.dumps(body).encode(),
                                     {"content-type": "application/json"}, method="PUT" if body else "GET")
    with urllib.request.urlopen(request, timeout=30) as response:
        return json.load(response)
