//! The processor's side of an attempt: it takes records, and acknowledges them.

use std::time::Duration;

use bytes::Bytes;
use tokio::{task::yield_now, time::Instant};

use super::record_queue::{Ack, QueueState, RecordQueue};
use crate::{
    groups::membership::MemberTerm,
    protocol::{Offset, batch::Record},
    records::tail_record::TailRecord,
};

/// A processor that never waits yields this often, so that commits and lock renewals progress on its thread.
const YIELD_INTERVAL: Duration = Duration::from_millis(1);

/// The input of one attempt of a [`Processor`](super::processor::Processor).
#[derive(Debug)]
pub struct Attempt<'a> {
    pub(super) queue: &'a RecordQueue,
    pub(super) term: &'a MemberTerm,
    pub(super) state: Option<Bytes>,
    pub(super) is_retry: bool,
    pub(super) yielded_at: Instant,
}

impl Attempt<'_> {
    /// Returns the group's committed state at the start of the attempt.
    #[must_use]
    pub fn state(&self) -> Option<&Bytes> {
        self.state.as_ref()
    }

    /// Returns whether the records are retried dead letters.
    #[must_use]
    pub fn is_retry(&self) -> bool {
        self.is_retry
    }

    /// Returns whether [`Attempt::next`] has no more records.
    #[must_use]
    pub fn is_input_complete(&self) -> bool {
        self.queue.state().is_input_complete()
    }

    /// Returns whether the term ends after this attempt, for a shutdown, a rebalance or a read error.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        let state = self.queue.state();
        state.is_stopping || (state.has_read_error && state.is_drained())
    }

    /// Returns whether the results of an acknowledgement cannot be committed. The attempt has then failed.
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.queue.state().is_rejected
    }

    /// Waits for the next record. Returns `None` at the end of the input. Cancel safe.
    pub async fn next(&mut self) -> Option<TailRecord> {
        if self.yielded_at.elapsed() >= YIELD_INTERVAL {
            yield_now().await;
            self.yielded_at = Instant::now();
        }

        loop {
            {
                let mut state = self.queue.state();
                // The committer notices these only between its requests.
                if self.term.is_shutting_down() || self.term.lock.lease().remaining().is_zero() {
                    state.records_left = 0;
                }
                let record = state.take();
                if record.is_some() || state.is_input_complete() {
                    return record;
                }
            }
            self.queue.wake_committer.notify_one();
            self.queue.wake_processor.notified().await;
        }
    }

    /// Like [`Attempt::next`], but also returns the records that are already buffered, up to `max` in total.
    pub(super) async fn next_batch(&mut self, max: usize) -> Option<Vec<TailRecord>> {
        let mut batch = vec![self.next().await?];
        let mut state = self.queue.state();
        while batch.len() < max
            && let Some(record) = state.take()
        {
            batch.push(record);
        }
        Some(batch)
    }

    /// Acknowledges the records up to the one at `last`, with their results and the new state. Waits only while the
    /// next commit is full.
    ///
    /// # Panics
    ///
    /// Panics if `last` is not the offset of an unacknowledged record of this attempt.
    pub async fn acknowledge(&mut self, last: Offset, results: Vec<Record>, new_state: Option<Bytes>) {
        if !self.wait_until(|state| !state.acks.is_full()).await {
            return;
        }

        let mut state = self.queue.state();
        let records = state.unacked.binary_search(&last).expect("the record is unacknowledged") + 1;
        let first = state.unacked[0];
        state.unacked.drain(..records);
        state.acks.push(Ack { first, last, records, results, state: new_state });
        self.queue.wake_committer.notify_one();
    }

    /// Waits until all acknowledgements are committed. Returns `false` if one [is rejected](Attempt::is_rejected).
    pub async fn flush(&mut self) -> bool {
        self.wait_until(|state| state.acks.is_empty() && !state.is_committing).await
    }

    /// Waits until the condition holds. Returns `false` if an acknowledgement is rejected.
    async fn wait_until(&self, condition: fn(&QueueState) -> bool) -> bool {
        loop {
            {
                let state = self.queue.state();
                if state.is_rejected || condition(&state) {
                    return !state.is_rejected;
                }
            }
            self.queue.wake_processor.notified().await;
        }
    }
}
