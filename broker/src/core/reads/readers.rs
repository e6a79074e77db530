//! The clients that read the log or follow keys at this broker, and whose turn it is.
//!
//! A reader is here from the moment when its request is granted. It leaves when it wants no more, or when this broker
//! no longer leads. The broker prepares at most [`DELIVERIES_AHEAD_MAX`] deliveries that the reader has not taken
//! yet. So a slow reader costs only a little memory, and does not delay the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use sequor_protocol::{Keys, Offset, RequestId};
use sequor_state::cluster::access::Need;
use sequor_state::keys::key_ranges::KeyRanges;
use sequor_state::keys::kv::Written;
use sequor_state::ops::KeysChange;
use sequor_wal::{Fetch, Index, Wait};

use super::interest::{Interest, Key};
use super::watcher::{Lately, Watcher};
use super::{Found, Subscription, Tries};
use crate::core::Halt;
use crate::core::applied::state::Applied;
use crate::core::clients::{Caller, StreamId};
use crate::core::time::Time;

/// Deliveries of one subscription, at most, that the driver has polled and the reader has not taken. Count.
pub const DELIVERIES_AHEAD_MAX: usize = 2;

/// How often a watcher whose keys do not change learns the newest revision, if that has changed. Microseconds.
const PROGRESS_US: u64 = 1_000_000;

/// What a reader reads.
#[derive(Debug)]
pub(super) enum Source {
    /// The log.
    Log(Subscription),
    /// Changes of keys.
    Keys(Box<Watcher>),
}

/// What a reader does until its next delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    /// It has read everything, and waits for more.
    Idle,
    /// It has not taken enough of what it was sent.
    Busy,
    /// It is in the queue.
    Due,
    /// Its next piece is being read from the disk.
    Aside,
}

#[derive(Debug)]
pub(super) struct Reader {
    pub(super) caller: Caller,
    source: Source,
    /// Deliveries that the reader has not taken yet. The answer to its request counts as one, too. Count.
    ahead: usize,
    turn: Turn,
    tries: Tries,
}

impl Reader {
    pub(super) fn key(&self) -> Key {
        (self.caller.stream, self.caller.id)
    }

    /// What it touches.
    pub(super) fn need(&self) -> Need {
        match &self.source {
            Source::Log(_) => Need::READ_LOG,
            Source::Keys(watcher) => Need::read(watcher.keys()),
        }
    }

    /// What to fetch before it can go on. This looks only at its next entry, because the system reads the following
    /// ones ahead.
    pub(super) fn lacks_next(&self, applied: Applied<'_>) -> Option<Fetch> {
        let next = match &self.source {
            Source::Log(subscription) => subscription.next_entry(applied),
            Source::Keys(watcher) => watcher.next_entry(applied),
        };
        // The last entry was just applied, so it is in memory.
        let next = next.filter(|next| *next < applied.state.index() && self.tries.wait() == Wait::Never)?;
        applied.lacks(next)
    }

    /// What it gets next. `round` is the current one of [`Readers`].
    pub(super) fn read(
        &mut self,
        applied: Applied<'_>,
        bytes_max: usize,
        round: u64,
        lately: &mut Option<Lately>,
    ) -> Result<Found, Halt> {
        match &mut self.source {
            Source::Log(subscription) => subscription.read(applied, bytes_max),
            Source::Keys(watcher) => watcher.read(applied, bytes_max, self.tries.wait(), round, lately),
        }
    }

    /// The same reader, who gets another delivery.
    pub(super) fn served(self) -> Self {
        Self { ahead: self.ahead + 1, tries: Tries::default(), ..self }
    }

    /// The same reader, who has read everything.
    pub(super) fn idle(self) -> Self {
        Self { turn: Turn::Idle, ..self }
    }

    /// The same reader, who waits for the disk.
    pub(super) fn aside(self) -> Self {
        Self { turn: Turn::Aside, tries: self.tries.more(), ..self }
    }
}

/// All readers.
///
/// Invariants:
/// 1. `due` holds the readers whose turn is [`Turn::Due`], and perhaps some that have left.
/// 2. `tails` and `interest` hold the readers whose turn is [`Turn::Idle`]. Nothing was written for them since they had
///    their last turn.
#[derive(Debug, Default)]
pub(super) struct Readers {
    all: BTreeMap<Key, Reader>,
    /// The readers in the order of their turns.
    due: VecDeque<Key>,
    /// Idle readers of the log.
    tails: BTreeSet<Key>,
    /// Idle watchers of keys.
    interest: Interest,
    /// The end of the log when the broker last looked for readers with something to read.
    seen: Offset,
    /// Counts the rounds in which all watchers learn the newest revision.
    pub(super) round: u64,
    seen_round: u64,
    next_round: Time,
}

impl Readers {
    /// Lets a client read.
    pub(super) fn add(&mut self, caller: Caller, source: Source) {
        let reader = Reader { caller, source, ahead: 1, turn: Turn::Busy, tries: Tries::default() };
        self.put_back(reader);
    }

