//! When the bytes of removed records leave the disk: when a broker rolls its active segment by age, and how long it
//! takes until a segment is deleted. `log_pins.rs` decides which segments stay.
//!
//! ```text
//!   removal ──► roll ── the age of the window ──► relocation of what is kept ── checkpoints ──► deleted
//! ```

use sequor_protocol::TopicErasure;
use sequor_state::topics::topic::Topic;
use sequor_wal::Index;

use super::{indexed_state_machine::AppliedView, log_pins::LogPins, reclaim_plan::reclaim_target};

pub(super) const HOUR_MS: u64 = 3_600_000;
/// Minimum age of a segment that is rolled before it is full. Each roll preallocates a whole segment.
const ROLL_AGE_MS_MIN: u64 = HOUR_MS;
/// An upper estimate for the time until a segment that has left the window is deleted. It leaves room for a
/// large relocation, for throttled checkpoints, and for the hold of a transfer.
const DELETION_DELAY_MS: u64 = 4 * HOUR_MS;

/// Returns the log time at which the active segment is to be rolled, or `None` if it has no removed record.
pub(super) fn segment_roll_deadline_ms(applied: AppliedView<'_>) -> Option<u64> {
    let last_removed = applied.machine().topics().last_removed_record_index();
    let active = applied.log().segment_first_indexes().next_back().filter(|first| *first <= last_removed)?;
    Some(applied.state.times().approximate_log_time_ms(active)?.saturating_add(ROLL_AGE_MS_MIN))
}

/// Estimates when this broker deletes the last segment with a removed record of `topic`.
pub(super) fn estimate_topic_erasure(
    topic: &Topic,
    applied: AppliedView<'_>,
    pins: &LogPins,
    log_time_ms: u64,
) -> TopicErasure {
    let log = applied.log();
    if topic.last_removed_record_index() < log.first_index() {
        return TopicErasure::Done;
    }

    let closed_at_ms =
        match log.segment_first_indexes().find(|first| *first > topic.last_removed_record_index()) {
            Some(end_index) if is_reclaim_blocked(applied, pins, end_index) => return TopicErasure::Blocked,
            Some(end_index) if end_index <= pins.window.reclaim_limit(applied) => {
                return TopicErasure::Within(DELETION_DELAY_MS);
            }
            Some(end_index) => applied.state.times().approximate_log_time_ms(end_index),
            None => segment_roll_deadline_ms(applied).max(Some(log_time_ms)),
        };
    let leaves_window_ms = closed_at_ms.unwrap_or(log_time_ms).saturating_add(pins.window.age_ms);
    TopicErasure::Within(leaves_window_ms.saturating_sub(log_time_ms).saturating_add(DELETION_DELAY_MS))
}

/// Returns whether the live data before `end_index` is too large to be relocated, even once it has left the window.
fn is_reclaim_blocked(applied: AppliedView<'_>, pins: &LogPins, end_index: Index) -> bool {
    pins.newest_checkpoint().is_some_and(|newest| {
        (newest.first_needed_index() + 1..=newest.applied_index + 1).contains(&end_index)
            && newest.applied_index >= applied.machine().last_reclaim_index()
            && reclaim_target(applied, newest, Index::MAX).is_none_or(|target| target < end_index)
    })
}
