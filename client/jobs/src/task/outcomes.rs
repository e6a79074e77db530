//! What the worker of a task is told to do, what it reports back, and what other clients can read.

use std::{fmt, time::Duration};

use bytes::Bytes;
use sequor_client::protocol::Revision;

/// The output of a task that is done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskOutput {
    /// The task's complete result, never a part of it. `None` if a check or an operator reported the task as done
    /// without a result, or if the caller ignores the result or has not handed it over.
    pub result: Option<Bytes>,
    /// When an earlier call or an operator recorded the task as done, in milliseconds since the Unix epoch. `None` if
    /// this call did.
    pub finished_earlier_ms: Option<i64>,
}

/// The result of work that has taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskResult {
    /// The complete result. It is discarded if it exceeds
    /// [`CHUNKED_VALUE_BYTES_MAX`](crate::CHUNKED_VALUE_BYTES_MAX) or the client's storage quota.
    Value(Bytes),
    /// The end of a result that was too long. It never counts as the complete result.
    Tail {
        /// The last bytes of the result.
        bytes: Bytes,
        /// Number of bytes that were dropped before them.
        truncated_bytes: u64,
    },
    /// There is no result. Later calls succeed without one.
    Absent,
    /// There is a result, but the caller cannot hand it over completely. Later calls fail with
    /// [`TaskError::ResultUnavailable`](super::TaskError::ResultUnavailable).
    Discarded,
}

/// How the work of a task ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkOutcome {
    /// The work succeeded.
    Done(TaskResult),
    /// The work failed, timed out or was stopped, and no longer runs.
    Failed {
        /// Why the work failed. Other clients can read its first 400 bytes.
        reason: String,
        /// Whether the user has declared this particular failure safe to retry.
        is_declared_safe: bool,
    },
    /// No part of the work has run. The task returns to its previous state.
    NotStarted,
}

/// The answer of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckOutcome {
    /// The work has taken effect, with this result.
    Done(TaskResult),
    /// The work has not taken effect so far.
    NotDone,
    /// The check failed for this reason. The outcome of the work stays unknown.
    Failed(String),
}

/// What the holder of a [`TaskAttempt`](super::TaskAttempt) must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskAction {
    /// Run the check, and call [`report_check`](super::TaskAttempt::report_check).
    Check,
    /// Sleep until the grace period or the backoff ends, and call [`next_action`](super::TaskAttempt::next_action).
    Wait(Duration),
    /// Run the work, and call [`report_work`](super::TaskAttempt::report_work) when it has ended. The start is
    /// already recorded.
    Work,
    /// The task is done: return this output.
    Return(TaskOutput),
    /// The work failed safely or was not started: return its error. The next call may run the work again.
    Fail,
}

/// An operator's decision about a task whose outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskResolution {
    /// The work took effect. Later calls return this result, if any.
    Done(Option<Bytes>),
    /// The work did not take effect. The next call runs its work without a check, even with other arguments.
    Again,
}

/// The state of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskState {
    /// A worker is running the work.
    Running,
    /// The work ended for this reason, and may or may not have taken effect.
    Unknown(String),
    /// The work failed for this reason, and may run again.
    Failed(String),
    /// The work took effect.
    Done,
}

impl TaskState {
    /// Returns `running`, `unknown`, `failed` or `done`.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Unknown(_) => "unknown",
            Self::Failed(_) => "failed",
            Self::Done => "done",
        }
    }

    /// Returns how the last attempt ended, unless the task is running or done.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Unknown(reason) | Self::Failed(reason) => Some(reason),
            Self::Running | Self::Done => None,
        }
    }
}

impl fmt::Display for TaskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())?;
        self.reason().map_or(Ok(()), |reason| write!(f, ": {reason}"))
    }
}

/// The summary of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskSummary {
    /// The name of the task.
    pub name: String,
    /// The state of the task.
    pub state: TaskState,
    /// When the task's state was last recorded, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The worker that started the last attempt.
    pub worker: String,
    /// Number of times that the work was started.
    pub attempt_count: u32,
    /// How long the last attempt ran, if its worker reported its end.
    pub last_attempt_duration: Option<Duration>,
    /// The revision that recorded the state.
    pub revision: Revision,
    /// When the name expires, in milliseconds since the Unix epoch.
    pub expires_ms: Option<i64>,
}

/// What the cluster still stores of a task's result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetainedResult {
    /// The result, or its end. Empty if there was none, or if it has expired or was purged.
    pub bytes: Bytes,
    /// Number of bytes that are missing before `bytes`, as far as the worker has reported them.
    pub truncated_bytes: u64,
    /// Whether nothing is missing.
    pub is_complete: bool,
}
