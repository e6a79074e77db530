//! What a broker has applied, and where its log holds that.
//!
//! Only [`State::apply`] changes the state, entry by entry. Everybody else reads it. Who also needs old entries reads
//! through [`Applied`].

use std::cell::Cell;

use bytes::Bytes;
use sequor_protocol::{Revision, StateHash};
use sequor_state::effect::{Effect, Effects, EntryError, Envelope};
use sequor_state::keys::kv::Kv;
use sequor_state::machine::Machine;
use sequor_wal::{Entry, Fetch, Index, Log, Wait};

use super::positions::{MS_PER_MARK, Positions};
use super::start::{Needs, Start, needed_by};
use super::values::LogValues;
use crate::core::Halt;
use crate::core::replica::{Replica, lacks};

/// The core keeps the hash of the state after each entry whose index is a multiple of this. So brokers that have
/// applied the log up to different entries can be compared. Entries.
const HASH_EVERY: Index = 1000;
/// Hashes that the core keeps. A follower that lags further behind than this cannot be compared. Count.
const HASHES_MAX: usize = 16;

/// See the file's header.
///
/// Invariant: `machine` is the state after all entries up to `index`. All of them are committed.
#[derive(Debug)]
pub(in crate::core) struct State {
    machine: Machine,
    index: Index,
    /// Where the log holds which offset.
    positions: Positions,
    /// Where the log holds which revision.
    revisions: Positions,
    /// The newest hashes of the state, each with its index.
    hashes: Vec<StateHash>,
    /// What a checkpoint needed when this broker last removed the beginning of its log. States before that checkpoint
    /// may need entries that are gone.
    cut_by: Option<Needs>,
    /// The newest feature level that this broker knows.
    known_level: u16,
}

impl State {
    /// Goes on from `start`, with a log that begins with the entry `first`.
    pub(in crate::core) fn new(start: Start, first: Index, known_level: u16) -> Self {
        let index = start.index();
        let Start { state: machine, positions, revisions, .. } = start;
        let (hashes, cut_by) = (Vec::new(), None);
        let mut state = Self { machine, index, positions, revisions, hashes, cut_by, known_level };
        state.begin_at(first);
        state
    }

    /// The state itself.
    pub(in crate::core) fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Index of the last applied entry.
    pub(in crate::core) fn index(&self) -> Index {
        self.index
    }

    pub(in crate::core) fn positions(&self) -> &Positions {
        &self.positions
    }

    pub(in crate::core) fn revisions(&self) -> &Positions {
        &self.revisions
    }

    pub(in crate::core) fn hashes(&self) -> &[StateHash] {
        &self.hashes
    }

    /// The state as it is now, with the log of this broker. It shares its memory. This broker may soon remove the log
    /// before the entry `removes_before`.
    ///
    /// # Errors
    /// [`Halt::Log`] if the log cannot be read there.
    pub(in crate::core) fn freeze(&self, log: &Log, removes_before: Index) -> Result<Start, Halt> {
        let position = log.position(self.index)?.expect("what is applied is in the log");
        let (positions, revisions) = (self.positions().clone(), self.revisions().clone());
        let (state, segments) = (self.machine().clone(), Some(log.table(self.index)));
        Ok(Start { position, state, positions, revisions, segments, begins_by: removes_before })
    }

    /// See [`needed_by`].
    pub(super) fn needed_now(&self) -> (Index, Index) {
        needed_by(&self.machine, &self.positions, &self.revisions, self.index + 1)
    }

    /// Notes that the log now begins with the entry `first`, because a checkpoint needs no earlier one.
    pub(in crate::core) fn cut(&mut self, first: Index, by: Needs) {
        self.cut_by = Some(by);
        self.begin_at(first);
    }

    fn begin_at(&mut self, first: Index) {
        self.positions.begin_at(first);
        self.revisions.begin_at(first);
    }

    /// Applies the next committed entry. `keys` are those after it, if this broker has computed them already, as its
    /// leader. `notice` hears of each effect.
    ///
    /// # Errors
    /// Why this broker must stop.
    pub(in crate::core) fn apply(
        &mut self,
        entry: &Entry,
        keys: Option<Kv>,
        notice: impl FnMut(&Effect),
    ) -> Result<(), Halt> {
        assert_eq!(entry.index, self.index + 1, "entries are applied in order, each once");
        if !entry.data.is_empty() {
            self.apply_effects(entry, keys, notice)?;
        }
        self.index = entry.index;
        if self.index.is_multiple_of(HASH_EVERY) {
            if self.hashes.len() == HASHES_MAX {
                self.hashes.remove(0);
            }
            self.hashes.push(StateHash { index: self.index, hash: self.machine.hash() });
        }
        Ok(())
    }

