//! The errors of a test cluster.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use sequor_client::{Address, ContextFileError};
use sequor_protocol::{BrokerId, SegmentResourceKind};
use thiserror::Error;

use crate::{
    config::ConfigError,
    io::ServeError,
    setup::{AddressError, SetupError},
};

/// An error from an operation on a test cluster.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The temporary directory could not be created.
    #[error("cannot create a temporary directory")]
    TempDir(#[source] io::Error),
    /// The files of the cluster could not be created or read.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The addresses of the brokers are invalid.
    #[error(transparent)]
    Addresses(#[from] AddressError),
    /// A broker cannot bind its address, for example because another program uses it.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address that could not be bound.
        address: Address,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The directory holds a cluster whose settings differ from the requested ones.
    #[error(
        "the cluster in {} has {found}, not {requested}, and that cannot be changed: use its existing settings, or \
         choose another directory", .dir.display()
    )]
    SettingsMismatch {
        /// The directory of the existing cluster.
        dir: PathBuf,
        /// The settings of the existing cluster.
        found: String,
        /// The requested settings.
        requested: String,
    },
    /// The configuration of a broker is invalid.
    #[error("cannot configure broker {id}")]
    Config {
        /// The broker whose configuration is invalid.
        id: BrokerId,
        /// The underlying configuration error.
        source: ConfigError,
    },
    /// The context file is invalid.
    #[error(transparent)]
    Context(#[from] ContextFileError),
    /// The system cannot start a thread.
    #[error("cannot start a thread for broker {id}")]
    Thread {
        /// The broker that needs the thread.
        id: BrokerId,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The disk has too little space for a new cluster.
    #[error(
        "not enough disk space for a new cluster: {} MiB are needed in {}, but only {} are free: free up disk space, \
         or choose another directory",
        .needed.div_ceil(1 << 20), .dir.display(), .free >> 20
    )]
    InsufficientSpace {
        /// The directory for the cluster.
        dir: PathBuf,
        /// The space that the brokers preallocate before they accept any data, in bytes.
        needed: u64,
        /// The free space in bytes.
        free: u64,
    },
    /// The log of a broker cannot grow.
    #[error("broker {id} cannot accept writes: {}", .resource.exhaustion_message())]
    Full {
        /// The broker whose log cannot grow.
        id: BrokerId,
        /// The exhausted resource.
        resource: SegmentResourceKind,
    },
    /// A broker failed to start, or exited by itself.
    #[error("broker {id} failed to start, or exited unexpectedly")]
    Broker {
        /// The broker that failed.
        id: BrokerId,
        /// The error with which the broker failed.
        source: Arc<ServeError>,
    },
    /// The cluster has no such broker.
    #[error("the cluster has no broker {id}; its broker ids are 1 to {count}")]
    NoSuchBroker {
        /// The requested broker.
        id: BrokerId,
        /// The number of brokers in the cluster.
        count: usize,
    },
    /// The broker is stopped. Only a running broker can be paused or resumed.
    #[error("broker {id} is not running: restart it first")]
    NotRunning {
        /// The broker that is stopped.
        id: BrokerId,
    },
    /// The broker is running. Only a stopped broker can be restarted.
    #[error("broker {id} is already running: kill it first")]
    Running {
        /// The broker that is already running.
        id: BrokerId,
    },
    /// The awaited event did not happen within the timeout.
    #[error("timed out after {} s waiting for {what}; broker states: {states}", .waited.as_secs_f64())]
    Timeout {
        /// The awaited event.
        what: String,
        /// How long the caller waited.
        waited: Duration,
        /// The last states of the brokers.
        states: String,
    },
}
