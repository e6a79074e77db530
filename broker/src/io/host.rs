//! The host: whoever runs a broker. The host gives the broker its socket, hears about its status, and decides
//! what an error of the disk ends.
//!
//! A broker with a process of its own has the host [`Process`]. A broker can also share a process with other
//! code, for example in the tests of a user. Such a host can cut the broker's network, and the process
//! survives the broker.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use quinn::AsyncUdpSocket;
use sequor_transport::{address::Address, transport};
use sequor_protocol::Status;
use tokio::{
    runtime::{self, Runtime},
    sync::Notify,
};

use super::{ServeError, process::service::{Line, Service}, net::socket::QuietSocket};
use crate::core::Readiness;

/// Number of tasks that run between two checks of the sockets. It is small, so that the broker soon sees the
/// acknowledgements of its peers.
const EVENT_INTERVAL: u32 = 31;

/// A runtime for one broker alone.
pub(crate) fn new_runtime() -> Result<Runtime, ServeError> {
    let runtime = runtime::Builder::new_current_thread().enable_all().event_interval(EVENT_INTERVAL).build();
    runtime.map_err(|source| ServeError::System { what: "runtime", source })
}

/// Everything that a broker gets from outside its configuration.
pub(crate) trait Host: fmt::Debug {
    /// The one socket of the broker, already bound. The broker calls this once, on its own runtime, just
    /// before it reads the log.
    fn socket(&self, listen: &Address) -> io::Result<Arc<dyn AsyncUdpSocket>>;

    /// Tells the host the status of the broker, after each pass.
    fn observe(&self, status: &Status, readiness: Readiness);

    /// Tells the host that the broker does not serve, because it repairs itself. The text says how far it is.
    fn repairs(&self, _doing: &str) {}

    /// Tells the host that the broker was told to stop.
    fn stopping(&self) {}

    /// Tells the broker to look at once whether its certificates have changed. It also looks by itself.
    fn renewal(&self) -> Arc<Notify> {
        Arc::default()
    }

    /// What an error of the disk ends.
    fn disk_failure(&self) -> DiskFailure;
}

/// What an error of the disk ends. In both cases, nothing that waited for the failed write or sync is
/// acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskFailure {
    /// The whole process, at once. No destructor runs.
    Process,
    /// Only the broker, which returns the error to its host.
    #[cfg(feature = "testing")]
    Broker,
}

/// The host of a broker that is alone in its process.
#[derive(Debug)]
pub(super) struct Process {
    service: Service,
    /// Becomes true at the first pass.
    serves: Arc<AtomicBool>,
    /// The signals that ask for new certificates.
    hangups: Arc<Notify>,
}

impl Process {
    /// The process sets `serves` once its broker serves. `hangups` tell it of new certificates.
    pub(super) fn new(serves: Arc<AtomicBool>, hangups: Arc<Notify>) -> Self {
        Self { service: Service::new(Line::from_environment()), serves, hangups }
    }
}

impl Host for Process {
    fn socket(&self, listen: &Address) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(QuietSocket::new(transport::socket(listen)?)?))
    }

    fn observe(&self, status: &Status, readiness: Readiness) {
        self.serves.store(true, Ordering::Relaxed);
        self.service.observe(status, readiness);
    }

    fn repairs(&self, doing: &str) {
        self.serves.store(true, Ordering::Relaxed);
        self.service.repairs(doing);
    }

    fn stopping(&self) {
        self.service.stopping();
    }

    fn renewal(&self) -> Arc<Notify> {
        Arc::clone(&self.hangups)
    }

    fn disk_failure(&self) -> DiskFailure {
        DiskFailure::Process
    }
}
