#!/usr/bin/env python3
"""Compares what two builds spend on old data: cold reads, snapshots, backups and repairs.

    benches/perf/old-data.py [--rows topic,scan,latency,repair,seed,load] OLD NEW     two directories with `sequor`

| row | measures |
|---|---|
| topic | the disk reads for a cold topic whose records are spread over the whole log |
| scan | the speed of one reader of the cold log, and of the topic that fills it |
| latency | the median append beside six cold scans, with throttled disk reads; requires root |
| repair | the bytes that a broker reads to repair one entry, and the time until it is back |
| seed | the time to seed a member from a cold broker, and the bytes that this broker reads per byte of records |
| load | how many seedings and backups succeed while appends and retention run |

The first four rows share a cluster of three brokers, and need three times --log-mib of space in TMPDIR, which must be
on a disk. Except for `load`, OLD writes the log, and then both builds run on the same files. Bytes come from
/proc/PID/io: "disk" is `read_bytes`, and "calls" is `rchar`, which includes cached reads but no mapped ones.
"""
import base64, contextlib, os, shutil, statistics, subprocess, threading, time
from pathlib import Path
from subprocess import DEVNULL, PIPE

from disk_cluster import MIB, TIMEOUT_S, DiskCluster, throttled
from harness import argument_parser, free_addresses, poll, require, spawn, wait_for

LINES_PER_MIB = 256
ONE_MIB = b"".join(base64.b64encode(os.urandom(3072))[:-1] + b"\n" for _ in range(LINES_PER_MIB))
# 2,615 records, or 609 KiB, in 8 GiB.
SPARSE_LINE = b"s" * 238 + b"\n"
SPARSE_PER_MIB = 2615 / 8192
SCANNERS = 6


def finish(appender):
    appender.stdin.close()
    appender.require_success()


class Cluster(DiskCluster):
    def read_meter(self, brokers):
        """Returns a function that returns the MiB that these brokers have read since now: from disk, and by calls."""
        def total(name):
            return sum(self.running[broker].counter("io", name) for broker in brokers) / MIB

        before = {name: total(name) for name in ("read_bytes", "rchar")}
        return lambda: [total(name) - value for name, value in before.items()]

    def is_blocked(self):
        """Returns whether the event loop of a broker, its main thread, is in an uninterruptible wait."""
        paths = (Path("/proc/{0}/task/{0}/stat".format(self.running[broker].pid)) for broker in self.brokers)
        return any(path.read_text().rpartition(")")[2].split()[0] == "D" for path in paths)

    def fill(self, mib, sparse_per_mib=0):
        dense = self.start_client("append", "--topic", "dense", stdin=PIPE)
        sparse = self.start_client("append", "--topic", "sparse", "--batch", 1, stdin=PIPE, bufsize=0)
        for at in range(mib):
            dense.stdin.write(ONE_MIB)
            if int((at + 1) * sparse_per_mib) > int(at * sparse_per_mib):
                sparse.stdin.write(SPARSE_LINE)
        finish(dense)
        finish(sparse)

    def seed(self, seconds):
        """Adds a member, and removes it again. Returns the seconds that it took to catch up, or None."""
        self.sequor("member", "add", "cluster", *free_addresses(1))
        [directory] = self.directory.glob("cluster/member-*")
        member = int(directory.name.split("-")[1])
        started = time.monotonic()
        self.start_broker(f"broker-{member}", directory)
        has_caught_up = poll(lambda: self.have_caught_up([f"broker-{member}"]), seconds, 0.2)
        took = time.monotonic() - started
        self.kill(f"broker-{member}")
        self.sequor("member", "remove", member)
        shutil.rmtree(directory)
        return took if has_caught_up else None


def topic(cluster, args):
    meter = cluster.read_meter(cluster.brokers)
    records = cluster.sequor("tail", "--topic", "sparse", "--from", "start").encode()
    require(records == SPARSE_LINE * int(args.log_mib * SPARSE_PER_MIB), "the topic differs from its input")
    yield f"{meter()[0]:.2f} MiB from disk for {len(records) // 1024} KiB"