    fn apply_effects(
        &mut self,
        Entry { index, data, .. }: &Entry,
        keys: Option<Kv>,
        mut notice: impl FnMut(&Effect),
    ) -> Result<(), Halt> {
        let (index, bytes) = (*index, data.len());
        let damaged = |cause| Halt::Entry { index, cause };
        let (end, revision) = (self.machine.end(), self.machine.kv().revision());
        let effects = Effects::open(data.clone()).map_err(damaged)?;
        let Envelope { level, log_time_ms, .. } = effects.envelope;
        if level > self.known_level {
            return Err(damaged(EntryError::NewerLevel(level)));
        }
        if log_time_ms / MS_PER_MARK > self.machine.log_time_ms() / MS_PER_MARK {
            self.positions.mark_next();
        }
        if !self.machine.begin(index, log_time_ms) {
            return Err(Halt::TimeFell { index, before: self.machine.log_time_ms(), found: log_time_ms });
        }
        for effect in effects {
            let effect = effect.map_err(damaged)?;
            let applied = match &keys {
                Some(_) => self.machine.apply_but_keys(&effect),
                None => self.machine.apply(&effect).map(drop),
            };
            applied.map_err(|cause| Halt::Mismatch { index, cause })?;
            notice(&effect);
        }
        if let Some(keys) = keys {
            self.machine.set_keys(keys);
        }
        match self.machine.end() > end {
            true => self.positions.note(end.0, index, bytes),
            false => self.positions.pass(bytes),
        }
        match self.machine.kv().revision() > revision {
            true => self.revisions.note(revision.0 + 1, index, bytes),
            false => self.revisions.pass(bytes),
        }
        Ok(())
    }

    /// Forgets the producers: see [`Machine::forget_producers`].
    #[cfg(sequor_bugs)]
    pub(in crate::core) fn forget_producers(&mut self) {
        self.machine.forget_producers();
    }
}

/// The state, and the log up to there. Whoever reads the past gets this, and nothing else of the core.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct Applied<'a> {
    pub(in crate::core) state: &'a State,
    pub(in crate::core) replica: &'a Replica,
    /// Counts the keys that somebody looks at.
    pub(in crate::core) effort: &'a Cell<usize>,
}

impl<'a> Applied<'a> {
    pub(in crate::core) fn machine(self) -> &'a Machine {
        &self.state.machine
    }

    /// The first revision whose change watchers can be told from this log.
    pub(in crate::core) fn first_change(self) -> Revision {
        let oldest = self.machine().kv().oldest();
        match self.state.cut_by {
            Some(needs) => needs.oldest.plus(1).max(oldest),
            // The log began later already when this broker started.
            None if self.log().first_index() > 1 => oldest.plus(1),
            None => oldest,
        }
    }

    /// The first revision from which on the log has all changes, though they may be compacted.
    pub(in crate::core) fn first_logged_change(self) -> Revision {
        // The first change of all makes revision 2.
        let marked = self.state.revisions.first_from(self.log().first_index());
        marked
            .map_or(Revision(u64::MAX), |first| Revision(if first > 2 { first } else { 0 }))
            .min(self.first_change())
    }

    /// Whether the log may lack what the state after this earlier entry needs.
    pub(in crate::core) fn is_void(self, index: Index) -> bool {
        self.state.cut_by.is_some_and(|by| index < by.state)
    }

    pub(in crate::core) fn log(self) -> &'a Log {
        self.replica.log()
    }

    /// The values of keys.
    pub(in crate::core) fn values(self, wait: Wait) -> LogValues<'a> {
        LogValues::new(self.replica, wait, self.effort)
    }

    /// What to fetch before the entry at `index` can be read without blocking. `None` if it is in memory.
    pub(in crate::core) fn lacks(self, index: Index) -> Option<Fetch> {
        lacks(self.log(), index)
    }

    /// The data of one entry. Empty if the entry has no effects.
    pub(in crate::core) fn data_at(self, index: Index) -> Result<Bytes, Halt> {
        Ok(self.log().entry(index)?.data)
    }

    /// The size of one entry, and its effects, in order.
    pub(in crate::core) fn effects_at(
        self,
        index: Index,
    ) -> Result<(usize, impl Iterator<Item = Result<Effect, Halt>> + use<>), Halt> {
        let damaged = move |cause| Halt::Entry { index, cause };
        let data = self.data_at(index)?;
        let bytes = data.len();
        let effects = (bytes > 0).then(|| Effects::open(data)).transpose().map_err(damaged)?;
        Ok((bytes, effects.into_iter().flatten().map(move |effect| effect.map_err(damaged))))
    }
}
