//! Fencing for resources outside of the cluster: a file, a device, a service.
//!
//! A file holds the highest token. A second file beside it serves as the lock, because the first one is replaced at
//! each update: a lock on it would be a lock on an old file.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Write as _},
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

use thiserror::Error;

use crate::protocol::Token;

/// Pause between two attempts to get the lock.
const LOOK: Duration = Duration::from_millis(5);

/// Why a caller is not admitted.
#[derive(Debug, Error)]
pub enum TokenGuardError {
    /// Somebody with a higher token was admitted earlier: the caller has lost its lock.
    #[error("token {token} is too old: somebody with token {highest} was here")]
    Superseded {
        /// The caller's token.
        token: Token,
        /// The highest token so far.
        highest: Token,
    },
    /// The previous caller has not finished.
    #[error("somebody else has been let in, and was not ready within {waited:?}")]
    Busy {
        /// How long this call waited.
        waited: Duration,
    },
    /// The file with the token cannot be read or written.
    #[error("cannot keep the highest token in {}", .path.display())]
    File {
        /// Where it is.
        path: PathBuf,
        /// What the system said, or what is wrong with the content.
        source: io::Error,
    },
}

/// Remembers the highest [token](crate::Lock::token) in a file, and refuses callers with a lower one. This also works
/// after a crash, and for several processes that share the file. The calls wait for the disk and block the thread.
///
/// ```
/// use std::time::Duration;
/// use sequor_client::{TokenGuard, protocol::Token};
///
/// # let folder = tempfile::tempdir()?;
/// # let folder = folder.path();
/// let mut guard = TokenGuard::open(folder.join("report.token"))?;
/// let patience = Duration::from_secs(5);
///
/// let admission = guard.admit(Token(41), patience)?;
/// std::fs::write(folder.join("report"), "by the holder of token 41")?;
/// drop(admission); // others are let in again
///
/// guard.admit(Token(42), patience)?; // the next holder
/// assert!(guard.admit(Token(41), patience).is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct TokenGuard {
    path: PathBuf,
    lock: File,
    /// The token that this process has synced itself. A token that it only found in the file might be lost in a power
    /// cut.
    written: Option<Token>,
}

impl TokenGuard {
    /// Keeps the token in this file. If the file does not exist, every token is accepted at first. The guard creates a
    /// second file with `.lock` after the name. Delete neither.
    ///
    /// # Errors
    ///
    /// [`TokenGuardError::File`].
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, TokenGuardError> {
        let path = path.into();
        match File::create(beside(&path, ".lock")) {
            Ok(lock) => Ok(Self { path, lock, written: None }),
            Err(source) => Err(TokenGuardError::File { path, source }),
        }
    }

    /// Admits a caller whose token is not lower than the highest one so far. Do the guarded work before you drop the
    /// returned value. Nobody else is admitted until then, so no older write can follow a newer one.
    ///
    /// # Errors
    ///
    /// [`TokenGuardError`]: do not do the work. [`TokenGuardError::Busy`] if the previous caller has not finished
    /// within `patience`.
    pub fn admit(&mut self, token: Token, patience: Duration) -> Result<Admission<'_>, TokenGuardError> {
        let (path, start) = (&self.path, Instant::now());
        let failed = |source| TokenGuardError::File { path: path.clone(), source };
        while let Err(error) = self.lock.try_lock() {
            match error {
                TryLockError::Error(source) => return Err(failed(source)),
                TryLockError::WouldBlock if start.elapsed() >= patience => {
                    return Err(TokenGuardError::Busy { waited: patience });
                }
                TryLockError::WouldBlock => sleep(LOOK),
            }
        }
        let admission = Admission(&self.lock);
        match read(path).map_err(failed)? {
            Some(highest) if highest > token => return Err(TokenGuardError::Superseded { token, highest }),
            Some(highest) if highest == token && self.written == Some(token) => {}
            _ => {
                write(path, token).map_err(failed)?;
                self.written = Some(token);
            }
        }
        Ok(admission)
    }
}

/// While this value exists, nobody else is admitted. The end of its process releases it, too.
#[derive(Debug)]
#[must_use = "others are let in when this is dropped"]
pub struct Admission<'a>(&'a File);

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        // If unlocking fails, the end of the process unlocks the file.
        let _held = self.0.unlock();
    }
}

fn read(path: &Path) -> io::Result<Option<Token>> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let token = text.trim_end().parse();
    token.map(|token| Some(Token(token))).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Writes the token so that after a crash the file holds either the old token or the new one.
fn write(path: &Path, token: Token) -> io::Result<()> {
    let new = beside(path, ".new");
    let mut file = File::create(&new)?;
    writeln!(file, "{token}")?;
    file.sync_all()?;
    fs::rename(new, path)?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

fn beside(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    name.into()
}

#[cfg(test)]
mod tests {
    use std::{sync::Mutex, thread};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);

    fn admits(guard: &mut TokenGuard, token: u64) -> bool {
        match guard.admit(Token(token), PATIENCE) {
            Ok(_admission) => true,
            Err(TokenGuardError::Superseded { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn a_lower_token_is_refused_also_by_the_next_process() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let mut guard = TokenGuard::open(&path).unwrap();
        assert_eq!([5, 5, 4, 9, 5].map(|token| admits(&mut guard, token)), [true, true, false, true, false]);
        // A file that a crash left behind before it was renamed.
        fs::write(beside(&path, ".new"), "1").unwrap();
        let mut next = TokenGuard::open(&path).unwrap();
        assert_eq!([8, 9, 10].map(|token| admits(&mut next, token)), [false, true, true]);
        assert!(!admits(&mut guard, 9), "another process has seen a higher one");
    }

    #[test]
    fn nobody_is_let_in_beside_another() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let (mut one, mut other) = (TokenGuard::open(&path).unwrap(), TokenGuard::open(&path).unwrap());
        let admission = one.admit(Token(1), PATIENCE).unwrap();
        let busy = other.admit(Token(2), Duration::ZERO).unwrap_err();
        assert!(matches!(busy, TokenGuardError::Busy { .. }), "{busy}");
        drop(admission);
        assert!(admits(&mut other, 2));

        let seen = Mutex::new(Vec::new());
        thread::scope(|scope| {
            for first in 0..4 {
                let (seen, mut guard) = (&seen, TokenGuard::open(&path).unwrap());
                scope.spawn(move || {
                    for token in (first..60).step_by(4) {
                        if let Ok(_admission) = guard.admit(Token(token), PATIENCE) {
                            seen.lock().unwrap().push(token);
                        }
                    }
                });
            }
        });
        let seen = seen.into_inner().unwrap();
        assert!(seen.is_sorted() && seen.last() == Some(&59), "{seen:?}");
    }

    #[test]
    fn what_is_no_token_lets_nobody_in() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        fs::write(&path, "").unwrap();
        let error = TokenGuard::open(&path).unwrap().admit(Token(1), PATIENCE).unwrap_err();
        assert!(error.to_string().ends_with("/token"), "{error}");
        assert!(TokenGuard::open(folder.path().join("absent/token")).is_err());
    }
}
