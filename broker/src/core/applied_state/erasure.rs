//! When the bytes of removed records leave the disk: when a broker rolls its active segment by age, and how long it
//! takes until a segment is deleted. `log_pins.rs` decides which segments stay.
//!
//! ```text
//!   first record ── roll age ──► roll ── age limit ──► last record trimmed ── checkpoints, relocation ──► deleted
//! ```

use sequor_protocol::{Offset, TopicErasure};
use sequor_state::topics::topic::Topic;

use super::{indexed_state_machine::AppliedView, log_pins::LogPins};
use crate::core::RetentionPolicy;

pub(super) const HOUR_MS: u64 = 3_600_000;
/// Minimum age of a segment that is rolled before it is full. Each roll preallocates a whole segment.
const ROLL_AGE_MS_MIN: u64 = HOUR_MS;
/// With an age limit, a segment is rolled after that age divided by this.
const SEGMENTS_PER_AGE_LIMIT: u64 = 4;
/// An upper estimate for the time from the trim of a segment's last record to its deletion. It leaves room for a
/// large relocation, for throttled checkpoints, and for the hold of a transfer.
const DELETION_DELAY_MS: u64 = 4 * HOUR_MS;

fn segment_roll_age_ms(age_limit_ms: u64) -> u64 {
    (age_limit_ms / SEGMENTS_PER_AGE_LIMIT).max(ROLL_AGE_MS_MIN)
}

/// Returns the log time at which the active segment is to be rolled. Returns `None` if that would not help to delete
/// any record: none was appended or removed since the last roll, or none is trimmed or will be trimmed by age.
pub(super) fn segment_roll_deadline_ms(applied: AppliedView<'_>, policy: RetentionPolicy) -> Option<u64> {
    let times = applied.state.record_times();
    let active = applied
        .log()
        .segment_first_indexes()
        .next_back()
        .filter(|first| *first <= times.last_record_change_index())?;
    let first_readable = applied.state.reader_pins().first_record_index;
    let has_trimmed = applied.machine().first_offset() > Offset(0) && first_readable > active;
    let age_ms = if has_trimmed { ROLL_AGE_MS_MIN } else { segment_roll_age_ms(policy.age_ms?) };
    Some(times.approximate_log_time_ms(active)?.saturating_add(age_ms))
}

/// Estimates when this broker deletes the last segment with a removed record of `topic`.
pub(super) fn estimate_topic_erasure(
    topic: &Topic,
    applied: AppliedView<'_>,
    policy: RetentionPolicy,
    pins: &LogPins,
    log_time_ms: u64,
) -> TopicErasure {
    let log = applied.log();
    let state = applied.state;
    if topic.last_removed_record_index() < log.first_index() {
        return TopicErasure::Done;
    }

    let next_segment = log.segment_first_indexes().find(|first| *first > topic.last_removed_record_index());
    let roll_ms = next_segment.map_or_else(|| segment_roll_deadline_ms(applied, policy), |_| None);
    let after = |time_ms: u64| {
        TopicErasure::Within(time_ms.saturating_sub(log_time_ms).saturating_add(DELETION_DELAY_MS))
    };
    let first_readable = state.reader_pins().first_record_index;
    let end_index = next_segment.unwrap_or(state.applied_index() + 1);
    let is_trimmed = first_readable >= end_index;
    match policy {
        _ if next_segment.is_some() && pins.is_reclaim_blocked(applied, end_index) => TopicErasure::Blocked,
        // The active segment may get more records until it is rolled.
        RetentionPolicy { age_ms: Some(age_ms), .. } if !is_trimmed || next_segment.is_none() => {
            let last_write_ms =
                roll_ms.or_else(|| state.record_times().approximate_log_time_ms(end_index - 1));
            after(last_write_ms.unwrap_or(log_time_ms).saturating_add(age_ms))
        }
        _ if is_trimmed => after(roll_ms.unwrap_or(log_time_ms)),
        RetentionPolicy { keep_bytes: Some(_), .. } => TopicErasure::AfterAppends,
        _ => TopicErasure::AfterTrim(applied.first_indexed_offset_from(end_index)),
    }
}
