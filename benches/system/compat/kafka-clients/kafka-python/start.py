#!venv/bin/python -u
"""kafka-python, whose producer is idempotent by default from version 3 on."""
import logging, os, sys

from kafka import KafkaConsumer, KafkaProducer
from kafka.errors import CommitFailedError, KafkaConnectionError, KafkaError
from kafka.structs import OffsetAndMetadata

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
if "api_version_auto_timeout_ms" in KafkaProducer.DEFAULT_CONFIG:
    # Version 2 exits after 2 s without a response, which is too short while fifty clients start on two cores.
    COMMON["api_version_auto_timeout_ms"] = 30_000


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


def transact(producer, group, batches):
    """Returns whether the transaction has committed."""
    values = [int(it.value) for batch in batches.values() for it in batch]
    print("begin", *values)
    attempt, plan = input().split()
    producer.begin_transaction()
    try:
        sent = [producer.send(f"{NAME}-results", f"{it} {attempt}".encode(), partition=it % PARTITIONS)
                for it in values]
        if plan == "abort-early":
            input("sent\n")
        else:
            for result in sent:
                result.get()
            offsets = {key: OffsetAndMetadata(batch[-1].offset + 1, "", -1) for key, batch in batches.items()}
            producer.send_offsets_to_transaction(offsets, group)
        if plan == "commit":
            producer.commit_transaction()
            return True
    except CommitFailedError:
        # The producer would send the rejected offsets again with its next transaction, even after an abort.
        raise
    except KafkaError:
        logging.exception("aborting, which fails after a fatal error")
    producer.abort_transaction()
    return False


def transform():
    worker = os.environ["WORKER"]
    producer = KafkaProducer(**COMMON | {"client_id": worker}, transactional_id=worker)
    producer.init_transactions()
    consumer = KafkaConsumer(NAME, **COMMON, group_id=NAME, auto_offset_reset="earliest", enable_auto_commit=False,
                             isolation_level="read_committed", session_timeout_ms=6000, heartbeat_interval_ms=1000)
    while True:
        if not (batches := consumer.poll(1000)):
            continue
        if transact(producer, consumer.group_metadata(), batches):
            print("committed")
        else:
            print("aborted")
            for partition, batch in batches.items():
                consumer.seek(partition, batch[0].offset)


logging.basicConfig(format="%(asctime)s %(message)s")
{"produce": produce, "consume": consume, "transform": transform}[sys.argv[1]]()
