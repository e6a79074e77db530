//! The one place that decides which part of its log a broker keeps. Whatever needs old entries declares a *pin* here:
//! the first entry that it needs. The broker deletes the segments before the lowest pin, and reports the same pins.
//!
//! | holder | pin | released by |
//! |---|---|---|
//! | records | the first readable record, or an older batch that a later commit has placed | a trim |
//! | key history | the oldest change or old value that clients can read | a compaction or a relocation |
//! | values | the oldest current value of a key | a write to the key, or a relocation |
//! | topics | the oldest record that a topic keeps | a trim of the topic, or a relocation |
//! | transactions | the oldest staged batch of an open transaction | its commit or abort, or a relocation |
//! | checkpoints | the lowest of these pins in the *older* of two checkpoints | newer checkpoints |
//! | a snapshot or backup | the next entry that it copies | its progress, lease or size limit (`transfer_holds.rs`) |
//!
//! The first five are pins of the state (`state_pins.rs`). A later state never needs an earlier entry, so the pin of
//! the checkpoints covers them.
//!
//! ```text
//!   trim ──► checkpoint ──► relocation, if live data pins the trimmed part ──► two checkpoints ──► deletion
//! ```
//!
//! Only trims and relocations are replicated (`retention.rs`). Each broker writes checkpoints and deletes segments on
//! its own. The next step always follows from the pins, so it survives a restart and a leader change.

use std::collections::VecDeque;

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{LogPin, LogPinHolder, Offset};
use sequor_state::staging::table::{Run, RunId};
use sequor_wal::{Index, Log};

use super::{
    erasure::HOUR_MS,
    indexed_state_machine::AppliedView,
    retention::size_retention_start_index,
    state_pins::{ReaderPins, StatePins},
    transfer_holds::{TransferHolds, TransferId},
};
use crate::core::RetentionPolicy;

/// Number of checkpoints that are kept usable for startup.
pub const CHECKPOINTS_KEPT: usize = 2;
/// While the disk has space, expired records of topics cause at most one checkpoint in this many milliseconds.
const EXPIRY_DELAY_MS: u64 = 60_000;
/// Staged batches are relocated when the log after them exceeds one segment plus this many times their size.
const STAGED_SPAN_FACTOR: u64 = 3;
/// The log after them must also exceed this fraction of the log, which therefore has at most about this many copies.
const STAGED_SPAN_DIVISOR: u64 = 8;

/// The pins on one broker's log.
#[derive(Debug)]
pub(in crate::core) struct LogPins {
    policy: RetentionPolicy,
    /// The pins of the latest durable checkpoints, oldest first.
    checkpoint_pins: VecDeque<StatePins>,
    /// The log time at which the newest checkpoint was recorded, in milliseconds.
    last_checkpoint_time_ms: u64,
    pub(in crate::core) holds: TransferHolds,
}

