//! The seat: one broker in its own thread, with its own runtime. This is as close to a process as a thread
//! can get.
//!
//! ```text
//!   Cluster ── Stop, Pause, Die ──►  thread: runtime ─► broker::io, the same that `serve` runs
//!           ◄── Board: status after each pass, and how it ended
//! ```
//!
//! | order | like | what happens |
//! |---|---|---|
//! | `Stop` | SIGTERM | the broker hands leadership over, answers, syncs, and tells its clients and peers |
//! | `Die` | SIGKILL | its runtime is dropped and not polled again: no packet leaves, nothing more is written |
//! | `Pause` | SIGSTOP | the thread blocks until it is resumed; datagrams wait in the socket |
//!
//! A disk operation that is in progress when an order comes is finished, as it would be for a process.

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
use sequor_transport::transport;
use sequor_protocol::{BrokerId, Status};
use tokio::sync::{mpsc, oneshot};

use super::{
    board::{Board, State},
    network::Network,
    socket::LossySocket,
};
use crate::{
    config::Config,
    core::Readiness,
    io::{
        ServeError,
        host::{DiskFailure, Host, new_runtime},
        run_on,
    },
};

/// An order to a broker's thread.
#[derive(Debug)]
enum Order {
    /// End like after SIGTERM.
    Stop,
    /// Stop like after SIGSTOP. The thread answers just before it blocks.
    Pause(oneshot::Sender<()>),
    /// End like after SIGKILL.
    Die,
}

/// How a broker should end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Like after SIGTERM.
    Stop,
    /// Like after SIGKILL.
    Die,
}

/// Everything that the thread of a broker needs to start.
#[derive(Debug)]
pub(super) struct Start {
    pub(super) id: BrokerId,
    pub(super) config: Config,
    pub(super) network: Arc<Network>,
    pub(super) board: Arc<Board>,
    /// An already bound socket, of which the broker uses a copy. Without it, the broker binds its own.
    pub(super) socket: Option<Arc<UdpSocket>>,
}

/// The thread of a broker. Dropping this tells the broker to die, but does not wait for it.
#[derive(Debug)]
pub(super) struct Seat {
    orders: mpsc::UnboundedSender<Order>,
    gate: Arc<Gate>,
    /// Disconnects when the thread is about to end.
    alive: blocking::Receiver<()>,
    thread: thread::JoinHandle<()>,
}

impl Seat {
    /// Starts the thread. From now on, the board shows its state.
    ///
    /// # Errors
    ///
    /// The system cannot start a thread.
    pub(super) fn start(start: Start) -> io::Result<Self> {
        let (orders, todo) = mpsc::unbounded_channel();
        let (life, alive) = blocking::channel();
        let gate = Arc::new(Gate::default());
        let gate_too = Arc::clone(&gate);
        start.board.set(start.id, State::Opening);
        let name = format!("sequor-broker-{}", start.id);
        let thread = thread::Builder::new().name(name).spawn(move || {
            let _until_the_end: blocking::Sender<()> = life;
            live(start, todo, &gate_too);
        })?;
        Ok(Self { orders, gate, alive, thread })
    }

    /// Tells the broker to end, even if it is paused.
    pub(super) fn end(&self, how: End) {
        let order = if how == End::Stop { Order::Stop } else { Order::Die };
        // This fails only if the thread has already ended.
        let _ended = self.orders.send(order);
        self.gate.open();
    }

    /// Tells the thread to pause. The returned receiver gets an answer when the thread blocks, and an error
    /// if the thread ends first.
    pub(super) fn pause(&self) -> oneshot::Receiver<()> {
        let (standing, stands) = oneshot::channel();
        self.gate.close();
        let _ended = self.orders.send(Order::Pause(standing));
        stands
    }

    /// Lets the thread go on.
    pub(super) fn resume(&self) {
        self.gate.open();
    }

    /// Whether the thread is paused, or will pause as soon as it can.
    pub(super) fn is_paused(&self) -> bool {
        *self.gate.closed()
    }

