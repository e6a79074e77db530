//! Decides how a repair continues if no peer supplies a corrupt entry.
//!
//! Brokers delete segments at different times, so the peers may have trimmed the entry. It may also be an uncommitted
//! entry that a later leader has replaced. The cluster needs it in neither case, which a checkpoint proves.

use std::io;

use sequor_wal::{BrokerIdentity, Disk, EntryId, EntryLookupResult, Index, SyncError, find_entry};

use super::{
    snapshot::{Snapshot, acknowledged_log_end},
    snapshot_receiver::disk_error,
};
use crate::core::CoreStartupState;

/// How a broker can use a snapshot to continue without one entry of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairFallback {
    /// The checkpoint needs only later entries, and the local log includes its last entry. The broker adopts the
    /// checkpoint, and trims its log ([`sequor_wal::RepairPlan::skip_entries_through`]).
    TrimLog,
    /// The snapshot supersedes the local log: see [`Snapshot::replace_log`].
    ReplaceLog,
    /// The entry is trimmed or may be uncommitted, but only a later checkpoint can supersede the local log.
    AwaitCheckpoint,
}

impl Snapshot {
    /// Loads the newest snapshot for a peer that cannot get the entry `missing`. Returns `None` if there is none, or if
    /// the snapshot needs that entry and this broker's copy is corrupt too.
    ///
    /// # Errors
    ///
    /// Returns an I/O error if the directory or the log cannot be read.
    pub fn load_newest_without_entry(disk: &dyn Disk, missing: Index) -> io::Result<Option<Self>> {
        let Some(snapshot) = Self::load_newest(disk)? else { return Ok(None) };
        let is_usable = missing <= snapshot.prev_entry.index
            || match find_entry(disk, missing)? {
                EntryLookupResult::Found(_) => true,
                // A corrupt last entry looks like the end of the log, but a later block records it.
                EntryLookupResult::AfterLog => {
                    let identity = BrokerIdentity::load(disk).map_err(io::Error::other)?;
                    let end = acknowledged_log_end(disk, &identity).map_err(io::Error::other)?;
                    end.is_some_and(|end| end.index < missing)
                }
                EntryLookupResult::BeforeLog | EntryLookupResult::Corrupt => false,
            };
        Ok(is_usable.then_some(snapshot))
    }

    /// Returns how this snapshot lets the broker on `disk` continue without the entry `missing`, or `None` if it does
    /// not help. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns a [`SyncError`] if a disk operation fails.
    pub fn fallback_for_missing_entry(
        &self,
        disk: &dyn Disk,
        identity: &BrokerIdentity,
        missing: Index,
    ) -> Result<Option<RepairFallback>, SyncError> {
        let Ok(last) = self.decode_state().map(|start| start.last_entry()) else { return Ok(None) };
        let end = acknowledged_log_end(disk, identity)?;
        let is_trimmed = missing <= self.prev_entry.index;
        let find_last = || find_entry(disk, last.index).map_err(|error| disk_error("read", error));
        if is_trimmed
            && (end.is_some_and(|end| end.provably_includes(last))
                || find_last()? == EntryLookupResult::Found(last))
        {
            return Ok(Some(RepairFallback::TrimLog));
        }

        Ok(match end {
            // The entry is committed and the snapshot needs it, so the snapshot's log cannot be complete.
            _ if !is_trimmed && end.is_none_or(|end| missing <= end.commit_index) => None,
            Some(end) if !end.is_superseded_by(last.index, last.term) => {
                Some(RepairFallback::AwaitCheckpoint)
            }
            _ => Some(RepairFallback::ReplaceLog),
        })
    }
}

impl CoreStartupState {
    /// Returns the entry from which a repair rewrites the segment `file`, if no file records where that segment starts.
    #[must_use]
    pub fn entry_before_segment(&self, file: &str) -> EntryId {
        self.segment_table()
            .map_or(self.last_entry(), |table| table.entry_before_segment(file).unwrap_or(table.last_entry()))
    }
}
