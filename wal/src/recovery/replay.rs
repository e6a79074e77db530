//! Log replay: rebuilds the visible log from the blocks of all segments, in segment id order, and decides what recovery
//! must do. It does no I/O of its own.
//!
//! | after the last valid block | followed by | result |
//! |---|---|---|
//! | zeros | nothing | append there |
//! | zeros | a segment that rolls from that block | continue in it |
//! | anything | a segment that truncates at or below the expected index | hidden |
//! | other bytes | no valid block, here or in later segments | torn write: truncate |
//! | unreadable bytes | anything else | **corrupt** |
//! | other bytes or zeros | a valid block, here or in a later segment | **corrupt** |
//!
//! Classifying invalid bytes before a valid block as corruption is not a heuristic. The log writes a block only after
//! the sync of the previous block has returned, so a later valid block (in the same segment, or in one with a higher
//! id) proves that the invalid bytes were once durable. The one exception is a tail that an earlier recovery found
//! torn: the next block is then marked as a truncation. The caller compares the result with the recorded durable end
//! (`format/durable_end.rs`), which reveals synced blocks that look torn or unwritten.
//!
//! The log may have been trimmed: the oldest segments may be missing, up to a given entry. The log then starts at the
//! first remaining segment. If the predecessor of a truncation is before that point, the truncation hides all entries
//! seen so far, and the log starts there.
//!
//! A *fault* is a position where a valid block was expected but not found. Faults that a truncation hides are ignored,
//! so replay only records faults and classifies them at the end. A truncation hides a fault if it starts at or below
//! the index that was expected at the fault, and if its predecessor is a visible entry with the same term and chained
//! checksum. Everything between that entry and the truncation is then not part of the log.
//!
//! After a fault, no further entry becomes visible, because the content at the fault is unknown. Replay still checks
//! later blocks against each other: recovery needs one valid block to classify the fault as corruption, and an
//! inspection reports all faults, not only the first.

use std::sync::Arc;

use sequor_injected_bugs::inject_bug;

use crate::{
    CorruptionDetails, DurableEnd, EntryId, FixedSizeFile, Index, OpenError, ReadError,
    format::{
        block::{self, Block, BlockKind},
        segment::{ActiveSegment, InvalidBlock, ScanItem, SegmentHeader, SegmentScan, file_name},
    },
    log::{
        entry_lookup::{BlockLocation, SegmentExtents},
        term_index::TermMap,
    },
};

/// Maximum number of faults that are stored in full. Further faults are only counted.
pub(crate) const FAULTS_MAX: usize = 100;

/// The state of log replay: the visible log of all segments added so far.
///
/// Invariants:
/// - `terms` and `extents` describe exactly the entries up to `last_entry`, all of which are verified;
/// - while a fault is pending, the index expected at the first fault is `last_entry.index + 1`, and only a truncation
///   adds entries;
/// - once a file is lost, no more entries are added.
#[derive(Debug)]
pub(crate) struct LogReplay {
    /// Segments up to this entry may have been trimmed.
    trimmed_to: EntryId,
    pub(crate) entry_before_first: EntryId,
    pub(crate) last_entry: EntryId,
    pub(crate) terms: TermMap,
    pub(crate) extents: SegmentExtents,
    /// Highest commit index in any replayed block.
    pub(crate) commit_index: Index,
    /// The segment that holds the last block.
    pub(crate) active_segment: Option<ActiveSegment>,
    /// The earlier segments that were replayed.
    pub(crate) closed_segments: Vec<ActiveSegment>,
    /// Whether the last block has entries and no later block proves that it was durable.
    pub(crate) last_block_needs_sync_marker: bool,
    /// The last entry of the highest term in any valid block, visible or not.
    pub(crate) highest_term_entry: EntryId,
    /// The truncations that took effect, in segment order.
    pub(crate) truncations: Vec<Truncation>,
    faults: UnresolvedFaults,
    /// Segments that hold data but no valid block.
    segments_without_valid_block: Vec<u64>,
    /// The last entry of the last valid block, visible or not.
    last_scanned_entry: EntryId,
    /// Whether data is missing after the last valid block, in which case the next block need not follow it.
    has_gap_after_last_block: bool,
    /// Whether a whole segment file is missing or belongs to another broker.
    is_segment_file_lost: bool,
}

