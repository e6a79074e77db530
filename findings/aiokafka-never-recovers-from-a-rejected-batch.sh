#!/usr/bin/env bash
# aiokafka: after the broker has rejected one batch, an idempotent producer can never write to that partition again
#
# Seen with  Kafka 4.4.0, aiokafka 0.15.0. Needs Java 17, Maven (mvn) and python3-venv.
# Expected   A record that exceeds the topic's `max.message.bytes` fails, and later records are stored.
# Seen       The rejected batch keeps its sequence numbers, and the producer starts no new epoch. So the broker sees a
#            gap before each later batch. A producer without idempotence goes on.
#            Output: "idempotent: ok MessageSizeTooLargeError OutOfOrderSequenceNumber OutOfOrderSequenceNumber; plain:
#            ok MessageSizeTooLargeError ok ok".
# Matters    One oversized record stops a service until it restarts. A server that speaks Kafka's protocol must not
#            count on this client to start a new epoch after an error.
# Do         Replace the producer after a failed send.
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
python/bin/pip -q install --disable-pip-version-check aiokafka==0.15.0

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
import asyncio, sys
from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.errors import KafkaError

server = {"bootstrap_servers": f"127.0.0.1:{sys.argv[1]}"}

async def outcomes(**settings):
    seen = []
    async with AIOKafkaProducer(**server, **settings) as producer:
        for size in 10, 5000, 10, 10:
            try:
                await producer.send_and_wait("orders", b"x" * size)
                seen.append("ok")
            except KafkaError as error:
                seen.append(type(error).__name__)
    return " ".join(seen)

async def main():
    admin = AIOKafkaAdminClient(**server)
    await admin.start()
    await admin.create_topics([NewTopic("orders", 1, 1, topic_configs={"max.message.bytes": "1000"})])
    await admin.close()
    plain = await outcomes()
    print(output := f"idempotent: {await outcomes(enable_idempotence=True)}; plain: {plain}")
    assert output == ("idempotent: ok MessageSizeTooLargeError OutOfOrderSequenceNumber OutOfOrderSequenceNumber; "
                      "plain: ok MessageSizeTooLargeError ok ok")

asyncio.run(main())
PYTHON
