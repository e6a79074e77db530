//! The storage abstraction of the log: one directory of fixed-length files.
//!
//! There are three implementations. `mmap` is a directory on a real file system. `read_only` opens such a directory for
//! inspection. `memory` is for tests and the simulator, which can crash it at any moment. The rest of the crate does
//! not depend on which one is used.

#[cfg(feature = "mmap")]
mod fs_helpers;
#[cfg(any(test, feature = "memory"))]
pub mod memory;
#[cfg(feature = "mmap")]
pub mod mmap;
#[cfg(feature = "mmap")]
pub mod read_only;
#[cfg(feature = "mmap")]
pub mod resource_limits;
#[cfg(feature = "mmap")]
mod space_reserve;
pub(crate) mod unreadable;
pub mod virtual_subdirectory;

use std::{fmt::Debug, io, ops::Range, sync::Arc};

use bytes::Bytes;

use crate::IoPriority;

/// Minimum sector size in bytes. Every disk writes a sector of this size atomically.
pub const SECTOR_BYTES_MIN: u32 = 512;
/// Maximum sector size in bytes to which a log can align its blocks.
pub const SECTOR_BYTES_MAX: u32 = 64 << 10;
/// Size in bytes of a page of the page cache, the unit in which the kernel writes.
pub(crate) const PAGE_BYTES: usize = 4096;
/// Maximum size in bytes of a file that [`Disk::read`] loads into memory.
pub const SMALL_FILE_BYTES_MAX: u64 = 2 << 30;

/// Linux error number for too many open files in this process. It has no [`io::ErrorKind`], and neither has `ENFILE`,
/// the system-wide equivalent.
const EMFILE: i32 = 24;
const ENFILE: i32 = 23;

/// A resource that can be temporarily exhausted when the log creates a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OsResource {
    /// Disk space.
    Disk,
    /// File descriptors.
    Files,
    /// Mapped memory.
    Memory,
}

impl OsResource {
    /// Returns the exhausted resource, if `error` indicates one.
    #[must_use]
    pub fn from_error(error: &io::Error) -> Option<Self> {
        match (error.kind(), error.raw_os_error()) {
            (io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded, _) => Some(Self::Disk),
            (io::ErrorKind::OutOfMemory, _) => Some(Self::Memory),
            (_, Some(EMFILE | ENFILE)) => Some(Self::Files),
            _ => None,
        }
    }
}

/// A directory of files, used by one process at a time.
pub trait Disk: Send + Sync + Debug {
    /// Returns the names of all files in ascending order, excluding the lock, the reserve and temporary files. Syncs
    /// the directory first, so that a later crash neither loses a listed file nor brings back a deleted one.
    ///
    /// # Errors
    /// Returns an I/O error if the directory cannot be synced or read.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates a fully allocated file that reads as `bytes` zeros, and syncs the file and the directory. The zeros are
    /// written only if the file system has no other way to allocate space. A crash may leave a shorter file of zeros;
    /// an error leaves no file.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if the file exists, a possibly transient error if an [`OsResource`] is exhausted, or any
    /// other file system error.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn FixedSizeFile>>;

    /// Opens an existing file. On Linux, first evicts its clean pages from the page cache, so that recovery reads what
    /// is really on disk.
    ///
    /// # Errors
    /// Returns `NotFound` if the file does not exist, or any other file system error.
    fn open(&self, name: &str) -> io::Result<Arc<dyn FixedSizeFile>>;

    /// Like [`Self::open`], but leaves the pages of the file in the page cache.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::open`].
    fn open_cached(&self, name: &str) -> io::Result<Arc<dyn FixedSizeFile>> {
        self.open(name)
    }

    /// Reads a small file into memory. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns `InvalidData` if the file exceeds [`SMALL_FILE_BYTES_MAX`], or any other file system error.
    fn read(&self, name: &str) -> io::Result<Option<Bytes>>;

    /// Like [`Self::read`], but may map a large file, so that its content takes only page cache. An access can then
    /// block, and the file keeps its disk space until the content is dropped. Only [`Self::replace`] may change it.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::read`].
    fn read_mapped(&self, name: &str) -> io::Result<Option<Bytes>> {
        self.read(name)
    }

    /// Atomically replaces the content of a file: writes a temporary file, syncs it, renames it, and syncs the
    /// directory.
    ///
    /// # Errors
    /// Returns an I/O error if any of these steps fails. The file then holds either the old or the new content.
    fn replace(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.replace_with(name, &[content], &IoPriority::high())
    }

    /// Like [`Self::replace`], but takes the content in several chunks. At low priority, the write pauses periodically
    /// to leave the disk to other writers.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::replace`].
    fn replace_with(&self, name: &str, chunks: &[&[u8]], priority: &IoPriority) -> io::Result<()>;

