//! What a front end of `once` is told to do, and what it reports back.

use std::time::Duration;

use bytes::Bytes;

/// The output of a task that is done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunOnceOutput {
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
    /// There is no result. Later calls succeed without one.
    Absent,
    /// There is a result, but the caller cannot hand it over completely. Later calls fail with
    /// [`RunOnceError::ResultUnavailable`](super::RunOnceError::ResultUnavailable).
    Discarded,
}

/// How the work of a task ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkOutcome {
    /// The work succeeded.
    Done(TaskResult),
    /// The work failed, timed out or was stopped, and no longer runs.
    Failed {
        /// Why the work failed. Other clients can read its first 300 bytes.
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

/// What the holder of a [`RunOnceAttempt`](super::RunOnceAttempt) must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskAction {
    /// Run the check, and call [`report_check`](super::RunOnceAttempt::report_check).
    Check,
    /// Sleep for the rest of the grace period, and call [`next_action`](super::RunOnceAttempt::next_action).
    Wait(Duration),
    /// Run the work, and call [`report_work`](super::RunOnceAttempt::report_work) when it has ended. The start is
    /// already recorded.
    Work,
    /// The task is done: return this output.
    Return(RunOnceOutput),
    /// The work failed safely or was not started: return its error. The next call may run the work again.
    Fail,
}
