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
//! times. [`Core::handle_checkpoint`] decides which segments can go, and returns a [`Removal`]. Another thread runs it
//! (`io/checkpoints.rs`). While a broker serves, nothing else deletes a file of the log. Before that, it may replace a
//! log that is damaged or too far behind (`io/repair.rs`).

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use sequor_client::protocol::{LogKeeper, Offset, Revision, Trim};
use sequor_state::effect::{LOG_TIME_AT, u64_at};
use sequor_state::keys::kv::version::Value;
use sequor_state::keys::transaction::Values as _;
use sequor_state::machine::Machine;
use sequor_state::ops::{Carried, Carry, Operation};
use sequor_wal::{Index, ReadError, Removal, Wait};

use super::positions::{BYTES_PER_MARK, Positions};
use super::values::LogValues;
use crate::core::reads::{Aside, Tries};
use crate::core::time::Time;
use crate::core::{Core, Halt, Start};

/// Checkpoints on which a start can rely. Count.
pub const CHECKPOINTS_KEPT: usize = 2;
/// Time between two slices of values that the leader writes again, and between two looks at the age of records.
/// Microseconds.
const SLICE_EVERY_US: u64 = 10_000;
const TRIM_EVERY_US: u64 = 1_000_000;
/// Keys that the leader looks at for one slice. Count.
const KEYS_PER_SLICE: usize = 1024;
/// Values in one slice, unless a single one is larger. Bytes.
const SLICE_BYTES: usize = 128 << 10;

/// Which records to keep. The leader trims the others, one whole segment at a time. By default it keeps all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Keep {
    /// Keep at least so much of the newest log. Bytes.
    pub bytes: Option<u64>,
    /// Keep records that are younger than this. Milliseconds of log time, which stands still while no broker runs, and
    /// which no wrong wall clock can move.
    pub age_ms: Option<u64>,
}

/// From where a state needs the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Needs {
    /// The entry after which the state holds.
    pub state: Index,
    /// The entry that readers and watchers need.
    pub readers: Index,
    /// The entry with the oldest value of a key, unless it is a later one.
    pub values: Index,
    /// Size of the current values before `readers`. Bytes.
    pub old_value_bytes: u64,
    /// Watchers can read the changes after this revision from the log.
    pub oldest: Revision,
}

impl Needs {
    /// The first entry that the state, its readers and a start from it need.
    #[must_use]
    pub fn first(&self) -> Index {
        self.readers.min(self.values)
    }
}

/// Entries at or before the first ones that readers of records and watchers of keys need. `next` is the one after the
/// state.
fn needed_by(state: &Machine, positions: &Positions, revisions: &Positions, next: Index) -> (Index, Index) {
    let records = match state.first() < state.end() {
        true => positions.at_or_before(state.first().0),
        false => next,
    };
    let changes = match state.kv().oldest() < state.kv().revision() {
        true => revisions.at_or_before(state.kv().oldest().0 + 1),
        false => next,
    };
    (records, changes)
}

impl Start {
    /// From where this state needs the log. Looks at every key.
    #[must_use]
    pub fn needs(&self) -> Needs {
        let (kv, next) = (self.state.kv(), self.index() + 1);
        let (records, changes) = needed_by(&self.state, &self.positions, &self.revisions, next);
        let readers = records.min(changes);
        let (mut values, mut old_value_bytes) = (next, 0);
        let (live, past) = kv.places();
        for place in live {
            values = values.min(place.index);
            old_value_bytes += if place.index < readers { u64::from(place.bytes) } else { 0 };
        }
        let values = past.map(|place| place.index).fold(values, Index::min);
        Needs { state: self.index(), readers, values, old_value_bytes, oldest: kv.oldest() }
    }
}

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
#[derive(Debug)]
struct Carrying {
    goal: Index,
    /// The first key that it has not looked at.
    next: Bytes,
    tries: Tries,
    /// The next values are being read from the disk.
    is_aside: bool,
}

impl Retention {
    /// Once there is another checkpoint, this broker removes the log before this entry, or less.
    pub(in crate::core) fn removes_before(&self) -> Index {
        self.checkpoints.back().map_or(0, Needs::first)
    }
}

impl Core {
    /// Whether it is time for a checkpoint, if the newest one holds the state after the entry `newest`. One is due
    /// after `every` entries, and at once if it helps to make room.
    #[must_use]
    pub fn is_checkpoint_due(&self, newest: Index, every: u64) -> bool {
        // After a power cut, the log must hold the entry after which the state holds.
        let is_durable = self.state.index() <= self.log().durable();
        is_durable
            && self.state.index() > newest
            && (self.state.index() - newest >= every || self.is_held_by_checkpoints())
    }

