"""The clients of the aging test, which run throughout and verify what they get.

    sequor append --> bulk --> sequor tail                      nearly all bytes, in large records
    sequor append --> audit                                     quiet, and kept for 30 days
    sequor kv txn --> account/0 to account/999                  interleaved, and kept forever
    HTTP --> a sequence of ids                                  one id per request
    kcat --> events --> native group --> results --> kcat in a Kafka group

A record's value is derived from its number, which must equal its topic offset. So a reader detects each record that is
lost, doubled, reordered or changed.
"""
import http.client, json, random, sys, time
from subprocess import PIPE

from cluster import HTTP_ADDRESS, KAFKA_ADDRESS, MIB, WINDOW_BYTES, Process, in_background, sequor
from harness import TIMEOUT_S, require, wait_for

# In each step, the producers append 4 MiB to `bulk`, and one record each to `audit` and `events`.
STEP_BYTES = 4 * MIB
STEPS_PER_WINDOW = WINDOW_BYTES // STEP_BYTES
BULK_RECORDS_PER_STEP = 16
# kcat reads its input in blocks of 1,024 bytes, so a shorter line would wait for the next one.
RECORD_BYTES = {"bulk": STEP_BYTES // BULK_RECORDS_PER_STEP, "audit": 100, "events": 1023, "results": 1023}
# The topics of transactions.py, with the number of records in a transaction. Both are more than one batch.
TRANSACTION_RECORDS = {"short": 20, "long": 128}
RECORD_BYTES |= dict.fromkeys(TRANSACTION_RECORDS, 64 << 10)
RETENTION_BYTES = {"bulk": WINDOW_BYTES, "events": MIB // 4, "results": MIB // 4, "short": 4 * MIB, "long": 16 * MIB}
# Record N of the accounts goes to the topic N % ACCOUNTS. Each topic gets two records in a window.
ACCOUNTS = 1000
ACCOUNT_RECORD_BYTES = 100
ACCOUNTS_PER_TRANSACTION = 250
ACCOUNT_INTERVAL_WINDOWS = 1 / 8
IDS_PER_WINDOW = 4096
ID_CLIENTS = 8
# What a batch may take in addition to its record.
BATCH_OVERHEAD_BYTES = 160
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


def account_value(number):
    return f"{number:0{ACCOUNT_RECORD_BYTES}}"


def verify_accounts(flags=""):
    """Verifies the records of all accounts, their order and their offsets. Returns their number."""
    values = sequor(f"tail --topic account/* --from start {flags}").splitlines()
    for number, found in enumerate(values):
        require(found == account_value(number), f"record {number} of the accounts is wrong: {found}")
    topics = map(json.loads, sequor(f"topic list account/ -o json {flags}").splitlines())
    offsets = {topic["name"]: (topic["first_offset"], topic["end_offset"]) for topic in topics}
    expected = {f"account/{number}": values[number::ACCOUNTS] for number in range(ACCOUNTS)}
    require(offsets == {name: (0, len(own)) for name, own in expected.items()}, "the accounts have wrong offsets")
    for name in random.sample(sorted(expected), 5):
        require(sequor(f"tail --topic {name} --from 0 {flags}").splitlines() == expected[name], f"{name} is wrong")
    return len(values)


class Workload:
    def __init__(self, bytes_per_second):
        self.steps = 0
        self.bulk_end = 0
        self.results_end = 0
        self.last_id = -1
        self.busy_ids = 0
        self.accounts_end = 0
        self.is_stopping = False
        for topic in "bulk", "events", "results":
            sequor(f"topic create {topic} --retention {RETENTION_BYTES[topic]}B")
        sequor("topic create idle")
        sequor("topic create audit --retention 30d")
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
        self.writers = [in_background(self._produce, STEP_BYTES / bytes_per_second)]
        self.writers += map(in_background, (self._allocate_ids, self._write_accounts))
        self.writers += [in_background(self._allocate_busy_ids) for _ in range(ID_CLIENTS)]

    @property
    def lasting_bytes(self):
        """The stored size of the records that outlive the test."""
        audit_bytes = self.steps * (RECORD_BYTES["audit"] + BATCH_OVERHEAD_BYTES)
        return audit_bytes + self.accounts_end * (ACCOUNT_RECORD_BYTES + BATCH_OVERHEAD_BYTES)

    @property
    def windows(self):
        """The bytes that were appended and read back, in units of the window. This is the clock of the test."""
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

    def _allocate_busy_ids(self):
        def allocate():
            try:
                gateway.request("POST", "/v1/ids/busy")
                response = gateway.getresponse()
                body = response.read()
            except ConnectionError:
                # The gateway closes an idle connection.
                gateway.close()
                return None
            require(response.status in (200, 503, 504), f"an allocation has failed: {body}")
            return response.status == 200 and int(json.loads(body)["first"])

        gateway = http.client.HTTPConnection(HTTP_ADDRESS, timeout=TIMEOUT_S)
        last = 0
        while not self.is_stopping:
            allocated = wait_for("an id", allocate)
            require(allocated > last, f"id {allocated} was allocated after id {last}")
            last = allocated
            self.busy_ids += 1
            self.wait_until(self.busy_ids / IDS_PER_WINDOW)

    def _write_accounts(self):
        while not self.is_stopping:
            numbers = range(self.accounts_end, self.accounts_end + ACCOUNTS_PER_TRANSACTION)
            appends = (f"append {account_value(number)} --topic account/{number % ACCOUNTS}\n" for number in numbers)
            sequor("kv txn", input="then\n" + "".join(appends))
            self.accounts_end = numbers.stop
            self.wait_until(self.accounts_end / ACCOUNTS_PER_TRANSACTION * ACCOUNT_INTERVAL_WINDOWS)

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
        require(verify_accounts() == self.accounts_end, f"the accounts do not have their {self.accounts_end} records")
        print(f"{self.busy_ids} ids were allocated, and {ACCOUNTS} accounts have their {self.accounts_end} records")
        sequor("append --topic idle", input="wake-up\n")
        sequor("kv put idle wake-up")
        for reader in self.idle_readers:
            wait_for(reader.name, lambda: "wake-up" in reader.log.read_text())
