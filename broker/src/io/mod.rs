//! The driver layer: runs one broker on a real machine, with sockets, files, threads and a clock.
//!
//! ```text
//!  thread 1, one runtime                                                     thread 2     thread 3
//!  ┌───────────────────────────────────────────────────────────────────┐
//!  │ listener ─► session ─► requests ──┐            ┌─► exchange ─► QUIC│
//!  │          └► peer inbox ───────────┼─► driver ──┼─► peer link ─► QUIC│
//!  │                                   │   (core)   ├─► ticket ─────────┼─► syncer
//!  │             subscription ◄────────┘            └─► spare ──────────┼──────────────► filler
//!  └───────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Input, output *and* the core share one thread. So on the way to an acknowledgement, only the sync moves to
//! another thread, because only the sync blocks. The drawing leaves out the other workers: see `worker.rs`. This layer
//! makes no decision that the core could make. It only handles how bytes come in, how they go out, and how many of them
//! are held.
//!
//! | file | what it holds |
//! |---|---|
//! | `host.rs` | whoever runs the broker: gives it a socket, observes it, decides what a broken disk ends |
//! | `signals.rs`, `service.rs` | the signals to the process, and the messages to a service manager |
//! | `growth.rs` | how large the broker's log can become |
//! | `opening.rs` | from a configuration to a broker that can run |
//! | `driver.rs` | the loop |
//! | `passes.rs` | how long the loop takes, and for what |
//! | `checkpoints.rs` | the state on the disk, so that a start need not apply the whole log |
//! | `scrubs.rs` | finds damage in what a broker has not read for long |
//! | `repair.rs`, `recovering.rs`, `repair_requests.rs` | mends damage with the help of the peers, while the broker does not serve |
//! | `error.rs`, `causes.rs` | why a broker does not start, or stops; an error as one line of the log |
//! | `broker.rs` | what all tasks of a broker share |
//! | `listener.rs`, `door.rs` | who may connect, and in which role; who was turned away |
//! | `client_connection.rs`, `requests.rs`, `exchange.rs`, `subscription.rs`, `client_stream.rs` | one client, and its streams |
//! | `peer_link.rs`, `peer_inbox.rs`, `peer_hello.rs`, `peer_stream.rs` | connections to a peer and from it |
//! | `peers.rs` | the links, which follow the members |
//! | `pins.rs` | which data directory belongs to each peer |
//! | `bar.rs` | marks a data directory that must not be used any more |
//! | `reach.rs` | whether the brokers can reach each other's addresses |
//! | `socket.rs`, `counted_socket.rs` | the one socket, and counts of its traffic |
//! | `worker.rs` | the threads that may block |
//! | `tls.rs`, `reset.rs` | who may connect in which role; how a restart ends old connections |
//! | `credentials.rs` | takes new certificates while the broker serves |
//! | `monitor.rs`, `monitor/`, `spread.rs`, `certificate.rs` | what monitors are told: metrics, readiness, room, certificates |
//! | `limits.rs` | every limit, with its unit |

pub mod process;
mod storage;
mod net;
mod clients;
mod broker;
mod causes;
mod driver;
mod error;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
pub(crate) mod host;
mod limits;
mod monitor;
mod opening;
mod peers;
pub mod tls;
mod worker;

use std::{
    cell::Cell,
    future::pending,
    io,
    pin::{Pin, pin},
    rc::Rc,
    time::Instant,
};

pub use sequor_transport::close::Close;
use sequor_wal::disk::mmap::OpenDirError;
use tokio::{task::LocalSet, time::sleep};

use self::{driver::Driver, host::{Host, Process, new_runtime}, monitor::Monitor, peers::Peers, storage::repair::Fault, process::signals::Signals};
pub use self::{error::{DataError, ServeError}, monitor::{http::{Answer, serve as serve_http}, metrics::Families}, peers::pins::{PINS, PinError, read_pins}, tls::TlsError};
use crate::config::Config;

/// The `tracing` targets that warn only when a state changes. A log filter must not drop their repeated warnings.
pub const STATE_LOG_TARGETS: &[&str] =
    &[module_path!(), driver::LOG_TARGET, peers::peer_link::LOG_TARGET, self::storage::repair::LOG_TARGET, self::storage::scrubs::LOG_TARGET];
/// The `tracing` targets that log each rejected connection at the level `info`. A log filter should rate-limit them.
pub const CONNECTION_LOG_TARGETS: &[&str] = &[self::net::listener::LOG_TARGET];

/// Runs a broker in this thread, as the only task of this process. Signals end the broker (`signals.rs`), and
/// it reports to the service manager (`service.rs`).
///
/// An error of the disk ends the process at once, with exit code 1.
///
/// # Errors
///
/// See [`ServeError`].
pub fn run(config: &Config) -> Result<(), ServeError> {
    let signals = Signals::take().map_err(|source| ServeError::System { what: "signal handlers", source })?;
    let host = Rc::new(Process::new(signals.serves, signals.hangups));
    self::storage::growth::tell(config);
    let stop = Box::pin(async {
        if signals.stop.await.is_err() {
            // Nobody is left who could tell the broker to stop.
            pending::<()>().await;
        }
    });
    new_runtime()?.block_on(run_on(host, config, stop))
}

