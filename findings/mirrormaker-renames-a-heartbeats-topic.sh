#!/usr/bin/env bash
# MirrorMaker 2: IdentityReplicationPolicy renames a user's topic whose name ends in "heartbeats"
#
# Seen with  MirrorMaker 4.3.2, Kafka 4.4.0, confluent-kafka 2.16.2 (Python). Needs Java 17, Maven and python3-venv.
# Expected   With IdentityReplicationPolicy, the copy of each of a user's topics has the name of the original.
# Seen       `device-heartbeats` gets the source's alias as a prefix, although MirrorMaker's own heartbeats are off.
#            Output: "device-events -> device-events, device-heartbeats -> old.device-heartbeats".
# Matters    After a migration, the consumers of such a topic do not find its records under the name that they use.
# Do         Compare the topic lists of both clusters before the switch. Use the new name, or copy the topic otherwise.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -9 $(jobs -p) 2> /dev/null; wait 2> /dev/null; rm -rf "$work"' EXIT
cd "$work"
download() {
    cat > pom.xml << XML
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>$1</artifactId><version>$2</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
XML
    mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory="$1"
}
download kafka_2.13 4.4.0
download connect-mirror 4.3.2
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check confluent-kafka==2.16.2

java=(java -Xmx512m -XX:TieredStopAtLevel=1)
free_port() { python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])'; }
old=$(free_port)
new=$(free_port)
for broker in "$old" "$new"; do
    controller=$(free_port)
    cat > "$broker.properties" << CONF
node.id=1
process.roles=broker,controller
controller.quorum.voters=1@127.0.0.1:$controller
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:$broker,CONTROLLER://127.0.0.1:$controller
log.dirs=$work/$broker
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
CONF
    "${java[@]}" -cp 'kafka_2.13/*' kafka.tools.StorageTool format -t "cluster-$broker" -c "$broker.properties" \
        > /dev/null
    "${java[@]}" -cp 'kafka_2.13/*' kafka.Kafka "$broker.properties" > "$broker.log" 2>&1 &
    timeout 120 bash -c "until (exec 3<> /dev/tcp/127.0.0.1/$broker) 2> /dev/null; do sleep 0.2; done"
done

cat > mirror.properties << CONF
clusters=old,new
old.bootstrap.servers=127.0.0.1:$old
new.bootstrap.servers=127.0.0.1:$new
old->new.enabled=true
replication.policy.class=org.apache.kafka.connect.mirror.IdentityReplicationPolicy
emit.heartbeats.enabled=false
heartbeats.replication.enabled=false
refresh.topics.interval.seconds=5
$(printf '%sreplication.factor=1\n' '' {heartbeats,checkpoints,offset-syncs}.topic. {config,offset,status}.storage.)
CONF
"${java[@]}" -cp 'connect-mirror/*' org.apache.kafka.connect.mirror.MirrorMaker mirror.properties > mirror.log 2>&1 &

timeout 300 python/bin/python - "$old" "$new" << 'PYTHON'
import sys
from confluent_kafka import Consumer, Producer

producer = Producer({"bootstrap.servers": f"127.0.0.1:{sys.argv[1]}", "log_level": 0})
for topic in "device-events", "device-heartbeats":
    producer.produce(topic, topic)
assert producer.flush(60) == 0

consumer = Consumer({"bootstrap.servers": f"127.0.0.1:{sys.argv[2]}", "log_level": 0, "group.id": "reader",
                     "auto.offset.reset": "earliest", "topic.metadata.refresh.interval.ms": 1000})
consumer.subscribe(["^.*device-.*"])
seen = {}
while len(seen) < 2:
    record = consumer.poll()
    if not record.error():
        seen[record.value().decode()] = record.topic()
consumer.close()
print(*(f"{original} -> {copy}" for original, copy in sorted(seen.items())), sep=", ")
expected = {"device-events": "device-events", "device-heartbeats": "old.device-heartbeats"}
sys.exit(0 if seen == expected else "This is not what the top of the script says.")
PYTHON
