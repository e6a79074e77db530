//! Runs one broker in its own thread with its own runtime, to behave as much like a separate process as possible.
//!
//! ```text
//!   Cluster ── Stop, Pause, Kill ──► thread: runtime ─► broker::io, as in `sequor serve`
//!           ◄── BrokerStateMap: status after each iteration, and exit result
//! ```
//!
//! | command | like | what happens |
//! |---|---|---|
//! | `Stop` | SIGTERM | the broker transfers leadership, responds, syncs, and notifies its clients and peers |
//! | `Kill` | SIGKILL | its runtime is dropped and not polled again: no packet is sent, nothing more is written |
//! | `Pause` | SIGSTOP | the thread blocks until it is resumed; datagrams queue up in the socket |
//!
//! A disk operation that is in progress when a command arrives completes, as it would in a process.

use std::{
    io,
    net::UdpSocket,
    rc::Rc,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, mpsc as blocking},
    thread,
    time::Duration,
};

use quinn::{AsyncUdpSocket, Runtime as _, TokioRuntime};
use sequor_client::Address;
use sequor_protocol::{BrokerId, BrokerStatus};
use sequor_transport::quic;
use tokio::sync::{mpsc, oneshot};

use super::{
    broker_statuses::{BrokerState, BrokerStateMap},
    lossy_udp_socket::LossySocket,
    network_faults::TestClusterNetwork,
};
use crate::{
    config::Config,
    core::BrokerReadiness,
    io::{
        ServeError,
        host_environment::{DiskFailurePolicy, HostEnvironment, new_paced_runtime},
        run_on_host,
    },
};

/// A command to a broker's thread.
#[derive(Debug)]
enum ThreadCommand {
    /// Shut down gracefully, as on SIGTERM.
    Stop,
    /// Pause, as on SIGSTOP. The thread responds just before it blocks.
    Pause(oneshot::Sender<()>),
    /// Exit immediately, as on SIGKILL.
    Kill,
}

/// How to stop a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopMode {
    /// Gracefully, as on SIGTERM.
    Graceful,
    /// Immediately, as on SIGKILL.
    Kill,
}

/// Everything that the thread of a broker needs to start.
#[derive(Debug)]
pub(super) struct BrokerThreadConfig {
    pub(super) id: BrokerId,
    pub(super) config: Config,
    pub(super) network: Arc<TestClusterNetwork>,
    pub(super) status_map: Arc<BrokerStateMap>,
    /// An already bound socket, which the broker clones. If `None`, the broker binds its own socket.
    pub(super) socket: Option<Arc<UdpSocket>>,
}

/// The handle to a broker's thread. Dropping it kills the broker, but does not wait for the thread.
#[derive(Debug)]
pub(super) struct BrokerThread {
    commands: mpsc::UnboundedSender<ThreadCommand>,
    pause_gate: Arc<PauseGate>,
    /// A channel that disconnects when the broker's thread is about to exit.
    exit_receiver: blocking::Receiver<()>,
    thread: thread::JoinHandle<()>,
}

impl BrokerThread {
    /// Spawns the thread, and adds its broker to the status map.
    ///
    /// # Errors
    ///
    /// Returns an error if the operating system cannot spawn a thread.
    pub(super) fn start(start: BrokerThreadConfig) -> io::Result<Self> {
        let (commands, receiver) = mpsc::unbounded_channel();
        let (alive_sender, exit_receiver) = blocking::channel();
        let pause_gate = Arc::new(PauseGate::default());
        let thread_gate = Arc::clone(&pause_gate);
        start.status_map.set(start.id, BrokerState::Opening);

        let name = format!("sequor-broker-{}", start.id);
        let thread = thread::Builder::new().name(name).spawn(move || {
            let _held_until_exit: blocking::Sender<()> = alive_sender;
            thread_main(start, receiver, &thread_gate);
        })?;
        Ok(Self { commands, pause_gate, exit_receiver, thread })
    }

    /// Signals the broker to stop, even if it is paused.
    pub(super) fn signal_stop(&self, mode: StopMode) {
        let command = if mode == StopMode::Graceful { ThreadCommand::Stop } else { ThreadCommand::Kill };
        // Sending fails only if the thread has already exited.
        let _ended = self.commands.send(command);
        self.pause_gate.open();
    }

    /// Signals the thread to pause. The returned receiver completes when the thread blocks, and fails if the thread
    /// exits first.
    pub(super) fn pause(&self) -> oneshot::Receiver<()> {
        let (paused_sender, paused) = oneshot::channel();
        self.pause_gate.close();
        let _ended = self.commands.send(ThreadCommand::Pause(paused_sender));
        paused
    }

    /// Resumes a paused thread.
    pub(super) fn resume(&self) {
        self.pause_gate.open();
    }

    /// Returns whether the thread is paused, or will pause as soon as it can.
    pub(super) fn is_paused(&self) -> bool {
        *self.pause_gate.is_closed()
    }

