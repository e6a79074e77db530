"""Samples the resources of the brokers and the gateway from outside, checks that they stay level, and plots them."""
import collections, contextlib, json, os, re, statistics, subprocess, time
from pathlib import Path

from cluster import DISK_BYTES, MIB, WINDOW_BYTES, in_background, sequor
from harness import require
from workload import RETENTION_BYTES

DISK = "used space (MiB)"
MEMORY = "anonymous memory (MiB)"
DESCRIPTORS = "descriptors"
MAPPINGS = "mappings"
GROWTH_MAX = 0.10
# The windows 10 to 20 and the last ten must not overlap.
COMPARISON_WINDOWS_MIN = 30

# The default size of a segment.
SEGMENT_BYTES = DISK_BYTES // 128
# The default retention of the key history.
HISTORY_S = 3600
REVISION_INTERVAL_S = 5
# The disk space that one live byte may occupy, according to docs/storage.md.
SPACE_AMPLIFICATION = 3
# What one revision of the key history may take in the log.
REVISION_BYTES = 256
# A revision is also in the checkpoint that is being written and read back. Without any faults, 6,000 consumer commits
# raised the memory of the brokers by 0.6 to 0.9 KiB each.
REVISION_MEMORY_BYTES = 1024
# The history of counters is limited to 4 MiB of memory.
ALLOCATION_MEMORY_BYTES = 64
RETAINED_ALLOCATIONS_MAX = 4 * MIB // ALLOCATION_MEMORY_BYTES

# `promised` is the part of `level` that is due to the data that is promised to stay.
Sample = collections.namedtuple("Sample", "windows level promised is_in_transfer")


def disk_bound(live_bytes, staged_bytes, checkpoint_bytes, is_held):
    """Returns the bytes that the formula in docs/storage.md allows. Transfers can double the log."""
    bound = 1.25 * WINDOW_BYTES + 8 * SEGMENT_BYTES + 16 * checkpoint_bytes
    bound += SPACE_AMPLIFICATION * (live_bytes + staged_bytes)
    bound += WINDOW_BYTES / 5 + SEGMENT_BYTES + 12 * staged_bytes
    return 2 * bound if is_held else bound


def process_levels(process):
    """Returns nothing for a process that has exited."""
    proc = Path(f"/proc/{process.pid}")
    with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        if memory := re.search(r"RssAnon:\s*(\d+) kB", (proc / "status").read_text()):
            return {
                MEMORY: int(memory[1]) / 1024,
                DESCRIPTORS: len(os.listdir(proc / "fd")),
                MAPPINGS: (proc / "maps").read_bytes().count(b"\n"),
            }
    return {}


def checkpoint_bytes(machine):
    sizes = [0]
    with contextlib.suppress(FileNotFoundError):
        sizes.extend(path.stat().st_size for path in machine.data.glob("checkpoint-*"))
    return max(sizes)


