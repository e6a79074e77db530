//! Installs a snapshot: a checkpoint and log received from another broker. The entry point is [`Snapshot::install`].
//!
//! A broker needs a snapshot if its log ends before the leader's log starts (`replica/snapshot_catch_up.rs`), or if it
//! cannot read any of its own checkpoints. In both cases it has no core, so nothing else writes to its log, and it
//! acknowledges nothing.
//!
//! The caller fetches the snapshot's chunks. This module decides whether the broker keeps its own log:
//!
//! | the local log | action |
//! |---|---|
//! | contains the snapshot's last entry | It is kept, because it may have entries that no other broker has |
//! | ends before that entry, or has a different one | It is replaced by the snapshot's log |
//!
//! A broker deletes its log before it receives the new one, but only for a snapshot that *supersedes* that log
//! ([`LogEnd::is_superseded_by`]). It keeps its vote, and has no core until it has installed such a snapshot, also
//! after a crash ([`snapshot_install`]). So it never votes or campaigns without an entry that it has acknowledged and
//! that may be committed.

use std::{io, sync::Arc};

use bytes::Bytes;
use sequor_state::{
    entry_effects::EntryEffectIter,
    feature_level::UnsupportedLevel,
    ops::WindowStart,
    sections::{SectionError, SectionReader},
};
use sequor_wal::{
    BrokerIdentity, Checkpoint, Disk, EntryId, EntryLookupResult, Index, LogEnd, LogSettings, RepairPlan,
    SegmentTable, SyncError, find_entry, last_committed_write, mark_log_end_lost, raise_term,
    snapshot_install,
};

pub use super::snapshot_receiver::SnapshotReceiver;
use super::{
    initial_state::{NeededLog, TERMS_SECTION},
    snapshot_receiver::{disk_error, save_with_segment_table},
    term_history::{TermHistory, TermSpan},
};
use crate::core::CoreStartupState;

/// A checkpoint that is transferred from one broker to another.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The index of the last entry that the checkpoint includes.
    pub last_index: Index,
    /// The position of the entry just before the snapshot's log, which has all entries that the checkpoint needs.
    pub prev_entry: EntryId,
    /// The content of the checkpoint file. On the sender it may be mapped, so an access can block.
    pub checkpoint_data: Bytes,
}

/// The next step in installing a snapshot.
#[derive(Debug)]
pub enum SnapshotInstallStep {
    /// The broker has a checkpoint and a matching log, and can start.
    Done,
    /// The local log lacks older entries that the checkpoint needs. Fetch them, then install the snapshot again.
    Backfill {
        /// The missing segment that receives the entries.
        file: String,
    },
    /// The local log ends before the snapshot's last entry, and is being replaced: see [`SnapshotReceiver::append`].
    Receive(SnapshotReceiver),
    /// The disk has no space for the snapshot. The received part is deleted.
    DiskFull,
    /// The snapshot cannot be installed, for the given reason.
    Unusable(String),
}

impl Snapshot {
    /// Loads the latest usable checkpoint, to send to another broker. Returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// Returns an I/O error if the directory or the log cannot be read.
    pub fn load_newest(disk: &dyn Disk) -> io::Result<Option<Self>> {
        let newest_first = Checkpoint::list_indexes(disk).map_err(io::Error::other)?;
        newest_first.into_iter().find_map(|index| Self::load(disk, index, 0).transpose()).transpose()
    }

    /// Loads the checkpoint at `last_index`. Returns `None` if it is corrupt, or if it needs entries that are missing
    /// or precede `log_start`.
    pub(super) fn load(disk: &dyn Disk, last_index: Index, log_start: Index) -> io::Result<Option<Self>> {
        let Ok(Some(checkpoint_data)) = Checkpoint::read_raw(disk, last_index) else { return Ok(None) };
        let Ok(checkpoint) = Checkpoint::decode(last_index, &checkpoint_data) else { return Ok(None) };
        let Ok(needed) = NeededLog::from_checkpoint(&checkpoint) else { return Ok(None) };
        let first = needed.first_index;
        // A log that was never reclaimed is sent whole, so that the receiver's backups reach back to its start too.
        let before = if first <= WindowStart::INITIAL.index
            && log_start <= 1
            && let EntryLookupResult::Found(before) = find_entry(disk, 0)?
        {
            Some(before)
        } else if first > last_index {
            Some(checkpoint.last_entry())
        } else {
            match find_entry(disk, first - 1)? {
                EntryLookupResult::Found(before) => Some(before),
                _ => None,
            }
        };
        let before = before.filter(|before| before.index + 1 >= log_start);
        Ok(before.map(|before| Self { last_index, prev_entry: before, checkpoint_data }))
    }

