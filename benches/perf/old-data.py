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
import argparse, base64, contextlib, json, os, shutil, socket, statistics, subprocess, sys, tempfile, threading, time
from pathlib import Path
from subprocess import DEVNULL, PIPE

MIB = 1 << 20
LINES_PER_MIB = 256
ONE_MIB = b"".join(base64.b64encode(os.urandom(3072))[:-1] + b"\n" for _ in range(LINES_PER_MIB))
# 2,615 records, or 609 KiB, in 8 GiB.
SPARSE_LINE = b"s" * 238 + b"\n"
SPARSE_PER_MIB = 2615 / 8192
SCANNERS = 6
TIMEOUT_S = 600


def free_address():
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        return "%s:%d" % probe.getsockname()


def becomes_true(condition, seconds):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)
    return True


def require(holds, expectation):
    if not holds:
        raise RuntimeError(f"expected that {expectation}")


def kill(process):
    process.kill()
    process.wait()


def finish(appender):
    appender.stdin.close()
    require(appender.wait() == 0, "`sequor append` succeeds")


class Cluster:
    def __init__(self, args, programs, voters, **settings):
        self.directory = Path(tempfile.mkdtemp(), "cluster")
        self.programs = programs
        self.voters = range(1, voters + 1)
        self.brokers = {}
        self.children = []
        # A scrub would add its own reads.
        settings |= {"scrub_minutes": 525_600, "segment_bytes": args.segment_mib * MIB}
        settings |= {"context": self.directory / "context.toml"}
        self.env = os.environ | {f"SEQUOR_{name.upper()}": str(value) for name, value in settings.items()}
        self.run("certs", "init", self.directory, "--brokers", voters,
                 "--listen", ",".join(free_address() for _ in self.voters))

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        for child in self.children:
            kill(child)
        for log in sorted(self.directory.glob("*.log")) if error else []:
            print(log.name, *log.read_text().splitlines()[-5:], sep="\n  ", file=sys.stderr)
        shutil.rmtree(self.directory.parent)

    def spawn(self, *args, **streams):
        command = [Path(self.programs, "sequor").resolve(), *map(str, args)]
        with open(self.directory / "clients.log" if self.directory.exists() else os.devnull, "a") as log:
            streams = {"stdin": DEVNULL, "stdout": DEVNULL, "stderr": log} | streams
            self.children.append(subprocess.Popen(command, env=self.env, pipesize=MIB, **streams))
        return self.children[-1]

    def run(self, *args, stdout=PIPE, check=True):
        process = self.spawn(*args, stdout=stdout, stderr=PIPE)
        output, error = process.communicate(timeout=TIMEOUT_S)
        require(not check or process.returncode == 0, f"`sequor {args[0]}` succeeds: {error.decode()}")
        return output

    def serve(self, broker, directory):
        with open(self.directory / f"broker-{broker}.log", "a") as log:
            self.brokers[broker] = self.spawn("serve", "--config", directory / f"broker-{broker}.toml", stderr=log)

    def start_cold(self, programs):
        """Restarts the brokers with an empty page cache. The kernel does not evict pages that a broker has mapped."""
        for process in self.brokers.values():
            kill(process)
        self.programs = programs
        for broker in self.voters:
            self.serve(broker, self.directory)
        require(becomes_true(lambda: self.have_caught_up(self.voters), TIMEOUT_S), "the brokers start")
        for path in (path for broker in self.voters for path in self.segments(broker)):
            with contextlib.suppress(FileNotFoundError), open(path) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def statuses(self):
        # A broker may not respond during a transfer, and the default timeout would add to the measured times.
        report = json.loads(self.run("status", "-o", "json", "--request-timeout", "500ms", check=False) or "{}")
        return {row["id"]: row for row in report.get("brokers", [])}

    def have_caught_up(self, brokers):
        """Returns whether these brokers have applied what the leader had committed a moment ago."""
        commits = [row["commit"] for row in self.statuses().values() if row.get("role") == "leader"]
        time.sleep(0.2)
        rows = self.statuses()
        return commits and all((rows.get(broker, {}).get("applied") or -1) >= commits[0] for broker in brokers)

    def segments(self, broker):
        return sorted((self.directory / f"broker-{broker}").glob("segment-*"))

    def read_meter(self, brokers):
        """Returns a function that returns the MiB that these brokers have read since now: from disk, and by calls."""
        def total(name):
            texts = (Path(f"/proc/{self.brokers[broker].pid}/io").read_text().split() for broker in brokers)
            return sum(int(words[words.index(name + ":") + 1]) for words in texts) / MIB

        before = {name: total(name) for name in ("read_bytes", "rchar")}
        return lambda: [total(name) - value for name, value in before.items()]

    def is_blocked(self):
        """Returns whether the event loop of a broker, its main thread, is in an uninterruptible wait."""
        paths = (Path(f"/proc/{process.pid}/task/{process.pid}/stat") for process in self.brokers.values())
        return any(path.read_text().rpartition(")")[2].split()[0] == "D" for path in paths)

    def fill(self, mib, sparse_per_mib=0):
        dense = self.spawn("append", "--topic", "dense", stdin=PIPE)
        sparse = self.spawn("append", "--topic", "sparse", "--batch", 1, stdin=PIPE, bufsize=0)
        for at in range(mib):
            dense.stdin.write(ONE_MIB)
            if int((at + 1) * sparse_per_mib) > int(at * sparse_per_mib):
                sparse.stdin.write(SPARSE_LINE)
        finish(dense)
        finish(sparse)

    def seed(self, seconds):
        """Adds a member, and removes it again. Returns the seconds that it took to catch up, or None."""
        self.run("member", "add", self.directory, free_address())
        [directory] = self.directory.glob("member-*")
        member = int(directory.name.split("-")[1])
        started = time.monotonic()
        self.serve(member, directory)
        has_caught_up = becomes_true(lambda: self.have_caught_up([member]), seconds)
        took = time.monotonic() - started
        kill(self.brokers.pop(member))
        self.run("member", "remove", member)
        shutil.rmtree(directory)
        return took if has_caught_up else None


