//! The loop that runs an application's task whenever its process is the elected producer.

use std::{future::pending, sync::Arc};

use futures_util::FutureExt as _;
use tokio::time::{Instant, timeout};

use crate::{
    error::AppendError,
    records::elected_producer::{ElectedProducer, ElectedProducerBuilder, ElectionError},
    terms::{LEASE_EXPIRED, RestartBackoff, ShutdownSignal, TermOutcome, is_result_valid},
    warning::{format_error_chain, warn_visibly},
};

impl ElectedProducerBuilder {
    /// Campaigns, and runs `task` while this process is the leader. Returns the task's result once all its records are
    /// durable, and resigns.
    ///
    /// The task's arguments are the producer, and the number of records that all earlier terms have written. If this
    /// process is deposed or a write times out, the task is cancelled, and the process campaigns again after a backoff
    /// of 100 ms to 5 s. Each term calls a new clone of `task`, which must start at that number. A task that mutates
    /// the caller's variables or owns a channel's receiver needs [`terms`](Self::terms).
    ///
    /// That number counts records. It is a position in the task's input only if each item gives exactly one record, so
    /// filter the input before you skip the written records.
    ///
    /// # Errors
    ///
    /// `E` is the task's error type, such as `anyhow::Error` or [`ElectionError`] itself. Returns:
    ///
    /// - The task's error, unless its term had ended. All records that the task had sent are written.
    /// - [`ElectionError::Append`] if a record is invalid or the brokers reject it permanently, even if the task has
    ///   ignored that error.
    /// - The errors of [`ElectedProducerBuilder::campaign`].
    pub async fn run<T, E, F>(self, task: impl FnOnce(Arc<ElectedProducer>, u64) -> F + Clone) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<ElectionError>,
    {
        Ok(self.run_until(pending::<()>(), task).await?.expect("the shutdown never comes"))
    }

    /// Like [`run`](Self::run), but returns `None` once `shutdown` completes. A standby returns immediately. The leader
    /// cancels its task, waits up to one [TTL](Self::ttl) for the outcomes of its writes, and resigns. The next leader
    /// continues after the last written record.
    ///
    /// # Errors
    ///
    /// Fails like [`run`](Self::run).
    #[doc(alias = "graceful_shutdown")]
    pub async fn run_until<T, E, F>(
        self,
        shutdown: impl Future + Send,
        task: impl FnOnce(Arc<ElectedProducer>, u64) -> F + Clone,
    ) -> Result<Option<T>, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<ElectionError>,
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

    /// Returns the terms of this candidate, for a program that writes the loop of [`run`](Self::run) itself.
    pub fn terms<'a>(self) -> ProducerTerms<'a> {
        ProducerTerms {
            candidate: self,
            shutdown: ShutdownSignal::new(pending::<()>()),
            backoff: RestartBackoff::default(),
        }
    }
}

/// Runs the terms of an elected producer one at a time, so that the task can mutate the caller's variables. Created by
/// [`ElectedProducerBuilder::terms`].
///
/// ```no_run
/// use sequor_client::{Client, ElectionError, Record, TermOutcome};
///
/// async fn write_ticks(client: &Client, mut timer: tokio::time::Interval) -> Result<(), ElectionError> {
///     let mut terms = client.elected_producer("clock").terms();
///     loop {
///         let term = terms.run_next(async |producer, next| {
///             for number in next..60 {
///                 timer.tick().await;
///                 producer.append(Record::new(format!("tick {number}")).with_topic("ticks")).await?;
///             }
///             Ok::<_, ElectionError>(())
///         });
///         let TermOutcome::Interrupted = term.await? else { return Ok(()) };
///     }
/// }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens before `run_next`"]
pub struct ProducerTerms<'a> {
    candidate: ElectedProducerBuilder,
    shutdown: ShutdownSignal<'a>,
    backoff: RestartBackoff,
}

impl<'a> ProducerTerms<'a> {
    /// Sets the future that shuts the candidate down: see [`ElectedProducerBuilder::run_until`].
    pub fn until(self, shutdown: impl Future + Send + 'a) -> Self {
        Self { shutdown: ShutdownSignal::new(shutdown), ..self }
    }

    /// Campaigns, runs `task` for one term, and resigns.
    ///
    /// After an interruption, the last records of the task may not be written. Input that cannot be read again, such
    /// as a channel's, must stay in a buffer until it is acknowledged.
    ///
    /// # Errors
    ///
    /// Fails like [`ElectedProducerBuilder::run`].
    pub async fn run_next<T, E, F>(
        &mut self,
        task: impl FnOnce(Arc<ElectedProducer>, u64) -> F,
    ) -> Result<TermOutcome<T>, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<ElectionError>,
    {
        let campaign = Box::pin(async {
            self.backoff.wait().await;
            self.candidate.campaign().await
        });
        let Some(leader) = self.shutdown.run_unless_triggered(campaign).await else {
            return Ok(TermOutcome::ShutDown);
        };
        let leader = Arc::new(leader?);
        let started_at = Instant::now();

        let until_deposed = Box::pin(async {
            tokio::select! {
                biased;
                false = leader.deposed().map(|()| leader.has_resigned()) => TermOutcome::Interrupted,
                result = task(Arc::clone(&leader), leader.next_sequence()) => {
                    let is_valid = leader.has_resigned() || is_result_valid(leader.lock(), &result);
                    if is_valid { TermOutcome::Finished(result) } else { TermOutcome::Interrupted }
                }
            }
        });
        let outcome =
            self.shutdown.run_unless_triggered(until_deposed).await.unwrap_or(TermOutcome::ShutDown);

        let mut resign = Box::pin(leader.resign());
        let flushed = self.shutdown.run_unless_triggered(&mut resign).await;
        let is_shutting_down = flushed.is_none();
        let flushed = match flushed {
            Some(flushed) => flushed,
            None => timeout(leader.lock().validity().ttl(), resign)
                .await
                .unwrap_or(Err(AppendError::Unknown { last: None, source: None })),
        };

        let name = self.candidate.name();
        let cause = match (flushed, outcome) {
            (Err(error), _) if !error.is_resolved_by_election() => {
                return Err(ElectionError::Append(error).into());
            }
            (Ok(()), TermOutcome::Finished(result)) => return result.map(TermOutcome::Finished),
            (Ok(()), _) if is_shutting_down => return Ok(TermOutcome::ShutDown),
            (Err(error), _) if is_shutting_down => {
                let error = format_error_chain(&error);
                warn_visibly!("elected producer {name} leaves its last records to the next leader: {error}");
                return Ok(TermOutcome::ShutDown);
            }
            (Ok(()), _) => LEASE_EXPIRED.to_owned(),
            (Err(AppendError::Broken), _) => {
                "a write followed one that was cancelled or has failed".to_owned()
            }
            (Err(error), _) => format_error_chain(&error),
        };
        warn_visibly!("elected producer {name} campaigns again, and restarts its task: {cause}");
        self.backoff.record_interruption(started_at);
        Ok(TermOutcome::Interrupted)
    }
}
