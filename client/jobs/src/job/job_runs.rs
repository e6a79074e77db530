//! Lists and purges job runs. Each run has a summary key that holds its state.
//!
//! The history and the results of a complete run can be purged. Its steps stay done, so a restart does not run them.

use std::collections::{BTreeMap, BTreeSet};

use sequor_client::{
    Client, Compare, CompareOp, KeyRange, KeyValue, KvError, Listing, Op, RangeQuery, Transaction,
    protocol::Revision,
    stored::{DecodeError, KeyKind, StoredValue, kinds::LOCK_ENTRY},
};
use serde::{Deserialize, Serialize};

use super::keys::{CANCELLATION, HISTORY, NAMESPACE, RUN, TASKS, lock_name, step_keys};
use crate::stored_types::parse_name_and_suffix;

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
        /// The names of the steps.
        steps: Vec<String>,
        /// A digest of the job definition that was passed to `JobStepRunner::mark_run_complete`.
        content: u64,
        /// Whether the run's history and results were purged.
        is_purged: bool,
    },
}

/// The stored summary of a run. It is written with each change of a step, and when the run completes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct JobRunRecord {
    pub(crate) at_ms: i64,
    pub(crate) state: JobRunState,
    pub(crate) worker: String,
}

impl StoredValue for JobRunRecord {
    const FORMAT: u8 = 1;
}

/// The summary of a job run, as returned by [`list_runs`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobRunSummary {
    /// The name of the job.
    pub job: String,
    /// The ID of the run.
    pub id: String,
    /// The time of the last event, in milliseconds since the Unix epoch.
    pub updated_at_ms: i64,
    /// The state of the run.
    pub state: JobRunState,
    /// The worker that currently holds the run's lock, if any.
    pub current_worker: Option<String>,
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
        !matches!(self.state, JobRunState::Complete { .. })
            && self.current_worker.is_none()
            && !self.is_cancelled
    }
}

/// Returns the runs of one job or of all jobs, ordered by their last update, oldest first.
///
/// # Errors
///
/// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
pub async fn list_runs(client: &Client, job: Option<&str>) -> Result<Listing<JobRunSummary>, KvError> {
    let kv = client.kv();
    let read =
        |kind: KeyKind| kv.all(RangeQuery::new(job.map_or(kind.all_keys(), |job| kind.range_for_name(job))));
    let items = read(RUN).await?.page.items;
    let cancelled: BTreeSet<_> =
        read(CANCELLATION).await?.page.items.into_iter().map(|item| item.key).collect();
    let lock_prefix = job.map_or(NAMESPACE.lock_name(""), |job| lock_name(job, ""));
    let locks = client.locks().holders_with_prefix(&lock_prefix).await?;
    let holders: BTreeMap<_, _> = locks.items.into_iter().collect();

    let summarize = |item: &KeyValue| -> Result<_, DecodeError> {
        let (job, id) = parse_name_and_suffix(item)?;
        let record = JobRunRecord::decode(item)?;
        let holder = holders.get(&lock_name(job, id));
        Ok(JobRunSummary {
            job: job.to_owned(),
            id: id.to_owned(),
            updated_at_ms: record.at_ms,
            state: record.state,
            current_worker: holder.map(|holder| String::from_utf8_lossy(&holder.value).into_owned()),
            last_worker: record.worker,
            is_cancelled: cancelled.contains(&CANCELLATION.key_with_suffix(job, id)),
            revision: item.modified,
        })
    };
    let mut runs: Listing<_> = items.iter().map(summarize).collect();
    runs.items.sort_unstable_by_key(|run| run.revision);
    runs.decode_errors.extend(locks.decode_errors);
    Ok(runs)
}

/// Purges the history and results of a job's complete runs, except for the `kept` most recent ones. The runs stay
/// complete. A run that cannot be decoded is kept. Returns the number of runs purged.
///
/// # Errors
///
/// Returns a [`KvError`] if a request is rejected or times out, or if the client is closed. Some runs may have been
/// purged; it is safe to retry.
pub async fn purge_runs(client: &Client, job: &str, kept: usize) -> Result<u64, KvError> {
    let mut complete = list_runs(client, Some(job)).await?.items;
    complete.retain(|run| matches!(run.state, JobRunState::Complete { is_purged: false, .. }));

    let kv = client.kv();
    let mut purged = 0;
    // A worker that has restarted a run may need its results.
    for mut run in complete.into_iter().rev().skip(kept).filter(|run| run.current_worker.is_none()) {
        if let JobRunState::Complete { is_purged, .. } = &mut run.state {
            *is_purged = true;
        }
        let record = JobRunRecord { at_ms: run.updated_at_ms, state: run.state, worker: run.last_worker };
        let key = RUN.key_with_suffix(job, &run.id);
        let txn = Transaction::new()
            .when(Compare::Modified(KeyRange::One(key.clone()), CompareOp::Equal, run.revision))
            .when(Compare::Version(LOCK_ENTRY.range_for_name(&lock_name(job, &run.id)), CompareOp::Equal, 0))
            .then(Op::delete(step_keys(HISTORY, job, &run.id)))
            .then(Op::delete(step_keys(TASKS.result_kind, job, &run.id)))
            .then(Op::put(key, record.encode()));
        purged += u64::from(kv.transact(txn).await?.failed_compare.is_none());
    }
    Ok(purged)
}
