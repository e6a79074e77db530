//! Errors from opening, reading and writing the log.

use std::io;

use crate::{CorruptionDetails, Index, OsResource};

/// An error from reading an entry.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The log does not hold this index.
    #[error("index {index} is not in the log, which holds entries {first} to {last}")]
    OutOfRange {
        /// The requested index.
        index: Index,
        /// First index of the log.
        first: Index,
        /// Last index of the log.
        last: Index,
    },
    /// The bytes on disk differ from what was written, or the device cannot read them.
    #[error("{0}; this broker must stop because its log is corrupt")]
    Corrupt(CorruptionDetails),
    /// The entry is not in the page cache, and the read is non-blocking. See
    /// [`Log::prefetch_task`](crate::Log::prefetch_task).
    #[error("the read would block: the data at byte {position} of {file} is not in the page cache")]
    NotInMemory {
        /// Name of the segment file.
        file: String,
        /// Byte offset in the segment.
        position: u64,
    },
    /// Reading the segment failed for a reason other than its data.
    #[error("could not read {file}")]
    Io {
        /// Name of the segment file.
        file: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// An error from opening a log.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Bytes that were proven durable are corrupt. Recovery did not modify the data directory.
    #[error("{0}; nothing was modified: leave the directory unchanged")]
    Corrupt(CorruptionDetails),
    /// The newest part of the log is missing, although this broker has acknowledged its entries. Recovery did not
    /// modify the data directory. [`LogRestorer`](crate::LogRestorer) can restore such a log.
    #[error("{0}; the newest part of the log is lost, and this broker had acknowledged it")]
    EndLost(CorruptionDetails),
    /// The broker's identity file has no incarnation yet.
    #[error(
        "cannot open the log: the identity file of broker {broker} has no incarnation yet; generate and sync \
         one first"
    )]
    NoIncarnation {
        /// Id of the broker.
        broker: u64,
    },
    /// A segment belongs to another cluster.
    #[error("{file} belongs to another cluster: files from different data directories were mixed")]
    WrongCluster {
        /// Name of the segment file.
        file: String,
    },
    /// A segment belongs to another broker, or to an earlier incarnation of this one.
    #[error("{file} was written by another incarnation: files from different data directories were mixed")]
    WrongIncarnation {
        /// Name of the segment file.
        file: String,
    },
    /// A segment was written by a newer version of sequor.
    #[error(
        "{file} has format {found}, but this version reads format {supported}: run the version that wrote it"
    )]
    WrongFormat {
        /// Name of the segment file.
        file: String,
        /// Format version of the segment.
        found: u16,
        /// Format version that this build supports.
        supported: u16,
    },
    /// The settings are invalid.
    #[error("invalid log settings: {reason}")]
    Settings {
        /// The constraint that is violated.
        reason: String,
    },
    /// A read failed during recovery.
    #[error("could not {operation} {file}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// Name of the file.
        file: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A write or sync failed during recovery.
    #[error(transparent)]
    Sync(#[from] SyncError),
}

// `#[from]` would also make the details the error's source, and an error chain would print them twice.
impl From<CorruptionDetails> for ReadError {
    fn from(details: CorruptionDetails) -> Self {
        Self::Corrupt(details)
    }
}

impl From<CorruptionDetails> for OpenError {
    fn from(details: CorruptionDetails) -> Self {
        Self::Corrupt(details)
    }
}

impl From<ReadError> for OpenError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Corrupt(corruption) => Self::Corrupt(corruption),
            ReadError::Io { file, source } => Self::Io { operation: "read", file, source },
            ReadError::OutOfRange { .. } | ReadError::NotInMemory { .. } => {
                unreachable!("replay reads only entries that it has seen, and uses blocking reads")
            }
        }
    }
}

pub(crate) fn io_error(operation: &'static str, file: &str, source: io::Error) -> OpenError {
    OpenError::Io { operation, file: file.into(), source }
}

/// A disk error, such as a failed write or sync. It is fatal, unless [the disk is full](Self::is_write_to_full_disk).
#[derive(Debug, thiserror::Error)]
#[error("could not {operation} {file}: this broker must stop, and can be restarted once the disk is healthy")]
pub struct SyncError {
    /// The operation that failed.
    pub operation: &'static str,
    /// Name of the file.
    pub file: String,
    /// The underlying I/O error.
    pub source: io::Error,
}

impl SyncError {
    pub(crate) fn new(operation: &'static str, file: &str, source: io::Error) -> Self {
        Self { operation, file: file.into(), source }
    }

    /// Returns whether a write has found no space, as on a full copy-on-write file system. Unlike a failed sync, it
    /// leaves no doubt about earlier writes, so its task may run again.
    #[must_use]
    pub fn is_write_to_full_disk(&self) -> bool {
        self.operation == "write" && OsResource::from_error(&self.source) == Some(OsResource::Disk)
    }
}
