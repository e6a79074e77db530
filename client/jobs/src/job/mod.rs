//! Durable multi-step jobs: records which steps have started, their results, and where to resume.
//!
//! ```text
//!   \0run\0JOB\0RUN\0…      -> StepEvent                            (see `job_event_log.rs`)
//!   \0run\0JOB\0RUN\0last\0DIGEST -> the last event (without result) of the step whose name has this digest
//!   \0runs\0JOB\0RUN\0      -> the state of the run                 (see `job_runs.rs`)
//!   \0stop\0JOB\0RUN\0      ->             the run is cancelled
//!   lock run/JOB/RUN          held by the current worker
//! ```
//!
//! A run is one execution of a job, with an ID such as `2026-12`. A restarted run resumes at the first step that is not
//! done, with the results of the earlier steps. The outcome of a step is *unknown* if it failed or its worker
//! died. [`JobStepRunner::retry_plan`] says what must happen before such a step may run again.

mod job_runs;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use sequor_client::{
    CallError, CasResult, Client, KeyRange, KeyValue, KvError, Lock, LockError, Op, RangeQuery, Transaction,
    protocol::{InvalidRequestPart, Rejection, Revision, Token},
    reserved_keys::{is_valid_name, reserved_prefix},
    stored::StoredValue,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

pub use self::job_runs::{JobRunState, JobRunSummary, purge_runs, runs, runs_with_prefix};
use crate::{
    CHUNKED_VALUE_BYTES_MAX, JobLedgerEntry, RetryPolicy, RetryStep,
    job_event_log::{self, JobLedger},
};

/// An event in the history of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepEvent {
    /// A worker started the step.
    Started {
        /// The name of the step.
        step: String,
        /// The worker that started the step.
        worker: String,
    },
    /// The step finished successfully.
    Done {
        /// The name of the step.
        step: String,
        /// The result, which later steps can read. At most [`CHUNKED_VALUE_BYTES_MAX`] bytes.
        result: Bytes,
        /// Number of bytes that were dropped from the start of the result.
        truncated_bytes: u64,
    },
    /// The step failed in a way that is safe to retry, and nothing that it started is still running.
    Failed {
        /// The name of the step.
        step: String,
        /// Why the step failed.
        reason: String,
    },
    /// The step failed or its worker died, and it may or may not have taken effect.
    Unknown {
        /// The name of the step.
        step: String,
        /// How the step ended.
        reason: String,
        /// When the step was known to have ended, as cluster time in milliseconds since the Unix epoch.
        ended_ms: i64,
    },
    /// The step was reset on request, so that it runs again.
    Reset {
        /// The name of the step.
        step: String,
        /// The worker or operator that reset the step.
        source: String,
    },
}

impl StoredValue for StepEvent {
    const FORMAT: u8 = 1;
}

impl StepEvent {
    /// Returns the name of the step.
    #[must_use]
    pub fn step(&self) -> &str {
        match self {
            Self::Started { step, .. }
            | Self::Done { step, .. }
            | Self::Failed { step, .. }
            | Self::Unknown { step, .. }
            | Self::Reset { step, .. } => step,
        }
    }
}

/// The state of a step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StepState {
    /// The step has not started, has failed safely, or was reset.
    #[default]
    Pending,
    /// The step has started and has no result: it is running or was interrupted.
    Started {
        /// The worker that started the step.
        worker: String,
    },
    /// The step has ended, and may or may not have taken effect.
    Unknown {
        /// How the step ended.
        reason: String,
        /// When the step was known to have ended, as cluster time in milliseconds since the Unix epoch.
        ended_ms: i64,
    },
    /// The step finished successfully.
    Done {
        /// The result of the step.
        result: Bytes,
        /// Number of bytes that were dropped from the start of the result.
        truncated_bytes: u64,
    },
}

/// A handle to one run of a job. Inspects or cancels the run, and acquires it for execution.
///
/// ```no_run
/// use std::time::Duration;
/// use sequor_client::Client;
/// use sequor_jobs::{JobRunHandle, StepState};
///
/// # fn export() -> &'static str { "" }
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let steps = JobRunHandle::new(&client, "close-month", "2026-12");
/// let mut runner = steps.run("host-7", Duration::from_secs(10)).await?;
/// if runner.state("export") == StepState::Pending {
///     runner.start_step("export").await?;
///     runner.finish_step("export", export()).await?; // runs once; a later runner reads the stored result
/// }
/// runner.complete(b"load, bill").await?;
/// runner.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct JobRunHandle {
    client: Client,
    job: String,
    run: String,
    wait: Option<Duration>,
}

