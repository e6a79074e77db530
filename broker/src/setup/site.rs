//! A directory while a cluster is being made in it.
//!
//! ```text
//!   empty ──► cluster.unfinished ──► all files of the cluster ──► no cluster.unfinished: it is whole
//! ```
//!
//! Whoever makes a cluster can be killed at any moment. So the mark is there before everything else, and goes last. As
//! long as it is there:
//!
//! - no broker serves from a data directory beside it: [`check_finished`];
//! - whoever makes a cluster in the directory first removes what is there. Nobody can have written to it.
//!
//! Somebody may copy a data directory elsewhere, without the mark. So each one gets its identity last: see `data.rs`.

use std::{
    fs::{self, DirEntry, File, TryLockError},
    io::{self, Write as _},
    path::{self, Path, PathBuf},
};

use super::{
    SetupError,
    texts::{CLIENT, CONTEXT},
};

/// The mark.
const MARK: &str = "cluster.unfinished";
/// A directory in every new ext file system. Its owner still considers the disk empty.
const LOST_AND_FOUND: &str = "lost+found";

/// What a cluster begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Begins {
    /// Without data.
    Empty,
    /// With the data of another cluster.
    Restored,
}

impl Begins {
    /// What the mark says.
    fn text(self) -> &'static str {
        match self {
            Self::Empty => "A new cluster is not finished. Run the command that makes it again.\n",
            Self::Restored => "A restored cluster is not finished. Run the command that restores it again.\n",
        }
    }
}

/// A directory that one process has for itself, to make a cluster in it.
#[derive(Debug)]
pub(super) struct Site {
    path: PathBuf,
    /// Whether the directory was not there before.
    is_new: bool,
    /// The directory itself, locked.
    _lock: File,
}

impl Site {
    /// Takes the directory, and makes it if necessary. Removes what an interrupted predecessor has left.
    ///
    /// # Errors
    /// It holds something else, another process makes a cluster in it, or it cannot be written.
    pub(super) fn claim(path: &Path, begins: Begins) -> Result<Self, SetupError> {
        let wrong = |source| SetupError::Write { path: path.to_path_buf(), source };
        let is_new = !path.exists();
        fs::create_dir_all(path).map_err(wrong)?;
        let lock = File::open(path).map_err(wrong)?;
        // Some network file systems lock no directories. There, nobody notices a second process.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(SetupError::Busy { dir: path.to_path_buf() });
        }
        if unfinished(path).is_some() {
            clear(path)?;
        } else if !is_empty(path)? {
            return Err(SetupError::NotEmpty { dir: path.to_path_buf() });
        }
        let site = Self { path: path.to_path_buf(), is_new, _lock: lock };
        match site.mark(begins) {
            Ok(()) => Ok(site),
            Err(source) => {
                site.abandon();
                Err(wrong(source))
            }
        }
    }

    fn mark(&self, begins: Begins) -> io::Result<()> {
        let mut mark = File::create(self.path.join(MARK))?;
        mark.write_all(begins.text().as_bytes())?;
        mark.sync_all()?;
        self.sync()
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    /// The cluster is whole: brokers may use it from now on.
    ///
    /// # Errors
    /// The mark cannot be removed. The cluster is then still unfinished.
    pub(super) fn finish(self) -> Result<(), SetupError> {
        let finished = self.sync().and_then(|()| fs::remove_file(self.path.join(MARK)));
        finished.and_then(|()| self.sync()).map_err(|source| SetupError::Write { path: self.path, source })
    }

    /// Removes what was made. What cannot be removed does no harm, because the mark then stays.
    pub(super) fn abandon(self) {
        if clear(&self.path).is_ok() && self.is_new {
            let _left = fs::remove_dir(&self.path);
        }
    }
}

/// What the unfinished cluster in this directory was to begin with. None if there is no unfinished cluster.
pub(super) fn unfinished(dir: &Path) -> Option<Begins> {
    let text = fs::read(dir.join(MARK)).ok()?;
    Some(if text == Begins::Restored.text().as_bytes() { Begins::Restored } else { Begins::Empty })
}

/// Whether an interrupted command has left a part of a cluster in this directory. Who makes a cluster there removes it.
#[must_use]
pub fn remains_of_another(dir: &Path) -> bool {
    unfinished(dir).is_some()
}

