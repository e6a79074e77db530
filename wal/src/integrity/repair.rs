//! Repairs one corrupt segment with entries from another replica, in the spirit of protocol-aware recovery (Alagappan
//! et al., FAST 2018).
//!
//! The chained checksum (`entry.rs`) covers all earlier entries. The checksum at the end of a gap is therefore enough
//! to verify the entries that fill it, even from an untrusted source. The repair finds the last entry before the
//! corrupt segment and the last visible entry inside it, keeps all valid entries between them, and lists the gaps:
//!
//! ```text
//!   segment 6 ── 40 │ segment 7   41 42 43 ▒▒ ▒▒ 46 47 ▒▒ │ segment 8   builds on 48, chain …
//!                   │               kept    gap   kept gap│
//! ```
//!
//! [`RepairPlan::execute`] fetches the missing entries from a [`RepairSource`]. It writes a new file with the same
//! segment id, syncs it, reads it back, and only then renames it over the corrupt file. A crash leaves either the old
//! or the new file. The new file is always larger than the old one, and its blocks may be larger too.
//!
//! The new file omits entries that a truncation in a later segment hides, because they may exist on no other replica.
//! Intermediate segments that hold only hidden entries are emptied first. Otherwise they would no longer continue the
//! repaired segment, and recovery would depend on the later segment to ignore them, which may itself become corrupt.
//!
//! The new file carries the same durability evidence as the old one: each block records the commit index, and a final
//! sync marker proves that all earlier blocks are on disk. Otherwise a later bit flip could be mistaken for a torn
//! write, and everything after it would be truncated.
//!
//! The new file always starts with a truncation block, because the previous segment may end in a torn write, which only
//! a truncation may follow. That block hides no entry: it directly follows the last visible entry before it.

use std::{collections::BTreeMap, fmt::Debug, io, sync::Arc};

use bytes::Bytes;

use crate::{
    BrokerIdentity, Disk, Entry, EntryId, Index, SyncError,
    disk::{FixedSizeFile, unreadable::read_lossy},
    error::{OpenError, io_error},
    format::{
        block::{self, BlockKind, ChecksumSalt, HEADER_BYTES as BLOCK_HEADER_BYTES},
        segment::{self, ActiveSegment, DecodedHeader, ScanItem, SegmentHeader},
    },
    integrity::{
        salvage_entries::{SalvagedEntry, salvage_block, salvage_entries},
        segment_ranges::{SegmentFile, SegmentRanges},
    },
    recovery::{detect_lost_segments::check_newest_segment_exists, segment_scan::segment_names_and_ids},
};

/// Suffix of the new file until it is complete. [`Disk::list`] omits such files.
const TEMP_SUFFIX: &str = ".new";
/// Maximum size in bytes of a block in the new file, unless a single entry is larger.
const BLOCK_BYTES_MAX: usize = 64 << 10;

/// A range of missing entries: from the entry that follows `prev_entry`, up to and including `last_entry`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingEntryRange {
    /// The entry before the gap.
    pub prev_entry: EntryId,
    /// The last missing entry. Compare it with [`EntryId::is_same_entry`], because its term may be corrupt.
    pub last_entry: EntryId,
}

/// Supplies the missing entries for a repair, typically from another replica.
pub trait RepairSource {
    /// Returns one or more consecutive entries from the start of `gap`. The caller verifies them, so the source does
    /// not have to.
    ///
    /// # Errors
    /// Returns an I/O error if the source does not have the first entry or does not respond.
    fn entries(&mut self, gap: MissingEntryRange) -> io::Result<Vec<Entry>>;
}

/// Supplies entries that were fetched in advance, in the order of the gaps.
impl RepairSource for std::vec::IntoIter<Entry> {
    fn entries(&mut self, _: MissingEntryRange) -> io::Result<Vec<Entry>> {
        Ok(Vec::from_iter(self.next()))
    }
}

/// The plan for repairing a corrupt segment: the entries that were salvaged, and the gaps to fetch.
#[derive(Debug)]
pub struct RepairPlan {
    header: SegmentHeader,
    /// The highest commit index known from the local files.
    commit_index: Index,
    prev_entry: EntryId,
    last_entry: EntryId,
    salvaged_and_missing_parts: Vec<RepairPart>,
    /// The later segments that hold only hidden entries.
    superseded_segments: Vec<SegmentHeader>,
    /// Whether this is a spare segment, with nothing written after its header.
    is_spare_segment: bool,
    /// Whether a later segment continues the log.
    is_closed: bool,
    /// Whether it is certain that no entries after `last_entry` were lost.
    is_log_end_known: bool,
    /// Whether the repair also trims the log up to `prev_entry`.
    trims_log: bool,
}

