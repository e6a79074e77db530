//! Counts the staged records that match the filters of consumer groups, so that a commit reads no batch.
//!
//! | filter | its count at the commit |
//! |---|---|
//! | has existed since the first batch | was taken while the batches were staged |
//! | is known to depend on no key and no header of these records | follows from the offsets |
//! | any other | is unknown: a client counts the backlog of its groups again |
//!
//! The partition of a record without a key depends on its offset, which only the commit assigns. So the last case also
//! applies to a partitioned group if some records of a part have keys, and others do not.
//! It also applies beyond [`COUNTS_MAX`].

use std::num::NonZeroU32;

use sequor_protocol::{GROUP_HEADER, MatchedRecordOffsets, Offset, RecordFilter, batch::Batch};
use serde::{Deserialize, Serialize};

use crate::{cpu_cost, state_hash::StateHash};

/// Maximum number of pairs of a part and a filter that one commit counts. The work of a commit would otherwise grow
/// with the product of its topics and the groups.
pub(crate) const COUNTS_MAX: usize = 1 << 14;

/// The records of a part that match one filter. Positions count the part's records from 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MatchCount {
    pub(crate) record_count: u64,
    pub(crate) first_position: u64,
    /// The position after the last matching record.
    pub(crate) end_position: u64,
    /// The names of the groups from whose output some of the records were derived, each with the number of those.
    pub(crate) own_output_by_group: Vec<(Vec<u8>, u64)>,
}

impl MatchCount {
    /// Summarises the matches in one batch. Their offsets become the positions.
    fn of_batch(matched: &MatchedRecordOffsets) -> Self {
        let own_output = matched.own_output_by_group.iter();
        Self {
            record_count: matched.offsets.len() as u64,
            first_position: matched.offsets.first().map_or(0, |first| first.0),
            end_position: matched.offsets.last().map_or(0, |last| last.0 + 1),
            own_output_by_group: own_output.map(|(group, all)| (group.clone(), all.len() as u64)).collect(),
        }
    }

    /// Turns the positions into offsets, given that of the part's first record.
    pub(crate) fn placed_at(self, first: Offset) -> Self {
        Self {
            first_position: first.0 + self.first_position,
            end_position: first.0 + self.end_position,
            ..self
        }
    }

    /// Adds at least one later record.
    pub(crate) fn add(&mut self, later: Self) {
        if self.record_count == 0 {
            self.first_position = later.first_position;
        }
        self.record_count += later.record_count;
        self.end_position = later.end_position;
        for (group, count) in later.own_output_by_group {
            match self.own_output_by_group.binary_search_by(|(known, _)| known.cmp(&group)) {
                Ok(at) => self.own_output_by_group[at].1 += count,
                Err(at) => self.own_output_by_group.insert(at, (group, count)),
            }
        }
    }

    /// Returns how many of the records were derived from the output of this group.
    pub(crate) fn own_output_of(&self, group: &[u8]) -> u64 {
        self.own_output_by_group.iter().find(|(known, _)| known == group).map_or(0, |(_, count)| *count)
    }
}

/// What the lag of consumer groups needs to know about the records of a part.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FilterCounts {
    /// The counts of the filters that have seen every batch, in the order of the filters' hashes.
    by_filter_hash: Vec<(u64, MatchCount)>,
    has_keyed_record: bool,
    has_keyless_record: bool,
    has_provenance_header: bool,
}

/// Returns whether the keys or headers of records decide how many of them a group with this filter has to process.
pub(crate) fn depends_on_records(filter: &RecordFilter) -> bool {
    filter.selects_all_topics() || filter.keys.is_some() || filter.partition.is_some()
}

impl FilterCounts {
    /// Starts counting for the filters with these hashes.
    pub(crate) fn new(filter_hashes: impl Iterator<Item = StateHash>) -> Self {
        let mut by_filter_hash: Vec<_> = filter_hashes.map(|hash| (hash.0, MatchCount::default())).collect();
        by_filter_hash.sort_unstable_by_key(|(hash, _)| *hash);
        Self { by_filter_hash, ..Self::default() }
    }

    /// Returns the counts of records that no filter needed to inspect. They may have any keys and headers.
    pub(crate) fn uninspected() -> Self {
        Self {
            has_keyed_record: true,
            has_keyless_record: true,
            has_provenance_header: true,
            ..Self::default()
        }
    }

    /// Returns the counts after one more batch, which must be uncompressed. `matches` has all current filters that can
    /// match the batch. A filter that is missing there has lost its last group, and its count is dropped.
    pub(crate) fn with_batch<'a>(
        &self,
        batch: &Batch,
        matches: impl Iterator<Item = (StateHash, Option<&'a MatchedRecordOffsets>)>,
    ) -> Self {
        let mut counts = Self { by_filter_hash: Vec::new(), ..*self };
        for (hash, matched) in matches {
            if let Some(mut count) = self.get(hash).cloned() {
                matched.into_iter().for_each(|matched| count.add(MatchCount::of_batch(matched)));
                counts.by_filter_hash.push((hash.0, count));
            }
        }
        counts.by_filter_hash.sort_unstable_by_key(|(hash, _)| *hash);

        cpu_cost::charge_units(u64::from(batch.record_count()) / 8);
        for record in batch.records().into_borrowed().flatten() {
            counts.has_keyed_record |= record.key.is_some();
            counts.has_keyless_record |= record.key.is_none();
            counts.has_provenance_header |= record.headers().any(|(name, _)| name == GROUP_HEADER);
        }
        counts
    }

    fn get(&self, filter_hash: StateHash) -> Option<&MatchCount> {
        let at = self.by_filter_hash.binary_search_by_key(&filter_hash.0, |(hash, _)| *hash).ok()?;
        Some(&self.by_filter_hash[at].1)
    }

    /// Returns the matches of a filter among the part's `record_count` records, if the first of them gets the offset
    /// `first`. The filter must match their producer and topic. Returns `None` if only reading them would tell.
    pub(crate) fn count_at_commit(
        &self,
        filter: &RecordFilter,
        filter_hash: StateHash,
        first: Offset,
        record_count: u64,
    ) -> Option<MatchCount> {
        let partition = filter.partition.filter(|partition| partition.of > NonZeroU32::MIN);
        let depends_on_offsets = partition.is_some() && filter.keys.is_none() && self.has_keyless_record;
        if let Some(count) = self.get(filter_hash).filter(|_| !depends_on_offsets) {
            return Some(count.clone());
        }

        let depends_on_keys = self.has_keyed_record && (partition.is_some() || filter.keys.is_some());
        if depends_on_keys || filter.selects_all_topics() && self.has_provenance_header {
            return None;
        }
        let number = filter.partition.map_or(0, |partition| u64::from(partition.number));
        let step = partition.map_or(1, |partition| u64::from(partition.of.get()));
        let first_position = (number + step - first.0 % step) % step;
        if filter.keys.is_some() || number >= step || first_position >= record_count {
            return Some(MatchCount::default());
        }

        let matching = (record_count - first_position).div_ceil(step);
        Some(MatchCount {
            record_count: matching,
            first_position,
            end_position: first_position + (matching - 1) * step + 1,
            own_output_by_group: Vec::new(),
        })
    }
}
