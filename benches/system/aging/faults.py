"""The faults and transfers of the aging test, in a cycle of ten windows.

The broker on the first machine and the gateway are never restarted, because a restart would hide a leak. The other two
machines take turns as the victim.
"""
import contextlib, math, mmap, random, re, shutil
from pathlib import Path
from subprocess import PIPE

from cluster import BROKER_PORTS, MIB, WINDOW_BYTES, Process, in_background, sequor
from harness import paused, processes, require, wait_for
from workload import RECORD_BYTES, TRANSACTION_RECORDS, describe_topic, value, verify_accounts, verify_topic

CYCLE_WINDOWS = 10
# A broker deletes the segments that a transfer has held at its next checkpoint. There are 16 in a window.
RECLAIM_WINDOWS = 1 / 4
# The connections that a fault has ended keep their sockets and buffers for about three seconds.
DRAIN_WINDOWS = 1 / 2
QUIET_WINDOWS_MIN = 1 / 8
PARTITIONS_PER_CYCLE = 3
PARTITION_WINDOWS = 1 / 16


@contextlib.contextmanager
def mapped(path):
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as content:
        yield content


def flip_bit(content, start, length):
    content[start + random.randrange(length)] ^= 1 << random.randrange(8)


def broker_sockets():
    """Returns the inodes of the brokers' listening sockets."""
    rows = (line.split() for line in Path("/proc/net/udp").read_text().splitlines()[1:])
    return {row[9] for row in rows if int(row[1].partition(":")[2], 16) in BROKER_PORTS}


def interrupt_snapshot(victim):
    """Kills a broker once `member list` shows the progress of its snapshot, and checks that it resumes the transfer."""
    def staged_segments():
        return len(list(victim.data.glob("incoming-segment-*")))

    def reported_percent():
        # The broker receives one more segment for each attempt, however slow the machine is.
        segments = max(staged_segments(), 2)
        wait_for("a part of the snapshot", lambda: staged_segments() > segments, 0.01)
        # The transfer must not finish while the command runs.
        with paused(victim.broker):
            progress = re.search(r"receiving a snapshot: (\d+)%", sequor("member list -o table"))
        return progress and int(progress[1])

    def resumed_transfer():
        return re.search(rb"resuming the snapshot transfer at (\d+)%", victim.broker.log_since(log_start))

    # The percentage counts the stored entries. The size is only a lower bound after a restart.
    stored = wait_for("the progress of the snapshot", reported_percent, 0)
    victim.broker.stop()
    log_start = victim.broker.log.stat().st_size
    victim.start()
    resumed = int(wait_for("the transfer to resume", resumed_transfer)[1])
    require(resumed >= stored, f"broker {victim.id} had {stored}% of the snapshot, but resumed at {resumed}%")