/// The cleanup that recovery must do after a replay that found no corruption.
#[derive(Debug)]
pub(crate) struct RecoveryPlan {
    /// Whether the tail of the active segment is torn, so that the next block must be a truncation.
    pub(crate) truncation_pending: bool,
    /// Segments that hold only a torn first block.
    pub(crate) segments_to_remove: Vec<u64>,
}

/// A segment that hides the entries after `last_kept_index` in all earlier segments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Truncation {
    pub(crate) segment_id: u64,
    pub(crate) last_kept_index: Index,
}

/// The faults that no truncation has hidden so far.
#[derive(Debug, Default)]
struct UnresolvedFaults {
    pending: Vec<PendingFault>,
    /// Number of faults beyond [`FAULTS_MAX`], which are only counted.
    overflow_count: u64,
    overflow_min_expected_index: Index,
}

#[derive(Debug)]
struct PendingFault {
    fault: InvalidBlock,
    /// A lower bound for the index that was expected at the fault.
    expected_index: Index,
}

impl LogReplay {
    /// Starts the replay of a log that may have been trimmed up to the entry `trimmed_to`.
    pub(crate) fn new(trimmed_to: EntryId) -> Self {
        let entry_before_first = trimmed_to;
        Self {
            trimmed_to,
            entry_before_first,
            last_entry: entry_before_first,
            terms: TermMap::new(entry_before_first),
            extents: SegmentExtents::new(entry_before_first.index),
            commit_index: 0,
            active_segment: None,
            closed_segments: Vec::new(),
            last_block_needs_sync_marker: false,
            highest_term_entry: entry_before_first,
            truncations: Vec::new(),
            faults: UnresolvedFaults::default(),
            segments_without_valid_block: Vec::new(),
            last_scanned_entry: entry_before_first,
            has_gap_after_last_block: false,
            is_segment_file_lost: false,
        }
    }

    /// Resumes a replay after the segments of a segment table, which hold the entries after `entry_before_first` up to
    /// `last_entry`. The third id is the last entry of the highest term.
    pub(crate) fn resume_after_segment_table(
        trimmed_to: EntryId,
        (entry_before_first, last_entry, latest): (EntryId, EntryId, EntryId),
        terms: TermMap,
        extents: SegmentExtents,
        active_segment: ActiveSegment,
    ) -> Self {
        let commit_index = last_entry.index;
        let active_segment = Some(active_segment);
        let reached = last_entry;
        Self {
            entry_before_first,
            last_entry,
            terms,
            extents,
            commit_index,
            active_segment,
            highest_term_entry: latest,
            last_scanned_entry: reached,
            ..Self::new(trimmed_to)
        }
    }

    /// Replays the next segment, which must not be blank. Reads older segments to verify the predecessor of a
    /// truncation.
    pub(crate) fn replay_segment(
        &mut self,
        handle: &Arc<dyn FixedSizeFile>,
        header: &SegmentHeader,
        scan: SegmentScan,
    ) -> Result<(), ReadError> {
        if scan.has_only_invalid_data() {
            self.segments_without_valid_block.push(scan.segment_id);
        }

        for item in scan.items {
            match item {
                ScanItem::Fault(fault) => self.record_fault(fault),
                ScanItem::Block(position, block) => self.add_block(handle, header, position, &block)?,
            }
        }
        Ok(())
    }

