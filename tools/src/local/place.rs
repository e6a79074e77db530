//! Where a cluster lives that a command makes for itself: in a temporary directory that goes with it, or in one that
//! stays.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use sequor_cli_common::exit::{Failure, cannot};

/// See the file's header.
#[derive(Debug)]
pub enum Place {
    /// It goes when this does.
    Temporary(TempDir),
    /// It stays.
    Kept(PathBuf),
}

impl Place {
    /// The directory to keep, or a temporary one whose name begins with this.
    ///
    /// # Errors
    /// If no temporary directory can be made.
    pub fn new(keep: Option<PathBuf>, prefix: &str) -> Result<Self, Failure> {
        Ok(match keep {
            Some(path) => Self::Kept(path),
            None => {
                let made = tempfile::Builder::new().prefix(prefix).tempdir();
                Self::Temporary(made.map_err(cannot("make a temporary directory"))?)
            }
        })
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        match self {
            Self::Temporary(dir) => dir.path(),
            Self::Kept(path) => path,
        }
    }

    /// Lets the directory stay; where it is.
    pub fn keep(self) -> PathBuf {
        match self {
            Self::Temporary(dir) => dir.keep(),
            Self::Kept(path) => path,
        }
    }
}
