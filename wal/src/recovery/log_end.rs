//! Finds the end of a log that cannot be opened, and thus a bound on the entries that its broker has acknowledged.

use sequor_injected_bugs::inject_bug;

use crate::{
    Disk, DurableEnd, Entry, EntryId, Index, OpenError, RepairError, Term,
    error::io_error,
    format::{
        checkpoint,
        durable_end::DurableEndFile,
        segment::{self, ScanItem, SegmentHeader},
    },
    integrity::{
        repair::{DamagedSegment, infer_header},
        salvage_entries::salvage_block,
        segment_ranges::SegmentRanges,
    },
    recovery::{
        detect_lost_segments::{check_newest_segment_exists, has_log_files},
        segment_scan::segment_names_and_ids,
    },
};

/// The last entry of a log. The broker has acknowledged no later one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogEnd {
    /// The index of the last entry.
    pub index: Index,
    /// The term of the last entry, or `Term::MAX` if only its index is known.
    pub term: Term,
    /// The highest index that is known to be committed.
    pub commit_index: Index,
}

impl LogEnd {
    /// Reads the end of the log from its last valid block, as recovery does. Earlier blocks may be corrupt. Returns
    /// `None` if the newest segment is lost or truncated, or if its end is missing or unreadable.
    ///
    /// # Errors
    /// Returns [`OpenError::Io`] if the directory or the vote file cannot be read, or a segment cannot be opened.
    pub fn read(disk: &dyn Disk, incarnation: [u8; 16]) -> Result<Option<Self>, OpenError> {
        let failed = |source| io_error("list", "the data directory", source);
        let names = disk.list().map_err(failed)?;
        let in_use = match check_newest_segment_exists(disk, &names, incarnation) {
            Err(OpenError::EndLost(_)) => return Ok(None),
            in_use => in_use?,
        };

        let recorded = match DurableEndFile::load(disk, incarnation)? {
            Ok(file) => file.loaded_end,
            Err(_) if has_log_files(&names) => return Ok(None),
            Err(_) => DurableEnd::default(),
        };
        let mut found = DurableEnd::default();
        let mut end = Self::default();
        for start in SegmentRanges::read(disk).map_err(failed)?.used_segments.iter().rev() {
            let header = match infer_header(disk, &names, start.id) {
                Ok(header) => SegmentHeader { incarnation, ..header },
                Err(RepairError::Read(error)) => return Err(error),
                // A crash can leave the first spare segment of an empty log without a header.
                Err(_)
                    if in_use == 0
                        && segment_names_and_ids(&names).count() == 1
                        && is_segment_blank(disk, start.id)? =>
                {
                    break;
                }
                Err(_) => return Ok(None),
            };

            let DamagedSegment { bytes, items, is_end_readable } = DamagedSegment::read(disk, &header)?;
            let is_zeroed = segment::is_zero(&bytes);
            if is_zeroed && start.id > in_use {
                continue;
            }
            if is_zeroed || !is_end_readable {
                return Ok(None);
            }

            let last = items.into_iter().rev().find_map(|item| match item {
                ScanItem::Block(_, block) => Some(block),
                ScanItem::Fault(_) => None,
            });
            match last {
                Some(block) => {
                    end = Self {
                        index: block.last_entry.index,
                        term: block.last_entry.term,
                        commit_index: block.header.commit_index,
                    };
                    found = DurableEnd { segment_id: start.id, index: end.index };
                    break;
                }
                // Only the newest segment can be without a block after a crash, and its header is then intact.
                None if start.id < in_use || !bytes.starts_with(&header.encode()) => return Ok(None),
                None => {}
            }
        }

        if found < recorded {
            return Ok(None);
        }

        // A log that starts directly after its checkpoint has no block.
        let index = checkpoint::indexes_in_file_names(&names).max().unwrap_or(0);
        Ok(Some(if index > end.index {
            Self { index, term: Term::MAX, commit_index: index }
        } else {
            Self { commit_index: end.commit_index.max(index), ..end }
        }))
    }

    /// Returns whether the committed log up to the entry with this index and term holds every entry of this log that
    /// can ever be committed. The other entries of this log conflict with it, or would follow an entry of a later term.
    #[must_use]
    pub fn is_superseded_by(self, index: Index, term: Term) -> bool {
        inject_bug!(SnapshotDropsAcknowledged, return true);
        index >= self.index || term > self.term
    }

    /// Returns whether the Log Matching property proves that this log includes the entry `committed`.
    #[must_use]
    pub fn provably_includes(self, committed: EntryId) -> bool {
        committed.index <= self.commit_index || committed.term == self.term && committed.index <= self.index
    }
}

/// Returns the newest entry with data that the valid blocks of a closed log record as committed. Other blocks may be
/// corrupt. Reads whole segments, from the newest back to the one with that entry.
///
/// # Errors
/// Returns [`OpenError::Io`] if the directory cannot be listed, or a segment cannot be opened.
pub fn last_committed_write(disk: &dyn Disk) -> Result<Option<Entry>, OpenError> {
    let failed = |source| io_error("list", "the data directory", source);
    let names = disk.list().map_err(failed)?;
    let mut commit_index = 0;
    for start in SegmentRanges::read(disk).map_err(failed)?.used_segments.iter().rev() {
        let header = match infer_header(disk, &names, start.id) {
            Ok(header) => header,
            Err(RepairError::Read(error)) => return Err(error),
            Err(_) => break,
        };
        let DamagedSegment { bytes, items, .. } = DamagedSegment::read(disk, &header)?;
        for item in items.iter().rev() {
            let ScanItem::Block(position, block) = item else { continue };
            commit_index = commit_index.max(block.header.commit_index);
            let rest = bytes.slice(*position as usize..);
            let entries = salvage_block(&block.header, &rest).map(|it| it.entry);
            let write = entries.filter(|entry| entry.index <= commit_index && !entry.data.is_empty()).last();
            if write.is_some() {
                return Ok(write);
            }
        }

        // The commit index does not apply to earlier entries that this segment, or a missing one, may have replaced.
        commit_index = match items.first() {
            Some(ScanItem::Block(_, first))
                if names.contains(&segment::file_name(start.id.saturating_sub(1))) =>
            {
                commit_index.min(first.header.prev_entry().index)
            }
            _ => 0,
        };
    }
    Ok(None)
}

/// Returns whether segment `id` holds only zeros.
fn is_segment_blank(disk: &dyn Disk, id: u64) -> Result<bool, OpenError> {
    let name = segment::file_name(id);
    let mut bytes = Vec::new();
    let read = disk.open(&name).and_then(|handle| segment::read_whole_file(&*handle, &mut bytes));
    read.map_err(|source| io_error("read", &name, source))?;
    Ok(segment::is_zero(&bytes))
}
