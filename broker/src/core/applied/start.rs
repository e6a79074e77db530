//! Where a core starts: a state, and the entry after which that state is valid.
//!
//! Before the first entry of a cluster, the state is the genesis. Later it comes from a checkpoint that
//! `Core::checkpoint` has made. A checkpoint has the sections of the state (`checkpoint.rs`) and two more:
//!
//! ```text
//! section          content (postcard)
//! 6  positions     two Positions: where the log holds which offset, and which revision
//! 11 log           Index: the log of this broker begins with this entry or an earlier one, or it has lost files
//! ```
//!
//! The log adds its table of old segments, which a start need not read. `newest` in `io/checkpoints.rs` loads a
//! checkpoint from the disk.

use sequor_protocol::{ClusterId, Revision};
use sequor_state::checkpoint::StateError;
use sequor_state::cluster::genesis::{Genesis, GenesisError, read, section};
use sequor_state::machine::Machine;
use sequor_wal::{Checkpoint, CheckpointError, Disk, Haste, Index, Log, Position, Section, Table};
use thiserror::Error;

use super::positions::Positions;

const POSITIONS: u32 = 6;
const LOG: u32 = 11;

/// A state from which a core can go on.
#[derive(Clone, Debug)]
pub struct Start {
    pub(super) position: Position,
    pub(super) state: Machine,
    pub(in crate::core) positions: Positions,
    pub(in crate::core) revisions: Positions,
    /// What the log of this broker holds up to about there.
    pub(super) segments: Option<Table>,
    /// That log begins with this entry or an earlier one.
    pub(super) begins_by: Index,
}

