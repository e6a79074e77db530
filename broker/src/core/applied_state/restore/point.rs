//! The point of a point-in-time restore, and where it cuts the log.

use std::{
    fmt,
    time::{Duration, UNIX_EPOCH},
};

use sequor_protocol::{Offset, Revision, backup::BackupMetadata};
use sequor_state::{
    entry_effects::{EntryEffect, EntryEffectIter, encode_entry_data},
    state_machine::StateMachine,
};
use sequor_wal::Entry;
use serde::{Deserialize, Serialize};

use super::time_search::corrected_time_ms;
use crate::core::HaltReason;

/// The last millisecond of the year 9999, after which RFC 3339 has no times.
const FORMATTABLE_MS_MAX: u64 = 253_402_300_799_999;

/// The first write that a restore omits. Requests stay atomic, so it omits the whole request with that write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Serialize, Deserialize)]
pub enum RestorePoint {
    /// The record with this offset in the log.
    Offset(Offset),
    /// The change of keys that created this revision.
    Revision(Revision),
    /// The first entry at or after this cluster time, in milliseconds since the Unix epoch.
    Time(u64),
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Offset(offset) => write!(f, "offset {offset}"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Time(ms) => humantime::format_rfc3339_millis(
                UNIX_EPOCH + Duration::from_millis(ms.min(FORMATTABLE_MS_MAX)),
            )
            .fmt(f),
        }
    }
}

/// The entry with the restore point, divided there.
#[derive(Debug)]
pub struct EntryCut {
    /// The requests before the point, if there are any.
    pub kept_entry: Option<Entry>,
    /// The effects from the point on.
    pub later_effects: Vec<EntryEffect>,
    /// The log time of the point in milliseconds. It can be too early if the cluster was down.
    pub log_time_ms: u64,
}

impl RestorePoint {
    /// Returns the earliest point of this kind that a restore can reach from `state`.
    #[must_use]
    pub fn earliest_after(self, state: &StateMachine) -> Self {
        self.next_after(state.end_offset(), state.kv().revision(), state.entry_wall_ms())
    }

    /// Like [`RestorePoint::earliest_after`], but corrects a time that the end of a later backup proves to be ahead.
    #[must_use]
    pub fn earliest_in(self, state: &StateMachine, backup: Option<&BackupMetadata>) -> Self {
        match corrected_time_ms(backup, state.entry_wall_ms(), state.log_time_ms()) {
            Some(time_ms) => self.next_after(state.end_offset(), state.kv().revision(), time_ms),
            None => self.earliest_after(state),
        }
    }

    /// Returns the latest point of this kind in a backup.
    #[must_use]
    pub fn latest_in(self, backup: &BackupMetadata) -> Self {
        self.next_after(backup.extent.end, backup.extent.revision, backup.started_ms)
    }

    fn next_after(self, end: Offset, revision: Revision, time_ms: u64) -> Self {
        match self {
            Self::Offset(_) => Self::Offset(end),
            Self::Revision(_) => Self::Revision(revision.plus(1)),
            Self::Time(_) => Self::Time(time_ms.saturating_add(1)),
        }
    }

    /// Divides an entry at this point. Returns `None` if the whole entry precedes the point.
    ///
    /// # Errors
    ///
    /// Returns [`HaltReason::UndecodableEntry`] if the entry cannot be decoded.
    pub fn cut_entry(self, entry: &Entry) -> Result<Option<EntryCut>, HaltReason> {
        let mut effects = decode_effects(entry)?;
        let Ok(EntryEffectIter { header, .. }) = EntryEffectIter::from_entry_data(entry.data.clone()) else {
            return Ok(None);
        };
        let Some(first) = effects.iter().position(|effect| self.is_reached_by(effect, header.wall_ms)) else {
            return Ok(None);
        };

        let later_effects = effects.split_off(request_start(&effects[..=first]));
        let kept_entry =
            (!effects.is_empty()).then(|| Entry { data: encode_entry_data(header, &effects), ..*entry });
        let earlier_by_ms = if let Self::Time(ms) = self { header.wall_ms - ms } else { 0 };
        Ok(Some(EntryCut {
            kept_entry,
            later_effects,
            log_time_ms: header.log_time_ms.saturating_sub(earlier_by_ms),
        }))
    }

    fn is_reached_by(self, effect: &EntryEffect, wall_ms: u64) -> bool {
        match (self, effect) {
            (Self::Offset(offset), _) => {
                effect.appended_offsets().is_some_and(|appended| appended.end > offset)
            }
            (Self::Revision(revision), _) => {
                effect.key_changes().is_some_and(|it| it.prev_revision.plus(1) >= revision)
            }
            (Self::Time(ms), _) => wall_ms >= ms,
        }
    }
}

/// Returns the position of the first effect of the last request. The effects of a transaction follow its commit, and an
/// audit record follows its change.
fn request_start(effects: &[EntryEffect]) -> usize {
    let mut start = 0;
    let mut end = 0;
    for (position, effect) in effects.iter().enumerate() {
        (start, end) = match effect {
            EntryEffect::Commit(audit) if audit.op.is_internal() => (start, position + 1),
            EntryEffect::Commit(commit) => (position, position + 1 + usize::from(commit.op.effect_count)),
            _ if position < end => (start, end),
            _ => (position, position + 1),
        };
    }
    start
}

pub(super) fn decode_effects(entry: &Entry) -> Result<Vec<EntryEffect>, HaltReason> {
    if entry.data.is_empty() {
        return Ok(Vec::new());
    }
    let effects = EntryEffectIter::from_entry_data(entry.data.clone()).and_then(Iterator::collect);
    effects.map_err(|cause| HaltReason::UndecodableEntry { index: entry.index, cause })
}
