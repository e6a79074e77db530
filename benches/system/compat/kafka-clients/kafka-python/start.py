#!venv/bin/python -u
"""kafka-python, whose producer is idempotent by default."""
import logging, os, sys

from kafka import KafkaConsumer, KafkaProducer
from kafka.errors import KafkaConnectionError, KafkaError

NAME = os.environ["NAME"]
COMMON = {"bootstrap_servers": os.environ["KAFKA_BROKERS"].split(","), "client_id": NAME}


def produce():
    producer = KafkaProducer(**COMMON, acks="all", batch_size=512, linger_ms=5)
    for line in sys.stdin:
        acknowledged = 0
        try:
            for result in [producer.send(NAME, value.encode()) for value in line.split()]:
                result.get()
                acknowledged += 1
        except KafkaError:
            logging.exception("not acknowledged")
            producer.flush()
        print(acknowledged)


def consume():
    consumer = KafkaConsumer(NAME, **COMMON, group_id=NAME, auto_offset_reset="earliest")
    while True:
        try:
            print(next(consumer).value.decode())
        except KafkaConnectionError:
            # The library lets this escape if a Metadata request fails while it looks for the coordinator.
            logging.exception("polling again")


logging.basicConfig(format="%(asctime)s %(message)s")
{"produce": produce, "consume": consume}[sys.argv[1]]()
