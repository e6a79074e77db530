//! The pins of one state: the first log entries that its window, key history, values, topics and open transactions
//! need.
//!
//! Finding the oldest value takes a scan of all keys, so the thread that writes a checkpoint computes these pins.

use std::{collections::BTreeMap, ops::Range};

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{LogPinHolder, RemovalId, Revision};
use sequor_state::{staging::table::RunId, state_machine::StateMachine};
use sequor_wal::Index;

use super::sparse_index::LogIndexes;

/// Upper estimate of the bytes that a relocation writes for a value or extent, apart from its content and name.
const RELOCATION_OVERHEAD_BYTES: u64 = 16;
/// The live bytes are grouped by this many leading bits of their distance from the first needed entry.
const DISTANCE_BITS: u32 = 10;
/// A holder is reported if it has at least this percentage of the live bytes.
const MAJOR_HOLDER_PERCENT: u64 = 10;

/// The pins that a broker can compute without a scan of the keys. A pin that needs nothing is at the next entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReaderPins {
    /// The first entry of the window, or an older batch that a commit in the window has placed.
    pub(super) window_index: Index,
    /// The first entry that watchers need.
    pub(super) first_change_index: Index,
}

impl ReaderPins {
    pub(super) fn from_state(state: &StateMachine, indexes: &LogIndexes, applied_index: Index) -> Self {
        Self {
            window_index: indexes
                .first_record_index(state)
                .unwrap_or(Index::MAX)
                .min(state.window_start().index),
            first_change_index: indexes
                .changes
                .first_needed_entry_index(state.kv(), &indexes.revision_index)
                .unwrap_or(applied_index + 1),
        }
    }

    pub(super) fn first_index(self) -> Index {
        self.window_index.min(self.first_change_index)
    }
}

/// What one holder needs from the entries before the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HolderPin {
    holder: LogPinHolder,
    first_index: Index,
    live_bytes: u64,
}

impl HolderPin {
    /// Summarises the items that are stored before `end_index`. Each item is the index of an entry, and a size.
    fn from_items(holder: LogPinHolder, items: impl Iterator<Item = (Index, u64)>, end_index: Index) -> Self {
        let mut pin = Self { holder, first_index: end_index, live_bytes: 0 };
        for (index, bytes) in items.filter(|(index, _)| *index < end_index) {
            pin.first_index = pin.first_index.min(index);
            pin.live_bytes += bytes;
        }
        pin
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
    pub(super) reader_pins: ReaderPins,
    holder_pins: [HolderPin; 4],
    /// A histogram of the *live bytes*: what a relocation would have to copy. A key is the first entry of a bucket.
    /// The first buckets are single entries, and later ones get wider.
    pub(super) live_bytes_by_index: BTreeMap<Index, u64>,
    /// The live bytes of the values and the history of keys.
    pub(super) live_key_bytes: u64,
    pub(super) last_removal: RemovalId,
}

impl StatePins {
    /// Computes the pins of the state after the entry `applied_index`. Scans every key and every topic.
    pub(super) fn from_state(state: &StateMachine, indexes: &LogIndexes, applied_index: Index) -> Self {
        let reader_pins = ReaderPins::from_state(state, indexes, applied_index);
        let (values, old_values) = state.kv().value_locations();
        let values = values.map(|location| (location.entry_index, u64::from(location.value_bytes)));
        let history = old_values
            .map(|location| (location.entry_index, u64::from(location.value_bytes)))
            .chain([(reader_pins.first_change_index, 0)])
            .chain(indexes.changes.live_change_bytes_by_entry(state.kv(), &indexes.revision_index));
        let mut pins = Self {
            applied_index,
            oldest_revision: state.kv().oldest_revision(),
            reader_pins,
            holder_pins: [
                HolderPin::from_items(LogPinHolder::KeyHistory, history, reader_pins.window_index),
                HolderPin::from_items(LogPinHolder::Values, values, reader_pins.window_index),
                HolderPin::from_items(
                    LogPinHolder::Topics,
                    live_extent_sizes(state),
                    reader_pins.window_index,
                ),
                HolderPin::from_items(
                    LogPinHolder::Transactions,
                    staged_run_sizes(state),
                    reader_pins.window_index,
                ),
            ],
            live_bytes_by_index: BTreeMap::new(),
            live_key_bytes: 0,
            last_removal: state.topics().removals().upper_bound().id,
        };

        let first_needed = pins.first_needed_index();
        let changes = indexes.changes.live_change_bytes_by_entry(state.kv(), &indexes.revision_index);
        let keys = changes.chain(live_value_sizes(state)).inspect(|(_, bytes)| pins.live_key_bytes += bytes);
        let sizes = keys.chain(live_extent_sizes(state)).chain(staged_run_sizes(state));
        for (index, bytes) in sizes.chain([(reader_pins.first_change_index, 0)]) {
            let distance = index.saturating_sub(first_needed);
            let ignored_bits = (Index::BITS - distance.leading_zeros()).saturating_sub(DISTANCE_BITS);
            *pins
                .live_bytes_by_index
                .entry(first_needed + (distance >> ignored_bits << ignored_bits))
                .or_default() += bytes;
        }
        pins
    }

