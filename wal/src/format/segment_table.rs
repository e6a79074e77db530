//! The segment table: metadata about old segments that lets recovery skip reading them.
//!
//! A segment is *sealed* once all its visible entries are committed and the next segment is in use. A sealed segment
//! never changes, so a checkpoint can store the metadata that recovery would otherwise read from it. The table ends
//! with the last sealed segment whose successor does not start with a truncation. Replay (`replay.rs`) resumes from
//! there as if it had read all earlier segments. The content of sealed segments is verified later, by the scrub
//! (`scrub.rs`) and by each read.
//!
//! ```text
//!   | format | incarnation | start | latest | runs | run … run | rows | row … row |
//!   | u8     | 16 bytes    |
//!
//!   position   | index | term | chain |
//!   run        | first index | term |                          index and term strictly increase
//!   row        | segment | alignment | bytes | last: position | marks | mark … mark |
//!   mark       | index | position / alignment |                sparse index entry, delta-encoded
//! ```
//!
//! A repair (`repair.rs`) moves the blocks of a sealed segment and changes the size of its file. The next recovery
//! detects the different size and reads that segment.
//!
//! Integers without a stated size are LEB128 varints. The field "latest" is the last entry of the highest term that was
//! ever durable; the vote's term must not be lower.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use sequor_injected_bugs::inject_bug;

use crate::{
    Checkpoint, CorruptionDetails, Disk, EntryId, FileSection, Index,
    disk::FixedSizeFile,
    error::{OpenError, io_error},
    format::segment::{self, ActiveSegment, DecodedHeader, ScanItem, SegmentHeader},
    log::{
        entry_lookup::{SegmentExtent, SegmentExtents, SparseIndexEntry},
        term_index::TermMap,
    },
    recovery::{
        replay::LogReplay,
        segment_scan::{SegmentOwner, SegmentScanner},
    },
};

const FORMAT: u8 = 1;
/// Minimum distance in bytes between two blocks in the stored sparse index.
const INDEX_INTERVAL_BYTES: u64 = 64 << 10;

/// Metadata and sparse indexes of the sealed segments of a log. A checkpoint stores this table, so that recovery need
/// not read those segments.
///
/// Invariants:
/// - the entries of the rows are contiguous from `prev_entry` on;
/// - segment ids ascend, and the files between two rows hold only entries that later segments hide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentTable {
    pub(crate) incarnation: [u8; 16],
    /// The id of the entry that precedes the table's first segment.
    pub(crate) prev_entry: EntryId,
    highest_term_entry: EntryId,
    terms: TermMap,
    pub(crate) rows: Vec<SegmentRow>,
}

/// The metadata of one sealed segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentRow {
    pub(crate) segment_id: u64,
    pub(crate) alignment: u32,
    pub(crate) file_bytes: u64,
    /// The last visible entry in the segment.
    pub(crate) last_entry: EntryId,
    sparse_index: Arc<Vec<SparseIndexEntry>>,
}

impl SegmentTable {
    /// Id of the section of a checkpoint that holds the table.
    pub const SECTION: u32 = u32::MAX - 1;

    /// Returns a table without segments, for a log that starts after the entry `prev_entry`.
    #[must_use]
    pub fn empty(incarnation: [u8; 16], prev_entry: EntryId) -> Self {
        Self {
            incarnation,
            prev_entry,
            highest_term_entry: prev_entry,
            terms: TermMap::new(prev_entry),
            rows: Vec::new(),
        }
    }

    /// Returns the incarnation of the data directory whose segments the table describes.
    #[must_use]
    pub fn incarnation(&self) -> [u8; 16] {
        self.incarnation
    }

    /// Returns the position of the last entry before the segment `file`, whose file need not exist any more. Returns
    /// `None` if the segment is not in the table.
    #[must_use]
    pub fn entry_before_segment(&self, file: &str) -> Option<EntryId> {
        let segment = segment::parse_file_name(file)?;
        let row = self.rows.iter().position(|row| row.segment_id == segment)?;
        Some(row.checked_sub(1).map_or(self.prev_entry, |before| self.rows[before].last_entry))
    }

    /// Returns the id of the entry that preceded the log's first entry when the table was built.
    #[must_use]
    pub fn prev_entry(&self) -> EntryId {
        self.prev_entry
    }

