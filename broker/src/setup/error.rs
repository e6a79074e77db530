//! Why the setup of a cluster fails.

use std::{io, path::PathBuf};

use sequor_transport::context_file::ConfigError;
use sequor_state::cluster::genesis::GenesisError;
use sequor_wal::{CheckpointError, IdentityError, disk::mmap::OpenDirError};
use thiserror::Error;

use super::texts::CONTEXT;
use crate::io::TlsError;

/// Why a cluster cannot be made, found or changed in a directory.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SetupError {
    /// The directory is not empty.
    #[error("{} is not empty: a new cluster overwrites nothing. Name another directory", .dir.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory is not empty, but holds no complete cluster.
    #[error(
        "{} is not empty and has no {CONTEXT}: it is no cluster's directory. Name another directory, or remove what is in \
         this one if nothing of it is needed", .dir.display()
    )]
    NoCluster {
        /// The directory.
        dir: PathBuf,
    },
    /// The cluster is being made, or its maker was interrupted.
    #[error(
        "the cluster in {} is not finished: if the command that makes it was interrupted, run that command again",
        .dir.display()
    )]
    Unfinished {
        /// The directory.
        dir: PathBuf,
    },
    /// Another process makes a cluster in the directory.
    #[error("another command makes a cluster in {} now: wait for it, or name another directory", .dir.display())]
    Busy {
        /// The directory.
        dir: PathBuf,
    },
    /// Something else lies beside what an interrupted command has left.
    #[error(
        "an interrupted command has left a part of a cluster here, which is to be removed, but {} does not belong to it: \
         move that elsewhere, and run the command again", .path.display()
    )]
    Foreign {
        /// What does not belong to it.
        path: PathBuf,
    },
    /// The directory holds no cluster.
    #[error("there is no cluster in {}: `sequor certs init` makes one", .dir.display())]
    NotThere {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory cannot be read.
    #[error("cannot read {}", .path.display())]
    Read {
        /// The file or directory that could not be read.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// The context file in the directory is invalid.
    #[error("the cluster in {} cannot be used", .dir.display())]
    Context {
        /// The directory.
        dir: PathBuf,
        /// What is wrong with the file.
        source: ConfigError,
    },
    /// The operating system gives no random numbers.
    #[error("the system gives no random numbers for the cluster's id")]
    Random,
    /// A certificate could not be made.
    #[error("cannot make a certificate")]
    Certificate(#[from] rcgen::Error),
    /// The given brokers cannot form a cluster.
    #[error("these brokers make no cluster")]
    Genesis(#[from] GenesisError),
    /// A data directory could not be opened.
    #[error("cannot make a data directory")]
    Disk(#[from] OpenDirError),
    /// The genesis could not be written.
    #[error("cannot write the genesis")]
    Checkpoint(#[from] CheckpointError),
    /// The identity could not be written.
    #[error("cannot write a broker's identity")]
    Identity(#[from] IdentityError),
    /// The private key of an authority is needed, but its file is missing.
    #[error("cannot sign without the authority's private key: put it back to {} for the time being", .path.display())]
    NoAuthority {
        /// Where the key should be.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// The peers or clients would refuse a certificate signed with this key.
    #[error(
        "the key in {} is not that of an authority that `certs init` made for this cluster: sign with what made it",
        .path.display()
    )]
    OtherAuthority {
        /// Where the key is.
        path: PathBuf,
        /// What is wrong with the signed certificate.
        source: TlsError,
    },
    /// The file of an authority cannot be read.
    #[error(transparent)]
    Authority(TlsError),
    /// No change of the authority is under way.
    #[error(
        "no change of ca-{authority}.pem is under way: it is finished, or it was never begun. If you have not done all three \
         rounds, begin with `sequor certs rotate-authority DIR trust`"
    )]
    NoChange {
        /// The name of the authority in its files.
        authority: &'static str,
    },
    /// Another round of the change of authority comes first.
    #[error(
        "ca-{authority}.pem is at another round of its change: `{next}` comes next. Without a round, `sequor certs \
         rotate-authority` says how far it is"
    )]
    OtherRound {
        /// The name of the authority in its files.
        authority: &'static str,
        /// The round that comes next.
        next: &'static str,
    },
    /// A broker has run on the directory that another one is to begin with.
    #[error(
        "broker {broker} has run on {}, so no other data directory can begin with a copy of it: there would be two brokers with \
         one identity. If its data belong elsewhere, stop it and move the directory", .dir.display()
    )]
    HasRun {
        /// The directory.
        dir: PathBuf,
        /// The broker.
        broker: u64,
    },
    /// The directory for a new broker holds something else.
    #[error(
        "{} is there already, and is not for this broker: remove it if no broker was started with it", .dir.display()
    )]
    OtherNewcomer {
        /// The directory.
        dir: PathBuf,
    },
    /// There is no certificate with this name.
    #[error("there is no certificate of {name:?} in {}; there are those of {}", .dir.display(), .known.join(", "))]
    Unknown {
        /// The name.
        name: String,
        /// The directory that was searched.
        dir: PathBuf,
        /// The names that exist.
        known: Vec<String>,
    },
    /// The name is invalid, or another file already uses it.
    #[error(
        "no client can be made that is called {name:?}: take letters, digits, `-` and `_`, and a name that no file in {} has; \
         `sequor certs renew` makes new certificates for clients that are there",
        .dir.display()
    )]
    ClientName {
        /// The name.
        name: String,
        /// The directory for the new files.
        dir: PathBuf,
    },
    /// A file could not be written.
    #[error("cannot write {}", .path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
}
