//! The front end of `once` for Rust closures.
//!
//! The work runs in a task of its own. A caller that is cancelled, for example by a timeout, could not stop what the
//! work has spawned or handed to a thread, so the work continues under its lock until its outcome is recorded.

use std::{error::Error, fmt, panic::resume_unwind, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use sequor_client::{CallError, LockError, protocol::Token};
use tokio::{sync::oneshot, time::sleep};

use super::{ENCLOSING_TASKS, RunOnceBuilder, RunOnceClaimResult};
use crate::{
    CheckOutcome, TaskAction, TaskAttempt, TaskError, TaskOutput, TaskResult, WorkError, WorkOutcome,
};

type BoxError = Box<dyn Error + Send + Sync>;
type Work = Box<dyn FnOnce(Token) -> BoxFuture<'static, Result<Bytes, BoxError>> + Send>;
type Check = Arc<dyn Fn() -> BoxFuture<'static, CheckOutcome> + Send + Sync>;
type ErrorFilter = Arc<dyn Fn(&WorkError) -> bool + Send + Sync>;

/// The closures that configure [`RunOnceBuilder::run`].
#[derive(Clone, Default)]
pub(super) struct Callbacks {
    effect_check: Option<Check>,
    retryable_error_filters: Vec<ErrorFilter>,
}

impl fmt::Debug for Callbacks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Callbacks").field("has_check", &self.effect_check.is_some()).finish_non_exhaustive()
    }
}

impl RunOnceBuilder {
    /// Sets the check of [`RunOnceBuilder::run`], which finds out whether the work has taken effect. It returns the
    /// work's result if it has, and `None` if not. An error leaves the outcome unknown.
    ///
    /// The check runs after a failure that was not declared safe, and before every attempt but the first. `None`
    /// permits another attempt only after the [grace period](RunOnceBuilder::grace). During the
    /// [recovery](sequor_client::recovery) of a restored cluster, the check also runs before the first attempt.
    pub fn check<F, T, E>(mut self, check: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Option<T>, E>> + Send + 'static,
        T: Into<Bytes>,
        E: fmt::Display,
    {
        self.callbacks.effect_check = Some(Arc::new(move || {
            let answer = check();
            Box::pin(async move {
                match answer.await {
                    Ok(Some(result)) => CheckOutcome::Done(TaskResult::Value(result.into())),
                    Ok(None) => CheckOutcome::NotDone,
                    Err(error) => CheckOutcome::Failed(error.to_string()),
                }
            })
        }));
        self
    }

    /// Declares that the work of [`RunOnceBuilder::run`] had no effect if it returns an error of type `E` for which
    /// `is_safe` returns `true`. The next call then runs the work again. Can be called several times.
    pub fn retry_on<E: Error + 'static>(
        mut self,
        is_safe: impl Fn(&E) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.callbacks
            .retryable_error_filters
            .push(Arc::new(move |error| error.downcast_ref().is_some_and(&is_safe)));
        self
    }

    /// Runs the work unless the task is done, waiting while another caller runs it. The work receives a fencing token
    /// that is higher than that of every earlier attempt. One call runs the work at most once.
    ///
    /// If the work returns an error or panics, its outcome is unknown. It runs again only if a
    /// [check](RunOnceBuilder::check) reports "not done", if the error is [declared safe](RunOnceBuilder::retry_on), or
    /// if an operator [resolves](RunOnceBuilder::resolve) the task.
    ///
    /// Dropping the returned future cancels the call only until the work starts. After that, the work continues in a
    /// task of its own, holds the lock, and records its outcome. The work is dropped only if the lock is lost.
    ///
    /// # Errors
    ///
    /// - The errors of [`RunOnceBuilder::claim`]. A nested call from a spawned task is not detected.
    /// - [`TaskError::Unknown`] if the outcome of this call's work or of an earlier attempt is unknown.
    /// - [`TaskError::Paused`] if the cluster was restored or has lost commits, and no operator has resumed tasks.
    /// - [`TaskError::Failed`] if the work returns an error that was declared safe.
    /// - [`TaskError::Superseded`] or [`TaskError::Unrecorded`] if the work succeeded, and that could not be
    ///   recorded.
    ///
    /// # Panics
    ///
    /// Panics if the work or the check panics.
    pub async fn run<F, T, E>(
        self,
        work: impl FnOnce(Token) -> F + Send + 'static,
    ) -> Result<TaskOutput, TaskError>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Into<Bytes>,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let mut attempt = match Box::pin(self.claim(self.callbacks.effect_check.is_some())).await? {
            RunOnceClaimResult::Done(done) => return Ok(done),
            RunOnceClaimResult::Acquired(attempt) => attempt,
        };