    /// Builds the table of the sealed segments whose entries are all at or below `committed`.
    pub(crate) fn from_sealed_segments(
        incarnation: [u8; 16],
        (prev_entry, latest): (EntryId, EntryId),
        terms: &TermMap,
        extents: &SegmentExtents,
        committed: Index,
    ) -> Self {
        let mut rows: Vec<SegmentRow> = Vec::new();
        let mut sealed = 0;
        let mut next = extents.iter().skip(1);
        inject_bug!(TableHoldsUncommitted, let committed = Index::MAX);

        for extent in extents.iter().take_while(|extent| extent.last_entry.index <= committed) {
            rows.push(SegmentRow::from_extent(extent));
            // The table may end here only if the next visible segment has the next id. A gap in the ids means that a
            // truncation hides a whole segment, and replay could not resume at that segment, because it continues from
            // truncated entries.
            if next.next().is_some_and(|next| next.segment_id == extent.segment_id + 1) {
                sealed = rows.len();
            }
        }

        rows.truncate(sealed);
        let terms = terms.clone_up_to(rows.last().map_or(prev_entry.index, |row| row.last_entry.index));
        Self { incarnation, prev_entry, highest_term_entry: latest, terms, rows }
    }

    /// Builds the table of all segments, sealed or not.
    pub(crate) fn from_all_segments(
        incarnation: [u8; 16],
        (prev_entry, latest): (EntryId, EntryId),
        terms: &TermMap,
        extents: &SegmentExtents,
    ) -> Self {
        Self {
            incarnation,
            prev_entry,
            highest_term_entry: latest,
            terms: terms.clone(),
            rows: extents.iter().map(SegmentRow::from_extent).collect(),
        }
    }

    /// Returns the last entry in the table, or the position before the log if the table is empty.
    #[must_use]
    pub fn last_entry(&self) -> EntryId {
        self.rows.last().map_or(self.prev_entry, |row| row.last_entry)
    }

    /// Encodes the table as a checkpoint section.
    #[must_use]
    pub fn to_section(&self) -> FileSection {
        let mut bytes = BytesMut::new();
        bytes.put_u8(FORMAT);
        bytes.put_slice(&self.incarnation);
        put_entry_id(&mut bytes, self.prev_entry);
        put_entry_id(&mut bytes, self.highest_term_entry);
        let runs = self.terms.term_starts();
        put_varint(&mut bytes, runs.len() as u64);

        for (index, term) in runs {
            put_varint(&mut bytes, *index);
            put_varint(&mut bytes, *term);
        }

        put_varint(&mut bytes, self.rows.len() as u64);
        let mut first = self.prev_entry.index + 1;
        for row in &self.rows {
            row.encode(&mut bytes, first);
            first = row.last_entry.index + 1;
        }
        FileSection::new(Self::SECTION, bytes)
    }

    /// Decodes the table in a checkpoint. Returns `None` if the checkpoint has no table, or one that this version
    /// cannot use.
    #[must_use]
    pub fn from_checkpoint(checkpoint: &Checkpoint) -> Option<Self> {
        let content = checkpoint.section(Self::SECTION)?;
        let mut content = SegmentTableDecoder(&content);
        if content.take(1)? != [FORMAT] {
            return None;
        }

        let incarnation = content.take(16)?.try_into().ok()?;
        let prev_entry = content.read_entry_id()?;
        let latest = content.read_entry_id()?;
        let mut terms = TermMap::new(prev_entry);
        for _ in 0..content.read_varint()? {
            let index = content.read_varint()?;
            let term = content.read_varint()?;
            terms.try_push(index, term)?;
        }

        let mut rows: Vec<SegmentRow> = Vec::new();
        for _ in 0..content.read_varint()? {
            let (segment, last) = rows.last().map_or((0, prev_entry), |row| (row.segment_id, row.last_entry));
            let row = SegmentRow::decode(&mut content, last.index + 1)?;
            if row.segment_id <= segment
                || row.last_entry.index <= last.index
                || row.last_entry.term != terms.term_at(row.last_entry.index)
            {
                return None;
            }
            rows.push(row);
        }

        content.0.is_empty().then_some(Self {
            incarnation,
            prev_entry,
            highest_term_entry: latest,
            terms,
            rows,
        })
    }

