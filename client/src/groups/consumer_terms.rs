//! The loop that runs an application's task whenever its process is the active member of a consumer group.

use std::{future::pending, time::Duration};

use tokio::time::{Instant, timeout};

use crate::{
    groups::{
        consumer::Consumer,
        consumer_builder::{ConsumerBuilder, GroupExistence},
        error::ConsumerError,
    },
    terms::{LEASE_EXPIRED, RestartBackoff, ShutdownSignal, TermOutcome, is_result_valid},
    warning::warn_visibly,
};

impl ConsumerBuilder {
    /// Joins the group, and runs `task` as its active member. Returns the task's result, and leaves the group.
    ///
    /// If this member was superseded or the cluster was unavailable, the task's result does not count, whatever its
    /// type. The member then joins the group again after a backoff of 100 ms to 5 s, and calls a new clone of `task` at
    /// the last commit. The task must therefore keep its state in [`Consumer::set_state`]. A task that mutates the
    /// caller's variables or owns a channel's receiver needs [`terms`](Self::terms).
    ///
    /// # Errors
    ///
    /// `E` is the task's error type, such as `anyhow::Error` or [`ConsumerError`] itself. Returns the task's error, and
    /// the errors of [`ConsumerBuilder::join`]. Returns [`ConsumerError::Superseded`] if the group was deleted, because
    /// a new group would process every record again.
    pub async fn run<T, E, F>(self, task: impl FnOnce(Consumer) -> F + Clone) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<ConsumerError>,
    {
        Ok(self.run_until(pending::<()>(), task).await?.expect("the shutdown never comes"))
    }

    /// Like [`run`](Self::run), but returns `None` once `shutdown` completes. A standby returns immediately.
    ///
    /// The active member's task can still process and commit the records that it has received. Its next read fails with
    /// [`ConsumerError::ShuttingDown`], and the member leaves the group when the task returns. A task that is still
    /// running one [TTL](Self::ttl) after the shutdown is cancelled.
    ///
    /// # Errors
    ///
    /// Fails like [`run`](Self::run).
    #[doc(alias = "graceful_shutdown")]
    pub async fn run_until<T, E, F>(
        self,
        shutdown: impl Future + Send,
        task: impl FnOnce(Consumer) -> F + Clone,
    ) -> Result<Option<T>, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<ConsumerError>,
    {
        let mut terms = self.terms().until(shutdown);
        loop {
            match terms.run_next(task.clone()).await? {
                TermOutcome::Finished(value) => return Ok(Some(value)),
                TermOutcome::ShutDown => return Ok(None),
                TermOutcome::Interrupted => {}
            }
        }
    }

    /// Returns the terms of this member, for a program that writes the loop of [`run`](Self::run) itself.
    pub fn terms<'a>(self) -> ConsumerTerms<'a> {
        ConsumerTerms {
            builder: self,
            existence: GroupExistence::Unknown,
            shutdown: ShutdownSignal::new(pending::<()>()),
            backoff: RestartBackoff::default(),
        }
    }
}

/// Runs the terms of a group member one at a time, so that the task can mutate the caller's variables. Created by
/// [`ConsumerBuilder::terms`].
///
/// ```no_run
/// use sequor_client::{Client, ConsumerError, TermOutcome};
///
/// async fn count_deliveries(client: &Client, shutdown: impl Future + Send) -> Result<usize, ConsumerError> {
///     let mut deliveries = 0;
///     let mut terms = client.consumer("audit").topic("orders").terms().until(shutdown);
///     loop {
///         let term = terms.run_next(async |mut orders| -> Result<(), ConsumerError> {
///             loop {
///                 let batch = orders.next_batch(500).await?;
///                 deliveries += batch.len();
///                 orders.commit(&batch).await?;
///             }
///         });
///         let TermOutcome::Interrupted = term.await? else { return Ok(deliveries) };
///     }
/// }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens before `run_next`"]
pub struct ConsumerTerms<'a> {
    builder: ConsumerBuilder,
    existence: GroupExistence,
    shutdown: ShutdownSignal<'a>,
    backoff: RestartBackoff,
}

impl<'a> ConsumerTerms<'a> {
    /// Sets the future that shuts the member down: see [`ConsumerBuilder::run_until`].
    pub fn until(self, shutdown: impl Future + Send + 'a) -> Self {
        Self { shutdown: ShutdownSignal::new(shutdown), ..self }
    }

    /// Joins the group, runs `task` for one term, and leaves the group.
    ///
    /// # Errors
    ///
    /// Fails like [`ConsumerBuilder::run`].
    pub async fn run_next<T, E, F>(&mut self, task: impl FnOnce(Consumer) -> F) -> Result<TermOutcome<T>, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<ConsumerError>,
    {
        let join = Box::pin(async {
            self.backoff.wait().await;
            self.builder.join_with_existence_hint(self.existence).await
        });
        let Some(consumer) = self.shutdown.run_unless_triggered(join).await else {
            return Ok(TermOutcome::ShutDown);
        };
        let consumer = consumer?;
        self.existence = GroupExistence::Existing;
        let started_at = Instant::now();

        let outcome = run_term(consumer, self.builder.ttl, &mut self.shutdown, task).await?;
        if matches!(outcome, TermOutcome::Interrupted) {
            self.backoff.record_interruption(started_at);
        }
        Ok(outcome)
    }
}

/// Runs `task` for the term of `consumer`, and leaves its group or partition. After a shutdown, the task has
/// `grace_period` to return.
pub(super) async fn run_term<T, E, F: Future<Output = Result<T, E>>>(
    consumer: Consumer,
    grace_period: Duration,
    shutdown: &mut ShutdownSignal<'_>,
    task: impl FnOnce(Consumer) -> F,
) -> Result<TermOutcome<T>, E> {
    let group = consumer.group().name.clone();
    let term = consumer.term();

    let mut task = Box::pin(task(consumer));
    let mut result = shutdown.run_unless_triggered(&mut task).await;
    let is_shutting_down = result.is_none();
    if is_shutting_down {
        term.stop_deliveries();
        result = timeout(grace_period, task).await.ok();
    } else {
        // A partition counts as assigned for as long as its consumer exists.
        drop(task);
    }

    let outcome = match (term.interruption(), result) {
        (_, None) => Err("its task was cancelled after one TTL".to_owned()),
        (Some(ConsumerError::ShuttingDown), _) => Ok(Ok(TermOutcome::ShutDown)),
        // A rebalance needs no warning.
        (Some(ConsumerError::Superseded), _) | (None, Some(Ok(_))) if term.was_revoked() => {
            Ok(Ok(TermOutcome::Interrupted))
        }
        (Some(error), _) => Err(error.to_string()),
        (None, Some(result)) if term.has_left() || is_result_valid(&term.lock, &result) => {
            Ok(result.map(TermOutcome::Finished))
        }
        (None, Some(_)) => Err(LEASE_EXPIRED.to_owned()),
    };
    term.leave_with_timeout().await;

    outcome.unwrap_or_else(|cause| {
        if is_shutting_down {
            warn_visibly!(
                "consumer group {group} leaves its uncommitted records to the next member: {cause}"
            );
            return Ok(TermOutcome::ShutDown);
        }
        warn_visibly!("consumer group {group} is joined again, and its task restarts: {cause}");
        Ok(TermOutcome::Interrupted)
    })
}
