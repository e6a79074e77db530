//! Signal handling for a process that runs one broker.
//!
//! | signal | effect |
//! |---|---|
//! | SIGTERM, SIGINT | transfers leadership, sends pending responses, fsyncs, exits. During startup: exits at once |
//! | the same signal again | exits immediately |
//! | SIGHUP | shuts down if started from a terminal, which is now gone; otherwise reloads the certificates |
//! | SIGHUP or SIGINT, if ignored at startup (`nohup`, `&` in a script) | none |
//! | SIGUSR1, SIGUSR2 | none: other programs use them, and the default action would terminate the broker |
//! | SIGCHLD | as PID 1 of a container: reaps orphaned processes |
//!
//! Exiting at any moment loses no data; the only cost is that clients are not notified. All other signals have their
//! default effect.
//!
//! A dedicated thread handles the signals, because the broker's thread may read the log for minutes, or block on a
//! disk.

use std::{
    fs::File,
    future::pending,
    io, process,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::process::{WaitOptions, wait};
use tokio::{
    runtime,
    signal::unix::{Signal, SignalKind, signal},
    sync::{Notify, oneshot},
    time::timeout,
};

use super::systemd_notify::{NotifySocket, TIMEOUT_EXTENSION_INTERVAL};
use crate::platform::is_signal_ignored;

/// A second stop signal within this window is ignored as a duplicate, because one signal can be sent both to the
/// process and to its process group.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_millis(200);
/// By shell convention, the exit code of a program that a signal ended is this value plus the signal number.
const SIGNAL_EXIT_BASE: i32 = 128;

/// The hook that [`exit`] runs first.
static EXIT_HOOK: OnceLock<fn()> = OnceLock::new();

/// Registers a hook that [`exit`] runs first, for example to flush a log queue. The hook must return quickly. Only the
/// first registration takes effect.
pub fn set_exit_hook(hook: fn()) {
    EXIT_HOOK.get_or_init(|| hook);
}

/// Runs the exit hook and terminates the process with this code, without waiting for other threads.
pub fn exit(code: i32) -> ! {
    if let Some(hook) = EXIT_HOOK.get() {
        hook();
    }
    process::exit(code)
}

/// The channels through which the signal thread notifies the broker.
#[derive(Debug)]
pub(in crate::io) struct SignalBridge {
    /// Completes when the broker must shut down.
    pub(in crate::io) stop_receiver: oneshot::Receiver<()>,
    /// Whether the broker is serving. If so, a signal shuts it down gracefully; before that, a signal exits the
    /// process.
    pub(in crate::io) is_serving: Arc<AtomicBool>,
    /// Notified on each SIGHUP that does not stop the broker.
    pub(in crate::io) sighup_notify: Arc<Notify>,
}

/// The listeners for all handled signals.
#[derive(Debug)]
struct SignalStreams {
    terminate: Signal,
    interrupt: Option<Signal>,
    hangup: Option<Signal>,
    sigusr1: Signal,
    sigusr2: Signal,
    sigchld: Signal,
}

impl SignalBridge {
    /// Installs the signal handlers of this process.
    ///
    /// # Errors
    /// Fails if the thread cannot be started or a handler cannot be registered.
    pub(in crate::io) fn install() -> io::Result<Self> {
        let (stop_sender, stop_receiver) = oneshot::channel();
        let is_serving = Arc::new(AtomicBool::new(false));
        let sighup_notify = Arc::new(Notify::new());
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let listeners = {
            let _context = runtime.enter();
            SignalStreams::new()?
        };
        let thread_is_serving = Arc::clone(&is_serving);
        let thread_hangups = Arc::clone(&sighup_notify);
        let thread = thread::Builder::new().name("sequor-signals".to_owned());
        thread.spawn(move || {
            runtime.block_on(listeners.run(stop_sender, &thread_is_serving, &thread_hangups));
        })?;
        Ok(Self { stop_receiver, is_serving, sighup_notify })
    }
}

/// Reaps all exited child processes, if the broker is PID 1.
fn reap_orphans() {
    if process::id() == 1 {
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
    }
}

impl SignalStreams {
    fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: listen_unless_ignored(SignalKind::interrupt())?,
            hangup: listen_unless_ignored(SignalKind::hangup())?,
            sigusr1: signal(SignalKind::user_defined1())?,
            sigusr2: signal(SignalKind::user_defined2())?,
            sigchld: signal(SignalKind::child())?,
        })
    }

    async fn run(mut self, stop_sender: oneshot::Sender<()>, is_serving: &AtomicBool, hangups: &Notify) {
        // Check this now, because the terminal may be gone when SIGHUP comes.
        let has_terminal = File::open("/dev/tty").is_ok();
        let mut stop_sender = Some(stop_sender);
        let mut stop_requested_at = Instant::now();
        let service = NotifySocket::from_environment();
        // A process that exited before the handlers were installed sends no further SIGCHLD.
        reap_orphans();

        loop {
            let kind = match timeout(TIMEOUT_EXTENSION_INTERVAL, self.next()).await {
                Ok(kind) => kind,
                Err(_) if is_serving.load(Ordering::Relaxed) => continue,
                // The broker is still starting. Reading a long log has no time limit, so ask the service manager for
                // more time.
                Err(_) => {
                    service.extend_startup_timeout();
                    continue;
                }
            };

            match kind {
                kind if kind == SignalKind::child() => {
                    reap_orphans();
                    continue;
                }
                kind if kind == SignalKind::hangup() && !has_terminal => {
                    tracing::info!(
                        "SIGHUP: reloading the certificates; the configuration is read only at startup"
                    );
                    hangups.notify_one();
                    continue;
                }
                kind if kind == SignalKind::user_defined1() || kind == SignalKind::user_defined2() => {
                    tracing::info!(signal = kind.as_raw_value(), "ignoring this signal");
                    continue;
                }
                _ => {}
            }

            match stop_sender.take() {
                Some(stop_sender) if is_serving.load(Ordering::Relaxed) => {
                    let _ended = stop_sender.send(());
                    stop_requested_at = Instant::now();
                }
                Some(_) => {
                    tracing::info!("stopped during startup");
                    exit(0);
                }
                // A service manager may send SIGHUP right after SIGTERM, because shells need it.
                None if stop_requested_at.elapsed() < DUPLICATE_SIGNAL_WINDOW
                    || kind == SignalKind::hangup() => {}
                None => {
                    tracing::warn!("received a second stop signal: exiting immediately");
                    exit(SIGNAL_EXIT_BASE + kind.as_raw_value());
                }
            }
        }
    }

    async fn next(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            () = wait_for_signal(&mut self.interrupt) => SignalKind::interrupt(),
            () = wait_for_signal(&mut self.hangup) => SignalKind::hangup(),
            _ = self.sigusr1.recv() => SignalKind::user_defined1(),
            _ = self.sigusr2.recv() => SignalKind::user_defined2(),
            _ = self.sigchld.recv() => SignalKind::child(),
        }
    }
}

fn listen_unless_ignored(kind: SignalKind) -> io::Result<Option<Signal>> {
    (!is_signal_ignored(kind.as_raw_value())).then(|| signal(kind)).transpose()
}

/// Waits for a signal. Never completes if the signal is ignored. Cancel safe.
async fn wait_for_signal(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => _ = signal.recv().await,
        None => pending().await,
    }
}
