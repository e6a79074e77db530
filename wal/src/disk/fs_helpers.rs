//! Helpers shared by the disks on a real file system: the directory lock, listing files, and reading small files.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use bytes::Bytes;

use super::SMALL_FILE_BYTES_MAX;
use crate::format::checkpoint;

/// The file that a process locks while it has the directory open. The file is empty and is never removed.
pub(super) const LOCK: &str = "LOCK";
/// The file that holds disk space for checkpoints: see `space_reserve.rs`.
pub(super) const RESERVE: &str = "RESERVE";
/// Suffix of a temporary file that will replace another file.
pub(super) const TEMPORARY_SUFFIX: &str = ".new";

/// An error from opening a data directory.
#[derive(Debug, thiserror::Error)]
pub enum OpenDirError {
    /// The directory does not exist.
    #[error(
        "there is no data directory at {path}: check that its disk is mounted. If the disk is lost, replace the \
         broker with `sequor member replace`. For a new cluster, `sequor certs init` creates the directories"
    )]
    NotFound {
        /// Path of the missing directory.
        path: PathBuf,
    },
    /// Another process has the directory open.
    #[error("the data directory {path} is in use by another process: stop that process first")]
    InUse {
        /// Path of the directory that is in use.
        path: PathBuf,
    },
    /// A file system operation failed.
    #[error("could not {operation} the data directory {path}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// Path of the data directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// Returns the names of all files in ascending order, excluding the lock, the reserve and temporary files. Symlinks
/// to files are included, because Kubernetes mounts the files of a secret that way.
pub(super) fn list_files(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        let kind = entry.file_type()?;
        let is_file = kind.is_file() || (kind.is_symlink() && fs::metadata(entry.path())?.is_file());
        if is_file && name != LOCK && name != RESERVE && !name.ends_with(TEMPORARY_SUFFIX) {
            names.push(name.to_owned());
        }
    }

    names.sort_unstable();
    Ok(names)
}

/// Deletes the temporary checkpoint files that a crash has left. No later write would reuse their names.
pub(super) fn remove_temporary_checkpoints(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let is_temporary = |name: &str| name.contains(checkpoint::PREFIX) && name.ends_with(TEMPORARY_SUFFIX);
        if entry.file_name().to_str().is_some_and(is_temporary) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Reads a small file into memory. Returns `None` if it does not exist.
pub(super) fn read_small_file(path: &Path) -> io::Result<Option<Bytes>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut content = Vec::new();
    file.take(SMALL_FILE_BYTES_MAX + 1).read_to_end(&mut content)?;
    if content.len() as u64 > SMALL_FILE_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{} is too large to be read into memory", path.display()),
        ));
    }
    Ok(Some(content.into()))
}
