//! Multi-step jobs. Each step is a task, and the steps of a run share the run's lock.
//!
//! A run is one execution of a job, with an ID such as `2026-12`. A restarted run resumes at the first step that is not
//! done, with the results of the earlier steps.

mod job_runs;
pub(crate) mod keys;
mod step_runner;

use std::time::Duration;

use bytes::Bytes;
use sequor_client::{
    CasResult, Client, KeyRange, KeyValue, KvError, LockBuilder, RangeQuery,
    protocol::limits::NAME_BYTES_MAX,
    stored::{KeyKind, StoredValue, is_valid_object_name},
};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::job_runs::JobRunRecord;
use self::keys::{CANCELLATION, HISTORY, RUN, TASKS, lock_name, step_keys, task_store};
pub use self::{
    job_runs::{JobRunState, JobRunSummary, list_runs, purge_runs},
    step_runner::JobStepRunner,
};
use crate::{
    stored_types::parse_name_and_suffix,
    task::{RetainedResult, TaskError, TaskRecord, TaskSummary},
};

/// Maximum length in bytes of a job name and a run ID together, so that the lock name `@job/JOB/RUN` is valid.
/// Each `/` or `%` in the run ID counts as three bytes.
pub const RUN_NAME_BYTES_MAX: usize = NAME_BYTES_MAX - "@job//".len();

/// A handle to one run of a job. Inspects or cancels the run, and acquires it for execution.
///
/// ```no_run
/// use std::time::Duration;
/// use sequor_client::Client;
/// use sequor_jobs::{JobRunHandle, RetryPolicy, TaskAction, TaskResult, WorkOutcome};
///
/// # fn export() -> &'static str { "" }
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let steps = JobRunHandle::new(&client, "close-month", "2026-12");
/// let runner = steps.run("host-7", Duration::from_secs(10)).await?;
/// let mut step = runner.step_attempt("export", RetryPolicy::default())?;
/// if step.next_action().await? == TaskAction::Work {
///     step.report_work(WorkOutcome::Done(TaskResult::Value(export().into()))).await?;
/// }
/// runner.mark_run_complete(b"load, bill").await?;
/// runner.release_lock().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct JobRunHandle {
    client: Client,
    job: String,
    run: String,
    wait_timeout: Option<Duration>,
}

impl JobRunHandle {
    /// Creates a handle to a run of a job.
    #[must_use]
    pub fn new(client: &Client, job: impl Into<String>, run: impl Into<String>) -> Self {
        Self { client: client.clone(), job: job.into(), run: run.into(), wait_timeout: None }
    }

    /// Sets how long [`JobRunHandle::run`] and its runner wait in total, for another worker and for the end of grace
    /// periods. With `None`, the default, there is no limit.
    #[must_use]
    pub fn wait_timeout(self, wait_timeout: Option<Duration>) -> Self {
        Self { wait_timeout, ..self }
    }

    /// Returns the steps that have started, in the order of their first start.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
    /// [`KvError::Decode`] if a stored value cannot be decoded.
    pub async fn started_steps(&self) -> Result<Vec<TaskSummary>, KvError> {
        // The lock is read twice, so that a worker that arrives or leaves during this call does not count as lost.
        let mut holders = self.client.locks().holders(&self.lock_name()).await?;
        let mut items = self.read_step_keys(TASKS.record_kind).await?;
        holders.extend(self.client.locks().holders(&self.lock_name()).await?);

        items.sort_unstable_by_key(|item| item.created);
        let has_worker =
            |token| holders.iter().any(|holder| holder.token.is_some_and(|held| held.0 == token));
        items.iter().map(|item| step_summary(item, has_worker)).collect()
    }

    /// Returns every recorded state of every step, oldest first. A purged run has only the last state of each step.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
    /// [`KvError::Decode`] if a stored value cannot be decoded.
    pub async fn history(&self) -> Result<Vec<TaskSummary>, KvError> {
        let mut items = self.read_step_keys(TASKS.record_kind).await?;
        items.extend(self.read_step_keys(HISTORY).await?);
        items.sort_unstable_by_key(|item| item.modified);
        items.dedup_by_key(|item| item.modified);
        items.iter().map(|item| step_summary(item, |_| true)).collect()
    }

    /// Returns what is stored of a step's result, or `None` if the step is not done.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
    /// [`KvError::Decode`] if a stored value cannot be decoded.
    pub async fn step_result(&self, step: &str) -> Result<Option<RetainedResult>, KvError> {
        let store = task_store(self.client.kv(), &self.job, &self.run, step);
        store.read_result(&store.read().await?).await
    }

