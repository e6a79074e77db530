//! A watcher of keys. It first receives the current versions, if it asks for them. Then it receives each change, in
//! order, from the log.
//!
//! ```text
//!   snapshot ──► all told ──► changes after its revision ──► …
//!      ▲                          │
//!      └── the next change is ◄───┘
//!          compacted
//! ```
//!
//! A snapshot is a clone of the view. It costs nothing to take, and it stays the same while the watcher reads it,
//! however slowly. The broker keeps no list of changes, because the log has each of them. So a watcher can
//! also ask for changes that are compacted: see [`Watch::replays`].

use bytes::Bytes;
use sequor_protocol::{Changed, Changes, KeyValue, Keys, Query, Response, Revision, Watch};
use sequor_state::keys::key_ranges::KeyRanges;
use sequor_state::keys::kv::{Kv, Written};
use sequor_state::keys::reader::Reader;
use sequor_state::machine::Machine;
use sequor_state::ops::KeysChange;
use sequor_wal::{Index, Wait};

use super::Found;
use crate::core::Halt;
use crate::core::applied::state::Applied;
use crate::core::applied::values::LogValues;

/// How much of the log the broker reads for one watcher before it does something else. Bytes.
const LOOK_BYTES_MAX: usize = 4 << 20;

/// See the file's header.
#[derive(Clone, Debug)]
pub(super) struct Watcher {
    keys: Keys,
    previous: bool,
    replays: bool,
    /// Whether the log does not say what the next revision has done.
    is_stuck: bool,
    /// The first revision that the watcher has not received completely.
    next: Revision,
    /// How much of that revision it has received.
    told: Told,
    /// The index of an entry at or before the one that made that revision.
    at: Option<Index>,
    snapshot: Option<Snapshot>,
    /// The revision up to which the watcher knows that it has received everything.
    until: Revision,
    /// The round in which it last received something: see `readers.rs`.
    round: u64,
}

/// How much of one revision a watcher has received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Told {
    /// Writes that it has received completely. Count.
    writes: usize,
    /// The next key of the write after them, which is a deletion.
    next: Option<Bytes>,
}

/// The last delivery of changes from the log. Another watcher of the same keys, at the same position, receives the
/// same. So the broker looks for the changes only once.
#[derive(Debug)]
pub(super) struct Lately {
    /// The newest revision at that time.
    newest: Revision,
    keys: Keys,
    previous: bool,
    /// The position of the watcher before this delivery, and after it.
    from: (Revision, Told),
    to: (Revision, Told, Option<Index>),
    changes: Changes,
}

impl Lately {
    /// Whether this delivery takes the watcher further. One that found no change in much of the log ends where it
    /// began, but for its place in the log.
    fn is_for(&self, watcher: &Watcher, newest: Revision) -> bool {
        let (next, told, at) = &self.to;
        (self.newest, self.from.0, self.previous) == (newest, watcher.next, watcher.previous)
            && self.from.1 == watcher.told
            && self.keys == watcher.keys
            && (*next != self.from.0 || *told != self.from.1 || watcher.at < *at)
    }
}

/// The part of a snapshot that the watcher has not received yet.
#[derive(Clone, Debug)]
struct Snapshot {
    /// The last entry that it includes.
    at: Index,
    kv: Kv,
    rest: Keys,
    begins: bool,
}

impl Watcher {
    /// A new watcher. `state` is the current one.
    pub(super) fn new(watch: Watch, state: &Machine) -> Self {
        let kv = state.kv();
        let from = watch.from.filter(|_| !sequor_wal::bugs::is_planted("watch-gap"));
        let next = from.unwrap_or_else(|| kv.revision().plus(1));
        let Watch { keys, previous, replays, .. } = watch;
        let until = Revision(next.0.saturating_sub(1));
        let (told, is_stuck) = Default::default();
        let mut watcher =
            Self { keys, previous, replays, is_stuck, next, told, at: None, snapshot: None, until, round: 0 };
        if watch.snapshot {
            watcher.start_over(state);
        }
        watcher
    }

    fn start_over(&mut self, state: &Machine) {
        let (at, kv) = (state.index(), state.kv().clone());
        self.snapshot = Some(Snapshot { at, kv: kv.clone(), rest: self.keys.clone(), begins: true });
        (self.next, self.told, self.at, self.is_stuck) =
            (kv.revision().plus(1), Told::default(), None, false);
    }

