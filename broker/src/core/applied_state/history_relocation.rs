//! The first phase of a relocation: the leader collects the readable key changes that are stored in the oldest part of
//! the log, in the order of their revisions.

use sequor_protocol::Revision;
use sequor_state::{keys::kv::KeyWrite, ops::RelocateChanges};
use sequor_wal::{Index, PrefetchTask};

use super::{change_index::ChangeLocation, indexed_state_machine::AppliedView, relocation::ITEMS_PER_SLICE};
use crate::core::{HaltReason, reads::DiskReadRetries};

/// Maximum number of log bytes that the leader scans in one event-loop iteration.
const SCAN_BYTES_MAX: usize = 4 << 20;
/// What an entry counts towards [`SCAN_BYTES_MAX`] in addition to its size.
const SCAN_BYTES_PER_ENTRY: usize = 1 << 10;
/// What an omitted change counts towards [`SCAN_BYTES_MAX`] in addition to its size.
const SCAN_BYTES_PER_OMISSION: usize = 512;

/// The result of one step of a [`HistoryScan`].
#[derive(Debug)]
pub(super) enum HistoryStep {
    /// The scan continues in a later iteration, after this disk read if there is one.
    Paused(Option<PrefetchTask>),
    /// A copy is ready, and more may follow.
    Copied(RelocateChanges),
    /// The last copy is ready.
    Finished(RelocateChanges),
}

/// A scan for the changes to relocate, with those that it has collected for the next copy.
#[derive(Debug, Default)]
pub(super) struct HistoryScan {
    /// The revision after the collected ones.
    next_revision: Revision,
    /// No entry before this index made `next_revision`.
    next_scan_index: Index,
    /// Number of revisions that are collected or omitted.
    revision_count: u64,
    writes_by_revision: Vec<(u64, Vec<KeyWrite>)>,
    collected_values: Vec<u8>,
    collected_bytes: usize,
    write_count: usize,
    retries: DiskReadRetries,
}

impl HistoryScan {
    /// Collects changes after the revision `oldest` that are stored before `end_index`, for a copy of at most
    /// `bytes_max` bytes or of one revision. It fills the copy from later copies too, so that small copies merge.
    pub(super) fn collect_changes(
        &mut self,
        applied: AppliedView<'_>,
        oldest: Revision,
        end_index: Index,
        bytes_max: usize,
    ) -> Result<HistoryStep, HaltReason> {
        if self.next_revision <= oldest {
            *self = Self { next_revision: oldest.plus(1), ..Self::default() };
        }
        if self.revision_count == 0 {
            self.next_revision =
                applied.state.change_index().first_revision_stored_before(self.next_revision, end_index);
        }

        let oldest_progress = applied.machine().kv().oldest_progress_revision();
        let mut scanned_bytes = 0;
        while scanned_bytes < SCAN_BYTES_MAX {
            let location = applied.locate_change(self.next_revision, self.next_scan_index);
            if self.next_revision > applied.machine().kv().revision()
                || matches!(location, ChangeLocation::Original(index) if index >= end_index)
            {
                return Ok(HistoryStep::Finished(self.take_collected_changes(end_index)));
            }
            let Some((bytes, effects)) =
                applied.effects_at(location.entry_index(), self.retries.blocking_policy())?
            else {
                self.retries = self.retries.incremented();
                return Ok(HistoryStep::Paused(Some(applied.search_prefetch_task(location.entry_index()))));
            };

            self.retries = DiskReadRetries::default();
            scanned_bytes += bytes + SCAN_BYTES_PER_ENTRY;
            for effect in effects {
                for change in location.key_changes_in(&effect?) {
                    let revision = change.prev_revision.plus(1);
                    if revision < self.next_revision {
                        continue;
                    }

                    let is_copy = matches!(location, ChangeLocation::Copy { .. });
                    assert!(
                        is_copy || revision == self.next_revision,
                        "the log lacks a revision before {revision}"
                    );
                    if revision <= oldest_progress && change.is_progress_only() {
                        scanned_bytes += SCAN_BYTES_PER_OMISSION;
                        self.advance_to(revision.plus(1));
                        continue;
                    }

                    self.advance_to(revision);
                    self.collected_bytes += change.encoded_bytes();
                    self.write_count += change.key_writes.len();
                    if !self.writes_by_revision.is_empty()
                        && (self.collected_bytes > bytes_max || self.write_count > ITEMS_PER_SLICE)
                    {
                        return Ok(HistoryStep::Copied(self.take_collected_changes(self.next_scan_index)));
                    }

                    self.writes_by_revision.push((self.revision_count, change.key_writes.to_vec()));
                    self.collected_values.extend_from_slice(&change.concatenated_values);
                    self.advance_to(revision.plus(1));
                }
            }

            match location {
                ChangeLocation::Original(index) => self.next_scan_index = index + 1,
                ChangeLocation::Copy { end_revision, .. } => {
                    self.advance_to(end_revision.max(self.next_revision));
                }
            }
        }
        Ok(HistoryStep::Paused(None))
    }

    /// Extends the next copy up to, but not including, `revision`.
    fn advance_to(&mut self, revision: Revision) {
        self.revision_count += revision.0 - self.next_revision.0;
        self.next_revision = revision;
    }

    fn take_collected_changes(&mut self, relocated_before_index: Index) -> RelocateChanges {
        let empty = Self {
            next_revision: self.next_revision,
            next_scan_index: self.next_scan_index,
            ..Self::default()
        };
        let Self { revision_count, writes_by_revision, collected_values, .. } =
            std::mem::replace(self, empty);
        let prev_revision = Revision(self.next_revision.0 - 1 - revision_count);
        RelocateChanges {
            prev_revision,
            revision_count,
            writes_by_revision,
            relocated_before_index,
            concatenated_values: collected_values.into(),
            values_byte_offset: 0,
        }
    }
}
