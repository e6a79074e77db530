//! The stored state of a consumer group, in two keys. Clients write them. The brokers read them to compute the lag of
//! each group.
//!
//! ```text
//!   \0group\0offset\0GROUP\0    -> ConsumerGroupState
//!   \0group\0backlog\0GROUP\0   -> InitialBacklogCount
//!
//!   the log   ───────┬──────────────────────────┬──────────────────────────┬──
//!                 position                    since                       end
//!                    │ earlier records:         │ later records:           │
//!                    │ a client counts them     │ the brokers count them   │
//! ```
//!
//! `since` is the end offset of the log when the group was created or its offset was last reset.

use std::num::NonZeroU32;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{DecodeError, Namespace, StoredValue, kinds};
use crate::{HashPartition, KeyValue, Offset, RecordFilter, RemovalId, Revision};

/// The prefix of the producer names under which groups append their output records.
pub const GROUP_PRODUCER_PREFIX: &str = "consumer/";
/// Name of the record header that names a consumer group that produced this record, or a record from which it was
/// derived. A named group that has no topic skips the record, so it never consumes its own output.
pub const GROUP_HEADER: &[u8] = b"sequor-group";

/// The state of a consumer group, including its committed offset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerGroupState {
    /// The name of the group.
    pub name: String,
    /// The committed offset: the first record that the group has not processed. It is a topic offset if the filter
    /// names a topic.
    pub position: Offset,
    /// Selects the records that the group processes. It skips all others.
    pub filter: RecordFilter,
    /// A group of several topics skips the records of the removals up to this one. The field of that name in `filter`
    /// is unused, so that groups with the same selection have equal filters.
    pub last_skipped_removal: RemovalId,
    /// Whether the offset was set explicitly and not reached by consuming. The brokers then restart their lag count.
    pub is_reset: bool,
    /// Whether the next member starts at the first remaining record, even if the offset is trimmed by then.
    pub starts_at_first: bool,
    /// Number of records that the group has processed or dead-lettered since its offset was last set.
    pub processed: ProcessedRecordCounts,
    /// Number of partitions, if the group is partitioned. Each partition is then a separate group named `GROUP/0`,
    /// `GROUP/1` and so on, and the offset of this group is unused.
    pub partitions: Option<NonZeroU32>,
    /// Number of failed attempts to process the record at the committed offset.
    pub failures: u32,
    /// Number of records that were dead-lettered since the last successfully processed record.
    pub consecutive_dead_letters: u32,
    /// The error of the member that last failed, if the group has processed no record since.
    pub last_error: Option<String>,
    /// When this state was written, in milliseconds since the Unix epoch.
    pub updated_ms: i64,
}

/// How many records a consumer group has processed since its offset was last set, counted separately for the backlog at
/// that time and for newer records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessedRecordCounts {
    /// Number of processed records that were already in the log when the offset was set.
    pub earlier: u64,
    /// Number of processed records that were appended after the offset was set.
    pub later: u64,
}

/// A client's count of the records that were already in the log when a group's offset was set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialBacklogCount {
    /// The revision that set the group's offset.
    pub reset_revision: Revision,
    /// Number of backlog records that match the group's filter, including those that it has processed.
    pub records: u64,
    /// A lower bound for the offset of the first backlog record that the group has not processed.
    pub first_unprocessed: Offset,
}

impl StoredValue for InitialBacklogCount {
    const FORMAT: u8 = 1;
}

impl StoredValue for ConsumerGroupState {
    const FORMAT: u8 = 1;

    fn decode(item: &KeyValue) -> Result<Self, DecodeError> {
        let group = Self::from_bytes(item.value.as_deref().unwrap_or_default());
        let group = group.map_err(|kind| DecodeError { key: item.key.clone(), kind })?;
        // The brokers do not count an offset that can expire.
        let fits = kinds::GROUP_OFFSET.parse(&item.key) == Some((group.name.as_str(), &[][..]))
            && item.lease.is_none();
        if fits { Ok(group) } else { Err(DecodeError::malformed(&item.key)) }
    }
}

impl ConsumerGroupState {
    /// Returns the key under which the group is stored.
    #[must_use]
    pub fn storage_key(&self) -> Bytes {
        kinds::GROUP_OFFSET.key(&self.name)
    }

    /// Returns the name of the parent group if this is a partition, and otherwise the group's own name.
    #[must_use]
    pub fn parent_or_own_name(&self) -> &str {
        let of_partition =
            |partition: HashPartition| self.name.strip_suffix(&format!("/{}", partition.number));
        self.filter.partition.and_then(of_partition).unwrap_or(&self.name)
    }

    /// Returns the value of the `sequor-group` header in the records that the group skips. A group that names a topic
    /// or a prefix skips none.
    #[must_use]
    pub fn skipped_provenance(&self) -> Option<&[u8]> {
        self.filter.selects_all_topics().then(|| self.parent_or_own_name().as_bytes())
    }

    /// Returns the filter for a tail that reads the group's records, and skips the removals up to `removal`.
    #[must_use]
    pub fn tail_filter(&self, removal: RemovalId) -> RecordFilter {
        self.filter.clone().skipping_removals_up_to(removal.max(self.last_skipped_removal))
    }

    /// Returns whether the group reads a whole topic, so that a difference of offsets is a number of its records.
    #[must_use]
    pub fn reads_every_offset(&self) -> bool {
        self.filter.topic.is_some() && self.filter.matches_all()
    }

    /// Returns the producer name under which the group appends its output records.
    #[must_use]
    pub fn output_producer_name(&self) -> String {
        format!("{GROUP_PRODUCER_PREFIX}{}", self.name)
    }

    /// Returns the name of the lock that the active member holds.
    #[must_use]
    pub fn lock_name(&self) -> String {
        Namespace::GROUP.lock_name(&self.name)
    }
}
