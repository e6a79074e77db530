#!/usr/bin/env bash
# Kafka consumers: the first message of a quiet partition is skipped if it comes during a restart
#
# Seen with  confluent-kafka 2.12.2 (Python), kafkajs 2.2.4, Kafka 4.1.1. Needs Java 17, Maven (mvn), Node with npm, and python3-venv.
# Expected   A consumer group that has been running goes on after a restart where it was.
# Seen       The two libraries save no position in a partition from which they have not had a message yet. After the restart they
#            begin at its end, which is their default for new groups, and skip what came in between.
# Matters    Messages that are rare, such as refunds, get lost in an ordinary deployment, without an error.
# Do         Set auto.offset.reset to "earliest", in KafkaJS fromBeginning to true, as this script does for two of its four
#            consumers. kafka-python 3.0.13 and aiokafka 0.14.0 skipped nothing with their defaults.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>4.1.1</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=kafka
npm install --silent kafkajs@2.2.4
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

# Each consumer prints what it gets, until it is stopped in an orderly way.
cat > consumer.py << 'PYTHON'
import signal, sys
from confluent_kafka import Consumer

broker, way = sys.argv[1:]
settings = {"bootstrap.servers": f"127.0.0.1:{broker}", "group.id": f"python-{way}"}
if way == "careful":
    settings["auto.offset.reset"] = "earliest"
consumer = Consumer(settings)
consumer.subscribe(["payments"])
stopped = []
signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
while not stopped:
    message = consumer.poll(0.2)
    if message and not message.error():
        print(message.value().decode(), flush=True)
consumer.close()
PYTHON
cat > consumer.js << 'JAVASCRIPT'
const { Kafka, logLevel } = require('kafkajs')
const [broker, way] = process.argv.slice(2)
const kafka = new Kafka({ brokers: [`127.0.0.1:${broker}`], logLevel: logLevel.NOTHING })
const consumer = kafka.consumer({ groupId: `node-${way}` })
process.on('SIGTERM', () => consumer.disconnect().then(() => process.exit()))
async function main() {
  await consumer.connect()
  await consumer.subscribe({ topic: 'payments', fromBeginning: way === 'careful' })
  await consumer.run({ eachMessage: async ({ message }) => console.log(message.value.toString()) })
}
main()
JAVASCRIPT
# Sends a text to a partition, again and again until it is in all of the files that are named.
cat > send.py << 'PYTHON'
import sys, time
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

broker, partition, text, *files = sys.argv[1:]
server = {"bootstrap.servers": f"127.0.0.1:{broker}"}
if text == "create":
    admin = AdminClient(server)
    sys.exit(admin.create_topics([NewTopic("payments", 2, 1)])["payments"].result())
producer = Producer(server)
while True:
    producer.produce("payments", text, partition=int(partition))
    assert producer.flush(30) == 0
    time.sleep(1)
    if all(text in open(file).read() for file in files):
        break
PYTHON
send() { timeout 100 python/bin/python send.py "$broker" "$@"; }
start() {
  consumers=()
  for way in usual careful; do
    python/bin/python consumer.py "$broker" "$way" > "python-$way" 2> log & consumers+=($!)
    node consumer.js "$broker" "$way" > "node-$way" & consumers+=($!)
  done
}
stop() { kill "${consumers[@]}"; wait "${consumers[@]}"; }
files=(python-usual node-usual python-careful node-careful)
send 0 create
start
send 0 payment "${files[@]}"
sleep 5
stop
send 1 refund
start
send 1 later "${files[@]}"
stop
for file in "${files[@]}"; do
  echo "$file: $(grep -q refund "$file" && echo 'gets the refund' || echo 'never gets the refund')"
done | tee seen
if [ "$(grep -c 'usual: never' seen)" != 2 ] || [ "$(grep -c 'careful: gets' seen)" != 2 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