#[derive(Debug)]
enum RepairPart {
    Salvaged(Entry, EntryId),
    Missing(MissingEntryRange),
}

/// An error from repairing a segment. The segment is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The file name is not that of a segment.
    #[error("{file} is not a log segment, so it cannot be repaired from another replica's entries")]
    NotASegment {
        /// Name of the file.
        file: String,
    },
    /// The range of entries in the segment cannot be determined from it and its neighbours.
    #[error("cannot determine which entries {file} held: {reason}")]
    UnknownRange {
        /// Name of the segment file.
        file: String,
        /// Why the range cannot be determined.
        reason: String,
    },
    /// The source could not supply a missing entry.
    #[error("entry {index} of {file} could not be fetched")]
    Source {
        /// Name of the segment file.
        file: String,
        /// Index of the first entry that could not be fetched.
        index: Index,
        /// The error that the source returned.
        source: io::Error,
    },
    /// The fetched entries do not match the chained checksum of this log.
    #[error("the entries {first} to {last} that were fetched for {file} do not match this log's checksum")]
    EntryMismatch {
        /// Name of the segment file.
        file: String,
        /// Index of the first missing entry.
        first: Index,
        /// Index of the last missing entry.
        last: Index,
    },
    /// The disk failed while the segments were read.
    #[error(transparent)]
    Read(#[from] OpenError),
    /// The disk failed while the new file was written.
    #[error(transparent)]
    Write(#[from] SyncError),
}

impl RepairPlan {
    /// Plans the repair by reading the corrupt segment `file` and its neighbours. Changes nothing. The plan is for the
    /// previous segment if that has lost its end.
    ///
    /// `start_of` returns the committed entry that precedes a segment according to the caller's checkpoint. It matters
    /// only if the log has been trimmed, and the files no longer show where that segment starts.
    ///
    /// `file` may also be the missing segment that [precedes](Self::segment_name_before_first) the first existing one.
    ///
    /// # Errors
    /// Returns [`RepairError::NotASegment`] if `file` is not a segment name, [`RepairError::UnknownRange`] if the
    /// segment's range of entries cannot be determined, and [`RepairError::Read`] if a read fails or `identity` has no
    /// incarnation.
    pub fn for_segment(
        disk: &dyn Disk,
        identity: &BrokerIdentity,
        start_of: impl Fn(&str) -> EntryId,
        file: &str,
    ) -> Result<Self, RepairError> {
        let id =
            segment::parse_file_name(file).ok_or_else(|| RepairError::NotASegment { file: file.into() })?;
        let incarnation =
            identity.incarnation.ok_or(OpenError::NoIncarnation { broker: identity.broker_id })?;
        let names = disk.list().map_err(|source| io_error("list", "the data directory", source))?;
        let start = start_of(file);
        let state = start.index;
        let is_complete =
            start.index == 0 || segment_names_and_ids(&names).next().is_some_and(|(_, first)| first == 1);
        let start = if is_complete { EntryId::before_first_entry(&identity.cluster_id) } else { start };
        let header =
            SegmentHeader { cluster_id: identity.cluster_id, incarnation, ..infer_header(disk, &names, id)? };
        let DamagedSegment { bytes, items, is_end_readable } = DamagedSegment::read(disk, &header)?;
        let salvaged = salvage_entries(&header, &bytes);

        let is_corrupt =
            items.iter().any(|item| matches!(item, ScanItem::Fault(fault) if fault.is_proven_corrupt));
        let first = bytes.slice(usize::try_from(header.first_block_position()).expect("within the file")..);
        let verified = match items.first() {
            Some(ScanItem::Block(_, block)) => Some(block.header.prev_entry()),
            Some(ScanItem::Fault(_)) | None => verified_prev_entry(&header, &first),
        };
        // Only the checksum of the whole block confirms the term of its predecessor.
        let is_first_intact = matches!(items.first(), Some(ScanItem::Block(..)));
        // With a corrupt header, a repair of the previous segment cannot see this one's start, and may end too early.
        let is_start_visible = verified.is_some() && first_block_kind_and_prev(disk, id)?.is_some();
        let earlier = match verified {
            // The fault is in this segment, and its start is known, so the earlier segments need not be read.
            Some(last_entry) if is_corrupt && is_first_intact && is_start_visible => {
                EarlierSegments { previous_file_name: None, last_entry, last_committed_entry: start }
            }
            _ => EarlierSegments::read(disk, &names, id, incarnation, start)?,
        };
        let claimed =
            first.first_chunk().and_then(|head| block::BlockHeader::decode(head, first.len() as u64).ok());
        let claimed = claimed.map(|block| block.prev_entry()).filter(|before| *before == earlier.last_entry);
        let before = match verified.or(claimed) {
            Some(before) if before.is_same_entry(earlier.last_entry) => earlier.last_entry,
            // The start may be wrong, or a repair of the previous segment has taken over committed entries of this one.
            Some(before)
                if (!is_first_intact || before.index < earlier.last_committed_entry.index)
                    && before.index <= earlier.last_entry.index
                    && earlier.previous_file_name.is_some() =>
            {
                earlier.last_committed_entry
            }
            Some(before)
                if before.index <= earlier.last_entry.index || earlier.previous_file_name.is_none() =>
            {
                before
            }
            // The previous segment has lost its end, which recovery reports at the first block of this segment. Repair
            // the previous segment instead.
            Some(_) if is_start_visible => {
                return Self::for_segment(
                    disk,
                    identity,
                    start_of,
                    earlier.previous_file_name.unwrap_or(file),
                );
            }
            // Even if the unreadable first block was a truncation, it cannot have hidden committed entries.
            Some(_) | None => earlier.last_committed_entry,
        };
        let blocks = items.into_iter().filter_map(|item| match item {
            ScanItem::Block(_, block) => Some(block),
            ScanItem::Fault(_) => None,
        });
        let blocks: Vec<block::Block> = blocks.collect();
        let committed = blocks
            .iter()
            .map(|block| block.header.commit_index)
            .chain([earlier.last_committed_entry.index, state]);
        let commit_index = committed.max().unwrap_or_default();
        let last = blocks.last().map(|block| block.last_entry);
        let last = Self::last_visible_entry(disk, &names, id, last, before)?;
        // The vote file records a segment as in use before its first block is written. If that record is missing, only
        // zeros count as unused, as in recovery.
        let in_use = check_newest_segment_exists(disk, &names, incarnation).unwrap_or(0);
        let is_spare_segment = last.is_none()
            && id > in_use
            && (in_use > 0 || is_end_readable && segment::is_zero(&bytes[segment::HEADER_BYTES..]));
        let last =
            if is_spare_segment { Some(before) } else { last.filter(|last| last.index >= before.index) };
        let last = last.ok_or_else(|| RepairError::UnknownRange {
            file: file.into(),
            reason: "neither this segment nor a later one has a valid block".into(),
        })?;
        let salvaged_and_missing_parts = split_into_repair_parts(before, last, &salvaged);
        let is_closed = Self::last_visible_entry(disk, &names, id, None, before)?.is_some();
        let is_log_end_known = is_end_readable || is_closed || is_spare_segment;
        let hidden = if is_spare_segment {
            Vec::new()
        } else {
            Self::superseded_segments_after(disk, &names, &header, last)?
        };
        Ok(Self {
            header,
            is_log_end_known,
            is_closed,
            commit_index,
            prev_entry: before,
            last_entry: last,
            salvaged_and_missing_parts,
            superseded_segments: hidden,
            is_spare_segment,
            trims_log: false,
        })
    }

    /// Returns the last entry of segment `id` that no later segment hides. `last` is the last readable entry in that
    /// segment.
    fn last_visible_entry(
        disk: &dyn Disk,
        names: &[String],
        id: u64,
        mut last: Option<EntryId>,
        before: EntryId,
    ) -> Result<Option<EntryId>, OpenError> {
        let mut is_next = true;
        for (_, later) in segment_names_and_ids(names).filter(|(_, later)| *later > id) {
            let is_wanted = |kind| is_next || kind == BlockKind::Truncation;
            let Some((reason, predecessor)) = first_block_kind_and_prev_if(disk, later, is_wanted)? else {
                // This is a spare segment, or another corrupt segment. If both segments are lost, the repaired segment
                // receives the entries of both.
                is_next &= last.is_none();
                continue;
            };

            let follows = is_next && reason == BlockKind::Roll;
            let hides =
                reason == BlockKind::Truncation && last.is_none_or(|last| predecessor.index < last.index);
            if follows || (hides || is_next) && predecessor.index >= before.index {
                last = Some(predecessor);
            }
            is_next = false;
        }
        Ok(last)
    }

    /// Returns the later segments that hold only hidden entries: those between this segment and the next one that
    /// truncates the log at or before the entry `last`. The result is empty if there is no such truncation.
    fn superseded_segments_after(
        disk: &dyn Disk,
        names: &[String],
        header: &SegmentHeader,
        last: EntryId,
    ) -> Result<Vec<SegmentHeader>, OpenError> {
        let mut between = Vec::new();
        for (_, id) in segment_names_and_ids(names).filter(|(_, id)| *id > header.segment_id) {
            match first_block_kind_and_prev(disk, id)? {
                Some((BlockKind::Truncation, predecessor)) if predecessor.index <= last.index => {
                    return Ok(between);
                }
                Some((_, predecessor)) if predecessor == last => break,
                Some(_) | None => between.push(SegmentHeader { segment_id: id, ..*header }),
            }
        }
        Ok(Vec::new())
    }

    /// Returns the name of the segment before the first existing one, or `None` if the log has not been trimmed.
    ///
    /// # Errors
    /// Returns an I/O error if the directory cannot be listed.
    pub fn segment_name_before_first(disk: &dyn Disk) -> io::Result<Option<String>> {
        let first = segment_names_and_ids(&disk.list()?).next().map(|(_, first)| first);
        Ok(first.filter(|first| *first > 1).map(|first| segment::file_name(first - 1)))
    }

    /// Returns whether it is certain that no entries were lost at the end of the log. It is uncertain if this is the
    /// newest segment and its end is missing or unreadable. The caller must then [mark the end as
    /// lost](crate::mark_log_end_lost).
    #[must_use]
    pub fn is_log_end_known(&self) -> bool {
        self.is_log_end_known
    }

    /// Returns the ranges of missing entries.
    pub fn missing_ranges(&self) -> impl Iterator<Item = MissingEntryRange> {
        self.salvaged_and_missing_parts.iter().filter_map(|part| match part {
            RepairPart::Missing(gap) => Some(*gap),
            RepairPart::Salvaged(..) => None,
        })
    }

    /// Returns the valid entries that were salvaged from the segment, in order.
    pub fn salvaged_entries(&self) -> impl Iterator<Item = &Entry> {
        self.salvaged_and_missing_parts.iter().filter_map(|part| match part {
            RepairPart::Salvaged(entry, _) => Some(entry),
            RepairPart::Missing(_) => None,
        })
    }

    /// Omits the entries up to `entry` from the repair. [`Self::execute`] then also deletes the segments before it,
    /// possibly including the corrupt one. Before that call, the caller must store a checkpoint that needs none of
    /// these entries, and whose last entry is in this log.
    ///
    /// # Panics
    /// Panics if `entry` precedes the segment.
    pub fn skip_entries_through(&mut self, entry: EntryId) {
        assert!(entry.index >= self.prev_entry.index, "the trim reaches the corrupt segment");
        self.salvaged_and_missing_parts.retain_mut(|part| match part {
            RepairPart::Salvaged(_, id) => id.index > entry.index,
            RepairPart::Missing(gap) => {
                if gap.prev_entry.index < entry.index {
                    gap.prev_entry = entry;
                }
                gap.last_entry.index > entry.index
            }
        });
        self.prev_entry = entry;
        self.trims_log = true;
    }

    /// Returns the file name of the segment.
    #[must_use]
    pub fn file_name(&self) -> String {
        segment::file_name(self.header.segment_id)
    }

    /// Fetches the missing entries, rewrites the segment, and atomically replaces the corrupt file. Returns the number
    /// of fetched entries.
    ///
    /// # Errors
    /// - [`RepairError::Source`] if entries cannot be fetched.
    /// - [`RepairError::EntryMismatch`] if the fetched entries do not match this log.
    /// - [`RepairError::UnknownRange`] if the entries do not fit into one segment, or the new file fails verification.
    /// - [`RepairError::Read`] or [`RepairError::Write`] if the disk fails.
    ///
    /// After an error, the corrupt file is still in place.
    pub fn execute(self, disk: &dyn Disk, source: &mut dyn RepairSource) -> Result<u64, RepairError> {
        if !self.trims_log {
            return self.rewrite_segment(disk, source);
        }

        let mut ranges =
            SegmentRanges::read(disk).map_err(|source| io_error("list", "the data directory", source))?;
        ranges.verify_first_blocks_around(disk, self.prev_entry.index);
        let first_needed = ranges
            .newest_starting_at_or_before(self.prev_entry.index)
            .map_or(0, |at| ranges.used_segments[at].id);
        let is_obsolete = self.last_entry.index < self.prev_entry.index;
        let first_kept = first_needed.max(self.header.segment_id + u64::from(is_obsolete));
        let fetched =
            if first_kept == self.header.segment_id { self.rewrite_segment(disk, source)? } else { 0 };

        // Delete the oldest first. After a crash, recovery reports the remaining ones as corrupt again.
        for start in ranges.used_segments.iter().take_while(|start| start.id < first_kept) {
            let name = segment::file_name(start.id);
            disk.remove(&name).map_err(|source| SyncError::new("remove", &name, source))?;
        }
        Ok(fetched)
    }

    fn rewrite_segment(mut self, disk: &dyn Disk, source: &mut dyn RepairSource) -> Result<u64, RepairError> {
        let file = self.file_name();
        let mut entries = Vec::new();
        let mut fetched = 0;
        for part in &self.salvaged_and_missing_parts {
            match part {
                RepairPart::Salvaged(entry, position) => entries.push((entry.clone(), position.chained_crc)),
                RepairPart::Missing(gap) => {
                    fetched += gap.last_entry.index - gap.prev_entry.index;
                    fetch_gap_entries(&file, *gap, source, &mut entries)?;
                }
            }
        }

        self.resize_to_fit(&entries)?;
        for header in std::mem::take(&mut self.superseded_segments).into_iter().rev() {
            Self {
                header,
                prev_entry: self.last_entry,
                salvaged_and_missing_parts: Vec::new(),
                superseded_segments: Vec::new(),
                ..self
            }
            .replace_segment_file(disk, &[])?;
        }

        self.replace_segment_file(disk, &entries)?;
        Ok(fetched)
    }

    /// Writes a new segment file, verifies it, and renames it over the old one.
    fn replace_segment_file(&self, disk: &dyn Disk, entries: &[(Entry, u32)]) -> Result<(), RepairError> {
        let file = self.file_name();
        let unfinished = format!("{file}{TEMP_SUFFIX}");
        let failed = |operation| {
            let file = &file;
            move |source| SyncError::new(operation, file, source)
        };
        match disk.remove(&unfinished) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(failed("remove")(error).into());
            }
            // The temporary file exists only if an earlier repair was interrupted, so `NotFound` is fine.
            Ok(()) | Err(_) => {}
        }

        let handle = disk.create(&unfinished, self.header.file_bytes).map_err(failed("create"))?;
        handle.append_at(0, &[self.header.encode()]).map_err(failed("write"))?;
        let write_position = self.write_blocks(&*handle, entries)?;
        handle.sync().map_err(failed("sync"))?;
        self.verify_rewritten_file(&*handle)?;
        if self.is_closed {
            ActiveSegment { handle, header: self.header, write_position }.release_unused_rest();
        }
        Ok(disk.rename(&unfinished, &file).map_err(failed("replace"))?)
    }

    /// Sets the size of the new file so that it fits `entries`, which may come from several segments.
    fn resize_to_fit(&mut self, entries: &[(Entry, u32)]) -> Result<(), RepairError> {
        let alignment = self.header.alignment;
        let bytes: usize = entries.iter().map(|(entry, _)| entry.encoded_bytes()).sum();
        // A block is full when the next entry does not fit, so any two consecutive blocks hold more than
        // `BLOCK_BYTES_MAX`. The last block is a sync marker.
        let blocks = 2 + 2 * (bytes / BLOCK_BYTES_MAX) as u64;
        let overhead =
            self.header.first_block_position() + blocks * (BLOCK_HEADER_BYTES as u64 + u64::from(alignment));
        let needed = block::align_up(bytes as u64 + overhead, alignment);
        if needed > segment::SEGMENT_BYTES_MAX {
            let reason =
                format!("its entries up to {} and those of later segments are lost", self.last_entry.index);
            return Err(RepairError::UnknownRange { file: self.file_name(), reason });
        }

        let bytes = self.header.file_bytes.max(needed);
        // Change the file size, so that a segment table with the old block positions no longer matches (see
        // `segment_table.rs`).
        let more = bytes + u64::from(alignment);
        self.header.file_bytes = if self.is_spare_segment {
            bytes
        } else if more <= segment::SEGMENT_BYTES_MAX {
            more
        } else {
            bytes - u64::from(alignment)
        };
        Ok(())
    }

    /// Writes the entries and a sync marker. Returns the position after them.
    fn write_blocks(&self, handle: &dyn FixedSizeFile, entries: &[(Entry, u32)]) -> Result<u64, RepairError> {
        let file = self.file_name();
        let alignment = self.header.alignment;
        let mut rest = entries;
        let mut position = self.header.first_block_position();
        let mut before = self.prev_entry;
        let mut reason = BlockKind::Truncation;
        let mut marker_written = self.is_spare_segment;
        while !marker_written {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|(entry, _)| {
                bytes += entry.encoded_bytes();
                bytes <= BLOCK_BYTES_MAX
            });
            let (block, after) = rest.split_at(fitting.count().max(1).min(rest.len()));
            let length: usize = block.iter().map(|(entry, _)| entry.encoded_bytes()).sum();
            let header = block::BlockHeader {
                kind: reason,
                entry_count: u32::try_from(block.len()).expect("a block is no larger than a segment"),
                entries_bytes: u32::try_from(length).expect("a block is no larger than a segment"),
                segment_id: self.header.segment_id,
                first_index: before.index + 1,
                prev_term: before.term,
                prev_chain: before.chained_crc,
                durable_index: before.index,
                commit_index: self.commit_index.min(before.index),
            };

            let salt = ChecksumSalt {
                incarnation: self.header.incarnation,
                segment_id: header.segment_id,
                position,
            };
            let end = block::align_up(position + header.unpadded_bytes(), alignment);
            let chunks = block::encode(&header, &salt, block, alignment);
            handle.append_at(position, &chunks).map_err(|source| SyncError::new("write", &file, source))?;
            match block.last() {
                Some((entry, chain)) => {
                    before = EntryId { index: entry.index, term: entry.term, chained_crc: *chain };
                }
                None => marker_written = true,
            }

            rest = after;
            position = end;
            reason = BlockKind::Follows;
        }
        Ok(position)
    }

    /// Reads the new file back and verifies it as recovery will.
    fn verify_rewritten_file(&self, handle: &dyn FixedSizeFile) -> Result<(), RepairError> {
        let file = self.file_name();
        let mut bytes = Vec::new();
        segment::read_whole_file(handle, &mut bytes).map_err(|source| io_error("read", &file, source))?;

        let mut last = self.prev_entry;
        for item in segment::scan_blocks(&self.header, &bytes).items {
            match item {
                ScanItem::Block(_, block) if block.header.prev_entry() == last => last = block.last_entry,
                ScanItem::Block(position, _) => {
                    let reason = format!("the new file failed verification at byte {position}");
                    return Err(RepairError::UnknownRange { file, reason });
                }
                ScanItem::Fault(fault) => return Err(OpenError::Corrupt(fault.corruption).into()),
            }
        }

        let first = self.prev_entry.index + 1;
        if last.is_same_entry(self.last_entry) {
            Ok(())
        } else {
            Err(RepairError::EntryMismatch { file, first, last: self.last_entry.index })
        }
    }
}