    /// Records a used segment that has lost its header or all its blocks. That is never a torn write.
    pub(crate) fn record_unreadable_segment(&mut self, corruption: CorruptionDetails) {
        self.record_fault(InvalidBlock { corruption, is_proven_corrupt: true });
    }

    /// Records that a segment file is missing or belongs to another broker. Later blocks can then no longer be linked
    /// to the visible log.
    pub(crate) fn mark_file_lost(&mut self) {
        self.has_gap_after_last_block = true;
        self.is_segment_file_lost = true;
    }

    /// Checks that the log contains the entry `trimmed_to`, or starts directly after it. The caller's checkpoint ends
    /// at that entry, and the caller replays the log from there.
    ///
    /// # Errors
    /// Returns [`OpenError::EndLost`] if the log ends before that entry, and [`OpenError::Corrupt`] if it holds a
    /// different entry at that index.
    pub(crate) fn check_log_start(&self) -> Result<(), OpenError> {
        let actual = self.entry_id(self.trimmed_to.index)?;
        if actual == Some(self.trimmed_to) {
            return Ok(());
        }

        let file = file_name(self.active_segment.as_ref().map_or(1, |active| active.header.segment_id));
        let found = actual.map_or_else(
            || format!("a log that ends with {}", describe_entry_id(self.last_entry)),
            describe_entry_id,
        );
        let corruption =
            CorruptionDetails { file, offset: 0, expected: describe_entry_id(self.trimmed_to), found };
        Err(if self.last_entry.index < self.trimmed_to.index {
            OpenError::EndLost(corruption)
        } else {
            corruption.into()
        })
    }

    /// Classifies the faults that no truncation has hidden. Returns the first corruption, or otherwise the cleanup for
    /// a torn write.
    pub(crate) fn recovery_plan(&self) -> Result<RecoveryPlan, CorruptionDetails> {
        let first = self.faults.pending.first();
        let corrupt = first.filter(|pending| pending.fault.is_proven_corrupt);
        inject_bug!(CorruptBlockTruncated, let corrupt = None);

        match corrupt {
            Some(pending) => Err(pending.fault.corruption.clone()),
            None => Ok(RecoveryPlan {
                truncation_pending: first.is_some(),
                segments_to_remove: self.segments_without_valid_block.clone(),
            }),
        }
    }

    /// Returns the first [`FAULTS_MAX`] corruptions of durable bytes, and the number of further ones.
    pub(crate) fn corruptions_and_omitted_count(&self) -> (Vec<CorruptionDetails>, u64) {
        if self.recovery_plan().is_ok() {
            return (Vec::new(), 0);
        }
        let proven = self.faults.pending.iter().filter(|pending| pending.fault.is_proven_corrupt);
        (proven.map(|pending| pending.fault.corruption.clone()).collect(), self.faults.overflow_count)
    }

    /// Returns the location of a torn write at the end of the log: bytes after the last valid block that were never
    /// synced.
    pub(crate) fn torn_write(&self) -> Option<&CorruptionDetails> {
        let unproven = self.faults.pending.iter().find(|pending| !pending.fault.is_proven_corrupt);
        unproven.map(|pending| &pending.fault.corruption)
    }

    /// Returns the end of the last visible block.
    pub(crate) fn end(&self) -> DurableEnd {
        self.active_segment.as_ref().map_or_else(DurableEnd::default, |active| DurableEnd {
            segment_id: active.header.segment_id,
            index: self.last_entry.index,
        })
    }

    /// Checks that the log has everything up to its recorded durable end.
    pub(crate) fn check_reaches(&self, recorded: DurableEnd) -> Result<(), OpenError> {
        inject_bug!(LossDurableEndIgnored, return Ok(()));
        if self.end() >= recorded {
            return Ok(());
        }
        let active = self.active_segment.as_ref().filter(|it| it.header.segment_id == recorded.segment_id);
        Err(OpenError::EndLost(CorruptionDetails {
            file: file_name(recorded.segment_id),
            offset: active.map_or(0, |active| active.write_position),
            expected: format!("entries up to {}, which were synced", recorded.index),
            found: format!("a log that ends with entry {}", self.last_entry.index),
        }))
    }

