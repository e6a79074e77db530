//! Retention: which part of its log a broker still needs, and how it gives back the rest.
//!
//! | who needs the log | from which entry on |
//! |---|---|
//! | readers of records | the one with the first offset that clients can read |
//! | watchers of keys | the first change after the oldest revision that clients can read |
//! | the values of keys | the one with the oldest value |
//! | the next start | the one after the *older* of the two newest checkpoints |
//!
//! Each checkpoint says from where its state needs the log ([`Needs`]). No later state needs an earlier entry, because
//! every change refers only to entries that are needed already, and to new ones. So a broker can remove what the older
//! checkpoint does not need.
//!
//! A few old values could keep much log. If less than half of the oldest part is such values, the leader writes them
//! into the log again, in slices (`ops/carry.rs`).
//!
//! Each broker decides for itself, except about `Carry` and `Trim`. So brokers may remove the same entries at different
//! times. `Core::handle_checkpoint` decides which segments can go, and returns a `Removal`. Another thread runs it
//! (`io/checkpoints.rs`). While a broker serves, nothing else deletes a file of the log. Before that, it may replace a
//! log that is damaged or too far behind (`io/repair.rs`).

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use sequor_protocol::{LogKeeper, Offset, Trim};
use sequor_state::effect::{LOG_TIME_AT, u64_at};
use sequor_state::keys::kv::version::{Value, Values as _};
use sequor_state::machine::Machine;
use sequor_state::ops::{Carried, Carry, Operation};
use sequor_wal::{Index, ReadError, Wait};

use super::positions::{BYTES_PER_MARK, MS_PER_MARK};
use super::start::Needs;
use super::state::Applied;
use crate::core::Keep;
use crate::core::reads::{Aside, Reads, Tries};
use crate::core::time::Time;

/// Checkpoints on which a start can rely. Count.
pub const CHECKPOINTS_KEPT: usize = 2;
/// Time between two slices of values that the leader writes again, and between two looks at the age of records.
/// Microseconds.
const SLICE_EVERY_US: u64 = 10_000;
const TRIM_EVERY_US: u64 = 1_000_000;
/// Most log time between two entries while a session lives. Milliseconds.
const TIME_WRITTEN_EVERY_MS: u64 = 600_000;
/// Keys that the leader looks at for one slice. Count.
const KEYS_PER_SLICE: usize = 1024;
/// Keys and values in one slice, unless a single pair is larger. So a slice fits an entry. Bytes.
const SLICE_BYTES: usize = 128 << 10;

/// What this broker knows of its own checkpoints and of the beginning of its log.
#[derive(Debug, Default)]
pub(in crate::core) struct Retention {
    /// What the newest checkpoints need, the oldest first.
    checkpoints: VecDeque<Needs>,
    carrying: Option<Carrying>,
    /// The leader writes values again for a client that wants the disk space at once, or because it lacks room.
    is_carrying_to_free: bool,
    /// The entry in which the leader asks all brokers for checkpoints after that.
    asked_in: Index,
    /// Files are being removed.
    is_removing: bool,
    /// The end of the log that was last looked through for old values.
    carried_to: Index,
    next_slice: Time,
    next_trim: Time,
}

/// The leader writes the values again that lie before `goal`.
#[derive(Clone, Debug)]
struct Carrying {
    goal: Index,
    /// The first key that it has not looked at.
    next: Bytes,
    tries: Tries,
    /// The next values are being read from the disk.
    is_aside: bool,
}

/// How far the leader has come with writing old values again.
#[derive(Debug)]
pub(in crate::core) struct Progress {
    carrying: Option<Carrying>,
    is_carrying_to_free: bool,
    carried_to: Index,
}

impl Retention {
    pub(in crate::core) fn progress(&self) -> Progress {
        let Self { is_carrying_to_free, carried_to, .. } = *self;
        Progress { carrying: self.carrying.clone(), is_carrying_to_free, carried_to }
    }

    /// Forgets the operations that were returned since `progress`, because the leader has not written them.
    pub(in crate::core) fn go_back_to(&mut self, progress: Progress) {
        Progress {
            carrying: self.carrying,
            is_carrying_to_free: self.is_carrying_to_free,
            carried_to: self.carried_to,
        } = progress;
    }

    /// Once there is another checkpoint, this broker removes the log before this entry, or less.
    pub(in crate::core) fn removes_before(&self) -> Index {
        self.checkpoints.back().map_or(0, Needs::first)
    }

    /// Whether only new checkpoints can free a part of the log that somebody waits for.
    pub(super) fn is_held_by_checkpoints(&self, applied: Applied<'_>) -> bool {
        let (is_lacking, is_wanted) =
            (applied.replica.lacking().is_some(), applied.machine().is_space_wanted());
        let Some(second) = second_segment(applied).filter(|_| is_lacking || is_wanted) else { return false };
        let (records, changes) = applied.state.needed_now();
        let readers = records.min(changes);
        let checkpoints = &self.checkpoints;
        let is_behind = |needs: &Needs| {
            is_wanted && needs.state < applied.machine().freed_at() || is_lacking && needs.readers < readers
        };
        readers >= second && (checkpoints.len() < CHECKPOINTS_KEPT || checkpoints.iter().any(is_behind))
    }

