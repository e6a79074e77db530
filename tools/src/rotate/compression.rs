//! Crash-safe compression of a rotated file.
//!
//! ```text
//!   shop.log-20261219 ── gzip ──► .shop.log-20261219.gz.Xa3kQz ── sync, rename ──► shop.log-20261219.gz
//! ```
//!
//! The original file is removed only after the rename. Each run writes to its own temporary file, and `gzip` itself
//! renames nothing. So if a run is killed or suspended at any point, either the original or the compressed file has all
//! lines.

use std::{
    ffi::OsString,
    fs::{self, File, FileTimes, Metadata, OpenOptions},
    io,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, OpenOptionsExt as _, fchown},
    },
    path::{Path, PathBuf},
};

use rustix::fs::OFlags;
use tempfile::NamedTempFile;

use super::file_operations::{gz_path, sync_parent_dir};

/// A compression in progress. Dropping it leaves the original file unchanged.
#[derive(Debug)]
pub(super) struct PendingCompression {
    original_path: PathBuf,
    original_metadata: Metadata,
    temp_file: NamedTempFile,
}

impl PendingCompression {
    /// Starts compressing `old`, and also returns the input and the output for `gzip`. Removes temporary files left by
    /// earlier runs.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(super) fn start(old: &Path) -> io::Result<(Self, [File; 2])> {
        // Do not follow a symlink or block on a FIFO: a user with write access to the directory could have planted one.
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        let from = OpenOptions::new().read(true).custom_flags(flags).open(old)?;
        let before = from.metadata()?;
        if !before.is_file() {
            return Err(io::Error::other("not a regular file"));
        }

        let directory = old.parent().unwrap_or(Path::new("."));
        let mut prefix = OsString::from(".");
        prefix.extend([gz_path(old).file_name().unwrap_or_default(), ".".as_ref()]);

        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_name().as_bytes().starts_with(prefix.as_bytes()) {
                remove_if_exists(&entry.path())?;
            }
        }

        let new = tempfile::Builder::new().prefix(&prefix).tempfile_in(directory)?;
        let to = new.as_file().try_clone()?;
        Ok((Self { original_path: old.to_owned(), original_metadata: before, temp_file: new }, [from, to]))
    }

    /// Replaces the original file with the output of `gzip`, preserving its owner, permissions and modification time.
    /// Returns false, and keeps the original, if it was modified in the meantime.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(super) fn replace_original(self) -> io::Result<bool> {
        let Self { original_path: old, original_metadata: before, temp_file: new } = self;
        let state = |it: &Metadata| (it.ino(), it.len(), it.modified().ok());
        let file = new.as_file();
        let created = new.as_file().metadata()?;
        if (before.uid(), before.gid()) != (created.uid(), created.gid()) {
            // Only root can change the owner. Other users can at least preserve the group.
            let _best_effort = fchown(file, Some(before.uid()), Some(before.gid()))
                .or_else(|_| fchown(file, None, Some(before.gid())));
        }

        file.set_permissions(before.permissions())?;
        file.set_times(FileTimes::new().set_modified(before.modified()?))?;
        file.sync_all()?;
        if state(&fs::symlink_metadata(&old)?) != state(&before) {
            return Ok(false);
        }

        new.persist(gz_path(&old))?;
        sync_parent_dir(&old)?;
        remove_if_exists(&old).map(|()| true)
    }
}

/// Removes a file, ignoring the error if it is already gone.
fn remove_if_exists(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use std::{fs::Permissions, io::Write as _, os::unix::fs::PermissionsExt as _, time::SystemTime};

    use super::*;

    /// Starts a compression, with a plain copy in place of `gzip`.
    fn start_fake_compression(old: &Path) -> PendingCompression {
        let (compression, [mut from, mut to]) = PendingCompression::start(old).unwrap();
        io::copy(&mut from, &mut to).unwrap();
        compression
    }

    #[test]
    fn suspended_run_that_resumes_after_the_next_one_loses_no_data() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("shop.log-20261219");
        fs::write(&old, "lines").unwrap();
        fs::set_permissions(&old, Permissions::from_mode(0o640)).unwrap();
        File::open(&old).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let frozen = start_fake_compression(&old);
        let killed = start_fake_compression(&old);
        std::mem::forget(killed);
        frozen.replace_original().unwrap_err();
        assert_eq!(fs::read(&old).unwrap(), b"lines");

        assert!(start_fake_compression(&old).replace_original().unwrap());
        let left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert_eq!(left, [gz_path(&old)]);
        let created = fs::metadata(gz_path(&old)).unwrap();
        assert_eq!((created.len(), created.mode() & 0o777, created.mtime()), (5, 0o640, 0));
    }

    #[test]
    fn file_modified_during_compression_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("shop.log-20261219");
        fs::write(&old, "lines").unwrap();
        let compression = start_fake_compression(&old);
        OpenOptions::new().append(true).open(&old).unwrap().write_all(b", and more").unwrap();
        assert!(!compression.replace_original().unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
