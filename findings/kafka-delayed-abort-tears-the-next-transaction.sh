#!/usr/bin/env bash
# Kafka: an abort that the network has delayed removes the first half of the next transaction, whose commit succeeds
#
# Seen with  Kafka 4.4.0, confluent-kafka 2.16.2. Needs Java 17, Maven (mvn) and python3-venv.
# Expected   After a successful commit, a `read_committed` consumer gets all records of the transaction.
# Seen       The connection breaks while an abort is on its way, and the client repeats the abort on a new connection.
#            The original arrives between two writes of the next transaction. In transaction protocol v1, it does not
#            name its transaction, so it aborts the first write. The second write starts a new transaction.
#            Output: "undisturbed: debit, credit; delayed: nothing, credit".
# Matters    Records are lost without an error (KAFKA-17754). Protocol v2 (KIP-890) prevents that, but librdkafka uses
#            v1 even if the broker has v2.
# Do         Use a client with v2, such as Kafka's own or franz-go.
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
broker=$(free_port) controller=$(free_port) relay=$(free_port)
cat > server.properties << CONF
node.id=1
process.roles=broker,controller
controller.quorum.voters=1@127.0.0.1:$controller
controller.listener.names=CONTROLLER
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
listeners=PLAINTEXT://127.0.0.1:$broker,CONTROLLER://127.0.0.1:$controller
advertised.listeners=PLAINTEXT://127.0.0.1:$relay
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

timeout 300 python/bin/python - "$broker" "$relay" << 'PYTHON'
import contextlib, queue, socket, sys, threading
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

END_TXN = (26).to_bytes(2, "big")
server = {"bootstrap.servers": f"127.0.0.1:{sys.argv[2]}", "log_level": 0}
delay_next = threading.Event()
delayed = queue.Queue()

def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()

def read_frame(connection):
    prefix = connection.recv(4, socket.MSG_WAITALL)
    return prefix and prefix + connection.recv(int.from_bytes(prefix, "big"), socket.MSG_WAITALL)

def relay(client):
    broker = socket.create_connection(("127.0.0.1", sys.argv[1]))
    with client, contextlib.suppress(OSError):
        while request := read_frame(client):
            if request[4:6] == END_TXN and delay_next.is_set():
                delay_next.clear()
                return delayed.put((broker, request))
            broker.sendall(request)
            client.sendall(read_frame(broker))

def accept(listener):
    while True:
        spawn(relay, listener.accept()[0])

def committed(topic, last):
    consumer = Consumer(server | {"group.id": "reader", "isolation.level": "read_committed"})
    consumer.assign([TopicPartition(topic, 0, 0)])
    values = list(iter(lambda: consumer.poll().value().decode(), last))
    consumer.close()
    return " ".join(values) or "nothing"

def transfer(name):
    debits, credits = topics = f"{name}-debits", f"{name}-credits"
    admin = AdminClient(server)
    for created in admin.create_topics([NewTopic(topic, 1, 1) for topic in topics]).values():
        created.result()
    producer = Producer(server | {"transactional.id": name})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(debits, "mistake")
    producer.flush()
    if name == "delayed":
        delay_next.set()
    producer.abort_transaction()

    producer.begin_transaction()
    producer.produce(debits, "debit")
    producer.flush()
    if name == "delayed":
        broker, request = delayed.get()
        broker.sendall(request)
        read_frame(broker)
    producer.produce(credits, "credit")
    producer.commit_transaction()

    producer.begin_transaction()
    for topic in topics:
        producer.produce(topic, "end")
    producer.commit_transaction()
    return f"{name}: " + ", ".join(committed(topic, "end") for topic in topics)

spawn(accept, socket.create_server(("127.0.0.1", int(sys.argv[2]))))
print(output := f"{transfer('undisturbed')}; {transfer('delayed')}")
assert output == "undisturbed: debit, credit; delayed: nothing, credit"
PYTHON
