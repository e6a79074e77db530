//! Where a core starts: a state, and the entry after which that state is valid.
//!
//! Before the first entry of a cluster, the state is the genesis. Later it comes from a checkpoint that
//! [`Core::checkpoint`] has made. A checkpoint has the sections of the state (`checkpoint.rs`) and two more:
//!
//! ```text
//! section          content (postcard)
//! 6  positions     two Positions: where the log holds which offset, and which revision
//! 11 log           Index: the log of this broker begins with this entry or an earlier one, or it has lost files
//! ```
//!
//! The log adds its table of old segments, which a start need not read.

use sequor_client::protocol::ClusterId;
use sequor_state::checkpoint::StateError;
use sequor_state::cluster::genesis::{Genesis, GenesisError, read, section};
use sequor_state::machine::Machine;
use sequor_wal::{Checkpoint, Index, Log, Position, Section, Table};

use super::positions::Positions;
use super::retention::Needs;
use super::state::State;
use crate::core::{Core, Halt};

const POSITIONS: u32 = 6;
const LOG: u32 = 11;

/// A state from which a core can go on.
#[derive(Clone, Debug)]
pub struct Start {
    position: Position,
    pub(in crate::core) state: Machine,
    pub(in crate::core) positions: Positions,
    pub(in crate::core) revisions: Positions,
    /// What the log of this broker holds up to about there.
    segments: Option<Table>,
    /// That log begins with this entry or an earlier one.
    begins_by: Index,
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

    /// The state as a checkpoint. A core can go on from it later.
    ///
    /// # Errors
    /// If the state does not match its hash, which means a bug in this program.
    pub fn checkpoint(&self) -> Result<Checkpoint, StateError> {
        self.checkpoint_with(&self.needs())
    }

    /// The same, for a caller who knows already what the state [needs](Self::needs).
    ///
    /// # Errors
    /// As of [`Self::checkpoint`].
    pub fn checkpoint_with(&self, needs: &Needs) -> Result<Checkpoint, StateError> {
        let mut sections = self.state.encode()?;
        sections.push(Section::new(POSITIONS, section(&(&self.positions, &self.revisions))));
        let begins = self.segments.as_ref().map_or(0, |table| table.start().index + 1);
        sections.push(Section::new(LOG, section(&self.begins_by.max(needs.first()).max(begins))));
        sections.extend(self.segments.as_ref().map(Table::section));
        let Position { index, term, chain } = self.position;
        Ok(Checkpoint { index, term, chain, sections })
    }

    /// The same state, after another entry.
    pub(in crate::core) fn at(self, position: Position) -> Self {
        Self { position, ..self }
    }

    /// The same state, for another log.
    pub(in crate::core) fn holding(self, segments: Option<Table>) -> Self {
        Self { segments, ..self }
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

impl State {
    /// The state as it is now, with the log of this broker. It shares its memory. This broker may soon remove the log
    /// before the entry `removes_before`.
    ///
    /// # Errors
    /// [`Halt::Log`] if the log cannot be read there.
    pub(in crate::core) fn freeze(&self, log: &Log, removes_before: Index) -> Result<Start, Halt> {
        let position = log.position(self.index())?.expect("what is applied is in the log");
        let (positions, revisions) = (self.positions().clone(), self.revisions().clone());
        let (state, segments) = (self.machine().clone(), Some(log.table(self.index())));
        Ok(Start { position, state, positions, revisions, segments, begins_by: removes_before })
    }
}

impl Core {
    /// The state up to [`Core::applied_index`], as it is now. It shares its memory with the core.
    ///
    /// # Errors
    /// [`Halt::Log`] if the log cannot be read there.
    pub fn freeze(&self) -> Result<Start, Halt> {
        self.state.freeze(self.log(), self.retention.removes_before())
    }

    /// The checkpoint of the state before the first entry, as every data directory has it.
    #[must_use]
    pub fn first_checkpoint(&self) -> Checkpoint {
        self.state.machine().genesis().checkpoint(self.settings.cluster)
    }

    /// A checkpoint of the state up to [`Core::applied_index`].
    ///
    /// # Errors
    /// As of [`Core::freeze`]. [`Halt::State`] if the state does not match its hash. The broker must stop.
    pub fn checkpoint(&self) -> Result<Checkpoint, Halt> {
        self.freeze()?.checkpoint().map_err(Halt::State)
    }
}
