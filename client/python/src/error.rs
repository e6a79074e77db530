//! Converts the client's errors to the exceptions of `pysequor.errors`.

use std::{error::Error, iter};

use pyo3::{exceptions::PyValueError, prelude::*};
use sequor_client::{
    AppendError, AppendOnceError, CallError, ConsumerError, ElectionError, ErrorKind, IdSequenceError,
    KvError, LockError, TailError, WriteOutcome, format_error_chain, protocol::Rejection,
};
use sequor_jobs::{TaskError, TaskUpdateError, UnknownOutcome};

/// The exception class. Each variant except `Value` has the name of its class in `pysequor.errors`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExceptionKind {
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
    UnknownOutcome,
    NoResult,
    /// Python's own `ValueError`.
    Value,
}

#[derive(Clone, Debug)]
pub(crate) struct BindingError {
    pub(crate) kind: ExceptionKind,
    pub(crate) text: String,
    /// For [`ExceptionKind::PartlyWritten`]: the number of records that are known to be written.
    pub(crate) written: Option<usize>,
    /// For [`ExceptionKind::UnknownOutcome`]: what is known about the task's last attempt.
    pub(crate) task: Option<Box<UnknownOutcome>>,
    /// For [`ExceptionKind::LockHeld`]: the descriptions of the holders.
    pub(crate) holders: Vec<String>,
}

impl BindingError {
    pub(crate) fn new(kind: ExceptionKind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into(), written: None, task: None, holders: Vec::new() }
    }

    /// Creates an error whose message includes the whole source chain of `error`.
    pub(crate) fn from_error(kind: ExceptionKind, error: &(dyn Error + 'static)) -> Self {
        if let Some(
            rejection @ (Rejection::TtlOutOfRange { .. } | Rejection::TransactionTimeoutOutOfRange { .. }),
        ) = rejection(error)
        {
            return Self::new(ExceptionKind::Value, rejection.to_string());
        }
        Self::new(kind, format_error_chain(error))
    }

    pub(crate) fn closed() -> Self {
        Self::new(ExceptionKind::Closed, "the client is closed")
    }

    pub(crate) fn from_write(outcome: WriteOutcome, error: &(dyn Error + 'static)) -> Self {
        let kind = match outcome {
            WriteOutcome::NotDone => ExceptionKind::NotWritten,
            WriteOutcome::Partly => ExceptionKind::PartlyWritten,
            WriteOutcome::Unknown => ExceptionKind::Unknown,
            // Not expected: calls in this package that resend sequence numbers handle this outcome themselves.
            WriteOutcome::Done => ExceptionKind::Error,
        };
        Self::from_error(kind, error)
    }

    pub(crate) fn from_read(error: impl Into<KvError>) -> Self {
        match error.into() {
            KvError::Read(CallError::Closed) => Self::closed(),
            error => Self::from_error(
                if error.is_outage() { ExceptionKind::Timeout } else { ExceptionKind::Error },
                &error,
            ),
        }
    }

    pub(crate) fn from_append_once(name: &str, error: &AppendOnceError) -> Self {
        match error {
            AppendOnceError::TooFewRecords { .. }
            | AppendOnceError::Changed { .. }
            | AppendOnceError::Aborted { .. } => Self::from_error(ExceptionKind::Conflict, error),
            _ => {
                let error = Self::from_write(error.outcome(), error);
                Self {
                    text: format!("not all records of {name} are written: call it again. {}", error.text),
                    ..error
                }
            }
        }
    }

    /// Converts an error from waiting for a lock. None of the caller's data was written.
    pub(crate) fn from_lock_wait(error: LockError) -> Self {
        match error {
            LockError::Held { ref holders } => {
                let holders =
                    holders.iter().map(|holder| String::from_utf8_lossy(&holder.value).into_owned());
                Self { holders: holders.collect(), ..Self::from_error(ExceptionKind::LockHeld, &error) }
            }
            LockError::TimedOut => Self::from_error(ExceptionKind::LockHeld, &error),
            LockError::ReservedName(_)
            | LockError::InvalidSlots
            | LockError::FencedSemaphore
            | LockError::EmptyFencePrefix => Self::from_error(ExceptionKind::Value, &error),
            LockError::Call(CallError::Closed) | LockError::Watch(TailError::Closed) => Self::closed(),
            _ => Self::from_error(
                if error.is_outage() { ExceptionKind::Timeout } else { ExceptionKind::Error },
                &error,
            ),
        }
    }
}

impl From<BindingError> for PyErr {
    fn from(BindingError { kind, text, written, task, holders }: BindingError) -> Self {
        if kind == ExceptionKind::Value {
            return PyValueError::new_err(text);
        }
        Python::attach(|py| {
            let error = py.import("pysequor.errors")?.getattr(format!("{kind:?}"))?.call1((text,))?;
            if let Some(written) = written {
                error.setattr("written", written)?;
            }
            if !holders.is_empty() {
                error.setattr("_holders", holders)?;
            }
            if let Some(task) = task {
                error.setattr("name", task.name)?;
                error.setattr("worker", task.worker)?;
                error.setattr("reason", task.reason)?;
                error.setattr("retry_after", task.retry_after.map(|rest| rest.as_secs_f64()))?;
            }
            Ok(Self::from_value(error))
        })
        .unwrap_or_else(|error| error)
    }
}

impl From<KvError> for BindingError {
    fn from(error: KvError) -> Self {
        Self::from_write(error.outcome(), &error)
    }
}

impl From<AppendError> for BindingError {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::Fenced(_) => Self::from_error(ExceptionKind::Superseded, &error),
            _ => Self::from_write(error.outcome(), &error),
        }
    }
}

