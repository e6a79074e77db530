"""The clients of the aging test, which run throughout and verify what they get.

    sequor append --> bulk --> sequor tail                      nearly all bytes, in large records
    sequor append --> audit                                     kept forever
    kcat --> events --> native group --> results --> kcat in a Kafka group

A record's value is derived from its number, which must equal its topic offset. So a reader detects each record that is
lost, doubled, reordered or changed.
"""
import json, random, sys, time
from subprocess import PIPE

from cluster import KAFKA_ADDRESS, KEEP_BYTES, MIB, Process, in_background, sequor
from harness import require, wait_for

# In each step, the producers append 4 MiB to `bulk`, and one record each to `audit` and `events`.
STEP_BYTES = 4 * MIB
STEPS_PER_WINDOW = KEEP_BYTES // STEP_BYTES
BULK_RECORDS_PER_STEP = 16
# kcat reads its input in blocks of 1,024 bytes, so a shorter line would wait for the next one.
RECORD_BYTES = {"bulk": STEP_BYTES // BULK_RECORDS_PER_STEP, "audit": 100, "events": 1023, "results": 1023}
# The topics of transactions.py, with the number of records in a transaction. Both are more than one batch.
TRANSACTION_RECORDS = {"short": 20, "long": 128}
RECORD_BYTES |= dict.fromkeys(TRANSACTION_RECORDS, 64 << 10)
# Retention does not wait for readers, so the producers do.
STEPS_AHEAD_MAX = STEPS_PER_WINDOW // 4
IDLE_READERS = 6
PADDING = random.Random(0).randbytes(RECORD_BYTES["bulk"] // 2).hex().encode()

COPY_TO_RESULTS = """
import json, sys
for record in map(json.loads, sys.stdin):
    print(json.dumps({"ack": record["offset"], "results": [{"topic": "results", "value": record["value"]}]}))
"""


def value(topic, number):
    return b"#%015d" % number + PADDING[16:RECORD_BYTES[topic]]


def length_prefixed(topic, number):
    return RECORD_BYTES[topic].to_bytes(4, "big") + value(topic, number)


def verify_records(stream, topic, offset):
    """Verifies the records that start at `offset`, and yields the end offset after each one."""
    while record := stream.read(4 + RECORD_BYTES[topic]):
        require(record == length_prefixed(topic, offset), f"offset {offset} of {topic} is wrong: {record[4:20]}")
        offset += 1
        yield offset


def describe_topic(topic, flags=""):
    return json.loads(sequor(f"topic describe {topic} -o json {flags}"))


def verify_topic(topic, flags=""):
    """Verifies all records that a topic retains, and returns the range of their offsets."""
    first = describe_topic(topic, flags)["first_offset"]
    command = f"sequor tail --topic {topic} --from {first} --length-prefixed {flags}"
    with Process("verify", command, may_exit=True, stdout=PIPE) as reader:
        end = max(verify_records(reader.stdout, topic, first), default=first)
        reader.require_success()
    return range(first, end)


class Workload:
    def __init__(self, bytes_per_second):
        self.steps = 0
        self.bulk_end = 0
        self.results_end = 0
        self.last_id = -1
        self.is_stopping = False
        for topic in "bulk", "events", "results", "idle":
            sequor(f"topic create {topic}")
        sequor("topic create audit --retention forever")
        sequor("kv put constant -", input=value("events", 0).decode())

        kcat = f"kcat -b {KAFKA_ADDRESS}"
        append = "sequor append --length-prefixed --in-flight 4 --topic"
        self.bulk = Process("bulk-producer", f"{append} bulk --producer bulk", stdin=PIPE)
        self.audit = Process("audit-producer", f"{append} audit --producer audit", stdin=PIPE)
        self.events = Process("kafka-producer", f"{kcat} -P -t events -X enable.idempotence=true", stdin=PIPE)
        Process("native-group", "sequor consumer run copy --topic events --", sys.executable, "-uc", COPY_TO_RESULTS)
        Process("lock-holder", "sequor lock held --ttl 1min")
        follow = "sequor tail --topic idle --from 0 -f"
        self.idle_readers = [Process(f"idle-reader-{number}", follow) for number in range(IDLE_READERS)]
        self.idle_readers.append(Process("idle-watch", "sequor kv watch idle"))
        in_background(self._read_bulk)
        in_background(self._read_results, kcat)
        self.writers = [in_background(self._produce, STEP_BYTES / bytes_per_second), in_background(self._allocate_ids)]

    @property
    def windows(self):
        """The bytes that were appended and read back, in units of `keep_bytes`. This is the clock of the test."""
        return self.bulk_end / BULK_RECORDS_PER_STEP / STEPS_PER_WINDOW

    def wait_until(self, windows):
        """Also returns if the workload is stopping."""
        while (now := self.windows) < windows and not self.is_stopping:
            wait_for("the next append", lambda: self.windows > now or self.is_stopping)

    def _wait_for_readers(self, steps):
        wait_for("the reader of bulk", lambda: self.bulk_end >= steps * BULK_RECORDS_PER_STEP)
        wait_for("the consumer groups", lambda: self.results_end >= steps)

    def _produce(self, step_s):
        while not self.is_stopping:
            self._wait_for_readers(self.steps - STEPS_AHEAD_MAX)
            next_step_at = time.monotonic() + step_s
            for number in range(BULK_RECORDS_PER_STEP):
                self.bulk.stdin.write(length_prefixed("bulk", self.steps * BULK_RECORDS_PER_STEP + number))
            self.audit.stdin.write(length_prefixed("audit", self.steps))
            self.events.stdin.write(value("events", self.steps) + b"\n")
            for producer in self.bulk, self.audit, self.events:
                producer.stdin.flush()
            self.steps += 1
            time.sleep(max(0, next_step_at - time.monotonic()))

    def _read_bulk(self):
        reader = Process("bulk-reader", "sequor tail --topic bulk --from 0 -f --length-prefixed", stdout=PIPE)
        for end in verify_records(reader.stdout, "bulk", 0):
            self.bulk_end = end

    def _read_results(self, kcat):
        command = rf"{kcat} -G verify -X auto.offset.reset=earliest -u -f %o,%s\n results"
        for line in Process("kafka-group", command, stdout=PIPE).stdout:
            offset = int(line.partition(b",")[0])
            require(line == b"%d,%s\n" % (offset, value("results", offset)), f"a result is wrong: {line[:30]}")
            # After a rebalance, a Kafka group gets the records after its last commit again.
            require(offset <= self.results_end, f"the Kafka group has skipped offset {self.results_end}")
            self.results_end = max(self.results_end, offset + 1)

    def _allocate_ids(self):
        while not self.is_stopping:
            next_at = self.windows + 1 / 4
            allocated = int(sequor("lock allocator --ttl 1min -- sequor ids allocate serial"))
            require(allocated > self.last_id, f"id {allocated} was allocated after id {self.last_id}")
            self.last_id = allocated
            self.wait_until(next_at)

    def finish(self):
        """Stops the producers, and verifies that each reader has got everything, and nothing more."""
        self.is_stopping = True
        for writer in self.writers:
            writer.join()
        for producer in self.bulk, self.audit, self.events:
            producer.may_exit = True
            producer.stdin.close()
            producer.require_success()
        self._wait_for_readers(self.steps)
        for topic, count in ("bulk", self.steps * BULK_RECORDS_PER_STEP), ("results", self.steps):
            require(describe_topic(topic)["end_offset"] == count, f"{topic} has more than {count} records")
        require(verify_topic("audit") == range(self.steps), f"audit does not have its {self.steps} records")
        sequor("append --topic idle", input="wake-up\n")
        sequor("kv put idle wake-up")
        for reader in self.idle_readers:
            wait_for(reader.name, lambda: "wake-up" in reader.log.read_text())
