//! Why a broker does not start, or stops.

use std::{io, net::SocketAddr, path::PathBuf};

use sequor_transport::address::Address;
use sequor_protocol::BrokerId;
use sequor_wal::{
    CheckpointError, Damage, IdentityError, Index, OpenError, SyncError, disk::mmap::OpenDirError,
    sections::FileError,
};
use thiserror::Error;

use super::{PinError, TlsError};
use crate::core::{LostVote, StateError};

/// Why a broker cannot serve from a data directory.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum DataError {
    /// The identity of the broker cannot be read or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The checkpoint cannot be read.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The directory has no checkpoint.
    #[error(
        "it has neither a checkpoint nor a log. If its disk was lost, put a new broker in its place: `sequor member \
         replace`"
    )]
    NoGenesis,
    /// No state can be read, or only one that does not go with the log.
    #[error("no state of the cluster can be read: {0}")]
    StateLost(String),
    /// The directory cannot be listed.
    #[error("cannot list the files")]
    List(#[source] io::Error),
    /// The state in the checkpoint is invalid.
    #[error("the state of the cluster cannot be read")]
    State(#[from] StateError),
    /// The log does not hold the entry after which the state holds.
    #[error(
        "the state of the cluster holds after entry {index}, and the log does not have that entry: keep the directory as \
         it is, and let the other brokers go on without this one"
    )]
    OtherState {
        /// The index of that entry.
        index: Index,
    },
    /// The pins of the peers cannot be read.
    #[error(transparent)]
    Pins(#[from] PinError),
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// This broker has lost data that it had acknowledged, or was removed from the cluster.
    #[error("this broker must not run again: {why}")]
    Barred {
        /// The fault that the broker met before it stopped.
        why: String,
    },
    /// One of the small files in the directory cannot be read or written.
    #[error(transparent)]
    Bar(#[from] FileError),
    /// The record of this broker's vote is lost.
    #[error(
        "the vote of broker {broker} is damaged: it could vote twice in one term, and does not start before all other \
         members have told it their terms"
    )]
    VoteDamaged {
        /// This broker.
        broker: BrokerId,
        /// The damage in the vote file.
        #[source]
        damage: Damage,
        /// What this broker knows without its vote.
        lost_vote: Box<LostVote>,
    },
}

/// Why a broker did not start, or had to stop.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    Directory(#[from] OpenDirError),
    /// The data directory is open, but the broker cannot serve from it.
    #[error("cannot serve from the data directory {}", .dir.display())]
    Data {
        /// The directory.
        dir: PathBuf,
        /// What is wrong with it.
        source: DataError,
    },
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The operating system gives no random bytes.
    #[error("the operating system gives no random bytes")]
    NoRandomness,
    /// The socket cannot be bound.
    #[error("cannot listen on {address}")]
    Bind {
        /// The address.
        address: Address,
        /// What the system says.
        source: io::Error,
    },
    /// The monitors' address cannot be bound.
    #[error("cannot answer monitors by HTTP on {address} (`http`)")]
    Http {
        /// The address.
        address: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
    /// A thread, the runtime or the signal handlers could not be made.
    #[error("cannot start the broker's {what}")]
    System {
        /// Which of them.
        what: &'static str,
        /// What the system says.
        source: io::Error,
    },
    /// The core met a fault after which the broker must not go on.
    #[error("the broker has stopped: {why}")]
    Halted {
        /// The fault, with its causes.
        why: String,
    },
    /// The broker is too far behind to follow.
    #[error("the log of this broker ends before that of its leader, broker {leader}, begins")]
    Behind {
        /// The leader.
        leader: BrokerId,
    },
    /// The log is damaged, at least in one place.
    #[error("the broker has stopped: {}", .0[0])]
    Damaged(Vec<Damage>),
    /// This broker is damaged, and the others could not help.
    #[error("{what}; it cannot be repaired: {why}")]
    Unrepaired {
        /// The damage.
        what: String,
        /// Why it stays.
        why: String,
    },
    /// A write or a sync failed, in a process that runs more than this broker.
    #[error("the disk of this broker failed; what it had not acknowledged is not acknowledged")]
    Disk(#[from] SyncError),
    /// A task panicked, which is a bug in this program.
    #[error(
        "the broker has stopped: a part of it panicked, see above; what it had acknowledged is safe on disk"
    )]
    Panicked,
}
