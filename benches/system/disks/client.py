"""Appends records and allocates ids, and compares the cluster with what it has acknowledged."""
import concurrent.futures, contextlib, itertools, json, subprocess, threading

from cluster import RECOVERY_TIMEOUT_S, SEGMENT_BYTES, CommandFailure
from harness import Failure, Process, wait_for

LARGE_RECORD_BYTES = 100_000


class Violation(Failure):
    """The cluster has lost, repeated or invented a record, or has repeated an id."""


class Client:
    def __init__(self, cluster):
        self.cluster = cluster
        self.sent = set()
        # The records that were acknowledged or read, by offset.
        self.records = {}
        self.ids = set()
        self._producers = itertools.count()

    def _new_record(self, length):
        record = f"record-{len(self.sent)}-".ljust(length, "x")
        self.sent.add(record)
        return record

    def _observe(self, offset, record):
        if (earlier := self.records.setdefault(offset, record)) != record:
            raise Violation(f"offset {offset} had {earlier.rstrip('x')}, and now has {record.rstrip('x')}")

    def _observe_id(self, output):
        if int(output) in self.ids:
            raise Violation(f"id {int(output)} was allocated twice")
        self.ids.add(int(output))

    def _append_arguments(self):
        return ["append", "--producer", f"writer-{next(self._producers)}", "--batch", 1, "--in-flight", 1]

    def append(self, count, length=20, timeout_s=RECOVERY_TIMEOUT_S):
        """Appends records one by one."""
        records = [self._new_record(length) for _ in range(count)]
        acks = self.cluster.rows(*self._append_arguments(), "--request-timeout", timeout_s, lines=records)
        for ack, record in zip(acks, records, strict=True):
            self._observe(ack["first_offset"], record)

    def fill_segments(self, count):
        self.append(count * SEGMENT_BYTES // LARGE_RECORD_BYTES + 5, LARGE_RECORD_BYTES)

    def allocate_id(self, timeout_s=RECOVERY_TIMEOUT_S):
        self._observe_id(self.cluster.sequor("ids", "allocate", "id", "--request-timeout", timeout_s))

    @contextlib.contextmanager
    def writing(self, length, pause_s=0):
        """Appends records and allocates ids during the block. Yields a function that waits for more records."""
        stopped = threading.Event()
        lock = threading.Lock()
        processes = []

        def start(*arguments):
            with lock:
                process = Process(["sequor", *arguments], self.cluster.directory / "client.log", bufsize=0,
                                  env=self.cluster.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
                processes.append(process)
                if stopped.is_set():
                    process.kill()
                return process

        def append():
            with contextlib.suppress(BrokenPipeError), start(*self._append_arguments(), "-o", "json") as process:
                while not stopped.wait(pause_s):
                    record = self._new_record(length)
                    process.stdin.write(f"{record}\n".encode())
                    if ack := process.stdout.readline():
                        self._observe(json.loads(ack)["first_offset"], record)

        def allocate():
            while not stopped.wait(pause_s):
                if output := start("ids", "allocate", "id").communicate()[0]:
                    self._observe_id(output)

        def wait_for_records(count):
            target = len(self.records) + count
            wait_for("acknowledgements", lambda: self.cluster.require_running() or len(self.records) >= target, 0.005,
                     RECOVERY_TIMEOUT_S)

        with concurrent.futures.ThreadPoolExecutor() as pool:
            threads = [pool.submit(append), pool.submit(allocate)]
            try:
                yield wait_for_records
            finally:
                with lock:
                    stopped.set()
                    for process in processes:
                        process.kill()
                for thread in threads:
                    thread.result()

    def check_records(self, start=0, timeout_s=RECOVERY_TIMEOUT_S):
        """Reads the log from an offset, and compares it with all that was sent, acknowledged and read before."""
        log = self.cluster.sequor("tail", "--from", start, "--request-timeout", timeout_s).splitlines()
        if lost := [offset for offset in self.records if offset >= start + len(log)]:
            raise Violation(f"{len(lost)} acknowledged records are lost, from offset {min(lost)} on")
        if len(self.sent.intersection(log)) != len(log):
            raise Violation("the log has a record twice, or one that was never sent")
        for offset, record in enumerate(log, start):
            self._observe(offset, record)

    def check(self, timeout_s=RECOVERY_TIMEOUT_S):
        self.allocate_id(timeout_s)
        self.check_records(timeout_s=timeout_s)

    def check_if_available(self, timeout_s):
        """Checks a cluster that may refuse to serve. Returns whether it has served."""
        try:
            self.check(timeout_s)
            return True
        except CommandFailure:
            return False

    def check_follower(self, name):
        """Reads the log while a broker is the only follower, because followers serve the readers."""
        leader, other = self.cluster.others(name)
        self.cluster.transfer_leadership(leader)
        self.cluster.kill(other)
        self.check()
        self.cluster.start_brokers(other)
        self.cluster.wait_until_ready()