def scan(cluster, args):
    mib = args.log_mib // 16
    for name, start_mib, flags in [("log", 0, []), ("topic", 2 * mib, ["--topic", "dense"])]:
        meter = cluster.read_meter(cluster.brokers)
        started = time.monotonic()
        cluster.sequor("tail", *flags, "--from", start_mib * LINES_PER_MIB, "-n", mib * LINES_PER_MIB, stdout=DEVNULL)
        yield f"{name}: {mib / (time.monotonic() - started):.0f} MiB/s, {meter()[0]:.0f} MiB from disk for {mib} MiB"


def median_append_ms(appender, seconds):
    latencies = []
    deadline = time.monotonic() + seconds
    while (started := time.monotonic()) < deadline:
        appender.stdin.write(b"probe\n")
        require(appender.stdout.readline(), "an append was not acknowledged")
        latencies.append(time.monotonic() - started)
        time.sleep(0.01)
    return statistics.median(latencies) * 1000


def latency(cluster, args):
    for number, (limit, flags) in enumerate([(125, ["--key", "zz"]), (40, ["--key", "zz"]), (5, [])]):
        if number:
            cluster.start_cold(cluster.programs)
        with contextlib.ExitStack() as stack:
            for process in map(cluster.running.get, cluster.brokers):
                stack.enter_context(throttled(process, cluster.directory, "read", limit * MIB))
            appender = cluster.start_client("append", "-o", "json", stdin=PIPE, stdout=PIPE, bufsize=0)
            alone = median_append_ms(appender, args.seconds / 2)
            meter = cluster.read_meter(cluster.brokers)
            stride = args.log_mib * LINES_PER_MIB // (SCANNERS + 1)
            scanners = [cluster.start_client("tail", *flags, "--from", at * stride) for at in range(SCANNERS)]
            wait_for("the scans to get past their first reads", lambda: meter()[0] > 8 * SCANNERS, 0.2, 60)
            beside = median_append_ms(appender, args.seconds)
            blocked = 0
            for _ in range(100):
                blocked += cluster.is_blocked()
                time.sleep(0.005)
            running = sum(scanner.poll() is None for scanner in scanners)
            yield (f"{limit} MiB/s: {beside / alone:.2f} times ({alone:.2f} to {beside:.2f} ms); "
                   f"{meter()[0]:.0f} MiB from disk, {running} of {SCANNERS} scans still running, "
                   f"an event loop was blocked {blocked} % of the time")
            for process in [appender, *scanners]:
                process.stop()


