#!venv/bin/python -u
"""kafka-python, whose producer is idempotent by default from version 3 on."""
import logging, os, sys

from kafka import KafkaConsumer, KafkaProducer
from kafka.errors import KafkaConnectionError, KafkaError

NAME = os.environ["NAME"]
PARTITIONS = int(os.environ["PARTITIONS"])
COMMON = {
    "bootstrap_servers": os.environ["KAFKA_BROKERS"].split(","),
    "client_id": NAME,
    "security_protocol": "SASL_PLAINTEXT",
    "sasl_mechanism": "PLAIN",
    "sasl_plain_username": NAME,
    "sasl_plain_password": os.environ["PASSWORD"],
}


def produce():
    settings = {"acks": "all", "batch_size": 512, "linger_ms": 5}
    if (codec := os.environ["COMPRESSION"]) != "none":
        settings["compression_type"] = codec
    if "enable_idempotence" not in KafkaProducer.DEFAULT_CONFIG:
        # Without idempotence, only this keeps later batches from overtaking one that failed.
        settings |= {"retries": 1000, "max_in_flight_requests_per_connection": 1}
    producer = KafkaProducer(**COMMON, **settings)
    for line in sys.stdin:
        sent = {it: producer.send(NAME, it.encode(), partition=int(it) % PARTITIONS) for it in line.split()}
        failed = []
        for value, result in sent.items():
            try:
                result.get()
            except KafkaError as error:
                logging.error("%s was not acknowledged: %r", value, error)
                failed.append(value)
        print(*failed)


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
