//! The one place that decides which part of its log a broker keeps. Whatever needs old entries declares a *pin* here:
//! the first entry that it needs. The broker deletes the segments before the lowest pin, and reports the same pins.
//!
//! | holder | pin | released by |
//! |---|---|---|
//! | the window | its first entry, or an older batch that a commit in it has placed | the leader (`reclaim_plan.rs`) |
//! | key history | the oldest change or old value that clients can read | a compaction or a relocation |
//! | values | the oldest current value of a key | a write to the key, or a relocation |
//! | topics | the oldest record that a topic keeps | its retention, a trim, or a relocation |
//! | transactions | the oldest staged batch of an open transaction | its commit or abort, or a relocation |
//! | checkpoints | the lowest of these pins in the *older* of two checkpoints | newer checkpoints |
//! | a snapshot or backup | the next entry that it copies | its progress, lease or size limit (`transfer_holds.rs`) |
//!
//! The first five are pins of the state (`state_pins.rs`). A later state never needs an earlier entry, so the pin of
//! the checkpoints covers them.
//!
//! ```text
//!   checkpoint ──► the window advances ──► relocation of the live data before it ──► two checkpoints ──► deletion
//! ```
//!
//! Only the window and relocations are replicated (`retention.rs`). Each broker writes checkpoints and deletes segments
//! on its own. The next step always follows from the pins, so it survives a restart and a leader change.

use std::collections::VecDeque;

use sequor_protocol::{LogPin, LogPinHolder};
use sequor_wal::{Index, Log};

use super::{
    erasure::HOUR_MS,
    indexed_state_machine::AppliedView,
    retention::are_writes_rejected,
    state_pins::StatePins,
    transfer_holds::{TransferHolds, TransferId},
};
use crate::core::WindowLimits;

/// Number of checkpoints that are kept usable for startup.
pub const CHECKPOINTS_KEPT: usize = 2;
/// While the disk has space, expired records of topics cause at most one checkpoint in this many milliseconds.
const EXPIRY_DELAY_MS: u64 = 60_000;
/// While space is short, the broker looks for garbage this many times as often.
const SHORT_SPACE_SPEEDUP: u64 = 60;

/// The pins on one broker's log.
#[derive(Debug)]
pub(in crate::core) struct LogPins {
    pub(super) window: WindowLimits,
    /// The pins of the latest durable checkpoints, oldest first.
    checkpoint_pins: VecDeque<StatePins>,
    /// The log time at which the newest checkpoint was recorded, in milliseconds.
    last_checkpoint_time_ms: u64,
    pub(in crate::core) holds: TransferHolds,
}

impl LogPins {
    /// Starts with the checkpoint that the broker has loaded.
    pub(in crate::core) fn new(window: WindowLimits, checkpoint: StatePins, log_time_ms: u64) -> Self {
        Self {
            window,
            checkpoint_pins: [checkpoint].into(),
            last_checkpoint_time_ms: log_time_ms,
            holds: TransferHolds::default(),
        }
    }

    /// Records a new durable checkpoint.
    pub(super) fn record_checkpoint(&mut self, checkpoint: StatePins, log_time_ms: u64) {
        debug_assert!(
            self.newest_checkpoint()
                .is_none_or(|before| before.first_needed_index() <= checkpoint.first_needed_index()),
            "a later state needs an earlier entry: {:?}, then {checkpoint:?}",
            self.newest_checkpoint()
        );

        if self.checkpoint_pins.len() == CHECKPOINTS_KEPT {
            self.checkpoint_pins.pop_front();
        }
        self.checkpoint_pins.push_back(checkpoint);
        self.last_checkpoint_time_ms = log_time_ms;
    }

    /// Stops relying on all existing checkpoints.
    pub(super) fn invalidate_checkpoints(&mut self) {
        self.checkpoint_pins.clear();
    }

    /// Returns the newest checkpoint.
    pub(super) fn newest_checkpoint(&self) -> Option<&StatePins> {
        self.checkpoint_pins.back()
    }

    /// Returns the oldest checkpoint that is kept, once there are [`CHECKPOINTS_KEPT`].
    pub(super) fn oldest_checkpoint(&self) -> Option<&StatePins> {
        self.checkpoint_pins.front().filter(|_| self.checkpoint_pins.len() == CHECKPOINTS_KEPT)
    }

    /// Returns whether the log has all entries that the newest checkpoint needs, as a snapshot and a backup require.
    pub(super) fn is_checkpoint_covered_by_log(&self, log: &Log) -> bool {
        self.newest_checkpoint().is_some_and(|newest| newest.first_needed_index() >= log.first_index())
    }

