//! Decides what the holder of a task's lock does next, and records what the holder reports.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use sequor_client::{
    KvError, LeaseValidity, LockError, SharedLeaseLock, Transaction,
    protocol::{Rejection, Revision, Token},
    recovery::{Recovery, TaskRecovery},
};
use tokio::time::{Instant, sleep};

use super::{
    CheckOutcome, StoredResult, StoredState, StoredTask, TaskAction, TaskError, TaskLock, TaskOptions,
    TaskOutput, TaskRecord, TaskResult, TaskStore, UnknownOutcome, WorkOutcome, retry_policy::RetryStep,
    task_options::truncate_text, task_record::INTERRUPTED_REASON,
};
use crate::CHUNKED_VALUE_BYTES_MAX;

/// How long a worker tries to record a success while the cluster is unreachable, unless it holds its lock for longer.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a worker that has lost its lock tries to record a failure. Without the record, the outcome is unknown too.
const LATE_FAILURE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// One call of a task that is not done. Holds the task's lock, or uses that of its job run or scheduled run.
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
pub struct TaskAttempt {
    options: TaskOptions,
    lock: TaskLock,
    store: TaskStore,
    /// The task as this call last read or wrote it.
    task: StoredTask,
    /// The remaining steps for `task`. `None` if the task must be read again.
    remaining_retry_steps: Option<VecDeque<RetryStep>>,
    /// Set while this call's work runs: the record that its start replaced, if any, and when it started.
    running_work: Option<(Option<TaskRecord>, Instant)>,
    /// When this call recorded an outcome, in cluster time.
    ended_at_ms: Option<i64>,
}

impl TaskAttempt {
    /// Acquires the lock of a task that does not exist and records its start, in one transaction. Returns `None` if
    /// that does not succeed.
    pub(crate) async fn start_new_task(
        options: &TaskOptions,
        store: &TaskStore,
        lock_name: &str,
        ttl: Duration,
    ) -> Option<Self> {
        let client = store.kv.client();
        let record = options.new_running_record(None, Token(0), client.wall_clock_ms());
        let start = Transaction::new().when(store.unchanged_compare(Revision(0))).when(Recovery::is_absent());
        let start =
            store.record_update_ops(Revision(0), Some(&record)).into_iter().fold(start, Transaction::then);
        let undo = store.record_update_ops(Revision(0), None);
        let holder = options.worker.clone().into();
        let lock = SharedLeaseLock::try_acquire(client, lock_name, holder, ttl, start, undo).await?;

        let token = lock.token().0;
        let task = StoredTask { record: Some(TaskRecord { token, ..record }), revision: Revision(token) };
        let mut store = store.clone();
        store.kv = lock.kv().clone();
        let attempt = Self::new(options.clone(), store, TaskLock::Shared(lock));
        Some(Self { task, remaining_retry_steps: Some([RetryStep::Run].into()), ..attempt })
    }

    pub(crate) fn new(options: TaskOptions, store: TaskStore, lock: TaskLock) -> Self {
        Self {
            options,
            lock,
            store,
            task: StoredTask::default(),
            remaining_retry_steps: None,
            running_work: None,
            ended_at_ms: None,
        }
    }