    /// Whether this broker needs new checkpoints now, to remove a part of its log. It needs them if it lacks room, or
    /// if a client has trimmed records and waits for the disk space.
    #[must_use]
    pub fn is_held_by_checkpoints(&self) -> bool {
        let (is_lacking, is_wanted) = (self.lacking().is_some(), self.state.machine().is_space_wanted());
        let Some(second) = self.second_segment().filter(|_| is_lacking || is_wanted) else { return false };
        let (records, changes) = self.needed_now();
        let readers = records.min(changes);
        let checkpoints = &self.retention.checkpoints;
        let is_behind = |needs: &Needs| {
            is_wanted && needs.state < self.state.machine().freed_at()
                || is_lacking && needs.readers < readers
        };
        readers >= second && (checkpoints.len() < CHECKPOINTS_KEPT || checkpoints.iter().any(is_behind))
    }

    /// The first entry of the second file of the log. The first file can go when nobody needs an earlier entry.
    fn second_segment(&self) -> Option<Index> {
        self.log().firsts_of_segments().nth(1)
    }

    /// See [`needed_by`].
    fn needed_now(&self) -> (Index, Index) {
        needed_by(
            self.state.machine(),
            self.state.positions(),
            self.state.revisions(),
            self.state.index() + 1,
        )
    }

    /// What needs the oldest file of this broker's log.
    pub(in crate::core) fn log_kept_by(&self) -> LogKeeper {
        let retention = &self.retention;
        let is_under_way = retention.is_removing
            || self.replica.node.leads() && (retention.carrying.is_some() || retention.is_carrying_to_free)
            || self.state.index() < retention.asked_in
            || self.is_held_by_checkpoints();
        let Some(second) = self.second_segment().filter(|_| !is_under_way) else {
            return if is_under_way { LogKeeper::Checkpoints } else { LogKeeper::Readers };
        };
        let is_behind = |needs: &Needs| needs.readers < second;
        match self.needed_now() {
            (records, _) if records < second => LogKeeper::Readers,
            (_, changes) if changes < second => LogKeeper::Changes,
            _ if retention.checkpoints.len() < CHECKPOINTS_KEPT => LogKeeper::Checkpoints,
            _ if retention.checkpoints.iter().any(is_behind) => LogKeeper::Checkpoints,
            _ => LogKeeper::Values,
        }
    }

    /// Notes that so many files were removed from the beginning of the log.
    pub fn handle_removed(&mut self, segments: u64) {
        self.retention.is_removing = false;
        self.counters.removed_bytes += segments * self.log().settings().segment_bytes;
    }

    /// Notes that a checkpoint is damaged: the log stays as it is until there are [`CHECKPOINTS_KEPT`] new ones.
    pub fn forget_checkpoints(&mut self) {
        self.retention.checkpoints.clear();
    }

    /// Notes that a checkpoint with these needs is durable. Older ones than the last [`CHECKPOINTS_KEPT`] may be gone.
    ///
    /// Returns an order to remove the part of the log that nobody needs any more. Any thread can run it.
    /// [`Core::handle_removed`] takes the result.
    pub fn handle_checkpoint(&mut self, needs: Needs) -> Option<Removal> {
        let is_awaited = self.is_held_by_checkpoints();
        let retention = &mut self.retention;
        retention.checkpoints.push_back(needs);
        if retention.checkpoints.len() < CHECKPOINTS_KEPT || self.halt.is_some() {
            return None;
        }
        while retention.checkpoints.len() > CHECKPOINTS_KEPT {
            retention.checkpoints.pop_front();
        }
        let older = retention.checkpoints[0];
        self.consider_carrying(older, is_awaited);
        let removal = match self.replica.node.log_mut().drop_segments_before(older.first()) {
            Ok(removal) => removal?,
            Err(error) => {
                self.halt(Halt::Log(error));
                return None;
            }
        };
        self.retention.is_removing = true;
        self.state.cut(self.replica.node.log().first_index(), older);
        Some(removal)
    }

    /// Decides whether the leader writes old values again, so that the log before `needs.readers` can go.
    fn consider_carrying(&mut self, needs: Needs, is_awaited: bool) {
        let retention = &mut self.retention;
        if retention.carrying.is_some() {
            retention.is_carrying_to_free |= is_awaited;
            return;
        }
        if needs.values >= needs.readers || !self.replica.node.leads() {
            return;
        }
        let stretch = retention.carried_to..needs.readers;
        let segments = self.log().firsts_of_segments().filter(|first| stretch.contains(first)).count() as u64;
        if segments * self.log().settings().segment_bytes > 2 * needs.old_value_bytes {
            let (goal, next, tries) = (needs.readers, Bytes::new(), Tries::default());
            self.retention.carrying = Some(Carrying { goal, next, tries, is_aside: false });
            self.retention.is_carrying_to_free = is_awaited;
        }
    }