/// The log positions that the repair learns from the segments before the corrupt one.
#[derive(Debug)]
struct EarlierSegments<'a> {
    /// The name of the previous segment, if there is one.
    previous_file_name: Option<&'a str>,
    /// The last entry in the valid blocks of the previous segment, visible or not.
    last_entry: EntryId,
    /// The last entry that is known to be committed.
    last_committed_entry: EntryId,
}

impl<'a> EarlierSegments<'a> {
    fn read(
        disk: &dyn Disk,
        names: &'a [String],
        id: u64,
        incarnation: [u8; 16],
        start: EntryId,
    ) -> Result<Self, OpenError> {
        let mut before: Vec<(&str, u64)> =
            segment_names_and_ids(names).take_while(|(_, other)| *other < id).collect();
        let previous_file_name = before.last().map(|(name, _)| *name);
        let mut end = None;
        let mut commit = None;
        while let Some((name, id)) = before.pop() {
            let handle = open_file(disk, name)?;
            let mut bytes = Vec::new();
            segment::read_whole_file(&*handle, &mut bytes)
                .map_err(|source| io_error("read", name, source))?;
            let DecodedHeader::Valid(header) = SegmentHeader::decode(&bytes, id, handle.bytes()) else {
                continue;
            };

            let header = SegmentHeader { incarnation, ..header };
            let blocks =
                segment::scan_blocks(&header, &bytes).items.into_iter().filter_map(|item| match item {
                    ScanItem::Block(_, block) => Some(block),
                    ScanItem::Fault(_) => None,
                });
            let blocks: Vec<block::Block> = blocks.collect();
            let (Some(first), Some(last)) = (blocks.first(), blocks.last()) else { continue };
            if previous_file_name == Some(name) {
                end = Some(last.last_entry);
            }

            let commit = *commit.get_or_insert(last.header.commit_index);
            let ends = blocks.iter().flat_map(|block| [block.header.prev_entry(), block.last_entry]);
            let found = ends.into_iter().find(|position| position.index == commit);
            if first.header.first_index <= commit + 1 && commit <= last.last_entry.index {
                let salvaged = salvage_entries(&header, &bytes.into());
                let last_committed_entry =
                    found.or_else(|| salvaged.get(&commit).map(|salvaged| salvaged.id));
                if let Some(last_committed_entry) = last_committed_entry {
                    return Ok(Self {
                        previous_file_name,
                        last_entry: end.unwrap_or(start),
                        last_committed_entry,
                    });
                }
            }
        }
        Ok(Self { previous_file_name, last_entry: end.unwrap_or(start), last_committed_entry: start })
    }
}

