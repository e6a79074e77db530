//! `SplitExtent` splits the oldest extent of a topic. No client sends it.
//!
//! Retention removes whole extents, and an extent is sized for the limits under which it was written. After a limit
//! was lowered, an extent can therefore keep its first batches for much too long. The state machine does not know the
//! individual batches, so the leader reads them from the log, and splits off those that exceed the limit.
//! After a trim within an extent, it drops the removed batches in the same way.
//!
//! A stored batch has its wall-clock time, but not its log time. The leader derives that from the log times of both
//! ends of the extent, and takes the later result, so that a step of the wall clock does not shorten the retention.

use sequor_protocol::{BatchLocation, Offset, Rejection, Response};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::{
    append::batch_chain::BatchChain,
    state_machine::StateMachine,
    topics::{extent::Extent, topic::Topic},
};

/// Replaces the oldest extent of a topic by smaller ones with the same readable records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitExtent {
    /// The name of the topic.
    pub topic_name: String,
    /// The new extents, in order.
    new_extents: Vec<Extent>,
    /// The log offset after the last removed record, if the extent was partly trimmed.
    removed_end: Option<Offset>,
}

/// A batch of the extent that is split, or a run of staged batches.
#[derive(Clone, Copy, Debug)]
pub struct ExtentBatch {
    /// The topic offset of the first record.
    pub topic_offset: Offset,
    /// The log offset of the first record.
    pub log_offset: Offset,
    /// Number of records.
    pub record_count: u32,
    /// The stored size in bytes.
    pub stored_bytes: u32,
    /// When the batch was written, in milliseconds since the Unix epoch.
    pub written_at_ms: u64,
    /// The location from which a chain that ends with this batch is read.
    pub chain_end_location: BatchLocation,
    /// The first entry that holds a part of the records.
    pub first_entry_index: Index,
}

impl Extent {
    /// Returns the part of this extent that has `batches`, or `None` if there are none. `oldest` is the first batch of
    /// the whole extent.
    #[must_use]
    pub fn part(&self, oldest: &ExtentBatch, batches: &[ExtentBatch]) -> Option<Self> {
        let first = batches.first()?;
        let last = batches.last()?;
        Some(Self {
            first_topic_offset: first.topic_offset.max(self.first_topic_offset),
            end_topic_offset: last.topic_offset.plus(last.record_count.into()),
            first_log_offset: first.log_offset.max(self.first_log_offset),
            end_log_offset: last.log_offset.plus(last.record_count.into()),
            first_entry_index: batches.iter().map(|batch| batch.first_entry_index).min()?,
            first_log_time_ms: self.log_time_ms(oldest, first),
            last_log_time_ms: batches.iter().map(|batch| self.log_time_ms(oldest, batch)).max()?,
            last_written_at_ms: last.written_at_ms,
            max_timestamp: self.max_timestamp,
            chain: BatchChain::from_batches(last.chain_end_location, total_bytes(batches), batches.len()),
        })
    }

    fn log_time_ms(&self, oldest: &ExtentBatch, batch: &ExtentBatch) -> u64 {
        let since_first_ms = batch.written_at_ms.saturating_sub(oldest.written_at_ms);
        let until_last_ms = self.last_written_at_ms.saturating_sub(batch.written_at_ms);
        let from_last_ms = self.last_log_time_ms.saturating_sub(until_last_ms);
        self.first_log_time_ms.saturating_add(since_first_ms).clamp(from_last_ms, self.last_log_time_ms)
    }
}

fn total_bytes(batches: &[ExtentBatch]) -> u32 {
    batches.iter().map(|batch| batch.stored_bytes).sum()
}

impl SplitExtent {
    /// Splits off the batches that exceed a limit of `topic` at this log time, but at least one. `batches` are those of
    /// its oldest extent, with one item for each run of staged batches.
    ///
    /// # Panics
    ///
    /// Panics if the topic or `batches` is empty.
    #[must_use]
    pub fn at_limit(topic_name: String, topic: &Topic, batches: &[ExtentBatch], log_time_ms: u64) -> Self {
        let extent = topic.oldest_extent().expect("the topic has records");
        let mut older_bytes = 0;
        let excess = batches.iter().take_while(|batch| {
            older_bytes += u64::from(batch.stored_bytes);
            let time_ms = extent.log_time_ms(&batches[0], batch);
            topic.reaches_size_limit_without(older_bytes)
                || topic
                    .retention()
                    .age_limit_ms()
                    .is_some_and(|age_ms| time_ms.saturating_add(age_ms) <= log_time_ms)
        });
        let (older, newer) = batches.split_at(excess.count().min(batches.len() - 1).max(1));
        let new_extents =
            [older, newer].into_iter().filter_map(|part| extent.part(&batches[0], part)).collect();
        Self { topic_name, new_extents, removed_end: None }
    }

    /// Drops the removed records from the oldest extent of `topic`. `batches` are all batches of that extent.
    ///
    /// # Panics
    ///
    /// Panics unless the extent [is partly trimmed](Topic::has_partly_trimmed_extent).
    #[must_use]
    pub fn at_first_offset(topic_name: String, topic: &Topic, batches: &[ExtentBatch]) -> Self {
        let locate = |offset: u64| {
            let position = batches.partition_point(|batch| batch.topic_offset.0 <= offset) - 1;
            (position, batches[position].log_offset.plus(offset - batches[position].topic_offset.0))
        };
        let first_topic_offset = topic.first_offset();
        let (first_kept, first_log_offset) = locate(first_topic_offset.0);
        let (_, last_removed) = locate(first_topic_offset.0 - 1);
        let kept = topic.oldest_extent().and_then(|extent| extent.part(&batches[0], &batches[first_kept..]));
        let kept = Extent { first_topic_offset, first_log_offset, ..kept.expect("the topic has records") };
        Self { topic_name, new_extents: vec![kept], removed_end: Some(last_removed.plus(1)) }
    }
}

impl WriteOp for SplitExtent {
    type Assignment = ();

    const OPCODE: u16 = 0x4008;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        state.topics.get(&self.topic_name).is_some_and(|topic| topic.is_split_of_extent(&self.new_extents))
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.request_reclaim_if_trimming();
        state.topics.update(&self.topic_name, |topic| {
            topic.split_extent(&self.new_extents);
            if let Some(end) = self.removed_end {
                topic.set_removed_end_log_offset(end);
            }
            topic.enforce_size_limit();
        });
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }
}
