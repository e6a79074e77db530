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
//! If the local log is replaced, the snapshot includes everything that was committed in it. The new log is written next
//! to the old one, and takes effect once it is complete and ends with the checkpoint's last entry
//! ([`snapshot_install`]).

use std::{io, sync::Arc};

use bytes::Bytes;
use sequor_wal::{
    BrokerIdentity, Checkpoint, Disk, Entry, EntryId, EntryLookupResult, Index, Log, LogSettings, OpenError,
    SyncError, find_entry, open_trimmed, raise_term, snapshot_install,
};

use crate::core::CoreStartupState;

/// A checkpoint that is transferred from one broker to another.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The index of the last entry that the checkpoint includes.
    pub index: Index,
    /// The position of the entry just before the first log entry that the checkpoint needs.
    pub prev_entry: EntryId,
    /// The content of the checkpoint file.
    pub content: Bytes,
}

/// The next step in installing a snapshot.
#[derive(Debug)]
pub enum SnapshotInstallStep {
    /// The broker has a checkpoint and a matching log, and can start.
    Done,
    /// The local log lacks older entries that the checkpoint needs. Fetch the entries after `prev_entry`, then install
    /// the snapshot again.
    Backfill {
        /// The entry that precedes the first missing one.
        prev_entry: EntryId,
    },
    /// The local log ends before the snapshot's last entry, and is being replaced: see [`SnapshotReceiver::append`].
    Receive(SnapshotReceiver),
    /// The snapshot cannot be installed, for the given reason.
    Unusable(String),
}

/// Receives the entries of a new log, which replaces the old one once it is complete.
#[derive(Debug)]
pub struct SnapshotReceiver {
    disk: Arc<dyn Disk>,
    identity: BrokerIdentity,
    settings: LogSettings,
    /// The new log. `None` until the first entries arrive.
    log: Option<Box<Log>>,
    /// The last entry received so far.
    pub last_received: EntryId,
    /// The last entry to receive, which is the last one that the checkpoint includes.
    pub last_expected: EntryId,
}

impl Snapshot {
    /// Loads the latest usable checkpoint, to send to another broker. Returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// Returns an I/O error if the directory or the log cannot be read.
    pub fn newest(disk: &dyn Disk) -> io::Result<Option<Self>> {
        Self::first_usable(disk, Checkpoint::list(disk).map_err(io::Error::other)?, 0)
    }

    /// Loads the oldest checkpoint that is usable with a log that starts at index `first`, or returns `None`. Backups
    /// use the oldest one because it allows the widest choice of restore points.
    ///
    /// # Errors
    ///
    /// Returns an I/O error if the directory or the log cannot be read.
    pub fn oldest(disk: &dyn Disk, first: Index) -> io::Result<Option<Self>> {
        let newest_first = Checkpoint::list(disk).map_err(io::Error::other)?;
        Self::first_usable(disk, newest_first.into_iter().rev(), first)
    }

    /// Loads the first of these checkpoints that is readable and needs no entry before `first`.
    fn first_usable(
        disk: &dyn Disk,
        indexes: impl IntoIterator<Item = Index>,
        first: Index,
    ) -> io::Result<Option<Self>> {
        for index in indexes {
            if let Some(snapshot) =
                Self::load(disk, index)?.filter(|snapshot| snapshot.prev_entry.index + 1 >= first)
            {
                return Ok(Some(snapshot));
            }
        }
        Ok(None)
    }

