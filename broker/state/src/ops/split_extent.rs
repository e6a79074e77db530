//! `SplitExtent` splits the oldest extent of a topic. No client sends it.
//!
//! Retention removes whole extents, and an extent is sized for the limits under which it was written. After a limit
//! was lowered, an extent can therefore keep its first batches for much too long. The state machine does not know the
//! individual batches, so the leader reads them from the log, and splits off those that exceed the limit.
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
}

/// A batch of the extent that is split, or a run of staged batches, which a split cannot divide.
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

impl SplitExtent {
    /// Splits off the batches that exceed a limit of `topic` at this log time, but at least one. `batches` are those of
    /// its oldest extent that have readable records.
    ///
    /// # Panics
    ///
    /// Panics if the topic or `batches` is empty.
    #[must_use]
    pub fn new(topic_name: String, topic: &Topic, batches: &[ExtentBatch], log_time_ms: u64) -> Self {
        let extent = topic.oldest_extent().expect("the topic has records");
        let time_ms = |batch: &ExtentBatch| {
            let since_first_ms = batch.written_at_ms.saturating_sub(batches[0].written_at_ms);
            let until_last_ms = extent.last_written_at_ms.saturating_sub(batch.written_at_ms);
            let from_last_ms = extent.last_log_time_ms.saturating_sub(until_last_ms);
            extent
                .first_log_time_ms
                .saturating_add(since_first_ms)
                .clamp(from_last_ms, extent.last_log_time_ms)
        };

        let size = |batches: &[ExtentBatch]| batches.iter().map(|batch| batch.stored_bytes).sum::<u32>();
        let mut newer_bytes = topic.stored_bytes() - extent.stored_bytes() + u64::from(size(batches));
        let excess = batches.iter().take_while(|batch| {
            newer_bytes -= u64::from(batch.stored_bytes);
            topic.retention().size_limit_bytes().is_some_and(|limit| newer_bytes >= limit)
                || topic
                    .retention()
                    .age_limit_ms()
                    .is_some_and(|age_ms| time_ms(batch).saturating_add(age_ms) <= log_time_ms)
        });
        let (older, newer) = batches.split_at(excess.count().min(batches.len() - 1).max(1));

        let part = |batches: &[ExtentBatch]| {
            let first = batches.first()?;
            let last = batches.last()?;
            Some(Extent {
                first_topic_offset: first.topic_offset,
                end_topic_offset: last.topic_offset.plus(last.record_count.into()),
                first_log_offset: first.log_offset.max(extent.first_log_offset),
                end_log_offset: last.log_offset.plus(last.record_count.into()),
                first_entry_index: batches.iter().map(|batch| batch.first_entry_index).min()?,
                first_log_time_ms: time_ms(first),
                last_log_time_ms: batches.iter().map(time_ms).max()?,
                last_written_at_ms: last.written_at_ms,
                max_timestamp: extent.max_timestamp,
                chain: BatchChain::from_batches(last.chain_end_location, size(batches), batches.len()),
            })
        };
        Self { topic_name, new_extents: [older, newer].into_iter().filter_map(part).collect() }
    }

    /// Returns whether the parts are valid, and have exactly the readable records of the oldest extent of `topic`.
    fn covers_oldest_extent(&self, topic: &Topic) -> Option<bool> {
        let oldest = topic.oldest_extent()?;
        let first = self.new_extents.first()?;
        let is_valid = |part: &Extent| {
            part.first_topic_offset < part.end_topic_offset
                && part.stored_bytes() <= oldest.stored_bytes()
                && [part.first_log_time_ms, part.last_log_time_ms, oldest.last_log_time_ms].is_sorted()
        };
        Some(
            (first.first_topic_offset..first.end_topic_offset).contains(&topic.first_offset())
                && self.new_extents.last()?.end_topic_offset == oldest.end_topic_offset
                && self
                    .new_extents
                    .windows(2)
                    .all(|pair| pair[0].end_topic_offset == pair[1].first_topic_offset)
                && self.new_extents.iter().all(is_valid),
        )
    }
}

impl WriteOp for SplitExtent {
    type Assignment = ();

    const OPCODE: u16 = 0x4008;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        state.topics.get(&self.topic_name).and_then(|topic| self.covers_oldest_extent(topic)) == Some(true)
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.topics.update(&self.topic_name, |topic| topic.replace_oldest_extent(&self.new_extents));
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }
}
