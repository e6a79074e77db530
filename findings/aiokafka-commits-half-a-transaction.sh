#!/usr/bin/env bash
# aiokafka: a transaction commits without an error, although the broker has rejected one of its records
#
# Seen with  Kafka 4.4.0, aiokafka 0.15.0, confluent-kafka 2.16.2. Needs Java 17, Maven (mvn) and python3-venv.
# Expected   `async with producer.transaction()` writes all records that were sent in it, or raises an error.
# Seen       A record exceeds its topic's `max.message.bytes`. Only the future that `await producer.send()` returned has
#            the error, and the other record is committed. The broker leaves the decision to the client, and
#            confluent-kafka refuses to commit.
#            Output: "aiokafka: committed, readers get order; confluent-kafka: refused, readers get nothing".
# Matters    The order exists without its invoice. With offsets in the transaction, the input is not processed again.
# Do         Await the future of each send inside the transaction, or use `send_and_wait`.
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
python/bin/pip -q install --disable-pip-version-check aiokafka==0.15.0 confluent-kafka==2.16.2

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
import asyncio, sys
from aiokafka import AIOKafkaProducer
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

address = f"127.0.0.1:{sys.argv[1]}"
server = {"bootstrap.servers": address, "log_level": 0}
INVOICE = b"x" * 5000

def committed(topic, last):
    consumer = Consumer(server | {"group.id": "reader", "isolation.level": "read_committed"})
    consumer.assign([TopicPartition(topic, 0, 0)])
    values = list(iter(lambda: consumer.poll().value().decode(), last))
    consumer.close()
    return " ".join(values) or "nothing"

async def with_aiokafka(orders):
    async with AIOKafkaProducer(bootstrap_servers=address, transactional_id=orders) as producer:
        async with producer.transaction():
            await producer.send(orders, b"order")
            invoice = await producer.send("invoices", INVOICE)
    assert type(invoice.exception()).__name__ == "MessageSizeTooLargeError"
    return "committed"

async def with_confluent_kafka(orders):
    producer = Producer(server | {"transactional.id": orders})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(orders, b"order")
    producer.produce("invoices", INVOICE)
    try:
        producer.commit_transaction()
        return "committed"
    except KafkaException:
        producer.abort_transaction()
        return "refused"

clients = {"aiokafka": with_aiokafka, "confluent-kafka": with_confluent_kafka}
admin = AdminClient(server)
topics = [NewTopic(name, 1, 1, config={"max.message.bytes": "1000"}) for name in ["invoices", *clients]]
for created in admin.create_topics(topics).values():
    created.result()
plain = Producer(server)
seen = []
for name, write in clients.items():
    outcome = asyncio.run(write(name))
    plain.produce(name, "end")
    plain.flush()
    seen.append(f"{name}: {outcome}, readers get {committed(name, 'end')}")
print(output := "; ".join(seen))
assert output == "aiokafka: committed, readers get order; confluent-kafka: refused, readers get nothing"
PYTHON
