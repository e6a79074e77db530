//! The I/O layer: runs one broker on a real machine, with sockets, files, threads and a clock.
//!
//! ```text
//!  thread 1, one runtime                                                     thread 2     thread 3
//!  ┌─────────────────────────────────────────────────────────────────────┐
//!  │ listener ─► client ─► requests ───┐            ┌─► responses ─► QUIC│
//!  │          └► peer inbox ───────────┼─► driver ──┼─► peer link ─► QUIC│
//!  │                                   │   (core)   ├─► write task ──────┼─► syncer
//!  │             subscription ◄────────┘            └─► preallocate ─────┼──────────────► preallocator
//!  └─────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Network I/O and the core share one thread. On the write path only the fsync runs on another thread, because only the
//! fsync blocks. The diagram omits the other background threads: see `worker_thread.rs`. The I/O layer makes no
//! decision that the core could make. It only moves bytes in and out, and limits how many are buffered.
//!
//! | module | contents |
//! |---|---|
//! | `startup.rs`, `event_loop.rs` | startup, from a configuration to a runnable broker; the event loop |
//! | `host_environment.rs` | the environment of a broker: provides its socket, observes it, and handles disk failures |
//! | `shared_broker_state.rs`, `worker_thread.rs` | state shared by all tasks of a broker; threads for blocking work |
//! | `iteration_pacer.rs` | fewer wake-ups and larger entries while many clients write |
//! | `net/` | the UDP socket, and the listener that accepts or rejects connections |
//! | `tls/` | authentication and roles; reloading of certificates |
//! | `clients/` | client connections and their streams |
//! | `peers/` | outgoing and incoming peer connections |
//! | `relay/` | tunnels for clients that cannot reach a member directly; the TCP port |
//! | `storage/` | checkpoints, scrubs, and repair from peers |
//! | `monitor/` | metrics and health checks |
//! | `process/` | signals, and notifications to a service manager |
//! | `error.rs`, `error_chain.rs` | startup and runtime errors; formatting an error chain as one line |
//! | `limits.rs` | all timeouts and limits of this layer |
//! | `fuzz.rs` | fuzz entry points |

mod clients;
mod error;
mod error_chain;
mod event_loop;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
pub(crate) mod host_environment;
mod iteration_pacer;
mod limits;
mod monitor;
mod net;
mod peers;
pub mod process;
mod relay;
mod shared_broker_state;
mod startup;
mod storage;
pub mod tls;
mod worker_thread;

use std::{
    cell::Cell,
    future::pending,
    io,
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    time::Instant,
};

pub use sequor_transport::close_codes::CloseCode;
use sequor_wal::disk::mmap::OpenDirError;
use tokio::{task::LocalSet, time::sleep};

#[cfg(feature = "setup")]
pub(crate) use self::net::stateless_reset::RESET_SECRET_FILE;
pub use self::{
    error::{DataDirError, ServeError},
    monitor::{
        http::{HttpResponse, serve as serve_http},
        metrics::MetricsBuilder,
    },
    peers::{
        peer_incarnations::{IncarnationPinError, PINS_FILE, read_pins},
        readdress::{ReaddressError, readdress},
    },
    storage::format_check::check_data_format,
    tls::TlsError,
};
use self::{
    event_loop::BrokerEventLoop,
    host_environment::{HostEnvironment, StandaloneEnvironment, new_paced_runtime},
    iteration_pacer::IterationPacer,
    monitor::MonitorHandle,
    peers::PeerConnections,
    process::signals::SignalBridge,
    startup::BoundSocket,
    storage::repair::{FaultDetection, RepairFailure, RepairableFault, repair},
};
use crate::config::Config;

/// The `tracing` targets that warn only when a state changes. A log filter must not drop their repeated warnings.
pub const STATE_LOG_TARGETS: &[&str] = &[
    module_path!(),
    event_loop::LOG_TARGET,
    peers::outbound_connection::LOG_TARGET,
    self::storage::repair::LOG_TARGET,
    self::storage::background_scrub::LOG_TARGET,
];
/// The `tracing` targets that log each rejected connection at the level `info`. A log filter should rate-limit them.
pub const CONNECTION_LOG_TARGETS: &[&str] = &[self::net::listener::LOG_TARGET, relay::LOG_TARGET];

/// Runs a standalone broker on the current thread until a signal stops it (`process/signals.rs`). The broker reports
/// its state to the service manager (`process/systemd_notify.rs`).
///
/// A disk error terminates the process immediately, with exit code 1.
///
/// # Errors
///
/// Returns a [`ServeError`] if the broker cannot start (its data directory, certificates or addresses are unusable), or
/// if it has to stop (it halts, panics, or has corruption that its peers cannot repair).
pub fn run(config: &Config) -> Result<(), ServeError> {
    let signals =
        SignalBridge::install().map_err(|source| ServeError::System { what: "signal handlers", source })?;
    let host = Rc::new(StandaloneEnvironment::new(signals.is_serving, signals.sighup_notify));
    self::storage::log_capacity_message::report_log_capacity(config);

    let stop = Box::pin(async {
        if signals.stop_receiver.await.is_err() {
            // The signal handler is gone, so no stop request can arrive.
            pending::<()>().await;
        }
    });
    let (runtime, pacer) = new_paced_runtime(config.commit_delay())?;
    runtime.block_on(run_on_host(host, config, pacer, stop))
}

