//! The cluster, as commands see it from afar: how they connect, and which exit code each answer of it deserves.

use std::time::Duration;

use tokio::time::timeout;

use sequor_client::{
    AppendError, CallError, Client, Config, ConfigError, ConnectError, KvError, LinkError, OpenError,
    TailError,
    core::{Failure as NotDone, OpenFailure, SubscriptionFailure},
    protocol::{Refusal, Token},
};

use crate::{global::Global, context, exit::{Context as _, Exit, Failure, Verdict}, terminal::waiting};

/// What the context file says, with the deadline of the command line. Who gives one wants to wait for so long, also for
/// brokers that are not there yet.
///
/// # Errors
/// If there is no context file, or it is not one.
pub fn config(global: &Global) -> Result<Config, Failure> {
    let mut config = Config::load(context::find(global)?)?;
    config.deadline = global.deadline.get()?;
    if global.deadline.is_given() {
        config.absence = config.deadline;
    }
    Ok(config)
}

/// Connects to the cluster of the context. A person at a terminal is told if that takes long.
///
/// # Errors
/// As [`config`], or if no broker answers.
pub async fn connect(global: &Global) -> Result<Client, Failure> {
    let config = config(global)?;
    let is_dev = context::is_dev(&context::find(global)?);
    let hint = if is_dev { "is `sequor dev` running?" } else { "are they running?" };
    let client = match waiting::for_a_broker(&config.brokers, hint, Client::connect(&config)).await {
        Err(source) if let Some(why) = why_nobody_answers(&source).filter(|_| is_dev) => {
            return Err(source).context(|| format!("the cluster of `sequor dev` does not answer: {why}"));
        }
        connected => connected?,
    };
    for token in &global.tokens {
        client.carry(Token(*token)).await?;
    }
    Ok(client)
}

/// What others are told of this process, if nothing else is said.
#[must_use]
pub fn own_name() -> String {
    let host = rustix::system::uname();
    format!("{}, process {}", host.nodename().to_string_lossy(), std::process::id())
}

/// What may be wrong with `sequor dev`, if nobody has answered at all. The system tells at once if it does not run.
fn why_nobody_answers(error: &ConnectError) -> Option<&'static str> {
    let trouble = match error {
        ConnectError::NobodyThere { source, .. } => Some(&**source),
        ConnectError::Unreachable { source, .. } => source.as_deref(),
        _ => return None,
    };
    match trouble {
        Some(LinkError::NobodyThere { .. }) => Some("start it with `sequor dev`, in this directory"),
        None | Some(LinkError::Silent { .. }) => Some("it is frozen, or this machine has too much to do"),
        Some(_) => None,
    }
}

/// Waits for what is known to be there, and not for ever.
///
/// # Errors
/// After `deadline`.
pub async fn within<T>(deadline: Duration, wait: impl Future<Output = T>) -> Result<T, Failure> {
    let seconds = deadline.as_secs_f64();
    let stalled =
        |_| Exit::Unreachable.because(format!("no broker has sent the next records within {seconds} s"));
    timeout(deadline, wait).await.map_err(stalled)
}

impl Verdict for ConfigError {
    fn exit(&self) -> Exit {
        Exit::Usage
    }
}

impl Verdict for ConnectError {
    fn exit(&self) -> Exit {
        match self {
            Self::Unreachable { .. } | Self::NobodyThere { .. } | Self::Refused(_) => Exit::Unreachable,
            Self::Tls(_) | Self::NoBroker | Self::Socket(_) => Exit::Error,
        }
    }
}

impl Verdict for OpenError {
    fn exit(&self) -> Exit {
        match self {
            Self::Failed(OpenFailure::Refused(refusal)) => refused(refusal),
            Self::Failed(OpenFailure::Gap { .. }) => Exit::Precondition,
            Self::Failed(OpenFailure::DeadlinePassed { .. }) | Self::Unanswered { .. } => Exit::Unreachable,
            Self::Closed => Exit::Error,
        }
    }
}

impl Verdict for AppendError {
    fn exit(&self) -> Exit {
        match self {
            Self::Fenced { .. } | Self::AlreadyCommitted { .. } => Exit::Precondition,
            Self::PartlyWritten { source, .. } => source.exit(),
            Self::Failed(NotDone::Refused(refusal)) => refused(refusal),
            Self::Failed(NotDone::DeadlinePassed { .. }) | Self::Unanswered { .. } | Self::Unknown { .. } => {
                Exit::Unreachable
            }
            Self::Failed(NotDone::Abandoned | NotDone::NoSuchBroker { .. }) | Self::Broken => Exit::Error,
            Self::Record(_) | Self::Empty | Self::Closed => Exit::Error,
        }
    }
}

impl Verdict for CallError {
    fn exit(&self) -> Exit {
        match self {
            Self::Refused(refusal) => refused(refusal),
            Self::Unanswered { .. } | Self::Unknown { .. } | Self::Contended => Exit::Unreachable,
            Self::NoSuchBroker { .. } | Self::TooManySubscriptions(_) | Self::Closed => Exit::Error,
        }
    }
}

impl Verdict for KvError {
    fn exit(&self) -> Exit {
        match self {
            Self::Read(error) => error.exit(),
            Self::Session(error) => error.exit(),
            Self::Write(error) => error.exit(),
            Self::NoSuchKey { .. } | Self::Unreadable { .. } => Exit::Precondition,
        }
    }
}

impl Verdict for TailError {
    fn exit(&self) -> Exit {
        match self {
            Self::Failed(SubscriptionFailure::Refused(refusal)) => refused(refusal),
            Self::Failed(SubscriptionFailure::Unreadable { .. } | SubscriptionFailure::Misplaced { .. })
            | Self::TooManySubscriptions(_)
            | Self::Closed => Exit::Error,
        }
    }
}

/// The code for a refusal: was a condition not met, was nobody there, or is it an error?
fn refused(refusal: &Refusal) -> Exit {
    match refusal {
        Refusal::TtlOutOfRange { .. } => Exit::Usage,
        Refusal::NotAllowed { .. } => Exit::NotAllowed,
        Refusal::Fenced { .. }
        | Refusal::SequenceReused { .. }
        | Refusal::Sealed { .. }
        | Refusal::Retired
        | Refusal::UnknownProducer
        | Refusal::OffsetOutOfRange { .. }
        | Refusal::NoSuchLease { .. }
        | Refusal::NoCounter { .. }
        | Refusal::Guarded { .. }
        | Refusal::GuardOverlaps { .. }
        | Refusal::Unprocessed { .. }
        | Refusal::LeaseExists { .. }
        | Refusal::SessionExpired
        | Refusal::Member { .. }
        | Refusal::OtherLineage { .. } => Exit::Precondition,
        Refusal::NotLeader { .. }
        | Refusal::Unavailable
        | Refusal::Busy { .. }
        | Refusal::Full { .. }
        | Refusal::OutcomeUnknown
        | Refusal::DeadlinePassed { .. }
        | Refusal::Behind => Exit::Unreachable,
        _ => Exit::Error,
    }
}

/// Works with a client. After an error the client says goodbye, too: so the next runner need not wait for the lock.
pub async fn connected(
    global: &Global,
    work: impl AsyncFnOnce(&Client) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let client = connect(global).await?;
    let worked = work(&client).await;
    client.close().await;
    worked
}