impl LogPins {
    /// Starts with the checkpoint that the broker has loaded.
    pub(in crate::core) fn new(policy: RetentionPolicy, checkpoint: StatePins, log_time_ms: u64) -> Self {
        Self {
            policy,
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

    /// Returns who keeps how many bytes of segments.
    pub(super) fn pins_by_holder(&self, applied: AppliedView<'_>) -> Vec<LogPin> {
        let log = applied.log();
        let trimmed = deletable_bytes_before(log, applied.state.reader_pins().first_record_index);
        let pin = |holder, index, end: u64| LogPin {
            holder,
            bytes: end.saturating_sub(deletable_bytes_before(log, index)),
        };

        let mut pins =
            vec![LogPin { holder: LogPinHolder::Records, bytes: log.total_segment_bytes() - trimmed }];
        let mut needed_by_state = trimmed;
        if let Some(newest) = self.newest_checkpoint() {
            if newest.first_needed_index() < newest.reader_pins.first_record_index {
                needed_by_state =
                    needed_by_state.min(deletable_bytes_before(log, newest.first_needed_index()));
            }
            pins.extend(newest.largest_pin_holders().map(|(holder, index)| pin(holder, index, trimmed)));
        }

        pins.push(pin(LogPinHolder::Checkpoints, self.lowest_checkpoint_pin(), needed_by_state));
        pins.extend(self.holds.first_pinned_indexes(log, self.lowest_checkpoint_pin()).map(
            |(transfer, index)| match transfer {
                TransferId::Snapshot(broker) => pin(LogPinHolder::Snapshot(broker), index, trimmed),
                TransferId::Backup(_) => pin(LogPinHolder::Backup, index, trimmed),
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
        let reclaimable = self.reclaimable_end_index(readers, applied);
        has_moved(self.lowest_checkpoint_pin(), newest.first_needed_index())
            || has_moved(newest.reader_pins.first_index(), readers.first_index())
            || has_moved(self.reclaimable_end_index(newest.reader_pins, applied), reclaimable)
            || self.is_checkpoint_outdated(newest, applied)
                && has_moved(newest.first_needed_index(), reclaimable)
    }

    /// Returns whether the state may need less than the checkpoint `newest`. Only another checkpoint shows that old
    /// values were replaced, or which segments the expired records of a topic were in.
    fn is_checkpoint_outdated(&self, newest: &StatePins, applied: AppliedView<'_>) -> bool {
        let state = applied.machine();
        let age_ms = state.log_time_ms().saturating_sub(self.last_checkpoint_time_ms);
        let is_full = applied.replica.local_or_quorum_shortage().is_some();
        newest.applied_index < state.last_reclaim_index()
            || newest.applied_index < state.last_record_expiry_index()
                && (is_full || age_ms >= EXPIRY_DELAY_MS)
            || newest.oldest_revision < state.kv().oldest_revision() && is_full
            || age_ms >= HOUR_MS
    }

    /// Returns the index before which the leader should relocate all live data, if that is worthwhile.
    ///
    /// A relocation must free more than twice what it writes, which bounds both the write amplification and the trimmed
    /// segments that stay. On a full disk, 1.25 times is enough.
    pub(super) fn relocation_end_index(&self, applied: AppliedView<'_>) -> Option<Index> {
        let log = applied.log();
        let newest = self.newest_checkpoint()?;
        let cost_percent = if applied.replica.local_or_quorum_shortage().is_some() { 125 } else { 200 };
        let first_needed = newest.first_needed_index();
        let end = self.reclaimable_end_index(newest.reader_pins, applied);
        let mut live = newest.live_bytes_by_index.iter().peekable();
        let mut gain = 0;
        let mut best_gain = 0;
        let mut best = None;
        let segments = log.closed_segment_ends_and_sizes().take_while(|(boundary, _)| *boundary <= end);

        for (boundary, file_bytes) in segments.filter(|(boundary, _)| *boundary > first_needed) {
            gain += i128::from(file_bytes);
            while let Some((_, bytes)) = live.next_if(|(index, _)| **index < boundary) {
                gain -= i128::from(*bytes) * cost_percent / 100;
            }
            if gain > best_gain {
                best_gain = gain;
                best = Some(boundary);
            }
        }

        // The segments of the followers start at other entries, so they may gain from the rest of the last one.
        best.map(|boundary| {
            if deletable_bytes_before(log, boundary) == deletable_bytes_before(log, end) {
                end
            } else {
                boundary
            }
        })
    }

    /// Returns whether live data keeps the trimmed entries before `end_index`, and is too large to be relocated.
    pub(super) fn is_reclaim_blocked(&self, applied: AppliedView<'_>, end_index: Index) -> bool {
        let is_pinned = |newest: &StatePins| {
            (newest.first_needed_index() + 1..=newest.reader_pins.first_record_index).contains(&end_index)
                && newest.applied_index >= applied.machine().last_reclaim_index()
        };
        self.newest_checkpoint().is_some_and(is_pinned)
            && self.relocation_end_index(applied).is_none_or(|target| target < end_index)
    }

    fn lowest_checkpoint_pin(&self) -> Index {
        self.oldest_checkpoint().map_or(0, StatePins::first_needed_index)
    }

    /// Returns the index before which the log could be deleted after a relocation.
    ///
    /// Key history expires by itself. It is relocated only if it keeps trimmed records, or if the log is too large.
    fn reclaimable_end_index(&self, readers: ReaderPins, applied: AppliedView<'_>) -> Index {
        let first_index = applied.log().first_index();
        let relocates_history = || {
            applied.machine().first_offset() > Offset(0)
                && applied.state.record_times().last_record_change_index() >= first_index
                || applied.replica.local_or_quorum_shortage().is_some()
                || self.policy.keep_bytes.and_then(|bytes| size_retention_start_index(applied, bytes))
                    > Some(first_index)
        };

        if readers.first_change_index < readers.first_record_index && !relocates_history() {
            readers.first_change_index
        } else {
            readers.first_record_index
        }
    }
}

/// Returns the index before which the leader should relocate the batches of open transactions, if they are too old.
///
/// After its commit, a transaction keeps the log from its first batch for a whole retention window. So this does not
/// wait for a trim. It bounds that excess, and rewrites at most a third of the log's bytes.
pub(super) fn staged_relocation_end_index(applied: AppliedView<'_>) -> Option<Index> {
    inject_bug!(StagedBatchesNotRetained, return None);
    let log = applied.log();
    let runs = || applied.machine().staging().runs_from(RunId::default()).map(|(_, run)| run);
    let oldest = runs().map(|run| run.first_entry_index).min()?;
    let staged_bytes: u64 = runs().map(Run::stored_bytes).sum();
    let span_bytes = log.estimate_bytes_between(oldest, log.durable_index())?;
    let log_bytes: u64 = log.segment_size_lower_bounds().map(|(_, bytes)| bytes).sum();
    let is_due = span_bytes > log.settings().segment_bytes + STAGED_SPAN_FACTOR * staged_bytes
        && span_bytes > log_bytes / STAGED_SPAN_DIVISOR
        && applied.replica.local_or_quorum_shortage().is_none();
    log.segment_first_indexes().next_back().filter(|active| is_due && oldest < *active)
}

/// Returns the size of the segments that could be deleted if no entry before `index` were needed.
fn deletable_bytes_before(log: &Log, index: Index) -> u64 {
    log.closed_segment_ends_and_sizes()
        .take_while(|(boundary, _)| *boundary <= index)
        .map(|(_, bytes)| bytes)
        .sum()
}
