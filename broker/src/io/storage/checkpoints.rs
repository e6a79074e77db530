//! The checkpoints of a running broker, and the newest one that a start can use.
//!
//! A checkpoint holds the state after one entry. A start reads it and applies only the entries behind it. The log keeps
//! what the older of two checkpoints needs (`retention.rs` in the core). So one that cannot be written or read costs
//! time at the next start, and nothing else. If all are lost, the broker fetches one from another (`repair.rs`). A
//! checkpoint also holds a table of the old segments of the log, so that a start need not read them either.
//!
//! ```text
//!   driver: the state after entry N, frozen ──► keeper: sections ─► checkpoint-N, synced ─► read back ─► pruned
//! ```
//!
//! To freeze the state costs a few pointers. The keeper, a thread of its own, writes it.

use std::{io, sync::Arc};

use sequor_wal::{
    Checkpoint, CheckpointError, Disk, Haste, Index, Removal, SyncError, has_log, sections::FileError,
};

use crate::io::{DataError, causes::with_causes, host::DiskFailure, worker::{Order, Worker}};
use crate::core::{CHECKPOINTS_KEPT, Core, Needs, SaveError, Start};

/// A checkpoint is due after so much log, however few entries that is: a start reads what lies behind the checkpoint.
/// Bytes.
const LOG_BYTES: u64 = 256 << 20;
/// A large state is written less often: the log has to grow by this many times the size of the last checkpoint. Count.
const LOG_PER_STATE: u64 = 2;

/// Writes a checkpoint after so many entries, or after so much log. If one is damaged, it writes a new one at once.
#[derive(Debug)]
pub(in crate::io) struct Checkpoints {
    keeper: Worker<Keeping>,
    disk: Arc<dyn Disk>,
    every: u64,
    /// The newest one, or the one that is being written.
    newest: Index,
    /// How much log this broker had written when that one was frozen, and how much it has to write until the next.
    /// Bytes.
    written: u64,
    until_next: u64,
    is_busy: bool,
    /// A checkpoint is damaged.
    has_damaged: bool,
    /// Why the last checkpoint failed. None if it succeeded.
    pub(in crate::io) error: Option<String>,
}

/// What a broker needs for that: where, how often, and which one there is.
#[derive(Debug)]
pub(in crate::io) struct Schedule {
    pub(in crate::io) disk: Arc<dyn Disk>,
    pub(in crate::io) every: u64,
    pub(in crate::io) newest: Index,
    /// Whether there is one that cannot be read.
    pub(in crate::io) has_damaged: bool,
}

impl Checkpoints {
    pub(in crate::io) fn start(schedule: Schedule, ends: DiskFailure) -> io::Result<Self> {
        let Schedule { disk, every, newest, has_damaged } = schedule;
        let (keeper, until_next) = (Worker::start(ends)?, LOG_BYTES);
        Ok(Self {
            keeper,
            disk,
            every,
            newest,
            written: 0,
            until_next,
            is_busy: false,
            has_damaged,
            error: None,
        })
    }

    /// Notes that a checkpoint on the disk is damaged. From now on, the log has to hold what the others need.
    pub(in crate::io) fn handle_damage(&mut self, core: &mut Core) {
        self.has_damaged = true;
        core.forget_checkpoints();
    }

    /// Begins the next checkpoint if it is due, and has the part of the log removed that nobody needs any more.
    pub(in crate::io) fn look(&mut self, core: &mut Core) {
        while let Some(report) = self.keeper.try_report() {
            self.is_busy = false;
            let (needs, bytes) = match report {
                Ok(Kept::Saved { needs, bytes }) => (needs, bytes),
                Ok(Kept::Removed { segments }) => {
                    core.handle_removed(segments);
                    continue;
                }
                Ok(Kept::Failed(error)) => {
                    self.error = Some(error);
                    continue;
                }
                Err(_) => continue,
            };
            self.error = None;
            self.until_next = LOG_BYTES.max(bytes * LOG_PER_STATE);
            if let Some(removal) = core.handle_checkpoint(needs) {
                self.give(Keeping::Remove(removal));
            }
        }
        let written = core.log().counters().block_bytes;
        let every = if written >= self.written + self.until_next { 1 } else { self.every };
        let (newest, every) = if self.has_damaged { (0, 1) } else { (self.newest, every) };
        if self.is_busy || !core.is_checkpoint_due(newest, every) {
            return;
        }
        (self.newest, self.written) = (core.applied_index(), written);
        let first = std::mem::take(&mut self.has_damaged).then(|| core.first_checkpoint().into());
        match core.freeze() {
            Ok(state) => {
                let haste = if core.is_held_by_checkpoints() { Haste::at_once() } else { Haste::default() };
                self.give(Keeping::Save { state: state.into(), disk: Arc::clone(&self.disk), haste, first });
            }
            Err(error) => tracing::warn!(error = with_causes(&error), "no checkpoint is written"),
        }
    }

