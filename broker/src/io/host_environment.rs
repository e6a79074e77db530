//! The host: the environment that runs a broker. The host provides the broker's socket, observes its status, and
//! decides whether a disk error terminates the process or only the broker.
//!
//! A broker in its own process has the host [`StandaloneEnvironment`]. A broker can also be embedded in a process with
//! other code, for example in a user's tests. Such a host can disconnect the broker's network, and the process outlives
//! the broker.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quinn::AsyncUdpSocket;
use sequor_protocol::BrokerStatus;
use sequor_transport::{address::Address, quic};
use tokio::{
    runtime::{self, Runtime},
    sync::Notify,
};

use super::{
    ServeError,
    iteration_pacer::IterationPacer,
    net::udp_socket::LowWakeupSocket,
    process::systemd_notify::{NotifySocket, ServiceNotifier},
};
use crate::core::BrokerReadiness;

/// Number of tasks that run between two polls of the sockets. It is small, so that the broker sees its peers'
/// acknowledgements quickly.
const EVENT_INTERVAL: u32 = 31;

/// Creates a single-threaded runtime for a background thread of a broker.
pub(super) fn new_runtime() -> Result<Runtime, ServeError> {
    build_runtime(&mut runtime::Builder::new_current_thread())
}

/// Creates the runtime for the thread of a broker's core, and the pacer of its iterations.
pub(crate) fn new_paced_runtime(
    commit_delay: Duration,
) -> Result<(Runtime, Arc<IterationPacer>), ServeError> {
    let pacer = Arc::new(IterationPacer::new(commit_delay));
    let on_park = Arc::clone(&pacer);
    let mut builder = runtime::Builder::new_current_thread();
    builder.on_thread_park(move || on_park.sleep_rest_of_interval()).thread_keep_alive(Duration::MAX);
    let runtime = build_runtime(&mut builder)?;

    // If a limit on memory or tasks prevents a new thread, tokio queues blocking work for an existing one, and panics
    // if there is none. The first blocking thread therefore starts now, and never exits.
    runtime.spawn_blocking(|| ());
    Ok((runtime, pacer))
}

fn build_runtime(builder: &mut runtime::Builder) -> Result<Runtime, ServeError> {
    let runtime = builder.enable_all().event_interval(EVENT_INTERVAL).build();
    runtime.map_err(|source| ServeError::System { what: "runtime", source })
}

/// The environment that runs a broker: provides its socket, observes its status, and sets the policy for disk errors.
pub(crate) trait HostEnvironment: fmt::Debug {
    /// Returns the broker's bound socket. The broker calls this once, on its own runtime, just before it reads the log.
    fn socket(&self, listen: &Address) -> io::Result<Arc<dyn AsyncUdpSocket>>;

    /// Returns whether the broker may dial peers from further sockets. They would bypass the network faults of a host.
    fn allows_further_sockets(&self) -> bool {
        false
    }

    /// Reports the broker's status to the host after each event-loop iteration.
    fn observe(&self, status: &BrokerStatus, readiness: BrokerReadiness);

    /// Reports that the broker is not serving because it is repairing itself. The text describes the progress.
    fn report_repair(&self, _progress: &str) {}

    /// Reports that the broker has started to shut down.
    fn report_stopping(&self) {}

    /// Returns the notification that makes the broker reload its certificates immediately. The broker also polls them.
    fn reload_signal(&self) -> Arc<Notify> {
        Arc::default()
    }

    /// Returns whether a disk error terminates the whole process or only the broker.
    fn disk_failure_policy(&self) -> DiskFailurePolicy;
}

/// Whether a disk error terminates the whole process or only the broker. In both cases, nothing that depended on the
/// failed write or fsync is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskFailurePolicy {
    /// Terminate the whole process at once. No destructor runs.
    Process,
    /// Stop only the broker, which returns the error to its host.
    #[cfg(feature = "testing")]
    Broker,
}

/// The host for a standalone broker, which has its own process.
#[derive(Debug)]
pub(super) struct StandaloneEnvironment {
    service_notifier: ServiceNotifier,
    /// Set to `true` at the broker's first event-loop iteration.
    is_serving: Arc<AtomicBool>,
    /// Notified on SIGHUP, which requests a certificate reload.
    tls_reload_signal: Arc<Notify>,
}

impl StandaloneEnvironment {
    /// Creates the host. It sets `is_serving` once its broker is serving. `hangups` triggers certificate reloads.
    pub(super) fn new(is_serving: Arc<AtomicBool>, hangups: Arc<Notify>) -> Self {
        Self {
            service_notifier: ServiceNotifier::new(NotifySocket::from_environment()),
            is_serving,
            tls_reload_signal: hangups,
        }
    }
}

impl HostEnvironment for StandaloneEnvironment {
    fn socket(&self, listen: &Address) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(LowWakeupSocket::new(quic::bind_socket(listen)?)?))
    }

    fn allows_further_sockets(&self) -> bool {
        true
    }

    fn observe(&self, status: &BrokerStatus, readiness: BrokerReadiness) {
        self.is_serving.store(true, Ordering::Relaxed);
        self.service_notifier.report_status(status, readiness);
    }

    fn report_repair(&self, progress: &str) {
        self.is_serving.store(true, Ordering::Relaxed);
        self.service_notifier.report_repair(progress);
    }

    fn report_stopping(&self) {
        self.service_notifier.report_stopping();
    }

    fn reload_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.tls_reload_signal)
    }

    fn disk_failure_policy(&self) -> DiskFailurePolicy {
        DiskFailurePolicy::Process
    }
}
