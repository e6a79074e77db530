//! The native part of `once`. The Rust library decides what happens next, and Python follows its actions.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pyo3::prelude::*;
use sequor_client::{Client, LockError};
use sequor_jobs::{
    CheckOutcome, JobsExt, RunOnceBuilder, RunOnceClaimResult, TaskAction, TaskAttempt, TaskError,
    TaskResult, TaskState, TaskSummary, WorkOutcome,
};
use tokio::{sync::Mutex, time::timeout};

use crate::{
    error::BindingError,
    lock::{LeaseValidity, release_or_warn},
    pending_call::Call,
    record::{BytesArg, Seconds},
    runtime::{ProcessLocal, RuntimeThread},
};

/// The options of one call, as a `dict`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct OnceOptions {
    work_name: String,
    digest: BytesArg,
    worker: String,
    has_check: bool,
    retry_on_any: bool,
    ignore_result: bool,
    ttl: Option<Seconds>,
    wait: Option<Seconds>,
    grace: Option<Seconds>,
    retention: Option<Seconds>,
    expire_after: Option<Seconds>,
}

impl OnceOptions {
    fn builder(&self, client: &Client, name: String) -> RunOnceBuilder {
        let mut once = client.once(name).work(&self.work_name).arguments(&self.digest.0).worker(&self.worker);
        let seconds = |option: Option<Seconds>| option.into_iter().map(|Seconds(duration)| duration);
        once = seconds(self.ttl).fold(once, RunOnceBuilder::ttl);
        once = seconds(self.wait).fold(once, RunOnceBuilder::wait);
        once = seconds(self.grace).fold(once, RunOnceBuilder::grace);
        once = seconds(self.retention).fold(once, RunOnceBuilder::retention);
        once = seconds(self.expire_after).fold(once, RunOnceBuilder::expire_after);
        once = if self.retry_on_any { once.retry_on_any() } else { once };
        if self.ignore_result { once.ignore_result() } else { once }
    }
}

