"""A storage device in memory that has a volatile write cache, and can fail reads.

    broker -> file system -> loop device -> FUSE file -> Device

The loop driver turns each flush of the file system into an fsync of the FUSE file. The device writes a page atomically.
"""
import collections, ctypes, errno, os, random, stat, threading, time
from multiprocessing.managers import BaseManager

import mfusepy
from harness import require, spawn, wait_for

PAGE_BYTES = 4096
DEVICE_BYTES = 1 << 30
ZEROS = bytes(PAGE_BYTES)
STALE_VERSIONS_MAX = 8
CLONE_NEWNS = 0x20000


def page_range(position, length):
    return range(position // PAGE_BYTES, (position + length - 1) // PAGE_BYTES + 1)


class Device:
    """The pages of a device, by number. It has its own process, so that it responds while the test waits for I/O."""

    def __init__(self, path):
        self._path = path
        self._lock = threading.Condition()
        self.erase()
        spawn(lambda: mfusepy.FUSE(DeviceFile(self), str(path), foreground=True, nothreads=True))

    def path(self):
        return self._path

    def erase(self):
        self._pages = {}
        self._unreadable = set()
        # The versions of each page that were overwritten since the last flush, and those before it.
        self._unflushed = collections.defaultdict(list)
        self._stale = {}
        self._after_power_cut = None
        self._blocks_flushes = False
        self._recent_reads = collections.deque(maxlen=64)
        self._last_io = time.monotonic()

    def read(self, position, length):
        numbers = page_range(position, length)
        with self._lock:
            self._last_io = time.monotonic()
            self._recent_reads.append(numbers[0])
            if not self._unreadable.isdisjoint(numbers):
                raise mfusepy.FuseOSError(errno.EIO)
            return self._content(numbers)[position % PAGE_BYTES:][:length]

    def _content(self, numbers):
        return b"".join([self._pages.get(number, ZEROS) for number in numbers])

    def write(self, position, data):
        numbers = page_range(position, len(data))
        start = position % PAGE_BYTES
        with self._lock:
            self._last_io = time.monotonic()
            if start or len(data) % PAGE_BYTES:
                old = self._content(numbers)
                data = old[:start] + data + old[start + len(data):]
            for index, number in enumerate(numbers):
                page = data[index * PAGE_BYTES:(index + 1) * PAGE_BYTES]
                if page != (old := self._pages.get(number, ZEROS)):
                    self._unflushed[number].append(old)
                    self._pages[number] = page
            self._unreadable.difference_update(numbers)

    def flush(self):
        with self._lock:
            self._lock.wait_for(lambda: not self._blocks_flushes)
            for number, versions in self._unflushed.items():
                self._stale[number] = (self._stale.get(number, []) + versions)[-STALE_VERSIONS_MAX:]
            self._unflushed.clear()

    def block_flushes(self):
        """Keeps flushes from returning until `cut_power`, so that the cut finds writes in the cache."""
        self._blocks_flushes = True

    def cut_power(self, seed):
        """Decides which unflushed pages are lost, and returns their count.

        The device keeps working, so that its file system can be unmounted. `restore_power` discards those writes.
        """
        rng = random.Random(seed)
        share = rng.random()
        with self._lock:
            lost = {number: rng.choice(old) for number, old in self._unflushed.items() if rng.random() < share}
            self._after_power_cut = self._pages | lost, self._unreadable.copy(), self._stale.copy()
            self._blocks_flushes = False
            self._lock.notify_all()
        return len(lost)

    def restore_power(self):
        with self._lock:
            self._pages, self._unreadable, self._stale = self._after_power_cut
            self._unflushed.clear()

    def damage(self, numbers, kind, seed):
        """Damages pages until they are rewritten."""
        rng = random.Random(seed)
        with self._lock:
            for number in numbers:
                match kind:
                    case "unreadable":
                        self._unreadable.add(number)
                    case "garbage":
                        self._pages[number] = rng.randbytes(PAGE_BYTES)
                    case "zeroed":
                        self._pages[number] = ZEROS
                    case "stale":
                        self._pages[number] = rng.choice(self._stale.get(number, [ZEROS]))
                    case "flipped":
                        page = self._pages[number]
                        self._pages[number] = bytes([page[0] ^ 1]) + page[1:]
                    case _:
                        raise ValueError(kind)

    def take_recent_reads(self):
        """Returns the first pages of the latest reads since the last call."""
        with self._lock:
            numbers = set(self._recent_reads)
            self._recent_reads.clear()
        return numbers

    def idle_seconds(self):
        return time.monotonic() - self._last_io


class DeviceFile(mfusepy.Operations):
    """A FUSE file system whose root is a regular file with the content of a device."""

    use_ns = True

    def __init__(self, device):
        self.device = device

    def init_with_config(self, connection, config):
        # The page cache of this file would hide damage.
        config.direct_io = True

    def getattr(self, path, handle=None):
        return {"st_mode": stat.S_IFREG | 0o600, "st_nlink": 1, "st_size": DEVICE_BYTES}

    def read(self, path, length, position, handle):
        return self.device.read(position, length)

    def write(self, path, data, position, handle):
        self.device.write(position, data)
        return len(data)

    def fsync(self, path, datasync, handle):
        self.device.flush()
        return 0


class DeviceManager(BaseManager):
    """The process of a device."""


DeviceManager.register("Device", Device)


def start_devices(directory, count):
    """Returns proxies of new devices, and moves this process to a new mount namespace. Call it before any thread."""
    devices = []
    for number in range(1, count + 1):
        path = directory / f"device-{number}"
        path.touch()
        manager = DeviceManager()
        manager.start(os.setsid)
        devices.append(manager.Device(path))
        wait_for(f"the FUSE mount on {path}", lambda: path.stat().st_size, timeout_s=20)
    # The last process that leaves a namespace unmounts its file systems. A device would wait for itself there.
    require(ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0, "cannot create a mount namespace")
    return devices
