#!/usr/bin/env python3
"""Checks the cost of reclaiming disk space under a steady load, with the default settings and without faults.

    benches/system/aging/space.py SCENE PROGRAMS          the directory with `sequor` and `sequor-lab`

| scene | load | requires |
|---|---|---|
| ids | 64 clients allocate ids at full speed, with a backup each minute | no rejection; each broker below 256 MiB |
| one-age | four topics with the same retention by age, in large batches | at most 2 % of the bytes relocated |
| roomy | a busy topic beside `forever` topics that fill 12 % of the volume | at most 1 byte copied per byte freed |
| crowded | the same, on a volume that is 70 % live | at most 4 bytes copied per byte freed |

Requires iproute2, memory for the file systems, and root or user namespaces to mount them.
Exit code: 0 if the test passed, 1 if it failed, and 77 if it was skipped because it may not mount.
"""
import argparse, os, sys, tempfile, time, traceback
from pathlib import Path
from subprocess import PIPE

from cluster import MIB, Cluster, Process, in_background, outcomes, prepare_namespaces, require_no_full_disk, sequor
from harness import Failure, argument_parser, require, wait_for
from harness.namespaces import rerun_in_namespaces
from harness.processes import repeating
from levels import MEMORY, process_levels
from reclaiming import BACKPRESSURE, NORMAL, SHORT, ReclaimMeter
from workload import RECORD_BYTES, describe_topic, length_prefixed, verify_topic

BACKUP_INTERVAL_S = 60
MEMORY_MIB_MAX = 256
TOPICS = [f"topic-{number}" for number in range(4)]
BATCH_BYTES = RECORD_BYTES["bulk"]
RECORD_BYTES |= dict.fromkeys(TOPICS, BATCH_BYTES)
# The share of the volume that the busy topic retains.
BUSY_SHARE = 0.01
# The share of the written bytes that headers, padding and the leader's own entries may take.
OVERHEAD_SHARE_MAX = 0.05


class Writers:
    """A producer for each topic. Each record is one batch."""

    def __init__(self, retentions, mib_per_second):
        self.pause_s = BATCH_BYTES / MIB / mib_per_second
        self.ends = dict.fromkeys(retentions, 0)
        self.producers = {}
        for topic, retention in retentions.items():
            sequor(f"topic create {topic} --retention {retention}")
            command = f"sequor append --length-prefixed --batch 1 --in-flight 4 --topic {topic}"
            self.producers[topic] = Process(topic, command, stdin=PIPE)

    def append(self, topics, total_bytes):
        for number in range(int(total_bytes / BATCH_BYTES)):
            next_at = time.monotonic() + self.pause_s
            topic = topics[number % len(topics)]
            self.producers[topic].stdin.write(length_prefixed(topic, self.ends[topic]))
            self.producers[topic].stdin.flush()
            self.ends[topic] += 1
            time.sleep(max(0, next_at - time.monotonic()))

    def finish(self, machine):
        """Returns the appended bytes. Checks that they and the reported relocations explain the written ones."""
        for topic, producer in self.producers.items():
            producer.may_exit = True
            producer.stdin.close()
            producer.require_success()
            require(describe_topic(topic)["end_offset"] == self.ends[topic], f"{topic} has a wrong number of records")
        appended = sum(self.ends.values()) * BATCH_BYTES
        metrics = machine.metrics()
        overhead = 1 - (appended + metrics["log_relocated_bytes_total"]) / metrics["log_written_bytes_total"]
        require(overhead <= OVERHEAD_SHARE_MAX, f"{overhead:.0%} of the log is neither appended nor relocated")
        return appended


def ids(cluster, meters, arguments):
    def sample_memory():
        nonlocal peak_mib
        peak_mib = max(peak_mib, *(process_levels(machine.broker)[MEMORY] for machine in cluster.machines))

    peak_mib = 0
    with repeating(sample_memory, 0.1):
        for start_s in range(0, arguments.seconds, BACKUP_INTERVAL_S):
            seconds = min(BACKUP_INTERVAL_S, arguments.seconds - start_s)
            command = f"sequor-lab ids --context cluster/context.toml --clients 64 --seconds {seconds}"
            clients = Process("ids", command, may_exit=True)
            time.sleep(seconds / 2)
            sequor("backup cluster.backup")
            clients.require_success()
            used_mib = max(machine.used_bytes() for machine in cluster.machines) // MIB
            print(f"{start_s + seconds} s: {clients.log.read_text().splitlines()[-1]}; {used_mib} MiB on disk, "
                  f"at most {peak_mib:.0f} MiB of memory", flush=True)
            require(peak_mib < MEMORY_MIB_MAX, f"a broker has used {peak_mib:.0f} MiB of anonymous memory")
            require(all(meter.pressure_peak < BACKPRESSURE for meter in meters), "a broker had no space for appends")
            require_no_full_disk()