    /// Returns the fencing token, which is higher than that of every earlier holder of the lock.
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
    /// - [`TaskError::Unknown`] if the outcome of an earlier attempt is unknown, and this call may not run the work.
    /// - [`TaskError::Conflict`] or [`TaskError::ResultUnavailable`] if another caller got the lock first: see
    ///   [`RunOnceBuilder::claim`](crate::RunOnceBuilder::claim).
    /// - [`TaskError::Paused`] if the cluster was restored or has lost commits, and no operator has resumed tasks.
    /// - [`TaskError::Lock`] if a request fails or the lock is lost. Do not run the work.
    pub async fn next_action(&mut self) -> Result<TaskAction, TaskError> {
        let was_planned_earlier = self.remaining_retry_steps.is_some();
        loop {
            let Some(plan) = &mut self.remaining_retry_steps else {
                match Box::pin(self.read_output_or_plan_retry()).await? {
                    Some(done) => return Ok(TaskAction::Return(done)),
                    None => continue,
                }
            };
            match plan.front().copied() {
                None => return Err(self.unknown_outcome_error(None, None)),
                Some(RetryStep::Check) => return Ok(TaskAction::Check),
                Some(RetryStep::WaitUntil(end)) => match end.saturating_duration_since(Instant::now()) {
                    Duration::ZERO => _ = plan.pop_front(),
                    rest if self.options.wait_deadline.is_some_and(|deadline| deadline < end) => {
                        return Err(self.unknown_outcome_error(None, Some(rest)));
                    }
                    rest => return Ok(TaskAction::Wait(rest)),
                },
                Some(RetryStep::Run) => {
                    // Tasks may have been paused during the check or the grace period.
                    if was_planned_earlier && !self.is_start_recorded() {
                        Box::pin(self.must_check_after_restore()).await?;
                    }
                    if Box::pin(self.try_record_start()).await? {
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
    /// Returns [`TaskError::Unknown`] if the check failed, or reported "not done" after this call's last attempt.
    /// Otherwise fails like [`next_action`](Self::next_action) after "not done", and like
    /// [`report_work`](Self::report_work) after "done".
    ///
    /// # Panics
    ///
    /// Panics if the last action was not `Check`.
    pub async fn report_check(&mut self, outcome: CheckOutcome) -> Result<TaskAction, TaskError> {
        let step = self.remaining_retry_steps.as_mut().and_then(VecDeque::pop_front);
        assert_eq!(step, Some(RetryStep::Check), "a check is reported only after `TaskAction::Check`");
        if self.task.record.is_none() && outcome != CheckOutcome::NotDone {
            self.task.record =
                Some(self.options.new_lost_record(self.token(), self.store.kv.client().wall_clock_ms()));
        }

        match outcome {
            CheckOutcome::Done(result) => {
                let is_unavailable = matches!(result, TaskResult::Discarded | TaskResult::Tail { .. })
                    && self.options.returns_stored_result;
                let done = Box::pin(self.record_done(result)).await?;
                if is_unavailable {
                    Err(TaskError::ResultUnavailable(self.options.display_name.clone()))
                } else {
                    Ok(done)
                }
            }
            CheckOutcome::NotDone if self.ended_at_ms.is_some() => self
                .retry()
                .ok_or_else(|| self.unknown_outcome_error(None, Some(self.options.policy.grace_period))),
            CheckOutcome::NotDone => self.next_action().await,
            CheckOutcome::Failed(error) => {
                self.remaining_retry_steps = Some(VecDeque::new());
                Err(self.unknown_outcome_error(Some(error), None))
            }
        }
    }

    /// Reports how the work ended after a [`TaskAction::Work`]. Returns the next action, which is `Wait` if a retry
    /// follows. The outcome is recorded even if the lock was lost, unless another attempt has started. If the cluster
    /// is unreachable, this method keeps trying to record a success for a minute, and for as long as it has the lock.
    /// A scheduled run keeps trying until the outage ends.
    ///
    /// # Errors
    ///
    /// - [`TaskError::Unknown`] if the work failed in a way that was not declared safe, or if its failure could not
    ///   be recorded.
    /// - [`TaskError::Superseded`] or [`TaskError::Unrecorded`] if the work succeeded, and that could not be
    ///   recorded.
    ///
    /// # Panics
    ///
    /// Panics if the last action was not `Work`.
    pub async fn report_work(&mut self, outcome: WorkOutcome) -> Result<TaskAction, TaskError> {
        let (replaced, started_at) =
            self.running_work.take().expect("work is reported only after `TaskAction::Work`");
        if let Some(record) = &mut self.task.record {
            record.duration = Some(started_at.elapsed());
        }

        let (state, reason) = match outcome {
            WorkOutcome::Done(result) => return Box::pin(self.record_done(result)).await,
            WorkOutcome::NotStarted => {
                let restored = self.store.replace_if_unchanged(self.task.revision, replaced.as_ref()).await;
                return if matches!(restored, Ok(true)) {
                    Ok(TaskAction::Fail)
                } else {
                    Err(self.unknown_outcome_error(None, None))
                };
            }
            WorkOutcome::Failed { reason, is_declared_safe } => match truncate_text(&reason) {
                reason if self.options.policy.is_safe_failure(is_declared_safe) => {
                    (StoredState::Failed(reason.clone()), reason)
                }
                reason => (StoredState::Unknown(reason.clone()), reason),
            },
        };
        let lost = self.validity().lost_within(Duration::ZERO);
        let is_recorded = tokio::select! {
            biased;
            recorded = Box::pin(self.record_outcome(&state, &[])) => matches!(recorded, Ok(true)),
            () = async { lost.await; sleep(LATE_FAILURE_TIMEOUT).await } => false,
        };
        match state {
            StoredState::Failed(_) if is_recorded => Ok(self.retry().unwrap_or(TaskAction::Fail)),
            // The work may have taken effect although it failed, for example if only its response was lost.
            _ if is_recorded && self.options.policy.has_check && !self.validity().remaining().is_zero() => {
                self.remaining_retry_steps = Some([RetryStep::Check].into());
                Ok(TaskAction::Check)
            }
            _ => {
                self.task
                    .record
                    .iter_mut()
                    .for_each(|record| record.state = StoredState::Unknown(reason.clone()));
                Err(self.unknown_outcome_error(None, None))
            }
        }
    }

    /// Returns the wait before this call's next attempt, if it has a retry left. Discards the current plan.
    fn retry(&mut self) -> Option<TaskAction> {
        let backoff = self.options.policy.take_retry_delay()?;
        self.remaining_retry_steps = None;
        self.ended_at_ms = None;
        Some(TaskAction::Wait(backoff))
    }

    /// Releases the lock of a call of `once`, unless it is lost. If this call recorded an outcome, also deletes a few
    /// expired results and tasks. Does nothing for a step or a scheduled run.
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
        if let Some((sweep, now_ms)) = self.options.expiry_sweep.zip(self.ended_at_ms) {
            // An ACL may deny this client access to other tasks. Another client then deletes them.
            let _best_effort = sweep(&self.store, now_ms).await;
        }
        Ok(())
    }

    /// Reads the task, and returns its output if it is done. Otherwise sets the plan, unless the task has changed
    /// again.
    async fn read_output_or_plan_retry(&mut self) -> Result<Option<TaskOutput>, TaskError> {
        self.task = self.store.read().await?;
        if let Some(done) = self.options.read_stored_output(&self.store, &self.task).await? {
            return Ok(Some(done));
        }

        let must_check_first = self.must_check_after_restore().await?;
        let now_ms = async || self.store.kv.client().time_ms().await.map_err(KvError::from);
        self.remaining_retry_steps = match self.task.record.clone() {
            None | Some(TaskRecord { state: StoredState::Reset(_), .. }) => Some(
                must_check_first.then_some(RetryStep::Check).into_iter().chain([RetryStep::Run]).collect(),
            ),
            Some(TaskRecord { state: StoredState::Failed(_), .. }) => {
                Some(self.options.policy.plan_after_safe_failure())
            }
            Some(TaskRecord { state: StoredState::Unknown(_), at_ms, .. }) => {
                Some(self.options.policy.plan_after_unknown(at_ms, now_ms().await?))
            }
            // The record's worker no longer holds the lock. When its work ended is unknown, so the grace period starts
            // now. The record keeps that time for later calls.
            Some(running) => {
                let at_ms = now_ms().await?;
                let state = StoredState::Unknown(INTERRUPTED_REASON.to_owned());
                let is_written = self.write_if_lock_held(TaskRecord { state, at_ms, ..running }).await?;
                is_written.then(|| self.options.policy.plan_after_unknown(at_ms, at_ms))
            }
        };
        Ok(None)
    }

    /// Returns whether the task is checked before it runs, because it may have run after the backup of this cluster.
    async fn must_check_after_restore(&self) -> Result<bool, TaskError> {
        if self.options.is_scheduled {
            return Ok(false);
        }
        let Some(recovery) = self.store.kv.client().recovery().status().await? else { return Ok(false) };
        match recovery.state.tasks {
            TaskRecovery::Paused => Err(TaskError::Paused(self.options.display_name.clone())),
            TaskRecovery::CheckFirst => {
                Ok(self.options.policy.has_check && self.task.revision < recovery.first_revision)
            }
            TaskRecovery::Unchecked => Ok(false),
        }
    }

    /// Returns whether the transaction that acquired the lock has also recorded the start of the work.
    fn is_start_recorded(&self) -> bool {
        matches!(&self.lock, TaskLock::Shared(lock) if self.task.revision.0 == lock.token().0)
    }

    /// Records the start of the work. Returns `false` if the task has changed since the plan was made.
    async fn try_record_start(&mut self) -> Result<bool, TaskError> {
        if self.is_start_recorded()
            && let TaskLock::Shared(lock) = &mut self.lock
        {
            if lock.validity().remaining().is_zero() {
                return Err(LockError::Lost.into());
            }
            lock.clear_undo_ops();
            self.remaining_retry_steps = Some(VecDeque::new());
            self.running_work = Some((None, Instant::now()));
            return Ok(true);
        }

        let replaced = self.task.record.clone();
        let record = self.options.new_running_record(
            replaced.as_ref(),
            self.token(),
            self.store.kv.client().wall_clock_ms(),
        );
        let is_started = self.write_if_lock_held(record).await?;
        self.remaining_retry_steps = is_started.then(VecDeque::new);
        self.running_work = is_started.then(|| (replaced, Instant::now()));
        Ok(is_started)
    }

    /// Replaces the record while this call holds the lock. Returns `false` if another client has changed the task.
    async fn write_if_lock_held(&mut self, record: TaskRecord) -> Result<bool, TaskError> {
        let revision = loop {
            let is_held = self.lock.lock_guarded_txn();
            match self
                .store
                .write_if_unchanged(is_held, self.task.revision, Some(&record), &[], Vec::new())
                .await
            {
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

    async fn record_done(&mut self, result: TaskResult) -> Result<TaskAction, TaskError> {
        let size = |bytes: &Bytes, truncated_bytes: u64| {
            StoredResult::Sized(truncated_bytes.saturating_add(bytes.len() as u64))
        };
        let (stored, bytes, result) = match result {
            TaskResult::Value(bytes) => (size(&bytes, 0), bytes.clone(), Some(bytes)),
            TaskResult::Tail { bytes, truncated_bytes } => (size(&bytes, truncated_bytes), bytes, None),
            TaskResult::Absent => (StoredResult::Absent, Bytes::new(), None),
            TaskResult::Discarded => (StoredResult::Discarded, Bytes::new(), None),
        };
        let bytes = if bytes.len() > CHUNKED_VALUE_BYTES_MAX { Bytes::new() } else { bytes };

        self.remaining_retry_steps = None;
        let name = self.options.display_name.clone();
        let state = StoredState::Done(stored);
        let recorded = match self.record_outcome(&state, &bytes).await {
            Err(error)
                if matches!(
                    error.rejection(),
                    Some(Rejection::StorageQuotaExceeded { .. } | Rejection::ShareExceeded { .. })
                ) =>
            {
                let error = sequor_client::format_error_chain(&error);
                tracing::warn!(name, %error, "the result of this work is not stored");
                self.record_outcome(&state, &[]).await
            }
            recorded => recorded,
        };
        match recorded {
            Ok(true) => Ok(TaskAction::Return(TaskOutput { result, finished_earlier_ms: None })),
            Ok(false) => Err(TaskError::Superseded(name)),
            Err(source) => Err(TaskError::Unrecorded {
                name,
                resolve_arguments: self.options.resolve_cli_args.clone(),
                source: Box::new(source),
            }),
        }
    }

    /// Records the outcome of the task's last attempt, with or without the lock. Returns `false` if a later attempt has
    /// started or the task was deleted.
    async fn record_outcome(&mut self, state: &StoredState, result: &[u8]) -> Result<bool, KvError> {
        let deadline = Instant::now() + RECORD_TIMEOUT.max(self.validity().remaining());
        loop {
            match self.try_record_outcome(state, result).await {
                Err(error)
                    if error.is_outage()
                        && (self.options.retries_through_outages || Instant::now() < deadline) =>
                {
                    sleep(RETRY_DELAY).await;
                }
                recorded => return recorded,
            }
        }
    }

    async fn try_record_outcome(&mut self, state: &StoredState, result: &[u8]) -> Result<bool, KvError> {
        let attempt = self.task.record.clone().expect("an outcome belongs to a recorded attempt");
        let client = self.store.kv.client();
        let is_done = matches!(state, StoredState::Done(_));
        // Only the time of a failure has to be exact, because the grace period starts then.
        let at_ms =
            if is_done { client.estimated_cluster_time_ms().await? } else { client.time_ms().await? };
        let record = TaskRecord { state: state.clone(), at_ms, ..attempt };
        let mut revision = self.task.revision;
        loop {
            let release = match &self.lock {
                TaskLock::Shared(lock) if is_done => vec![lock.release_op()],
                _ => Vec::new(),
            };
            if let Some(revision) = self
                .store
                .write_if_unchanged(Transaction::new(), revision, Some(&record), result, release)
                .await?
            {
                if let (TaskLock::Shared(lock), true) = (&mut self.lock, is_done) {
                    lock.mark_released();
                }
                self.task = StoredTask { record: Some(record), revision };
                self.ended_at_ms = Some(at_ms);
                return Ok(true);
            }

            let current = self.store.read().await?;
            match current.record.filter(|current| current.token == record.token) {
                None => return Ok(false),
                // A check, an operator or a write that timed out has already recorded that the attempt took effect.
                Some(TaskRecord { state: StoredState::Done(_), .. }) => {
                    return Ok(is_done);
                }
                // A late failure does not undo an operator's decision.
                Some(TaskRecord { state: StoredState::Reset(_), .. }) if !is_done => return Ok(false),
                Some(_) => revision = current.revision,
            }
        }
    }

    fn unknown_outcome_error(&self, check_error: Option<String>, retry_after: Option<Duration>) -> TaskError {
        let record = self.task.record.as_ref().expect("an unknown outcome belongs to a recorded attempt");
        let outcome = UnknownOutcome { check_error, retry_after, ..self.options.unknown_outcome(record) };
        TaskError::Unknown { outcome: Box::new(outcome), source: None }
    }
}
