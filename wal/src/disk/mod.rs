//! The disk as the log sees it: one directory, and files of fixed length.
//!
//! There are three implementations. `mmap` is a directory on a real machine. `read_only` is the same
//! directory for a caller who only inspects it. `memory` is for tests and for the simulator, which can crash
//! it at any moment. The code above this file is the same for all three.

#[cfg(feature = "mmap")]
mod directory;
#[cfg(feature = "mmap")]
pub mod headroom;
#[cfg(any(test, feature = "memory"))]
pub mod memory;
#[cfg(feature = "mmap")]
pub mod mmap;
pub mod prefixed;
#[cfg(feature = "mmap")]
pub mod read_only;
#[cfg(feature = "mmap")]
mod sector;

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::Haste;

/// Every disk writes a sector of this size whole or not at all. Bytes.
pub const SECTOR_BYTES_MIN: u32 = 512;
/// The largest sector that a log can begin its blocks on. Bytes.
pub const SECTOR_BYTES_MAX: u32 = 64 << 10;
/// Size of a page of the page cache, which the kernel writes at once. Bytes.
#[cfg(any(test, feature = "memory", feature = "mmap"))]
const PAGE_BYTES: usize = 4096;
/// Largest file that [`Disk::read`] brings into memory. Bytes.
pub const SMALL_FILE_BYTES_MAX: u64 = 512 << 20;

/// Error numbers of Linux that [`io::ErrorKind`] has no name for: too many open files in this process
/// (`EMFILE`), and on the whole machine.
const EMFILE: i32 = 24;
const ENFILE: i32 = 23;

/// A resource that may run out when the log makes another file. It can become available again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Space on the disk.
    Disk,
    /// Open files.
    Files,
    /// Mapped memory.
    Memory,
}

impl Resource {
    /// The resource that ran out, if this error says so.
    #[must_use]
    pub fn lacked_by(error: &io::Error) -> Option<Self> {
        match (error.kind(), error.raw_os_error()) {
            (io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded, _) => Some(Self::Disk),
            (io::ErrorKind::OutOfMemory, _) => Some(Self::Memory),
            (_, Some(EMFILE | ENFILE)) => Some(Self::Files),
            _ => None,
        }
    }
}

/// One directory. Only one process uses it at a time.
pub trait Disk: Send + Sync + Debug {
    /// The names of all files in ascending order, without the disk's own files (lock, temporary files). The
    /// disk syncs the directory first. So after any later crash, the listed files are still there, and no
    /// others appear.
    ///
    /// # Errors
    /// Whatever the directory answers.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Makes a file of `bytes` zeros, and syncs the file and the directory. The zeros are written, so that later syncs
    /// are fast. Without haste, the disk may pause between writes. If haste begins meanwhile, it may only reserve the
    /// rest. A crash in the middle may leave a shorter file of zeros; an error leaves no file.
    ///
    /// # Errors
    /// `AlreadyExists`; an error for a lacking [`Resource`], which may pass; or any other error of the file
    /// system.
    fn create(&self, name: &str, bytes: u64, haste: &Haste) -> io::Result<Arc<dyn Region>>;

    /// Opens an existing file. First drops its clean pages from the page cache, so that recovery reads what
    /// is really on the disk.
    ///
    /// # Errors
    /// `NotFound`, or whatever the file system answers.
    fn open(&self, name: &str) -> io::Result<Arc<dyn Region>>;

    /// Like [`Self::open`], but leaves the pages of the file in the page cache.
    ///
    /// # Errors
    /// Those of [`Self::open`].
    fn open_cached(&self, name: &str) -> io::Result<Arc<dyn Region>> {
        self.open(name)
    }

    /// The content of a small file, `None` if it does not exist.
    ///
    /// # Errors
    /// `InvalidData` above [`SMALL_FILE_BYTES_MAX`], or whatever the file system answers.
    fn read(&self, name: &str) -> io::Result<Option<Bytes>>;

