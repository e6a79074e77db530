#!venv/bin/python -u
"""librdkafka, through confluent-kafka."""
import os, sys

from confluent_kafka import Consumer, Producer

NAME = os.environ["NAME"]
PARTITIONS = int(os.environ["PARTITIONS"])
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


def consume():
    group = {"group.id": NAME, "auto.offset.reset": "earliest"}
    # The old release rejects this setting.
    if (protocol := os.environ["GROUP_PROTOCOL"]) != "classic":
        group["group.protocol"] = protocol
    consumer = Consumer(COMMON | group)
    consumer.subscribe([NAME])
    while True:
        message = consumer.poll()
        if message.error():
            print(message.error(), file=sys.stderr)
        else:
            print(message.value().decode())


{"produce": produce, "consume": consume}[sys.argv[1]]()
