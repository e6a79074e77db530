//! The errors of tasks, with the advice that every front end prints.

use std::{error::Error, fmt, sync::Arc, time::Duration};

use sequor_client::{CallError, ErrorKind, KvError, LockError, WriteOutcome};
use thiserror::Error;

use crate::{CHUNKED_VALUE_BYTES_MAX, RUN_NAME_BYTES_MAX, TASK_NAME_BYTES_MAX};

/// The error that the work of a task returned. Use `downcast_ref` to recover its type.
pub type WorkError = Arc<dyn Error + Send + Sync>;

/// A task whose work has started, and may or may not have taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnknownOutcome {
    /// The name of the task.
    pub name: String,
    /// The worker that started the last attempt.
    pub worker: String,
    /// How the last attempt ended.
    pub reason: String,
    /// Why this call's check failed, if it did.
    pub check_error: Option<String>,
    /// Set if this call's check reported "not done" too early: the rest of the grace period.
    pub retry_after: Option<Duration>,
    /// The arguments of `sequor` that resolve the task, if `done` or `again` is appended to them.
    pub resolve_cli_args: String,
}

impl UnknownOutcome {
    /// Describes the outcome, and the commands that resolve it. `program` is how the user starts `sequor`.
    #[must_use]
    pub fn describe(&self, program: &str) -> String {
        let Self { name, worker, reason, .. } = self;
        let check = match (&self.check_error, self.retry_after) {
            (Some(error), _) => format!("Its check failed: {error}. Repeat the call to check again, or find"),
            (None, Some(rest)) => format!(
                "Its check reports not done, but the effect can still arrive. Repeat the call: it checks again, and \
                 runs the work if that is still not done in {} s. Or find",
                rest.as_millis().div_ceil(1000)
            ),
            (None, None) => "Find".to_owned(),
        };

        let resolve = format!("{program} {}", self.resolve_cli_args);
        format!(
            "the outcome of {name} on {worker} is unknown: {reason}. {check} out whether it took effect. If it did, \
             run `{resolve}done`. If it did not, and none of its requests can still arrive, run `{resolve}again` \
             and repeat the call"
        )
    }
}

impl fmt::Display for UnknownOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe("sequor"))
    }
}

pub(crate) fn quote_for_shell(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "/-_.:@+,".contains(letter));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// An error from running a task. It is always safe to repeat the call.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum TaskError {
    /// The task name is invalid.
    #[error("a task name must have 1 to {TASK_NAME_BYTES_MAX} bytes and no control characters")]
    InvalidName,
    /// The name of a job or the id of its run is invalid.
    #[error(
        "a job name and a run id must not be empty or contain control characters, and must have at most \
         {RUN_NAME_BYTES_MAX} bytes together"
    )]
    InvalidJobRun,
    /// The name of a step is invalid.
    #[error("a step name must not be empty or contain a zero byte")]
    InvalidStep,
    /// The call was made by the work of the task with this name, and would wait forever for the task's lock.
    #[error("the task {0} was called inside its own work, and would deadlock")]
    Nested(String),
    /// The name belongs to other work or other arguments. This call's work was not started.
    #[error(
        "nothing was run: the name {name} was used for different work or different arguments ({work}), which may have \
         taken effect. To continue that work, repeat its call unchanged. Choose another name only for a second effect"
    )]
    Conflict {
        /// The name of the task.
        name: String,
        /// The function or program that the name belongs to.
        work: String,
    },
    /// Another caller held the lock of the task with this name for longer than this call may wait.
    #[error("nothing was run: another caller is running {0}. Repeat the call later")]
    Busy(String),
    /// The cluster was restored or has lost commits, and no operator has [resumed](sequor_client::recovery) tasks. The
    /// task with this name is not recorded as done. This call's work was not started.
    #[error(
        "nothing was run: the cluster was restored or has lost commits, and does not know whether {0} ran. An operator \
         can resume tasks with `sequor recovery resume-tasks`"
    )]
    Paused(String),
    /// The work of this call or of an earlier call may or may not have taken effect.
    #[error("{outcome}")]
    Unknown {
        /// What is known about the last attempt.
        outcome: Box<UnknownOutcome>,
        /// The error of the work, if [`RunOnceBuilder::run`](crate::RunOnceBuilder::run) ran it in this call.
        source: Option<WorkError>,
    },
    /// The work returned an error that was declared safe. The next call may run it again.
    #[error("the task failed, and is safe to run again")]
    Failed(#[source] WorkError),
    /// The task with this name is done, but its result is not stored.
    #[error(
        "{0} is done, but its result is not stored: it was too large, could not be encoded, or has expired"
    )]
    ResultUnavailable(String),
    /// The work took effect after this caller had lost the lock of the task with this name. In the meantime, another
    /// attempt was started or the task was deleted.
    #[error(
        "{0} took effect after its lock was lost, and the task was restarted or deleted in the meantime. Find out \
         whether it took effect twice"
    )]
    Superseded(String),
    /// The work took effect, but the cluster did not confirm that it has recorded that.
    #[error(
        "{name} is done, but the cluster may not have recorded that. Run `sequor {resolve_arguments}done`"
    )]
    Unrecorded {
        /// The name of the task.
        name: String,
        /// See [`UnknownOutcome::resolve_cli_args`].
        resolve_arguments: String,
        /// Why the write failed.
        source: Box<KvError>,
    },
    /// A request failed, or the task's lock was lost, before this call started the work.
    #[error(transparent)]
    Lock(#[from] LockError),
}

