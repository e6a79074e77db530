//! One term of a handler loop: runs attempts until the term ends, and handles their failures.

use std::{
    future::poll_fn,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::{Instant, timeout};

use super::{
    SharedLoopState,
    attempt::Attempt,
    committer::{Committer, POLL_INTERVAL},
    error::{HandlerError, HandlerLoopError},
    processor::{AttemptError, FailureAction, FailureCause, FailureReport, OutageEvidence, Processor},
    record_queue::{RecordQueue, content_bytes},
    retry_policy::RecordLimit,
};
use crate::{
    groups::{consumer::Consumer, error::ConsumerError},
    locks::lock::LockError,
    protocol::Offset,
    records::tail_record::TailRecord,
    warning::format_error_chain,
};

/// Timeout for storing the error of a failed attempt in the group.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number and size in bytes of the dead letters that one attempt retries.
const RETRIED_RECORDS_MAX: usize = 100;
const RETRIED_BYTES_MAX: usize = 4 << 20;
/// After retrying dead letters for this long, the member switches back to records from the log.
const RETRY_TIME_SLICE: Duration = Duration::from_secs(5);

/// A period in which this process is the active member of a group or a partition.
#[derive(Debug)]
pub struct ActiveTerm {
    committer: Committer,
    log_limit: RecordLimit,
    dead_letter_limit: RecordLimit,
    /// When the member switched from records of the log to retried dead letters.
    retrying_since: Option<Instant>,
    /// The group's position at the last backoff, and the number of backoffs at that position. Unlike the group's
    /// failure count, this number includes the failures that no single record has caused.
    backoffs: (Offset, u32),
}

/// How an attempt has ended.
enum AttemptOutcome {
    InputProcessed,
    Failed(Failure),
    Stopped,
}

struct Failure {
    cause: FailureCause,
    error: HandlerError,
    first_unacked: Option<Offset>,
    /// The record that has caused the failure, if it is isolated.
    failing_record: Option<Offset>,
}

impl Failure {
    fn new(cause: FailureCause, error: HandlerError, first_unacked: Option<Offset>, unacked: usize) -> Self {
        let failing_record = first_unacked.filter(|_| unacked == 1 && cause == FailureCause::Record);
        Self { cause, error, first_unacked, failing_record }
    }

    fn reason(&self) -> String {
        format_error_chain(&*self.error)
    }
}

impl ActiveTerm {
    pub(super) fn new(consumer: Consumer, shared: Arc<SharedLoopState>) -> Self {
        // An earlier member may have isolated the first record.
        let log_limit = if consumer.group().failures > 0 { RecordLimit::ONE } else { RecordLimit::UNLIMITED };
        let committer = Committer {
            consumer,
            shared,
            stages_large_results: true,
            read_error: None,
            may_have_retries: true,
            next_poll_at: Instant::now(),
            poll_interval: POLL_INTERVAL,
        };
        Self {
            committer,
            log_limit,
            dead_letter_limit: RecordLimit::UNLIMITED,
            retrying_since: None,
            backoffs: (Offset(0), 0),
        }
    }

    /// Returns the consumer of this term.
    #[must_use]
    pub fn consumer(&self) -> &Consumer {
        &self.committer.consumer
    }

    /// Runs attempts of `processor` until the end offset, the shutdown or a rebalance.
    ///
    /// # Errors
    ///
    /// Fails like [`HandlerLoop::run`](crate::HandlerLoop::run), and also if the member has to join again.
    pub async fn run(mut self, processor: &mut dyn Processor) -> Result<(), HandlerLoopError> {
        if self.consumer().state().is_some() && !processor.stores_state() {
            return Err(HandlerLoopError::UnusedState(self.consumer().group().name.clone()));
        }
        self.committer.stages_large_results = processor.stages_large_results();

        let lost = self.consumer().lock().lost();
        let ended = tokio::select! {
            biased;
            () = lost => None,
            ended = Box::pin(self.run_attempts(processor)) => Some(ended),
        };
        ended.unwrap_or_else(|| Err(self.lock_lost_error().into()))
    }

    fn lock_lost_error(&self) -> ConsumerError {
        if self.consumer().lock().kv().client().is_closed() {
            return crate::TailError::Closed.into();
        }
        ConsumerError::Lock(LockError::Lost)
    }

    async fn run_attempts(&mut self, processor: &mut dyn Processor) -> Result<(), HandlerLoopError> {
        // The records of the log stay in this queue from one attempt to the next.
        let log = RecordQueue::default();
        while !log.state().is_stopping && !self.consumer().must_stop() {
            if self.consumer().lock().lease().remaining().is_zero() {
                return Err(self.lock_lost_error().into());
            }

            let retries = self.next_retries().await?;
            let has_ended = if retries.is_empty() {
                self.process_log(processor, &log).await?
            } else {
                self.process_retries(processor, retries).await?
            };
            if has_ended {
                break;
            }
        }
        Ok(())
    }

    /// Runs one attempt on records of the log. Returns whether the term has ended.
    async fn process_log(
        &mut self,
        processor: &mut dyn Processor,
        log: &RecordQueue,
    ) -> Result<bool, HandlerLoopError> {
        let outcome = self.run_attempt(processor, log, self.log_limit.0, false).await?;
        let has_succeeded = matches!(outcome, AttemptOutcome::InputProcessed);
        match outcome {
            AttemptOutcome::InputProcessed => self.log_limit.grow(),
            AttemptOutcome::Stopped => return Ok(true),
            AttemptOutcome::Failed(failure) => {
                // The processor may have failed only because a read error has ended its input.
                if failure.first_unacked.is_none()
                    && log.state().is_drained()
                    && let Some(error) = self.committer.read_error.take()
                {
                    return Err(error.into());
                }
                if failure.cause != FailureCause::External {
                    self.log_limit = RecordLimit::ONE;
                }
                if self.handle_failure(processor, failure).await? {
                    return Ok(true);
                }
            }
        }

        let position = self.consumer().group().position;
        let can_resume = log.state().try_resume_at(position);
        if !can_resume {
            self.committer.consumer.rewind().await?;
            self.committer.read_error = None;
            log.state().clear();
        }

        let is_drained = log.state().is_drained();
        Ok(has_succeeded && is_drained && self.finish_at_end().await?)
    }

    /// Ends the term after its last record. Returns `false` if dead letters have to be retried first.
    async fn finish_at_end(&mut self) -> Result<bool, ConsumerError> {
        let committer = &mut self.committer;
        if let Some(error) = committer.read_error.take() {
            return Err(error);
        }
        committer.may_have_retries = committer.consumer.has_retry().await?;
        if committer.may_have_retries {
            return Ok(false);
        }

        // The position passes the newly written records that the group skips, which are mostly its own results. All
        // partitions stop at the same offset, so that their number can be changed afterwards.
        let consumer = &mut committer.consumer;
        let end = match committer.shared.end {
            Some(end) if consumer.group().filter.partition.is_some() => end,
            _ => {
                let topic = consumer.group().filter.topic_selector();
                consumer.lock().kv().client().bounds(topic.as_deref()).await?.end
            }
        };
        let next = poll_fn(|context| consumer.poll_deliverable(context, end)).await;
        if !consumer.must_stop() {
            next?;
        }
        consumer.commit_skipped(end).await?;
        Ok(true)
    }

    /// Returns the dead letters for the next attempt.
    async fn next_retries(&mut self) -> Result<Vec<TailRecord>, ConsumerError> {
        let mut records = Vec::new();
        if !self.committer.may_have_retries {
            return Ok(records);
        }

        let since = *self.retrying_since.get_or_insert_with(Instant::now);
        let mut bytes = 0;
        while since.elapsed() < RETRY_TIME_SLICE
            && records.len() < self.dead_letter_limit.0.min(RETRIED_RECORDS_MAX)
            && bytes < RETRIED_BYTES_MAX
            && let Some(record) = self.committer.consumer.next_retry().await?
        {
            bytes += content_bytes(&record);
            records.push(record);
        }

        if records.is_empty() {
            self.retrying_since = None;
            self.committer.may_have_retries = false;
            self.committer.next_poll_at = Instant::now() + POLL_INTERVAL;
        }
        Ok(records)
    }

    /// Runs one attempt on retried dead letters. Returns whether the term has ended.
    async fn process_retries(
        &mut self,
        processor: &mut dyn Processor,
        records: Vec<TailRecord>,
    ) -> Result<bool, HandlerLoopError> {
        let queue = RecordQueue::with_records(records);
        let mut has_ended = false;
        match self.run_attempt(processor, &queue, usize::MAX, true).await? {
            AttemptOutcome::InputProcessed => self.dead_letter_limit.grow(),
            AttemptOutcome::Stopped => has_ended = true,
            AttemptOutcome::Failed(failure)
                if failure.cause == FailureCause::Record && failure.first_unacked.is_some() =>
            {
                self.dead_letter_limit = RecordLimit::ONE;
                if let Some(offset) = failure.failing_record {
                    self.dead_letter(offset, &failure).await?;
                    processor.report(&self.report(&failure, FailureAction::DeadLetterAgain, None));
                }
            }
            AttemptOutcome::Failed(failure) => has_ended = self.handle_failure(processor, failure).await?,
        }
        self.committer.consumer.discard_retries();
        Ok(has_ended || queue.state().is_stopping)
    }

    /// Passes up to `records_max` records to the processor, and commits its acknowledgements.
    async fn run_attempt(
        &mut self,
        processor: &mut dyn Processor,
        queue: &RecordQueue,
        records_max: usize,
        is_retry: bool,
    ) -> Result<AttemptOutcome, HandlerLoopError> {
        queue.state().records_left = records_max;
        queue.state().is_attempt_finished = false;
        let term = self.consumer().term();
        let state = self.consumer().state().cloned();
        let processing =
            processor.process(Attempt { queue, term: &term, state, is_retry, yielded_at: Instant::now() });
        let processing = async {
            let processed = processing.await;
            queue.state().is_attempt_finished = true;
            queue.wake_committer.notify_one();
            Ok::<_, ConsumerError>(processed)
        };

        Ok(match tokio::try_join!(processing, self.committer.run(queue, is_retry))? {
            (Err(AttemptError::Fatal(error)), _) => return Err(error),
            (Err(AttemptError::Stopped), _) => AttemptOutcome::Stopped,
            // The rejected records precede those on which the processor has failed.
            (_, Some(ack)) => {
                let error = Box::new(ack.error);
                AttemptOutcome::Failed(Failure::new(
                    FailureCause::Record,
                    error,
                    Some(ack.first),
                    ack.records,
                ))
            }
            (Err(AttemptError::Failed(cause, error)), None) => {
                let state = queue.state();
                AttemptOutcome::Failed(Failure::new(
                    cause,
                    error,
                    state.unacked.front().copied(),
                    state.unacked.len(),
                ))
            }
            (Ok(()), None) => AttemptOutcome::InputProcessed,
        })
    }

    /// Stores the failing record as a dead letter, or waits for the next attempt. Returns whether the term has ended.
    async fn handle_failure(
        &mut self,
        processor: &mut dyn Processor,
        mut failure: Failure,
    ) -> Result<bool, HandlerLoopError> {
        let policy = self.committer.shared.retry_policy;
        if policy.max_attempts.is_some() && failure.failing_record.is_some() {
            self.committer.consumer.record_failure(failure.reason()).await?;
        } else {
            // Without this report, `sequor check` still detects the unprocessed records.
            let _best_effort =
                timeout(REPORT_TIMEOUT, self.committer.consumer.report_fault(failure.reason())).await;
        }
        let Some(max_attempts) = policy.max_attempts.filter(|_| failure.cause != FailureCause::Permanent)
        else {
            return Err(self.stop(processor, failure, None));
        };

        let mut outage = None;
        if let Some(offset) = failure.failing_record
            && self.consumer().group().failures >= max_attempts
        {
            if policy.suspects_outage(self.consumer().group().consecutive_dead_letters) {
                outage = Some(OutageEvidence::ConsecutiveDeadLetters);
            } else {
                // A processor that fails even without a record would fail on every record.
                match self.run_attempt(processor, &RecordQueue::with_records(Vec::new()), 0, true).await? {
                    AttemptOutcome::InputProcessed => {
                        let is_stored = self.dead_letter(offset, &failure).await?;
                        let action =
                            if is_stored { FailureAction::DeadLetter } else { FailureAction::SkipTrimmed };
                        processor.report(&self.report(&failure, action, None));
                        return Ok(false);
                    }
                    AttemptOutcome::Stopped => return Ok(true),
                    AttemptOutcome::Failed(broken) => failure = broken,
                }
                outage = Some(OutageEvidence::FailsOnEmptyInput);
            }
        }
        let fails_without_record = failure.cause == FailureCause::Record && failure.first_unacked.is_none();
        if fails_without_record && self.backoffs_at_position() >= max_attempts {
            outage = Some(OutageEvidence::FailsOnEmptyInput);
        }
        if outage.is_some() && self.committer.shared.end.is_some() {
            return Err(self.stop(processor, failure, outage));
        }

        let backoff = self.next_backoff();
        processor.report(&self.report(&failure, FailureAction::Retry(backoff), outage));

        // A dead letter that succeeds in its retry shows that an outage has ended.
        self.committer.may_have_retries = true;
        Ok(timeout(backoff, poll_fn(|context| self.committer.consumer.poll_must_stop(context))).await.is_ok())
    }

    fn backoffs_at_position(&self) -> u32 {
        if self.backoffs.0 == self.consumer().group().position { self.backoffs.1 } else { 0 }
    }

    /// Returns the delay before the next attempt. It continues from the failure count that earlier terms have stored.
    fn next_backoff(&mut self) -> Duration {
        let group = self.committer.consumer.group();
        let earlier_retries = self.backoffs_at_position().max(group.failures.saturating_sub(1));
        self.backoffs = (group.position, earlier_retries.saturating_add(1));
        self.committer.shared.retry_policy.backoff(earlier_retries)
    }

    /// Stores a dead letter. Returns `false` if the member has skipped the record instead, because it is trimmed.
    async fn dead_letter(&mut self, offset: Offset, failure: &Failure) -> Result<bool, ConsumerError> {
        let missed_before = self.consumer().missed_records();
        self.committer.consumer.dead_letter(offset, failure.reason()).await?;
        let is_stored = self.consumer().missed_records() == missed_before;
        self.committer.shared.dead_letters.fetch_add(is_stored.into(), Relaxed);
        Ok(is_stored)
    }

    fn report<'a>(
        &'a self,
        failure: &'a Failure,
        action: FailureAction,
        outage: Option<OutageEvidence>,
    ) -> FailureReport<'a> {
        let group = self.consumer().group();
        FailureReport { group, offset: failure.first_unacked, error: &*failure.error, action, outage }
    }

    /// Reports a failure that ends the loop, and returns its error.
    fn stop(
        &self,
        processor: &mut dyn Processor,
        failure: Failure,
        outage: Option<OutageEvidence>,
    ) -> HandlerLoopError {
        processor.report(&self.report(&failure, FailureAction::Stop, outage));
        let group = self.consumer().group().name.clone();
        let offset = failure.first_unacked.unwrap_or(self.consumer().group().position);
        match outage {
            Some(OutageEvidence::ConsecutiveDeadLetters) => {
                HandlerLoopError::TooManyDeadLetters { group, offset, source: failure.error }
            }
            _ => HandlerLoopError::Handler { group, offset, source: failure.error },
        }
    }
}
