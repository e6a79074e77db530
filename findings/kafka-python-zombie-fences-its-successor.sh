#!/usr/bin/env bash
# kafka-python: a producer that has been fenced aborts the transaction of its successor, and fences it
#
# Seen with  Kafka 4.4.0, kafka-python 3.0.13. Needs Java 17, Maven (mvn) and python3-venv.
# Expected   After `init_transactions`, an older producer with the same transactional id can no longer do any harm.
# Seen       The old producer sends one more record, which is rejected. Its library then asks for a new epoch. Kafka
#            aborts the open transaction and raises the epoch before it checks the epoch in that request.
#            Output: "old producer idle: committed; old producer sends: ProducerFencedError".
# Matters    A process that wakes from a pause stops the healthy process that has replaced it.
# Do         Do not take `ProducerFencedError` as proof that a newer process is running. Have a supervisor restart it.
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
import contextlib, sys, time
from kafka import KafkaProducer
from kafka.errors import KafkaError

def begin(name):
    producer = KafkaProducer(bootstrap_servers=f"127.0.0.1:{sys.argv[1]}", transactional_id=name)
    producer.init_transactions()
    producer.begin_transaction()
    producer.send("orders", b"order").get()
    return producer

def outcome(name):
    old = begin(name)
    new = begin(name)
    if name == "sends":
        with contextlib.suppress(KafkaError):
            old.send("orders", b"late").get(30)
    # The successor's transaction takes a while.
    time.sleep(5)
    try:
        new.commit_transaction()
        return "committed"
    except KafkaError as error:
        return type(error).__name__

print(output := "; ".join(f"old producer {name}: {outcome(name)}" for name in ("idle", "sends")))
assert output == "old producer idle: committed; old producer sends: ProducerFencedError"
PYTHON
