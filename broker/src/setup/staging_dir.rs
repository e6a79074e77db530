//! Crash-safe creation of a cluster directory.
//!
//! ```text
//!   empty ──► cluster.unfinished ──► all files of the cluster ──► no cluster.unfinished: complete
//! ```
//!
//! The creating process can be killed at any moment. So a marker file is written first and deleted last. While the
//! marker exists:
//!
//! - no broker serves from a data directory next to it: [`check_cluster_complete`];
//! - a new attempt to create a cluster there first deletes the contents. No client can have written to that cluster.
//!
//! A user may copy a data directory elsewhere, without the marker. So each data directory gets its identity last: see
//! `data_dir.rs`.

use std::{
    fs::{self, DirEntry, File, TryLockError},
    io::{self, Write as _},
    path::{self, Path, PathBuf},
};

use super::{
    SetupError,
    config_templates::{CLIENT, CONTEXT},
    data_dir::check_no_restore_pending,
};

/// The marker file that exists while a cluster is being created.
const MARKER_FILE: &str = "cluster.unfinished";
/// A directory that every new ext file system has. It is ignored when checking whether a directory is empty.
const LOST_AND_FOUND: &str = "lost+found";

/// Whether a new cluster starts empty or with restored data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InitialClusterData {
    /// The cluster starts without data.
    Empty,
    /// The cluster starts with the data of another cluster.
    Restored,
}

impl InitialClusterData {
    /// Returns the contents of the marker file.
    fn marker_file_contents(self) -> &'static str {
        match self {
            Self::Empty => "A new cluster is not finished. Run the command that makes it again.\n",
            Self::Restored => "A restored cluster is not finished. Run the command that restores it again.\n",
        }
    }
}

/// A directory that one process has locked to create a cluster in it.
#[derive(Debug)]
pub(super) struct StagingDir {
    path: PathBuf,
    /// Whether this process created the directory.
    created_by_this_process: bool,
    /// The open directory, which holds the file lock.
    _lock: File,
}

impl StagingDir {
    /// Locks the directory, creating it if necessary. Deletes the leftovers of an interrupted attempt.
    ///
    /// # Errors
    /// Fails if the directory contains something else, is locked by another process, or cannot be written.
    pub(super) fn create_and_lock(path: &Path, initial_data: InitialClusterData) -> Result<Self, SetupError> {
        let write_error = |source| SetupError::Write { path: path.to_path_buf(), source };
        let created_by_this_process = !path.exists();
        fs::create_dir_all(path).map_err(write_error)?;
        let lock = File::open(path).map_err(write_error)?;
        // Some network file systems cannot lock directories. A concurrent process goes undetected there.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(SetupError::Busy { dir: path.to_path_buf() });
        }

        if read_staging_marker(path).is_some() {
            remove_unfinished_cluster(path)?;
        } else if !is_empty(path)? {
            return Err(SetupError::NotEmpty { dir: path.to_path_buf() });
        }

        let staging = Self { path: path.to_path_buf(), created_by_this_process, _lock: lock };
        match staging.write_unfinished_marker(initial_data) {
            Ok(()) => Ok(staging),
            Err(source) => {
                staging.delete_partial_cluster();
                Err(write_error(source))
            }
        }
    }

    fn write_unfinished_marker(&self, initial_data: InitialClusterData) -> io::Result<()> {
        let mut mark = File::create(self.path.join(MARKER_FILE))?;
        mark.write_all(initial_data.marker_file_contents().as_bytes())?;
        mark.sync_all()?;
        self.sync()
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    /// Marks the cluster as complete, so that brokers may use it.
    ///
    /// # Errors
    /// Fails if the marker cannot be deleted. The cluster then stays unfinished.
    pub(super) fn mark_complete(self) -> Result<(), SetupError> {
        let finished = self.sync().and_then(|()| fs::remove_file(self.path.join(MARKER_FILE)));
        finished.and_then(|()| self.sync()).map_err(|source| SetupError::Write { path: self.path, source })
    }

    /// Deletes the partial cluster. If that fails, the marker file stays, so no broker uses the cluster.
    pub(super) fn delete_partial_cluster(self) {
        if remove_unfinished_cluster(&self.path).is_ok() && self.created_by_this_process {
            let _left = fs::remove_dir(&self.path);
        }
    }
}

/// Returns whether the unfinished cluster in this directory was to start empty or with restored data, or `None` if
/// there is no unfinished cluster.
pub(super) fn read_staging_marker(dir: &Path) -> Option<InitialClusterData> {
    let text = fs::read(dir.join(MARKER_FILE)).ok()?;
    Some(if text == InitialClusterData::Restored.marker_file_contents().as_bytes() {
        InitialClusterData::Restored
    } else {
        InitialClusterData::Empty
    })
}

/// Returns whether an interrupted command has left a partial cluster in this directory. Creating a cluster there
/// deletes it.
#[must_use]
pub fn has_unfinished_cluster(dir: &Path) -> bool {
    read_staging_marker(dir).is_some()
}