    /// What the leader does for retention in this pass, if it is time for something.
    pub(in crate::core) fn next_retention(&mut self, now: Time) -> Vec<Operation> {
        let Some(first) = self.head().map(|head| head.machine.first()) else { return Vec::new() };
        let mut operations = Vec::new();
        if now >= self.retention.next_trim {
            self.retention.next_trim = now + TRIM_EVERY_US;
            operations.extend(self.next_trim(first, now));
            if self.retention.is_carrying_to_free && self.retention.carrying.is_none() {
                self.retention.is_carrying_to_free = false;
                self.retention.asked_in = self.replica.node.log_end() + 1;
                operations.push(Operation::Carry(Carry::nothing(true)));
            }
            // Clients may write nothing meanwhile. Each checkpoint needs a new entry, and only entries end the time of
            // old versions.
            let is_saved =
                self.retention.checkpoints.back().is_some_and(|needs| needs.state == self.state.index());
            let log_time_ms = self.replica.log_time_ms(now);
            let is_past_due = || self.head().is_some_and(|head| head.machine.kv().is_past_due(log_time_ms));
            if self.lacking().is_some() && is_past_due() || is_saved && self.is_held_by_checkpoints() {
                operations.push(Operation::Carry(Carry::nothing(false)));
            }
        }
        operations.extend(self.next_slice(now));
        operations
    }

    /// The trim that [`Keep`] asks for. Segments that are trimmed already may still be there, because they wait for
    /// checkpoints.
    fn next_trim(&mut self, first: Offset, now: Time) -> Option<Operation> {
        let keep = self.settings.keep;
        let log = self.replica.node.log();
        // The newest segment may have just begun, and a trim can reach as far as the next mark in the oldest one.
        let full =
            |bytes: u64| bytes.saturating_add(BYTES_PER_MARK as u64).div_ceil(log.settings().segment_bytes);
        let kept = keep.bytes.map(|bytes| full(bytes) as usize + 1);
        let first_kept = kept.and_then(|kept| log.firsts_of_segments().rev().nth(kept - 1));
        let by_size = first_kept.and_then(|index| self.state.positions().first_from(index));
        if let Some(before) = by_size.map(Offset).filter(|before| *before > first) {
            return Some(Operation::Trim(Trim { before, at_once: false }));
        }

        // The oldest segment with records that clients can read can go if the one after it begins late enough.
        let age_ms = keep.age_ms?;
        let begins = |index| Some((index, Offset(self.state.positions().first_from(index)?)));
        let mut later = log.firsts_of_segments().skip(1).filter_map(begins);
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
            self.reads.set_aside(Aside::Nobody, lacking);
        }
        let time = time?;
        let is_old = u64_at(&time, 0).saturating_add(age_ms) < self.replica.log_time_ms(now);
        is_old.then_some(Operation::Trim(Trim { before, at_once: false }))
    }

    /// The next values that the leader writes again.
    fn next_slice(&mut self, now: Time) -> Option<Operation> {
        if now < self.retention.next_slice {
            return None;
        }
        let head = self.leading.as_ref()?.head.as_ref()?;
        let carrying = self.retention.carrying.as_mut().filter(|carrying| !carrying.is_aside)?;
        self.retention.next_slice = now + SLICE_EVERY_US;
        let values = LogValues::new(&self.replica.node, carrying.tries.wait(), &self.effort);
        let (mut keys, mut data, mut next) = (Vec::new(), BytesMut::new(), None);
        for (looked_at, (key, version)) in head.machine.kv().live_from(&carrying.next).enumerate() {
            if looked_at == KEYS_PER_SLICE {
                next = Some(key);
                break;
            }
            let Value::There(place) = version.value else { continue };
            if !data.is_empty() && data.len() + place.bytes as usize > SLICE_BYTES {
                next = Some(key);
                break;
            }
            if place.index < carrying.goal
                // An error is not lost here: the values remember it.
                && let Ok(value) = values.value(place)
            {
                keys.push(Carried { key, modified: version.modified, bytes: place.bytes });
                data.extend_from_slice(&value);
            }
        }
        match values.into_lacking() {
            Ok(lacking) if lacking.is_empty() => {}
            Ok(lacking) => {
                (carrying.is_aside, carrying.tries) = (true, carrying.tries.more());
                self.reads.set_aside(Aside::Carrying, lacking);
                return None;
            }
            Err(error) => {
                self.halt(Halt::Log(error));
                return None;
            }
        }
        carrying.tries = Tries::default();
        match next {
            Some(next) => carrying.next = next,
            None => {
                self.retention.carried_to = carrying.goal;
                self.retention.carrying = None;
            }
        }
        let carry = Carry { keys, frees: false, values: data.freeze(), values_at: 0 };
        (!carry.keys.is_empty()).then_some(Operation::Carry(carry))
    }

    /// Notes that the values were read for which the leader waited.
    pub(in crate::core) fn resume_carrying(&mut self) {
        if let Some(carrying) = &mut self.retention.carrying {
            carrying.is_aside = false;
        }
    }
}