@contextlib.contextmanager
def throttled_reads(process, directory, mib_per_second):
    number = directory.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    disk = ((device.parent if (device / "partition").exists() else device) / "dev").read_text().strip()
    is_v1 = Path("/sys/fs/cgroup/blkio").exists()
    group = Path("/sys/fs/cgroup", "blkio" if is_v1 else "", f"sequor-bench-{process.pid}")
    group.mkdir()
    try:
        limit = group / ("blkio.throttle.read_bps_device" if is_v1 else "io.max")
        limit.write_text(f"{disk} {'' if is_v1 else 'rbps='}{mib_per_second * MIB}")
        (group / "cgroup.procs").write_text(str(process.pid))
        yield
    finally:
        kill(process)
        group.rmdir()


def topic(cluster, args):
    meter = cluster.read_meter(cluster.voters)
    records = cluster.run("tail", "--topic", "sparse", "--from", "start")
    require(records == SPARSE_LINE * int(args.log_mib * SPARSE_PER_MIB), "the topic has all its records")
    yield f"{meter()[0]:.2f} MiB from disk for {len(records) // 1024} KiB"


def scan(cluster, args):
    mib = args.log_mib // 16
    for name, start_mib, flags in [("log", 0, []), ("topic", 2 * mib, ["--topic", "dense"])]:
        meter = cluster.read_meter(cluster.voters)
        started = time.monotonic()
        cluster.run("tail", *flags, "--from", start_mib * LINES_PER_MIB, "-n", mib * LINES_PER_MIB, stdout=DEVNULL)
        yield f"{name}: {mib / (time.monotonic() - started):.0f} MiB/s, {meter()[0]:.0f} MiB from disk for {mib} MiB"


def median_append_ms(appender, seconds):
    latencies = []
    deadline = time.monotonic() + seconds
    while (started := time.monotonic()) < deadline:
        appender.stdin.write(b"probe\n")
        require(appender.stdout.readline(), "an append is acknowledged")
        latencies.append(time.monotonic() - started)
        time.sleep(0.01)
    return statistics.median(latencies) * 1000


def latency(cluster, args):
    for number, (limit, flags) in enumerate([(125, ["--key", "zz"]), (40, ["--key", "zz"]), (5, [])]):
        if number:
            cluster.start_cold(cluster.programs)
        with contextlib.ExitStack() as stack:
            for process in cluster.brokers.values():
                stack.enter_context(throttled_reads(process, cluster.directory, limit))
            appender = cluster.spawn("append", "-o", "json", stdin=PIPE, stdout=PIPE, bufsize=0)
            alone = median_append_ms(appender, args.seconds / 2)
            meter = cluster.read_meter(cluster.voters)
            stride = args.log_mib * LINES_PER_MIB // (SCANNERS + 1)
            scanners = [cluster.spawn("tail", *flags, "--from", at * stride) for at in range(SCANNERS)]
            require(becomes_true(lambda: meter()[0] > 8 * SCANNERS, 60), "the scans get past their first reads")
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
                kill(process)