    /// Returns the lowest pin, if a segment before it can be deleted.
    pub(super) fn deletable_end_index(&self, log: &Log) -> Option<Index> {
        let second_segment = log.segment_first_indexes().nth(1)?;
        let needed = Some(self.lowest_checkpoint_pin()).filter(|needed| *needed >= second_segment)?;
        let lowest =
            self.holds.first_pinned_indexes(log, needed).map(|(_, index)| index).fold(needed, Index::min);
        (lowest >= second_segment).then_some(lowest)
    }

    /// Returns the start of the oldest segment that a transfer holds, if there is a transfer.
    pub(super) fn first_held_index(&self, log: &Log) -> Option<Index> {
        let held = self
            .holds
            .first_pinned_indexes(log, self.lowest_checkpoint_pin())
            .map(|(_, index)| index)
            .min()?;
        Some(log.segment_first_indexes().rfind(|first| *first <= held).unwrap_or(0))
    }

    /// Returns who keeps how many bytes of segments.
    pub(super) fn pins_by_holder(&self, applied: AppliedView<'_>) -> Vec<LogPin> {
        let log = applied.log();
        let before_window = deletable_bytes_before(log, applied.state.reader_pins().window_index);
        let pin = |holder, index, end: u64| LogPin {
            holder,
            bytes: end.saturating_sub(deletable_bytes_before(log, index)),
        };

        let mut pins =
            vec![LogPin { holder: LogPinHolder::Window, bytes: log.total_segment_bytes() - before_window }];
        let mut needed_by_state = before_window;
        if let Some(newest) = self.newest_checkpoint() {
            if newest.first_needed_index() < newest.reader_pins.window_index {
                needed_by_state =
                    needed_by_state.min(deletable_bytes_before(log, newest.first_needed_index()));
            }
            pins.extend(
                newest.largest_pin_holders().map(|(holder, index)| pin(holder, index, before_window)),
            );
        }

        pins.push(pin(LogPinHolder::Checkpoints, self.lowest_checkpoint_pin(), needed_by_state));
        pins.extend(self.holds.first_pinned_indexes(log, self.lowest_checkpoint_pin()).map(
            |(transfer, index)| match transfer {
                TransferId::Snapshot(broker) => pin(LogPinHolder::Snapshot(broker), index, before_window),
                TransferId::Backup(_) => pin(LogPinHolder::Backup, index, before_window),
            },
        ));
        pins.retain(|pin| pin.bytes > 0);
        pins
    }

    /// Returns whether a new checkpoint is the next step towards deleting a segment, or is needed for snapshots.
    pub(super) fn wants_checkpoint(&self, applied: AppliedView<'_>) -> bool {
        let log = applied.log();
        let Some(newest) = self.newest_checkpoint().filter(|_| self.is_checkpoint_covered_by_log(log)) else {
            return true;
        };

        let has_moved = |from, to| deletable_bytes_before(log, from) < deletable_bytes_before(log, to);
        let readers = applied.state.reader_pins();
        let limit = self.window.reclaim_limit(applied);
        has_moved(self.lowest_checkpoint_pin(), newest.first_needed_index())
            || has_moved(newest.reader_pins.first_index(), readers.first_index())
            || has_moved(newest.applied_index + 1, limit)
            || self.is_checkpoint_outdated(newest, applied) && has_moved(newest.first_needed_index(), limit)
    }

    /// Returns whether the state may need less than the checkpoint `newest`. Only another checkpoint shows that old
    /// values were replaced, or which segments the expired records of a topic were in.
    fn is_checkpoint_outdated(&self, newest: &StatePins, applied: AppliedView<'_>) -> bool {
        let state = applied.machine();
        let speedup = if applied.replica.is_space_short() { SHORT_SPACE_SPEEDUP } else { 1 };
        let age_ms = state.log_time_ms().saturating_sub(self.last_checkpoint_time_ms);
        let is_full = applied.replica.local_or_quorum_shortage().is_some();
        let has_garbage = newest.last_removal < state.topics().removals().upper_bound().id
            || newest.applied_index < state.last_abort_index()
            || newest.oldest_revision < state.kv().oldest_revision() && are_writes_rejected(applied);
        newest.applied_index < state.last_reclaim_index()
            || has_garbage && (is_full || age_ms >= EXPIRY_DELAY_MS / speedup)
            || age_ms >= HOUR_MS / speedup
    }

    fn lowest_checkpoint_pin(&self) -> Index {
        self.oldest_checkpoint().map_or(0, StatePins::first_needed_index)
    }
}

/// Returns the size of the segments that could be deleted if no entry before `index` were needed.
fn deletable_bytes_before(log: &Log, index: Index) -> u64 {
    log.closed_segment_ends_and_sizes()
        .take_while(|(boundary, _)| *boundary <= index)
        .map(|(_, bytes)| bytes)
        .sum()
}