    /// Opens the segments of this table, and returns a scanner that continues with the later segments.
    ///
    /// # Errors
    /// Fails if a file is missing or does not match the table. The caller then scans all segments to find the cause.
    pub(crate) fn open_segments(
        &self,
        owner: SegmentOwner,
        trimmed_to: EntryId,
        disk: &dyn Disk,
        names: &[String],
    ) -> Result<SegmentScanner, OpenError> {
        let mut scanner = SegmentScanner::new(owner, trimmed_to);
        let end = self.rows.last().map_or(0, |row| row.segment_id);
        let mut rows = self.rows.iter().peekable();
        let mut start = self.prev_entry;
        let mut opened = Vec::new();
        for (name, id) in
            crate::recovery::segment_scan::segment_names_and_ids(names).take_while(|(_, id)| *id <= end)
        {
            scanner.advance_and_check_no_gap(id)?;
            // The oldest segments may have been trimmed since the table was built.
            while let Some(row) = rows.next_if(|row| row.segment_id < id) {
                start = row.last_entry;
            }

            if let Some(row) = rows.next_if(|row| row.segment_id == id) {
                let before = opened.last().map_or(start, |(row, _): &(SegmentRow, _)| row.last_entry);
                let (handle, header) = row.open_segment(owner, disk, name)?;
                let row = if header.file_bytes == row.file_bytes {
                    row.clone()
                } else {
                    row.rebuild_after_repair(before, &handle, &header)?
                };
                opened.push((row, (handle, header)));
            }
        }

        if self.incarnation != owner.incarnation || start.index > trimmed_to.index || rows.next().is_some() {
            let expected = "the segments of the table".into();
            let found = "others".into();
            return Err(
                CorruptionDetails { file: segment::file_name(end), offset: 0, expected, found }.into()
            );
        }

        if let Some((last, (handle, header))) = opened.last() {
            let active = ActiveSegment {
                handle: Arc::clone(handle),
                header: *header,
                write_position: header.file_bytes,
            };
            let mut extents = SegmentExtents::new(start.index);
            let mut first = start.index + 1;
            for (row, (handle, _)) in &opened {
                extents.push_extent(row.to_extent(first, Arc::clone(handle)));
                first = row.last_entry.index + 1;
            }

            let mut terms = self.terms.clone();
            terms.trim_before(start.index);
            scanner.replay = LogReplay::resume_after_segment_table(
                trimmed_to,
                (start, last.last_entry, self.highest_term_entry),
                terms,
                extents,
                active,
            );
        }
        Ok(scanner)
    }
}

impl SegmentRow {
    fn from_extent(extent: &SegmentExtent) -> Self {
        Self {
            segment_id: extent.segment_id,
            alignment: extent.alignment,
            file_bytes: extent.handle.bytes(),
            last_entry: extent.last_entry,
            sparse_index: Arc::clone(&extent.sparse_index),
        }
    }

    fn to_extent(&self, first_index: Index, handle: Arc<dyn FixedSizeFile>) -> SegmentExtent {
        let Self { segment_id, alignment, last_entry, .. } = *self;
        SegmentExtent {
            segment_id,
            handle,
            alignment,
            first_index,
            last_entry,
            sparse_index: Arc::clone(&self.sparse_index),
        }
    }

    /// Opens the file and checks its header.
    fn open_segment(
        &self,
        owner: SegmentOwner,
        disk: &dyn Disk,
        name: &str,
    ) -> Result<(Arc<dyn FixedSizeFile>, SegmentHeader), OpenError> {
        let handle = disk.open_cached(name).map_err(|source| io_error("open", name, source))?;
        let mut head = [0; segment::HEADER_BYTES];
        handle.read_into(0, &mut head).map_err(|source| io_error("read", name, source))?;
        let expected = SegmentHeader {
            alignment: self.alignment,
            segment_id: self.segment_id,
            file_bytes: self.file_bytes,
            cluster_id: owner.cluster_id,
            incarnation: owner.incarnation,
        };

        match SegmentHeader::decode(&head, self.segment_id, handle.bytes()) {
            // A repaired segment has a different size.
            DecodedHeader::Valid(header)
                if SegmentHeader { file_bytes: self.file_bytes, ..header } == expected =>
            {
                Ok((handle, header))
            }
            found => {
                let expected = format!("{expected:?}");
                let found = format!("{found:?}");
                Err(CorruptionDetails { file: name.into(), offset: 0, expected, found }.into())
            }
        }
    }

