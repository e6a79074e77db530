//! Handles termination signals for commands that must clean up first. For example, `quickstart` stops its cluster and
//! deletes its directory, and `append` waits for the batches in flight and prints its progress.
//!
//! By default, these signals would terminate the program immediately. The exit code is the one that a shell reports for
//! a signal: 128 plus the signal number.

use std::{
    io,
    os::unix::net,
    sync::Arc,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use signal_hook::{
    flag::register_usize,
    iterator::{backend::SignalDelivery, exfiltrator::WithRawSiginfo},
};
use thiserror::Error;
use tokio::{io::AsyncReadExt as _, net::UnixStream};

use crate::{
    exit_codes::{CliError, CliExitCode, HasExitCode, wrap_action_error},
    platform::is_signal_ignored,
    terminal::output_queue,
};

/// Repeats of a signal within this time count as one signal, because it may have been sent both to the process and to
/// its process group.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_millis(200);

/// A signal that terminates a command. As an error, it means that the command did not finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ShutdownSignal {
    /// SIGHUP: the terminal was closed.
    #[error("interrupted by SIGHUP before the command finished")]
    HungUp,
    /// SIGINT: Ctrl-C.
    #[error("interrupted by SIGINT before the command finished")]
    Interrupted,
    /// SIGTERM.
    #[error("interrupted by SIGTERM before the command finished")]
    Terminated,
}

impl ShutdownSignal {
    /// Converts the signal to an exit code without a message, for a command that normally runs until a signal stops it.
    pub fn to_silent_exit(self) -> CliError {
        CliError::Code(self.exit_code() as u8)
    }
}

impl HasExitCode for ShutdownSignal {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::HungUp => CliExitCode::HungUp,
            Self::Interrupted => CliExitCode::Interrupted,
            Self::Terminated => CliExitCode::Terminated,
        }
    }
}

/// The `si_code` of a signal that the kernel sent, not a process.
const SI_KERNEL: i32 = 0x80;

/// A received signal.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedSignal {
    /// Which signal was received.
    pub signal: Signal,
    /// Whether a key press in the terminal caused the signal. The terminal sends such a signal to its whole foreground
    /// process group.
    pub is_from_keyboard: bool,
}

/// Receives a set of signals, which no longer terminate the program once the listener exists. A signal that the parent
/// process has set to be ignored, as `nohup` does, stays ignored.
#[derive(Debug)]
pub struct SignalListener {
    handled_signals: Vec<Signal>,
    delivery: SignalDelivery<UnixStream, WithRawSiginfo>,
}

impl SignalListener {
    /// Registers handlers for `signals`.
    ///
    /// # Errors
    /// Fails if the process cannot open a socket pair or install a handler.
    pub fn new(signals: &[Signal]) -> Result<Self, CliError> {
        let handled_signals: Vec<_> =
            signals.iter().copied().filter(|signal| !is_signal_ignored(signal.as_raw())).collect();
        let deliver = || -> io::Result<_> {
            let (read, write) = net::UnixStream::pair()?;
            read.set_nonblocking(true)?;
            let numbers = handled_signals.iter().map(|signal| signal.as_raw());
            SignalDelivery::with_pipe(UnixStream::from_std(read)?, write, WithRawSiginfo, numbers)
        };
        Ok(Self { delivery: deliver().map_err(wrap_action_error("listen for signals"))?, handled_signals })
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn next(&mut self) -> ReceivedSignal {
        loop {
            if let Some(info) = self.delivery.pending().next() {
                let signal =
                    Signal::from_named_raw(info.si_signo).expect("the listener registers only named signals");
                let is_keyboard_signal = matches!(signal, Signal::INT | Signal::QUIT);
                return ReceivedSignal {
                    signal,
                    is_from_keyboard: is_keyboard_signal && info.si_code == SI_KERNEL,
                };
            }
            // The signal handler writes a byte to the pipe.
            self.delivery.get_read_mut().read_u8().await.expect("the delivery keeps the other end open");
        }
    }
}

/// Listens for the termination signals SIGHUP, SIGINT and SIGTERM. Once this listener exists, they no longer terminate
/// the program.
#[derive(Debug)]
pub struct ShutdownSignalListener(pub SignalListener);

impl ShutdownSignalListener {
    /// Installs the signal handlers.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the pipe or register a handler.
    pub fn listen() -> Result<Self, CliError> {
        let listener = SignalListener::new(&[Signal::HUP, Signal::INT, Signal::TERM])?;
        for number in listener.handled_signals.iter().map(|signal| signal.as_raw()) {
            // Also record the signal in an atomic, because the final flush of the output runs without a tokio runtime.
            register_usize(number, Arc::clone(&output_queue::SIGNAL), number.unsigned_abs() as usize)
                .map_err(wrap_action_error("listen for signals"))?;
        }
        Ok(Self(listener))
    }

    /// Runs `work`, and cancels it when a signal arrives.
    ///
    /// # Errors
    /// Returns the failure of `work`, or the [`ShutdownSignal`] if a signal arrives first.
    pub async fn run_until_signal<T>(
        &mut self,
        work: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        tokio::select! {
            biased;
            interruption = self.next() => Err(interruption.into()),
            done = Box::pin(work) => done,
        }
    }

    /// Waits for a second termination signal. Signals within `DUPLICATE_SIGNAL_WINDOW` of this call are ignored as
    /// repeats of the first one. Cancel safe.
    pub async fn wait_for_second_signal(&mut self) -> ShutdownSignal {
        let first = Instant::now();
        loop {
            let next = self.next().await;
            if first.elapsed() >= DUPLICATE_SIGNAL_WINDOW {
                return next;
            }
        }
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn next(&mut self) -> ShutdownSignal {
        match self.0.next().await.signal {
            Signal::HUP => ShutdownSignal::HungUp,
            Signal::INT => ShutdownSignal::Interrupted,
            _ => ShutdownSignal::Terminated,
        }
    }
}
