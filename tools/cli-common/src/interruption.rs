//! Signals that end a command which must do something first. For example, a quickstart stops its cluster and removes
//! its directory. An `append` waits for the batches in flight and prints how far it came.
//!
//! Without this module, the system would end the program at once. The exit code is the one that a shell reports for a
//! signal: 128 plus the number of the signal.

use std::{fs, io, os::unix::net, sync::Arc, time::{Duration, Instant}};

use rustix::process::Signal;
use signal_hook::{
    flag::register_usize,
    iterator::{backend::SignalDelivery, exfiltrator::WithRawSiginfo},
};
use thiserror::Error;
use tokio::{io::AsyncReadExt as _, net::UnixStream};

use crate::{
    exit::{Exit, Failure, Verdict, cannot},
    terminal::outlet,
};

/// A signal that is repeated within this time counts once: it was sent both to the process and to its group.
const SAME_SIGNAL: Duration = Duration::from_millis(200);

/// Whether the parent process made this program ignore the signal, as `nohup` does. False without `/proc`.
fn is_ignored(number: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    ignored & 1 << (number - 1) != 0
}

/// A signal that ends a command. As an error: the command is not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Interruption {
    /// SIGHUP: the terminal has gone.
    #[error("ended by SIGHUP before all was done")]
    HungUp,
    /// SIGINT: Ctrl-C.
    #[error("ended by SIGINT before all was done")]
    Interrupted,
    /// SIGTERM.
    #[error("ended by SIGTERM before all was done")]
    Terminated,
}

impl Interruption {
    /// For a command that only ends when somebody ends it: there is nothing to say.
    pub fn as_code(self) -> Failure {
        Failure::Code(self.exit() as u8)
    }
}

impl Verdict for Interruption {
    fn exit(&self) -> Exit {
        match self {
            Self::HungUp => Exit::HungUp,
            Self::Interrupted => Exit::Interrupted,
            Self::Terminated => Exit::Terminated,
        }
    }
}

/// `si_code` of a signal that no process has sent.
const SI_KERNEL: i32 = 0x80;

/// A signal that has come.
#[derive(Clone, Copy, Debug)]
pub struct Received {
    /// The signal.
    pub signal: Signal,
    /// Whether a key of the terminal has sent it. The terminal sends that to all processes in its foreground.
    pub is_from_key: bool,
}

/// Some signals. From when this is made, they end the program no more by themselves. One that whoever started the
/// program has it ignore, as `nohup` does, stays ignored.
#[derive(Debug)]
pub struct Listener {
    heard: Vec<Signal>,
    delivery: SignalDelivery<UnixStream, WithRawSiginfo>,
}

impl Listener {
    /// Registers handlers for `signals`.
    ///
    /// # Errors
    /// Fails if the process cannot open a socket pair or install a handler.
    pub fn new(signals: &[Signal]) -> Result<Self, Failure> {
        let heard: Vec<_> = signals.iter().copied().filter(|signal| !is_ignored(signal.as_raw())).collect();
        let deliver = || -> io::Result<_> {
            let (read, write) = net::UnixStream::pair()?;
            read.set_nonblocking(true)?;
            let numbers = heard.iter().map(|signal| signal.as_raw());
            SignalDelivery::with_pipe(UnixStream::from_std(read)?, write, WithRawSiginfo, numbers)
        };
        Ok(Self { delivery: deliver().map_err(cannot("listen for signals"))?, heard })
    }

    /// Waits for the next one. Cancel safe.
    pub async fn next(&mut self) -> Received {
        loop {
            if let Some(info) = self.delivery.pending().next() {
                let signal =
                    Signal::from_named_raw(info.si_signo).expect("the listener registers only named signals");
                let is_of_a_key = matches!(signal, Signal::INT | Signal::QUIT);
                return Received { signal, is_from_key: is_of_a_key && info.si_code == SI_KERNEL };
            }
            // The handler of a signal writes a byte.
            self.delivery.get_read_mut().read_u8().await.expect("the delivery keeps the other end open");
        }
    }
}

/// The signals that end a command. From when this is made, they end the program no more by themselves.
#[derive(Debug)]
pub struct Interruptions(pub Listener);

impl Interruptions {
    /// Begins to listen.
    ///
    /// # Errors
    /// If the system does not let us.
    pub fn listen() -> Result<Self, Failure> {
        let listener = Listener::new(&[Signal::HUP, Signal::INT, Signal::TERM])?;
        for number in listener.heard.iter().map(|signal| signal.as_raw()) {
            // The end of the program waits for readers when no runtime listens any more.
            register_usize(number, Arc::clone(&outlet::SIGNAL), number.unsigned_abs() as usize)
                .map_err(cannot("listen for signals"))?;
        }
        Ok(Self(listener))
    }

    /// Does some work, and drops it at the first of them.
    ///
    /// # Errors
    /// Those of the work, and the signal.
    pub async fn during<T>(&mut self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        tokio::select! {
            biased;
            interruption = self.next() => Err(interruption.into()),
            done = Box::pin(work) => done,
        }
    }

    /// After the first one: waits for another. Cancel safe.
    pub async fn again(&mut self) -> Interruption {
        let first = Instant::now();
        loop {
            let next = self.next().await;
            if first.elapsed() >= SAME_SIGNAL {
                return next;
            }
        }
    }

    /// Waits for the first of them. Cancel safe.
    pub async fn next(&mut self) -> Interruption {
        match self.0.next().await.signal {
            Signal::HUP => Interruption::HungUp,
            Signal::INT => Interruption::Interrupted,
            _ => Interruption::Terminated,
        }
    }
}