/// Fetches the entries of a gap from the source, verifies them, and appends them to `entries`.
fn fetch_gap_entries(
    file: &str,
    gap: MissingEntryRange,
    source: &mut dyn RepairSource,
    entries: &mut Vec<(Entry, u32)>,
) -> Result<(), RepairError> {
    let mut after = gap.prev_entry;
    while after.index < gap.last_entry.index {
        let index = after.index + 1;
        let failed = |source| RepairError::Source { file: file.into(), index, source };
        let fetched = source.entries(MissingEntryRange { prev_entry: after, ..gap }).map_err(failed)?;
        if fetched.is_empty() {
            return Err(failed(io::Error::new(io::ErrorKind::NotFound, "the source has no such entry")));
        }

        for entry in fetched.into_iter().take_while(|entry| entry.index <= gap.last_entry.index) {
            if entry.index != after.index + 1 || entry.term < after.term {
                break;
            }
            after = after.successor(&entry);
            entries.push((entry, after.chained_crc));
        }

        if after.index < index {
            break;
        }
    }

    if after.is_same_entry(gap.last_entry) {
        return Ok(());
    }

    Err(RepairError::EntryMismatch {
        file: file.into(),
        first: gap.prev_entry.index + 1,
        last: gap.last_entry.index,
    })
}

