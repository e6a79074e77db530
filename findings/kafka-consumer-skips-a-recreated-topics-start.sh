#!/usr/bin/env bash
# Kafka: a running consumer skips the first records of a topic that is deleted and created again
#
# Seen with  Kafka 4.1.1, confluent-kafka 2.12.2 (Python). Needs Java 17, Maven (mvn) and python3-venv.
# Expected   The new topic has a new topic ID. So a consumer with auto.offset.reset=earliest reads it from offset 0,
#            or gets an error.
# Seen       The consumer has read five records. The topic is deleted, created again, and gets eight records. The
#            consumer continues at offset 5, and poll() returns no error.
#            Output: "after the topic was created again: ['new 5', 'new 6', 'new 7']".
# Matters    Deleting and creating a topic is a common way to empty and reload it. If the reload passes the old
#            position before the consumer's next fetch, the consumer never gets the records before that position.
# Do         Stop the consumers before you delete a topic, or empty it with DeleteRecords, which keeps the offsets.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>4.1.1</version>
    </dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=kafka
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check confluent-kafka==2.12.2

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

timeout 200 python/bin/python - "$broker" << 'PYTHON'
import sys, time
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic

server = {"bootstrap.servers": f"127.0.0.1:{sys.argv[1]}", "log_level": 0}
admin = AdminClient(server)

def create_and_fill(label, count):
    admin.create_topics([NewTopic("prices", 1, 1)])["prices"].result()
    producer = Producer({**server, "linger.ms": 100})
    producer.list_topics("prices", 30)
    for number in range(count):
        producer.produce("prices", f"{label} {number}")
    assert producer.flush(30) == 0

def read_until(last):
    seen, deadline = [], time.monotonic() + 60
    while last not in seen and time.monotonic() < deadline:
        record = consumer.poll(0.2)
        if record is not None:
            seen.append(str(record.error()) if record.error() else record.value().decode())
    return seen

create_and_fill("old", 5)
consumer = Consumer({**server, "group.id": "shop", "auto.offset.reset": "earliest"})
consumer.subscribe(["prices"])
assert read_until("old 4") == [f"old {number}" for number in range(5)]
admin.delete_topics(["prices"])["prices"].result()
create_and_fill("new", 8)
seen = read_until("new 7")
consumer.close()
print("after the topic was created again:", seen)
sys.exit(0 if seen == ["new 5", "new 6", "new 7"] else "This is not what the top of the script says.")
PYTHON
