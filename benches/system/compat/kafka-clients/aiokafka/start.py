#!venv/bin/python -u
"""aiokafka."""
import asyncio, logging, os, sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.errors import KafkaError

NAME = os.environ["NAME"]
PARTITIONS = int(os.environ["PARTITIONS"])
COMMON = {
    "bootstrap_servers": os.environ["KAFKA_BROKERS"],
    "client_id": NAME,
    "security_protocol": "SASL_PLAINTEXT",
    "sasl_mechanism": "PLAIN",
    "sasl_plain_username": NAME,
    "sasl_plain_password": os.environ["PASSWORD"],
}


async def produce():
    async with AIOKafkaProducer(**COMMON, enable_idempotence=True, acks="all", max_batch_size=512) as producer:
        while line := await asyncio.to_thread(sys.stdin.readline):
            sent = {it: await producer.send(NAME, it.encode(), partition=int(it) % PARTITIONS) for it in line.split()}
            failed = []
            for value, result in sent.items():
                try:
                    await result
                except KafkaError as error:
                    logging.error("%s was not acknowledged: %r", value, error)
                    failed.append(value)
            print(*failed)


async def consume():
    async with AIOKafkaConsumer(NAME, **COMMON, group_id=NAME, auto_offset_reset="earliest") as consumer:
        async for message in consumer:
            print(message.value.decode())


logging.basicConfig(format="%(asctime)s %(message)s")
asyncio.run({"produce": produce, "consume": consume}[sys.argv[1]]())
