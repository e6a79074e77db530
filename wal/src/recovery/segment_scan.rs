//! Scans all segments of a directory once, in id order, without changing anything.
//!
//! Recovery stops at the first file that cannot be part of the log, whereas an inspection continues with the next file.
//! Each of them therefore has its own loop over the files, and the scanner handles one file per call.

use std::{collections::VecDeque, sync::Arc};

use crate::{
    CorruptionDetails, Disk, EntryId, FixedSizeFile, Index, LogSettings, SpareSegment,
    error::{OpenError, io_error},
    format::{
        block::FormatMismatch,
        segment::{self, DecodedHeader, SegmentHeader},
    },
    recovery::replay::LogReplay,
};

/// The cluster and the incarnation that all segments must have.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentOwner {
    pub(crate) cluster_id: [u8; 16],
    pub(crate) incarnation: [u8; 16],
}

/// Reads segments one at a time, and accumulates their content.
#[derive(Debug)]
pub(crate) struct SegmentScanner {
    owner: SegmentOwner,
    pub(crate) replay: LogReplay,
    /// Segments that hold only a header.
    pub(crate) blank_segments: Vec<SpareSegment>,
    /// A segment without a header, whose preallocation was interrupted by a crash.
    unfinished_segment_id: Option<u64>,
    /// The id that the first segment must have, or `None` if any id is allowed.
    required_first_id: Option<u64>,
    /// The highest segment id seen so far, plus one.
    pub(crate) next_segment_id: u64,
    /// The whole content of the last segment read.
    segment_buffer: Vec<u8>,
}

/// A segment that has been written to.
#[derive(Debug)]
pub(crate) struct UsedSegment {
    pub(crate) handle: Arc<dyn FixedSizeFile>,
    pub(crate) header: SegmentHeader,
    /// The highest index in the segment, hidden or not. `None` if the segment has no valid block.
    pub(crate) last_index: Option<Index>,
}

/// Returns the name and id of each segment among the sorted file names of a directory, in ascending order.
pub(crate) fn segment_names_and_ids(names: &[String]) -> impl Iterator<Item = (&str, u64)> {
    // Ids have a fixed number of digits in the names, so ascending names are ascending ids.
    names.iter().filter_map(|name| Some((name.as_str(), segment::parse_file_name(name)?)))
}

impl SegmentScanner {
    /// Starts a scan of the segments of `owner`. The log may have been trimmed up to the entry `trimmed_to`.
    pub(crate) fn new(owner: SegmentOwner, trimmed_to: EntryId) -> Self {
        let first = (trimmed_to.index == 0).then_some(1);
        Self {
            owner,
            replay: LogReplay::new(trimmed_to),
            blank_segments: Vec::new(),
            unfinished_segment_id: None,
            required_first_id: first,
            next_segment_id: 1,
            segment_buffer: Vec::new(),
        }
    }

    /// Checks that `id`, the next existing segment, directly follows the previous one, and advances the expected id.
    ///
    /// # Errors
    /// Returns a corruption if an earlier segment is missing.
    pub(crate) fn advance_and_check_no_gap(&mut self, id: u64) -> Result<(), CorruptionDetails> {
        let next = std::mem::replace(&mut self.next_segment_id, id.saturating_add(1));
        let expected_id = if next == 1 { self.required_first_id.unwrap_or(id) } else { next };
        if id == expected_id {
            return Ok(());
        }
        let expected = "a segment, because segment ids are contiguous".into();
        let found = "no file".into();
        Err(CorruptionDetails { file: segment::file_name(expected_id), offset: 0, expected, found })
    }

    /// Checks that the previous segment has a header. Call this when a later segment exists.
    ///
    /// # Errors
    /// Returns a corruption if the header is missing. Segments are created sequentially, so only the last one may be
    /// unfinished.
    pub(crate) fn check_previous_has_header(&mut self) -> Result<(), CorruptionDetails> {
        let Some(unfinished) = self.unfinished_segment_id.take() else { return Ok(()) };
        let expected = "a header, because a later segment exists".into();
        let found = "zeros".into();
        Err(CorruptionDetails { file: segment::file_name(unfinished), offset: 0, expected, found })
    }

    /// Reads and replays a segment. Returns `None` if the segment is unused or has no valid header.
    ///
    /// # Errors
    /// Fails if the segment belongs to another broker, has a newer format or cannot be read. Its blocks are then not
    /// part of the log.
    pub(crate) fn scan_segment(
        &mut self,
        disk: &dyn Disk,
        name: &str,
        id: u64,
    ) -> Result<Option<UsedSegment>, OpenError> {
        let handle = disk.open(name).map_err(|source| io_error("open", name, source))?;
        self.scan_open_segment(handle, id)
    }

