//! A file without content that holds disk space for checkpoints and other small files.
//!
//! A broker deletes segments only after it has written checkpoints, so it needs space in order to free space. No
//! segment is created unless the reserve has its full size. A small file that does not fit otherwise takes its space.
//!
//! So does a write to a preallocated file that needs new blocks: on Btrfs and ZFS, and on XFS after a reflink copy.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use rustix::io::Errno;

use super::{OsResource, fs_helpers::RESERVE};
use crate::platform;

/// The reserve file of a directory.
#[derive(Debug)]
pub(super) struct SpaceReserve {
    path: PathBuf,
    /// The size in bytes that was last reserved. The lock keeps new segments from taking space that is lent out.
    reserved_bytes: Mutex<u64>,
    /// Whether the file may be smaller than `reserved_bytes`. It changes only under that lock.
    is_lent: AtomicBool,
    /// Whether an overwrite has found the disk full since the last successful resize.
    is_used_by_overwrite: AtomicBool,
}

impl SpaceReserve {
    /// Adopts the reserve file of a directory, if it has one.
    pub(super) fn new(directory: &Path) -> Self {
        let path = directory.join(RESERVE);
        Self {
            reserved_bytes: Mutex::new(path.metadata().map_or(0, |file| file.len())),
            is_lent: AtomicBool::new(false),
            is_used_by_overwrite: AtomicBool::new(false),
            path,
        }
    }

    /// Changes the size of the reserve. After an error, the reserve is as large as before.
    pub(super) fn resize(&self, bytes: u64) -> io::Result<()> {
        let mut reserved = self.lock();
        self.allocate(bytes)?;
        *reserved = bytes;
        self.is_used_by_overwrite.store(false, SeqCst);
        Ok(())
    }

    /// Takes back the space that was lent out. Fails if the disk does not have it.
    pub(super) fn refill(&self) -> io::Result<()> {
        // A thread with the lowest priority holds the lock during a resize. If a preallocation waited for it on a busy
        // machine, the log would use up its spare segments before it learned that the disk is full.
        if self.is_lent.load(SeqCst) {
            let reserved = self.lock();
            self.allocate(*reserved)?;
            self.is_lent.store(false, SeqCst);
        }
        Ok(())
    }

    /// Runs `write`. If the disk is full, frees the reserve and runs it again.
    pub(super) fn retry_with_reserve_if_full(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        match write() {
            Err(error) if OsResource::from_error(&error) == Some(OsResource::Disk) => {}
            result => return result,
        }

        let reserved = self.lock();
        self.is_lent.store(true, SeqCst);
        self.allocate(0)?;
        let result = write();
        // Other programs must not take what is left. The rest comes back when files are deleted.
        let mut halves = std::iter::successors(Some(*reserved), |bytes| (*bytes > 0).then_some(bytes / 2));
        let _refilled = halves.any(|bytes| self.allocate(bytes).is_ok());
        result
    }

    /// Like [`Self::retry_with_reserve_if_full`], for a write to a preallocated file.
    pub(super) fn overwrite(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        self.retry_with_reserve_if_full(|| {
            write().inspect_err(|_| self.is_used_by_overwrite.store(true, SeqCst))
        })
    }

    pub(super) fn is_used_by_overwrite(&self) -> bool {
        self.is_used_by_overwrite.load(SeqCst)
    }

    fn lock(&self) -> MutexGuard<'_, u64> {
        self.reserved_bytes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let file = OpenOptions::new().create(true).append(true).open(&self.path)?;
        let before = file.metadata()?.len();
        if bytes < before {
            file.set_len(bytes)?;
            // A journaling file system reuses the blocks only after it has committed the truncation.
            file.sync_all()?;
        } else if bytes > before
            && let Err(error) = grow_file(&file, before, bytes - before)
        {
            file.set_len(before)?;
            return Err(error);
        }
        Ok(())
    }
}

/// Allocates `bytes` more bytes for a file of `length` bytes.
fn grow_file(mut file: &File, length: u64, bytes: u64) -> io::Result<()> {
    match platform::preallocate(file, length, bytes) {
        Err(Errno::OPNOTSUPP | Errno::INTR) => {
            file.set_len(length)?;
            io::copy(&mut io::repeat(0).take(bytes), &mut file)?;
            file.sync_all()
        }
        result => Ok(result?),
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread, time::Duration};

    use super::*;

    #[test]
    fn preallocation_does_not_wait_for_a_resize() {
        let directory = tempfile::tempdir().unwrap();
        let reserve = SpaceReserve::new(directory.path());
        let (sender, refilled) = mpsc::channel();
        thread::scope(|scope| {
            let _resizing = reserve.lock();
            scope.spawn(|| sender.send(reserve.refill()));
            refilled.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
        });
    }
}