    /// Sets aside `bytes` bytes of disk space, in place of any earlier reserve. On a full disk, [`Self::replace`] and
    /// writes to existing files can use that space, and [`Self::create`] cannot.
    ///
    /// # Errors
    /// Returns `StorageFull` if the disk lacks the space, or any other file system error. The earlier reserve stays.
    fn reserve(&self, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    /// Returns whether the file system may need new blocks to overwrite a file, so that a preallocation reserves
    /// nothing.
    fn may_copy_on_write(&self) -> bool {
        false
    }

    /// Returns whether a write to an existing file has used the reserve since [`Self::reserve`] last succeeded.
    fn has_overwrite_used_reserve(&self) -> bool {
        false
    }

    /// Returns the size in bytes of the disk's atomic write unit, as reported by the device. It is a power of two from
    /// [`SECTOR_BYTES_MIN`] to [`SECTOR_BYTES_MAX`].
    fn sector_bytes(&self) -> u32 {
        SECTOR_BYTES_MIN
    }

    /// Atomically renames a file and syncs the directory. An existing file with the new name is replaced. Open handles
    /// to both files stay readable.
    ///
    /// # Errors
    /// Returns `NotFound` if `from` does not exist, or any other file system error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Deletes a file and syncs the directory. Open handles to the file stay readable.
    ///
    /// # Errors
    /// Returns `NotFound` if the file does not exist, or any other file system error.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// An open file of fixed length.
pub trait FixedSizeFile: Send + Sync + Debug {
    /// Returns the name of the file in its directory.
    fn name(&self) -> &str;

    /// Returns the length of the file in bytes.
    fn bytes(&self) -> u64;

    /// Returns the disk space of the file in bytes: its length, without what was [released](Self::release_from).
    fn allocated_bytes(&self) -> u64 {
        self.bytes()
    }

    /// Returns the disk space from `position` to the end of the file to the file system, if it supports holes. That
    /// range then reads as zeros, and must not be written again. `position` must be a multiple of the page size.
    fn release_from(&self, _position: u64) {}

    /// Writes the chunks contiguously, starting at `position`.
    ///
    /// # Errors
    /// Returns `InvalidInput` if the chunks extend past the end of the file, or any other file system error. After an
    /// error, any part of the chunks may have been written.
    fn write_at(&self, position: u64, chunks: &[Bytes]) -> io::Result<()>;

    /// Like [`Self::write_at`], but the caller guarantees that only zeros follow the chunks. The disk may rewrite some
    /// of those zeros, so that it writes whole pages and avoids a read-modify-write.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::write_at`].
    fn append_at(&self, position: u64, chunks: &[Bytes]) -> io::Result<()> {
        self.write_at(position, chunks)
    }

    /// Writes zeros to a byte range that already reads as zeros. After the next sync, a sync of data in that range need
    /// not update file system metadata. This is only an optimisation: it does nothing on a file system that would not
    /// benefit, and a full disk ends it without an error.
    ///
    /// # Errors
    /// Fails in the other cases of [`Self::write_at`].
    fn zero_fill(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// Blocks until all earlier writes are durable (`fdatasync`).
    ///
    /// # Errors
    /// Returns an I/O error if the sync fails. It is then unknown which writes are durable, and the caller must never
    /// retry.
    fn sync(&self) -> io::Result<()>;

    /// Reads `bytes` bytes at `position`, without copying if possible. The range must never be written again.
    ///
    /// # Errors
    /// Returns `InvalidInput` if the range extends past the end of the file, or any other file system error.
    fn read(&self, position: u64, bytes: usize) -> io::Result<Bytes>;

    /// Hints that this range will not be read soon, so the kernel can evict its pages. A later read returns the same
    /// bytes, possibly from disk. `position` must be a multiple of the page size.
    fn evict(&self, _position: u64, _bytes: u64) {}

    /// Hints that this range will be read soon, so the kernel can prefetch it. Does not wait for the data, but may wait
    /// for room in the disk's queue.
    fn prefetch(&self, _position: u64, _bytes: u64) {}

    /// Blocks until this range is in the page cache, and reads no other page from the disk. Ignores any part past the
    /// end of the file.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::fault_in`].
    fn load(&self, _position: u64, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    /// Loads this range as a page fault would, so that the bytes from [`Self::read`] can be accessed without one.
    ///
    /// # Errors
    /// Returns the error of an unreadable sector, for which a page fault would raise `SIGBUS`.
    fn fault_in(&self, _position: u64, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    /// Returns how many bytes at the start of this range can be read without blocking on the disk. Causes no I/O.
    fn resident_bytes(&self, _position: u64, bytes: u64) -> u64 {
        bytes
    }

    /// Returns whether this whole range can be read without blocking on the disk. Causes no I/O.
    fn is_in_memory(&self, position: u64, bytes: u64) -> bool {
        self.resident_bytes(position, bytes) == bytes
    }

    /// Fills `into` with the bytes at `position`, using a read system call. A bad sector then causes an error, whereas
    /// a memory map would raise a signal.
    ///
    /// # Errors
    /// Returns `InvalidInput` if the range extends past the end of the file, or any other file system error.
    fn read_into(&self, position: u64, into: &mut [u8]) -> io::Result<()>;

    /// Like [`Self::read_into`], but bypasses the page cache if the file system supports that.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::read_into`].
    fn read_uncached_into(&self, position: u64, into: &mut [u8]) -> io::Result<()> {
        self.read_into(position, into)
    }
}

/// Checks that a byte range is within a file of `file_bytes` bytes.
#[cfg(any(test, feature = "memory", feature = "mmap"))]
fn check_range(name: &str, file_bytes: u64, position: u64, bytes: u64) -> io::Result<()> {
    match position.checked_add(bytes) {
        Some(end) if end <= file_bytes => Ok(()),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!(
                "{bytes} bytes at offset {position} extend past the end of {name}, which has {file_bytes} bytes"
            ),
        )),
    }
}
