//! The consumer's side of an attempt: it reads ahead, and commits the processor's acknowledgements together.
//!
//! One commit is in flight at a time, and takes all acknowledgements that arrived during the previous one. So a slow
//! processor gets a commit for each record, and a fast one waits for no round trip.

use std::{
    future::poll_fn,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll},
    time::Duration,
};

use sequor_injected_bugs::inject_bug;
use tokio::time::{Instant, sleep_until};

use super::{
    SharedLoopState,
    record_queue::{Ack, RecordQueue},
};
use crate::{
    error::AppendError,
    groups::{consumer::Consumer, error::ConsumerError},
    keys::kv::KvError,
    protocol::{Offset, Rejection},
    records::tail::NO_END,
};

/// How often the member checks for a seek or a dead-letter retry. Each check also commits the position past the records
/// that the group skips. The interval doubles up to the maximum while the member has no records.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// An acknowledgement whose results cannot be committed.
#[derive(Debug)]
pub(super) struct RejectedAck {
    pub(super) first: Offset,
    pub(super) records: usize,
    pub(super) error: ConsumerError,
}

#[derive(Debug)]
pub(super) struct Committer {
    pub(super) consumer: Consumer,
    pub(super) shared: Arc<SharedLoopState>,
    pub(super) stages_large_results: bool,
    /// The error that has ended the reading. The records before it are processed first.
    pub(super) read_error: Option<ConsumerError>,
    /// Whether a dead letter may be queued for retry.
    pub(super) may_have_retries: bool,
    pub(super) next_poll_at: Instant,
    pub(super) poll_interval: Duration,
}

impl Committer {
    /// Serves an attempt until it has finished and its acknowledgements are committed, or one of them is rejected.
    pub(super) async fn run(
        &mut self,
        queue: &RecordQueue,
        is_retry: bool,
    ) -> Result<Option<RejectedAck>, ConsumerError> {
        loop {
            // The processor needs records to work on during the commit.
            poll_fn(|context| {
                self.read_ahead(context, queue);
                Poll::Ready(())
            })
            .await;

            let acks = queue.state().acks.take();
            if !acks.is_empty() {
                queue.state().is_committing = true;
                queue.wake_processor.notify_one();
                let rejected = self.commit(&acks).await?;
                queue.state().is_committing = false;
                queue.state().is_rejected = rejected.is_some();
                queue.wake_processor.notify_one();
                if rejected.is_some() {
                    return Ok(rejected);
                }
            } else if queue.state().is_attempt_finished {
                return Ok(None);
            } else {
                let next_poll_at = self.next_poll_at;
                let reading = poll_fn(|context| {
                    self.read_ahead(context, queue);
                    Poll::<()>::Pending
                });
                tokio::select! {
                    biased;
                    () = queue.wake_committer.notified() => {}
                    () = reading => {}
                    () = sleep_until(next_poll_at), if !is_retry => {}
                }
            }

            if !is_retry && self.next_poll_at <= Instant::now() {
                self.poll_group(queue, !acks.is_empty()).await?;
            }
        }
    }

    /// Fills the queue with the records that are available. Wakes the caller for more, or for a stop.
    fn read_ahead(&mut self, context: &mut Context<'_>, queue: &RecordQueue) {
        let mut state = queue.state();
        if state.is_stopping {
            return;
        }
        state.is_stopping = self.consumer.poll_must_stop(context).is_ready();

        let mut has_changed = state.is_stopping;
        while !state.is_stopping
            && state.can_read_ahead()
            && let Poll::Ready(next) =
                self.consumer.poll_deliverable(context, self.shared.end.unwrap_or(NO_END))
        {
            has_changed = true;
            match next {
                Ok(Some(record)) => state.push(record),
                ended => {
                    state.is_exhausted = true;
                    self.read_error = ended.err();
                    state.has_read_error = self.read_error.is_some();
                }
            }
        }
        if has_changed {
            queue.wake_processor.notify_one();
        }
    }

