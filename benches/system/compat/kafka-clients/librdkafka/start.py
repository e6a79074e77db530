#!venv/bin/python -u
"""librdkafka, through confluent-kafka."""
import os, sys

from confluent_kafka import Consumer, Producer

NAME = os.environ["NAME"]
COMMON = {"bootstrap.servers": os.environ["KAFKA_BROKERS"], "client.id": NAME}


def produce():
    producer = Producer(COMMON | {"enable.idempotence": True, "acks": "all", "batch.num.messages": 25})
    for line in sys.stdin:
        values, errors = line.split(), {}
        for index, value in enumerate(values):
            producer.produce(NAME, value, on_delivery=lambda error, _, at=index: error and errors.update({at: error}))
        producer.flush()
        if errors:
            print(errors[min(errors)], file=sys.stderr)
        print(min(errors, default=len(values)))


def consume():
    group = {"group.id": NAME, "group.protocol": os.environ["GROUP_PROTOCOL"], "auto.offset.reset": "earliest"}
    consumer = Consumer(COMMON | group)
    consumer.subscribe([NAME])
    while True:
        message = consumer.poll()
        if message.error():
            print(message.error(), file=sys.stderr)
        else:
            print(message.value().decode())


{"produce": produce, "consume": consume}[sys.argv[1]]()
