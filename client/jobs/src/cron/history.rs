//! The runs that are no longer pending. The outcome of a run that has started is the state of its task.

use std::collections::BTreeMap;

use sequor_client::{
    KvError, Op, RangeQuery, Transaction,
    protocol::OpResult,
    stored::{DecodeError, StoredValue},
};
use serde::{Deserialize, Serialize};

use super::{
    ScheduleClient, ScheduleError,
    keys::{
        HISTORY, LAST_FAILURE, PENDING_RUN, TASKS, keys_absent_compare, parse_run_key, run_key, run_key_range,
    },
};
use crate::task::{TaskRecord, TaskState, TaskSummary};

/// Why the command of a scheduled run never started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SkipReason {
    /// Skipped because the previous run was still executing.
    Overlapped,
    /// Skipped because no worker was running at the fire time.
    Late,
    /// Skipped because the schedule was paused.
    Paused,
    /// Skipped because the run was cancelled after a worker had claimed it.
    Cancelled,
    /// Skipped because some workers rejected the run, and no other worker claimed it before it expired.
    Expired {
        /// The workers that are not allowed to execute the command.
        rejected_by: Vec<String>,
    },
    /// Skipped because no worker claimed the pending run in time.
    Unclaimed {
        /// The workers that reported being at capacity.
        full: Vec<String>,
    },
}

/// The stored form of a [`ScheduledRunOutcome`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HistoryRecord {
    Started,
    Skipped(SkipReason),
}

impl StoredValue for HistoryRecord {
    const FORMAT: u8 = 1;
}

/// The outcome of a scheduled run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScheduledRunOutcome {
    /// The command has started. Its task is done, failed or unknown.
    Started(TaskSummary),
    /// The command never started.
    Skipped(SkipReason),
}

impl ScheduledRunOutcome {
    /// Returns whether the run took effect.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self, Self::Started(task) if task.state == TaskState::Done)
    }

    /// Returns whether the command started, and has failed or has an unknown outcome.
    #[must_use]
    pub fn is_failure(&self) -> bool {
        matches!(self, Self::Started(task) if task.state != TaskState::Done)
    }
}

/// A finished or skipped run in the history of a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleHistoryEntry {
    /// The fire time, as Unix time in milliseconds.
    pub fire_time_ms: i64,
    /// The outcome of the run.
    pub outcome: ScheduledRunOutcome,
}

impl ScheduleClient {
    /// Returns the newest `limit` outcomes of a schedule, oldest first.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::NotFound`] if the schedule does not exist, and [`ScheduleError::Kv`] if a read fails
    /// or a value cannot be decoded.
    pub async fn history(&self, name: &str, limit: u32) -> Result<Vec<ScheduleHistoryEntry>, ScheduleError> {
        self.read_schedule(name).await?;
        Ok(self.newest_outcomes(name, 0, limit).await?)
    }

    /// Returns the newest `limit` outcomes from the fire time `from_ms` on, oldest first.
    pub(super) async fn newest_outcomes(
        &self,
        name: &str,
        from_ms: i64,
        limit: u32,
    ) -> Result<Vec<ScheduleHistoryEntry>, KvError> {
        let query =
            RangeQuery::new(run_key_range(HISTORY, name, from_ms..i64::MAX)).descending().limit(limit);
        let history = self.kv.all(query).await?;
        let Some(oldest) = history.page.items.last() else { return Ok(Vec::new()) };

        let task_keys = run_key_range(TASKS.record_kind, name, parse_run_key(oldest)?.1..i64::MAX);
        let tasks = self.kv.all(RangeQuery::new(task_keys).at(history.revision)).await?.page.items;
        let tasks: BTreeMap<_, _> = tasks.iter().map(|item| (&item.key, item)).collect();

        let mut entries = Vec::new();
        for item in history.page.items.iter().rev() {
            let fire_time_ms = parse_run_key(item)?.1;
            let outcome = match HistoryRecord::decode(item)? {
                HistoryRecord::Skipped(reason) => ScheduledRunOutcome::Skipped(reason),
                HistoryRecord::Started => {
                    let task = tasks.get(&run_key(TASKS.record_kind, name, fire_time_ms));
                    let task = task.ok_or_else(|| DecodeError::malformed(&item.key))?;
                    ScheduledRunOutcome::Started(TaskRecord::from_item(task)?.into_summary(
                        name,
                        task.modified,
                        false,
                    ))
                }
            };
            entries.push(ScheduleHistoryEntry { fire_time_ms, outcome });
        }
        Ok(entries)
    }

    /// Deletes all but the newest `kept` outcomes of a schedule, and returns the number deleted.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::NotFound`] if the schedule does not exist, and [`ScheduleError::Kv`] if a read or write
    /// fails.
    pub async fn prune_history(&self, name: &str, kept: u32) -> Result<u64, ScheduleError> {
        // Keep the outcomes of future fire times: without them, those runs could start a second time.
        let mut until_ms = self.read_schedule(name).await?.0.next_ms;
        if kept > 0 {
            let query = RangeQuery::new(HISTORY.range_for_name(name)).descending().keys_only().limit(kept);
            let Some(oldest) = self.kv.all(query).await?.page.items.pop() else { return Ok(0) };
            until_ms = until_ms.min(parse_run_key(&oldest)?.1);
        }

        // The task of a pending run must stay. A later call deletes the tasks that follow it.
        let pending = RangeQuery::new(run_key_range(PENDING_RUN, name, 0..until_ms)).keys_only().limit(1);
        loop {
            let first_pending = self.kv.range(pending.clone()).await?.page.items.pop();
            let finished =
                0..first_pending.as_ref().map(parse_run_key).transpose()?.map_or(until_ms, |(_, ms)| ms);
            let txn = Transaction::new()
                .when(keys_absent_compare(run_key_range(PENDING_RUN, name, finished.clone())))
                .then(Op::delete(run_key_range(HISTORY, name, 0..until_ms)))
                .then(Op::delete(run_key_range(LAST_FAILURE, name, 0..until_ms)))
                .then(Op::delete(run_key_range(TASKS.record_kind, name, finished.clone())))
                .then(Op::delete(run_key_range(TASKS.result_kind, name, finished)));
            if let Some(OpResult::Deleted { count, .. }) = self.kv.transact(txn).await?.results.first() {
                return Ok(*count);
            }
        }
    }
}
