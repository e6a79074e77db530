//! The scrub: verifies data that recovery skipped or that is rarely read, to detect corruption while other replicas
//! still have valid copies.
//!
//! The scrub verifies the segments of a segment table (`segment_table.rs`): the checksum of each block, and that
//! each block continues the checksum chain of the previous one. It reads one chunk at a time, so that the caller can
//! throttle it. It bypasses the page cache, because a cached page would hide damage on the device until the next boot.

use std::{io, sync::Arc};

use crate::{
    CorruptionDetails, Disk, EntryId, SegmentTable,
    disk::FixedSizeFile,
    format::{
        block::{self, Block, ChecksumSalt, FormatMismatch, HEADER_BYTES},
        segment::{self, DecodedHeader, SegmentHeader},
        segment_table::SegmentRow,
    },
    integrity::inspection::check_metadata_files,
    recovery::segment_scan::segment_names_and_ids,
};

/// Size of one read in bytes, unless a single block is larger.
const CHUNK_BYTES: u64 = 1 << 20;

/// An incremental verification of the checksums of a log's segments. Call [`Self::scrub_next_chunk`] until it returns
/// `None`.
#[derive(Debug)]
pub struct Scrubber {
    disk: Arc<dyn Disk>,
    table: SegmentTable,
    /// Index of the table row that is being verified.
    current_row_index: usize,
    /// The last entry verified, visible or not.
    last_verified: EntryId,
    cursor: Option<ScrubCursor>,
}

/// The position of the next chunk to read.
#[derive(Debug)]
struct ScrubCursor {
    handle: Arc<dyn FixedSizeFile>,
    position: u64,
    /// Size in bytes of the next block, if it did not fit into the previous chunk.
    next_block_bytes: u64,
}

impl Scrubber {
    /// Starts a scrub of all segments in `table`.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, table: SegmentTable) -> Self {
        Self { disk, last_verified: table.prev_entry, table, current_row_index: 0, cursor: None }
    }

    /// Returns the total size of the segments to verify, in bytes.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.table.rows.iter().map(|row| row.file_bytes).sum()
    }

    /// Returns the corruptions in the checkpoints, the vote file and the record of the durable end.
    ///
    /// While one of the last two is being written, one of its copies may appear corrupt.
    #[must_use]
    pub fn check_metadata_files(&self) -> Vec<CorruptionDetails> {
        check_metadata_files(&*self.disk, self.table.incarnation)
    }

    /// Reads and verifies the next chunk. Returns its size in bytes, or `None` once everything is verified.
    ///
    /// # Errors
    /// Returns the location of the first corrupt or unreadable bytes in a segment. The next call continues with the
    /// next segment.
    pub fn scrub_next_chunk(&mut self) -> Result<Option<u64>, CorruptionDetails> {
        let row = self.current_row_index;
        self.verify_chunk().inspect_err(|_| {
            if let Some(corrupt_row) = self.table.rows.get(row) {
                self.current_row_index = row + 1;
                self.last_verified = corrupt_row.last_entry;
                self.cursor = None;
            }
        })
    }

    fn verify_chunk(&mut self) -> Result<Option<u64>, CorruptionDetails> {
        let Some(row) = self.table.rows.get(self.current_row_index) else {
            return Ok(None);
        };

        let cursor = match self.cursor.take() {
            Some(cursor) => Some(cursor),
            None => row.open_cursor(&*self.disk)?,
        };

        // The segment was trimmed after the scrub started.
        let Some(mut cursor) = cursor else {
            self.current_row_index += 1;
            self.last_verified = row.last_entry;
            return Ok(Some(0));
        };

        let read = cursor.read_and_verify_chunk(row, self.table.incarnation, &mut self.last_verified)?;
        if self.last_verified.index < row.last_entry.index {
            self.cursor = Some(cursor);
        } else {
            // Move on to the next segment. Any remaining entries in this one are hidden by a later truncation.
            self.current_row_index += 1;
            self.last_verified = row.last_entry;
        }
        Ok(Some(read))
    }
}

