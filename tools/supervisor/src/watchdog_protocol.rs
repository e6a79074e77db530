//! The messages between a supervisor and its watchdog. Both sides are the same build of the same program.

use serde::{Deserialize, Serialize};

use crate::TimeSinceBoot;

/// A Unix signal that the lease holder handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnixSignal {
    /// SIGHUP.
    HangUp,
    /// SIGINT: Ctrl-C.
    Interrupt,
    /// SIGQUIT: Ctrl-\.
    Quit,
    /// SIGTERM.
    Terminate,
    /// SIGUSR1.
    User1,
    /// SIGUSR2.
    User2,
}

impl UnixSignal {
    /// Returns whether the signal requests termination.
    #[must_use]
    pub fn requests_termination(self) -> bool {
        !matches!(self, Self::User1 | Self::User2)
    }
}

/// A message from a supervisor to a watchdog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SupervisorMessage {
    /// The lease is guaranteed valid until this time. A time in the past means: kill all processes now.
    ValidUntil(TimeSinceBoot),
    /// The lease holder received a signal that is meant for the command.
    Signal {
        /// The signal.
        signal: UnixSignal,
        /// Whether a terminal has already delivered the signal to the command.
        is_delivered: bool,
    },
    /// Terminate the command: SIGTERM now, SIGKILL after [`KILL_TIMEOUT`](crate::KILL_TIMEOUT).
    Terminate,
}

/// The final message from a watchdog to its supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchdogExitMessage {
    /// All processes exited on their own while the lease was valid. Contains the command's exit code, in shell
    /// convention.
    Exited(u8),
    /// The watchdog terminated the processes, or never started the command. An exit code would be meaningless.
    Terminated(TerminationCause),
}

/// The reason why a watchdog terminated its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TerminationCause {
    /// The supervisor sent [`SupervisorMessage::Terminate`].
    Requested,
    /// The lease was not renewed in time.
    LeaseExpiring,
}
