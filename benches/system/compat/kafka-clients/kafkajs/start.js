#!/usr/bin/env node
// KafkaJS. Each input line is one `send`, because only one request of an idempotent producer may be in flight.
const readline = require("readline");
const { CompressionTypes, Kafka } = require(`${process.cwd()}/node_modules/kafkajs`);

const { NAME: name, KAFKA_BROKERS: brokers, PASSWORD: password, PARTITIONS: partitions } = process.env;
const compression = { none: CompressionTypes.None, gzip: CompressionTypes.GZIP }[process.env.COMPRESSION];
const sasl = { mechanism: "plain", username: name, password };
const logCreator = () => ({ log }) => console.error(JSON.stringify(log));
const kafka = new Kafka({ brokers: brokers.split(","), clientId: process.env.WORKER ?? name, sasl, logCreator });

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

// Returns the offset at which the next transaction starts.
async function transact(producer, { partition, messages: inputs }, plans) {
  const values = inputs.map(({ value }) => Number(value));
  console.log(`begin ${values.join(" ")}`);
  const [attempt, plan] = (await plans.next()).value.split(" ");
  const messages = values.map((value) => ({ value: `${value} ${attempt}`, partition: value % Number(partitions) }));
  const offset = `${Number(inputs.at(-1).offset) + 1}`;
  const transaction = await producer.transaction();
  let commit = plan === "commit";
  try {
    await transaction.send({ topic: `${name}-results`, messages });
    if (plan !== "abort-early") {
      const topics = [{ topic: name, partitions: [{ partition, offset }] }];
      await transaction.sendOffsets({ consumerGroupId: name, topics });
    }
  } catch (error) {
    // The abort of a fenced producer succeeds if its transaction is empty, so the caller would never replace it.
    if (error.type === "INVALID_PRODUCER_EPOCH") throw error;
    console.error(`aborting: ${error}`);
    commit = false;
  }
  if (commit) {
    await transaction.commit();
    console.log("committed");
    return offset;
  }
  await transaction.abort();
  console.log("aborted");
  return inputs[0].offset;
}

// Fences the previous owner of a partition, and returns its committed offset, which is final only then.
async function takeOver(producer, admin, partition) {
  await producer.connect();
  await (await producer.transaction()).abort();
  const [topic] = await admin.fetchOffsets({ groupId: name, topics: [name] });
  return `${Math.max(0, topic.partitions.find((it) => it.partition === partition).offset)}`;
}

// The library sends no member id with its offsets, so each partition needs its own transactional id.
async function transform() {
  const plans = readline.createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  const admin = kafka.admin();
  const timeouts = { sessionTimeout: 6000, heartbeatInterval: 1000, maxWaitTimeInMs: 500 };
  const consumer = kafka.consumer({ groupId: name, ...timeouts });
  const producers = {};
  const offsets = {};
  const eachBatch = async ({ batch }) => {
    const { partition, messages } = batch;
    try {
      if (!producers[partition]) {
        const transactionalId = `${name}-partition-${partition}`;
        producers[partition] = kafka.producer({ transactionalId, idempotent: true, maxInFlightRequests: 1 });
        offsets[partition] = await takeOver(producers[partition], admin, partition);
      }
      if (messages[0].offset === offsets[partition]) {
        offsets[partition] = await transact(producers[partition], batch, plans);
      }
    } catch (error) {
      console.error(`replacing the producer: ${error}`);
      await producers[partition].disconnect();
      delete producers[partition];
      offsets[partition] = messages[0].offset;
    }
    consumer.seek({ topic: name, partition, offset: offsets[partition] });
  };
  await admin.connect();
  await consumer.connect();
  await consumer.subscribe({ topic: name, fromBeginning: true });
  await consumer.run({ autoCommit: false, eachBatch });
}

({ produce, consume, transform })[process.argv[2]]();
