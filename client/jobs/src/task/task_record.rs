//! The stored state of a task.

use std::time::Duration;

use sequor_client::{
    KeyValue,
    protocol::Revision,
    stored::{DecodeError, StoredValue},
};
use serde::{Deserialize, Serialize};

use super::{TaskState, TaskSummary};

/// The reason of an attempt that never reported its end.
pub(super) const INTERRUPTED_REASON: &str = "its worker died or lost the lock";

/// What the cluster stores about a task and its last attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskRecord {
    pub(crate) state: StoredState,
    /// When the task entered its state, in milliseconds since the Unix epoch. This is cluster time, except for
    /// `Running`, whose time is informational only.
    pub(crate) at_ms: i64,
    pub(crate) work: String,
    /// The digest of the work and its arguments.
    pub(crate) fingerprint: u128,
    pub(crate) worker: String,
    /// The fencing token of the last attempt, which identifies that attempt. It is stored as 0 by the transaction that
    /// also acquires the lock, because the token is the revision of that transaction.
    pub(crate) token: u64,
    pub(crate) attempts: u32,
    pub(crate) duration: Option<Duration>,
    /// How long the result is kept. `None` keeps it until the owner of the task deletes it.
    pub(crate) retention: Option<Duration>,
    pub(crate) expire_after: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StoredState {
    /// The work has started. If its worker no longer holds the lock, the outcome is unknown.
    Running,
    /// The work has ended for this reason, and its outcome is unknown.
    Unknown(String),
    /// The work has failed safely for this reason.
    Failed(String),
    /// This operator has decided that the work may run again.
    Reset(String),
    Done(StoredResult),
}

/// What became of a task's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StoredResult {
    Absent,
    /// The result had this many bytes. Its key holds its end, or does not exist if nothing is retained.
    Sized(u64),
    Discarded,
}

impl StoredValue for TaskRecord {
    const FORMAT: u8 = 1;
}

impl TaskRecord {
    /// Decodes a record, and fills in a token that was stored as 0.
    pub(crate) fn from_item(item: &KeyValue) -> Result<Self, DecodeError> {
        let mut record = Self::decode(item)?;
        if record.token == 0 {
            record.token = item.modified.0;
        }
        Ok(record)
    }

    /// Returns the summary of the record that was written at `revision`. A running task without a worker is unknown.
    pub(crate) fn into_summary(self, name: &str, revision: Revision, has_worker: bool) -> TaskSummary {
        let expires_ms = self.expires_at_ms();
        let state = match self.state {
            StoredState::Running if has_worker => TaskState::Running,
            StoredState::Running => TaskState::Unknown(INTERRUPTED_REASON.to_owned()),
            StoredState::Unknown(reason) => TaskState::Unknown(reason),
            StoredState::Failed(reason) => TaskState::Failed(reason),
            StoredState::Reset(operator) => TaskState::Failed(format!("{operator} resolved it as not done")),
            StoredState::Done(_) => TaskState::Done,
        };
        let Self { at_ms, worker, attempts, duration, .. } = self;
        TaskSummary {
            name: name.to_owned(),
            state,
            at_ms,
            worker,
            attempt_count: attempts,
            last_attempt_duration: duration,
            revision,
            expires_ms,
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self.state, StoredState::Done(_))
    }

    /// Returns whether the task is running or its outcome is unknown.
    pub(crate) fn is_running_or_unknown(&self) -> bool {
        matches!(self.state, StoredState::Running | StoredState::Unknown(_))
    }

    pub(crate) fn expires_at_ms(&self) -> Option<i64> {
        self.expire_after.filter(|_| !self.is_running_or_unknown()).map(|time| self.timestamp_after_ms(time))
    }

    /// Returns when the result expires. An empty result needs no key, and therefore never expires.
    pub(crate) fn result_expires_at_ms(&self) -> Option<i64> {
        let has_result = matches!(self.state, StoredState::Done(StoredResult::Sized(1..)));
        self.retention.filter(|_| has_result).map(|time| self.timestamp_after_ms(time))
    }

    fn timestamp_after_ms(&self, time: Duration) -> i64 {
        self.at_ms.saturating_add(time.as_millis().try_into().unwrap_or(i64::MAX))
    }
}

/// A task as it was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredTask {
    /// `None` if the task does not exist or has expired.
    pub(crate) record: Option<TaskRecord>,
    /// The revision that wrote the record, or 0 if it has no key.
    pub(crate) revision: Revision,
}
