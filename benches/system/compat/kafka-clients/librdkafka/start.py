#!venv/bin/python -u
"""librdkafka, through confluent-kafka."""
import os, sys

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

NAME = os.environ["NAME"]
PARTITIONS = int(os.environ["PARTITIONS"])
TIMEOUT_S = 30
COMMON = {
    "bootstrap.servers": os.environ["KAFKA_BROKERS"],
    "client.id": NAME,
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "PLAIN",
    "sasl.username": NAME,
    "sasl.password": os.environ["PASSWORD"],
}


def on_delivery(error, message):
    if error:
        print(error, file=sys.stderr)
        print(message.value().decode(), end=" ")


def produce():
    batches = {"batch.num.messages": 25, "compression.type": os.environ["COMPRESSION"]}
    producer = Producer(COMMON | batches | {"enable.idempotence": True, "acks": "all"})
    for line in sys.stdin:
        for value in line.split():
            producer.produce(NAME, value, partition=int(value) % PARTITIONS, on_delivery=on_delivery)
        producer.flush()
        print()


def consume(**callbacks):
    group = {"group.id": NAME, "auto.offset.reset": "earliest"}
    # The old release rejects this setting.
    if (protocol := os.environ["GROUP_PROTOCOL"]) != "classic":
        group["group.protocol"] = protocol
    consumer = Consumer(COMMON | group)
    consumer.subscribe([NAME], **callbacks)
    while True:
        message = consumer.poll()
        if message.error():
            print(message.error(), file=sys.stderr)
        else:
            print(message.value().decode())


def observe():
    printer = lambda event: lambda _, partitions: print(event, len(partitions))
    consume(on_assign=printer("assigned"), on_revoke=printer("revoked"), on_lost=printer("lost"))


def transact(producer, consumer, messages):
    """Returns whether the transaction has committed."""
    print("begin", *(int(it.value()) for it in messages))
    attempt, plan = input().split()
    producer.begin_transaction()
    for value in (int(it.value()) for it in messages):
        producer.produce(f"{NAME}-results", f"{value} {attempt}", partition=value % PARTITIONS)
    try:
        if plan == "abort-early":
            input("sent\n")
        else:
            producer.flush(TIMEOUT_S)
            offsets = {it.partition(): TopicPartition(NAME, it.partition(), it.offset() + 1) for it in messages}
            producer.send_offsets_to_transaction([*offsets.values()], consumer.consumer_group_metadata(), TIMEOUT_S)
        if plan == "commit":
            producer.commit_transaction(TIMEOUT_S)
            return True
    except KafkaException as error:
        if not error.args[0].txn_requires_abort():
            raise
        print(error, file=sys.stderr)
    producer.abort_transaction(TIMEOUT_S)
    return False


def transform():
    worker = os.environ["WORKER"]
    # `send_offsets_to_transaction` can block beyond its timeout, also on Kafka. This strategy makes that rarer.
    producer = Producer(COMMON | {"client.id": worker, "transactional.id": worker,
                                  "metadata.recovery.strategy": "none"})
    producer.init_transactions(TIMEOUT_S)
    consumer = Consumer(COMMON | {"group.id": NAME, "auto.offset.reset": "earliest", "enable.auto.commit": False,
                                  "session.timeout.ms": 6000, "heartbeat.interval.ms": 1000})
    messages = []
    # A poll can revoke the partitions of the messages that earlier ones have returned.
    consumer.subscribe([NAME], on_revoke=lambda *_: messages.clear())
    while True:
        while (message := consumer.poll(0 if messages else 1)) is not None:
            if message.error():
                print(message.error(), file=sys.stderr)
            else:
                messages.append(message)
        if not messages:
            continue
        if transact(producer, consumer, messages):
            print("committed")
        else:
            print("aborted")
            for partition, offset in {it.partition(): it.offset() for it in reversed(messages)}.items():
                consumer.seek(TopicPartition(NAME, partition, offset))
        messages.clear()


{"produce": produce, "consume": consume, "observe": observe, "transform": transform}[sys.argv[1]]()
