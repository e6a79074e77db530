#!/usr/bin/env bash
# Kafka: the lookup of the newest timestamp returns a deleted record, and a consumer that seeks there skips the rest
#
# Seen with  Kafka 4.1.1, confluent-kafka 2.12.2 (Python). Needs Java 17, Maven (mvn) and python3-venv.
# Expected   After DeleteRecords, ListOffsets returns only offsets that can be read.
# Seen       Of ten records, the one at offset 2 has the largest timestamp. The records before offset 5 are deleted.
#            A lookup by that timestamp finds nothing, but OffsetSpec.max_timestamp() still returns offset 2.
#            Output: "first offset 5, by timestamp -1, max_timestamp 2, read from there []".
# Matters    A consumer that starts at the returned offset is out of range. By default it then moves to the end, and
#            reads none of the five remaining records. A freshness check reports the time of a deleted record.
# Do         Compare the result with the earliest offset, and discard it if it is lower.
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

timeout 120 python/bin/python - "$broker" << 'PYTHON'
import sys, time
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

server = {"bootstrap.servers": f"127.0.0.1:{sys.argv[1]}", "log_level": 0}
admin = AdminClient(server)
admin.create_topics([NewTopic("readings", 1, 1)])["readings"].result()
producer = Producer(server)
now = int(time.time() * 1000)
for offset in range(10):
    producer.produce("readings", str(offset), timestamp=now if offset == 2 else now - 1000 + offset)
assert producer.flush(30) == 0
[deletion] = admin.delete_records([TopicPartition("readings", 0, 5)]).values()
deletion.result()

def lookup(spec):
    [answer] = admin.list_offsets({TopicPartition("readings", 0): spec}).values()
    return answer.result().offset

def read(offset):
    consumer = Consumer({**server, "group.id": "reader", "enable.auto.commit": False})
    consumer.assign([TopicPartition("readings", 0, offset)])
    records = consumer.consume(5, 8)
    consumer.close()
    return [record.offset() for record in records]

first, by_time, newest = map(lookup, [OffsetSpec.earliest(), OffsetSpec.for_timestamp(now), OffsetSpec.max_timestamp()])
assert read(first) == [5, 6, 7, 8, 9]
records = read(newest)
print(f"first offset {first}, by timestamp {by_time}, max_timestamp {newest}, read from there {records}")
sys.exit(0 if (first, by_time, newest, records) == (5, -1, 2, []) else "This is not what the top of the script says.")
PYTHON