    /// Returns `false` if the run was completed with a different `content` ([`JobStepRunner::mark_run_complete`]),
    /// which means that a different job definition used the same name. Returns `true` otherwise, including for an
    /// incomplete run.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
    /// [`KvError::Decode`] if a stored value cannot be decoded.
    pub async fn matches_definition(&self, content: &[u8]) -> Result<bool, KvError> {
        Ok(self.completed_definition_digest().await?.is_none_or(|digest| digest == xxh3_64(content)))
    }

    /// Returns the worker that currently holds the run's lock, if any.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn current_worker(&self) -> Result<Option<String>, KvError> {
        let holders = self.client.locks().holders(&self.lock_name()).await?;
        Ok(holders.first().map(|holder| String::from_utf8_lossy(&holder.value).into_owned()))
    }

    /// Acquires the run's lock, waiting while another worker holds it. `ttl` is how long other workers wait if this one
    /// dies.
    ///
    /// # Errors
    ///
    /// - [`TaskError::InvalidJobRun`] if the job name or the run ID is empty, too long or has a control character.
    /// - [`TaskError::Lock`] if the wait exceeds [`JobRunHandle::wait_timeout`], a request fails (for example, because
    ///   `ttl` is out of range), or the client is closed.
    pub async fn run(&self, worker: impl Into<String>, ttl: Duration) -> Result<JobStepRunner, TaskError> {
        // Runs with an accidentally empty id would skip each other's steps.
        if self.job.is_empty() || self.run.is_empty() || !is_valid_object_name(&self.lock_name()) {
            return Err(TaskError::InvalidJobRun);
        }

        let worker = worker.into();
        let wait_deadline = self.wait_timeout.and_then(|wait| Instant::now().checked_add(wait));
        let lock = self.client.lock(self.lock_name()).allow_reserved_name().ttl(ttl).value(worker.clone());
        let lock = self.wait_timeout.into_iter().fold(lock, LockBuilder::wait).acquire().await?;
        Ok(JobStepRunner { handle: self.clone(), lock, worker, wait_deadline })
    }

    /// Cancels the run: its worker is asked to stop before the next step, and a run without a worker counts as
    /// abandoned. Returns `false` if the run was already cancelled.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected or times out, or if the client is closed. [`KvError::outcome`]
    /// reports whether the write may have been applied.
    pub async fn cancel(&self) -> Result<bool, KvError> {
        Ok(matches!(self.client.kv().create(self.key(CANCELLATION), "").await?, CasResult::Written { .. }))
    }

    /// Returns whether the run is cancelled.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn is_cancelled(&self) -> Result<bool, KvError> {
        Ok(self.client.kv().get(self.key(CANCELLATION)).await?.is_some())
    }

    /// Reverts [`JobRunHandle::cancel`], so that the run can continue.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected or times out, or if the client is closed. [`KvError::outcome`]
    /// reports whether the write may have been applied.
    pub async fn resume(&self) -> Result<(), KvError> {
        self.client.kv().delete(KeyRange::One(self.key(CANCELLATION))).await.map(drop)
    }

    /// Returns the digest of the job definition if the run is complete.
    async fn completed_definition_digest(&self) -> Result<Option<u64>, KvError> {
        let Some(item) = self.client.kv().get(self.key(RUN)).await? else { return Ok(None) };
        let JobRunState::Complete { content, .. } = JobRunRecord::decode(&item)?.state else {
            return Ok(None);
        };
        Ok(Some(content))
    }

    async fn read_step_keys(&self, kind: KeyKind) -> Result<Vec<KeyValue>, KvError> {
        Ok(self.client.kv().all(RangeQuery::new(step_keys(kind, &self.job, &self.run))).await?.page.items)
    }

    fn lock_name(&self) -> String {
        lock_name(&self.job, &self.run)
    }

    fn key(&self, kind: KeyKind) -> Bytes {
        kind.key_with_suffix(&self.job, &self.run)
    }
}

/// Decodes the record of a step. `has_worker` says whether the holder of a fencing token still has the lock.
fn step_summary(item: &KeyValue, has_worker: impl Fn(u64) -> bool) -> Result<TaskSummary, KvError> {
    let step = parse_name_and_suffix(item)?.1.split('\0').nth(1).unwrap_or_default();
    let record = TaskRecord::from_item(item)?;
    let has_worker = has_worker(record.token);
    Ok(record.into_summary(step, item.modified, has_worker))
}