/// Returns the header of segment `id`. If that header is unreadable, derives it from the nearest readable one: all
/// segments have the same size and alignment unless the settings were changed.
pub(crate) fn infer_header(disk: &dyn Disk, names: &[String], id: u64) -> Result<SegmentHeader, RepairError> {
    let mut others: Vec<(&str, u64)> = segment_names_and_ids(names).collect();
    others.sort_by_key(|(_, other)| other.abs_diff(id));
    for (name, other) in others {
        let handle = open_file(disk, name)?;
        let mut head = [0; segment::HEADER_BYTES];
        if handle.read_into(0, &mut head).is_ok()
            && let DecodedHeader::Valid(header) = SegmentHeader::decode(&head, other, handle.bytes())
        {
            return Ok(SegmentHeader { segment_id: id, ..header });
        }
    }

    let reason = "no segment has a readable header".into();
    Err(RepairError::UnknownRange { file: segment::file_name(id), reason })
}

/// Opens a file without evicting it, because the page cache may have the last intact copy of a page.
fn open_file(disk: &dyn Disk, name: &str) -> Result<Arc<dyn FixedSizeFile>, OpenError> {
    disk.open_cached(name).map_err(|source| io_error("open", name, source))
}

/// What is left of a segment whose file may be corrupt, partly unreadable, too short or missing.
pub(crate) struct DamagedSegment {
    /// The content, with the length that the header states. A missing part reads as zeros.
    pub(crate) bytes: Bytes,
    pub(crate) items: Vec<ScanItem>,
    /// Whether no block can be hidden in a missing or unreadable part after the last valid one.
    pub(crate) is_end_readable: bool,
}