    /// Gives a reader that is not idle a turn, if it has room for another delivery.
    fn wait(&mut self, key: Key) {
        if let Some(reader) = self.all.get_mut(&key)
            && reader.turn == Turn::Busy
            && reader.ahead < DELIVERIES_AHEAD_MAX
        {
            reader.turn = Turn::Due;
            self.due.push_back(key);
        }
    }

    /// Lets time pass.
    pub(super) fn tick(&mut self, now: Time) {
        if now >= self.next_round {
            self.round += 1;
            self.next_round = now + PROGRESS_US;
        }
    }

    /// Wakes the idle watchers whom a change of keys concerns. The entry `index` made the change.
    pub(super) fn note(&mut self, change: &KeysChange<'_>, index: Index) {
        if self.interest.is_empty() {
            return;
        }
        let mut changed = KeyRanges::default();
        for written in change.written {
            match written {
                Written::Put { key, .. } => changed.add_keys(&Keys::One(key.clone())),
                Written::Delete { keys, .. } => changed.add_keys(keys),
            }
        }
        for key in self.interest.concerned(&changed) {
            if let Some(Reader { source: Source::Keys(watcher), .. }) = self.all.get_mut(&key)
                && watcher.go_to(change.at.plus(1), index)
            {
                self.wake(key);
            }
        }
    }

    /// Gives a turn to every idle reader for which there may be something new, but for what [`Readers::note`] has seen.
    pub(super) fn look(&mut self, applied: Applied<'_>) {
        let (end, revision) = (applied.machine().end(), applied.machine().kv().revision());
        let next = applied.state.index() + 1;
        if self.seen != end {
            self.seen = end;
            std::mem::take(&mut self.tails).into_iter().for_each(|key| self.wake(key));
        }
        if self.seen_round != self.round {
            self.seen_round = self.round;
            let owed = self.all.iter_mut().filter_map(|(key, reader)| match &mut reader.source {
                Source::Keys(watcher) if reader.turn == Turn::Idle && watcher.is_owed(revision) => {
                    watcher.go_to(revision.plus(1), next).then_some(*key)
                }
                _ => None,
            });
            owed.collect::<Vec<_>>().into_iter().for_each(|key| self.wake(key));
        }
    }

    /// Ends the idleness of a reader.
    fn wake(&mut self, key: Key) {
        self.forget_idle(key);
        self.resume(key);
    }

    fn forget_idle(&mut self, key: Key) {
        match self.all.get(&key) {
            Some(Reader { turn: Turn::Idle, source: Source::Keys(watcher), .. }) => {
                self.interest.remove(key, watcher.keys());
            }
            Some(Reader { turn: Turn::Idle, source: Source::Log(_), .. }) => _ = self.tails.remove(&key),
            _ => {}
        }
    }

    /// Takes out some reader.
    pub(super) fn dismiss_one(&mut self) -> Option<Caller> {
        let Some((&key, &Reader { caller, .. })) = self.all.first_key_value() else {
            self.due.clear();
            return None;
        };
        self.remove(key);
        Some(caller)
    }

    /// Notes that a reader has room for another delivery.
    pub(super) fn handle_taken(&mut self, key: Key) {
        if let Some(reader) = self.all.get_mut(&key) {
            reader.ahead = reader.ahead.saturating_sub(1);
            self.wait(key);
        }
    }

    /// Forgets the readers on a stream.
    pub(super) fn forget(&mut self, stream: StreamId) {
        let own = (stream, RequestId(0))..=(stream, RequestId(u64::MAX));
        let left: Vec<_> = self.all.range(own).map(|(key, _)| *key).collect();
        left.into_iter().for_each(|key| self.remove(key));
    }

    pub(super) fn remove(&mut self, key: Key) {
        self.forget_idle(key);
        self.all.remove(&key);
    }

    /// Takes out the reader whose turn it is. The caller puts it back, unless the subscription has ended.
    pub(super) fn take_next(&mut self) -> Option<Reader> {
        let next = std::iter::from_fn(|| self.due.pop_front()).find_map(|key| self.all.remove(&key));
        next.map(|reader| Reader { turn: Turn::Busy, ..reader })
    }

    /// Lets a reader go on. It was idle, or the data for which it waits was read from the disk.
    pub(super) fn resume(&mut self, key: Key) {
        if let Some(reader) = self.all.get_mut(&key) {
            reader.turn = Turn::Busy;
            self.wait(key);
        }
    }

    pub(super) fn put_back(&mut self, reader: Reader) {
        let key = reader.key();
        match (reader.turn, &reader.source) {
            (Turn::Idle, Source::Log(_)) => _ = self.tails.insert(key),
            (Turn::Idle, Source::Keys(watcher)) => self.interest.add(key, watcher.keys().clone()),
            _ => {}
        }
        self.all.insert(key, reader);
        self.wait(key);
    }
}
