//! Decides what the holder of a task's lock does next, and records what the holder reports.

use std::{collections::VecDeque, time::Duration};

use sequor_client::{
    KvError, LeaseValidity, LockError, SharedLeaseLock, Transaction,
    protocol::{Rejection, Revision, Token},
};
use tokio::time::{Instant, sleep};

use super::{
    CheckOutcome, RunOnceBuilder, RunOnceError, RunOnceOutput, TaskAction, TaskResult, UnknownOutcome,
    WorkOutcome,
    task_lock::TaskLock,
    task_store::{StoredResult, StoredState, StoredTask, TaskRecord, TaskStore},
};
use crate::{CHUNKED_VALUE_BYTES_MAX, RetryPolicy, RetryStep};

/// How long a worker tries to record a success while the cluster is unreachable.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a worker that has lost its lock tries to record a failure. Without the record, the outcome is unknown too.
const LATE_FAILURE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum stored length in bytes of a failure's reason, and of the name of the work.
const TEXT_BYTES_MAX: usize = 300;
/// The reason of an attempt that never reported its end.
pub(super) const WORKER_LOST_REASON: &str = "its worker died or lost the lock";

/// One call of a task that is not done. Holds the task's lock.
///
/// Call [`next_action`](Self::next_action), and follow each [`TaskAction`] until you get `Return`, `Fail` or an error.
/// Then call [`release`](Self::release).
///
/// - Keep the attempt until the work has really ended, even if its caller has gone. Dropping it releases the lock.
/// - Do not cancel a method: the task could be left with an unknown outcome although its work never ran.
/// - To give up, release the attempt instead of following `Check` or `Wait`, or answer `Work` with
///   [`WorkOutcome::NotStarted`].
/// - Stop the work if [`validity`](Self::validity) reports that the lock is lost. If it cannot be stopped, report its
///   outcome anyway.
#[derive(Debug)]
pub struct RunOnceAttempt {
    options: RunOnceBuilder,
    lock: TaskLock,
    store: TaskStore,
    policy: RetryPolicy,
    /// Until when the call may wait.
    deadline: Option<Instant>,
    /// The task as this call last read or wrote it.
    task: StoredTask,
    /// The remaining steps for `task`. `None` if the task must be read again.
    plan: Option<VecDeque<RetryStep>>,
    /// Set while this call's work runs: the record that its start replaced, if any.
    replaced: Option<StoredTask>,
    /// When this call recorded an outcome, in cluster time.
    ended_ms: Option<i64>,
}

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

fn running_record(options: &RunOnceBuilder, token: Token) -> TaskRecord {
    TaskRecord {
        state: StoredState::Running,
        at_ms: options.client.wall_clock_ms(),
        work: truncated(&options.work),
        fingerprint: options.fingerprint(),
        worker: truncated(&options.worker),
        token: token.0,
        retention: options.retention,
        expire_after: options.expire_after,
    }
}

impl RunOnceAttempt {
    /// Acquires the lock of a task that does not exist and records its start, in one transaction. Returns `None` if
    /// that does not succeed.
    pub(super) async fn start_new_task(
        options: &RunOnceBuilder,
        policy: RetryPolicy,
        deadline: Option<Instant>,
    ) -> Option<Self> {
        let (store, record) = (options.store(), running_record(options, Token(0)));
        let start = Transaction::new().when(store.is_unchanged(Revision(0)));
        let start = store.record_ops(Some(&record)).into_iter().fold(start, Transaction::then);
        let holder = options.worker.clone().into();
        let undo = store.record_ops(None).into();
        let lock = SharedLeaseLock::try_acquire(
            &options.client,
            &store.lock_name(),
            holder,
            options.ttl,
            start,
            undo,
        )
        .await?;
        let token = lock.token().0;
        let task = StoredTask { record: Some(TaskRecord { token, ..record }), revision: Revision(token) };
        let attempt = Self::new(options.clone(), TaskLock::Shared(lock), policy, deadline);
        Some(Self { task, plan: Some([RetryStep::Run].into()), ..attempt })
    }

    pub(super) fn new(
        options: RunOnceBuilder,
        lock: TaskLock,
        policy: RetryPolicy,
        deadline: Option<Instant>,
    ) -> Self {
        let (store, task) = (TaskStore::new(lock.kv().clone(), &options.name), StoredTask::default());
        Self { options, lock, store, policy, deadline, task, plan: None, replaced: None, ended_ms: None }
    }

    /// Returns the fencing token, which is higher than that of every earlier attempt.
    #[must_use]
    pub fn token(&self) -> Token {
        self.lock.token()
    }