impl JobRunHandle {
    /// Creates a handle to a run of a job. Neither name may contain a NUL byte or a `/`.
    #[must_use]
    pub fn new(client: &Client, job: impl Into<String>, run: impl Into<String>) -> Self {
        Self { client: client.clone(), job: job.into(), run: run.into(), wait: None }
    }

    /// Sets how long [`JobRunHandle::run`] waits for another worker. With `None`, the default, there is no limit.
    #[must_use]
    pub fn wait(self, wait: Option<Duration>) -> Self {
        Self { wait, ..self }
    }

    /// Returns all events of the run, oldest first. For a purged run, returns one event per finished step, without its
    /// result.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
    /// [`KvError::Unreadable`] if an event cannot be decoded.
    pub async fn events(&self) -> Result<Vec<JobLedgerEntry<StepEvent>>, KvError> {
        let entry = job_event_log::events(&self.client.kv(), job_event_log::keys(&self.prefix())).await?;
        Ok(self.purged_events().await?.into_iter().chain(entry.into_iter().map(|(_, entry)| entry)).collect())
    }

    /// Returns the last event of each step, in the order in which the steps first started. The results in the events
    /// are empty.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
    /// [`KvError::Unreadable`] if an event cannot be decoded.
    pub async fn last_events(&self) -> Result<Vec<JobLedgerEntry<StepEvent>>, KvError> {
        let mut items = self
            .client
            .kv()
            .all(RangeQuery::new(KeyRange::prefix(self.last_event_key(""))))
            .await?
            .page
            .items;
        let purged = self.purged_events().await?;
        if !purged.is_empty() {
            return Ok(purged);
        }
        items.sort_unstable_by_key(|item| item.created);
        items
            .iter()
            .map(|item: &KeyValue| JobLedgerEntry::decode(item, item.value.as_deref().unwrap_or_default()))
            .collect()
    }

    /// Returns the op that stores an event as the last event of its step.
    fn put_last_event(&self, event: &StepEvent) -> Op {
        let short = match event {
            StepEvent::Done { step, truncated_bytes, .. } => &StepEvent::Done {
                step: step.clone(),
                result: Bytes::new(),
                truncated_bytes: *truncated_bytes,
            },
            other => other,
        };
        let value =
            job_event_log::TimedEvent { at_ms: self.client.wall_clock_ms(), event: short.encode() }.encode();
        Op::put(self.last_event_key(&format!("{:032x}", xxh3_128(event.step().as_bytes()))), value)
    }

    fn last_event_key(&self, digest: &str) -> Bytes {
        [&self.prefix()[..], b"last\0", digest.as_bytes()].concat().into()
    }