    /// Fails with `Superseded` if a seek has moved the group. Ends the attempt's input if a dead letter awaits a retry.
    async fn poll_group(&mut self, queue: &RecordQueue, has_committed: bool) -> Result<(), ConsumerError> {
        // The partition count can be changed later only if all partitions stop at the same offset.
        let end = self.shared.end.unwrap_or(NO_END);
        let is_idle = self.consumer.is_idle();
        let is_unchanged = has_committed
            || (is_idle && self.consumer.commit_skipped(end).await?)
            || default_in_outage(self.consumer.is_stored_group_unchanged().await, true)?;
        if !is_unchanged {
            return Err(ConsumerError::Superseded);
        }

        if default_in_outage(self.consumer.has_retry().await, false)? {
            self.may_have_retries = true;
            queue.state().records_left = 0;
            queue.wake_processor.notify_one();
        }

        self.poll_interval =
            if is_idle { IDLE_POLL_INTERVAL_MAX.min(2 * self.poll_interval) } else { POLL_INTERVAL };
        self.next_poll_at = Instant::now() + self.poll_interval;
        Ok(())
    }

    /// Commits the acknowledgements in as few transactions as their limits allow, up to one that fits into none.
    async fn commit(&mut self, mut acks: &[Ack]) -> Result<Option<RejectedAck>, ConsumerError> {
        let mut count = acks.len();
        while !acks.is_empty() {
            let (now, later) = acks.split_at(count.min(acks.len()));
            let committed = self.commit_together(now).await;
            self.consumer.discard_uncommitted_state();
            match committed {
                Ok(()) => {
                    let records = now.iter().map(|ack| ack.records as u64).sum();
                    self.shared.processed.fetch_add(records, Relaxed);
                    count = 2 * now.len();
                    acks = later;
                }
                Err(error) if !is_definitely_rejected(&error) => return Err(error),
                // The acknowledgements before the cause can still be committed.
                Err(_) if now.len() > 1 => count = now.len() / 2,
                Err(error) if are_results_at_fault(&error) => {
                    return Ok(Some(RejectedAck { first: now[0].first, records: now[0].records, error }));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    async fn commit_together(&mut self, acks: &[Ack]) -> Result<(), ConsumerError> {
        let state = acks.iter().rev().find_map(|ack| ack.state.clone());
        inject_bug!(GroupCommitKeepsFirstState, let state = acks[0].state.clone());
        if let Some(state) = state.clone() {
            self.consumer.set_state(state);
        }

        let ranges: Vec<_> = acks.iter().map(|ack| (ack.first..=ack.last, ack.results.clone())).collect();
        match self.consumer.commit_ranges(ranges).await {
            Err(ConsumerError::TooLarge { .. } | ConsumerError::TooManyTopicChanges)
                if acks.len() == 1 && self.stages_large_results => {}
            committed => return committed,
        }

        let mut transaction = self.consumer.begin_for_next(acks[0].records).await?;
        for result in &acks[0].results {
            transaction.append(result.clone()).await?;
        }
        // The failed commit has discarded the state.
        if let Some(state) = state {
            self.consumer.set_state(state);
        }
        self.consumer.commit_transaction(transaction).await
    }
}

/// Replaces the error of a read in an outage. The processor can continue for as long as the lock is valid.
fn default_in_outage(read: Result<bool, KvError>, default: bool) -> Result<bool, KvError> {
    read.or_else(|error| if error.is_outage() { Ok(default) } else { Err(error) })
}

/// Returns whether a commit has written nothing, and the member can try a smaller one.
fn is_definitely_rejected(error: &ConsumerError) -> bool {
    are_results_at_fault(error)
        || (matches!(error, ConsumerError::Write(AppendError::Rejected(_))) && !error.is_outage())
}

/// Returns whether a commit was rejected for its results, and not for a permission, a quota or a fence.
fn are_results_at_fault(error: &ConsumerError) -> bool {
    match error {
        ConsumerError::Write(AppendError::Record(_)) => true,
        ConsumerError::Write(AppendError::Rejected(rejection)) => matches!(
            rejection,
            Rejection::Topic { .. }
                | Rejection::TooLarge { .. }
                | Rejection::Transaction { .. }
                | Rejection::Unsupported { .. }
        ),
        error => error.exceeds_commit_limit(),
    }
}
