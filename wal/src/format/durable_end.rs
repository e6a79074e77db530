//! The file `durable-end`: evidence of how far the log was synced, stored away from the end of the log.
//!
//! Within a segment, only a later block proves that a block was synced, and one damaged page can take both. Recovery
//! would then drop acknowledged entries as a torn write (Alagappan et al., FAST 2018, section 3.3).
//!
//! ```text
//!   0       4        8         16      24    28
//!   | magic | format | segment | index | crc | zeros …      one page of 4 KiB, followed by a copy of it
//!   | u32   | u32    | u64     | u64   | u32 |
//! ```
//!
//! `crc` covers the incarnation and the preceding bytes. An update overwrites both pages, and syncs once. It names only
//! a block whose sync has returned, so the old and the new content are both true, and a torn update is harmless.
//!
//! A broker without a valid copy cannot know whether its log is complete. It recovers as if it had lost its vote.

use std::{io, sync::Arc};

use bytes::{BufMut as _, Bytes, BytesMut};

use crate::{
    CorruptionDetails, Disk, FixedSizeFile, Index, OpenError, SyncError,
    disk::{PAGE_BYTES, unreadable::read_lossy},
    error::io_error,
    format::entry::u64_at,
};

pub(crate) const NAME: &str = "durable-end";
const MAGIC: u32 = u32::from_le_bytes(*b"sqDE");
const FORMAT: u32 = 1;
const COPIES: usize = 2;

/// A position up to which the log was synced. It only grows, because a truncation starts a new segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DurableEnd {
    /// Id of the segment that holds the last block, or 0 if there is no block.
    pub segment_id: u64,
    /// Index of the last entry up to and including that block.
    pub index: Index,
}

impl DurableEnd {
    fn encode_page(self, incarnation: [u8; 16]) -> Bytes {
        let mut page = BytesMut::with_capacity(PAGE_BYTES);
        page.put_u32_le(MAGIC);
        page.put_u32_le(FORMAT);
        page.put_u64_le(self.segment_id);
        page.put_u64_le(self.index);
        let mut crc = crc32fast::Hasher::new();
        crc.update(&incarnation);
        crc.update(&page);
        page.put_u32_le(crc.finalize());
        page.resize(PAGE_BYTES, 0);
        page.freeze()
    }

    fn decode_page(page: &[u8], incarnation: [u8; 16]) -> Option<Self> {
        let end = Self { segment_id: u64_at(page, 8), index: u64_at(page, 16) };
        (end.encode_page(incarnation) == page).then_some(end)
    }
}

/// The open file, and what it held when it was opened.
#[derive(Debug)]
pub(crate) struct DurableEndFile {
    handle: Arc<dyn FixedSizeFile>,
    incarnation: [u8; 16],
    /// The highest end in a valid copy.
    pub(crate) loaded_end: DurableEnd,
    pub(crate) invalid_copy: Option<CorruptionDetails>,
}

impl DurableEndFile {
    /// Atomically replaces the file with one that proves nothing.
    pub(crate) fn create(disk: &dyn Disk, incarnation: [u8; 16]) -> Result<(), SyncError> {
        let content = DurableEnd::default().encode_page(incarnation).repeat(COPIES);
        disk.replace(NAME, &content).map_err(|source| SyncError::new("write", NAME, source))
    }

    /// Reads the file. The inner error describes the corruption if it has no valid copy.
    pub(crate) fn load(
        disk: &dyn Disk,
        incarnation: [u8; 16],
    ) -> Result<Result<Self, CorruptionDetails>, OpenError> {
        let corruption = |copy: usize, found: &str| CorruptionDetails {
            file: NAME.into(),
            offset: (copy * PAGE_BYTES) as u64,
            expected: "the position up to which the log was synced".into(),
            found: found.into(),
        };
        let handle = match disk.open(NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Err(corruption(0, "no file")));
            }
            opened => opened.map_err(|source| io_error("open", NAME, source))?,
        };
        let mut content = vec![0; COPIES * PAGE_BYTES];
        if handle.bytes() != content.len() as u64 {
            return Ok(Err(corruption(0, "a file of another size")));
        }

        read_lossy(&*handle, 0, &mut content).map_err(|source| io_error("read", NAME, source))?;
        let mut copies = content.chunks(PAGE_BYTES).map(|page| DurableEnd::decode_page(page, incarnation));
        let Some(loaded_end) = copies.clone().flatten().max() else {
            return Ok(Err(corruption(0, "no valid copy")));
        };
        let invalid_copy = copies.position(|copy| copy.is_none());
        let invalid_copy =
            invalid_copy.map(|copy| corruption(copy, "an invalid copy, which the broker rewrites by itself"));
        Ok(Ok(Self { handle, incarnation, loaded_end, invalid_copy }))
    }
}

/// Tracks whether the file is behind the log. At most one update is in flight.
#[derive(Debug)]
pub(crate) struct DurableEndTracker {
    /// `None` if the file is lost, in which case the broker does not serve.
    file: Option<DurableEndFile>,
    end: DurableEnd,
    is_outdated: bool,
    is_in_flight: bool,
}

impl DurableEndTracker {
    /// Creates the tracker of a recovered log that is durable up to `end`.
    pub(crate) fn new(file: Option<DurableEndFile>, end: DurableEnd) -> Self {
        Self { file, end, is_outdated: true, is_in_flight: false }
    }

    pub(crate) fn advance(&mut self, end: DurableEnd) {
        assert!(end > self.end, "the durable end only grows");
        self.end = end;
        self.schedule_rewrite();
    }

    pub(crate) fn schedule_rewrite(&mut self) {
        self.is_outdated = true;
    }

    pub(crate) fn is_recorded(&self) -> bool {
        !self.is_outdated && !self.is_in_flight
    }

    pub(crate) fn next_task(&mut self) -> Option<DurableEndTask> {
        let file = self.file.as_ref().filter(|_| self.is_outdated && !self.is_in_flight)?;
        self.is_outdated = false;
        self.is_in_flight = true;
        Some(DurableEndTask {
            handle: Arc::clone(&file.handle),
            page: self.end.encode_page(file.incarnation),
        })
    }

    pub(crate) fn complete_task(&mut self) {
        self.is_in_flight = false;
    }
}

/// A task that records how far the log is durable. It can run on any thread, concurrently with a
/// [`WriteTask`](crate::WriteTask). No acknowledgement waits for it.
#[derive(Debug)]
pub struct DurableEndTask {
    handle: Arc<dyn FixedSizeFile>,
    page: Bytes,
}

impl DurableEndTask {
    /// Writes 8 KiB, and syncs them.
    ///
    /// # Errors
    /// Returns [`SyncError`] if the write or the sync fails.
    pub fn run(&self) -> Result<(), SyncError> {
        let pages: [Bytes; COPIES] = std::array::from_fn(|_| self.page.clone());
        self.handle.write_at(0, &pages).map_err(|source| SyncError::new("write", NAME, source))?;
        self.handle.sync().map_err(|source| SyncError::new("sync", NAME, source))
    }
}
