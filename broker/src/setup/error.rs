//! Errors of the cluster setup.

use std::{io, path::PathBuf};

use sequor_state::cluster::initial_state::InitialConfigError;
use sequor_transport::context_file::ContextFileError;
use sequor_wal::{CheckpointError, IdentityFileError, disk::mmap::OpenDirError};
use thiserror::Error;

use super::config_templates::CONTEXT;
use crate::io::TlsError;

/// An error from creating, opening or changing a cluster directory.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SetupError {
    /// The directory is not empty.
    #[error("{} is not empty, and a new cluster never overwrites files: choose another directory", .dir.display())]
    NotEmpty {
        /// The path of the non-empty directory.
        dir: PathBuf,
    },
    /// The directory is not empty, but contains no complete cluster.
    #[error(
        "{} is not empty and has no {CONTEXT}, so it is not a cluster directory: choose another directory, or empty \
         this one if its contents are not needed", .dir.display()
    )]
    NoCluster {
        /// The path of the non-empty directory.
        dir: PathBuf,
    },
    /// The cluster is still being created, or its creation was interrupted.
    #[error(
        "the cluster in {} is incomplete: if the command that creates it was interrupted, run that command again",
        .dir.display()
    )]
    Unfinished {
        /// The path of the cluster directory.
        dir: PathBuf,
    },
    /// The directory has a restore plan, or the partial output of one.
    #[error(
        "the broker of {} is not restored yet: run `sequor restore FILE DATA_DIR --plan PLAN_DIR` on this machine",
        .dir.display()
    )]
    RestorePending {
        /// The path of the directory.
        dir: PathBuf,
    },
    /// Another process is creating a cluster in the directory.
    #[error("another command is creating a cluster in {}: wait for it, or choose another directory", .dir.display())]
    Busy {
        /// The path of the cluster directory.
        dir: PathBuf,
    },
    /// The directory contains unrelated files next to a partly created cluster.
    #[error(
        "cannot delete the partial cluster that an interrupted command left, because {} is not part of it: move that \
         file or directory elsewhere, and run the command again", .path.display()
    )]
    UnrelatedFile {
        /// The unrelated file or directory.
        path: PathBuf,
    },
    /// The directory contains no cluster.
    #[error("there is no cluster in {}: create one with `sequor certs init`", .dir.display())]
    NotFound {
        /// The path of the directory that was searched.
        dir: PathBuf,
    },
    /// The directory cannot be read.
    #[error("cannot read {}", .path.display())]
    Read {
        /// The file or directory that could not be read.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The context file in the directory is invalid.
    #[error("the cluster in {} cannot be used", .dir.display())]
    Context {
        /// The path of the cluster directory.
        dir: PathBuf,
        /// The problem with the file.
        source: ContextFileError,
    },
    /// The operating system's random number generator failed.
    #[error("cannot get random bytes from the operating system for the cluster id")]
    Random,
    /// A certificate could not be created.
    #[error("cannot create a certificate")]
    Certificate(#[from] rcgen::Error),
    /// The given brokers cannot form a cluster.
    #[error("the given brokers cannot form a cluster")]
    InitialConfig(#[from] InitialConfigError),
    /// A data directory could not be opened.
    #[error("cannot create a data directory")]
    Disk(#[from] OpenDirError),
    /// The initial checkpoint could not be written.
    #[error("cannot write the initial checkpoint")]
    Checkpoint(#[from] CheckpointError),
    /// A broker's identity file could not be written.
    #[error("cannot write a broker's identity")]
    Identity(#[from] IdentityFileError),
    /// The private key of a CA is needed, but its file cannot be read.
    #[error("cannot sign without the CA's private key: temporarily restore it to {}", .path.display())]
    MissingCaKey {
        /// The expected path of the key.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The key does not belong to this cluster's CA, so certificates signed with it would be rejected.
    #[error(
        "the key in {} does not belong to a CA that `certs init` created for this cluster: sign with the tool \
         that created the CA",
        .path.display()
    )]
    CaKeyMismatch {
        /// The path of the key.
        path: PathBuf,
        /// The verification error of the signed certificate.
        source: TlsError,
    },
    /// A CA certificate file cannot be read.
    #[error(transparent)]
    InvalidCaFile(TlsError),
    /// No CA rotation is in progress.
    #[error(
        "no rotation of ca-{ca}.pem is in progress: it has finished, or was never started. If you have not run all \
         three rounds, start with `sequor certs rotate-ca DIR trust`"
    )]
    NoRotation {
        /// The name of the CA as it appears in file names: the `X` in `ca-X.pem`.
        ca: &'static str,
    },
    /// The rounds of a CA rotation were run out of order.
    #[error(
        "this round of the rotation of ca-{ca}.pem is out of order: `{next}` comes next. Run `sequor certs \
         rotate-ca` without a round to see the progress"
    )]
    WrongRound {
        /// The name of the CA as it appears in file names: the `X` in `ca-X.pem`.
        ca: &'static str,
        /// The round that comes next.
        next: &'static str,
    },
    /// A broker has already run on the bootstrap directory, so it must not be copied.
    #[error(
        "broker {broker} has already run on {}, so it cannot be the bootstrap directory: a copy would give two brokers \
         the same identity. To relocate its data, stop the broker and move the directory", .dir.display()
    )]
    AlreadyUsed {
        /// The path of the bootstrap directory.
        dir: PathBuf,
        /// The ID of the broker that has run on the directory.
        broker: u64,
    },
    /// The directory for a new broker already exists with different contents.
    #[error(
        "cannot create the new broker's directory: {} already exists and was not created for this broker. Delete it \
         if no broker was started with it", .dir.display()
    )]
    MemberDirConflict {
        /// The path of the conflicting directory.
        dir: PathBuf,
    },
    /// There is no certificate with this name.
    #[error(
        "there is no certificate for {name:?} in {}; there are certificates for {}",
        .dir.display(), .known.join(", ")
    )]
    UnknownName {
        /// The unknown certificate name.
        name: String,
        /// The directory that was searched.
        dir: PathBuf,
        /// The certificate names that exist.
        known: Vec<String>,
    },
    /// The name for a new client is invalid, or another file already uses it.
    #[error(
        "cannot create a client named {name:?}: the name is invalid or taken. Use letters, digits, `-` and `_`, and \
         a name that no file in {} has. To renew the certificate of an existing client, use `sequor certs renew`",
        .dir.display()
    )]
    InvalidClientName {
        /// The rejected client name.
        name: String,
        /// The directory for the new files.
        dir: PathBuf,
    },
    /// A file could not be written.
    #[error("cannot write {}", .path.display())]
    Write {
        /// The path of the file that could not be written.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}