/// Why a checkpoint does not count. The broker keeps its older checkpoints, and the log after them.
#[derive(Debug, Error)]
pub enum SaveError {
    /// The file could not be written or read.
    #[error(transparent)]
    File(#[from] CheckpointError),
    /// The file was gone before it was read back.
    #[error("another process has removed the checkpoint")]
    Missing,
    /// The file does not give the state that was written.
    #[error("the checkpoint cannot be read back")]
    State(#[from] StateError),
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
pub(super) fn needed_by(
    state: &Machine,
    positions: &Positions,
    revisions: &Positions,
    next: Index,
) -> (Index, Index) {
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
    /// The state before the first entry of a cluster.
    #[must_use]
    pub fn genesis(cluster: ClusterId, genesis: &Genesis) -> Self {
        let position = Position::start(&cluster.0);
        let (positions, revisions) = Default::default();
        let begins_by = Index::MAX;
        Self { position, state: Machine::new(genesis), positions, revisions, segments: None, begins_by }
    }

    /// Reads a checkpoint.
    ///
    /// # Errors
    /// If a section is missing, unknown, malformed or of a newer version, or if the state does not match its hash.
    pub fn read(checkpoint: &Checkpoint) -> Result<Self, StateError> {
        let others = [POSITIONS, LOG, Table::SECTION];
        let sections = checkpoint.sections.iter().filter(|section| !others.contains(&section.id));
        let state = Machine::decode(sections.map(|section| (section.id, section.content())))?;
        let (positions, revisions) = match checkpoint.section(POSITIONS) {
            Some(content) => read(POSITIONS, &content)?,
            None if checkpoint.index == 0 => Default::default(),
            None => return Err(GenesisError::Missing { id: POSITIONS }.into()),
        };
        let segments = Table::read(checkpoint);
        let begins_by = checkpoint.section(LOG).map_or(Ok(Index::MAX), |content| read(LOG, &content))?;
        Ok(Self { position: checkpoint.position(), state, positions, revisions, segments, begins_by })
    }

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

    /// Writes the state as a checkpoint, and reads it back as a start would. Returns what the state needs, and the size
    /// of the checkpoint in bytes. Blocks until the disk has answered. The copy that is read back takes about twice
    /// that much memory for a moment.
    ///
    /// # Errors
    /// Returns [`SaveError::File`] if the disk fails, or if the checkpoint would exceed 512 MiB. Returns
    /// [`SaveError::State`] if no broker could start from it, which means a bug. The file is removed then.
    pub fn save(&self, disk: &dyn Disk, haste: &Haste) -> Result<(Needs, u64), SaveError> {
        let needs = self.needs();
        let checkpoint = self.checkpoint_with(&needs);
        checkpoint.save(disk, haste)?;
        let bytes = checkpoint.sections.iter().map(|section| section.len() as u64).sum();
        drop(checkpoint);
        let written = Checkpoint::load(disk, self.index())?.ok_or(SaveError::Missing)?;
        if let Err(error) = Self::read(&written) {
            Checkpoint::remove(disk, self.index())?;
            return Err(error.into());
        }
        Ok((needs, bytes))
    }

    /// The state as a checkpoint. A core can go on from it later.
    #[must_use]
    pub fn checkpoint(&self) -> Checkpoint {
        self.checkpoint_with(&self.needs())
    }

    fn checkpoint_with(&self, needs: &Needs) -> Checkpoint {
        let mut sections = self.state.encode();
        sections.push(Section::new(POSITIONS, section(&(&self.positions, &self.revisions))));
        let begins = self.segments.as_ref().map_or(0, |table| table.start().index + 1);
        sections.push(Section::new(LOG, section(&self.begins_by.max(needs.first()).max(begins))));
        sections.extend(self.segments.as_ref().map(Table::section));
        let Position { index, term, chain } = self.position;
        Checkpoint { index, term, chain, sections }
    }

    /// The entry after which the state is valid.
    #[must_use]
    pub fn position(&self) -> Position {
        self.position
    }

    /// Index of that entry.
    #[must_use]
    pub fn index(&self) -> Index {
        self.position.index
    }

    /// The table of the segments that a start need not read, if the broker whose checkpoint this is has one.
    #[must_use]
    pub fn segments(&self) -> Option<&Table> {
        self.segments.as_ref()
    }

    /// The log of the broker whose checkpoint this is begins with this entry or an earlier one. Otherwise it has lost
    /// files.
    #[must_use]
    pub fn log_begins_by(&self) -> Index {
        self.begins_by
    }

    /// The state.
    #[must_use]
    pub fn state(&self) -> &Machine {
        &self.state
    }

    /// Whether the log holds the entry after which the state is valid, and not another one in its place.
    #[must_use]
    pub fn fits(&self, log: &Log) -> bool {
        log.position(self.position.index).is_ok_and(|held| held == Some(self.position))
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::{BrokerId, IdempotencyKey, Revision};
    use sequor_state::cluster::genesis::Member;
    use sequor_state::ops::{Commit, Done, Effect};
    use sequor_wal::disk::memory::MemoryDisk;

    use super::*;

    #[test]
    fn a_checkpoint_that_cannot_be_read_back_is_removed() {
        let member = Member { id: BrokerId(1), address: "broker-1:7400".into(), certificate: [1; 32] };
        let genesis = Genesis::new(vec![member], Default::default()).unwrap();
        let (mut start, disk) = (Start::genesis(ClusterId([7; 16]), &genesis), MemoryDisk::new());
        start.position.index = 1;
        start.save(&disk, &Haste::at_once()).unwrap();

        // To apply a commit twice, without deciding it, counts its idempotency key twice in the hash.
        let once = Some(IdempotencyKey { id: [1; 16], until_ms: 1000 });
        let op = Commit { once, ..Commit::unasked(Revision(1), Vec::new(), Default::default()) };
        (0..2).for_each(|_| _ = start.state.absorb(&Effect::Commit(Done { op: op.clone(), stamp: () })));
        start.position.index = 2;
        let error = start.save(&disk, &Haste::at_once()).unwrap_err();
        assert!(matches!(error, SaveError::State(StateError::Hash { .. })), "{error:?}");
        assert_eq!(Checkpoint::list(&disk).unwrap(), [1]);
    }
}