    /// Returns the live bytes of the items that start in these entries.
    pub(super) fn live_bytes_in(&self, entries: Range<Index>) -> u64 {
        self.live_bytes_by_index.range(entries).map(|(_, bytes)| bytes).sum()
    }

    /// Returns whether anything but the window may need an entry before `index`.
    pub(super) fn has_live_data_before(&self, index: Index) -> bool {
        self.first_needed_index() < self.reader_pins.window_index
            || self.live_bytes_by_index.range(..index).next().is_some()
    }

    /// Returns the first log index that must be retained for this state, or to restart from it.
    #[must_use]
    pub fn first_needed_index(&self) -> Index {
        self.holder_pins.iter().map(|pin| pin.first_index).fold(self.applied_index + 1, Index::min)
    }

    /// Returns who keeps entries before the window, and the first entry of each. Omits a holder with a small share
    /// of the live bytes, because releasing it would free nothing, and it is relocated together with the others.
    pub(super) fn largest_pin_holders(&self) -> impl Iterator<Item = (LogPinHolder, Index)> {
        let total_bytes: u64 = self.holder_pins.iter().map(|pin| pin.live_bytes).sum();
        let is_major = move |pin: &&HolderPin| {
            pin.first_index < self.reader_pins.window_index
                && 100 * pin.live_bytes >= MAJOR_HOLDER_PERCENT * total_bytes
        };
        self.holder_pins.iter().filter(is_major).map(|pin| (pin.holder, pin.first_index))
    }
}

/// Iterates over the entry and the relocated size of each readable value that is not part of a readable change.
fn live_value_sizes(state: &StateMachine) -> impl Iterator<Item = (Index, u64)> {
    state.kv().scan_at_oldest_revision(Default::default()).filter_map(|(key, version)| {
        let location = version?.value_location()?;
        Some((
            location.entry_index,
            u64::from(location.value_bytes) + key.len() as u64 + RELOCATION_OVERHEAD_BYTES,
        ))
    })
}

/// Iterates over the first entry and the relocated size of each extent with readable records.
fn live_extent_sizes(state: &StateMachine) -> impl Iterator<Item = (Index, u64)> {
    let topics = state.topics().iter_from("");
    topics.flat_map(|(name, topic)| {
        let overhead = name.len() as u64 + RELOCATION_OVERHEAD_BYTES;
        let first = topic.first_offset();
        inject_bug!(TopicsNotRetained, let first = topic.end_offset());
        topic
            .extents_from(first)
            .map(move |extent| (extent.first_entry_index, extent.stored_bytes() + overhead))
    })
}

/// Iterates over the first entry and the relocated size of each run of an open transaction.
pub(super) fn staged_run_sizes(state: &StateMachine) -> impl Iterator<Item = (Index, u64)> {
    let count = usize::MAX;
    inject_bug!(StagedBatchesNotRetained, let count = 0);
    let runs = state.staging().runs_from(RunId::default()).take(count);
    runs.map(|(_, run)| (run.first_entry_index, run.stored_bytes() + RELOCATION_OVERHEAD_BYTES))
}
