//! Lists and purges job runs. Each run has a summary key that holds its state.
//!
//! ```text
//!   \0runs\0JOB\0RUN\0      -> (time, state, worker)     written with each event of the run
//! ```
//!
//! The events and results of a complete run can be purged. The list of its finished steps is kept, so that a restart
//! does not run them again.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_client::{
    Client, Compare, CompareOp, KeyRange, KeyValue, KvError, Op, RangeQuery, Transaction, protocol::Revision,
    reserved_keys::reserved_prefix,
};
use serde::{Deserialize, Serialize};

use super::{JobRunHandle, StepEvent};
use crate::job_event_log::JobLedgerEntry;

/// The state of a job run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobRunState {
    /// Not all steps are done.
    InProgress {
        /// The step of the most recent event.
        step: String,
    },
    /// A step has failed.
    Failed {
        /// The name of the step.
        step: String,
        /// Why the step failed.
        reason: String,
    },
    /// All steps are done.
    Complete {
        /// The name of each step and the size of its result in bytes.
        steps: Vec<(String, u64)>,
        /// A digest of the job definition that was passed to `JobStepRunner::complete`.
        content: u64,
        /// Whether the run's events and results were purged, so that only this summary remains.
        is_purged: bool,
    },
}

impl JobRunState {
    /// Returns the state of a run after this event.
    pub(super) fn after_event(event: &StepEvent) -> Self {
        let step = event.step().to_owned();
        match event {
            StepEvent::Failed { reason, .. } => Self::Failed { step, reason: reason.clone() },
            StepEvent::Unknown { reason, .. } => {
                Self::Failed { step, reason: format!("{reason}; its outcome is unknown") }
            }
            StepEvent::Started { .. } | StepEvent::Done { .. } | StepEvent::Reset { .. } => {
                Self::InProgress { step }
            }
        }
    }
}

/// The summary of a job run, as returned by [`runs`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobRunSummary {
    /// The name of the job.
    pub job: String,
    /// The ID of the run.
    pub id: String,
    /// The time of the last event, in milliseconds since the Unix epoch, by the worker's clock.
    pub at_ms: i64,
    /// The state of the run.
    pub state: JobRunState,
    /// The worker that currently holds the run's lock, if any.
    pub worker: Option<String>,
    /// The worker that recorded the last event.
    pub last_worker: String,
    /// Whether the run is cancelled.
    pub is_cancelled: bool,
    revision: Revision,
}

impl JobRunSummary {
    /// Returns whether the run is incomplete and has no worker, although it is not cancelled.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        !matches!(self.state, JobRunState::Complete { .. }) && self.worker.is_none() && !self.is_cancelled
    }
}

/// Returns the runs of one job or of all jobs, ordered by their last update, oldest first.
///
/// # Errors
///
/// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
pub async fn runs(client: &Client, job: Option<&str>) -> Result<Vec<JobRunSummary>, KvError> {
    runs_with_prefix(client, &job.map(|job| format!("{job}\0")).unwrap_or_default()).await
}

/// Returns the runs of all jobs whose names start with a prefix, ordered by their last update, oldest first.
///
/// # Errors
///
/// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
pub async fn runs_with_prefix(client: &Client, prefix: &str) -> Result<Vec<JobRunSummary>, KvError> {
    let kv = client.kv();
    let all = async |kind: &str| {
        let keys = KeyRange::prefix(format!("\0{kind}\0{prefix}"));
        Ok::<_, KvError>(kv.all(RangeQuery::new(keys)).await?.page.items)
    };
    let (runs, stops) = (all("runs").await?, all("stop").await?);
    let locks = format!("run/{}", prefix.replace('\0', "/"));
    let holders: BTreeMap<_, _> = client.held_locks(&locks).await?.into_iter().collect();
    let run = |item: &KeyValue| {
        let names = &item.key[b"\0runs\0".len()..];
        let mut names = names.split(|byte| *byte == 0).map(|name| String::from_utf8_lossy(name).into_owned());
        let (job, id) = (names.next()?, names.next()?);
        let steps = JobRunHandle::new(client, &job, &id);
        let (at_ms, state, last_worker) = postcard::from_bytes(item.value.as_ref()?).ok()?;
        let holder = holders.get(&steps.lock_name());
        let worker = holder.map(|holder| String::from_utf8_lossy(&holder.value).into_owned());
        let is_cancelled = stops.iter().any(|stop| stop.key == steps.cancel_key());
        Some(JobRunSummary {
            job,
            id,
            at_ms,
            state,
            worker,
            last_worker,
            is_cancelled,
            revision: item.modified,
        })
    };
    let mut runs: Vec<_> = runs.iter().filter_map(run).collect();
    runs.sort_unstable_by_key(|run| run.revision);
    Ok(runs)
}

