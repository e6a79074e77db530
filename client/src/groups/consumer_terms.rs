//! The loop that runs an application's task whenever its process is the active member of a consumer group.

use std::{
    future::{pending, poll_fn},
    pin::pin,
    time::Duration,
};

use tokio::time::{Instant, timeout};

use crate::{
    groups::{
        consumer::Consumer,
        consumer_builder::{ConsumerBuilder, GroupExistence},
        error::ConsumerError,
    },
    locks::lock::LockError,
    terms::{LEASE_EXPIRED, RestartBackoff, ShutdownSignal, TermOutcome, is_result_valid},
    warning::format_error_chain,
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
    /// the errors of [`ConsumerBuilder::join`]. Returns [`ConsumerError::Deleted`] if the group was deleted, because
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
            let join = Box::pin(self.builder.join_with_existence_hint(self.existence));
            match self.builder.term_options.limit_join(join).await {
                // A seek has moved the group while this member joined it.
                Err(ConsumerError::Superseded) => Ok(None),
                joined => joined.map(Some),
            }
        });
        let Some(joined) = self.shutdown.run_unless_triggered(join).await else {
            return Ok(TermOutcome::ShutDown);
        };
        let Some(consumer) = joined? else {
            self.existence = GroupExistence::Existing;
            self.backoff.record_interruption(Instant::now());
            return Ok(TermOutcome::Interrupted);
        };
        self.existence = GroupExistence::Existing;
        let started_at = Instant::now();

        let outcome = run_term(consumer, &self.builder, &mut self.shutdown, task).await?;
        if matches!(outcome, TermOutcome::Interrupted) {
            self.backoff.record_interruption(started_at);
        }
        Ok(outcome)
    }
}

/// Runs `task` for the term of `consumer`, and leaves its group or partition.
pub(super) async fn run_term<T, E, F: Future<Output = Result<T, E>>>(
    consumer: Consumer,
    builder: &ConsumerBuilder,
    shutdown: &mut ShutdownSignal<'_>,
    task: impl FnOnce(Consumer) -> F,
) -> Result<TermOutcome<T>, E> {
    let group = consumer.group().name.clone();
    let term = consumer.term();
    let ttl = builder.ttl;
    let grace_period = builder.term_options.shutdown_timeout.unwrap_or(ttl);

    let mut longest_poll = Duration::ZERO;
    let mut task = Box::pin(measure_longest_poll(task(consumer), &mut longest_poll));
    let mut result = shutdown.run_unless_triggered(&mut task).await;
    let is_shutting_down = result.is_none();
    if is_shutting_down {
        term.stop_deliveries();
        result = timeout(grace_period, &mut task).await.ok();
    }
    // A partition counts as assigned for as long as its consumer exists.
    drop(task);

    let outcome = match (term.interruption(), result) {
        (_, None) => Err(format!("its task was cancelled after {grace_period:?}")),
        (Some(ConsumerError::ShuttingDown), _) => Ok(Ok(TermOutcome::ShutDown)),
        // A rebalance needs no warning.
        (Some(ConsumerError::Superseded), _) | (None, Some(Ok(_))) if term.was_revoked() => {
            Ok(Ok(TermOutcome::Interrupted))
        }
        (Some(ConsumerError::Lock(LockError::Lost)), _) => Err(format!(
            "its lock was revoked, or was not renewed within the TTL of {ttl:?}, so another member may be active. If \
             this machine is overloaded, raise the TTL"
        )),
        (Some(error), _) => Err(format_error_chain(&error)),
        (None, Some(result)) if term.has_left() || is_result_valid(&term.lock, &result) => {
            Ok(result.map(TermOutcome::Finished))
        }
        (None, Some(_)) => Err(LEASE_EXPIRED.to_owned()),
    };
    let has_blocked_renewal = longest_poll >= ttl / 2 && term.lock.lease().remaining().is_zero();
    term.leave_with_timeout().await;

    outcome.unwrap_or_else(|mut cause| {
        if has_blocked_renewal {
            cause = format!(
                "its task blocked a thread of the runtime for {longest_poll:.1?}, so its lock was not renewed within \
                 the TTL of {ttl:?}. Run blocking work in `tokio::task::spawn_blocking`, or raise `ttl`"
            );
        }
        let (consequence, outcome) = if is_shutting_down {
            ("leaves its uncommitted records to the next member", TermOutcome::ShutDown)
        } else {
            ("is joined again, and continues at its last commit", TermOutcome::Interrupted)
        };
        builder.term_options.warn(&format!("consumer group {group} {consequence}: {cause}"));
        Ok(outcome)
    })
}

/// Runs `task`, and records the longest time for which it has kept its thread.
async fn measure_longest_poll<T>(task: impl Future<Output = T>, longest: &mut Duration) -> T {
    let mut task = pin!(task);
    poll_fn(move |context| {
        let started_at = Instant::now();
        let polled = task.as_mut().poll(context);
        *longest = started_at.elapsed().max(*longest);
        polled
    })
    .await
}