    /// Tells the watcher the rest of a change, as far as the answer has room and the reader may look. False if there is
    /// more.
    fn hear(
        &mut self,
        kv: &Kv,
        change: &KeysChange<'_>,
        reader: &mut Reader<'_>,
        items: &mut Vec<Changed>,
    ) -> bool {
        let (mut begin, mut gone) = (0, KeyRanges::default());
        for (at, written) in change.written.iter().enumerate() {
            let is_new = at >= self.told.writes;
            let is_heard = match written {
                Written::Put { key, bytes, created, version, lease } => {
                    let value = begin..begin + *bytes as usize;
                    begin = value.end;
                    let is_wanted = is_new && self.keys.contains(key);
                    !is_wanted || {
                        let (key, value) = (key.clone(), Some(change.values.slice(value)));
                        let (created, modified) = (*created, change.at.plus(1));
                        let now =
                            KeyValue { key, value, created, modified, version: *version, lease: *lease };
                        self.hear_of(now, change.at, reader, items)
                    }
                }
                Written::Delete { keys, .. } => {
                    let is_heard = !is_new || self.hear_deletion(kv, keys, &gone, change.at, reader, items);
                    gone.add_keys(keys);
                    is_heard
                }
            };
            if !is_heard {
                return false;
            }
            if is_new {
                self.told = Told { writes: at + 1, next: None };
            }
        }
        true
    }

    fn hear_of(
        &self,
        now: KeyValue,
        before: Revision,
        reader: &mut Reader<'_>,
        items: &mut Vec<Changed>,
    ) -> bool {
        let changed = reader.tell((now, before), self.previous, items.is_empty());
        let is_heard = changed.is_some();
        items.extend(changed);
        is_heard
    }

    /// Tells the watcher which keys a write has deleted, without those that an earlier write of the same revision had
    /// deleted.
    fn hear_deletion(
        &mut self,
        kv: &Kv,
        keys: &Keys,
        gone: &KeyRanges,
        before: Revision,
        reader: &mut Reader<'_>,
        items: &mut Vec<Changed>,
    ) -> bool {
        let rest = self.told.next.as_ref().map(|next| keys.from(next, false));
        let rest = rest.as_ref().unwrap_or(keys).common(&self.keys);
        let at = before.plus(1);
        let deleted = |rest| match keys {
            // The view may have forgotten it.
            Keys::One(key) => Box::new([(key.clone(), true)].into_iter()),
            Keys::Between { .. } => kv.deleted_at(rest, at),
        };
        for (key, is_deleted) in rest.iter().flat_map(deleted) {
            reader.charge_old_read(&key);
            let is_told = !reader.is_spent() && {
                let now = KeyValue {
                    key: key.clone(),
                    value: None,
                    created: at,
                    modified: at,
                    version: 0,
                    lease: None,
                };
                !is_deleted || gone.contains(&key) || self.hear_of(now, before, reader, items)
            };
            if !is_told {
                self.told.next = Some(key);
                return false;
            }
        }
        true
    }

    /// Whether only the view knows which of this watcher's keys a write has changed.
    fn is_unsaid(&self, written: &Written) -> bool {
        matches!(written, Written::Delete { keys: keys @ Keys::Between { .. }, .. } if keys.common(&self.keys).is_some())
    }

    /// The keys that it watches.
    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Lets a watcher that has received everything go on with this revision, which the entry `at` made. False if it
    /// waits for a later one.
    pub(super) fn go_to(&mut self, revision: Revision, at: Index) -> bool {
        let has_come = revision >= self.next;
        if has_come {
            (self.next, self.told, self.at) = (revision, Told::default(), Some(at));
        }
        has_come
    }

    /// Whether the watcher does not know yet that it has received everything up to the newest revision.
    pub(super) fn is_owed(&self, newest: Revision) -> bool {
        self.until < newest
    }

    /// An entry at or before the one with the next change. `None` if there is no such change, or if the watcher still
    /// reads a snapshot.
    pub(super) fn next_entry(&self, applied: Applied<'_>) -> Option<Index> {
        let is_there = self.snapshot.is_none() && self.next <= applied.machine().kv().revision();
        let at = || self.at.unwrap_or_else(|| applied.state.revisions().at_or_before(self.next.0));
        is_there.then(|| at().max(applied.log().first_index()))
    }