impl DamagedSegment {
    pub(crate) fn read(disk: &dyn Disk, header: &SegmentHeader) -> Result<Self, OpenError> {
        let name = segment::file_name(header.segment_id);
        let mut bytes = vec![0; header.file_bytes.min(segment::SEGMENT_BYTES_MAX) as usize];
        let handle = match open_file(disk, &name) {
            Err(OpenError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { bytes: bytes.into(), items: Vec::new(), is_end_readable: false });
            }
            opened => opened?,
        };

        let available = handle.bytes().min(bytes.len() as u64) as usize;
        let unreadable = read_lossy(&*handle, 0, &mut bytes[..available])
            .map_err(|source| io_error("read", &name, source))?;
        let scan = segment::scan_blocks(header, &bytes);
        let is_end_readable =
            handle.bytes() == header.file_bytes && !scan.is_end_unreadable(&bytes, &unreadable);
        Ok(Self { bytes: bytes.into(), items: scan.items, is_end_readable })
    }
}

/// Returns the [`BlockKind`] and the predecessor of the first block in a segment, or `None` if the segment does not
/// start with a usable block.
pub(crate) fn first_block_kind_and_prev(
    disk: &dyn Disk,
    id: u64,
) -> Result<Option<(BlockKind, EntryId)>, OpenError> {
    first_block_kind_and_prev_if(disk, id, |_| true)
}