    /// Returns `false` if the run was completed with a different `content` ([`JobStepRunner::complete`]), which means
    /// that a different job definition used the same name. Returns `true` otherwise, including for an incomplete run.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn matches_content(&self, content: &[u8]) -> Result<bool, KvError> {
        let stored_state = self.read_state().await?;
        let known = stored_state.and_then(|(_, state)| match state {
            JobRunState::Complete { content, .. } => Some(content),
            _ => None,
        });
        Ok(known.is_none_or(|known| known == xxh3_64(content)))
    }

    /// Returns the worker that currently holds the run's lock, if any.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn worker(&self) -> Result<Option<String>, KvError> {
        let holders = self.client.holders(&self.lock_name()).await?;
        Ok(holders.first().map(|holder| String::from_utf8_lossy(&holder.value).into_owned()))
    }

    /// Acquires the run's lock, waiting while another worker holds it, and loads the run's history. `ttl` is how long
    /// other workers wait if this one dies.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidJobRun`] if the job name or the run ID is empty, too long or has a control character.
    /// - [`LockError::Call`], [`LockError::Kv`] or [`LockError::Watch`] if a request fails (for example, because `ttl`
    ///   is out of range), an event cannot be decoded, or the client is closed.
    /// - [`LockError::Held`] or [`LockError::TimedOut`] if the wait exceeds [`JobRunHandle::wait`].
    /// - [`LockError::Lost`] if the lock is lost while the history of a purged run is restored.
    pub async fn run(&self, worker: impl Into<String>, ttl: Duration) -> Result<JobStepRunner, LockError> {
        let worker = worker.into();
        let lock = self.acquire(&worker, ttl).await?;
        let purged: Vec<_> = self.purged_events().await?.into_iter().map(|entry| entry.event).collect();
        let mut run = self.new_runner(lock, worker, self.events().await?);
        if !purged.is_empty() {
            // Restore the events of a purged run before anything else is recorded.
            for event in &purged {
                run.ledger.append(&run.lock, event, |txn| txn.then(self.put_last_event(event))).await?;
            }
            if let Some((_, JobRunState::Complete { content, .. })) = self.read_state().await? {
                run.mark_complete(content).await?;
            }
        }
        Ok(run)
    }

    async fn acquire(&self, worker: &str, ttl: Duration) -> Result<Lock, LockError> {
        // Runs with an accidentally empty id would share one history, and skip each other's steps.
        if self.job.is_empty() || self.run.is_empty() || !is_valid_name(&self.lock_name()) {
            return Err(LockError::InvalidJobRun);
        }
        let lock = self.client.lock(self.lock_name()).allow_reserved_name().ttl(ttl).value(worker.to_owned());
        self.wait.into_iter().fold(lock, sequor_client::LockBuilder::wait).acquire().await
    }

    /// Creates the runner for a worker that holds the lock. `events` must have been read after the lock was acquired.
    fn new_runner(
        &self,
        lock: Lock,
        worker: String,
        events: Vec<JobLedgerEntry<StepEvent>>,
    ) -> JobStepRunner {
        let found = events.iter().map(|entry| (entry.event.step().to_owned(), entry.revision)).collect();
        let known = events.into_iter().map(|entry| entry.event).collect();
        JobStepRunner {
            handle: self.clone(),
            ledger: JobLedger::new(self.prefix()),
            history: known,
            initial_revisions: found,
            permitted_starts: BTreeMap::new(),
            lock,
            worker,
        }
    }

    /// Cancels the run: its worker is asked to stop before the next step, and a run without a worker counts as
    /// abandoned. Returns `false` if the run was already cancelled.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected or times out, or if the client is closed. [`KvError::outcome`]
    /// reports whether the write may have been applied.
    pub async fn cancel(&self) -> Result<bool, KvError> {
        Ok(matches!(self.client.kv().create(self.cancel_key(), "").await?, CasResult::Written { .. }))
    }

    /// Returns whether the run is cancelled.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn is_cancelled(&self) -> Result<bool, KvError> {
        Ok(self.client.kv().get(self.cancel_key()).await?.is_some())
    }

    /// Reverts [`JobRunHandle::cancel`], so that the run can continue.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected or times out, or if the client is closed. [`KvError::outcome`]
    /// reports whether the write may have been applied.
    pub async fn resume(&self) -> Result<(), KvError> {
        self.client.kv().delete(KeyRange::One(self.cancel_key())).await.map(drop)
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    pub(super) fn lock_name(&self) -> String {
        format!("run/{}/{}", self.job, self.run)
    }

    pub(super) fn prefix(&self) -> Bytes {
        self.key("run")
    }

    pub(super) fn cancel_key(&self) -> Bytes {
        self.key("stop")
    }

    pub(super) fn key(&self, kind: &str) -> Bytes {
        [&reserved_prefix(kind, &self.job)[..], self.run.as_bytes(), b"\0"].concat().into()
    }
}

/// Returns the state of a step after these events.
#[must_use]
pub fn step_state<'a>(events: impl IntoIterator<Item = &'a StepEvent>, step: &str) -> StepState {
    let of_step = events.into_iter().filter(|event| event.step() == step);
    of_step.last().map_or(StepState::Pending, |event| match event {
        StepEvent::Started { worker, .. } => StepState::Started { worker: worker.clone() },
        StepEvent::Done { result, truncated_bytes, .. } => {
            StepState::Done { result: result.clone(), truncated_bytes: *truncated_bytes }
        }
        StepEvent::Unknown { reason, ended_ms, .. } => {
            StepState::Unknown { reason: reason.clone(), ended_ms: *ended_ms }
        }
        StepEvent::Failed { .. } | StepEvent::Reset { .. } => StepState::Pending,
    })
}

/// Executes a run while holding its lock, and records the progress of its steps. Created by [`JobRunHandle::run`].
#[derive(Debug)]
pub struct JobStepRunner {
    handle: JobRunHandle,
    ledger: JobLedger,
    history: Vec<StepEvent>,
    initial_revisions: BTreeMap<String, Revision>,
    /// The steps that [`JobStepRunner::retry_plan`] has allowed one attempt, and from when on.
    permitted_starts: BTreeMap<String, Instant>,
    lock: Lock,
    worker: String,
}

