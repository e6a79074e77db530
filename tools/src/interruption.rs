//! Signals that end a command which must do something first. For example, a quickstart stops its cluster and removes
//! its directory. An `append` waits for the batches in flight and prints how far it came.
//!
//! Without this module, the system would end the program at once. The exit code is the one that a shell reports for a
//! signal: 128 plus the number of the signal.

use std::{sync::Arc, time::Instant};

use signal_hook::flag::register_usize;
use thiserror::Error;
use tokio::signal::unix::{Signal, SignalKind};

use sequor_broker::io::signals::{SAME_SIGNAL, received, unless_ignored};

use crate::{
    exit::{Exit, Failure, Verdict, cannot},
    outlet,
};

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

/// The signals that end a command. From when this is made, they end the program no more by themselves. One that whoever
/// started the program has it ignore, as `nohup` does, stays ignored.
#[derive(Debug)]
pub struct Interruptions {
    hangup: Option<Signal>,
    interrupt: Option<Signal>,
    terminate: Option<Signal>,
}

impl Interruptions {
    /// Begins to listen.
    ///
    /// # Errors
    /// If the system does not let us.
    pub fn listen() -> Result<Self, Failure> {
        let listen = |kind: SignalKind| {
            let (signal, number) = (unless_ignored(kind), kind.as_raw_value());
            let signal = signal.map_err(cannot("listen for signals"))?;
            if signal.is_some() {
                // The end of the program waits for readers when no runtime listens any more.
                register_usize(number, Arc::clone(&outlet::SIGNAL), number.unsigned_abs() as usize)
                    .map_err(cannot("listen for signals"))?;
            }
            Ok::<_, Failure>(signal)
        };
        Ok(Self {
            hangup: listen(SignalKind::hangup())?,
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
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
        tokio::select! {
            () = received(&mut self.hangup) => Interruption::HungUp,
            () = received(&mut self.interrupt) => Interruption::Interrupted,
            () = received(&mut self.terminate) => Interruption::Terminated,
        }
    }
}
