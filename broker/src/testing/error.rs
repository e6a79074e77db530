//! The errors of an embedded cluster.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use sequor_client::{Address, ConfigError as ContextError};
use sequor_protocol::{BrokerId, Resource};
use thiserror::Error;

use crate::{
    config::ConfigError,
    io::ServeError,
    setup::{AddressError, SetupError},
};

/// Why an embedded cluster could not do what it was asked.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// There is no place for the temporary directory.
    #[error("cannot make a temporary directory")]
    Temporary(#[source] io::Error),
    /// The files of the cluster could not be made or read.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The addresses of the brokers are invalid.
    #[error(transparent)]
    Addresses(#[from] AddressError),
    /// A broker cannot listen at its address, because another program does.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address.
        address: Address,
        /// What the system says.
        source: io::Error,
    },
    /// The directory holds a cluster with other settings than the caller asked for.
    #[error(
        "the cluster in {} has {found}, not {asked}, and that cannot be changed: ask for what it has, or name another \
         directory", .dir.display()
    )]
    Other {
        /// The directory.
        dir: PathBuf,
        /// The settings of the existing cluster.
        found: String,
        /// The settings that the caller asked for.
        asked: String,
    },
    /// The configuration of a broker is invalid.
    #[error("cannot configure broker {id}")]
    Config {
        /// The broker.
        id: BrokerId,
        /// What is wrong.
        source: ConfigError,
    },
    /// The context file is invalid.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// The system cannot start a thread.
    #[error("cannot start a thread for broker {id}")]
    Thread {
        /// The broker that needs the thread.
        id: BrokerId,
        /// What the system says.
        source: io::Error,
    },
    /// There is no room for a new cluster.
    #[error(
        "{} MiB are needed in {}, and {} are free: make room, or choose another directory",
        .needed.div_ceil(1 << 20), .dir.display(), .free >> 20
    )]
    NoRoom {
        /// The directory for the cluster.
        dir: PathBuf,
        /// What the brokers write before they accept any data. Bytes.
        needed: u64,
        /// The free space. Bytes.
        free: u64,
    },
    /// The log of a broker cannot grow.
    #[error("broker {id} can take no writes: {}", .lacking.shortage())]
    Full {
        /// The broker.
        id: BrokerId,
        /// The resource that it lacks.
        lacking: Resource,
    },
    /// A broker did not start, or ended by itself.
    #[error("broker {id} does not run")]
    Broker {
        /// The broker.
        id: BrokerId,
        /// The cause.
        source: Arc<ServeError>,
    },
    /// The cluster has no such broker.
    #[error("the cluster has no broker {id}; it has 1 to {count}")]
    NoSuchBroker {
        /// The broker that was asked for.
        id: BrokerId,
        /// The number of brokers in the cluster.
        count: usize,
    },
    /// The broker does not run, and only a running broker can be paused or resumed.
    #[error("broker {id} does not run: restart it first")]
    NotRunning {
        /// The broker.
        id: BrokerId,
    },
    /// The broker runs, and only a stopped broker can be restarted.
    #[error("broker {id} runs: kill it first")]
    Running {
        /// The broker.
        id: BrokerId,
    },
    /// The awaited event did not happen in time.
    #[error("waited {} s in vain for {what}; the brokers say: {said}", .waited.as_secs_f64())]
    Deadline {
        /// The awaited event.
        what: String,
        /// How long the caller waited.
        waited: Duration,
        /// The last states of the brokers.
        said: String,
    },
}