    /// Like [`Self::scan_segment`], for a file that is already open.
    pub(crate) fn scan_open_segment(
        &mut self,
        handle: Arc<dyn FixedSizeFile>,
        id: u64,
    ) -> Result<Option<UsedSegment>, OpenError> {
        let name = handle.name();
        let unreadable = segment::read_whole_file(&*handle, &mut self.segment_buffer)
            .map_err(|source| io_error("read", name, source))?;

        let header = match SegmentHeader::decode(&self.segment_buffer, id, handle.bytes()) {
            DecodedHeader::NewerFormat(found) => {
                return Err(OpenError::WrongFormat { file: name.into(), found, supported: segment::FORMAT });
            }
            DecodedHeader::Valid(header) if header.cluster_id != self.owner.cluster_id => {
                return Err(OpenError::WrongCluster { file: name.into() });
            }
            DecodedHeader::Valid(header) if header.incarnation != self.owner.incarnation => {
                return Err(OpenError::WrongIncarnation { file: name.into() });
            }
            DecodedHeader::Valid(header) => header,
            DecodedHeader::Invalid(_)
                if segment::is_zero(
                    &self.segment_buffer[self.segment_buffer.len().min(segment::HEADER_BYTES)..],
                ) =>
            {
                self.unfinished_segment_id = Some(id);
                return Ok(None);
            }
            DecodedHeader::Invalid(FormatMismatch { expected, found }) => {
                let is_unreadable = unreadable.first().is_some_and(|range| range.start == 0);
                let found = if is_unreadable { "a read error".into() } else { found };
                self.replay.record_unreadable_segment(CorruptionDetails {
                    file: name.into(),
                    offset: 0,
                    expected,
                    found,
                });
                return Ok(None);
            }
        };

        let mut scan = segment::scan_blocks(&header, &self.segment_buffer);
        scan.attribute_read_errors(&self.segment_buffer, &unreadable);
        if scan.is_blank() {
            self.blank_segments.push(SpareSegment { handle, header });
            return Ok(None);
        }

        let last_index = scan.last_index();
        if last_index.is_some() {
            self.record_blank_segments_as_corrupt();
        }
        self.replay.replay_segment(&handle, &header, scan)?;
        Ok(Some(UsedSegment { handle, header, last_index }))
    }

    /// Segments are used in id order, so a blank one before a valid block has lost its content. At the start of the
    /// log, that would otherwise look like a trim.
    fn record_blank_segments_as_corrupt(&mut self) {
        for SpareSegment { header, .. } in self.blank_segments.drain(..) {
            self.replay.record_unreadable_segment(CorruptionDetails {
                file: segment::file_name(header.segment_id),
                offset: header.first_block_position(),
                expected: "a block, because a later segment has one".into(),
                found: "zeros".into(),
            });
        }
    }

    /// Checks that no segment up to `in_use`, the newest segment that was written to, has been zeroed.
    ///
    /// # Errors
    /// Returns [`OpenError::EndLost`] if such a segment now holds only zeros.
    pub(crate) fn check_no_segment_zeroed(&self, in_use: u64) -> Result<(), OpenError> {
        let Some(zeroed) = self.unfinished_segment_id.filter(|unfinished| *unfinished <= in_use) else {
            return Ok(());
        };

        let expected = "a segment that was in use".into();
        let found = "zeros".into();
        Err(OpenError::EndLost(CorruptionDetails {
            file: segment::file_name(zeroed),
            offset: 0,
            expected,
            found,
        }))
    }

    /// Returns whether the last segment has no header.
    pub(crate) fn has_unfinished_segment(&self) -> bool {
        self.unfinished_segment_id.is_some()
    }

    /// Returns the lowest segment above the active one that recovery cannot use, because it is torn or unfinished, or
    /// its size or alignment differs from the current settings.
    pub(crate) fn first_unusable_segment(&self, torn: &[u64], settings: &LogSettings) -> Option<u64> {
        let in_use = self.replay.active_segment.as_ref().map_or(0, |active| active.header.segment_id);
        let other = |header: &SegmentHeader| {
            header.file_bytes != settings.segment_bytes || header.alignment != settings.alignment
        };
        let mismatched = self.blank_segments.iter().map(|spare| &spare.header).filter(|header| other(header));
        let leftovers = mismatched
            .map(|header| header.segment_id)
            .chain(torn.iter().copied())
            .chain(self.unfinished_segment_id);
        leftovers.filter(|segment| *segment > in_use).min()
    }

    /// Returns the blank segments between the active one and `end`, which can serve as spare segments.
    pub(crate) fn spare_segments_before(&self, end: u64) -> VecDeque<SpareSegment> {
        let in_use = self.replay.active_segment.as_ref().map_or(0, |active| active.header.segment_id);
        let usable =
            self.blank_segments.iter().filter(|spare| (in_use + 1..end).contains(&spare.header.segment_id));
        usable.map(|spare| SpareSegment { handle: Arc::clone(&spare.handle), header: spare.header }).collect()
    }
}