    /// Blocks until a stopping thread has exited, for at most `timeout`.
    pub(super) fn join(self, timeout: Duration) -> Result<(), JoinTimeout> {
        match self.exit_receiver.recv_timeout(timeout) {
            Err(blocking::RecvTimeoutError::Timeout) => Err(JoinTimeout),
            Ok(()) | Err(blocking::RecvTimeoutError::Disconnected) => {
                // A panic has already been reported in the status map and on stderr.
                let _panicked = self.thread.join();
                Ok(())
            }
        }
    }
}

/// Error: a broker's thread did not exit in time. The thread keeps running in the background until its disk operation
/// completes.
#[derive(Debug)]
pub(super) struct JoinTimeout;

/// Blocks a broker's thread for as long as the broker is paused.
#[derive(Debug, Default)]
struct PauseGate {
    is_closed: Mutex<bool>,
    changed: Condvar,
}

impl PauseGate {
    fn close(&self) {
        *self.is_closed() = true;
    }

    fn open(&self) {
        *self.is_closed() = false;
        self.changed.notify_all();
    }

    /// Blocks the calling thread until the broker is resumed.
    fn wait_until_open(&self) {
        let passed = self.changed.wait_while(self.is_closed(), |closed| *closed);
        drop(passed.unwrap_or_else(PoisonError::into_inner));
    }

    fn is_closed(&self) -> MutexGuard<'_, bool> {
        self.is_closed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The main function of a broker's thread.
fn thread_main(
    start: BrokerThreadConfig,
    commands: mpsc::UnboundedReceiver<ThreadCommand>,
    gate: &PauseGate,
) {
    let BrokerThreadConfig { id, config, network, status_map, socket } = start;
    // Use the highest level, so that no filter removes the span that names the broker in every log line.
    let _span = tracing::error_span!("broker", %id).entered();
    let mut exit_guard = ExitGuard { id, status_map: Arc::clone(&status_map), exit_result: None };
    let host = TestEnvironment { id, network, status_map, socket };
    exit_guard.exit_result = Some(serve(host, &config, commands, gate));
}

fn serve(
    host: TestEnvironment,
    config: &Config,
    commands: mpsc::UnboundedReceiver<ThreadCommand>,
    gate: &PauseGate,
) -> Result<(), ServeError> {
    let (runtime, pacer) = new_paced_runtime(config.commit_delay())?;
    let (stop, stopped) = oneshot::channel();
    let shutdown = Box::pin(async {
        if stopped.await.is_err() {
            // The command handler is gone, so the broker is about to be killed.
            std::future::pending::<()>().await;
        }
    });
    let broker = run_on_host(Rc::new(host), config, pacer, shutdown);
    let ended = runtime.block_on(async {
        tokio::select! {
            ended = broker => ended,
            () = handle_commands(commands, stop, gate) => Ok(()),
        }
    });

    // The remaining tasks are dropped and never polled again, so no packet is sent.
    drop(runtime);
    ended
}

/// Executes the commands. Returns when the broker is to be killed.
async fn handle_commands(
    mut commands: mpsc::UnboundedReceiver<ThreadCommand>,
    stop: oneshot::Sender<()>,
    gate: &PauseGate,
) {
    let mut stop = Some(stop);
    while let Some(command) = commands.recv().await {
        match command {
            ThreadCommand::Stop => {
                // A second stop command has no effect.
                if let Some(stop) = stop.take() {
                    let _ended = stop.send(());
                }
            }
            ThreadCommand::Pause(paused_sender) => {
                let _receiver_dropped = paused_sender.send(());
                gate.wait_until_open();
            }
            ThreadCommand::Kill => return,
        }
    }
}

/// Publishes the exit result of the thread in the status map, even after a panic.
struct ExitGuard {
    id: BrokerId,
    status_map: Arc<BrokerStateMap>,
    exit_result: Option<Result<(), ServeError>>,
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        let ended = self.exit_result.take().unwrap_or(Err(ServeError::Panicked));
        self.status_map.set(self.id, BrokerState::Exited(ended.map_err(Arc::new)));
    }
}

/// The host environment of one in-process test broker.
#[derive(Debug)]
struct TestEnvironment {
    id: BrokerId,
    network: Arc<TestClusterNetwork>,
    status_map: Arc<BrokerStateMap>,
    socket: Option<Arc<UdpSocket>>,
}

impl HostEnvironment for TestEnvironment {
    fn socket(&self, listen: &Address) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let socket = match &self.socket {
            Some(bound) => bound.try_clone()?,
            None => quic::bind_socket(listen)?,
        };
        let inner = TokioRuntime.wrap_udp_socket(socket)?;
        Ok(Arc::new(LossySocket { broker: self.id, network: Arc::clone(&self.network), inner }))
    }

    fn observe(&self, status: &BrokerStatus, readiness: BrokerReadiness) {
        self.status_map.update_status(status, readiness);
    }

    fn disk_failure_policy(&self) -> DiskFailurePolicy {
        DiskFailurePolicy::Broker
    }
}
