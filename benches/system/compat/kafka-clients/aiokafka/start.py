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


async def transact(producer, partition, batch):
    """Returns the offset at which the next transaction starts."""
    values = [int(it.value) for it in batch]
    print("begin", *values)
    attempt, plan = (await asyncio.to_thread(input)).split()
    await producer.begin_transaction()
    sent = [await producer.send(f"{NAME}-results", f"{it} {attempt}".encode(), partition=it % PARTITIONS)
            for it in values]
    if plan == "abort-early":
        await asyncio.to_thread(input, "sent\n")
    else:
        await asyncio.gather(*sent)
        await producer.send_offsets_to_transaction({partition: batch[-1].offset + 1}, NAME)
    if plan == "commit":
        await producer.commit_transaction()
        print("committed")
        return batch[-1].offset + 1
    await producer.abort_transaction()
    print("aborted")
    return batch[0].offset


async def transform():
    """The library sends no member id with its offsets, so each partition needs its own transactional id."""
    settings = COMMON | {"client_id": os.environ["WORKER"]}
    consumer = AIOKafkaConsumer(NAME, **COMMON, group_id=NAME, auto_offset_reset="earliest", enable_auto_commit=False,
                                isolation_level="read_committed", session_timeout_ms=6000, heartbeat_interval_ms=1000)
    await consumer.start()
    producers = {}
    offsets = {}
    while True:
        for partition, batch in (await consumer.getmany(timeout_ms=1000)).items():
            try:
                if partition not in producers:
                    transactional_id = f"{NAME}-partition-{partition.partition}"
                    producers[partition] = AIOKafkaProducer(**settings, transactional_id=transactional_id)
                    await producers[partition].start()
                    # The committed offset is final only now that the previous owner is fenced.
                    offsets[partition] = await consumer.committed(partition) or 0
                if batch[0].offset == offsets[partition]:
                    offsets[partition] = await transact(producers[partition], partition, batch)
            except KafkaError:
                logging.exception("replacing the producer")
                offsets[partition] = batch[0].offset
                await producers.pop(partition).client.close()
            if offsets[partition] != batch[-1].offset + 1 and partition in consumer.assignment():
                consumer.seek(partition, offsets[partition])


logging.basicConfig(format="%(asctime)s %(message)s")
asyncio.run({"produce": produce, "consume": consume, "transform": transform}[sys.argv[1]]())
