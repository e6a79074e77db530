//! The signals of a process that runs one broker.
//!
//! | signal | what the broker does |
//! |---|---|
//! | SIGTERM, SIGINT | hands leadership over, answers what it can, syncs, ends. While it reads its log: ends at once |
//! | the same signal again | ends at once |
//! | SIGHUP | stops if it was started from a terminal, which is now gone; else reads its certificates again |
//! | SIGHUP or SIGINT, if ignored at the start (`nohup`, `&` in a script) | goes on |
//! | SIGUSR1, SIGUSR2 | goes on: these mean something to other programs, and by default they would end this one |
//! | SIGCHLD | as process 1 of a container: reaps ended processes that nobody else waits for |
//!
//! The broker can end at once at any moment without losing data; only its clients are not told. All other
//! signals have their default effect.
//!
//! A thread of its own handles the signals, because the broker's thread may read the log for minutes, or wait
//! for a disk.

use std::{
    fs::{self, File},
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

use super::service::{EXTEND_EVERY, Line};

/// A repeated signal within this time counts as the same signal: it was sent both to the process and to its
/// group.
const SAME_SIGNAL: Duration = Duration::from_millis(200);
/// A shell adds this to the number of the signal that ended a program, and uses the sum as the exit code.
const SIGNALLED: i32 = 128;

/// What the program does before [`exit`] ends it.
static BEFORE_EXIT: OnceLock<fn()> = OnceLock::new();

/// Has [`exit`] call this first. A program whose log passes a queue empties it there. It must return soon.
pub fn before_exit(last_words: fn()) {
    BEFORE_EXIT.get_or_init(|| last_words);
}

/// Ends the process with this code, and waits for no other thread.
pub fn exit(code: i32) -> ! {
    if let Some(last_words) = BEFORE_EXIT.get() {
        last_words();
    }
    process::exit(code)
}

/// The link between the signal thread and the broker.
#[derive(Debug)]
pub(in crate::io) struct Signals {
    /// Completes when the broker is to stop.
    pub(in crate::io) stop: oneshot::Receiver<()>,
    /// Whether the broker serves. If so, a signal tells it to stop; before that, a signal ends the process.
    pub(in crate::io) serves: Arc<AtomicBool>,
    /// Told of each SIGHUP that does not stop the broker.
    pub(in crate::io) hangups: Arc<Notify>,
}

/// The listeners for all handled signals.
#[derive(Debug)]
struct Listeners {
    terminate: Signal,
    interrupt: Option<Signal>,
    hangup: Option<Signal>,
    user_1: Signal,
    user_2: Signal,
    child: Signal,
}

impl Signals {
    /// Handles the signals of this process from now on.
    ///
    /// # Errors
    /// If the system cannot start a thread, or cannot report signals.
    pub(in crate::io) fn take() -> io::Result<Self> {
        let (tell, stop) = oneshot::channel();
        let serves = Arc::new(AtomicBool::new(false));
        let hangups = Arc::new(Notify::new());
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let listeners = {
            let _context = runtime.enter();
            Listeners::new()?
        };
        let (serves_too, hangups_too) = (Arc::clone(&serves), Arc::clone(&hangups));
        let thread = thread::Builder::new().name("sequor-signals".to_owned());
        thread.spawn(move || runtime.block_on(listeners.obey(tell, &serves_too, &hangups_too)))?;
        Ok(Self { stop, serves, hangups })
    }
}

impl Listeners {
    fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: unless_ignored(SignalKind::interrupt())?,
            hangup: unless_ignored(SignalKind::hangup())?,
            user_1: signal(SignalKind::user_defined1())?,
            user_2: signal(SignalKind::user_defined2())?,
            child: signal(SignalKind::child())?,
        })
    }

    async fn obey(mut self, tell: oneshot::Sender<()>, serves: &AtomicBool, hangups: &Notify) {
        // Check this now, because the terminal may be gone when SIGHUP comes.
        let has_terminal = File::open("/dev/tty").is_ok();
        let mut tell = Some(tell);
        let mut told = Instant::now();
        let service = Line::from_environment();
        loop {
            let kind = match timeout(EXTEND_EVERY, self.next()).await {
                Ok(kind) => kind,
                Err(_) if serves.load(Ordering::Relaxed) => continue,
                // Reading a long log has no time limit.
                Err(_) => {
                    service.extend();
                    continue;
                }
            };
            match kind {
                kind if kind == SignalKind::child() => {
                    if process::id() == 1 {
                        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
                    }
                    continue;
                }
                kind if kind == SignalKind::hangup() && !has_terminal => {
                    tracing::info!(
                        "SIGHUP: the certificates are read again; the configuration is read only at a start"
                    );
                    hangups.notify_one();
                    continue;
                }
                kind if kind == SignalKind::user_defined1() || kind == SignalKind::user_defined2() => {
                    tracing::info!(signal = kind.as_raw_value(), "this signal does nothing");
                    continue;
                }
                _ => {}
            }
            match tell.take() {
                Some(tell) if serves.load(Ordering::Relaxed) => {
                    let _ended = tell.send(());
                    told = Instant::now();
                }
                Some(_) => {
                    tracing::info!("stopped before it served");
                    exit(0);
                }
                // A service manager may send SIGHUP right after SIGTERM, because shells need it.
                None if told.elapsed() < SAME_SIGNAL || kind == SignalKind::hangup() => {}
                None => {
                    tracing::warn!("told to stop again: ending at once");
                    exit(SIGNALLED + kind.as_raw_value());
                }
            }
        }
    }

    async fn next(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            () = received(&mut self.interrupt) => SignalKind::interrupt(),
            () = received(&mut self.hangup) => SignalKind::hangup(),
            _ = self.user_1.recv() => SignalKind::user_defined1(),
            _ = self.user_2.recv() => SignalKind::user_defined2(),
            _ = self.child.recv() => SignalKind::child(),
        }
    }
}

/// Whether the parent process made this program ignore the signal with this number, as `nohup` does.
fn is_ignored(number: i32) -> bool {
    // The status has one bit for each signal, from number 1 on. Without `/proc`, assume that no signal is
    // ignored.
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    ignored & 1 << (number - 1) != 0
}

fn unless_ignored(kind: SignalKind) -> io::Result<Option<Signal>> {
    (!is_ignored(kind.as_raw_value())).then(|| signal(kind)).transpose()
}

/// Waits for a signal. Waits for ever if the signal is ignored. Cancel safe.
async fn received(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => _ = signal.recv().await,
        None => pending().await,
    }
}