    /// The next changes, of about `bytes_max`. `round` is the current one of `readers.rs`.
    ///
    /// # Errors
    /// If the log cannot be read. This broker must stop.
    pub(super) fn read(
        &mut self,
        applied: Applied<'_>,
        bytes_max: usize,
        wait: Wait,
        round: u64,
        lately: &mut Option<Lately>,
    ) -> Result<Found, Halt> {
        let is_void = |snapshot: &Snapshot| applied.is_void(snapshot.at);
        let first = if self.replays { applied.first_logged_change() } else { applied.first_change() };
        if self.snapshot.as_ref().map_or(self.next < first || self.is_stuck, is_void) {
            match sequor_wal::bugs::is_planted("compaction-swallows-changes") {
                true => {
                    (self.next, self.told, self.at) =
                        (applied.machine().kv().oldest(), Told::default(), None);
                }
                false => self.start_over(applied.machine()),
            }
        }
        let newest = applied.machine().kv().revision();
        lately.take_if(|lately| self.snapshot.is_some() || !lately.is_for(self, newest));
        let before = self.clone();
        let values = applied.values(wait);
        let changes = match (self.snapshot.take(), &*lately) {
            (Some(snapshot), _) => tell_snapshot(snapshot, self, &values, bytes_max),
            (None, Some(lately)) => {
                (self.next, self.told, self.at) = lately.to.clone();
                Some(lately.changes.clone())
            }
            (None, None) => self.changes_from_log(applied, &values, bytes_max, round)?,
        };
        let lacking = values.into_lacking()?;
        if !lacking.is_empty() {
            *self = before;
            return Ok(Found::Lacks(lacking));
        }
        let Some(changes) = changes else { return Ok(Found::Nothing) };
        (self.round, self.until) = (round, changes.until.unwrap_or(self.until));
        if lately.is_none() && !changes.begins && self.snapshot.is_none() && before.next <= newest {
            let from = (before.next, before.told);
            let (keys, previous) = (self.keys.clone(), self.previous);
            let to = (self.next, self.told.clone(), self.at);
            *lately = Some(Lately { newest, keys, previous, from, to, changes: changes.clone() });
        }
        Ok(Found::Answer(Response::Changes(changes)))
    }

    fn changes_from_log(
        &mut self,
        applied: Applied<'_>,
        values: &LogValues<'_>,
        bytes_max: usize,
        round: u64,
    ) -> Result<Option<Changes>, Halt> {
        let (kv, last) = (applied.machine().kv(), applied.state.index());
        // Each holder of a lock watches its key. Thousands of them must not each search the log for nothing.
        if let Keys::One(key) = &self.keys
            && kv.modified(key).is_some_and(|modified| modified < self.next)
        {
            self.go_to(kv.revision().plus(1), last + 1);
        }
        let mut changes = Changes::default();
        let mut reader = Reader::of_page(kv, kv.revision(), values).with_room(bytes_max);
        let mut index = self.next_entry(applied).unwrap_or(last + 1);
        let mut looked_at = 0;
        'log: while index <= last && self.next <= kv.revision() && looked_at < LOOK_BYTES_MAX {
            let (bytes, effects) = applied.effects_at(index)?;
            looked_at += bytes;
            for effect in effects {
                let effect = effect?;
                let Some(change) = effect.change_of_keys() else { continue };
                let revision = change.at.plus(1);
                if revision < self.next {
                    continue;
                }
                self.is_stuck =
                    revision < kv.oldest() && change.written.iter().any(|written| self.is_unsaid(written));
                if self.is_stuck || !self.hear(kv, &change, &mut reader, &mut changes.items) {
                    break 'log;
                }
                (self.next, self.told) = (revision.plus(1), Told::default());
            }
            index += 1;
        }
        self.at = Some(index);
        let until = Revision(self.next.0.saturating_sub(1));
        // A watcher that has received only a part of a revision has the state of no revision.
        changes.until = (self.told == Told::default()).then_some(until);
        let has_looked_enough = looked_at >= LOOK_BYTES_MAX || reader.is_spent();
        let is_due = round > self.round && until > self.until || has_looked_enough || self.is_stuck;
        Ok((!changes.items.is_empty() || is_due).then_some(changes))
    }
}

fn tell_snapshot(
    mut snapshot: Snapshot,
    watcher: &mut Watcher,
    values: &LogValues<'_>,
    bytes_max: usize,
) -> Option<Changes> {
    let revision = snapshot.kv.revision();
    let read = |bytes_max| {
        let reader = Reader::of_page(&snapshot.kv, revision, values).with_room(bytes_max);
        reader.into_selection(&Query::new(snapshot.rest.clone()))
    };
    // An error is not lost here: the values remember it.
    let selection = read(bytes_max).ok()?;
    let selection = if selection.items.is_empty() && selection.rest.is_some() {
        read(usize::MAX).ok()?
    } else {
        selection
    };
    let items = selection.items.into_iter().map(|now| Changed { now, previous: None });
    let mut changes = Changes { begins: snapshot.begins, items: items.collect(), until: None };
    match selection.rest {
        Some(rest) => {
            (snapshot.rest, snapshot.begins) = (rest, false);
            watcher.snapshot = Some(snapshot);
        }
        None => changes.until = Some(revision),
    }
    Some(changes)
}