    /// Returns the id of the entry at `index`, if it is visible.
    pub(crate) fn entry_id(&self, index: Index) -> Result<Option<EntryId>, ReadError> {
        match index {
            _ if index == self.last_entry.index => Ok(Some(self.last_entry)),
            _ if index == self.entry_before_first.index => Ok(Some(self.entry_before_first)),
            _ if !(self.entry_before_first.index..=self.last_entry.index).contains(&index) => Ok(None),
            _ => Ok(Some(self.extents.read(index)?.1)),
        }
    }

    fn add_block(
        &mut self,
        handle: &Arc<dyn FixedSizeFile>,
        header: &SegmentHeader,
        position: u64,
        block: &Block,
    ) -> Result<(), ReadError> {
        let before = block.header.prev_entry();
        let is_first = position == header.first_block_position();
        if is_first && self.is_empty() && before.index < self.entry_before_first.index {
            self.reset_to(before);
            self.last_scanned_entry = before;
        }

        let mismatch =
            if is_first { self.first_block_mismatch(block)? } else { self.later_block_mismatch(block) };
        if let Some((expected, found)) = mismatch {
            let corruption =
                CorruptionDetails { file: file_name(header.segment_id), offset: position, expected, found };
            self.record_fault(InvalidBlock { corruption, is_proven_corrupt: true });
        } else if block.header.kind == BlockKind::Truncation {
            self.truncate(header.segment_id, block.header.prev_entry());
        }

        self.faults.mark_proven_corrupt();
        if self.faults.pending.is_empty() && !self.is_segment_file_lost {
            self.append_block_to_log(handle, header, position, block);
        }
        if block.last_entry.term >= self.highest_term_entry.term {
            self.highest_term_entry = block.last_entry;
        }
        self.last_scanned_entry = block.last_entry;
        self.has_gap_after_last_block = false;
        Ok(())
    }

    /// Checks whether `first` can be the first block of the next segment. Returns `(expected, found)` if it cannot.
    fn first_block_mismatch(&self, first: &Block) -> Result<Option<(String, String)>, ReadError> {
        let before = first.header.prev_entry();
        let nothing_pending = self.faults.pending.is_empty() && !self.is_segment_file_lost;
        let fits = match first.header.kind {
            BlockKind::Follows => false,
            BlockKind::First => self.is_empty() && before == self.entry_before_first,
            BlockKind::Roll => {
                (!self.is_empty() || self.entry_before_first.index > 0)
                    && (self.has_gap_after_last_block || before == self.last_scanned_entry)
            }
            // The truncation hides all entries seen so far. Its predecessor is in a trimmed segment.
            BlockKind::Truncation if before.index < self.entry_before_first.index => {
                before.index >= self.commit_index
            }
            // Entries after a fault cannot be looked up, so the truncation cannot be verified. The fault stays recorded
            // in any case.
            BlockKind::Truncation if before.index > self.last_entry.index => !nothing_pending,
            BlockKind::Truncation => {
                before.index >= self.commit_index && self.entry_id(before.index)? == Some(before)
            }
        };
        if fits {
            return Ok(None);
        }

        let expected = format!(
            "a segment that rolls from {} or truncates above index {}",
            describe_entry_id(self.last_scanned_entry),
            self.commit_index
        );
        Ok(Some((expected, format!("{:?} after {}", first.header.kind, describe_entry_id(before)))))
    }

    /// Checks whether `block` follows the previous block of its segment. Returns `(expected, found)` if it does not.
    fn later_block_mismatch(&self, block: &Block) -> Option<(String, String)> {
        let before = block.header.prev_entry();
        if block.header.kind == BlockKind::Follows
            && (self.has_gap_after_last_block || before == self.last_scanned_entry)
        {
            return None;
        }
        let expected = format!("a block that follows {}", describe_entry_id(self.last_scanned_entry));
        Some((expected, format!("one that follows {}", describe_entry_id(before))))
    }

