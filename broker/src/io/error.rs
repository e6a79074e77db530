//! Errors that prevent a broker from starting, or make it stop.

use std::{io, net::SocketAddr, path::PathBuf};

use sequor_protocol::BrokerId;
use sequor_transport::address::Address;
use sequor_wal::{
    CheckpointError, CorruptionDetails, IdentityFileError, Index, OpenError, SyncError,
    disk::mmap::OpenDirError, sections_file::MultiSectionFileError,
};
use thiserror::Error;

use super::{IncarnationPinError, TlsError};
use crate::core::{StateDecodeError, VoteRecovery};

/// The reason why a broker cannot serve from a data directory.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// The identity of the broker cannot be read or written.
    #[error(transparent)]
    Identity(#[from] IdentityFileError),
    /// The checkpoint cannot be read.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The directory has no checkpoint.
    #[error(
        "the data directory has neither a checkpoint nor a log. If the disk was lost, replace the broker with \
         `sequor member replace`"
    )]
    NoCheckpoint,
    /// No checkpoint can be read, or none that matches the log.
    #[error("no usable checkpoint: {0}")]
    NoUsableCheckpoint(String),
    /// The broker has deleted its log to receive a snapshot, and has not installed one yet.
    #[error("a snapshot transfer was interrupted, and the broker has no log until it is complete")]
    LogDiscarded,
    /// The directory cannot be listed.
    #[error("cannot list the files of the data directory")]
    List(#[source] io::Error),
    /// The state in the checkpoint is invalid.
    #[error("cannot decode the state machine in the checkpoint")]
    State(#[from] StateDecodeError),
    /// The log does not contain the entry at which the checkpoint was taken.
    #[error(
        "the checkpoint was taken at entry {index}, but the log does not contain that entry: leave the directory \
             unchanged, and let the other brokers continue without this one"
    )]
    CheckpointMismatch {
        /// The index of the checkpoint.
        index: Index,
    },
    /// The file that records the peers' incarnations cannot be read.
    #[error(transparent)]
    Pins(#[from] IncarnationPinError),
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The directory has a do-not-start marker: the broker was removed from the cluster.
    #[error("this broker must not run again: {reason}")]
    MarkedDoNotStart {
        /// The fault that made the broker stop.
        reason: String,
    },
    /// One of the small metadata files in the directory cannot be read or written.
    #[error(transparent)]
    MetadataFile(#[from] MultiSectionFileError),
    /// The persisted vote of this broker, or the record of its log's durable end, is corrupt.
    #[error(
        "the {} file of broker {broker} is corrupt: to avoid a vote that contradicts what it has lost, it does not \
         start until all other members have reported their terms",
        .damage.file
    )]
    VoteCorrupt {
        /// This broker.
        broker: BrokerId,
        /// The corruption in the vote file.
        #[source]
        damage: CorruptionDetails,
        /// The state needed to recover the vote from the peers.
        lost_vote: Box<VoteRecovery>,
    },
}

impl DataDirError {
    /// Returns whether a checkpoint is intact, but needs another version of sequor. It must not be skipped or repaired.
    pub(super) fn needs_other_version(&self) -> bool {
        match self {
            Self::State(error) => error.needs_other_version(),
            Self::Checkpoint(CheckpointError::File(MultiSectionFileError::NewerFormat { .. })) => true,
            _ => false,
        }
    }
}

/// The reason why a broker did not start, or had to stop.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    Directory(#[from] OpenDirError),
    /// The data directory is open, but the broker cannot serve from it.
    #[error("cannot serve from the data directory {}", .dir.display())]
    Data {
        /// The path of the data directory.
        dir: PathBuf,
        /// The problem with the directory.
        source: DataDirError,
    },
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The operating system's random number generator failed.
    #[error("cannot get random bytes from the operating system")]
    NoRandomness,
    /// The socket cannot be bound.
    #[error("cannot listen on {address}")]
    Bind {
        /// The address that could not be bound.
        address: Address,
        /// The operating system's error.
        source: io::Error,
    },
    /// The HTTP address for metrics and health checks cannot be bound.
    #[error("cannot listen for HTTP monitoring requests on {address} (setting `http`)")]
    Http {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// A thread, the runtime or the signal handlers could not be created.
    #[error("cannot start the broker's {what}")]
    System {
        /// The component that could not be created.
        what: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// The core detected a fault after which the broker must not continue.
    #[error("the broker has stopped: {reason}")]
    Halted {
        /// The fault, with its causes.
        reason: String,
    },
    /// The broker is too far behind to catch up from the leader's log, and needs a snapshot.
    #[error(
        "this broker needs a snapshot: it is new, or behind the trimmed log of the leader, broker {leader}"
    )]
    NeedsSnapshot {
        /// The leader.
        leader: BrokerId,
    },
    /// The leader has shown that the log lacks entries which this broker had acknowledged.
    #[error("{reason}; its disk has lost synced data, or its data directory is an older copy")]
    LostEntries {
        /// What the leader has shown.
        reason: String,
    },
    /// The log is corrupt in one or more places.
    #[error("the broker has stopped: {}", .0[0])]
    Corrupt(Vec<CorruptionDetails>),
    /// The broker's data is corrupt, and could not be repaired from its peers.
    #[error("{what}; it cannot be repaired: {reason}")]
    RepairFailed {
        /// A description of the corruption.
        what: String,
        /// The reason why the repair failed.
        reason: String,
    },
    /// A write or an fsync failed in an embedded broker, which returns the error instead of terminating the process.
    #[error("the disk of this broker failed; pending writes were not acknowledged")]
    Disk(#[from] SyncError),
    /// A task panicked, which is a bug in this program.
    #[error(
        "the broker has stopped because a task panicked (see above); all acknowledged writes are safe on disk"
    )]
    Panicked,
}
