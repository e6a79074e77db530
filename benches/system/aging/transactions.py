"""The staged transactions of the aging test: committed, aborted and abandoned ones.

Each is a run of `sequor append --atomic`. The records of one that must not commit have a number that no offset reaches,
so the reader of the topic detects them, as it does a commit that is lost, doubled or partial.
"""
import collections, itertools, json, signal, time
from subprocess import PIPE

from cluster import Process, in_background, sequor
from harness import TIMEOUT_S, require, wait_for
from workload import RETENTION_BYTES, TRANSACTION_RECORDS, describe_topic, length_prefixed, verify_records

NEVER_COMMITTED = 10**14
SHORT_INTERVAL_WINDOWS = 1 / 3
# The window passes the first batches of a long transaction, so the leader must relocate them.
LONG_WINDOWS = 2.5
ABANDONED_MAX_S = 120


def list_transactions():
    return [json.loads(line) for line in sequor("transaction list -o json").splitlines()]


class Transactions:
    def __init__(self, workload):
        self.workload = workload
        self.outcome_counts = collections.Counter()
        # For each topic, the end offset that readers may reach, and the one that its reader has reached.
        self.committed_ends = dict.fromkeys(TRANSACTION_RECORDS, 0)
        self.read_ends = dict.fromkeys(TRANSACTION_RECORDS, 0)
        self.staged_bytes_peak = 0
        # For each id, when the writer of that short transaction exited.
        self.exit_times = {}
        self.first_abandoned_id = None
        for topic in TRANSACTION_RECORDS:
            sequor(f"topic create {topic} --retention {RETENTION_BYTES[topic]}B")
            in_background(self._read, topic)
        self.writers = [in_background(self._write_short), in_background(self._write_long)]

    def _read(self, topic):
        reader = Process(f"{topic}-reader", f"sequor tail --topic {topic} --from 0 -f --length-prefixed", stdout=PIPE)
        for end in verify_records(reader.stdout, topic, 0):
            require(end <= self.committed_ends[topic], f"offset {end - 1} of {topic} was read before its commit")
            self.read_ends[topic] = end

    def _stage(self, topic, first_number, duration_windows=0):
        """Starts a writer, and passes it all records, but not the end of its input."""
        command = f"sequor append --atomic --length-prefixed --topic {topic}"
        writer = Process(f"{topic}-transaction", command, stdin=PIPE)
        started_at = self.workload.windows
        count = TRANSACTION_RECORDS[topic]
        for index in range(count):
            self.workload.wait_until(started_at + duration_windows * index / count)
            writer.stdin.write(length_prefixed(topic, first_number + index))
            writer.stdin.flush()
        writer.may_exit = True
        return writer

    def _commit(self, writer, topic):
        self.committed_ends[topic] += TRANSACTION_RECORDS[topic]
        writer.stdin.close()
        writer.require_success()

    def _write_long(self):
        while not self.workload.is_stopping:
            self._commit(self._stage("long", self.committed_ends["long"], LONG_WINDOWS), "long")
            self.outcome_counts["committed late"] += 1

    def _check_list(self):
        """Checks that no transaction outlasts its writer for long. Returns the id of a new short one, if any."""
        rows = list_transactions()
        self.staged_bytes_peak = max(self.staged_bytes_peak, sum(row["bytes"] for row in rows))
        now = time.monotonic()
        for row in rows:
            require(now - self.exit_times.get(row["id"], now) < ABANDONED_MAX_S, f"a transaction has no writer: {row}")
        short_ids = {row["id"] for row in rows if row["topics"] == ["short"]}
        return max(short_ids - self.exit_times.keys(), default=None)

    def _write_short(self):
        outcomes = itertools.cycle(["abandoned", "committed", "aborted", "committed", "aborted by an operator"])
        while not self.workload.is_stopping:
            next_at = self.workload.windows + SHORT_INTERVAL_WINDOWS
            outcome = next(outcomes)
            writer = self._stage("short", self.committed_ends["short"] if outcome == "committed" else NEVER_COMMITTED)
            transaction_id = wait_for("a staged batch", self._check_list, 0.2)
            self._end_short(writer, transaction_id, outcome)
            writer.stdin.close()
            self.exit_times[transaction_id] = time.monotonic()
            self.outcome_counts[outcome] += 1
            self.workload.wait_until(next_at)

    def _end_short(self, writer, transaction_id, outcome):
        if outcome == "committed":
            self._commit(writer, "short")
        elif outcome == "abandoned":
            writer.stop()
            self.first_abandoned_id = self.first_abandoned_id or transaction_id
        elif outcome == "aborted":
            writer.send_signal(signal.SIGTERM)
            require(writer.wait(TIMEOUT_S) != 0, "a terminated writer has reported success")
        else:
            sequor(f"transaction abort {transaction_id}")
            writer.stdin.close()
            require(writer.wait(TIMEOUT_S) == 1, "the writer of an aborted transaction has not reported the error")

    def finish(self):
        """Verifies that the readers have got the committed records, and that the topics have no others."""
        for writer in self.writers:
            writer.join()
        wait_for("the readers of the transactions", lambda: self.read_ends == self.committed_ends)
        for topic, end in self.committed_ends.items():
            require(describe_topic(topic)["end_offset"] == end, f"{topic} has more than {end} records")
        # The sessions of the last abandoned transactions have not expired yet.
        wait_for("the first abandoned transaction to end",
                 lambda: all(row["id"] != self.first_abandoned_id for row in list_transactions()), 1)
        print("transactions:", ", ".join(f"{count} {outcome}" for outcome, count in self.outcome_counts.items()))