/// Like [`first_block_kind_and_prev`], but reads only the header of a block whose kind is not wanted, and returns
/// `None` for it.
fn first_block_kind_and_prev_if(
    disk: &dyn Disk,
    id: u64,
    is_wanted: impl Fn(BlockKind) -> bool,
) -> Result<Option<(BlockKind, EntryId)>, OpenError> {
    let failed = |source| io_error("read", &segment::file_name(id), source);
    let Some(file) = SegmentFile::open(disk, id).map_err(failed)? else { return Ok(None) };
    let first = file.first_block_header().map_err(failed)?;
    let Some(first) = first.filter(|first| is_wanted(first.kind)) else { return Ok(None) };

    let SegmentFile { handle, header } = file;
    let position = header.first_block_position();
    let mut bytes = vec![0; usize::try_from(first.unpadded_bytes()).expect("a block fits into memory")];
    read_lossy(&*handle, position, &mut bytes).map_err(failed)?;
    let block = block::decode_and_verify(
        &bytes,
        &ChecksumSalt { incarnation: header.incarnation, segment_id: id, position },
    )
    .ok();

    // If only some entries of the block are corrupt, a valid first entry still confirms the predecessor.
    let predecessor = block.map(|block| block.header.prev_entry());
    Ok(predecessor.or_else(|| verified_prev_entry(&header, &bytes.into())).map(|before| (first.kind, before)))
}

