//! Listing consumer groups and their lag.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{ConsumerGroupState, KeyRange, Offset, Rejection, RemovalId, Revision, StreamKind};

/// Requests a page of consumer groups with their lag. The brokers read no records to compute it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListGroupsRequest {
    /// The [keys](ConsumerGroupState::storage_key) of the groups. A partitioned group is represented by its partitions.
    pub keys: KeyRange,
}

impl Rpc for ListGroupsRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        Ok(())
    }
}

/// A page of the consumer groups, in the order of their keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListGroupsResponse {
    /// The groups and their lag.
    pub lags: Vec<GroupLag>,
    /// The first key of the next page, or `None` if this is the last page.
    pub next: Option<Bytes>,
}

/// The lag of a consumer group. If the group reads a topic, all offsets are that topic's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupLag {
    /// The stored state of the consumer group.
    pub group: ConsumerGroupState,
    /// Number of unprocessed records, including trimmed ones.
    pub records: u64,
    /// Whether `records` is exact. Otherwise it is an upper bound that includes all records from `first_unprocessed`
    /// to `since`, even those that do not match the filter.
    pub is_exact: bool,
    /// A lower bound for the offset of the first unprocessed record. The end offset if there is none.
    pub first_unprocessed: Offset,
    /// An exclusive upper bound for the offsets of the unprocessed records.
    pub until: Offset,
    /// The first offset of the log or topic that can be read. It is 0 for a prefix.
    pub first: Offset,
    /// No unprocessed record from this offset on is removed. For a group of one topic, it equals `first`. Other groups
    /// may still have readable records before it.
    pub removed_end: Offset,
    /// The newest removal of records from any topic.
    pub last_removal: RemovalId,
    /// How long the group has had unprocessed records without making progress, in milliseconds of log time.
    pub waiting_ms: u64,
    /// Number of active and standby members. For a partition, this counts the members of its group.
    pub members: u64,
    /// Number of dead letters.
    pub dead_letters: u64,
    /// The revision at which the group was created or its offset was last reset.
    pub reset_revision: Revision,
    /// The end offset at `reset_revision`. The brokers count matching records exactly only from this offset on.
    pub since: Offset,
}

impl GroupLag {
    /// Returns a lower bound for the offsets of the unprocessed records that can still be read.
    #[must_use]
    pub fn first_remaining(&self) -> Offset {
        self.first_unprocessed.max(self.first)
    }

    /// Returns whether unprocessed records may have been trimmed. If it returns false, none were.
    #[must_use]
    pub fn may_have_missed_records(&self) -> bool {
        self.records > 0 && self.first_unprocessed < self.removed_end
    }

    /// Returns an upper bound for the number of unprocessed records that were trimmed. It is exact if the group
    /// [reads every offset](ConsumerGroupState::reads_every_offset).
    #[must_use]
    pub fn missed_records_max(&self) -> u64 {
        self.records.min(self.removed_end.0.saturating_sub(self.first_unprocessed.0))
    }
}
