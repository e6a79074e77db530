//! Executes the steps of a run while holding the run's lock.

use sequor_client::{CallError, LeaseValidity, Lock, LockError, Op, stored::StoredValue};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    JobRunHandle, JobRunRecord, JobRunState,
    keys::{RUN, task_store},
};
use crate::task::{
    RetryPolicy, StoredState, TaskAttempt, TaskError, TaskLock, TaskOptions, TaskResolution, TaskState,
    TaskStore, TaskUpdateError, quote_for_shell,
};

/// Holds the lock of a run, and executes its steps as tasks. Created by [`JobRunHandle::run`].
#[derive(Debug)]
pub struct JobStepRunner {
    pub(super) handle: JobRunHandle,
    pub(super) lock: Lock,
    pub(super) worker: String,
    pub(super) wait_deadline: Option<Instant>,
}

impl JobStepRunner {
    /// Returns a handle that reports how long the run's lock is guaranteed to be held.
    #[must_use]
    pub fn lock_validity(&self) -> LeaseValidity {
        self.lock.validity()
    }

    /// Returns the handle to the run.
    #[must_use]
    pub fn handle(&self) -> &JobRunHandle {
        &self.handle
    }

    /// Returns a call of a step, which says whether its work may run. An earlier call of the same step that has not
    /// reported its work counts as interrupted. Read the step's result with [`JobRunHandle::step_result`].
    ///
    /// # Errors
    ///
    /// Returns [`TaskError::InvalidStep`] if the name is empty or contains a zero byte.
    pub fn step_attempt(&self, step: &str, policy: RetryPolicy) -> Result<TaskAttempt, TaskError> {
        if step.is_empty() || step.contains('\0') {
            return Err(TaskError::InvalidStep);
        }

        let run = quote_for_shell(&self.handle.run);
        let options = TaskOptions {
            display_name: format!("the step {step}"),
            resolve_cli_args: format!("run FILE --id={run} --resolve {}=", quote_for_shell(step)),
            worker: self.worker.clone(),
            policy,
            wait_deadline: self.wait_deadline,
            ..TaskOptions::default()
        };
        let is_held = Box::new(self.lock.transaction());
        let lock = TaskLock::Borrowed { token: self.lock.token(), validity: self.lock_validity(), is_held };
        Ok(TaskAttempt::new(options, self.task_store(step), lock))
    }

    /// Records an operator's decision about a step that is not running. A step cannot be deleted, so
    /// [`TaskResolution::Again`] also applies to one that is done.
    ///
    /// # Errors
    ///
    /// Fails like [`RunOnceBuilder::resolve`](crate::RunOnceBuilder::resolve), and with [`TaskUpdateError::Running`] if
    /// this runner has lost its lock.
    pub async fn resolve(&self, step: &str, resolution: TaskResolution) -> Result<(), TaskUpdateError> {
        let store = self.task_store(step);
        let mut task = store.read().await?;
        if resolution == TaskResolution::Again
            && let Some(record) = &mut task.record
        {
            record.state = StoredState::Reset(self.worker.clone());
        }
        store.resolve(step, &task, resolution, &self.worker, self.lock.transaction(), Vec::new()).await
    }

    /// Marks the run as complete. Until then, it counts as unfinished. `content` identifies the job definition, for
    /// example the text of a job file: see [`JobRunHandle::matches_definition`].
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Lost`] if this runner has lost the run's lock, and [`LockError::Kv`] if a request is
    /// rejected or times out.
    pub async fn mark_run_complete(&self, content: &[u8]) -> Result<(), LockError> {
        if self.handle.completed_definition_digest().await?.is_some() {
            return Ok(());
        }

        let done =
            self.handle.started_steps().await?.into_iter().filter(|step| step.state == TaskState::Done);
        let steps = done.map(|step| step.name).collect();
        let state = JobRunState::Complete { steps, content: xxh3_64(content), is_purged: false };
        let record =
            JobRunRecord { at_ms: self.handle.client.wall_clock_ms(), state, worker: self.worker.clone() };
        let put = Op::put(self.handle.key(RUN), record.encode());
        let written = self.lock.kv().transact(self.lock.transaction().then(put)).await?;
        if written.failed_compare.is_none() { Ok(()) } else { Err(LockError::Lost) }
    }

    /// Releases the run's lock, so that other workers can acquire the run.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the request is rejected or times out, or if the client is closed. The lock then
    /// becomes free when its lease expires.
    pub async fn release_lock(self) -> Result<(), CallError> {
        self.lock.release().await
    }

    fn task_store(&self, step: &str) -> TaskStore {
        task_store(self.lock.kv().clone(), &self.handle.job, &self.handle.run, step)
    }
}
