//! An extent: consecutive batches of a topic that are read, relocated and expired together.

use sequor_protocol::{BatchLocation, Offset};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use crate::{append::batch_chain::BatchChain, state_hash::StateHash};

/// Consecutive batches of a topic. It can start within its first batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The topic offset of the first record.
    pub first_topic_offset: Offset,
    /// The topic offset after the last record.
    pub end_topic_offset: Offset,
    /// The log offset of the first record.
    pub first_log_offset: Offset,
    /// The log offset after the last record.
    pub end_log_offset: Offset,
    /// The first entry that holds one of the records. The log is retained from there.
    pub first_entry_index: Index,
    /// The log time of the first batch, in milliseconds.
    pub first_log_time_ms: u64,
    /// The log time of the last batch, in milliseconds.
    pub last_log_time_ms: u64,
    /// When the last batch was written, in milliseconds since the Unix epoch.
    pub last_written_at_ms: u64,
    /// An upper bound for the timestamps that the producers have given the records.
    pub max_timestamp: i64,
    pub(crate) chain: BatchChain,
}

impl Extent {
    /// Returns the location of the last batch. After a relocation, all batches up to then share one location.
    #[must_use]
    pub fn last_batch_location(&self) -> BatchLocation {
        self.chain.last_location
    }

    /// Returns the stored size of the batches in bytes.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.chain.total_bytes.into()
    }

    /// Returns one extent with the batches of this one and of `next`, whose chain must lead to this one. Returns `None`
    /// if the chain would be too long.
    pub(super) fn merged_with(&self, next: &Self, chain_bytes_max: u32) -> Option<Self> {
        Some(Self {
            first_topic_offset: self.first_topic_offset,
            first_log_offset: self.first_log_offset,
            // Staged batches can be older than those that were appended before their commit.
            first_entry_index: self.first_entry_index.min(next.first_entry_index),
            first_log_time_ms: self.first_log_time_ms,
            last_log_time_ms: self.last_log_time_ms.max(next.last_log_time_ms),
            chain: self.chain.with_chain_appended(next.chain, chain_bytes_max)?,
            max_timestamp: self.max_timestamp.max(next.max_timestamp),
            ..*next
        })
    }

    pub(super) fn state_hash(&self) -> StateHash {
        let [index, part, size] = self.chain.hash_input();
        let offsets =
            [self.first_topic_offset, self.end_topic_offset, self.first_log_offset, self.end_log_offset];
        let [start, end, first_log, end_log] = offsets.map(|offset| offset.0);
        let Self { first_entry_index, first_log_time_ms, last_log_time_ms, last_written_at_ms, .. } = *self;
        StateHash::of_numbers([
            start,
            end,
            first_log,
            end_log,
            first_entry_index,
            first_log_time_ms,
            last_log_time_ms,
            last_written_at_ms,
            self.max_timestamp.cast_unsigned(),
            index,
            part,
            size,
        ])
    }
}