    /// Returns a handle that reports how long the task's lock is guaranteed to be held.
    #[must_use]
    pub fn validity(&self) -> LeaseValidity {
        self.lock.validity()
    }

    /// Returns the first action, or the action after a [`TaskAction::Wait`].
    ///
    /// # Errors
    ///
    /// - [`RunOnceError::Unknown`] if the outcome of an earlier attempt is unknown, and this call may not run the work.
    /// - [`RunOnceError::Conflict`] or [`RunOnceError::ResultUnavailable`], as for [`RunOnceBuilder::claim`], if
    ///   another caller got the lock first.
    /// - [`RunOnceError::Lock`] if a request fails or the lock is lost. Do not run the work.
    pub async fn next_action(&mut self) -> Result<TaskAction, RunOnceError> {
        loop {
            let Some(plan) = &mut self.plan else {
                match Box::pin(self.read_and_plan()).await? {
                    Some(done) => return Ok(TaskAction::Return(done)),
                    None => continue,
                }
            };
            match plan.front().copied() {
                None => return Err(self.unknown(None, None)),
                Some(RetryStep::Check) => return Ok(TaskAction::Check),
                Some(RetryStep::WaitUntil(end)) => match end.saturating_duration_since(Instant::now()) {
                    Duration::ZERO => _ = plan.pop_front(),
                    rest if self.deadline.is_some_and(|deadline| deadline < end) => {
                        return Err(self.unknown(None, Some(rest)));
                    }
                    rest => return Ok(TaskAction::Wait(rest)),
                },
                Some(RetryStep::Run) => {
                    if Box::pin(self.start()).await? {
                        return Ok(TaskAction::Work);
                    }
                }
            }
        }
    }

    /// Reports the answer of the check after a [`TaskAction::Check`]. Returns the next action.
    ///
    /// # Errors
    ///
    /// Returns [`RunOnceError::Unknown`] if the check failed, or reported "not done" right after this call's work.
    /// Otherwise fails like [`next_action`](Self::next_action) after "not done", and like
    /// [`report_work`](Self::report_work) after "done".
    ///
    /// # Panics
    ///
    /// Panics if the last action was not `Check`.
    pub async fn report_check(&mut self, outcome: CheckOutcome) -> Result<TaskAction, RunOnceError> {
        let step = self.plan.as_mut().and_then(VecDeque::pop_front);
        assert_eq!(step, Some(RetryStep::Check), "a check is reported only after `TaskAction::Check`");
        match outcome {
            CheckOutcome::Done(result) => {
                let is_unavailable = result == TaskResult::Discarded && !self.options.ignores_result;
                let done = Box::pin(self.record_done(result)).await?;
                if is_unavailable {
                    Err(RunOnceError::ResultUnavailable(self.options.name.clone()))
                } else {
                    Ok(done)
                }
            }
            CheckOutcome::NotDone if self.ended_ms.is_some() => {
                Err(self.unknown(None, Some(self.policy.grace)))
            }
            CheckOutcome::NotDone => self.next_action().await,
            CheckOutcome::Failed(error) => {
                self.plan = Some(VecDeque::new());
                Err(self.unknown(Some(error), None))
            }
        }
    }

    /// Reports how the work ended after a [`TaskAction::Work`]. Returns the next action, which is never `Work` or
    /// `Wait`. The outcome is recorded even if the lock was lost, unless another attempt has started. If the cluster is
    /// unreachable, this method keeps trying to record a success for a minute.
    ///
    /// # Errors
    ///
    /// - [`RunOnceError::Unknown`] if the work failed in a way that was not declared safe, or if its failure could not
    ///   be recorded.
    /// - [`RunOnceError::Superseded`] or [`RunOnceError::Unrecorded`] if the work succeeded, and that could not be
    ///   recorded.
    ///
    /// # Panics
    ///
    /// Panics if the last action was not `Work`.
    pub async fn report_work(&mut self, outcome: WorkOutcome) -> Result<TaskAction, RunOnceError> {
        let replaced = self.replaced.take().expect("work is reported only after `TaskAction::Work`");
        let (state, reason) = match outcome {
            WorkOutcome::Done(result) => return Box::pin(self.record_done(result)).await,
            WorkOutcome::NotStarted => {
                let restored = self.store.replace(self.task.revision, replaced.record.as_ref(), &[]).await;
                return if matches!(restored, Ok(Some(_))) {
                    Ok(TaskAction::Fail)
                } else {
                    Err(self.unknown(None, None))
                };
            }
            WorkOutcome::Failed { reason, is_declared_safe } => match truncated(&reason) {
                reason if self.policy.is_safe_failure(is_declared_safe) => {
                    (StoredState::Failed(reason.clone()), reason)
                }
                reason => (StoredState::Unknown(reason.clone()), reason),
            },
        };
        let lost = self.validity().lost_within(Duration::ZERO);
        let is_recorded = tokio::select! {
            biased;
            recorded = Box::pin(self.record_end(&state, &[])) => matches!(recorded, Ok(true)),
            () = async { lost.await; sleep(LATE_FAILURE_TIMEOUT).await } => false,
        };
        match state {
            StoredState::Failed(_) if is_recorded => Ok(TaskAction::Fail),
            // The work may have taken effect although it failed, for example if only its response was lost.
            _ if is_recorded && self.policy.has_check && !self.validity().remaining().is_zero() => {
                self.plan = Some([RetryStep::Check].into());
                Ok(TaskAction::Check)
            }
            _ => {
                self.task
                    .record
                    .iter_mut()
                    .for_each(|record| record.state = StoredState::Unknown(reason.clone()));
                Err(self.unknown(None, None))
            }
        }
    }

