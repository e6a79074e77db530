"""Brokers that each have a volume, and can lose power."""
import concurrent.futures, contextlib, shutil, subprocess, time

from harness import Cluster, Failure, wait_for
from volume import Volume, read_page

MIB = 1 << 20
SEGMENT_BYTES = 8 * MIB
SEGMENT_HEADER_BYTES_MAX = 512
RECOVERY_TIMEOUT_S = 60
# A broker records the durable end of its log within 100 ms. The rest allows for a busy machine.
DURABLE_END_LAG_S = 0.3
# Longer than a broker waits for the other members after what may be a torn write.
LONG_ABSENCE_S = 10
# The test has its own network namespace, so the default ports are free.
FIRST_PORT = 7400


class CommandFailure(Failure):
    """A command has failed, for example because the cluster has no leader."""


def in_parallel(function, items):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        return list(pool.map(function, items))


class DiskCluster(Cluster):
    def __init__(self, directory, programs, devices, file_system, sector_bytes):
        super().__init__(directory, programs, len(devices), segment_bytes=SEGMENT_BYTES, checkpoint_entries=500,
                         log_format="text", request_timeout=RECOVERY_TIMEOUT_S)
        self.file_system = file_system
        self.volumes = {name: Volume(device, self.directory / name, file_system, sector_bytes)
                        for name, device in zip(self.brokers, devices)}

    def set_up(self):
        self.sequor("certs", "init", "cluster", "--brokers", len(self.brokers))
        in_parallel(Volume.create, self.volumes.values())
        for name, volume in self.volumes.items():
            shutil.move(self.directory / "cluster" / name, self.data(name))
            volume.sync()
        self.start_brokers(*self.brokers)
        self.wait_until_ready()

    def __exit__(self, error_type, *_):
        super().__exit__()
        if error_type and issubclass(error_type, Failure):
            for name in self.brokers:
                self.run(["cp", "-a", "--sparse=always", self.data(name), f"cluster/{name}"], check=False)
        in_parallel(Volume.unmount, self.volumes.values())

    def data(self, name):
        return self.volumes[name].path / "data"

    def others(self, *names):
        return [name for name in self.brokers if name not in names]

    def segments(self, name):
        return sorted(file for file in self.data(name).glob("segment-*") if not file.suffix)

    def newest_segment(self, name):
        """Returns the last segment that has more than a header."""
        def is_used(file):
            return any(b"".join(read_page(file, page) or b"" for page in (0, 1))[SEGMENT_HEADER_BYTES_MAX:])

        return next(filter(is_used, reversed(self.segments(name))))

    def start_brokers(self, *names, wrapper=()):
        for name in names:
            data = f"data={self.data(name)}"
            self.start(name, [*wrapper, "sequor", "serve", "--config", f"cluster/{name}.toml", "--set", data])

    def sequor(self, *arguments, **options):
        """Runs a command. If it fails after a broker has exited, reports the exit instead."""
        try:
            return super().sequor(*arguments, **options)
        except (Failure, subprocess.TimeoutExpired) as error:
            self.require_running()
            raise CommandFailure(error) from None

    def retry(self, *arguments):
        """Repeats a command until it succeeds, a broker exits, or the recovery has taken too long."""
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while time.monotonic() < deadline:
            with contextlib.suppress(CommandFailure):
                return self.sequor(*arguments)
            time.sleep(0.05)
        return self.sequor(*arguments)

    def wait_until_ready(self):
        self.retry("status", "--wait", "3s")

    def transfer_leadership(self, name):
        self.retry("member", "transfer", name.removeprefix("broker-"))

    def wait_until_idle(self, name, seconds=DURABLE_END_LAG_S):
        device = self.volumes[name].device
        wait_for(f"an idle disk on {name}", lambda: device.idle_seconds() >= seconds, 0.02, RECOVERY_TIMEOUT_S)

    def cut_power(self, rng, *names):
        """Cuts the power of brokers at once, and mounts what is left. Returns the number of lost pages."""
        self.require_running()
        volumes = [self.volumes[name] for name in names]
        try:
            for volume in volumes:
                volume.device.block_flushes()
            time.sleep(rng.uniform(0, 0.03))
            # A broker must not see the result of a flush that returns after the cut.
            for name in names:
                self.running[name].kill()
        finally:
            lost_pages = sum(volume.device.cut_power(rng.random()) for volume in volumes)
        self.kill(*names)

        def reboot(volume):
            volume.unmount()
            volume.device.restore_power()
            volume.mount()

        in_parallel(reboot, volumes)
        return lost_pages