def one_age(cluster, meters, arguments):
    # At the full rate, the topics retain half of the volume, so their records outlive the window.
    age_s = arguments.volume_mib // 2 // arguments.rate
    writers = Writers(dict.fromkeys(TOPICS, f"{age_s}s"), arguments.rate)
    writers.append(TOPICS, arguments.volumes * arguments.volume_mib * MIB)
    live_share = sum(describe_topic(topic)["bytes"] for topic in TOPICS) / MIB / arguments.volume_mib
    appended = writers.finish(cluster.machines[0])
    share = meters[0].relocated_bytes() / appended
    print(f"{share:.2%} of {appended // MIB} MiB were relocated, on a volume that is {live_share:.0%} live")
    require(live_share > 1 / 4, "the records have expired within the window: lower --rate")
    require(share <= 0.02, "more than 2 % were relocated")


def append_beside_lasting_data(cluster, meter, arguments, live_share, ratio_max):
    volume_bytes = arguments.volume_mib * MIB
    lasting_bytes = (live_share - BUSY_SHARE) * volume_bytes
    writers = Writers(dict.fromkeys(TOPICS, "forever") | {"bulk": f"{BUSY_SHARE * volume_bytes:.0f}B"}, arguments.rate)
    writers.append([*TOPICS, "bulk"], lasting_bytes * (1 + 1 / len(TOPICS)))
    writers.append(["bulk"], arguments.volumes * volume_bytes)
    writers.finish(cluster.machines[0])
    meter.check_ratio(ratio_max, lasting_bytes)
    for topic in TOPICS:
        require(verify_topic(topic) == range(writers.ends[topic]), f"{topic} lacks records")


def roomy(cluster, meters, arguments):
    append_beside_lasting_data(cluster, meters[0], arguments, live_share=0.12, ratio_max=1)
    require(all(meter.pressure_peak == NORMAL for meter in meters), "a broker was short of space")
    wait_for("a check without warnings", lambda: sequor("check", check=False).startswith("OK"))


def crowded(cluster, meters, arguments):
    append_beside_lasting_data(cluster, meters[0], arguments, live_share=0.7, ratio_max=4)
    require(meters[0].pressure_peak >= SHORT, "the broker was never short of space")


SCENES = {scene.__name__.replace("_", "-"): scene for scene in (ids, one_age, roomy, crowded)}


def run_scene(arguments):
    cluster = Cluster(arguments.brokers, arguments.volume_mib * MIB)
    SCENES[arguments.scene](cluster, [*map(ReclaimMeter, cluster.machines)], arguments)
    require_no_full_disk()
    outcomes.put(None)


def main():
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    parser = argument_parser(__doc__)
    parser.add_argument("scene", choices=SCENES)
    parser.add_argument("programs", metavar="PROGRAMS", type=lambda path: Path(path).resolve())
    parser.add_argument("--brokers", type=int, choices=(1, 3), default=3)
    for flag, default, meaning in [
        ("--volume-mib", 2048, "size of each file system"),
        ("--seconds", 4200, "duration of `ids`"),
        ("--volumes", 3, "the other scenes append this multiple of the volume"),
        ("--rate", 32, "the most MiB that they append per second"),
    ]:
        parser.add_argument(flag, type=int, default=default, metavar="N", help=f"{meaning} (default: {default})")
    # Set for the process that runs inside the namespaces.
    parser.add_argument("--scratch", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if not arguments.scratch:
        with tempfile.TemporaryDirectory(prefix="space-") as scratch:
            return rerun_in_namespaces("--scratch", scratch)

    logs = Path(__file__).resolve().parents[2] / f"out/aging/{arguments.scene}-logs"
    prepare_namespaces(arguments.programs, arguments.scratch, logs)
    in_background(run_scene, arguments)
    error = outcomes.get()
    if error and not isinstance(error, Failure):
        traceback.print_exception(error)
    print(f"FAILED: {error}. The logs are in {logs}" if error else "passed", flush=True)
    # A normal exit would close the pipes on which other threads are blocked.
    os._exit(1 if error else 0)


if __name__ == "__main__":
    sys.exit(main())