    /// Rebuilds the row of a segment that was repaired after the table was built. Its blocks have moved, so the segment
    /// must be read.
    fn rebuild_after_repair(
        &self,
        before: EntryId,
        handle: &Arc<dyn FixedSizeFile>,
        header: &SegmentHeader,
    ) -> Result<Self, OpenError> {
        let mut bytes = Vec::new();
        segment::read_whole_file(&**handle, &mut bytes)
            .map_err(|source| io_error("read", handle.name(), source))?;

        let mut sparse_index = Vec::new();
        let mut last = before;
        for item in segment::scan_blocks(header, &bytes).items {
            match item {
                ScanItem::Block(position, block) if block.header.prev_entry() == last => {
                    if block.header.entry_count > 0 {
                        sparse_index.push(SparseIndexEntry { first_index: last.index + 1, position });
                    }
                    last = block.last_entry;
                }
                ScanItem::Block(offset, _) => {
                    let expected = format!("a block after {last:?}");
                    let found = "another one".into();
                    return Err(
                        CorruptionDetails { file: handle.name().into(), offset, expected, found }.into()
                    );
                }
                ScanItem::Fault(fault) => return Err(fault.corruption.into()),
            }
        }

        if last != self.last_entry {
            let expected = format!("entries up to {:?}", self.last_entry);
            let found = format!("up to {last:?}");
            return Err(CorruptionDetails { file: handle.name().into(), offset: 0, expected, found }.into());
        }
        Ok(Self { file_bytes: header.file_bytes, sparse_index: Arc::new(sparse_index), ..self.clone() })
    }

    fn encode(&self, bytes: &mut BytesMut, first: Index) {
        put_varint(bytes, self.segment_id);
        put_varint(bytes, self.alignment.into());
        put_varint(bytes, self.file_bytes);
        put_entry_id(bytes, self.last_entry);

        let mut kept: Vec<SparseIndexEntry> = Vec::new();
        for indexed in self.sparse_index.iter() {
            if kept.last().is_none_or(|last| indexed.position >= last.position + INDEX_INTERVAL_BYTES) {
                kept.push(*indexed);
            }
        }

        put_varint(bytes, kept.len() as u64);
        let mut before = SparseIndexEntry { first_index: first, position: 0 };
        for indexed in kept {
            put_varint(bytes, indexed.first_index - before.first_index);
            put_varint(bytes, (indexed.position - before.position) / u64::from(self.alignment));
            before = indexed;
        }
    }

    fn decode(content: &mut SegmentTableDecoder<'_>, first: Index) -> Option<Self> {
        let segment_id = content.read_varint()?;
        let alignment = content.read_varint()?;
        let file_bytes = content.read_varint()?;
        let alignment =
            u32::try_from(alignment).ok().filter(|alignment| segment::is_valid_alignment(*alignment))?;
        let last_entry = content.read_entry_id()?;

        let mut sparse_index: Vec<SparseIndexEntry> = Vec::new();
        let mut before = SparseIndexEntry { first_index: first, position: 0 };
        for _ in 0..content.read_varint()? {
            let first_index = before.first_index.checked_add(content.read_varint()?)?;
            let distance = content.read_varint()?.checked_mul(alignment.into())?;
            let indexed = SparseIndexEntry { first_index, position: before.position.checked_add(distance)? };
            let ascends = sparse_index.is_empty() == (indexed.first_index == before.first_index);
            if !ascends
                || distance == 0
                || indexed.first_index > last_entry.index
                || indexed.position >= file_bytes
            {
                return None;
            }

            sparse_index.push(indexed);
            before = indexed;
        }

        (!sparse_index.is_empty()).then(|| Self {
            segment_id,
            alignment,
            file_bytes,
            last_entry,
            sparse_index: Arc::new(sparse_index),
        })
    }
}

fn put_varint(bytes: &mut BytesMut, mut number: u64) {
    while number >= 0x80 {
        bytes.put_u8(0x80 | (number & 0x7F) as u8);
        number >>= 7;
    }
    bytes.put_u8(number as u8);
}

fn put_entry_id(bytes: &mut BytesMut, EntryId { index, term, chained_crc }: EntryId) {
    [index, term, chained_crc.into()].into_iter().for_each(|number| put_varint(bytes, number));
}

/// A cursor that decodes the content of the table's section.
struct SegmentTableDecoder<'a>(&'a [u8]);

impl SegmentTableDecoder<'_> {
    fn take(&mut self, count: usize) -> Option<&[u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn read_varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = u64::from(self.take(1)?[0]);
            let group = byte & 0x7F;
            if group << shift >> shift != group {
                return None;
            }
            number |= group << shift;
            if byte == group {
                return Some(number);
            }
        }
        None
    }

    fn read_entry_id(&mut self) -> Option<EntryId> {
        let index = self.read_varint()?;
        let term = self.read_varint()?;
        let chain = self.read_varint()?;
        Some(EntryId { index, term, chained_crc: u32::try_from(chain).ok()? })
    }
}