    fn give(&mut self, order: Keeping) {
        self.keeper.give(order);
        self.is_busy = true;
    }
}

/// What the keeper does.
#[derive(Debug)]
enum Keeping {
    /// Writes a state. With the `first` one, it also replaces what cannot be read. There is haste if somebody waits for
    /// the room that this makes.
    Save { state: Box<Start>, disk: Arc<dyn Disk>, haste: Haste, first: Option<Box<Checkpoint>> },
    /// Removes segments.
    Remove(Removal),
}

/// What the keeper has done.
#[derive(Debug)]
enum Kept {
    /// It has written a state of this size. Bytes.
    Saved { needs: Needs, bytes: u64 },
    /// It has removed so many files. Count.
    Removed { segments: u64 },
    /// It could not write a state, for this reason.
    Failed(String),
}

impl Order for Keeping {
    type Report = Kept;
    const WORKER: &'static str = "sequor-keeper";
    const IS_AWAITED: bool = false;

    fn carry_out(&self) -> Result<Kept, SyncError> {
        let (state, disk, haste, first) = match self {
            Self::Save { state, disk, haste, first } => (state, &**disk, haste, first),
            Self::Remove(removal) => {
                let segments = removal.run()?;
                tracing::info!(segments, "the log begins later: nobody needs the files before that");
                return Ok(Kept::Removed { segments });
            }
        };
        let save = || -> Result<Kept, SaveError> {
            let (needs, bytes) = state.save(disk, haste)?;
            first.as_ref().map_or(Ok(()), |first| replace_damaged(disk, state.index(), first))?;
            Checkpoint::prune(disk, CHECKPOINTS_KEPT)?;
            tracing::debug!(index = state.index(), bytes, "a checkpoint is written");
            Ok(Kept::Saved { needs, bytes })
        };
        Ok(save().unwrap_or_else(|error| {
            let error = with_causes(&error);
            tracing::warn!(error, "no checkpoint is written: the next start reads more of the log");
            Kept::Failed(error)
        }))
    }
}

/// Removes the checkpoints that cannot be read, and writes the first one again if it is one of them. The one at `good`
/// was just written.
fn replace_damaged(disk: &dyn Disk, good: Index, first: &Checkpoint) -> Result<(), CheckpointError> {
    for index in Checkpoint::list(disk)?.into_iter().filter(|index| *index != good) {
        let Err(error) = Checkpoint::load(disk, index) else { continue };
        tracing::warn!(index, error = told(&error), "a damaged checkpoint is replaced");
        match index {
            0 => first.save(disk, &Haste::at_once())?,
            index => Checkpoint::remove(disk, index)?,
        }
    }
    Ok(())
}

/// What is wrong with a checkpoint. That the broker must not run does not belong here: it does without this one.
fn told(error: &CheckpointError) -> String {
    match error {
        CheckpointError::File(FileError::Damaged(damage)) => damage.to_string(),
        other => with_causes(other),
    }
}

/// A state from which a broker can start.
pub(in crate::io) struct Newest {
    pub(in crate::io) start: Start,
    /// Whether a newer one could not be read.
    pub(in crate::io) has_damaged: bool,
}

/// The newest state in a data directory that can be read.
///
/// # Errors
///
/// If there is none.
pub(in crate::io) fn newest(disk: &dyn Disk) -> Result<Newest, DataError> {
    let mut has_damaged = false;
    for index in Checkpoint::list(disk)? {
        let read = || -> Result<Start, DataError> {
            let checkpoint = Checkpoint::load(disk, index)?.ok_or(DataError::NoGenesis)?;
            Ok(Start::read(&checkpoint)?)
        };
        match read() {
            Ok(start) => return Ok(Newest { start, has_damaged }),
            Err(error) if index > 0 => {
                has_damaged = true;
                let error = match &error {
                    DataError::Checkpoint(error) => told(error),
                    other => with_causes(other),
                };
                tracing::warn!(index, error, "a checkpoint cannot be used; this start reads more of the log");
            }
            Err(DataError::Checkpoint(CheckpointError::File(FileError::Damaged(damage)))) => {
                return Err(DataError::StateLost(damage.to_string()));
            }
            Err(error) => return Err(error),
        }
    }
    match has_log(disk).map_err(DataError::List)? {
        true => Err(DataError::StateLost("it has no checkpoint".into())),
        false => Err(DataError::NoGenesis),
    }
}
