"""Measures how much a broker relocates, and how much space that frees."""
import contextlib, time

from cluster import MIB, in_background
from harness import require, wait_for

# The values of the metric `sequor_disk_pressure`.
NORMAL, SHORT, BACKPRESSURE, FULL = range(4)


class ReclaimMeter:
    """Watches a broker that never restarts. The deleted bytes come from its directory, the others from its metrics."""

    def __init__(self, machine):
        self.machine = machine
        self.segment_sizes = {}
        self.pressure_peak = NORMAL
        wait_for("the metrics", lambda: "disk_pressure" in machine.metrics())
        in_background(self._watch)

    def _watch(self):
        while True:
            for segment in self.machine.data.glob("segment-*[0-9]"):
                with contextlib.suppress(FileNotFoundError):
                    self.segment_sizes[segment] = segment.stat().st_size
            self.pressure_peak = max(self.pressure_peak, int(self.machine.metrics()["disk_pressure"]))
            time.sleep(0.25)

    def deleted_bytes(self):
        return sum(size for segment, size in self.segment_sizes.copy().items() if not segment.exists())

    def relocated_bytes(self):
        return self.machine.metrics()["log_relocated_bytes_total"]

    def check_ratio(self, ratio_max, lasting_bytes):
        """Checks the bytes that were copied per byte by which the log has shrunk.

        The last relocation may have copied the `lasting_bytes` of old live data, but not yet freed the garbage behind.
        """
        relocated = self.relocated_bytes()
        deleted = self.deleted_bytes()
        print(f"{relocated / MIB:.0f} MiB were relocated and {deleted / MIB:.0f} MiB deleted: "
              f"{relocated / max(deleted - relocated, 1):.2f} bytes copied per byte freed")
        completed = relocated - lasting_bytes
        require(completed > 0, "the run was too short: it has not relocated all live data")
        require(completed <= ratio_max * (deleted - completed), f"more than {ratio_max} bytes copied per byte freed")
