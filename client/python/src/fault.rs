//! The errors of the library, as exceptions of `pysequor.errors`.

use std::{error::Error, iter};

use pyo3::{exceptions::PyValueError, prelude::*};
use sequor_client::{
    AppendError, AppendOnceError, CallError, ConsumerError, KvError, LockError, Outcome, TailError,
    core::Failure, protocol::Refusal, steps::OnceError,
};

/// The class of an exception. Each has the name that it has in Python.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Error,
    NotWritten,
    PartlyWritten,
    Unknown,
    Conflict,
    Superseded,
    ConnectError,
    Forked,
    Closed,
    LockHeld,
    LockLost,
    Timeout,
    /// Python's own `ValueError`.
    Value,
}

#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) kind: Kind,
    pub(crate) text: String,
    /// For [`Kind::PartlyWritten`]: how many records are known to be written.
    pub(crate) written: Option<usize>,
}

impl Fault {
    pub(crate) fn new(kind: Kind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into(), written: None }
    }

    /// Its text has all causes of the error.
    pub(crate) fn of(kind: Kind, error: &(dyn Error + 'static)) -> Self {
        if let Some(refusal @ Refusal::TtlOutOfRange { .. }) = refusal(error) {
            return Self::new(Kind::Value, refusal.to_string());
        }
        let causes = iter::successors(Some(error), |&error| error.source());
        Self::new(kind, causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
    }

    pub(crate) fn closed() -> Self {
        Self::new(Kind::Closed, "the client is closed")
    }

    pub(crate) fn of_write(outcome: Outcome, error: &(dyn Error + 'static)) -> Self {
        let kind = match outcome {
            Outcome::NotDone => Kind::NotWritten,
            Outcome::Partly => Kind::PartlyWritten,
            Outcome::Unknown => Kind::Unknown,
            // No call of this package repeats numbers without looking at that.
            Outcome::Done => Kind::Error,
        };
        Self::of(kind, error)
    }

    pub(crate) fn of_read(error: impl Into<KvError>) -> Self {
        match error.into() {
            KvError::Read(CallError::Closed) => Self::closed(),
            error => Self::of(if error.is_outage() { Kind::Timeout } else { Kind::Error }, &error),
        }
    }

    pub(crate) fn of_records(name: &str, error: &AppendOnceError) -> Self {
        match (error, refusal(error)) {
            (AppendOnceError::Fewer { .. }, _) => Self::of(Kind::Conflict, error),
            (_, Some(Refusal::SequenceReused { first, offset })) => Self::new(
                Kind::Conflict,
                format!(
                    "{name} has another record at index {first} (offset {offset}): give the same records in the same \
                     order, and new ones at the end"
                ),
            ),
            _ => {
                let fault = Self::of_write(error.outcome(), error);
                Self { text: format!("not all of {name} is written: call it again. {}", fault.text), ..fault }
            }
        }
    }

    /// Of somebody who waits for a lock. Nothing of the caller is written then.
    pub(crate) fn of_wait(error: LockError) -> Self {
        match error {
            LockError::Held { .. } | LockError::TooLate => Self::of(Kind::LockHeld, &error),
            LockError::Call(CallError::Closed) | LockError::Watch(TailError::Closed) => Self::closed(),
            _ => Self::of(if error.is_outage() { Kind::Timeout } else { Kind::Error }, &error),
        }
    }
}

impl From<Fault> for PyErr {
    fn from(Fault { kind, text, written }: Fault) -> Self {
        if kind == Kind::Value {
            return PyValueError::new_err(text);
        }
        Python::attach(|py| {
            let error = py.import("pysequor.errors")?.getattr(format!("{kind:?}"))?.call1((text,))?;
            if let Some(written) = written {
                error.setattr("written", written)?;
            }
            Ok(Self::from_value(error))
        })
        .unwrap_or_else(|error| error)
    }
}

impl From<KvError> for Fault {
    fn from(error: KvError) -> Self {
        Self::of_write(error.outcome(), &error)
    }
}

impl From<AppendError> for Fault {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::Fenced { .. } | AppendError::Failed(Failure::Refused(Refusal::Fenced { .. })) => {
                Self::of(Kind::Superseded, &error)
            }
            _ => Self::of_write(error.outcome(), &error),
        }
    }
}

/// Whether somebody else has opened the name meanwhile.
pub(crate) fn is_overtaken(error: &AppendOnceError) -> bool {
    matches!(error, AppendOnceError::Append(AppendError::Fenced { .. }))
        || matches!(refusal(error), Some(Refusal::Fenced { .. }))
}

fn refusal<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Refusal> {
    iter::successors(Some(error), |&error| error.source()).find_map(<dyn Error>::downcast_ref)
}

impl From<LockError> for Fault {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Lost => Self::of(Kind::LockLost, &error),
            _ => Self::of_write(error.outcome(), &error),
        }
    }
}

impl From<OnceError> for Fault {
    fn from(error: OnceError) -> Self {
        match error {
            OnceError::Lock(error) => Self::of_wait(error),
            OnceError::Other(_) => Self::of(Kind::Conflict, &error),
            _ => Self::of(Kind::Error, &error),
        }
    }
}

impl From<TailError> for Fault {
    fn from(error: TailError) -> Self {
        match error {
            TailError::Closed => Self::closed(),
            TailError::Failed(_) | TailError::TooManySubscriptions(_) => Self::of(Kind::Error, &error),
        }
    }
}

impl From<ConsumerError> for Fault {
    fn from(error: ConsumerError) -> Self {
        match error {
            ConsumerError::Superseded => Self::of(Kind::Superseded, &error),
            ConsumerError::Tail(error) => error.into(),
            ConsumerError::Lock(error) => Self::of_wait(error),
            ConsumerError::Write(_) | ConsumerError::TooLarge { .. } | ConsumerError::Record(_) => {
                Self::of_write(error.outcome(), &error)
            }
            _ => Self::of(if error.is_outage() { Kind::Timeout } else { Kind::Error }, &error),
        }
    }
}