class Levels:
    def __init__(self, cluster, workload, transactions, faults):
        self.cluster = cluster
        self.workload = workload
        self.transactions = transactions
        self.faults = faults
        # Samples of the current revision, for as long as the brokers keep the key history.
        self.revisions = collections.deque([0], maxlen=HISTORY_S // REVISION_INTERVAL_S + 1)
        # For each resource, the samples of each machine and of the gateway.
        self.series = {resource: collections.defaultdict(list) for resource in (DISK, MEMORY, DESCRIPTORS, MAPPINGS)}
        self.bounds = []
        self.bound_usage_peak = 0
        in_background(self._repeat, self._sample, 0.1)
        in_background(self._repeat, self._read_revision, REVISION_INTERVAL_S)

    def _repeat(self, function, interval_s):
        while not self.workload.is_stopping:
            function()
            time.sleep(interval_s)

    def _read_revision(self):
        # The busy sequence has its own allowance.
        revision = json.loads(sequor("kv get constant -o json"))["current_revision"]
        self.revisions.append(revision - self.workload.busy_ids)

    def _sample(self):
        windows = self.workload.windows
        is_in_transfer = any(windows <= end for _, end in self.faults.transfers[-1:])
        retained_revisions = self.revisions[-1] - self.revisions[0]
        retained_allocations = min(self.workload.busy_ids, RETAINED_ALLOCATIONS_MAX)
        history_bytes = (retained_revisions + retained_allocations) * REVISION_BYTES
        promised_bytes = history_bytes + self.workload.lasting_bytes
        live_bytes = promised_bytes + sum(RETENTION_BYTES.values())
        promised = {
            DISK: SPACE_AMPLIFICATION * promised_bytes / MIB,
            MEMORY: (retained_revisions * REVISION_MEMORY_BYTES + retained_allocations * ALLOCATION_MEMORY_BYTES) / MIB,
        }
        # A broker keeps each segment open and mapped.
        promised |= dict.fromkeys((DESCRIPTORS, MAPPINGS), promised[DISK] * MIB / SEGMENT_BYTES)
        checkpoint = max(map(checkpoint_bytes, self.cluster.machines))
        staged_bytes = self.transactions.staged_bytes_peak
        bound_mib = disk_bound(live_bytes, staged_bytes, checkpoint, is_held=windows < self.faults.held_until) / MIB
        self.bounds.append(Sample(windows, bound_mib, 0, is_in_transfer))
        for machine in self.cluster.machines:
            used_mib = machine.used_bytes() / MIB
            self.bound_usage_peak = max(self.bound_usage_peak, used_mib / bound_mib)
            for resource, level in (process_levels(machine.broker) | {DISK: used_mib}).items():
                sample = Sample(windows, level, promised.get(resource, 0), is_in_transfer)
                self.series[resource][machine.name].append(sample)
            require(used_mib <= bound_mib, f"broker {machine.id} uses {used_mib:.0f} MiB of its disk at window "
                                           f"{windows:.1f}, but the formula allows {bound_mib:.0f} MiB")
        for resource, level in process_levels(self.cluster.gateway).items():
            self.series[resource]["gateway"].append(Sample(windows, level, 0, is_in_transfer))

    def check(self, windows):
        """Prints the levels between transfers. In a long run, compares the last ten windows with windows 10 to 20."""
        starts = [10, windows - 10] if windows >= COMPARISON_WINDOWS_MIN else [windows - 10]
        print(f"\n{'level in the windows':36}" + "".join(f"{f'{start} to {start + 10}':>12}" for start in starts))
        grown = []
        for resource, owners in self.series.items():
            # A broker can keep the memory of a repair for a whole window. A leak also raises the median.
            statistic = statistics.median if resource == MEMORY else max
            for owner, samples in owners.items():
                levels = [statistic(quiet_levels(samples, start)) for start in starts]
                print(f"{resource:24}{owner:12}" + "".join(f"{level:12.1f}" for level in levels))
                if levels[-1] > (1 + GROWTH_MAX) * levels[0]:
                    grown.append(f"{resource} of {owner}")
        print(f"the used space has reached {self.bound_usage_peak:.0%} of the formula's bound")
        require(not grown, f"grown by more than {GROWTH_MAX:.0%}: {', '.join(grown)}")

    def plot(self, path):
        now = self.workload.windows
        script = [
            f"set terminal pngcairo size 1400,1100 font ',10'; set output '{path}'",
            "set multiplot layout 4,1 title 'Levels by window. Faults and their transfers are grey.'",
            f"set xrange [0:{max(now, 1)}]; set yrange [0:*]; set offsets 0, 0, graph 0.05, 0",
            "set grid ytics; set lmargin 10; set rmargin 20; set key rmargin",
        ]
        for start, end in self.faults.transfers:
            script.append(f"set object rectangle from {start}, graph 0 to {min(end, now)}, graph 1 behind "
                          "fillcolor '#e8e8e8' fillstyle solid noborder")
        for resource, owners in self.series.items():
            lines = owners | ({"formula": self.bounds} if resource == DISK else {})
            script.append(f"set ylabel '{resource}'")
            script.append("plot " + ", ".join(f"'-' with lines title '{name}'" for name in lines))
            for samples in lines.values():
                for previous, sample in zip(samples, samples[1:]):
                    # An empty line interrupts the curve of a broker that was down.
                    gap = "\n" if sample.windows - previous.windows > 1 / 4 else ""
                    script.append(f"{gap}{sample.windows} {sample.level}")
                script.append("e")
        subprocess.run(["gnuplot"], input="\n".join(script) + "\n", text=True, check=True)


def quiet_levels(samples, start):
    """Returns the levels between transfers in the ten windows from `start` on, apart from promised data."""
    quiet = [sample for sample in samples if start <= sample.windows < start + 10 and not sample.is_in_transfer]
    require(quiet, f"transfers ran throughout the windows {start} to {start + 10}")
    return [sample.level - sample.promised for sample in quiet]