def repair(cluster, args):
    def read_first_records():
        return cluster.run("tail", "--topic", "dense", "--from", 0, "-n", 1)

    def is_repaired():
        with contextlib.suppress(FileNotFoundError), open(segment, "rb") as file:
            return record in file.read(position + MIB // 2)

    # Only the broker that serves the reader detects the damage.
    meters = {broker: cluster.read_meter([broker]) for broker in cluster.voters}
    record = read_first_records().strip()
    broker = max(meters, key=lambda broker: meters[broker]()[0])
    segment = cluster.segments(broker)[0]
    with open(segment, "r+b", buffering=0) as file:
        position = file.read(MIB).index(record)
        os.pwrite(file.fileno(), b"????", position)
        os.fsync(file.fileno())
    require(not is_repaired(), "the damage is visible")
    meter = cluster.read_meter([broker])
    started = time.monotonic()
    require(becomes_true(lambda: read_first_records().strip() == record and is_repaired(), TIMEOUT_S), "it is repaired")
    require(becomes_true(lambda: cluster.have_caught_up([broker]), TIMEOUT_S), "the broker returns")
    disk, calls = meter()
    yield (f"{max(disk, calls) / args.segment_mib:.1f} segments ({disk:.0f} MiB from disk, {calls:.0f} MiB by calls), "
           f"back after {time.monotonic() - started:.1f} s")


def seed(cluster, args):
    meter = cluster.read_meter(cluster.voters)
    seconds = cluster.seed(TIMEOUT_S)
    require(seconds, "the member catches up")
    disk, calls = (mib / args.seed_mib for mib in meter())
    yield f"{seconds:.1f} s; per byte, the source read {disk:.2f} from disk and {calls:.2f} by calls"


def fill_trimmed(cluster, args):
    """Writes a log whose first segments are deleted, so that a new member needs a snapshot."""
    cluster.run("kv", "retain", "1s")
    first = cluster.segments(1)[0]
    trimmed_mib = 2 * args.segment_mib + 1
    cluster.fill(trimmed_mib)
    cluster.run("trim", "--before", trimmed_mib * LINES_PER_MIB, "--yes", "--no-wait")
    cluster.fill(args.seed_mib)
    require(becomes_true(lambda: not first.exists(), 60), "the trim deletes a segment")


def load(cluster, args, attempts):
    def append_steadily():
        nonlocal written_mib
        while not stop.wait(started + written_mib / args.load_mib - time.monotonic()):
            appender.stdin.write(ONE_MIB)
            written_mib += 1

    def back_up():
        backup = cluster.spawn("backup", "-", stdout=PIPE)
        subprocess.run(["cat"], stdin=backup.stdout, stdout=DEVNULL, timeout=TIMEOUT_S)
        return backup.wait() == 0

    cluster.run("kv", "retain", "1s")
    firsts = [cluster.segments(broker)[0] for broker in cluster.voters]
    cluster.fill(args.keep_mib + 3 * args.segment_mib)
    appender = cluster.spawn("append", stdin=PIPE)
    stop = threading.Event()
    written_mib = 0
    started = time.monotonic()
    writer = threading.Thread(target=append_steadily, daemon=True)
    writer.start()
    require(becomes_true(lambda: not any(map(Path.exists, firsts)), TIMEOUT_S), "retention deletes a segment")
    times = [seconds for _ in range(attempts) if (seconds := cluster.seed(args.attempt_seconds))]
    yield f"{len(times)} of {attempts} seedings within {args.attempt_seconds} s: {[round(each) for each in times]}"
    yield f"{sum(back_up() for _ in range(attempts))} of {attempts} backups"
    stop.set()
    writer.join()
    finish(appender)
    yield f"appends ran at {written_mib / (time.monotonic() - started):.1f} MiB/s"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names = [row.__name__ for row in (topic, scan, latency, repair, seed, load)]
    parser.add_argument("--rows", type=lambda text: text.split(","), default=names)
    for flag, default, meaning in [
        ("--log-mib", 8192, "size of the log of the first four rows"),
        ("--seed-mib", 4096, "size of the log in `seed`"),
        ("--keep-mib", 1024, "`keep_bytes` in `load`"),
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
                cluster.start_cold(args.old)
                fill(cluster, args)
                # OLD may be unable to read what NEW writes, so the builds cannot alternate.
                for build in ("old", "new"):
                    for row in rows:
                        measure(row, build, cluster)
    for build, attempts in [("old", args.old_attempts), ("new", args.attempts)]:
        if "load" in args.rows and attempts:
            with Cluster(args, getattr(args, build), 3, keep_bytes=args.keep_mib * MIB) as cluster:
                measure(load, build, cluster, attempts)


if __name__ == "__main__":
    main()
