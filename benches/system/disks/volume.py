"""A file system on a device, and access to its files below the page cache."""
import bisect, contextlib, errno, mmap, os

from device import DEVICE_BYTES, PAGE_BYTES
from harness import require
from harness.processes import run

MKFS = {
    "ext4": "mkfs.ext4 -q -b 4096 -m 0 -N 1024 -J size=4 -E nodiscard,lazy_itable_init=0",
    "xfs": "mkfs.xfs -q -K -m reflink=1",
    "btrfs": "mkfs.btrfs -q -K",
}


def read_page(file, page):
    """Reads a page of a file from the device. Returns None if it is unreadable."""
    with open(os.open(file, os.O_RDONLY | os.O_DIRECT), "rb", 0) as opened, mmap.mmap(-1, PAGE_BYTES) as buffer:
        # Btrfs reads through the page cache if the buffer has no memory yet.
        buffer[0] = 0
        try:
            return buffer[:os.preadv(opened.fileno(), [buffer], page * PAGE_BYTES)]
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return None


def all_pages(file):
    return range(-(-file.stat().st_size // PAGE_BYTES))


def used_pages(file):
    """Returns the pages before the zeros at the end of a file."""
    return range(bisect.bisect(all_pages(file), False, key=lambda page: not any(read_page(file, page) or b"")))


def evict(file):
    with open(file, "rb") as opened:
        os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Volume:
    def __init__(self, device, path, file_system, sector_bytes):
        self.device = device
        self.path = path
        self.file_system = file_system
        self.sector_bytes = sector_bytes

    @contextlib.contextmanager
    def _loop_device(self):
        loop = run(["losetup", "--find", "--show", "--sector-size", self.sector_bytes, self.device.path()]).strip()
        try:
            yield loop
        finally:
            # The kernel defers this until the file system is unmounted.
            run(["losetup", "--detach", loop])

    def create(self):
        self.device.erase()
        self.path.mkdir()
        with self._loop_device() as loop:
            run([*MKFS[self.file_system].split(), loop])
        self.mount()

    def mount(self):
        with self._loop_device() as loop:
            run(["mount", "-t", self.file_system, "-o", "noatime,nodiscard", loop, self.path])

    def unmount(self):
        if self.path.is_mount():
            run(["umount", self.path])

    def sync(self):
        run(["sync", "--file-system", self.path])

    def locate(self, file, page):
        """Returns the device's page that holds a page of a file, or None for a hole and for data in metadata.

        The method observes reads, because FIEMAP does not return device addresses on Btrfs.
        """
        def pages_read():
            self.device.take_recent_reads()
            read_page(file, page)
            return self.device.take_recent_reads()

        # Reads of metadata and those of other processes do not recur each time.
        numbers = pages_read() & pages_read() & pages_read()
        require(len(numbers) <= 1, f"page {page} of {file} has several locations: {numbers}")
        return min(numbers, default=None)

    def damage(self, file, pages, kind, seed=0):
        """Damages pages of a file on the device, but not in the page cache. Returns how many have changed."""
        before = {page: read_page(file, page) for page in pages}
        self.device.damage(sorted({self.locate(file, page) for page in pages} - {None}), kind, seed)
        return sum(read_page(file, page) != content for page, content in before.items())

    def used_bytes(self):
        """Returns what `df` shows."""
        self.sync()
        usage = os.statvfs(self.path)
        return (usage.f_blocks - usage.f_bfree) * usage.f_frsize

    def fill(self):
        """Gives all free space to a file."""
        with open(self.path / "filler", "ab") as filler:
            length = DEVICE_BYTES
            while length >= PAGE_BYTES:
                try:
                    os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, length)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    length //= 2
        self.sync()