        let work: Work = Box::new(|token| {
            let working = work(token);
            Box::pin(async move { working.await.map(Into::into).map_err(Into::into) })
        });
        let mut enclosing = ENCLOSING_TASKS.try_with(Vec::clone).unwrap_or_default();
        enclosing.push(self.cluster_and_task_name());

        let (caller, _caller_is_waiting) = oneshot::channel();
        let task = self.client.spawn(|_| {
            ENCLOSING_TASKS.scope(enclosing, async move {
                let done = Box::pin(drive_attempt(&mut attempt, &self.callbacks, work, caller)).await;
                // If the release fails, the next caller waits for the lease to expire.
                let _best_effort = Box::pin(attempt.release()).await;
                done
            })
        });

        match task.await {
            Ok(done) => done,
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            Err(_runtime_stopped) => Err(client_closed_error()),
        }
    }
}

fn client_closed_error() -> TaskError {
    LockError::Call(CallError::Closed).into()
}

/// Follows the attempt's actions. The channel `caller` closes when the caller is cancelled.
async fn drive_attempt(
    attempt: &mut TaskAttempt,
    callbacks: &Callbacks,
    work: Work,
    mut caller: oneshot::Sender<()>,
) -> Result<TaskOutput, TaskError> {
    let mut work = Some(work);
    let mut work_error = None;
    let mut action = attempt.next_action().await;
    loop {
        let lost = attempt.validity().lost_within(Duration::ZERO);
        action = match action {
            Ok(TaskAction::Check) => {
                let check =
                    callbacks.effect_check.as_ref().expect("only a call with a check is told to run it");
                let outcome = tokio::select! {
                    biased;
                    () = lost => CheckOutcome::Failed(LockError::Lost.to_string()),
                    () = caller.closed(), if work.is_some() => return Err(client_closed_error()),
                    outcome = check() => outcome,
                };
                attempt.report_check(outcome).await
            }
            Ok(TaskAction::Wait(rest)) => tokio::select! {
                biased;
                () = lost => return Err(LockError::Lost.into()),
                () = caller.closed() => return Err(client_closed_error()),
                () = sleep(rest) => attempt.next_action().await,
            },
            Ok(TaskAction::Work) if caller.is_closed() || attempt.validity().remaining().is_zero() => {
                attempt.report_work(WorkOutcome::NotStarted).await
            }
            Ok(TaskAction::Work) => {
                let work = work.take().expect("a call runs its work at most once");
                let outcome = tokio::select! {
                    biased;
                    () = lost => WorkOutcome::Failed { reason: LockError::Lost.to_string(), is_declared_safe: false },
                    worked = work(attempt.token()) => match worked {
                        Ok(result) => WorkOutcome::Done(TaskResult::Value(result)),
                        Err(error) => {
                            let error = &*work_error.insert(WorkError::from(error));
                            let is_declared_safe =
                                callbacks.retryable_error_filters.iter().any(|is_safe| is_safe(error));
                            WorkOutcome::Failed { reason: error.to_string(), is_declared_safe }
                        }
                    },
                };
                attempt.report_work(outcome).await
            }
            Ok(TaskAction::Return(done)) => return Ok(done),
            Ok(TaskAction::Fail) => {
                return Err(work_error.map_or(LockError::Lost.into(), TaskError::Failed));
            }
            Err(TaskError::Unknown { outcome, .. }) => {
                return Err(TaskError::Unknown { outcome, source: work_error });
            }
            Err(error) => return Err(error),
        };
    }
}