    /// Releases the task's lock, unless it is lost. If this call recorded an outcome, also deletes a few expired
    /// results and tasks.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the release is rejected or times out, or if the client is closed. The next caller then
    /// waits until the cluster is reachable again or the lease expires.
    pub async fn release(self) -> Result<(), KvError> {
        if self.validity().remaining().is_zero() {
            return Ok(());
        }
        self.lock.release().await?;
        if let Some(now_ms) = self.ended_ms {
            // An ACL may deny this client access to other tasks. Another client then deletes them.
            let _best_effort = Box::pin(self.store.sweep(now_ms)).await;
        }
        Ok(())
    }

    /// Reads the task, and returns its output if it is done. Otherwise sets the plan, unless the task has changed
    /// again.
    async fn read_and_plan(&mut self) -> Result<Option<RunOnceOutput>, RunOnceError> {
        self.task = self.store.read().await?;
        if let Some(done) = self.options.stored_output(&self.store, &self.task).await? {
            return Ok(Some(done));
        }
        let now_ms = async || self.options.client.time_ms().await.map_err(KvError::from);
        self.plan = match self.task.record.clone() {
            None | Some(TaskRecord { state: StoredState::Reset, .. }) => Some([RetryStep::Run].into()),
            Some(TaskRecord { state: StoredState::Failed(_), .. }) => {
                Some(self.policy.plan_after_safe_failure())
            }
            Some(TaskRecord { state: StoredState::Unknown(_), at_ms, .. }) => {
                Some(self.policy.plan_after_unknown(at_ms, now_ms().await?))
            }
            // The record's worker no longer holds the lock. When its work ended is unknown, so the grace period starts
            // now. The record keeps that time for later calls.
            Some(running) => {
                let (state, at_ms) = (StoredState::Unknown(WORKER_LOST_REASON.to_owned()), now_ms().await?);
                let is_written = self.write_as_holder(TaskRecord { state, at_ms, ..running }).await?;
                is_written.then(|| self.policy.plan_after_unknown(at_ms, at_ms))
            }
        };
        Ok(None)
    }

    /// Records the start of the work. Returns `false` if the task has changed since the plan was made.
    async fn start(&mut self) -> Result<bool, RunOnceError> {
        // A shared lock was acquired together with that record.
        if let TaskLock::Shared(lock) = &mut self.lock
            && self.task.revision.0 == lock.token().0
        {
            if lock.validity().remaining().is_zero() {
                return Err(LockError::Lost.into());
            }
            lock.keep_write();
            (self.plan, self.replaced) = (Some(VecDeque::new()), Some(StoredTask::default()));
            return Ok(true);
        }
        let replaced = self.task.clone();
        let is_started = self.write_as_holder(running_record(&self.options, self.token())).await?;
        self.plan = is_started.then(VecDeque::new);
        self.replaced = is_started.then_some(replaced);
        Ok(is_started)
    }

    /// Replaces the record while this call holds the lock. Returns `false` if another client has changed the task.
    async fn write_as_holder(&mut self, record: TaskRecord) -> Result<bool, RunOnceError> {
        let conditions = self.lock.transaction().when(self.store.is_unchanged(self.task.revision));
        let revision = loop {
            match self.store.write(conditions.clone(), Some(&record), &[], None).await {
                Err(error) if error.is_outage() && !self.validity().remaining().is_zero() => {
                    sleep(RETRY_DELAY).await;
                }
                written => break written?,
            }
        };
        self.task = match revision {
            Some(revision) => StoredTask { record: Some(record), revision },
            None => match self.store.read().await? {
                task if task.revision == self.task.revision => return Err(LockError::Lost.into()),
                // A write that timed out was applied after all.
                task if task.record.as_ref() == Some(&record) => task,
                _ => return Ok(false),
            },
        };
        Ok(true)
    }