/// Returns the predecessor of the block at the start of `from`, if the chained checksum of the block's first entry
/// confirms it.
fn verified_prev_entry(header: &SegmentHeader, from: &Bytes) -> Option<EntryId> {
    let first = block::BlockHeader::decode(from.first_chunk()?, from.len() as u64).ok()?;
    let before = first.prev_entry();
    // A misdirected write may have put a later block here.
    let is_own = first.segment_id == header.segment_id && first.kind != BlockKind::Follows;
    (is_own
        && salvage_block(&first, from)
            .next()
            .is_some_and(|salvaged| salvaged.prev_entry == before && before.term <= salvaged.id.term))
    .then_some(before)
}

/// Splits the range from `before` to `last` into salvaged entries and the gaps between them.
fn split_into_repair_parts(
    before: EntryId,
    last: EntryId,
    salvaged: &BTreeMap<Index, SalvagedEntry>,
) -> Vec<RepairPart> {
    let mut parts = Vec::new();
    let mut at = before;
    while at.index < last.index {
        let mut rest = salvaged.range(at.index + 1..=last.index).map(|(_, salvaged)| salvaged);
        match rest.clone().next().filter(|next| next.prev_entry.is_same_entry(at)) {
            Some(next) => {
                parts.push(RepairPart::Salvaged(next.entry.clone(), next.id));
                at = next.id;
            }
            None => {
                let until =
                    rest.find(|next| next.prev_entry.index > at.index).map_or(last, |next| next.prev_entry);
                parts.push(RepairPart::Missing(MissingEntryRange { prev_entry: at, last_entry: until }));
                at = until;
            }
        }
    }

    if at.is_same_entry(last) {
        parts
    } else {
        vec![RepairPart::Missing(MissingEntryRange { prev_entry: before, last_entry: last })]
    }
}