def repair(cluster, args):
    def read_first_records():
        return cluster.sequor("tail", "--topic", "dense", "--from", 0, "-n", 1).encode()

    def is_repaired():
        with contextlib.suppress(FileNotFoundError), open(segment, "rb") as file:
            return record in file.read(position + MIB // 2)

    # Only the broker that serves the reader detects the damage.
    meters = {broker: cluster.read_meter([broker]) for broker in cluster.brokers}
    record = read_first_records().strip()
    broker = max(meters, key=lambda broker: meters[broker]()[0])
    segment = cluster.segments(broker)[0]
    with open(segment, "r+b", buffering=0) as file:
        position = file.read(MIB).index(record)
        os.pwrite(file.fileno(), b"????", position)
        os.fsync(file.fileno())
    require(not is_repaired(), "the damage is not visible")
    meter = cluster.read_meter([broker])
    started = time.monotonic()
    wait_for("the repair", lambda: read_first_records().strip() == record and is_repaired(), 0.2, TIMEOUT_S)
    cluster.wait_until_caught_up([broker])
    disk, calls = meter()
    yield (f"{max(disk, calls) / args.segment_mib:.1f} segments ({disk:.0f} MiB from disk, {calls:.0f} MiB by calls), "
           f"back after {time.monotonic() - started:.1f} s")


def seed(cluster, args):
    meter = cluster.read_meter(cluster.brokers)
    seconds = cluster.seed(TIMEOUT_S)
    require(seconds, "the member did not catch up")
    disk, calls = (mib / args.seed_mib for mib in meter())
    yield f"{seconds:.1f} s; per byte, the source read {disk:.2f} from disk and {calls:.2f} by calls"


def fill_trimmed(cluster, args):
    """Writes a log whose first segments are deleted, so that a new member needs a snapshot."""
    cluster.sequor("kv", "retain", "1s")
    first = cluster.segments("broker-1")[0]
    trimmed_mib = 2 * args.segment_mib + 1
    cluster.fill(trimmed_mib)
    cluster.sequor("topic", "trim", "dense", "--before", trimmed_mib * LINES_PER_MIB)
    cluster.sequor("trim", "--before", trimmed_mib * LINES_PER_MIB, "--yes", "--no-wait")
    cluster.fill(args.seed_mib)
    wait_for("the trim to delete a segment", lambda: not first.exists(), 0.2, 60)


def load(cluster, args, attempts):
    def append_steadily():
        nonlocal written_mib
        while not stop.wait(started + written_mib / args.load_mib - time.monotonic()):
            appender.stdin.write(ONE_MIB)
            written_mib += 1

    def back_up():
        backup = cluster.start_client("backup", "-", stdout=PIPE)
        subprocess.run(["cat"], stdin=backup.stdout, stdout=DEVNULL, timeout=TIMEOUT_S)
        return backup.wait() == 0

    cluster.sequor("kv", "retain", "1s")
    cluster.sequor("topic", "create", "dense", "--retention", f"{args.keep_mib}MiB")
    firsts = [cluster.segments(broker)[0] for broker in cluster.brokers]
    cluster.fill(args.keep_mib + 3 * args.segment_mib)
    appender = cluster.start_client("append", "--topic", "dense", stdin=PIPE)
    stop = threading.Event()
    written_mib = 0
    started = time.monotonic()
    writer = spawn(append_steadily)
    wait_for("retention to delete a segment", lambda: not any(map(Path.exists, firsts)), 0.2, TIMEOUT_S)
    times = [seconds for _ in range(attempts) if (seconds := cluster.seed(args.attempt_seconds))]
    yield f"{len(times)} of {attempts} seedings within {args.attempt_seconds} s: {[round(each) for each in times]}"
    yield f"{sum(back_up() for _ in range(attempts))} of {attempts} backups"
    stop.set()
    writer.join()
    finish(appender)
    yield f"appends ran at {written_mib / (time.monotonic() - started):.1f} MiB/s"


def main():
    parser = argument_parser(__doc__)
    names = [row.__name__ for row in (topic, scan, latency, repair, seed, load)]
    parser.add_argument("--rows", type=lambda text: text.split(","), default=names)
    for flag, default, meaning in [
        ("--log-mib", 8192, "size of the log of the first four rows"),
        ("--seed-mib", 4096, "size of the log in `seed`"),
        ("--keep-mib", 1024, "the retention and the window in `load`"),
        ("--load-mib", 26, "appends per second in `load`"),
        ("--segment-mib", 64, "size of a segment"),
        ("--seconds", 3, "duration of each measurement in `latency`"),
        ("--attempts", 10, "seedings and backups of NEW in `load`"),
        ("--old-attempts", 10, "the same for OLD; 0 skips it"),
        ("--attempt-seconds", 60, "time after which a seeding in `load` counts as failed"),
    ]:
        parser.add_argument(flag, type=int, default=default, metavar="N", help=f"{meaning} (default: {default})")
    parser.add_argument("old")
    parser.add_argument("new")
    args = parser.parse_args()
    if not set(args.rows) <= set(names):
        parser.error(f"the rows are {','.join(names)}")
    started = time.monotonic()

    def measure(row, build, cluster, *more):
        cluster.start_cold(getattr(args, build))
        for result in row(cluster, args, *more):
            print(f"[{time.monotonic() - started:4.0f} s] {row.__name__:8} {build}  {result}", flush=True)

    for rows, voters, fill in [
        ([topic, scan, latency, repair], 3, lambda cluster, args: cluster.fill(args.log_mib, SPARSE_PER_MIB)),
        ([seed], 1, fill_trimmed),
    ]:
        if rows := [row for row in rows if row.__name__ in args.rows]:
            with Cluster(args, args.old, voters) as cluster:
                fill(cluster, args)
                # OLD may be unable to read what NEW writes, so the builds cannot alternate.
                for build in ("old", "new"):
                    for row in rows:
                        measure(row, build, cluster)
    for build, attempts in [("old", args.old_attempts), ("new", args.attempts)]:
        if "load" in args.rows and attempts:
            with Cluster(args, getattr(args, build), 3, window_bytes=args.keep_mib * MIB) as cluster:
                measure(load, build, cluster, attempts)


if __name__ == "__main__":
    main()
