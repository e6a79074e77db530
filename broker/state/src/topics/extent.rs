//! An extent: consecutive batches of a topic that are read, relocated and expired together.

use sequor_protocol::{BatchLocation, Offset};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use crate::{append::batch_chain::BatchChain, state_hash::StateHash};

/// Consecutive batches of a topic. Its first records may be trimmed: see
/// [`Topic::first_offset`](super::topic::Topic::first_offset).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The topic offset of the first record.
    pub first_topic_offset: Offset,
    /// The topic offset after the last record.
    pub end_topic_offset: Offset,
    /// A lower bound for the log offset of the first record that is not trimmed.
    pub first_log_offset: Offset,
    /// The log offset after the last record.
    pub end_log_offset: Offset,
    /// A lower bound for the entries that hold the records that are not trimmed. The log is retained from there.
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