    /// Returns whether the replay has seen no block yet, valid or not.
    fn is_empty(&self) -> bool {
        self.active_segment.is_none() && self.faults.pending.is_empty() && !self.is_segment_file_lost
    }

    /// Resets the log to an empty one that starts after the entry `start`.
    fn reset_to(&mut self, start: EntryId) {
        self.entry_before_first = start;
        self.last_entry = start;
        self.terms = TermMap::new(start);
        self.extents = SegmentExtents::new(start.index);
    }

    /// Applies a truncation that hides all entries after `last`.
    fn truncate(&mut self, segment_id: u64, last: EntryId) {
        self.faults.discard_after(last.index);
        self.truncations.push(Truncation { segment_id, last_kept_index: last.index });
        if last.index < self.entry_before_first.index {
            self.reset_to(last);
        } else if last.index < self.last_entry.index {
            self.extents.truncate(last);
            self.terms.truncate(last.index + 1);
            self.last_entry = last;
        }
    }

    fn append_block_to_log(
        &mut self,
        handle: &Arc<dyn FixedSizeFile>,
        header: &SegmentHeader,
        position: u64,
        block: &Block,
    ) {
        let first_index = block.header.first_index;
        for &(index, term) in &block.term_starts {
            self.terms.push(index, term);
        }

        if block.header.entry_count > 0 {
            self.extents.push_block(BlockLocation {
                handle: Arc::clone(handle),
                segment_id: header.segment_id,
                alignment: header.alignment,
                position,
                first_index,
                last_entry: block.last_entry,
            });
        }

        self.last_entry = block.last_entry;
        self.commit_index = self.commit_index.max(block.header.commit_index);
        self.last_block_needs_sync_marker = block.header.entry_count > 0;
        let end = block::align_up(position + block.header.unpadded_bytes(), header.alignment);
        self.closed_segments
            .extend(self.active_segment.take_if(|active| active.header.segment_id != header.segment_id));
        self.active_segment =
            Some(ActiveSegment { handle: Arc::clone(handle), header: *header, write_position: end });
    }

    fn record_fault(&mut self, fault: InvalidBlock) {
        if fault.is_proven_corrupt {
            self.faults.mark_proven_corrupt();
        }
        // The first index of a trimmed log's first segment is unknown, so use the lowest possible one.
        let expected_index = if self.is_empty() { 1 } else { self.last_scanned_entry.index + 1 };
        self.faults.push(PendingFault { fault, expected_index });
        self.has_gap_after_last_block = true;
    }
}

impl UnresolvedFaults {
    fn push(&mut self, pending: PendingFault) {
        if self.pending.len() < FAULTS_MAX {
            self.pending.push(pending);
            return;
        }

        self.overflow_min_expected_index = if self.overflow_count == 0 {
            pending.expected_index
        } else {
            self.overflow_min_expected_index.min(pending.expected_index)
        };
        self.overflow_count += 1;
    }

    /// Marks all pending faults as corruption, because a later valid block proves that their bytes were durable.
    fn mark_proven_corrupt(&mut self) {
        self.pending.iter_mut().for_each(|pending| pending.fault.is_proven_corrupt = true);
    }

    /// Drops the faults that a truncation after `last` hides.
    fn discard_after(&mut self, last: Index) {
        self.pending.retain(|pending| pending.expected_index <= last);
        if self.overflow_min_expected_index > last {
            self.overflow_count = 0;
        }
    }
}

fn describe_entry_id(position: EntryId) -> String {
    let EntryId { index, term, chained_crc } = position;
    format!("entry {index} (term {term}, chain {chained_crc:#010x})")
}
