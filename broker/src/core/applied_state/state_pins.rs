//! The pins of one state: the first log entries that its records, key history, values and topics need.
//!
//! Finding the oldest value takes a scan of all keys, so the thread that writes a checkpoint computes these pins.

use std::collections::BTreeMap;

use sequor_protocol::{LogPinHolder, Revision};
use sequor_state::state_machine::StateMachine;
use sequor_wal::{Index, injected_bugs::is_injected};

use super::sparse_index::LogIndexes;

/// Upper estimate of the bytes that a relocation writes for a value or extent, apart from its content and name.
const RELOCATION_OVERHEAD_BYTES: u64 = 16;
/// The live bytes are grouped by this many leading bits of their distance from the first needed entry.
const DISTANCE_BITS: u32 = 7;

/// The pins that a broker can compute without a scan of the keys. A pin that needs nothing is at the next entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReaderPins {
    /// The first entry that readers of the log need.
    pub(super) records: Index,
    /// The first entry that watchers need.
    pub(super) changes: Index,
}

impl ReaderPins {
    pub(super) fn of(state: &StateMachine, indexes: &LogIndexes, applied_index: Index) -> Self {
        Self {
            records: indexes.first_record_index(state).unwrap_or(applied_index + 1),
            changes: indexes.changes.first_index(state.kv(), &indexes.revisions).unwrap_or(applied_index + 1),
        }
    }

    pub(super) fn first_index(self) -> Index {
        self.records.min(self.changes)
    }
}

/// The earliest log entries that a state depends on.
///
/// Invariant: [`StatePins::first_needed_index`] never decreases from a state to a later one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatePins {
    /// The index of the last entry that the state includes.
    pub(super) applied_index: Index,
    /// Watchers can read the changes after this revision from the log.
    pub(super) oldest_revision: Revision,
    pub(super) readers: ReaderPins,
    values: Index,
    old_values: Index,
    topics: Index,
    /// A histogram of the *live bytes* before the first readable record: what a relocation would have to copy. A key is
    /// the first entry of a bucket. The first buckets are single entries, and later ones get wider.
    pub(super) live_bytes: BTreeMap<Index, u64>,
}

impl StatePins {
    /// Computes the pins of the state after the entry `applied_index`. Scans every key and every topic.
    pub(super) fn of(state: &StateMachine, indexes: &LogIndexes, applied_index: Index) -> Self {
        let next = applied_index + 1;
        let (values, old_values) = state.kv().value_locations();
        let mut pins = Self {
            applied_index,
            oldest_revision: state.kv().oldest(),
            readers: ReaderPins::of(state, indexes, applied_index),
            values: values.map(|location| location.index).fold(next, Index::min),
            old_values: old_values.map(|location| location.index).fold(next, Index::min),
            topics: extent_sizes(state).map(|(index, _)| index).fold(next, Index::min),
            live_bytes: BTreeMap::new(),
        };
        let trimmed = pins.first_needed_index()..pins.readers.records;
        if !trimmed.is_empty() {
            let changes = indexes.changes.sizes(state.kv(), &indexes.revisions);
            let sizes = changes.chain(value_sizes(state)).chain(extent_sizes(state));
            for (index, bytes) in sizes.filter(|(index, _)| trimmed.contains(index)) {
                let distance = index - trimmed.start;
                let ignored_bits = (Index::BITS - distance.leading_zeros()).saturating_sub(DISTANCE_BITS);
                *pins
                    .live_bytes
                    .entry(trimmed.start + (distance >> ignored_bits << ignored_bits))
                    .or_default() += bytes;
            }
        }
        pins
    }

    /// Returns the first log index that must be retained for this state, or to restart from it.
    #[must_use]
    pub fn first_needed_index(&self) -> Index {
        self.by_holder().into_iter().map(|(_, index)| index).fold(self.applied_index + 1, Index::min)
    }

    /// Returns the first entry that each part of the state needs.
    pub(super) fn by_holder(&self) -> [(LogPinHolder, Index); 4] {
        [
            (LogPinHolder::Records, self.readers.records),
            (LogPinHolder::KeyHistory, self.readers.changes.min(self.old_values)),
            (LogPinHolder::Values, self.values),
            (LogPinHolder::Topics, self.topics),
        ]
    }
}

/// Iterates over the entry and the relocated size of each readable value that is not part of a readable change.
fn value_sizes(state: &StateMachine) -> impl Iterator<Item = (Index, u64)> {
    state.kv().iter_oldest_from(Default::default()).filter_map(|(key, version)| {
        let location = version?.location()?;
        Some((location.index, u64::from(location.bytes) + key.len() as u64 + RELOCATION_OVERHEAD_BYTES))
    })
}

/// Iterates over the first entry and the relocated size of each extent with readable records.
fn extent_sizes(state: &StateMachine) -> impl Iterator<Item = (Index, u64)> {
    let topics = state.topics().iter_from("").filter(|_| !is_injected("topics-not-retained"));
    topics.flat_map(|(name, topic)| {
        let overhead = name.len() as u64 + RELOCATION_OVERHEAD_BYTES;
        topic.extents_from(topic.first()).map(move |extent| (extent.first_index, extent.bytes() + overhead))
    })
}
