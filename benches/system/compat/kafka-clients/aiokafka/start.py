#!venv/bin/python -u
"""aiokafka."""
import asyncio, logging, os, sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.errors import KafkaError

NAME = os.environ["NAME"]
COMMON = {"bootstrap_servers": os.environ["KAFKA_BROKERS"], "client_id": NAME}


async def produce():
    async with AIOKafkaProducer(**COMMON, enable_idempotence=True, acks="all", max_batch_size=512) as producer:
        while line := await asyncio.to_thread(sys.stdin.readline):
            acknowledged = 0
            try:
                for result in [await producer.send(NAME, value.encode()) for value in line.split()]:
                    await result
                    acknowledged += 1
            except KafkaError:
                logging.exception("not acknowledged")
                await producer.flush()
            print(acknowledged)


async def consume():
    async with AIOKafkaConsumer(NAME, **COMMON, group_id=NAME, auto_offset_reset="earliest") as consumer:
        async for message in consumer:
            print(message.value.decode())


logging.basicConfig(format="%(asctime)s %(message)s")
asyncio.run({"produce": produce, "consume": consume}[sys.argv[1]]())
