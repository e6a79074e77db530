//! Fencing for resources outside the cluster, such as files, devices and services (Kleppmann, "Designing Data-Intensive
//! Applications", chapter 8).
//!
//! One file stores the highest fencing token. A second file next to it is used for locking, because each update
//! replaces the first file, which would leave a lock on the old inode.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Write as _},
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

use thiserror::Error;

use crate::{platform, protocol::Token};

/// Interval between attempts to lock the file.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// An error from opening a [`TokenValidator`] or validating a fencing token.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TokenValidatorError {
    /// A higher fencing token was already accepted, so the caller has lost its lock.
    #[error("fencing token {token} is stale: the higher token {highest} has already been admitted")]
    Stale {
        /// The caller's token.
        token: Token,
        /// The highest token so far.
        highest: Token,
    },
    /// Another caller still held its [`ExclusiveAccessGuard`] when the timeout expired.
    #[error(
        "timed out after {waited:?} waiting to validate the fencing token: an earlier caller still holds its \
         admission guard"
    )]
    Busy {
        /// How long this call waited.
        waited: Duration,
    },
    /// The token file cannot be read or written.
    #[error("cannot store the highest fencing token in {}", .path.display())]
    File {
        /// The path of the token file.
        path: PathBuf,
        /// The I/O error, or the reason why the content is invalid.
        source: io::Error,
    },
}

/// Stores the highest [fencing token](crate::Lock::token) in a file, and rejects callers with a lower one. Survives
/// crashes, and works across processes that share the file. Its methods block the thread on disk I/O.
///
/// ```
/// use std::time::Duration;
/// use sequor_client::{TokenValidator, Token};
///
/// # let dir = tempfile::tempdir()?;
/// # let dir = dir.path();
/// let mut validator = TokenValidator::open(dir.join("report.token"))?;
/// let timeout = Duration::from_secs(5);
///
/// let admission = validator.admit(Token(41), timeout)?;
/// std::fs::write(dir.join("report"), "by the holder of token 41")?;
/// drop(admission); // other callers can be admitted again
///
/// validator.admit(Token(42), timeout)?; // the next holder
/// assert!(validator.admit(Token(41), timeout).is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct TokenValidator {
    path: PathBuf,
    lock_file: File,
    /// The token that this process has fsynced itself. A token that it only read from the file might not survive a
    /// power failure.
    fsynced_token: Option<Token>,
}

impl TokenValidator {
    /// Opens a validator that stores the highest token in `path`. If the file does not exist, the first token is always
    /// accepted. Also creates a lock file with the suffix `.lock`. Do not delete either file.
    ///
    /// # Errors
    ///
    /// Returns [`TokenValidatorError::File`] if the lock file cannot be created.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, TokenValidatorError> {
        let path = path.into();
        match File::options().create(true).truncate(false).write(true).open(with_suffix(&path, ".lock")) {
            Ok(lock_file) => Ok(Self { path, lock_file, fsynced_token: None }),
            Err(source) => Err(TokenValidatorError::File { path, source }),
        }
    }

    /// Validates that the caller's fencing token is at least the highest one so far. Access the protected resource
    /// before dropping the returned [`ExclusiveAccessGuard`]: other callers are blocked until then, so a stale write
    /// cannot follow a newer one.
    ///
    /// # Errors
    ///
    /// - [`TokenValidatorError::Stale`] if a higher token was admitted earlier.
    /// - [`TokenValidatorError::Busy`] if the previous caller does not finish within `timeout`.
    /// - [`TokenValidatorError::File`] if the token file cannot be locked, read or written, or does not contain a
    ///   token.
    ///
    /// After an error, do not access the protected resource.
    pub fn admit(
        &mut self,
        token: Token,
        timeout: Duration,
    ) -> Result<ExclusiveAccessGuard<'_>, TokenValidatorError> {
        let path = &self.path;
        let start = Instant::now();
        let failed = |source| TokenValidatorError::File { path: path.clone(), source };
        while let Err(error) = self.lock_file.try_lock() {
            match error {
                TryLockError::Error(source) => return Err(failed(source)),
                TryLockError::WouldBlock if start.elapsed() >= timeout => {
                    return Err(TokenValidatorError::Busy { waited: timeout });
                }
                TryLockError::WouldBlock => sleep(LOCK_RETRY_INTERVAL),
            }
        }

        let admission = ExclusiveAccessGuard(&self.lock_file);
        match read_token(path).map_err(failed)? {
            Some(highest) if highest > token => return Err(TokenValidatorError::Stale { token, highest }),
            Some(highest) if highest == token && self.fsynced_token == Some(token) => {}
            _ => {
                write_token_atomically(path, token).map_err(failed)?;
                self.fsynced_token = Some(token);
            }
        }
        Ok(admission)
    }
}

