#!/usr/bin/env bash
# kafka-python: the next transaction commits the offsets of an aborted one, if the broker had rejected them
#
# Seen with  Kafka 4.4.0, kafka-python 3.0.13. Needs Java 17, Maven (mvn) and python3-venv.
# Expected   An abort discards the offsets of its transaction.
# Seen       After a rebalance, `send_offsets_to_transaction` raises `CommitFailedError`, and the program aborts. The
#            producer keeps these offsets, and adds them to those of its next transaction.
#            Output: "offset of orders after the abort: None; after a commit for refunds: 1".
# Matters    The group skips inputs whose results were aborted, or repeats those that a new owner has processed.
# Do         Replace the producer after `CommitFailedError`.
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
python/bin/pip -q install --disable-pip-version-check kafka-python==3.0.13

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
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=1
CONF
java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'kafka/*')
"${java[@]}" kafka.tools.StorageTool format -t AAAAAAAAAAAAAAAAAAAAAA -c server.properties > /dev/null
"${java[@]}" kafka.Kafka server.properties > kafka.log 2>&1 &
timeout 120 bash -c "until (exec 3<> /dev/tcp/127.0.0.1/$broker) 2> /dev/null; do sleep 0.2; done"

timeout 300 python/bin/python - "$broker" << 'PYTHON'
import sys
from kafka import KafkaConsumer, KafkaProducer, TopicPartition
from kafka.errors import CommitFailedError
from kafka.structs import OffsetAndMetadata

server = {"bootstrap_servers": f"127.0.0.1:{sys.argv[1]}"}
orders = TopicPartition("orders", 0)
refunds = TopicPartition("refunds", 0)
after_first = OffsetAndMetadata(1, "", -1)

def join():
    consumer = KafkaConsumer("orders", "refunds", **server, group_id="billing", enable_auto_commit=False,
                             auto_offset_reset="earliest", isolation_level="read_committed")
    assert consumer.poll(120_000)
    return consumer

plain = KafkaProducer(**server)
for topic in "orders", "refunds":
    plain.send(topic, b"input").get()
producer = KafkaProducer(**server, transactional_id="billing")
producer.init_transactions()
consumer = join()
before_rebalance = consumer.group_metadata()
consumer.close()
consumer = join()

producer.begin_transaction()
try:
    producer.send_offsets_to_transaction({orders: after_first}, before_rebalance)
    sys.exit("the offsets were accepted")
except CommitFailedError:
    producer.abort_transaction()
output = f"offset of orders after the abort: {consumer.committed(orders)}"

producer.begin_transaction()
producer.send_offsets_to_transaction({refunds: after_first}, consumer.group_metadata())
producer.commit_transaction()
print(output := f"{output}; after a commit for refunds: {consumer.committed(orders)}")
assert output == "offset of orders after the abort: None; after a commit for refunds: 1"
PYTHON