impl SegmentRow {
    /// Opens the segment file and returns a cursor at its first block, or `None` if the segment was trimmed.
    fn open_cursor(&self, disk: &dyn Disk) -> Result<Option<ScrubCursor>, CorruptionDetails> {
        let name = segment::file_name(self.segment_id);
        match disk.open_cached(&name) {
            Ok(region) => {
                let mut head = [0; segment::HEADER_BYTES];
                region
                    .read_uncached_into(0, &mut head)
                    .map_err(|source| CorruptionDetails::unreadable(&name, 0, &source))?;

                match SegmentHeader::decode(&head, self.segment_id, region.bytes()) {
                    DecodedHeader::Valid(_) => Ok(Some(ScrubCursor {
                        handle: region,
                        position: self.alignment.into(),
                        next_block_bytes: 0,
                    })),
                    DecodedHeader::NewerFormat(found) => {
                        let expected = format!("format {}", segment::FORMAT);
                        Err(CorruptionDetails {
                            file: name,
                            offset: 0,
                            expected,
                            found: format!("format {found}"),
                        })
                    }
                    DecodedHeader::Invalid(FormatMismatch { expected, found }) => {
                        Err(CorruptionDetails { file: name, offset: 0, expected, found })
                    }
                }
            }
            Err(source) if source.kind() == io::ErrorKind::NotFound => {
                let names = disk.list().map_err(|source| CorruptionDetails::unreadable(&name, 0, &source))?;
                let first = segment_names_and_ids(&names).next().map(|(_, segment)| segment);
                if first.is_some_and(|first| first > self.segment_id) {
                    return Ok(None);
                }
                Err(CorruptionDetails::unreadable(&name, 0, &source))
            }
            Err(source) => Err(CorruptionDetails::unreadable(&name, 0, &source)),
        }
    }
}

impl ScrubCursor {
    /// Reads one chunk and verifies its blocks, up to the last entry of `row`.
    fn read_and_verify_chunk(
        &mut self,
        row: &SegmentRow,
        incarnation: [u8; 16],
        reached: &mut EntryId,
    ) -> Result<u64, CorruptionDetails> {
        let from = self.position;
        let name = self.handle.name();

        // Read up to an alignment boundary, where the next block could start.
        let length = block::align_up(self.next_block_bytes.max(CHUNK_BYTES), row.alignment)
            .min(self.handle.bytes() - from);
        let mut bytes = vec![0; usize::try_from(length).expect("a chunk fits into memory")];
        self.handle
            .read_uncached_into(from, &mut bytes)
            .map_err(|source| CorruptionDetails::unreadable(name, from, &source))?;

        while reached.index < row.last_entry.index {
            let rest = &bytes[usize::try_from(self.position - from).expect("within the chunk")..];
            let corruption = |FormatMismatch { expected, found }| CorruptionDetails {
                file: name.into(),
                offset: self.position,
                expected,
                found,
            };

            let is_last = self.position + rest.len() as u64 == self.handle.bytes();
            if let Some(next_block_bytes) =
                block_size_if_incomplete(rest, self.handle.bytes() - self.position).filter(|_| !is_last)
            {
                self.next_block_bytes = next_block_bytes;
                break;
            }

            let salt = ChecksumSalt { incarnation, segment_id: row.segment_id, position: self.position };
            let block = block::decode_and_verify(rest, &salt).map_err(corruption)?;
            check_continuity(&block, *reached, row.last_entry).map_err(corruption)?;
            *reached = block.last_entry;
            self.position = block::align_up(self.position + block.header.unpadded_bytes(), row.alignment);
        }
        Ok(length)
    }
}

/// Returns the size of the block at the start of `from`, if `from` holds only part of it.
fn block_size_if_incomplete(from: &[u8], remaining: u64) -> Option<u64> {
    match from.first_chunk::<HEADER_BYTES>() {
        None => Some(HEADER_BYTES as u64),
        Some(head) => {
            let header = block::BlockHeader::decode(head, remaining).ok()?;
            (header.unpadded_bytes() > from.len() as u64).then(|| header.unpadded_bytes())
        }
    }
}

/// Checks that the block directly follows `reached`, the last verified entry. If the block ends at the index of `last`,
/// the segment's last entry according to the table, also checks that the two match.
fn check_continuity(block: &Block, reached: EntryId, last: EntryId) -> Result<(), FormatMismatch> {
    let before = block.header.prev_entry();
    if before != reached {
        return Err(FormatMismatch {
            expected: format!("a block after {reached:?}"),
            found: format!("one after {before:?}"),
        });
    }

    if block.last_entry.index == last.index && block.last_entry != last {
        return Err(FormatMismatch {
            expected: format!("a block that ends with {last:?}"),
            found: format!("{:?}", block.last_entry),
        });
    }
    Ok(())
}
