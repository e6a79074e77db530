//! A file without content that holds disk space for checkpoints and other small files.
//!
//! A broker deletes segments only after it has written checkpoints, so it needs space in order to free space. No
//! segment is created unless the reserve has its full size. A small file that does not fit otherwise takes its space.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use rustix::{fs::FallocateFlags, io::Errno};

use super::{OsResource, fs_helpers::RESERVE};

/// The reserve file of a directory.
#[derive(Debug)]
pub(super) struct SpaceReserve {
    path: PathBuf,
    /// The size in bytes that was last reserved. The lock keeps new segments from taking space that is lent out.
    reserved_bytes: Mutex<u64>,
}

impl SpaceReserve {
    /// Adopts the reserve file of a directory, if it has one.
    pub(super) fn new(directory: &Path) -> Self {
        let path = directory.join(RESERVE);
        Self { reserved_bytes: Mutex::new(path.metadata().map_or(0, |file| file.len())), path }
    }

    /// Changes the size of the reserve. After an error, the reserve is as large as before.
    pub(super) fn resize(&self, bytes: u64) -> io::Result<()> {
        let mut reserved = self.lock();
        self.allocate(bytes)?;
        *reserved = bytes;
        Ok(())
    }

    /// Takes back the space that was lent out. Fails if the disk does not have it.
    pub(super) fn refill(&self) -> io::Result<()> {
        match *self.lock() {
            0 => Ok(()),
            bytes => self.allocate(bytes),
        }
    }

    /// Runs `write`. If the disk is full, frees the reserve and runs it again.
    pub(super) fn retry_with_reserve_if_full(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        match write() {
            Err(error) if OsResource::from_error(&error) == Some(OsResource::Disk) => {}
            result => return result,
        }

        let reserved = self.lock();
        self.allocate(0)?;
        let result = write();
        // Other programs must not take what is left. The rest comes back when files are deleted.
        let mut halves = std::iter::successors(Some(*reserved), |bytes| (*bytes > 0).then_some(bytes / 2));
        let _refilled = halves.any(|bytes| self.allocate(bytes).is_ok());
        result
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
    match rustix::fs::fallocate(file, FallocateFlags::empty(), length, bytes) {
        Err(Errno::OPNOTSUPP | Errno::INTR) => {
            file.set_len(length)?;
            io::copy(&mut io::repeat(0).take(bytes), &mut file)?;
            file.sync_all()
        }
        result => Ok(result?),
    }
}