    /// Loads the checkpoint at `index`. Returns `None` if it is corrupt, or if the log lacks entries that it needs.
    fn load(disk: &dyn Disk, index: Index) -> io::Result<Option<Self>> {
        let Ok(Some(content)) = Checkpoint::read_raw(disk, index) else { return Ok(None) };
        let start = Checkpoint::decode(index, &content)
            .ok()
            .and_then(|state| CoreStartupState::from_checkpoint(&state).ok());
        let Some(start) = start else { return Ok(None) };
        let first = start.log_requirements().first_needed_index();
        let before = match first > index {
            true => Some(start.position()),
            false => match find_entry(disk, first - 1)? {
                EntryLookupResult::Found(before) => Some(before),
                _ => None,
            },
        };
        Ok(before.map(|before| Self { index, prev_entry: before, content }))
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
        let start = Checkpoint::decode(self.index, &self.content).map_err(|error| error.to_string());
        let start = start
            .and_then(|state| CoreStartupState::from_checkpoint(&state).map_err(|error| error.to_string()));
        let start = match start {
            Ok(start) if start.log_requirements().first_needed_index() == self.prev_entry.index + 1 => start,
            Ok(_) => {
                return Ok(SnapshotInstallStep::Unusable(
                    "the snapshot's log does not start where its checkpoint requires".into(),
                ));
            }
            Err(reason) => return Ok(SnapshotInstallStep::Unusable(reason)),
        };
        let until = start.position();
        let failed = |source| SyncError { operation: "read", file: "the log".into(), source };
        let seek_entry = |index| find_entry(&**disk, index).map_err(failed);
        match seek_entry(until.index)? {
            EntryLookupResult::Found(held) if held != until => {}
            // The cluster's initial state (index 0) needs no log entries.
            EntryLookupResult::AfterLog if until.index > 0 => {}
            EntryLookupResult::BeforeLog => {
                return Ok(SnapshotInstallStep::Backfill { prev_entry: self.prev_entry });
            }
            EntryLookupResult::Found(_) | EntryLookupResult::Corrupt | EntryLookupResult::AfterLog => {
                if seek_entry(self.prev_entry.index)? == EntryLookupResult::BeforeLog {
                    return Ok(SnapshotInstallStep::Backfill { prev_entry: self.prev_entry });
                }
                Checkpoint::write_raw(&**disk, self.index, &self.content)?;
                return Ok(SnapshotInstallStep::Done);
            }
        }
        // The cluster may have advanced to later terms while this broker was down.
        let incarnation =
            identity.incarnation.expect("the incarnation is generated before the log is first opened");
        raise_term(&**disk, incarnation, until.term)?;
        snapshot_install::discard(disk)?;
        Checkpoint::write_raw(&*snapshot_install::incoming(disk), self.index, &self.content)?;
        let (disk, identity, reached) = (Arc::clone(disk), identity.clone(), self.prev_entry);
        let receiver = SnapshotReceiver {
            disk,
            identity,
            settings,
            log: None,
            last_received: reached,
            last_expected: until,
        };
        // The checkpoint needs no entries, so the new log is empty and starts after it.
        if reached == until {
            receiver.append(Vec::new())
        } else {
            Ok(SnapshotInstallStep::Receive(receiver))
        }
    }
}

impl SnapshotReceiver {
    /// Appends the next entries to the new log. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns a [`SyncError`] if a disk operation fails. Invalid entries and a full disk are reported as
    /// [`SnapshotInstallStep::Unusable`].
    pub fn append(mut self, entries: Vec<Entry>) -> Result<SnapshotInstallStep, SyncError> {
        let unusable = |reason: String| Ok(SnapshotInstallStep::Unusable(reason));
        let mut log = match self.log.take() {
            Some(log) => log,
            None => {
                let (incoming, settings) = (snapshot_install::incoming(&self.disk), self.settings.clone());
                match open_trimmed(self.last_received, incoming, &self.identity, settings, |_, _| {}) {
                    Ok(opened) => opened.log.into(),
                    Err(OpenError::Sync(error)) => return Err(error),
                    Err(error) => return unusable(error.to_string()),
                }
            }
        };
        for entry in &entries {
            let last = self.last_received;
            if entry.index != last.index + 1
                || entry.term < last.term
                || last.index >= self.last_expected.index
            {
                return unusable(format!("entry {} does not follow entry {}", entry.index, last.index));
            }
            self.last_received = last.advance(entry);
        }
        if log.append(entries).is_err() {
            return unusable("the new log cannot be read".into());
        }
        // The checkpoint names the last entry, so all entries up to it are committed. Record that in the log and, at
        // the end, add a sync marker. Otherwise corruption there could be mistaken for a torn write.
        log.set_commit(self.last_received.index);
        let is_complete = self.last_received.index == self.last_expected.index;
        if is_complete {
            log.request_sync_marker();
        }
        if !log.flush()? {
            return unusable("the disk has no space for a second log".into());
        }
        if !is_complete {
            return Ok(SnapshotInstallStep::Receive(Self { log: Some(log), ..self }));
        }
        if self.last_received != self.last_expected {
            return unusable(format!(
                "the log and the checkpoint differ at entry {}",
                self.last_expected.index
            ));
        }
        snapshot_install::commit(&*self.disk)?;
        Ok(SnapshotInstallStep::Done)
    }
}