    /// What needs the oldest file of this broker's log.
    pub(in crate::core) fn log_kept_by(&self, applied: Applied<'_>) -> LogKeeper {
        let is_under_way = self.is_removing
            || applied.replica.leads() && (self.carrying.is_some() || self.is_carrying_to_free)
            || applied.state.index() < self.asked_in
            || self.is_held_by_checkpoints(applied);
        let Some(second) = second_segment(applied).filter(|_| !is_under_way) else {
            return if is_under_way { LogKeeper::Checkpoints } else { LogKeeper::Readers };
        };
        let is_behind = |needs: &Needs| needs.readers < second;
        match applied.state.needed_now() {
            (records, _) if records < second => LogKeeper::Readers,
            (_, changes) if changes < second => LogKeeper::Changes,
            _ if self.checkpoints.len() < CHECKPOINTS_KEPT => LogKeeper::Checkpoints,
            _ if self.checkpoints.iter().any(is_behind) => LogKeeper::Checkpoints,
            _ => LogKeeper::Values,
        }
    }

    /// Notes whether files are being removed.
    pub(super) fn set_removing(&mut self, is_removing: bool) {
        self.is_removing = is_removing;
    }

    /// Relies on none of the checkpoints so far.
    pub(super) fn forget_checkpoints(&mut self) {
        self.checkpoints.clear();
    }

    /// Takes the needs of a durable checkpoint. Returns those of the older one, if the log before them can go.
    pub(super) fn take_checkpoint(
        &mut self,
        needs: Needs,
        applied: Applied<'_>,
        is_halted: bool,
    ) -> Option<Needs> {
        let is_awaited = self.is_held_by_checkpoints(applied);
        self.checkpoints.push_back(needs);
        if self.checkpoints.len() < CHECKPOINTS_KEPT || is_halted {
            return None;
        }
        self.checkpoints.drain(..self.checkpoints.len() - CHECKPOINTS_KEPT);
        let older = self.checkpoints[0];
        self.consider_carrying(older, applied, is_awaited);
        Some(older)
    }

    /// Decides whether the leader writes old values again, so that the log before `needs.readers` can go.
    fn consider_carrying(&mut self, needs: Needs, applied: Applied<'_>, is_awaited: bool) {
        if self.carrying.is_some() {
            self.is_carrying_to_free |= is_awaited;
            return;
        }
        if needs.values >= needs.readers || !applied.replica.leads() {
            return;
        }
        let (log, stretch) = (applied.log(), self.carried_to..needs.readers);
        let segments = log.firsts_of_segments().filter(|first| stretch.contains(first)).count() as u64;
        if segments * log.settings().segment_bytes > 2 * needs.old_value_bytes {
            let (goal, next, tries) = (needs.readers, Bytes::new(), Tries::default());
            self.carrying = Some(Carrying { goal, next, tries, is_aside: false });
            self.is_carrying_to_free = is_awaited;
        }
    }

    /// What the leader writes about once a second: a trim, and entries that let checkpoints follow.
    pub(in crate::core) fn next_chores(
        &mut self,
        now: Time,
        applied: Applied<'_>,
        head: &Machine,
        keep: Keep,
        reads: &mut Reads,
    ) -> Vec<Operation> {
        if now < self.next_trim {
            return Vec::new();
        }
        self.next_trim = now + TRIM_EVERY_US;
        let log_time_ms = applied.replica.log_time_ms(now);
        let mut operations = Vec::from_iter(next_trim(keep, applied, (head.first(), log_time_ms), reads));
        if self.is_carrying_to_free && self.carrying.is_none() {
            self.is_carrying_to_free = false;
            self.asked_in = applied.replica.next_index();
            operations.push(Operation::Carry(Carry::nothing(true)));
        }
        // Clients may write nothing meanwhile. Each checkpoint needs a new entry, and only entries end the time of
        // old versions.
        let is_saved = self.checkpoints.back().is_some_and(|needs| needs.state == applied.state.index());
        let is_past_due = applied.replica.lacking().is_some() && head.kv().is_past_due(log_time_ms);
        let is_time_unwritten = until_time_is_written_ms(head, log_time_ms) == Some(0);
        if is_past_due || is_time_unwritten || is_saved && self.is_held_by_checkpoints(applied) {
            operations.push(Operation::Carry(Carry::nothing(false)));
        }
        operations
    }