/// Runs a broker on the current runtime until `stop` completes. When this future completes or is dropped, all tasks of
/// the broker have ended, and its background threads have finished their current operation.
///
/// # Errors
///
/// Returns a [`ServeError`] if the broker cannot start or has to stop.
pub(crate) async fn run_on_host(
    host: Rc<dyn HostEnvironment>,
    config: &Config,
    pacer: Arc<IterationPacer>,
    stop: Pin<Box<dyn Future<Output = ()> + '_>>,
) -> Result<(), ServeError> {
    let has_stopped = Cell::new(false);
    let mut stop = pin!(async {
        stop.await;
        has_stopped.set(true);
    });
    let mut monitor = None;
    let socket = BoundSocket::new();
    let mut repaired: Option<RepairableFault> = None;

    // A previous process of this broker takes a moment to release its files and sockets, even after a kill.
    let mut retry_deadline = Instant::now() + limits::STARTUP_RETRY_TIMEOUT;
    let mut has_logged = false;
    loop {
        let served =
            serve(Rc::clone(&host), config, &socket, Arc::clone(&pacer), &mut monitor, stop.as_mut());
        let result = LocalSet::new().run_until(served).await;
        let Err(error) = &result else { return result };
        if has_stopped.get() {
            return result;
        }

        if error.may_be_transient(config) && Instant::now() < retry_deadline {
            if !std::mem::replace(&mut has_logged, true) {
                let error = error_chain::format_error_chain(error);
                let timeout_s = limits::STARTUP_RETRY_TIMEOUT.as_secs();
                tracing::warn!(
                    error,
                    timeout_s,
                    "startup failed with an error that may be transient; retrying"
                );
            }
            tokio::select! {
                () = stop.as_mut() => return Ok(()),
                () = sleep(limits::REOPEN_BACKOFF) => continue,
            }
        }

        let fault =
            error.repairable_fault().filter(|fault| fault.may_recur() || repaired.as_ref() != Some(fault));
        let (Some(fault), Some(monitor)) = (fault, &monitor) else { return result };

        let detection = match error {
            ServeError::Corrupt(_) | ServeError::NeedsSnapshot { .. } => FaultDetection::WhileServing,
            _ if matches!(repaired, Some(RepairableFault::Log(_))) => FaultDetection::AfterRepair,
            _ => FaultDetection::AtStartup,
        };
        let what = error_chain::format_error_chain(error);
        tracing::warn!(what, "repairing this broker from its peers; it will resume serving afterwards");

        let repair_result = LocalSet::new();
        let repair_result = repair_result.run_until(async {
            tokio::select! {
                repair_result = repair(config, &*host, &socket, monitor, &fault, detection) => Some(repair_result),
                () = stop.as_mut() => None,
            }
        });

        match Box::pin(repair_result).await {
            None => return Ok(()),
            Some(Ok(())) => {
                repaired = Some(fault);
                retry_deadline = Instant::now() + limits::REOPEN_TIMEOUT;
            }
            Some(Err(RepairFailure::Outdated(error))) => {
                return Err(ServeError::Halted { reason: error.to_string() });
            }
            Some(Err(failure)) => {
                return Err(ServeError::RepairFailed {
                    what,
                    reason: error_chain::format_error_chain(&failure),
                });
            }
        }
        monitor.set_not_serving_reason(monitor::READING_LOG);
    }
}

impl ServeError {
    /// Returns whether another process, perhaps a previous run of this broker, holds the directory or an address.
    fn is_resource_in_use(&self) -> bool {
        match self {
            Self::Directory(OpenDirError::InUse { .. }) => true,
            Self::Bind { source, .. } | Self::Http { source, .. } => {
                source.kind() == io::ErrorKind::AddrInUse
            }
            _ => false,
        }
    }

    /// Returns whether startup may succeed if retried shortly: another process still holds a resource, or the
    /// certificate files have just changed and may be only partly replaced.
    fn may_be_transient(&self, config: &Config) -> bool {
        self.is_resource_in_use()
            || matches!(self, Self::Tls(_)) && tls::credentials::have_files_just_changed(&config.tls)
    }
}

async fn serve(
    host: Rc<dyn HostEnvironment>,
    config: &Config,
    socket: &BoundSocket,
    pacer: Arc<IterationPacer>,
    monitor: &mut Option<MonitorHandle>,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<(), ServeError> {
    let monitor = match monitor {
        Some(monitor) => monitor,
        none => none.insert(MonitorHandle::start(&config.data, config.http)?),
    };
    let (broker, checkpoints) = startup::open_broker(config, &*host, socket, pacer)?;
    let renewal = host.reload_signal();
    let peers = PeerConnections::start(&broker);
    let relay = relay::Relay::start(&broker, Rc::clone(&peers), monitor.relay_metrics())?;
    let driver =
        BrokerEventLoop::new(Rc::clone(&broker), Rc::clone(&peers), host, checkpoints, monitor, config);

    let driver = driver.map_err(|source| ServeError::System { what: "threads", source })?;
    broker.spawn(peers::connectivity::advise_without_leader(Rc::clone(&peers)));
    broker.spawn(self::net::listener::listen(Rc::clone(&broker), peers, relay.acceptor()));
    broker.spawn(tls::credentials::reload_on_change(broker.network().credentials.clone(), renewal));
    if let Some(advertised) = broker.advertised_address() {
        broker
            .spawn(peers::connectivity::warn_on_address_mismatch(broker.network().local_address, advertised));
    }

    tracing::info!(address = %broker.network().local_address, data = %config.data.display(), "serving");
    let result = driver.run(stop).await;
    if result.as_ref().is_err_and(|error| error.repairable_fault().is_some()) {
        // Stop accepting connections, because the process keeps running and reuses the socket.
        broker.stop_accepting();
        broker.network().close(CloseCode::Stopping, b"this broker is restarting").await;
    }

    if matches!(result, Err(ServeError::Corrupt(_))) {
        storage::repair::checkpoint_halted_core(&broker).await;
    }
    result
}
