//! A read-only [`Disk`] on a real file system. It never creates, modifies or syncs a file.
//!
//! A reader must not see a log while a broker writes it, so this disk takes a shared lock, which admits other readers
//! but no broker. A directory without the file `LOCK`, such as a copy, was never opened by a broker. It is read without
//! a lock, because creating the file would modify the directory.
//!
//! Files are read, not mapped, so a bad sector causes an error that names the file instead of a signal. No file stays
//! open, because a log may have more segments than the process's limit on open files.

use std::{
    fs::{File, TryLockError},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    Disk, FixedSizeFile, check_range,
    fs_helpers::{self, LOCK, OpenDirError},
};
use crate::{IoPriority, platform};

/// A directory on a real file system, opened read-only.
#[derive(Debug)]
pub struct ReadOnlyDisk {
    directory: Arc<Directory>,
}

#[derive(Debug)]
struct Directory {
    path: PathBuf,
    /// A shared lock, held as long as this disk or any of its files is open.
    _lock: Option<File>,
}

#[derive(Debug)]
struct ReadOnlyRegion {
    name: String,
    size_bytes: u64,
    directory: Arc<Directory>,
}

impl ReadOnlyDisk {
    /// Opens an existing directory that no broker is using. No broker can open it until this disk and all its open
    /// files are dropped.
    ///
    /// # Errors
    /// Returns [`OpenDirError::NotFound`] if the directory does not exist, [`OpenDirError::InUse`] if a broker has
    /// locked it, and [`OpenDirError::Io`] if the file system fails.
    pub fn open(directory: impl AsRef<Path>) -> Result<Self, OpenDirError> {
        let path = directory.as_ref().to_path_buf();
        let failed = |operation, source| OpenDirError::Io { operation, path: path.clone(), source };
        if !path.is_dir() {
            return Err(OpenDirError::NotFound { path });
        }

        let lock = match File::open(path.join(LOCK)) {
            Ok(lock) => lock,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::new(path, None)),
            Err(source) => return Err(failed("read the lock of", source)),
        };
        match lock.try_lock_shared() {
            Ok(()) => Ok(Self::new(path, Some(lock))),
            Err(TryLockError::WouldBlock) => Err(OpenDirError::InUse { path }),
            Err(TryLockError::Error(source)) => Err(failed("lock", source)),
        }
    }

    fn new(path: PathBuf, lock: Option<File>) -> Self {
        Self { directory: Arc::new(Directory { path, _lock: lock }) }
    }
}

impl Disk for ReadOnlyDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        fs_helpers::list_files(&self.directory.path)
    }

    fn create(&self, name: &str, _bytes: u64) -> io::Result<Arc<dyn FixedSizeFile>> {
        Err(read_only_error(name))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn FixedSizeFile>> {
        let file = File::open(self.directory.path.join(name))?;
        platform::evict(&file, 0, None)?;
        let name = name.to_owned();
        let size_bytes = file.metadata()?.len();
        Ok(Arc::new(ReadOnlyRegion { name, size_bytes, directory: Arc::clone(&self.directory) }))
    }

    fn read(&self, name: &str) -> io::Result<Option<Bytes>> {
        fs_helpers::read_small_file(&self.directory.path.join(name))
    }

    fn replace_with(&self, name: &str, _chunks: &[&[u8]], _priority: &IoPriority) -> io::Result<()> {
        Err(read_only_error(name))
    }

    fn rename(&self, from: &str, _to: &str) -> io::Result<()> {
        Err(read_only_error(from))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        Err(read_only_error(name))
    }
}

impl FixedSizeFile for ReadOnlyRegion {
    fn name(&self) -> &str {
        &self.name
    }

    fn bytes(&self) -> u64 {
        self.size_bytes
    }

    fn write_at(&self, _position: u64, _chunks: &[Bytes]) -> io::Result<()> {
        Err(read_only_error(&self.name))
    }

    fn sync(&self) -> io::Result<()> {
        Err(read_only_error(&self.name))
    }

    fn read(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let mut content = vec![0; bytes];
        self.read_into(position, &mut content)?;
        Ok(content.into())
    }

    fn read_into(&self, position: u64, into: &mut [u8]) -> io::Result<()> {
        check_range(&self.name, self.size_bytes, position, into.len() as u64)?;
        File::open(self.directory.path.join(&self.name))?.read_exact_at(into, position)
    }
}

fn read_only_error(name: &str) -> io::Error {
    let message = format!("cannot modify {name}: the directory is open read-only");
    io::Error::new(io::ErrorKind::ReadOnlyFilesystem, message)
}