impl JobStepRunner {
    /// Returns the fencing token, which is higher than that of every earlier runner. Systems that the steps modify can
    /// use it to reject stale runners.
    #[must_use]
    pub fn token(&self) -> Token {
        self.lock.token()
    }

    /// Waits until the run's lock may have been lost, so that another worker may take over.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.lock.lost()
    }

    /// Returns a handle that reports how long the run's lock is guaranteed to be held.
    #[must_use]
    pub fn validity(&self) -> sequor_client::LeaseValidity {
        self.lock.validity()
    }

    /// Returns the state of a step. If the state is `Started` and this runner did not start the step, an earlier worker
    /// died while running it.
    #[must_use]
    pub fn state(&self, step: &str) -> StepState {
        step_state(&self.history, step)
    }

    /// Returns the revision of a step's last event at the time this runner acquired the lock. If it differs from what
    /// [`JobRunHandle::last_events`] returned before the lock was acquired, another runner has advanced the step in the
    /// meantime.
    #[must_use]
    pub fn initial_revision(&self, step: &str) -> Option<Revision> {
        self.initial_revisions.get(step).copied()
    }

    /// Returns the steps that have started or finished. Use it to detect renamed steps: a step that the job no longer
    /// defines would run again under its new name.
    #[must_use]
    pub fn started_steps(&self) -> BTreeSet<&str> {
        let steps: BTreeSet<_> = self.history.iter().map(StepEvent::step).collect();
        steps.into_iter().filter(|step| self.state(step) != StepState::Pending).collect()
    }

    /// Returns the handle to the run.
    #[must_use]
    pub fn handle(&self) -> &JobRunHandle {
        &self.handle
    }

    /// Returns what must happen before a step may start. The plan is empty if the step is done, or if only an operator
    /// can resolve it. Call this before every attempt: a step that is still recorded as started counts as one whose
    /// worker has died, and its grace period starts now.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Lost`] if this runner has lost the run's lock, and [`LockError::Call`] or [`LockError::Kv`]
    /// if a request is rejected or times out.
    pub async fn retry_plan(
        &mut self,
        step: &str,
        policy: RetryPolicy,
    ) -> Result<VecDeque<RetryStep>, LockError> {
        if let StepState::Started { worker } = self.state(step) {
            self.fail_step(step, format!("its worker {worker} died or lost the lock"), false).await?;
        }
        let plan = match self.history.iter().rfind(|event| event.step() == step) {
            None | Some(StepEvent::Reset { .. }) => [RetryStep::Run].into(),
            Some(StepEvent::Failed { .. }) => policy.plan_after_safe_failure(),
            Some(StepEvent::Unknown { ended_ms, .. }) => {
                policy.plan_after_unknown(*ended_ms, self.handle.client.time_ms().await?)
            }
            Some(StepEvent::Started { .. } | StepEvent::Done { .. }) => VecDeque::new(),
        };
        if plan.contains(&RetryStep::Run) {
            let wait =
                plan.iter().find_map(|it| if let RetryStep::WaitUntil(end) = it { Some(*end) } else { None });
            self.permitted_starts.insert(step.to_owned(), wait.unwrap_or_else(Instant::now));
        }
        Ok(plan)
    }

    /// Records that a step has failed. Unless `is_safe` ([`RetryPolicy::is_safe_failure`]), its outcome is unknown.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`JobStepRunner::retry_plan`].
    pub async fn fail_step(&mut self, step: &str, reason: String, is_safe: bool) -> Result<(), LockError> {
        let step = step.to_owned();
        let event = match is_safe {
            true => StepEvent::Failed { step, reason },
            false => StepEvent::Unknown { step, reason, ended_ms: self.handle.client.time_ms().await? },
        };
        self.record(event).await
    }

    /// Records that a step has started.
    ///
    /// # Errors
    ///
    /// - [`LockError::StepDone`] if the step is already done. To run it again, first record [`StepEvent::Reset`].
    /// - [`LockError::StepUnknown`] if the outcome of an earlier attempt is unknown, unless
    ///   [`JobStepRunner::retry_plan`] has since permitted an attempt and its grace period has passed.
    /// - [`LockError::Lost`] if this runner has lost the run's lock.
    /// - [`LockError::Kv`] if an ACL or quota denies the write, or the lease expires while it is retried.
    ///
    /// After an error, do not run the step.
    pub async fn start_step(&mut self, step: &str) -> Result<(), LockError> {
        self.record(StepEvent::Started { step: step.to_owned(), worker: self.worker.clone() }).await
    }

    /// Records that a step has finished, with its result.
    ///
    /// # Errors
    ///
    /// - [`LockError::Lost`] if this runner has lost the run's lock.
    /// - [`LockError::Call`] with [`Rejection::TooLarge`] if the result exceeds [`CHUNKED_VALUE_BYTES_MAX`]. Nothing
    ///   was recorded.
    /// - [`LockError::Kv`] if an ACL or quota denies the write, or the lease expires while it is retried.
    pub async fn finish_step(&mut self, step: &str, result: impl Into<Bytes>) -> Result<(), LockError> {
        self.record(StepEvent::Done { step: step.to_owned(), result: result.into(), truncated_bytes: 0 })
            .await
    }

    /// Records any event of a step.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`JobStepRunner::start_step`] and [`JobStepRunner::finish_step`]: when a step
    /// may not start again, the lock is lost, a result is too large, or the write fails.
    pub async fn record(&mut self, event: StepEvent) -> Result<(), LockError> {
        let is_permitted =
            self.permitted_starts.get(event.step()).is_some_and(|from| *from <= Instant::now());
        if let StepEvent::Started { step, .. } = &event {
            match self.state(step) {
                StepState::Done { .. } => return Err(LockError::StepDone(step.clone())),
                StepState::Started { .. } | StepState::Unknown { .. } if !is_permitted => {
                    return Err(LockError::StepUnknown(step.clone()));
                }
                _ => _ = self.permitted_starts.remove(step),
            }
        }
        if let StepEvent::Done { result, .. } = &event
            && result.len() > CHUNKED_VALUE_BYTES_MAX
        {
            let (what, found, limit) =
                (InvalidRequestPart::StepResult, result.len() as u64, CHUNKED_VALUE_BYTES_MAX as u64);
            return Err(CallError::Rejected(Rejection::TooLarge { what, found, limit }).into());
        }
        let state = JobRunState::after_event(&event);
        let put_state = self.handle.put_state(self.handle.client.wall_clock_ms(), &state, &self.worker);
        let ops = [put_state, self.handle.put_last_event(&event)];
        self.ledger
            .append(&self.lock, &event, |txn| ops.iter().cloned().fold(txn, Transaction::then))
            .await?;
        self.history.push(event);
        Ok(())
    }

    /// Marks the run as complete. Until then, it counts as unfinished. `content` identifies the job definition, for
    /// example the text of a job file: see [`JobRunHandle::matches_content`].
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Lost`] if this runner has lost the run's lock, and [`LockError::Kv`] if a request is
    /// rejected or times out.
    pub async fn complete(&self, content: &[u8]) -> Result<(), LockError> {
        match self.handle.read_state().await? {
            Some((_, JobRunState::Complete { .. })) => Ok(()),
            _ => self.mark_complete(xxh3_64(content)).await,
        }
    }

    async fn mark_complete(&self, content: u64) -> Result<(), LockError> {
        let bytes = |step: &str| match self.state(step) {
            StepState::Done { result, truncated_bytes } => {
                Some((step.to_owned(), result.len() as u64 + truncated_bytes))
            }
            StepState::Pending | StepState::Started { .. } | StepState::Unknown { .. } => None,
        };
        let steps = self.started_steps().into_iter().filter_map(bytes).collect();
        let state = JobRunState::Complete { steps, content, is_purged: false };
        let put_state = self.handle.put_state(self.handle.client.wall_clock_ms(), &state, &self.worker);
        let entry = self.lock.kv().transact(self.lock.transaction().then(put_state)).await?;
        if entry.failed_compare.is_none() { Ok(()) } else { Err(LockError::Lost) }
    }

    /// Releases the run's lock, so that other workers can acquire the run.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the request is rejected or times out, or if the client is closed. The lock then
    /// becomes free when its lease expires.
    pub async fn release(self) -> Result<(), CallError> {
        self.lock.release().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_event_determines_the_step_state() {
        let step = || "a".to_owned();
        let started = StepEvent::Started { step: step(), worker: "w".into() };
        let failed = StepEvent::Failed { step: step(), reason: "no".into() };
        let done = StepEvent::Done { step: step(), result: "r".into(), truncated_bytes: 0 };
        assert_eq!(step_state(&[], "a"), StepState::Pending);
        assert_eq!(step_state(&[started.clone(), failed.clone()], "a"), StepState::Pending);
        assert_eq!(
            step_state(&[failed.clone(), started.clone()], "a"),
            StepState::Started { worker: "w".into() }
        );
        assert_eq!(
            step_state(&[failed, started, done], "a"),
            StepState::Done { result: "r".into(), truncated_bytes: 0 }
        );
    }
}
