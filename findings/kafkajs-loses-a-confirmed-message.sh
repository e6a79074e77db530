#!/usr/bin/env bash
# KafkaJS: an idempotent producer loses one message, writes another twice, and calls both sent
#
# Seen with  kafkajs 2.2.4, Kafka 4.1.1. Needs Java 17, Maven (mvn) and Node with npm.
# Expected   With "idempotent: true" each message is written once, also if the connection breaks after the broker has
#            written one and before the producer hears of it.
# Seen       Three messages are sent at once, and the answer to the first is lost with its connection. All three sends
#            succeed, and the topic holds a, b, a. The second request goes out with the number of the first, because the
#            producer counts on only when it has an answer. The broker takes it for a repetition, and confirms it.
# Matters    A message is gone that the application was told is stored, and one that was sent once is there twice. Without
#            "idempotent" KafkaJS would only have written one twice.
# Do         Wait for each send before the next one, or use another client: confluent-kafka 2.16.2, aiokafka 0.14.0 and
#            kafka-python 3.0.12 wrote 2000 messages once and in order, with three answers lost.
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

# The producer is told the address of a relay, which can lose an answer.
free_port() { node -e 'const s = require("net").createServer().listen(0, "127.0.0.1", () => { console.log(s.address().port); s.close() })'; }
broker=$(free_port) behind_relay=$(free_port) relay=$(free_port) controller=$(free_port)
cat > server.properties << CONF
node.id=1
process.roles=broker,controller
controller.quorum.voters=1@127.0.0.1:$controller
controller.listener.names=CONTROLLER
inter.broker.listener.name=DIRECT
listener.security.protocol.map=DIRECT:PLAINTEXT,RELAY:PLAINTEXT,CONTROLLER:PLAINTEXT
listeners=DIRECT://127.0.0.1:$broker,RELAY://127.0.0.1:$behind_relay,CONTROLLER://127.0.0.1:$controller
advertised.listeners=DIRECT://127.0.0.1:$broker,RELAY://127.0.0.1:$relay
log.dirs=$work/data
offsets.topic.replication.factor=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
CONF
java -cp 'kafka/*' kafka.tools.StorageTool format -t AAAAAAAAAAAAAAAAAAAAAA -c server.properties > /dev/null
java -cp 'kafka/*' kafka.Kafka server.properties > kafka.log 2>&1 &
timeout 120 bash -c "until (exec 3<> /dev/tcp/127.0.0.1/$broker) 2> /dev/null; do sleep 0.2; done"

cat > finding.js << 'JAVASCRIPT'
const net = require('net')
const { Kafka, logLevel } = require('kafkajs')
const [broker, behindRelay, relay] = process.argv.slice(2).map(Number)

// Relays everything but the answer to the first Produce request: instead of it the connection ends.
let lost = false
net.createServer(client => {
  const server = net.connect(behindRelay, '127.0.0.1')
  let losing = false
  client.on('data', bytes => {
    const isProduce = bytes.length > 5 && bytes.readInt16BE(4) === 0     // after its length a request has its kind
    if (isProduce && !lost) lost = losing = true
    server.write(bytes)
  })
  server.on('data', bytes => losing ? client.destroy() : client.write(bytes))
  for (const [one, other] of [[client, server], [server, client]]) one.on('error', () => {}).on('close', () => other.destroy())
}).listen(relay, '127.0.0.1')

async function main() {
  const direct = new Kafka({ brokers: [`127.0.0.1:${broker}`], logLevel: logLevel.NOTHING, retry: { retries: 20, maxRetryTime: 2000 } })
  const admin = direct.admin()
  await admin.connect()
  await admin.createTopics({ topics: [{ topic: 'payments', numPartitions: 1 }], waitForLeaders: true })

  const producer = new Kafka({ brokers: [`127.0.0.1:${relay}`], logLevel: logLevel.NOTHING }).producer({ idempotent: true })
  await producer.connect()
  const sends = ['a', 'b', 'c'].map(value => producer.send({ topic: 'payments', messages: [{ value }] }))
  const results = await Promise.allSettled(sends)
  console.log('sends of a, b, c:', ...results.map(result => result.status))

  const [{ high }] = await admin.fetchTopicOffsets('payments')
  const stored = []
  const consumer = direct.consumer({ groupId: 'reader' })
  await consumer.connect()
  await consumer.subscribe({ topic: 'payments', fromBeginning: true })
  await new Promise(resolve => consumer.run({ eachMessage: async ({ message }) => {
    stored.push(message.value.toString())
    if (Number(message.offset) + 1 === Number(high)) resolve()
  } }))
  console.log('the topic holds: ', ...stored)
  const asSaid = results.every(result => result.status === 'fulfilled') && stored.join() === 'a,b,a'
  if (!asSaid) console.log('This is not what the top of the script says.')
  process.exit(asSaid ? 0 : 1)
}
main().catch(error => { console.error(error); process.exit(1) })
JAVASCRIPT
timeout 300 node finding.js "$broker" "$behind_relay" "$relay"