/// An RAII guard for exclusive access to the resource that a [`TokenValidator`] protects. Released on drop, or when the
/// process exits.
#[derive(Debug)]
#[must_use = "other callers are admitted as soon as this is dropped"]
pub struct ExclusiveAccessGuard<'a>(&'a File);

impl Drop for ExclusiveAccessGuard<'_> {
    fn drop(&mut self) {
        // If unlocking fails, the lock is released when the process exits.
        let _held = self.0.unlock();
    }
}

fn read_token(path: &Path) -> io::Result<Option<Token>> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let token = text.trim_end().parse();
    token.map(|token| Some(Token(token))).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Writes the token so that after a crash the file holds either the old token or the new one.
fn write_token_atomically(path: &Path, token: Token) -> io::Result<()> {
    let new = with_suffix(path, ".new");
    let mut file = File::create(&new)?;
    writeln!(file, "{token}")?;
    file.sync_all()?;
    fs::rename(new, path)?;
    platform::sync_rename(path)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use std::{sync::Mutex, thread};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn admits(validator: &mut TokenValidator, token: u64) -> bool {
        match validator.admit(Token(token), TIMEOUT) {
            Ok(_admission) => true,
            Err(TokenValidatorError::Stale { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn lower_token_is_rejected_across_processes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let mut validator = TokenValidator::open(&path).unwrap();
        assert_eq!(
            [5, 5, 4, 9, 5].map(|token| admits(&mut validator, token)),
            [true, true, false, true, false]
        );

        // Simulate a temporary file that a crash left behind before the rename.
        fs::write(with_suffix(&path, ".new"), "1").unwrap();
        let mut next = TokenValidator::open(&path).unwrap();
        assert_eq!([8, 9, 10].map(|token| admits(&mut next, token)), [false, true, true]);
        assert!(!admits(&mut validator, 9), "another process has seen a higher one");
    }

    #[test]
    fn admissions_are_mutually_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let mut one = TokenValidator::open(&path).unwrap();
        let mut other = TokenValidator::open(&path).unwrap();
        let admission = one.admit(Token(1), TIMEOUT).unwrap();
        let busy = other.admit(Token(2), Duration::ZERO).unwrap_err();
        assert!(matches!(busy, TokenValidatorError::Busy { .. }), "{busy}");
        drop(admission);
        assert!(admits(&mut other, 2));

        let seen = Mutex::new(Vec::new());
        thread::scope(|scope| {
            for first in 0..4 {
                let seen = &seen;
                let mut validator = TokenValidator::open(&path).unwrap();
                scope.spawn(move || {
                    for token in (first..60).step_by(4) {
                        if let Ok(_admission) = validator.admit(Token(token), TIMEOUT) {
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
    fn invalid_token_file_admits_no_caller() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        fs::write(&path, "").unwrap();
        let error = TokenValidator::open(&path).unwrap().admit(Token(1), TIMEOUT).unwrap_err();
        assert!(error.to_string().ends_with("/token"), "{error}");
        assert!(TokenValidator::open(dir.path().join("absent/token")).is_err());
    }
}
