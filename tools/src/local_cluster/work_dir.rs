//! The directory of a local cluster: temporary, or chosen by the user and kept.

use std::path::{Path, PathBuf};

use sequor_cli_common::exit_codes::{CliError, wrap_action_error};
use tempfile::TempDir;

/// The directory of a local cluster that a command creates.
#[derive(Debug)]
pub enum WorkDir {
    /// A temporary directory, which is deleted on drop.
    Temporary(TempDir),
    /// A directory that is kept.
    Kept(PathBuf),
}

impl WorkDir {
    /// Uses the directory `keep` if given. Otherwise creates a temporary directory whose name starts with `prefix`.
    ///
    /// # Errors
    /// Fails if the temporary directory cannot be created.
    pub fn new(keep: Option<PathBuf>, prefix: &str) -> Result<Self, CliError> {
        Ok(match keep {
            Some(path) => Self::Kept(path),
            None => {
                let created = tempfile::Builder::new().prefix(prefix).tempdir();
                Self::Temporary(created.map_err(wrap_action_error("create a temporary directory"))?)
            }
        })
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        match self {
            Self::Temporary(dir) => dir.path(),
            Self::Kept(path) => path,
        }
    }

    /// Prevents the deletion of the directory, and returns its path.
    pub fn keep(self) -> PathBuf {
        match self {
            Self::Temporary(dir) => dir.keep(),
            Self::Kept(path) => path,
        }
    }
}