    /// Replaces the whole content of a file, or nothing of it: writes a temporary file, syncs it, renames it,
    /// and syncs the directory.
    ///
    /// # Errors
    /// Whatever the file system answers. The file then holds the old or the new content.
    fn replace(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.replace_with(name, &[content], &Haste::at_once())
    }

    /// The same, with a content in several pieces. Without haste, the disk is left to others between two parts of it.
    ///
    /// # Errors
    /// As above.
    fn replace_with(&self, name: &str, pieces: &[&[u8]], haste: &Haste) -> io::Result<()>;

    /// The size of a sector, which the disk writes whole or not at all, as far as the disk reports it. Bytes,
    /// a power of two from [`SECTOR_BYTES_MIN`] to [`SECTOR_BYTES_MAX`].
    fn sector_bytes(&self) -> u32 {
        SECTOR_BYTES_MIN
    }

    /// Gives a file another name, and syncs the directory. A file that had the new name is gone. After a crash, the
    /// file has either the old name or the new one. Regions of both files that are open stay readable.
    ///
    /// # Errors
    /// `NotFound`, or whatever the file system answers.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file and syncs the directory. Regions of the file that are open stay readable.
    ///
    /// # Errors
    /// `NotFound`, or whatever the file system answers.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// One file, whose length never changes.
pub trait Region: Send + Sync + Debug {
    /// Its name in the directory.
    fn name(&self) -> &str;

    /// Its length in bytes.
    fn bytes(&self) -> u64;

    /// Writes the chunks one after another, beginning at `position`.
    ///
    /// # Errors
    /// `InvalidInput` if the chunks reach beyond the end of the file, or any error of the file system. After
    /// an error, any part of the chunks may have been written.
    fn write_at(&self, position: u64, chunks: &[Bytes]) -> io::Result<()>;

    /// Like [`Self::write_at`], for a caller who knows that only zeros follow the chunks. The disk may write
    /// some of those zeros again. It can then write whole pages and need not read them first.
    ///
    /// # Errors
    /// Those of [`Self::write_at`].
    fn append_at(&self, position: u64, chunks: &[Bytes]) -> io::Result<()> {
        self.write_at(position, chunks)
    }

    /// Returns once everything written before is on the disk.
    ///
    /// # Errors
    /// Any error of the file system. Nobody knows then which of the written bytes are on the disk. Never
    /// retry.
    fn sync(&self) -> io::Result<()>;

    /// `bytes` bytes from `position` on, without a copy if the disk can do that. Nobody may write to this
    /// range any more.
    ///
    /// # Errors
    /// `InvalidInput` if the range reaches beyond the end, or whatever the file system answers.
    fn read(&self, position: u64, bytes: usize) -> io::Result<Bytes>;

    /// A hint that nobody is expected to read this range soon, so the kernel can reuse its pages. A later
    /// read returns the same bytes, perhaps from the disk. `position` is a multiple of the page size.
    fn forget(&self, _position: u64, _bytes: u64) {}

    /// A hint that somebody is about to read this range. Does not wait for the disk.
    fn expect(&self, _position: u64, _bytes: u64) {}

    /// Whether this range can be read without waiting for the disk. Checks only a few pages of it.
    fn is_in_memory(&self, _position: u64, _bytes: u64) -> bool {
        true
    }

    /// Fills `into` with the bytes from `position` on, through a read call. A bad sector then causes an
    /// error, where a memory map would cause a signal.
    ///
    /// # Errors
    /// `InvalidInput` if the range reaches beyond the end, or whatever the file system answers.
    fn scan(&self, position: u64, into: &mut [u8]) -> io::Result<()>;
}

/// Checks that a range lies inside a file of this length.
#[cfg(any(test, feature = "memory", feature = "mmap"))]
fn check_range(name: &str, file_bytes: u64, position: u64, bytes: u64) -> io::Result<()> {
    match position.checked_add(bytes) {
        Some(end) if end <= file_bytes => Ok(()),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!(
                "{bytes} bytes at {position} reach beyond the end of {name}, which has {file_bytes} bytes"
            ),
        )),
    }
}