impl From<ElectionError> for BindingError {
    fn from(error: ElectionError) -> Self {
        match error {
            ElectionError::Lock(error) => Self::from_lock_wait(error),
            ElectionError::Append(error) => error.into(),
            ElectionError::Open(_) => Self::from_error(ExceptionKind::NotWritten, &error),
            ElectionError::Aborted(_) => Self::from_error(ExceptionKind::Conflict, &error),
            _ => Self::from_error(ExceptionKind::Error, &error),
        }
    }
}

/// Returns whether another process has opened the producer name and fenced this one.
pub(crate) fn is_fenced(error: &AppendOnceError) -> bool {
    // Opening the name again does not overcome the fence of a lock.
    error.kind() == ErrorKind::Fenced
        && !matches!(rejection(error), Some(Rejection::FencingTokenRequired { .. }))
}

pub(crate) fn rejection<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Rejection> {
    iter::successors(Some(error), |&error| error.source()).find_map(<dyn Error>::downcast_ref)
}

impl From<LockError> for BindingError {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Lost => Self::from_error(ExceptionKind::LockLost, &error),
            _ => Self::from_write(error.outcome(), &error),
        }
    }
}

impl From<TaskError> for BindingError {
    fn from(error: TaskError) -> Self {
        match error {
            TaskError::InvalidName => Self::from_error(ExceptionKind::Value, &error),
            TaskError::Conflict { .. } | TaskError::Paused(_) => {
                Self::from_error(ExceptionKind::Conflict, &error)
            }
            TaskError::Busy(_) => Self::from_error(ExceptionKind::LockHeld, &error),
            TaskError::Unknown { outcome, .. } => {
                let text = outcome.to_string();
                Self { task: Some(outcome), ..Self::new(ExceptionKind::UnknownOutcome, text) }
            }
            TaskError::ResultUnavailable(_) => Self::new(
                ExceptionKind::NoResult,
                format!("{error}. If the caller does not need it, pass `ignore_result=True`"),
            ),
            TaskError::Superseded(_) | TaskError::Lock(LockError::Lost) => {
                Self::from_error(ExceptionKind::LockLost, &error)
            }
            TaskError::Unrecorded { .. } => Self::from_error(ExceptionKind::Unknown, &error),
            TaskError::Lock(error) => Self::from_lock_wait(error),
            // Only the front end for Rust closures and job steps return the others.
            _ => Self::from_error(ExceptionKind::Error, &error),
        }
    }
}

impl From<TaskUpdateError> for BindingError {
    fn from(error: TaskUpdateError) -> Self {
        match error {
            TaskUpdateError::ResultTooLarge | TaskUpdateError::EmptyPrefix => {
                Self::from_error(ExceptionKind::Value, &error)
            }
            TaskUpdateError::NotFound(_)
            | TaskUpdateError::Running(_)
            | TaskUpdateError::AlreadyDone(_)
            | TaskUpdateError::Unknown(_) => Self::from_error(ExceptionKind::Conflict, &error),
            TaskUpdateError::Kv(error) => error.into(),
            _ => Self::from_error(ExceptionKind::Error, &error),
        }
    }
}

impl From<IdSequenceError> for BindingError {
    fn from(error: IdSequenceError) -> Self {
        match error {
            IdSequenceError::InvalidName
            | IdSequenceError::InvalidCount { .. }
            | IdSequenceError::InvalidIdempotencyKey => Self::from_error(ExceptionKind::Value, &error),
            IdSequenceError::Call(_) | IdSequenceError::Kv(_) => Self::from_write(error.outcome(), &error),
            _ => Self::from_error(ExceptionKind::Conflict, &error),
        }
    }
}

impl From<TailError> for BindingError {
    fn from(error: TailError) -> Self {
        match error {
            TailError::Closed => Self::closed(),
            _ => Self::from_error(ExceptionKind::Error, &error),
        }
    }
}

impl From<ConsumerError> for BindingError {
    fn from(error: ConsumerError) -> Self {
        match error {
            ConsumerError::Superseded => Self::from_error(ExceptionKind::Superseded, &error),
            ConsumerError::Deleted => Self::from_error(ExceptionKind::Conflict, &error),
            ConsumerError::InvalidName | ConsumerError::TooManyPartitions => {
                Self::from_error(ExceptionKind::Value, &error)
            }
            ConsumerError::Tail(error) => error.into(),
            ConsumerError::Lock(error) => Self::from_lock_wait(error),
            ConsumerError::Write(_)
            | ConsumerError::TooLarge { .. }
            | ConsumerError::TooManyTopicChanges
            | ConsumerError::Record(_)
            | ConsumerError::AlreadyCommitted(_)
            | ConsumerError::NotDelivered(_)
            | ConsumerError::Skipped(_)
            | ConsumerError::NoProgress => Self::from_write(error.outcome(), &error),
            _ => Self::from_error(
                if error.is_outage() { ExceptionKind::Timeout } else { ExceptionKind::Error },
                &error,
            ),
        }
    }
}