class Faults:
    def __init__(self, cluster, workload):
        self.cluster = cluster
        self.workload = workload
        # From each fault until all brokers have caught up, in windows. The leader buffers entries during that time.
        self.transfers = []
        # The window until which a snapshot or a backup may hold the log.
        self.held_until = 0
        self.comparison = None

    def run(self, windows):
        cycle = {1: self.kill_leader, 2: self.back_up, 3: self.partition_leader, 4: self.replace,
                 6: self.corrupt_log, 7: self.outlast_retention}
        for window in range(windows):
            self.workload.wait_until(window)
            if fault := cycle.get(window % CYCLE_WINDOWS):
                self._inject(fault, victim=self.cluster.machines[1 + window % 2])
        self.workload.wait_until(windows)

    def _inject(self, fault, victim):
        print(f"window {self.workload.windows:5.1f}: {fault.__name__}, broker {victim.id}", flush=True)
        span = [self.workload.windows, math.inf]
        self.transfers.append(span)
        fault(victim)
        self.cluster.wait_until_caught_up()
        span[1] = self.workload.windows + DRAIN_WINDOWS
        self.held_until = min(self.held_until, self.workload.windows + RECLAIM_WINDOWS)
        # A slow transfer delays the next fault, so that there are samples in between.
        self.workload.wait_until(span[1] + QUIET_WINDOWS_MIN)

    def _allow_hold(self):
        self.held_until = math.inf

    def kill_leader(self, victim):
        """Kills the leader, and flips a bit in its newest checkpoint before it restarts."""
        sequor(f"member transfer {victim.id}")
        victim.broker.stop()
        with mapped(max(victim.data.glob("checkpoint-*[0-9]"))) as content:
            flip_bit(content, 0, len(content))
        victim.start()
        self.cluster.wait_until_caught_up()
        sequor("member transfer 1")

    def partition_leader(self, victim):
        """Repeatedly cuts the leader off from its peers. It still gets writes, which it must truncate afterwards."""
        ports = f"{BROKER_PORTS[0]}-{BROKER_PORTS[-1]}"
        rules = f"""table ip partition {{ chain input {{
            type filter hook input priority 0
            udp sport {victim.port} udp dport {ports} drop
            udp sport {ports} udp dport {victim.port} drop
        }}; }}
        """
        for _ in range(PARTITIONS_PER_CYCLE):
            sequor(f"member transfer {victim.id}")
            processes.run(["nft", "-f", "-"], input=rules)
            wait_for("the leader to step down", lambda: not victim.metrics()["is_leader"])
            self.workload.wait_until(self.workload.windows + PARTITION_WINDOWS)
            processes.run(["nft", "delete table ip partition"])
            self.cluster.wait_until_caught_up()
        sequor("member transfer 1")

    def back_up(self, victim):
        """Takes a backup through a pipe whose reader stalls. Then a follower is killed, which may be the source."""
        self.wait_for_comparison()
        ends = {topic: describe_topic(topic)["end_offset"] for topic in RECORD_BYTES}
        last_id = self.workload.last_id
        accounts_end = self.workload.accounts_end
        self._allow_hold()
        with open("backup", "wb") as file:
            with Process("backup", "sequor backup -", may_exit=True, stdout=PIPE) as backup:
                file.write(backup.stdout.read(MIB))
                self.workload.wait_until(self.workload.windows + 1 / 4)
                victim.broker.stop()
                victim.start()
                shutil.copyfileobj(backup.stdout, file, MIB)
                backup.require_success()
        self.comparison = in_background(restore_and_compare, ends, accounts_end, last_id)

    def wait_for_comparison(self):
        if self.comparison:
            wait_for("the restore", lambda: not self.comparison.is_alive())

    def replace(self, victim):
        """Kills a broker, erases its disk, and seeds a new member there."""
        new_id = max(machine.id for machine in self.cluster.machines) + 1
        victim.broker.stop()
        sequor(f"member replace cluster {victim.id}")
        self._allow_hold()
        victim.install(new_id, f"cluster/member-{new_id}")
        interrupt_snapshot(victim)
        sequor(f"member promote {new_id}")

    def corrupt_log(self, victim):
        """Flips bits in the records of a running broker until a read hits one, and waits for the repair."""
        log_start = victim.broker.log.stat().st_size

        def is_detected():
            return b"is corrupt" in victim.broker.log_since(log_start)

        def flip_and_read():
            # The broker no longer has a copy of this record in its memory.
            offset = self.workload.bulk_end - 32 * MIB // RECORD_BYTES["bulk"]
            record = value("bulk", offset)
            for segment in sorted(victim.data.glob("segment-*[0-9]"), reverse=True):
                # A segment may have been deleted, or may still be empty.
                with contextlib.suppress(FileNotFoundError, ValueError), mapped(segment) as content:
                    if (start := content.find(record[:256])) >= 0:
                        flip_bit(content, start, len(record))
                        break
            # Retention would delete the record before the scrub reaches it. Each reader picks a broker at random.
            for _ in range(8):
                found = sequor(f"tail --topic bulk --from {offset} -n 1")
                require(found.encode() == record + b"\n", f"a reader got the corrupt record {offset}")
                if is_detected():
                    return True
            return False

        self._allow_hold()
        sockets = broker_sockets()
        wait_for(f"broker {victim.id} to detect a flipped bit", flip_and_read, 0.05)
        self.cluster.wait_until_caught_up()
        # A port cannot be bound again while old connections drain.
        require(len(sockets & broker_sockets()) == len(BROKER_PORTS), f"broker {victim.id} has closed its socket")

    def outlast_retention(self, victim):
        """Keeps a broker down until the others have deleted the end of its log, so that it needs a snapshot."""
        victim.broker.stop()
        others = [machine for machine in self.cluster.machines if machine is not victim]
        newest_segments = [max(machine.data.glob("segment-*[0-9]")) for machine in others]
        while any(map(Path.exists, newest_segments)):
            self.workload.wait_until(self.workload.windows + 1 / 16)
        self._allow_hold()
        victim.start()


def restore_and_compare(ends, accounts_end, last_id):
    """Verifies that the backup has what was acknowledged before it: the topics up to `ends`, a key, and the ids."""
    sequor("restore backup restored --brokers 1 --listen 127.0.0.1:7500")
    broker = Process("restored-broker", "sequor serve --config restored/broker-1.toml")
    flags = "--context restored/context.toml"
    constant = wait_for("the restored broker", lambda: sequor(f"kv get constant {flags}", check=False))
    require(constant.strip().encode() == value("events", 0), "the backup has a wrong value of a key")
    offsets = {topic: verify_topic(topic, flags) for topic in ends}
    for topic, end in ends.items():
        require(offsets[topic].stop >= end, f"the backup has {offsets[topic]} of {topic}, which ended at {end}")
    for topic, count in TRANSACTION_RECORDS.items():
        require(offsets[topic].stop % count == 0, f"the backup has a part of a transaction in {topic}")
    require(offsets["audit"].start == 0, "the backup lacks the first records of audit")
    require(verify_accounts(flags) >= accounts_end, "the backup lacks records of the accounts")
    # The retention also counts the headers of the batches.
    bulk_bytes = len(offsets["bulk"]) * RECORD_BYTES["bulk"]
    require(0.99 <= bulk_bytes / WINDOW_BYTES <= 1.125, f"the backup has {offsets['bulk']} of bulk")
    sequor(f"recovery resume-ids --skip 0 {flags}")
    require(int(sequor(f"ids allocate serial {flags}")) > last_id, f"the backup lacks id {last_id}")
    broker.stop()
    shutil.rmtree("restored")
    Path("backup").unlink()