/// Runs a broker on the current runtime until `stop` completes. When this future is done or dropped, all
/// tasks of the broker have ended, and its threads have finished their current work.
///
/// # Errors
///
/// See [`ServeError`].
pub(crate) async fn run_on(
    host: Rc<dyn Host>,
    config: &Config,
    stop: Pin<Box<dyn Future<Output = ()> + '_>>,
) -> Result<(), ServeError> {
    let has_stopped = Cell::new(false);
    let mut stop = pin!(async {
        stop.await;
        has_stopped.set(true);
    });
    let mut monitor = None;
    let mut repaired: Option<Fault> = None;
    // What an earlier life of this broker had open takes a moment to be free, also after a kill.
    let (mut free_by, mut is_told) = (Instant::now() + limits::FREE_TIMEOUT, false);
    loop {
        let served = serve(Rc::clone(&host), config, &mut monitor, stop.as_mut());
        let ended = LocalSet::new().run_until(served).await;
        let Err(error) = &ended else { return ended };
        if has_stopped.get() {
            return ended;
        }
        if error.may_pass(config) && Instant::now() < free_by {
            if !std::mem::replace(&mut is_told, true) {
                let (why, most_s) = (causes::with_causes(error), limits::FREE_TIMEOUT.as_secs());
                tracing::warn!(why, most_s, "this broker waits a moment, for that may be about to end");
            }
            tokio::select! {
                () = stop.as_mut() => return Ok(()),
                () = sleep(limits::REOPEN_PAUSE) => continue,
            }
        }
        let fault = error.fault().filter(|fault| fault.may_recur() || repaired.as_ref() != Some(fault));
        let (Some(fault), Some(monitor)) = (fault, &monitor) else { return ended };
        let what = causes::with_causes(error);
        tracing::warn!(what, "this broker repairs itself with the help of the others, and then goes on");
        let mended = LocalSet::new();
        let mended = mended.run_until(async {
            tokio::select! {
                mended = self::storage::repair::repair(config, &*host, monitor, &fault) => Some(mended),
                () = stop.as_mut() => None,
            }
        });
        match mended.await {
            None => return Ok(()),
            Some(Ok(())) => {
                (repaired, free_by) = (Some(fault), Instant::now() + limits::REOPEN_TIMEOUT);
            }
            Some(Err(failure)) => {
                return Err(ServeError::Unrepaired { what, why: causes::with_causes(&failure) });
            }
        }
        monitor.say(monitor::READING);
    }
}

impl ServeError {
    /// Whether somebody else has the directory or an address: perhaps an earlier life of this broker.
    fn is_in_use(&self) -> bool {
        match self {
            Self::Directory(OpenDirError::InUse { .. }) => true,
            Self::Bind { source, .. } | Self::Http { source, .. } => {
                source.kind() == io::ErrorKind::AddrInUse
            }
            _ => false,
        }
    }

    /// Whether the same start may succeed a moment later. Who copies new certificates is not done at once.
    fn may_pass(&self, config: &Config) -> bool {
        self.is_in_use() || matches!(self, Self::Tls(_)) && tls::credentials::are_changing(&config.tls)
    }
}

async fn serve(
    host: Rc<dyn Host>,
    config: &Config,
    monitor: &mut Option<Monitor>,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<(), ServeError> {
    let monitor = match monitor {
        Some(monitor) => monitor,
        none => none.insert(Monitor::start(&config.data, config.http)?),
    };
    let (broker, checkpoints) = opening::open(config, &*host)?;
    let renewal = host.renewal();
    let peers = Peers::of(&broker);
    let driver =
        Driver::new(Rc::clone(&broker), Rc::clone(&peers), host, checkpoints, monitor, config.scrub_every());
    let driver = driver.map_err(|source| ServeError::System { what: "threads", source })?;
    broker.spawn(self::net::listener::listen(Rc::clone(&broker), peers));
    broker.spawn(tls::credentials::follow(broker.network().credentials.clone(), renewal));
    if let Some(known_at) = broker.known_at() {
        broker.spawn(peers::reach::warn_if_elsewhere(broker.network().listens_on, known_at));
    }
    tracing::info!(address = %broker.network().listens_on, data = %config.data.display(), "serving");
    let ended = driver.run(stop).await;
    if matches!(ended, Err(ServeError::Damaged(_) | ServeError::Behind { .. })) {
        // The process goes on, and needs the socket again.
        broker.close_door();
        broker.network().close(Close::Stopping, b"this broker starts again").await;
    }
    ended
}
