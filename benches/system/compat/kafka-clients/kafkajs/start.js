#!/usr/bin/env node
// KafkaJS. Each input line is one `send`, because only one request of an idempotent producer may be in flight.
const readline = require("readline");
const { CompressionTypes, Kafka } = require(`${process.cwd()}/node_modules/kafkajs`);

const { NAME: name, KAFKA_BROKERS: brokers, PASSWORD: password, PARTITIONS: partitions } = process.env;
const compression = { none: CompressionTypes.None, gzip: CompressionTypes.GZIP }[process.env.COMPRESSION];
const sasl = { mechanism: "plain", username: name, password };
const logCreator = () => ({ log }) => console.error(JSON.stringify(log));
const kafka = new Kafka({ brokers: brokers.split(","), clientId: name, sasl, logCreator });

async function produce() {
  const producer = kafka.producer({ idempotent: true, maxInFlightRequests: 1 });
  await producer.connect();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const messages = line.split(" ").map((value) => ({ value, partition: Number(value) % Number(partitions) }));
    try {
      await producer.send({ topic: name, acks: -1, compression, messages });
      console.log();
    } catch (error) {
      console.error(error);
      console.log(line);
    }
  }
}

async function consume() {
  const consumer = kafka.consumer({ groupId: name });
  await consumer.connect();
  await consumer.subscribe({ topic: name, fromBeginning: true });
  await consumer.run({ eachMessage: async ({ message }) => console.log(`${message.value}`) });
}

({ produce, consume })[process.argv[2]]();