    async fn record_done(&mut self, result: TaskResult) -> Result<TaskAction, RunOnceError> {
        let (stored, result) = match result {
            TaskResult::Value(result) if result.len() > CHUNKED_VALUE_BYTES_MAX => {
                (StoredResult::Discarded, Some(result))
            }
            TaskResult::Value(result) => (StoredResult::of(&result), Some(result)),
            TaskResult::Absent => (StoredResult::Absent, None),
            TaskResult::Discarded => (StoredResult::Discarded, None),
        };
        self.plan = None;
        let name = self.options.name.clone();
        let recorded =
            match self.record_end(&StoredState::Done(stored), result.as_deref().unwrap_or_default()).await {
                Err(error) if matches!(error.rejection(), Some(Rejection::StorageQuotaExceeded { .. })) => {
                    tracing::warn!(name, %error, "the result of this work is not stored");
                    self.record_end(&StoredState::Done(StoredResult::Discarded), &[]).await
                }
                recorded => recorded,
            };
        match recorded {
            Ok(true) => Ok(TaskAction::Return(RunOnceOutput { result, finished_earlier_ms: None })),
            Ok(false) => Err(RunOnceError::Superseded(name)),
            Err(source) => Err(RunOnceError::Unrecorded { name, source }),
        }
    }

    /// Records the outcome of the task's last attempt, with or without the lock. Returns `false` if a later attempt has
    /// started or the task was deleted.
    async fn record_end(&mut self, state: &StoredState, result: &[u8]) -> Result<bool, KvError> {
        let deadline = Instant::now() + RECORD_TIMEOUT;
        loop {
            match self.try_record_end(state, result).await {
                Err(error) if error.is_outage() && Instant::now() < deadline => sleep(RETRY_DELAY).await,
                recorded => return recorded,
            }
        }
    }

    async fn try_record_end(&mut self, state: &StoredState, result: &[u8]) -> Result<bool, KvError> {
        let attempt = self.task.record.clone().expect("an outcome belongs to a recorded attempt");
        let (client, is_done) = (&self.options.client, matches!(state, StoredState::Done(_)));
        // Only the time of a failure has to be exact, because the grace period starts then.
        let at_ms = if is_done { client.estimated_time_ms().await? } else { client.time_ms().await? };
        let record = TaskRecord { state: state.clone(), at_ms, ..attempt };
        let mut revision = self.task.revision;
        loop {
            let unchanged = Transaction::new().when(self.store.is_unchanged(revision));
            let release = match &self.lock {
                TaskLock::Shared(lock) if is_done => Some(lock.release_op()),
                _ => None,
            };
            if let Some(revision) = self.store.write(unchanged, Some(&record), result, release).await? {
                if let (TaskLock::Shared(lock), true) = (&mut self.lock, is_done) {
                    lock.mark_released();
                }
                (self.task, self.ended_ms) = (StoredTask { record: Some(record), revision }, Some(at_ms));
                return Ok(true);
            }
            let current = self.store.read().await?;
            match current.record.filter(|current| current.token == record.token) {
                None => return Ok(false),
                // A check, an operator or a write that timed out has already recorded that the attempt took effect.
                Some(TaskRecord { state: StoredState::Done(_), .. }) => {
                    return Ok(is_done);
                }
                Some(_) => revision = current.revision,
            }
        }
    }

    fn unknown(&self, check_error: Option<String>, retry_after: Option<Duration>) -> RunOnceError {
        let record = self.task.record.as_ref().expect("an unknown outcome belongs to a recorded attempt");
        let outcome =
            UnknownOutcome { check_error, retry_after, ..record.unknown_outcome(&self.options.name) };
        RunOnceError::Unknown { outcome: Box::new(outcome), source: None }
    }
}

impl TaskRecord {
    pub(super) fn unknown_outcome(&self, name: &str) -> UnknownOutcome {
        let reason = match &self.state {
            StoredState::Unknown(reason) | StoredState::Failed(reason) => reason,
            _ => WORKER_LOST_REASON,
        };
        let (name, worker, reason) = (name.to_owned(), self.worker.clone(), reason.to_owned());
        UnknownOutcome { name, worker, reason, check_error: None, retry_after: None }
    }
}
