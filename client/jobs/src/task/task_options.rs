//! What the owner of a task passes to an attempt.

use std::time::Duration;

use futures_util::future::BoxFuture;
use sequor_client::{KvError, protocol::Token};
use tokio::time::Instant;

use super::{
    RetryPolicy, StoredResult, StoredState, StoredTask, TaskError, TaskOutput, TaskRecord, TaskStore,
    UnknownOutcome, task_record::INTERRUPTED_REASON,
};

/// Maximum stored length in bytes of a failure's reason, and of the name of the work.
const TEXT_BYTES_MAX: usize = 400;

/// Deletes some of an owner's expired tasks. Its arguments are a task that has just ended, and the cluster time.
type Sweep = fn(&TaskStore, i64) -> BoxFuture<'_, Result<(), KvError>>;

/// The options of one call of a task.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskOptions {
    /// How errors call the task.
    pub(crate) display_name: String,
    /// See [`UnknownOutcome::resolve_cli_args`].
    pub(crate) resolve_cli_args: String,
    pub(crate) worker: String,
    pub(crate) policy: RetryPolicy,
    /// Until when the call may wait for the end of a grace period.
    pub(crate) wait_deadline: Option<Instant>,
    /// Whether the call returns the result of an earlier call.
    pub(crate) returns_stored_result: bool,
    /// Whether the worker tries to record a success for as long as an outage lasts, because no caller waits for it.
    pub(crate) retries_through_outages: bool,
    /// Whether the recovery after a restore ignores the task, because its schedule is paused instead.
    pub(crate) is_scheduled: bool,
    pub(crate) work_name: String,
    /// Identifies the work and its arguments. 0 if the task is not bound to them.
    pub(crate) work_fingerprint: u128,
    pub(crate) result_retention: Option<Duration>,
    pub(crate) expire_after: Option<Duration>,
    pub(crate) expiry_sweep: Option<Sweep>,
}

impl TaskOptions {
    /// Returns the record of an attempt that starts after `previous`.
    pub(super) fn new_running_record(
        &self,
        previous: Option<&TaskRecord>,
        token: Token,
        at_ms: i64,
    ) -> TaskRecord {
        TaskRecord {
            state: StoredState::Running,
            at_ms,
            work: truncate_text(&self.work_name),
            fingerprint: self.work_fingerprint,
            worker: truncate_text(&self.worker),
            token: token.0,
            attempts: previous.map_or(0, |record| record.attempts).saturating_add(1),
            duration: None,
            retention: self.result_retention,
            expire_after: self.expire_after,
        }
    }

    /// Returns a record in place of the one that a restore may have lost.
    pub(super) fn new_lost_record(&self, token: Token, at_ms: i64) -> TaskRecord {
        TaskRecord {
            state: StoredState::Unknown(
                "it may have run after the backup that the cluster was restored from".into(),
            ),
            worker: "an unknown worker".into(),
            attempts: 0,
            ..self.new_running_record(None, token, at_ms)
        }
    }

    /// Returns the output of a task that is done. Rejects a task that belongs to other work.
    pub(crate) async fn read_stored_output(
        &self,
        store: &TaskStore,
        task: &StoredTask,
    ) -> Result<Option<TaskOutput>, TaskError> {
        let Some(record) = &task.record else { return Ok(None) };
        // An operator has confirmed that a reset task had no effect, so a corrected call may take its name.
        if ![0, self.work_fingerprint].contains(&record.fingerprint)
            && !matches!(record.state, StoredState::Reset(_))
        {
            return Err(TaskError::Conflict { name: self.display_name.clone(), work: record.work.clone() });
        }

        let StoredState::Done(result) = record.state else { return Ok(None) };
        let result = if self.returns_stored_result && result != StoredResult::Absent {
            let complete = store.read_result(task).await?.filter(|result| result.is_complete);
            Some(complete.ok_or_else(|| TaskError::ResultUnavailable(self.display_name.clone()))?.bytes)
        } else {
            None
        };
        Ok(Some(TaskOutput { result, finished_earlier_ms: Some(record.at_ms) }))
    }

    pub(crate) fn unknown_outcome(&self, record: &TaskRecord) -> UnknownOutcome {
        let reason = match &record.state {
            StoredState::Unknown(reason) | StoredState::Failed(reason) => reason,
            _ => INTERRUPTED_REASON,
        };
        UnknownOutcome {
            name: self.display_name.clone(),
            worker: record.worker.clone(),
            reason: reason.to_owned(),
            check_error: None,
            retry_after: None,
            resolve_cli_args: self.resolve_cli_args.clone(),
        }
    }
}

pub(super) fn truncate_text(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}