    /// Waits until a thread that was told to end has ended, for at most `patience`. Blocks.
    pub(super) fn join(self, patience: Duration) -> Result<(), StillAlive> {
        match self.alive.recv_timeout(patience) {
            Err(blocking::RecvTimeoutError::Timeout) => Err(StillAlive),
            Ok(()) | Err(blocking::RecvTimeoutError::Disconnected) => {
                // If the thread panicked, the board and stderr already show that.
                let _panicked = self.thread.join();
                Ok(())
            }
        }
    }
}

/// The thread did not end in time. It runs on in the background until its disk answers.
#[derive(Debug)]
pub(super) struct StillAlive;

/// The gate at which a paused thread waits.
#[derive(Debug, Default)]
struct Gate {
    closed: Mutex<bool>,
    moved: Condvar,
}

impl Gate {
    fn close(&self) {
        *self.closed() = true;
    }

    fn open(&self) {
        *self.closed() = false;
        self.moved.notify_all();
    }

    /// Blocks while the gate is closed.
    fn pass(&self) {
        let passed = self.moved.wait_while(self.closed(), |closed| *closed);
        drop(passed.unwrap_or_else(PoisonError::into_inner));
    }

    fn closed(&self) -> MutexGuard<'_, bool> {
        self.closed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The code of the thread, from its start to its end.
fn live(start: Start, orders: mpsc::UnboundedReceiver<Order>, gate: &Gate) {
    let Start { id, config, network, board, socket } = start;
    // Use the highest level. If a filter left out the span, its log lines would not name the broker.
    let _in_every_line = tracing::error_span!("broker", %id).entered();
    let mut obituary = Obituary { id, board: Arc::clone(&board), ended: None };
    let host = Tenant { id, network, board, socket };
    obituary.ended = Some(serve(host, &config, orders, gate));
}

fn serve(
    host: Tenant,
    config: &Config,
    orders: mpsc::UnboundedReceiver<Order>,
    gate: &Gate,
) -> Result<(), ServeError> {
    let runtime = new_runtime()?;
    let (stop, stopped) = oneshot::channel();
    let told_to_stop = Box::pin(async {
        if stopped.await.is_err() {
            // Nobody is left who could tell the broker to stop. It is about to die.
            std::future::pending::<()>().await;
        }
    });
    let broker = run_on(Rc::new(host), config, told_to_stop);
    let ended = runtime.block_on(async {
        tokio::select! {
            ended = broker => ended,
            () = obey(orders, stop, gate) => Ok(()),
        }
    });
    // The remaining tasks are dropped and never polled again, so no packet leaves.
    drop(runtime);
    ended
}

/// Carries out the orders. Returns when the broker must die.
async fn obey(mut orders: mpsc::UnboundedReceiver<Order>, stop: oneshot::Sender<()>, gate: &Gate) {
    let mut stop = Some(stop);
    while let Some(order) = orders.recv().await {
        match order {
            Order::Stop => {
                // A second order to stop has no effect.
                if let Some(stop) = stop.take() {
                    let _ended = stop.send(());
                }
            }
            Order::Pause(standing) => {
                let _nobody_waits = standing.send(());
                gate.pass();
            }
            Order::Die => return,
        }
    }
}

/// Writes on the board how the thread ended, even after a panic.
struct Obituary {
    id: BrokerId,
    board: Arc<Board>,
    ended: Option<Result<(), ServeError>>,
}

impl Drop for Obituary {
    fn drop(&mut self) {
        let ended = self.ended.take().unwrap_or(Err(ServeError::Panicked));
        self.board.set(self.id, State::Ended(ended.map_err(Arc::new)));
    }
}

/// The host of one broker in a process with several brokers.
#[derive(Debug)]
struct Tenant {
    id: BrokerId,
    network: Arc<Network>,
    board: Arc<Board>,
    socket: Option<Arc<UdpSocket>>,
}

impl Host for Tenant {
    fn socket(&self, listen: &Address) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let socket = match &self.socket {
            Some(bound) => bound.try_clone()?,
            None => transport::socket(listen)?,
        };
        let inner = TokioRuntime.wrap_udp_socket(socket)?;
        Ok(Arc::new(LossySocket { broker: self.id, network: Arc::clone(&self.network), inner }))
    }

    fn observe(&self, status: &Status, readiness: Readiness) {
        self.board.observe(status, readiness);
    }

    fn disk_failure(&self) -> DiskFailure {
        DiskFailure::Broker
    }
}