impl From<KvError> for TaskError {
    fn from(error: KvError) -> Self {
        Self::Lock(error.into())
    }
}

/// An error from resolving or deleting a task.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum TaskUpdateError {
    /// No task with this name was started, or it has expired or was deleted.
    #[error("nothing was changed: there is no task {}", .0.escape_debug())]
    NotFound(String),
    /// The task with this name is running, or changed during the call.
    #[error(
        "nothing was changed: {0} is running, or has just changed. Look at its outcome again when it has ended"
    )]
    Running(String),
    /// The task with this name is done, so it cannot be resolved to run again or with another result.
    #[error("nothing was changed: {0} is done")]
    AlreadyDone(String),
    /// The task was not deleted, because its outcome is unknown.
    #[error("nothing was deleted: {0}")]
    Unknown(Box<UnknownOutcome>),
    /// The result that the operator supplied is too large.
    #[error("nothing was changed: a result can have at most {CHUNKED_VALUE_BYTES_MAX} bytes")]
    ResultTooLarge,
    /// The prefix of the names to delete is empty.
    #[error("nothing was deleted: an empty prefix matches every task")]
    EmptyPrefix,
    /// A request failed. It is safe to repeat the call.
    #[error(transparent)]
    Kv(#[from] KvError),
}

impl From<CallError> for TaskUpdateError {
    fn from(error: CallError) -> Self {
        Self::Kv(error.into())
    }
}

impl TaskError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::InvalidName | Self::InvalidJobRun | Self::InvalidStep | Self::Nested(_) => {
                ErrorKind::Invalid
            }
            Self::Conflict { .. }
            | Self::Busy(_)
            | Self::Paused(_)
            | Self::Failed(_)
            | Self::ResultUnavailable(_) => ErrorKind::FailedPrecondition,
            Self::Unknown { .. } => ErrorKind::OutcomeUnknown,
            Self::Superseded(_) => ErrorKind::Fenced,
            Self::Unrecorded { source, .. } => source.kind(),
            Self::Lock(error) => error.kind(),
        }
    }

    /// Returns whether the work of the task took effect. It is always safe to retry the call.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::InvalidName
            | Self::InvalidJobRun
            | Self::InvalidStep
            | Self::Nested(_)
            | Self::Conflict { .. }
            | Self::Failed(_) => WriteOutcome::NotDone,
            Self::ResultUnavailable(_) | Self::Superseded(_) | Self::Unrecorded { .. } => WriteOutcome::Done,
            Self::Busy(_) | Self::Paused(_) | Self::Unknown { .. } | Self::Lock(_) => WriteOutcome::Unknown,
        }
    }
}

impl TaskUpdateError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) | Self::Running(_) | Self::AlreadyDone(_) | Self::Unknown(_) => {
                ErrorKind::FailedPrecondition
            }
            Self::ResultTooLarge | Self::EmptyPrefix => ErrorKind::Invalid,
            Self::Kv(error) => error.kind(),
        }
    }

    /// Returns whether the task was changed. [`delete_tasks`](crate::delete_tasks) may have deleted other
    /// tasks before it failed.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::NotFound(_)
            | Self::Running(_)
            | Self::AlreadyDone(_)
            | Self::Unknown(_)
            | Self::ResultTooLarge
            | Self::EmptyPrefix => WriteOutcome::NotDone,
            Self::Kv(error) => error.outcome(),
        }
    }
}
