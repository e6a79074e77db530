//! Restoring: how the state and the log of a cluster become those of a new one.
//!
//! ```text
//!   old state ──► replay: apply the log ──► renewed: new members, nobody holds anything ──► first state of the new cluster
//! ```
//!
//! The new cluster keeps the records, names, keys and positions, and also the entries of the old log, which hold them.
//! But it never applies those entries again: its state begins after them. So its log must not begin with entry 1. Else
//! a new broker would apply all of it to the genesis, and get the state of the old cluster.

use sequor_protocol::Offset;
use sequor_state::cluster::genesis::{GenesisError, Member};
use sequor_state::effect::{self, Effect, Effects, EntryError, LEVEL};
use sequor_wal::{Entry, Log, Position, Table};

use super::positions::Positions;
use super::state::State;
use crate::core::{Halt, Start};

/// The part of an entry that comes before the record at `until`. None if nothing of it does. Also returns whether that
/// record is in it.
///
/// Requests stay whole: if a batch or a transaction has records on both sides, it goes.
///
/// # Errors
/// If the entry cannot be read.
pub fn up_to(entry: Entry, until: Offset) -> Result<(Option<Entry>, bool), EntryError> {
    if entry.data.is_empty() {
        return Ok((Some(entry), false));
    }
    let effects = Effects::open(entry.data.clone())?;
    let (envelope, mut kept) = (effects.envelope, Vec::new());
    for effect in effects {
        let effect = effect?;
        if let Effect::Append(done) = &effect
            && done.stamp.offset.plus(done.op.batch.count().into()) > until
        {
            // What a transaction does to keys comes right before its records.
            kept.pop_if(|before| {
                matches!(before, Effect::Commit(commit) if commit.op.producer == done.op.batch.producer())
            });
            let data = effect::encode(envelope, &kept);
            return Ok(((!kept.is_empty()).then_some(Entry { data, ..entry }), true));
        }
        kept.push(effect);
    }
    Ok((Some(entry), false))
}

/// When the leader wrote an entry, by its wall clock: milliseconds since 1970. None if the entry has no data.
#[must_use]
pub fn written_at(entry: &Entry) -> Option<u64> {
    Effects::open(entry.data.clone()).ok().map(|effects| effects.envelope.wall_ms)
}

impl Start {
    /// The state before the first entry, which also holds after an entry without data.
    #[must_use]
    pub fn after_nothing(self, position: Position) -> Self {
        assert_eq!(self.index(), 0, "a later state belongs to its entry");
        Self { position, ..self }
    }

    /// The same state, for a broker whose log has this table.
    #[must_use]
    pub fn with_segments(&self, table: Table) -> Self {
        Self { segments: Some(table), ..self.clone() }
    }

    /// The state after the last entry of `log`.
    ///
    /// # Errors
    /// If an entry cannot be read, or does not follow from the state.
    ///
    /// # Panics
    /// If this state does not [fit](Start::fits) the log.
    pub fn replay(self, log: &Log) -> Result<Self, Halt> {
        assert!(self.fits(log), "the log does not hold the entry after which the state holds");
        let mut state = State::new(self, log.first_index(), LEVEL);
        for index in state.index() + 1..=log.last_index() {
            state.apply(&log.entry(index)?, None, |_| {})?;
        }
        state.freeze(log, 0)
    }

    /// The first state of a new cluster with these members, which is made at `now_s`: seconds since 1970.
    ///
    /// # Errors
    /// If the members make no cluster.
    pub fn renewed(mut self, members: Vec<Member>, now_s: u64) -> Result<Self, GenesisError> {
        let genesis = self.state.genesis_for(members)?;
        self.state.begin_again(&genesis, now_s);
        // The next record has a mark. So whoever looks for it does not walk through the old log, whose revisions are
        // those of the old cluster.
        self.positions.mark_next();
        self.revisions = Positions::default();
        Ok(self)
    }
}