    /// The next values that the leader writes again.
    pub(in crate::core) fn next_slice(
        &mut self,
        now: Time,
        applied: Applied<'_>,
        head: &Machine,
        reads: &mut Reads,
    ) -> Result<Option<Operation>, ReadError> {
        let carrying = self.carrying.as_mut().filter(|carrying| now >= self.next_slice && !carrying.is_aside);
        let Some(carrying) = carrying else { return Ok(None) };
        self.next_slice = now + SLICE_EVERY_US;
        let values = applied.values(carrying.tries.wait());
        let (mut keys, mut data, mut next) = (Vec::new(), BytesMut::new(), None);
        let mut keys_bytes = 0;
        for (looked_at, (key, version)) in head.kv().live_from(&carrying.next).enumerate() {
            if looked_at == KEYS_PER_SLICE {
                next = Some(key);
                break;
            }
            let Value::There(place) = version.value else { continue };
            if !data.is_empty() && keys_bytes + data.len() + key.len() + place.bytes as usize > SLICE_BYTES {
                next = Some(key);
                break;
            }
            if place.index < carrying.goal
                // An error is not lost here: the values remember it.
                && let Ok(value) = values.value(place)
            {
                keys_bytes += key.len();
                keys.push(Carried { key, modified: version.modified, bytes: place.bytes });
                data.extend_from_slice(&value);
            }
        }
        let lacking = values.into_lacking()?;
        if !lacking.is_empty() {
            (carrying.is_aside, carrying.tries) = (true, carrying.tries.more());
            reads.set_aside(Aside::Carrying, lacking);
            return Ok(None);
        }
        carrying.tries = Tries::default();
        match next {
            Some(next) => carrying.next = next,
            None => {
                self.carried_to = carrying.goal;
                self.carrying = None;
            }
        }
        let carry = Carry { keys, frees: false, values: data.freeze(), values_at: 0 };
        Ok((!carry.keys.is_empty()).then_some(Operation::Carry(carry)))
    }

    /// Notes that the values were read for which the leader waited.
    pub(in crate::core) fn resume_carrying(&mut self) {
        if let Some(carrying) = &mut self.carrying {
            carrying.is_aside = false;
        }
    }
}

/// Milliseconds until the leader writes an entry only for its log time. `None` if no session lives.
///
/// After all brokers were down, log time goes on from the last entry. Without such entries, a long lease on a quiet
/// cluster would then begin its life again.
pub(in crate::core) fn until_time_is_written_ms(state: &Machine, log_time_ms: u64) -> Option<u64> {
    state.sessions().first_deadline_ms()?;
    Some((state.log_time_ms() + TIME_WRITTEN_EVERY_MS).saturating_sub(log_time_ms))
}

/// The trim that [`Keep`] asks for. Segments that are trimmed already may still be there, because they wait for
/// checkpoints.
fn next_trim(
    keep: Keep,
    applied: Applied<'_>,
    (first, log_time_ms): (Offset, u64),
    reads: &mut Reads,
) -> Option<Operation> {
    let log = applied.log();
    // The newest segment may have just begun, and a trim can reach as far as the next mark in the oldest one.
    let full =
        |bytes: u64| bytes.saturating_add(BYTES_PER_MARK as u64).div_ceil(log.settings().segment_bytes);
    let kept = keep.bytes.map(|bytes| full(bytes) as usize + 1);
    let first_kept = kept.and_then(|kept| log.firsts_of_segments().rev().nth(kept - 1));
    // Without a later mark, all records belong to earlier marks. The trim then reaches the end of the log.
    let first_from =
        |index| applied.state.positions().first_from(index).map_or(applied.machine().end(), Offset);
    if let Some(before) = first_kept.map(first_from).filter(|before| *before > first) {
        return Some(Operation::Trim(Trim { before, at_once: false }));
    }

    // The oldest segment with records that clients can read can go if the one after it begins late enough.
    let age_ms = keep.age_ms?;
    let mut later = log.firsts_of_segments().skip(1).map(|index| (index, first_from(index)));
    let (next, before) = later.find(|(_, before)| *before > first)?;
    // An entry without data has no time. No two of them follow each other.
    let place = LOG_TIME_AT..LOG_TIME_AT + size_of::<u64>();
    let (mut time, mut lacking) = (None, Vec::new());
    for index in next..=next + 1 {
        match log.part(index, place.clone(), Wait::Never) {
            Ok(found) if found.len() == size_of::<u64>() => time = time.or(Some(found)),
            Err(ReadError::NotInMemory { .. }) => lacking.push(log.fetch(index, place.clone())),
            _ => {}
        }
    }
    if !lacking.is_empty() {
        // The next look finds it.
        reads.set_aside(Aside::Nobody, lacking);
    }
    let time = time?;
    // The trim reaches as far as the next mark, to records that are a little younger.
    let is_old = age_ms == 0 || (u64_at(&time, 0) + MS_PER_MARK).saturating_add(age_ms) < log_time_ms;
    is_old.then_some(Operation::Trim(Trim { before, at_once: false }))
}

/// The first entry of the second file of the log. The first file can go when nobody needs an earlier entry.
fn second_segment(applied: Applied<'_>) -> Option<Index> {
    applied.log().firsts_of_segments().nth(1)
}