/// Checks that the cluster is finished to which this data directory belongs.
///
/// # Errors
/// [`SetupError::Unfinished`].
pub fn check_finished(data: &Path) -> Result<(), SetupError> {
    let data =
        path::absolute(data).map_err(|source| SetupError::Read { path: data.to_path_buf(), source })?;
    match data.parent().filter(|dir| unfinished(dir).is_some()) {
        Some(dir) => Err(SetupError::Unfinished { dir: dir.to_path_buf() }),
        None => Ok(()),
    }
}

/// Whether the directory is empty. A missing directory counts as empty.
pub(super) fn is_empty(dir: &Path) -> Result<bool, SetupError> {
    Ok(entries(dir)?.is_empty())
}

fn entries(dir: &Path) -> Result<Vec<DirEntry>, SetupError> {
    let read = |source| SetupError::Read { path: dir.to_path_buf(), source };
    let listed = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.map_err(read)?,
    };
    let mut entries = listed.collect::<Result<Vec<_>, _>>().map_err(read)?;
    entries.retain(|entry| entry.file_name() != LOST_AND_FOUND);
    Ok(entries)
}

/// Removes an unfinished cluster, its mark last. Removes nothing if something else is there, too.
fn clear(dir: &Path) -> Result<(), SetupError> {
    let mut parts = entries(dir)?;
    if let Some(foreign) = parts.iter().find(|entry| !is_part(&entry.file_name().to_string_lossy())) {
        return Err(SetupError::Foreign { path: foreign.path() });
    }
    parts.sort_by_key(|entry| entry.file_name() == MARK);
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

/// Whether a new cluster has a file or directory of this name.
fn is_part(name: &str) -> bool {
    let stem = name.split_once('.').map_or(name, |(stem, _)| stem);
    let is_broker = stem.strip_prefix("broker-").is_some_and(|id| id.parse::<u64>().is_ok());
    is_broker || name == MARK || name == CONTEXT || ["ca-peers", "ca-clients", CLIENT].contains(&stem)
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
    fn who_is_interrupted_at_the_last_step_leaves_nothing_that_serves_and_can_begin_again() {
        let dir = tempfile::tempdir().unwrap();
        let first = ClusterDir::create(dir.path(), &addresses()).unwrap();
        let data = dir.path().join("broker-2");
        check_finished(&data).unwrap();

        fs::write(dir.path().join(MARK), Begins::Empty.text()).unwrap();
        assert!(matches!(check_finished(&data), Err(SetupError::Unfinished { .. })));
        assert_eq!(ClusterDir::find(dir.path()).unwrap(), None, "whoever wants one makes it");
        fs::write(dir.path().join(MARK), Begins::Restored.text()).unwrap();
        let refused = ClusterDir::find(dir.path()).unwrap_err();
        assert!(
            matches!(refused, SetupError::Unfinished { .. }),
            "nobody takes it for an empty one: {refused}"
        );

        let again = ClusterDir::create(dir.path(), &addresses()[..1]).unwrap();
        assert_ne!(again.cluster(), first.cluster());
        assert!(!data.exists(), "nothing is left of the first one");
        assert_eq!(ClusterDir::find(dir.path()).unwrap(), Some(again));
    }

    #[test]
    fn what_does_not_belong_to_an_unfinished_cluster_is_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        ClusterDir::create(dir.path(), &addresses()).unwrap();
        fs::write(dir.path().join(MARK), "").unwrap();
        fs::write(dir.path().join("notes"), "x").unwrap();
        let refused = ClusterDir::create(dir.path(), &addresses()).unwrap_err();
        assert!(matches!(&refused, SetupError::Foreign { path } if path.ends_with("notes")), "{refused}");
        assert!(dir.path().join("broker-1").exists(), "nothing was removed");
    }

    #[test]
    fn two_processes_make_no_cluster_in_the_same_directory() {
        let dir = tempfile::tempdir().unwrap();
        let site = Site::claim(dir.path(), Begins::Empty).unwrap();
        let refused = ClusterDir::create(dir.path(), &addresses()).unwrap_err();
        assert!(matches!(refused, SetupError::Busy { .. }), "{refused}");
        site.abandon();
        ClusterDir::create(dir.path(), &addresses()).unwrap();
    }
}
