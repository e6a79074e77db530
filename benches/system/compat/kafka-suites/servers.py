"""Starts Kafka or sequor on the ports that the suites expect."""
from harness import Cluster, Processes, is_listening, wait_for
from harness.kafka.programs import SINGLE_NODE, SMALL_JVM, start_node

# The suites expect two listeners, these users, an authorizer and transactions.
KAFKA_SETTINGS = """listeners=PLAINTEXT://localhost:9092,SASL_PLAINTEXT://localhost:9093,CONTROLLER://localhost:9094
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
advertised.listeners=PLAINTEXT://localhost:9092,SASL_PLAINTEXT://localhost:9093
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer allow.everyone.if.no.acl.found=true
super.users=User:ANONYMOUS"""
KAFKA_LOGINS = """KafkaServer {
    org.apache.kafka.common.security.plain.PlainLoginModule required user_adminplain="admin-secret";
    org.apache.kafka.common.security.scram.ScramLoginModule required;
};"""


def start_kafka(stack, logs, suite):
    processes = stack.enter_context(Processes(logs))
    logins = processes.append("jaas.conf", [KAFKA_LOGINS])
    jvm = [*SMALL_JVM, "-Xmx700m", f"-Djava.security.auth.login.config={logins}"]
    users = [f"--add-scram=SCRAM-SHA-{bits}=[name=adminscram{bits},password=admin-secret-{bits}]"
             for bits in (256, 512)]
    settings = [*SINGLE_NODE, *KAFKA_SETTINGS.split(), *suite.kafka_settings.split(),
                f"num.partitions={suite.partitions}"]
    start_node(processes, "kafka", settings, jvm, users)
    addresses = [f"127.0.0.1:{9095 + index}" for index in range(suite.kafka_brokers - 1)]
    for number, address in enumerate(addresses, 2):
        # The last value of a setting applies.
        own_settings = [f"node.id={number}", "process.roles=broker", f"listeners=PLAINTEXT://{address}",
                        f"advertised.listeners=PLAINTEXT://{address}"]
        start_node(processes, f"kafka-{number}", settings + own_settings, jvm)
    wait_for("Kafka", lambda: all(map(is_listening, ["127.0.0.1:9092", "127.0.0.1:9093", *addresses])))
    stack.callback(processes.require_running)


def start_sequor(stack, logs, suite, programs):
    """Starts a cluster for each listener, because the gateways of one cluster advertise each other."""
    for port, flags in (9092, []), (9093, ["--bearer-tokens", "tokens.txt"]):
        cluster = stack.enter_context(Cluster(logs / str(port), programs, brokers=1))
        cluster.append("tokens.txt", ["adminplain longer-admin-secret"])
        cluster.grant("adminplain", "read topic:*", "append topic:*")
        cluster.start_gateway("gateway", "--kafka-advertise", f"localhost:{port}", *flags,
                              "--kafka-num-partitions", suite.partitions, kafka=f"127.0.0.1:{port}")
        stack.callback(cluster.require_running)