    /// Checks that this version can read the checkpoint. [`Snapshot::install`] reports all other problems.
    ///
    /// # Errors
    ///
    /// Returns [`UnsupportedLevel`] if the checkpoint is intact, and has a higher feature level.
    pub fn check_feature_level(&self) -> Result<(), UnsupportedLevel> {
        let Ok(checkpoint) = Checkpoint::decode(self.last_index, &self.checkpoint_data) else {
            return Ok(());
        };
        match SectionReader::new(checkpoint.sections.iter().map(|section| (section.id, section.content()))) {
            Err(SectionError::UnsupportedLevel(error)) => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the index of a write that the receiver's log or checkpoint has as committed, and that this snapshot
    /// proves lost. The receiver must then keep its files. An invalid snapshot proves nothing. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns a [`SyncError`] if the directory cannot be listed, or a segment cannot be opened.
    pub fn find_lost_commit(&self, disk: &dyn Disk) -> Result<Option<Index>, SyncError> {
        let logged =
            last_committed_write(disk).map_err(|error| disk_error("read", error))?.and_then(|entry| {
                let earliest_wall_ms = EntryEffectIter::from_entry_data(entry.data).ok()?.header.wall_ms;
                Some(TermSpan { term: entry.term, last_index: entry.index, earliest_wall_ms })
            });
        let own = logged.or_else(|| term_history_of(&Checkpoint::load_latest(disk).ok()??)?.newest());

        let Ok(checkpoint) = Checkpoint::decode(self.last_index, &self.checkpoint_data) else {
            return Ok(None);
        };
        let Some((own, history)) = own.zip(term_history_of(&checkpoint)) else { return Ok(None) };
        Ok(history.conflicts_with(checkpoint.last_entry(), own).then_some(own.last_index))
    }

    /// Starts installing this snapshot on a broker that has no running core. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns a [`SyncError`] if a disk operation fails. An invalid snapshot is reported as
    /// [`SnapshotInstallStep::Unusable`].
    pub fn install(
        &self,
        disk: &Arc<dyn Disk>,
        identity: &BrokerIdentity,
        settings: LogSettings,
    ) -> Result<SnapshotInstallStep, SyncError> {
        let until = match self.decode_state() {
            Ok(start) => start.last_entry(),
            Err(reason) => return Ok(SnapshotInstallStep::Unusable(reason)),
        };
        let seek_entry = |index| find_entry(&**disk, index).map_err(|error| disk_error("read", error));
        let keeps_log = !snapshot_install::is_log_discarded(&**disk)?
            && match seek_entry(until.index)? {
                EntryLookupResult::Found(held) => held == until,
                // The cluster's initial state (index 0) needs no log entries.
                EntryLookupResult::AfterLog => until.index == 0,
                EntryLookupResult::BeforeLog | EntryLookupResult::Corrupt => true,
            };

        if keeps_log {
            if seek_entry(self.prev_entry.index)? != EntryLookupResult::BeforeLog {
                self.adopt_checkpoint(&**disk, identity)?;
                return Ok(SnapshotInstallStep::Done);
            }
            if let Some(file) =
                RepairPlan::segment_name_before_first(&**disk).map_err(|error| disk_error("list", error))?
            {
                return Ok(SnapshotInstallStep::Backfill { file });
            }
        }
        self.replace_log_until(until, disk, identity, settings)
    }

    /// Deletes the local log, and starts to receive this snapshot's log. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns a [`SyncError`] if a disk operation fails. A snapshot that is invalid, or does not supersede the local
    /// log, changes nothing and is reported as [`SnapshotInstallStep::Unusable`].
    pub fn replace_log(
        &self,
        disk: &Arc<dyn Disk>,
        identity: &BrokerIdentity,
        settings: LogSettings,
    ) -> Result<SnapshotInstallStep, SyncError> {
        match self.decode_state() {
            Ok(start) => self.replace_log_until(start.last_entry(), disk, identity, settings),
            Err(reason) => Ok(SnapshotInstallStep::Unusable(reason)),
        }
    }

    /// Like [`Self::replace_log`], for a valid snapshot whose checkpoint ends with the entry `until`.
    fn replace_log_until(
        &self,
        until: EntryId,
        disk: &Arc<dyn Disk>,
        identity: &BrokerIdentity,
        settings: LogSettings,
    ) -> Result<SnapshotInstallStep, SyncError> {
        let end = acknowledged_log_end(&**disk, identity)?;
        match end {
            Some(end) if end.is_superseded_by(until.index, until.term) => {}
            Some(LogEnd { index, .. }) => {
                let reason =
                    format!("its checkpoint ends before entry {index}, which this broker has stored");
                return Ok(SnapshotInstallStep::Unusable(reason));
            }
            // The broker will ask all members what it may have acknowledged (`lost_vote_recovery.rs`).
            None => mark_log_end_lost(&**disk)?,
        }

        snapshot_install::discard_staged_files(disk)?;
        snapshot_install::discard_log(&**disk, end.unwrap_or_default())?;

        // The cluster may have advanced to later terms while this broker was down.
        raise_term(&**disk, incarnation(identity), until.term)?;
        SnapshotReceiver::start(self, until, disk, identity, settings)
    }

    /// Decodes the snapshot's state.
    ///
    /// # Errors
    ///
    /// Returns the reason if the checkpoint is invalid, or needs another part of the log than the snapshot has.
    pub fn decode_state(&self) -> Result<CoreStartupState, String> {
        let checkpoint =
            Checkpoint::decode(self.last_index, &self.checkpoint_data).map_err(|error| error.to_string())?;
        let start =
            CoreStartupState::borrow_from_checkpoint(&checkpoint).map_err(|error| error.to_string())?;
        if start.compute_log_pins().first_needed_index() > self.prev_entry.index {
            Ok(start)
        } else {
            Err("the snapshot's log does not start where its checkpoint requires".into())
        }
    }

    /// Makes this snapshot's checkpoint the only one of a broker that keeps its own log. The other checkpoints may need
    /// entries that the log lacks.
    ///
    /// # Errors
    ///
    /// Returns a [`SyncError`] if the checkpoint is invalid, or a file cannot be written or deleted.
    pub fn adopt_checkpoint(&self, disk: &dyn Disk, identity: &BrokerIdentity) -> Result<(), SyncError> {
        let failed = |error| disk_error("replace the checkpoints of", error);
        let checkpoint = Checkpoint::decode(self.last_index, &self.checkpoint_data).map_err(failed)?;
        let own = SegmentTable::from_checkpoint(&checkpoint)
            .filter(|table| table.incarnation() == incarnation(identity));
        let table = own.unwrap_or_else(|| SegmentTable::empty(incarnation(identity), self.prev_entry));
        save_with_segment_table(checkpoint, &table, disk).map_err(failed)?;
        let mut others = Checkpoint::list_indexes(disk).map_err(failed)?;
        others.retain(|index| ![0, self.last_index].contains(index));
        others.into_iter().try_for_each(|index| Checkpoint::remove(disk, index)).map_err(failed)
    }
}

/// Returns the end of the broker's log, or of the log that it has discarded. Returns `None` if that end is lost.
///
/// # Errors
///
/// Returns a [`SyncError`] if a disk operation fails.
pub fn acknowledged_log_end(disk: &dyn Disk, identity: &BrokerIdentity) -> Result<Option<LogEnd>, SyncError> {
    match snapshot_install::discarded_log_end(disk)? {
        Some(end) => Ok(Some(end)),
        None => LogEnd::read(disk, incarnation(identity)).map_err(|error| disk_error("read", error)),
    }
}

fn term_history_of(checkpoint: &Checkpoint) -> Option<TermHistory> {
    let sections = checkpoint.sections.iter().map(|section| (section.id, section.content()));
    SectionReader::new(sections).ok()?.take(TERMS_SECTION).ok()
}

pub(super) fn incarnation(identity: &BrokerIdentity) -> [u8; 16] {
    identity.incarnation.expect("the incarnation is generated before the log is first opened")
}