/// Checks that the cluster to which this data directory belongs was created completely.
///
/// # Errors
/// Returns [`SetupError::Unfinished`] if the cluster is still being created, or its creation was interrupted, and
/// [`SetupError::RestorePending`] if the directory waits for a restore.
pub fn check_cluster_complete(data: &Path) -> Result<(), SetupError> {
    let data =
        path::absolute(data).map_err(|source| SetupError::Read { path: data.to_path_buf(), source })?;
    match data.parent().filter(|dir| read_staging_marker(dir).is_some()) {
        Some(dir) => Err(SetupError::Unfinished { dir: dir.to_path_buf() }),
        None => check_no_restore_pending(&data),
    }
}

/// Returns whether the directory is empty. A missing directory counts as empty.
pub(super) fn is_empty(dir: &Path) -> Result<bool, SetupError> {
    Ok(list_dir_entries(dir)?.is_empty())
}

fn list_dir_entries(dir: &Path) -> Result<Vec<DirEntry>, SetupError> {
    let read = |source| SetupError::Read { path: dir.to_path_buf(), source };
    let listed = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.map_err(read)?,
    };
    let mut entries = listed.collect::<Result<Vec<_>, _>>().map_err(read)?;
    entries.retain(|entry| entry.file_name() != LOST_AND_FOUND);
    Ok(entries)
}

/// Deletes an unfinished cluster, the marker last. Deletes nothing if the directory also contains unrelated files.
fn remove_unfinished_cluster(dir: &Path) -> Result<(), SetupError> {
    let mut parts = list_dir_entries(dir)?;
    if let Some(foreign) = parts.iter().find(|entry| !is_cluster_file(&entry.file_name().to_string_lossy())) {
        return Err(SetupError::UnrelatedFile { path: foreign.path() });
    }

    parts.sort_by_key(|entry| entry.file_name() == MARKER_FILE);
    for part in parts {
        let path = part.path();
        let removed = match part.file_type() {
            Ok(kind) if kind.is_dir() => fs::remove_dir_all(&path),
            _ => fs::remove_file(&path),
        };
        removed.map_err(|source| SetupError::Write { path, source })?;
    }
    Ok(())
}

/// Returns whether cluster creation writes a file or directory with this name.
fn is_cluster_file(name: &str) -> bool {
    let stem = name.split_once('.').map_or(name, |(stem, _)| stem);
    let is_broker = stem.strip_prefix("broker-").is_some_and(|id| id.parse::<u64>().is_ok());
    is_broker || name == MARKER_FILE || name == CONTEXT || ["ca-peers", "ca-clients", CLIENT].contains(&stem)
}

#[cfg(test)]
mod tests {
    use sequor_transport::address::Address;

    use super::*;
    use crate::setup::ClusterDir;

    fn addresses() -> [Address; 2] {
        ["127.0.0.1:7400", "127.0.0.1:7401"].map(|address| address.parse().unwrap())
    }

    #[test]
    fn interrupted_creation_cannot_serve_and_can_be_redone() {
        let dir = tempfile::tempdir().unwrap();
        let first = ClusterDir::create(dir.path(), &addresses()).unwrap();
        let data = dir.path().join("broker-2");
        check_cluster_complete(&data).unwrap();

        fs::write(dir.path().join(MARKER_FILE), InitialClusterData::Empty.marker_file_contents()).unwrap();
        assert!(matches!(check_cluster_complete(&data), Err(SetupError::Unfinished { .. })));
        assert_eq!(
            ClusterDir::open_if_exists(dir.path()).unwrap(),
            None,
            "an unfinished empty cluster counts as absent"
        );
        fs::write(dir.path().join(MARKER_FILE), InitialClusterData::Restored.marker_file_contents()).unwrap();
        let rejected = ClusterDir::open_if_exists(dir.path()).unwrap_err();
        assert!(
            matches!(rejected, SetupError::Unfinished { .. }),
            "an unfinished restore must not count as an empty directory: {rejected}"
        );

        let again = ClusterDir::create(dir.path(), &addresses()[..1]).unwrap();
        assert_ne!(again.cluster_id(), first.cluster_id());
        assert!(!data.exists(), "nothing is left of the first one");
        assert_eq!(ClusterDir::open_if_exists(dir.path()).unwrap(), Some(again));
    }

    #[test]
    fn unrelated_files_next_to_an_unfinished_cluster_are_not_deleted() {
        let dir = tempfile::tempdir().unwrap();
        ClusterDir::create(dir.path(), &addresses()).unwrap();
        fs::write(dir.path().join(MARKER_FILE), "").unwrap();
        fs::write(dir.path().join("notes"), "x").unwrap();
        let rejected = ClusterDir::create(dir.path(), &addresses()).unwrap_err();
        assert!(
            matches!(&rejected, SetupError::UnrelatedFile { path } if path.ends_with("notes")),
            "{rejected}"
        );
        assert!(dir.path().join("broker-1").exists(), "nothing was removed");
    }

    #[test]
    fn concurrent_creation_in_the_same_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let staging = StagingDir::create_and_lock(dir.path(), InitialClusterData::Empty).unwrap();
        let rejected = ClusterDir::create(dir.path(), &addresses()).unwrap_err();
        assert!(matches!(rejected, SetupError::Busy { .. }), "{rejected}");
        staging.delete_partial_cluster();
        ClusterDir::create(dir.path(), &addresses()).unwrap();
    }
}
