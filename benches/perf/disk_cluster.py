"""A cluster for the benchmarks that measure the brokers' files."""
import contextlib, os, shutil, sys, tempfile, time
from pathlib import Path
from subprocess import DEVNULL

from harness import Cluster, wait_for

MIB = 1 << 20
TIMEOUT_S = 600


@contextlib.contextmanager
def throttled(process, directory, direction, bytes_per_second):
    """Caps a process's "read" or "write" rate on the disk of a directory, and stops the process at the end."""
    number = directory.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    disk = ((device.parent if (device / "partition").exists() else device) / "dev").read_text().strip()
    is_v1 = Path("/sys/fs/cgroup/blkio").exists()
    group = Path("/sys/fs/cgroup", "blkio" if is_v1 else "", f"sequor-bench-{process.pid}")
    group.mkdir()
    try:
        limit = group / (f"blkio.throttle.{direction}_bps_device" if is_v1 else "io.max")
        limit.write_text(f"{disk} {'' if is_v1 else direction[0] + 'bps='}{bytes_per_second}")
        (group / "cgroup.procs").write_text(str(process.pid))
        yield
    finally:
        process.stop()
        group.rmdir()


class DiskCluster(Cluster):
    """Its directory can have many gigabytes, so it is also deleted after a failure."""

    def __init__(self, args, programs, brokers=3, **settings):
        # A scrub would add its own reads.
        settings |= {"scrub_minutes": 525_600, "segment_bytes": args.segment_mib * MIB}
        super().__init__(tempfile.mkdtemp(), programs, brokers, **settings)

    def set_up(self):
        super().set_up()
        self.wait_until_caught_up(self.brokers)

    def __exit__(self, error, *_):
        super().__exit__()
        for log in sorted(self.directory.glob("broker-*.log")) if error else []:
            print(log.name, *log.read_text().splitlines()[-5:], sep="\n  ", file=sys.stderr)
        shutil.rmtree(self.directory)

    def run(self, command, **options):
        return super().run(command, timeout=TIMEOUT_S, **options)

    def start_client(self, *arguments, stdout=DEVNULL, **options):
        name = f"{arguments[0]}-{len(self.commands)}"
        return self.start(name, ["sequor", *arguments], pipesize=MIB, stdout=stdout, **options)

    def start_cold(self, programs):
        """Restarts the brokers with an empty page cache. The kernel does not evict pages that a broker has mapped."""
        self.use_programs(programs)
        self.restart(*self.brokers)
        self.wait_until_caught_up(self.brokers)
        for path in (path for broker in self.brokers for path in self.segments(broker)):
            with contextlib.suppress(FileNotFoundError), open(path) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def have_caught_up(self, brokers):
        """Returns whether these brokers have applied what the leader had committed a moment ago."""
        # A broker may not respond during a transfer, and the default timeout would add to the measured times.
        flags = "--request-timeout", "500ms"
        commits = [row["commit"] for row in self.statuses(*flags).values() if row.get("role") == "leader"]
        time.sleep(0.2)
        rows = self.statuses(*flags)
        return commits and all((rows.get(broker, {}).get("applied") or -1) >= commits[0] for broker in brokers)

    def wait_until_caught_up(self, brokers):
        wait_for(f"{brokers} to catch up", lambda: self.have_caught_up(brokers), 0.2, TIMEOUT_S)

    def segments(self, broker):
        return sorted(self.directory.glob(f"cluster/{broker}/segment-*"))

    def log_bytes(self, broker):
        # A segment that is being preallocated has a temporary name.
        return sum(len(path.read_bytes().rstrip(b"\0")) for path in self.segments(broker) if not path.suffix)

    def term(self):
        return max(row.get("term") or 0 for row in self.statuses().values())