/// Purges the events and results of a job's complete runs, except for the `kept` most recent ones. The runs stay
/// complete. Returns the number of runs purged.
///
/// # Errors
///
/// Returns a [`KvError`] if a request is rejected or times out, or if the client is closed. Some runs may have been
/// purged; it is safe to retry.
pub async fn purge_runs(client: &Client, job: &str, kept: usize) -> Result<u64, KvError> {
    let mut purged = 0;
    let is_complete = |run: &JobRunSummary| matches!(run.state, JobRunState::Complete { .. });
    let is_kept = |run: &JobRunSummary| matches!(run.state, JobRunState::Complete { is_purged: false, .. });
    for run in runs(client, Some(job)).await?.into_iter().rev().filter(is_complete).skip(kept).filter(is_kept)
    {
        purged += u64::from(JobRunHandle::new(client, job, run.id).purge().await?);
    }
    Ok(purged)
}

impl JobRunHandle {
    /// Purges the run's events and results if it is complete and its lock is free. The run stays complete. Returns
    /// whether it was purged.
    pub(super) async fn purge(&self) -> Result<bool, KvError> {
        let kv = self.client().kv();
        let Some(item) = kv.get(self.summary_key()).await? else { return Ok(false) };
        let summary =
            item.value.and_then(|value| postcard::from_bytes::<(i64, JobRunState, String)>(&value).ok());
        let Some((at_ms, JobRunState::Complete { steps, content, .. }, worker)) = summary else {
            return Ok(false);
        };
        let unchanged = Compare::Modified(KeyRange::One(self.summary_key()), CompareOp::Equal, item.modified);
        // Purge only if the run is unlocked: a worker may have restarted it and depend on its events.
        let is_unlocked = Compare::Version(
            KeyRange::prefix(reserved_prefix("lock", &self.lock_name())),
            CompareOp::Equal,
            0,
        );
        let txn = Transaction::new()
            .when(unchanged)
            .when(is_unlocked)
            .then(Op::delete(KeyRange::prefix(self.prefix())))
            .then(self.put_state(at_ms, &JobRunState::Complete { steps, content, is_purged: true }, &worker));
        Ok(kv.transact(txn).await?.failed_compare.is_none())
    }

    /// Returns the time of the last update and the state of the run.
    pub(super) async fn read_state(&self) -> Result<Option<(i64, JobRunState)>, KvError> {
        let found = self.client().kv().get(self.summary_key()).await?;
        Ok(found.and_then(|item| postcard::from_bytes(item.value.as_ref()?).ok()))
    }

    /// Returns the events that remain of a purged run: one per finished step. Empty if the run is not purged.
    pub(super) async fn purged_events(&self) -> Result<Vec<JobLedgerEntry<StepEvent>>, KvError> {
        let Some(item) = self.client().kv().get(self.summary_key()).await? else { return Ok(Vec::new()) };
        let state = item.value.as_ref().and_then(|value| postcard::from_bytes(value).ok());
        let Some((at_ms, JobRunState::Complete { steps, is_purged: true, .. })) = state else {
            return Ok(Vec::new());
        };
        let done = |(step, truncated_bytes)| {
            let event = StepEvent::Done { step, result: Bytes::new(), truncated_bytes };
            JobLedgerEntry { at_ms, revision: item.modified, event }
        };
        Ok(steps.into_iter().map(done).collect())
    }

    /// Returns the key that holds the state of the run.
    pub(super) fn summary_key(&self) -> Bytes {
        self.key("runs")
    }

    /// Returns the op that writes the state of the run.
    pub(super) fn put_state(&self, at_ms: i64, state: &JobRunState, worker: &str) -> Op {
        let value =
            postcard::to_stdvec(&(at_ms, state, worker)).expect("a run state serializes with postcard");
        Op::put(self.summary_key(), value)
    }
}
