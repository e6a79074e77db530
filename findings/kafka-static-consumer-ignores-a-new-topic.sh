#!/usr/bin/env bash
# Kafka: a static consumer that restarts with an additional topic does not read it
#
# Seen with  Kafka 4.4.0, confluent-kafka 2.16.2 (Python). Needs Java 17, Maven (mvn) and python3-venv.
# Expected   A consumer reads all topics that it subscribes to, also if it has a `group.instance.id`.
# Seen       A consumer of `orders` is restarted with a subscription to `orders` and `refunds`. As a static member in
#            the classic protocol, it gets its old assignment back without a rebalance, and reports no error.
#            Output: "dynamic ['orders', 'refunds'], static ['orders'], KIP-848 ['orders', 'refunds']".
# Matters    A deployment that adds a topic looks healthy, but nothing consumes the topic until the group rebalances for
#            another reason. The group has no offset for the topic, so it shows no lag.
# Do         Use `group.protocol=consumer`, or keep one member stopped for longer than its session timeout.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>4.4.0</version>
    </dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=kafka
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check confluent-kafka==2.16.2

free_port() { python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])'; }
broker=$(free_port) controller=$(free_port)
cat > server.properties << CONF
node.id=1
process.roles=broker,controller
controller.quorum.voters=1@127.0.0.1:$controller
controller.listener.names=CONTROLLER
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
listeners=PLAINTEXT://127.0.0.1:$broker,CONTROLLER://127.0.0.1:$controller
log.dirs=$work/data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
CONF
java -cp 'kafka/*' kafka.tools.StorageTool format -t AAAAAAAAAAAAAAAAAAAAAA -c server.properties > /dev/null
java -cp 'kafka/*' kafka.Kafka server.properties > kafka.log 2>&1 &
timeout 120 bash -c "until (exec 3<> /dev/tcp/127.0.0.1/$broker) 2> /dev/null; do sleep 0.2; done"

timeout 300 python/bin/python - "$broker" << 'PYTHON'
import sys
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic

server = {"bootstrap.servers": f"127.0.0.1:{sys.argv[1]}", "log_level": 0}
admin = AdminClient(server)
for creation in admin.create_topics([NewTopic(name, 1, 1) for name in ["orders", "refunds"]]).values():
    creation.result()
producer = Producer(server)
for topic in "orders", "refunds":
    producer.produce(topic, "record")
assert producer.flush(60) == 0

def run(group, topics, settings):
    """Runs a consumer for up to 20 s after its first record, and returns the topics that it has read."""
    consumer = Consumer({**server, "group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False,
                         **settings})
    consumer.subscribe(topics)
    records = [consumer.poll(60)]
    records += consumer.consume(len(topics) - 1, 20) if len(topics) > 1 else []
    consumer.close()
    assert not any(record.error() for record in records)
    return sorted(record.topic() for record in records)

static, seen = {"group.instance.id": "pod-0"}, {}
for group, settings in {"dynamic": {}, "static": static, "KIP-848": static | {"group.protocol": "consumer"}}.items():
    assert run(group, ["orders"], settings) == ["orders"]
    seen[group] = run(group, ["orders", "refunds"], settings)
print(*(f"{group} {topics}" for group, topics in seen.items()), sep=", ")
expected = {"dynamic": ["orders", "refunds"], "static": ["orders"], "KIP-848": ["orders", "refunds"]}
sys.exit(0 if seen == expected else "This is not what the top of the script says.")
PYTHON