/// A [`TaskAction`] for Python, as a `dict`.
#[derive(Clone, IntoPyObject)]
pub(crate) enum Action {
    Plain { action: &'static str },
    Wait { action: &'static str, seconds: f64 },
    Return { action: &'static str, result: Option<Bytes>, finished_earlier_ms: Option<i64> },
}

impl From<TaskAction> for Action {
    fn from(action: TaskAction) -> Self {
        match action {
            TaskAction::Check => Self::Plain { action: "check" },
            TaskAction::Work => Self::Plain { action: "work" },
            TaskAction::Fail => Self::Plain { action: "fail" },
            TaskAction::Wait(rest) => Self::Wait { action: "wait", seconds: rest.as_secs_f64() },
            TaskAction::Return(done) => Self::Return {
                action: "return",
                result: done.result,
                finished_earlier_ms: done.finished_earlier_ms,
            },
        }
    }
}

/// The result of [`claim`]: the output of a task that is done, or the holder of its lock.
#[derive(Clone, IntoPyObject)]
pub(crate) enum Claim {
    #[pyo3(transparent)]
    Done(Action),
    #[pyo3(transparent)]
    Acquired(OnceAttempt),
}

pub(crate) async fn claim(
    runtime: &Arc<RuntimeThread>,
    name: String,
    options: OnceOptions,
) -> Result<Claim, BindingError> {
    let once = options.builder(runtime.client.client().await?, name);
    Ok(match once.claim(options.has_check).await? {
        RunOnceClaimResult::Done(done) => Claim::Done(TaskAction::Return(done).into()),
        RunOnceClaimResult::Acquired(attempt) => Claim::Acquired(OnceAttempt {
            token: attempt.token().0,
            validity: LeaseValidity::new(runtime, attempt.validity()),
            state: runtime.process_local(Mutex::new(Some(AttemptState { attempt, awaits_work: false }))),
        }),
    })
}

struct AttemptState {
    attempt: Box<TaskAttempt>,
    /// Whether the start of the work is recorded, and its end is not reported yet.
    awaits_work: bool,
}

/// What Python reports to get the next action.
enum Report {
    Nothing,
    Check(CheckOutcome),
    Work(WorkOutcome),
}

/// One call of a task that is not done. Holds the task's lock.
#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct OnceAttempt {
    /// `None` after the lock is released.
    state: ProcessLocal<Mutex<Option<AttemptState>>>,
    #[pyo3(get)]
    token: u64,
    #[pyo3(get)]
    validity: LeaseValidity,
}

impl OnceAttempt {
    fn report(&self, report: Report) -> PyResult<Call> {
        self.state.spawn_write(|state, _| async move {
            let mut state = state.lock().await;
            let state = state.as_mut().ok_or(LockError::Lost)?;
            let action = match report {
                Report::Nothing => state.attempt.next_action().await,
                Report::Check(outcome) => state.attempt.report_check(outcome).await,
                Report::Work(outcome) => state.attempt.report_work(outcome).await,
            };
            state.awaits_work = matches!(action, Ok(TaskAction::Work));
            Ok(Action::from(action?))
        })
    }
}

/// Converts an encoded result. `None` stands for one that could not be encoded.
fn task_result(encoded: Option<BytesArg>) -> TaskResult {
    encoded.map_or(TaskResult::Discarded, |encoded| TaskResult::Value(encoded.0))
}

#[pymethods]
impl OnceAttempt {
    fn next_action(&self) -> PyResult<Call> {
        self.report(Report::Nothing)
    }

    /// Sleeps for the rest of the grace period. Fails if the lock is lost in the meantime.
    fn sleep(&self, time: Seconds) -> PyResult<Call> {
        self.state.spawn_cancellable(|state, _| async move {
            let validity = state.lock().await.as_ref().ok_or(LockError::Lost)?.attempt.validity();
            match timeout(time.0, validity.lost_within(Duration::ZERO)).await {
                Ok(()) => Err(TaskError::from(LockError::Lost).into()),
                Err(_elapsed) => Ok(()),
            }
        })
    }

    fn check_answered(&self, is_done: bool) -> PyResult<Call> {
        self.report(Report::Check(if is_done {
            CheckOutcome::Done(TaskResult::Absent)
        } else {
            CheckOutcome::NotDone
        }))
    }

    fn check_found(&self, result: Option<BytesArg>) -> PyResult<Call> {
        self.report(Report::Check(CheckOutcome::Done(task_result(result))))
    }

    fn check_failed(&self, reason: String) -> PyResult<Call> {
        self.report(Report::Check(CheckOutcome::Failed(reason)))
    }

    fn work_returned(&self, result: Option<BytesArg>) -> PyResult<Call> {
        self.report(Report::Work(WorkOutcome::Done(task_result(result))))
    }

    fn work_failed(&self, reason: String, is_declared_safe: bool) -> PyResult<Call> {
        self.report(Report::Work(WorkOutcome::Failed { reason, is_declared_safe }))
    }

    /// Releases the lock. If the call was interrupted after the start was recorded, `has_started` says whether Python
    /// has called the work.
    fn release(&self, has_started: bool) -> PyResult<Call> {
        self.state.spawn_write(|state, _| async move {
            let Some(AttemptState { mut attempt, awaits_work }) = state.lock().await.take() else {
                return Ok(());
            };

            if awaits_work {
                let reason = "it was interrupted or cancelled".to_owned();
                let interrupted = WorkOutcome::Failed { reason, is_declared_safe: false };
                // If this fails, the next caller finds the outcome unknown.
                let _best_effort = attempt
                    .report_work(if has_started { interrupted } else { WorkOutcome::NotStarted })
                    .await;
            }
            release_or_warn(attempt.release()).await
        })
    }
}

/// The fields of a `pysequor.TaskSummary`: name, state, reason, worker, time of the last change, and expiry.
type TaskTuple = (String, &'static str, Option<String>, String, i64, Option<i64>);

pub(crate) fn to_task_tuple(task: TaskSummary) -> TaskTuple {
    let (state, reason) = match task.state {
        TaskState::Running => ("running", None),
        TaskState::Unknown(reason) => ("unknown", Some(reason)),
        TaskState::Failed(reason) => ("failed", Some(reason)),
        TaskState::Done => ("done", None),
    };
    (task.name, state, reason, task.worker, task.at_ms, task.expires_ms)
}
