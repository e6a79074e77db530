//! Disk operations represented as task values, which keep the log itself free of I/O (sans-io).
//!
//! The log decides what to write and where. A [`WriteTask`] holds that decision and everything needed to carry it out,
//! so any thread can run it, a test can inspect it, and the simulator can run half of it and then inject a power
//! failure. The log issues one write task at a time, and learns what became durable from the [`WriteCompletion`].

use std::{ops::Range, sync::Arc};

use crate::{
    Disk, Entry, EntryId, FixedSizeFile, Index, OsResource, SyncError,
    format::{
        block::{self, ChecksumSalt},
        segment::{self, ActiveSegment, SegmentHeader},
        vote_file::{self, VoteWrite},
    },
    log::page_cache::PageCacheEvictionRange,
};

/// A task that makes a vote, a block, or both durable. It can run on any thread; pass its result to
/// `Log::handle_synced`.
#[derive(Debug)]
pub struct WriteTask {
    pub(crate) task_id: u64,
    pub(crate) vote: Option<VoteWrite>,
    pub(crate) block: Option<BlockWrite>,
}

/// A block and the location to write it to. It shares the data of its entries without copying.
#[derive(Debug)]
pub(crate) struct BlockWrite {
    pub(crate) handle: Arc<dyn FixedSizeFile>,
    pub(crate) salt: ChecksumSalt,
    pub(crate) alignment: u32,
    pub(crate) header: block::BlockHeader,
    /// Each entry with its chained checksum.
    pub(crate) entries_with_crcs: Vec<(Entry, u32)>,
    /// Pages to evict from the page cache before this block is written.
    pub(crate) eviction: Option<PageCacheEvictionRange>,
    /// The byte range behind this block to fill with zeros.
    pub(crate) zero_fill: Option<Range<u64>>,
    /// The previous segment, if this block starts a new one.
    pub(crate) closed_segment: Option<ActiveSegment>,
}

/// The result of a successful [`WriteTask`]. It proves that the task's block and vote are durable.
#[derive(Debug)]
pub struct WriteCompletion {
    task_id: u64,
}

/// A task that preallocates a spare segment. It can run on any thread.
#[derive(Debug)]
pub struct PreallocateTask {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) header: SegmentHeader,
}

/// A preallocated, unused segment: a header followed by zeros, all synced.
#[derive(Debug)]
pub struct SpareSegment {
    pub(crate) handle: Arc<dyn FixedSizeFile>,
    pub(crate) header: SegmentHeader,
}

/// The result of a [`PreallocateTask`].
#[derive(Debug)]
pub enum PreallocateResult {
    /// The segment is ready.
    Ready(SpareSegment),
    /// A resource is exhausted, so no segment was created. The caller should retry later.
    Exhausted {
        /// The exhausted resource.
        resource: OsResource,
        /// Name of the file that could not be created.
        file: String,
        /// Size in bytes of the file that could not be created.
        bytes: u64,
    },
}

impl WriteTask {
    /// Writes and syncs everything in the task. Blocks until the disk is done.
    ///
    /// # Errors
    /// Returns [`SyncError`] if a write or sync fails. The caller must stop, unless [the disk is
    /// full](SyncError::is_write_to_full_disk).
    pub fn run(&self) -> Result<WriteCompletion, SyncError> {
        self.write()?;
        self.sync()
    }

    /// Writes everything in the task. If the task has both a vote and a block, syncs the vote before it writes the
    /// block, so that a crash cannot leave entries with a higher term than the vote file.
    ///
    /// # Errors
    /// Returns [`SyncError`] if a write or the sync of the vote fails: see [`Self::run`].
    pub fn write(&self) -> Result<(), SyncError> {
        if let Some(vote) = &self.vote {
            vote.write().map_err(|source| SyncError::new("write", vote_file::NAME, source))?;
            if self.block.is_some() {
                vote.sync().map_err(|source| SyncError::new("sync", vote_file::NAME, source))?;
            }
        }
        self.block.as_ref().map_or(Ok(()), BlockWrite::write)
    }

    /// Syncs the data that [`Self::write`] wrote. Call [`Self::write`] first.
    ///
    /// # Errors
    /// Returns [`SyncError`] if the sync fails. The caller must stop and not retry.
    pub fn sync(&self) -> Result<WriteCompletion, SyncError> {
        if let Some(BlockWrite { handle, closed_segment, .. }) = &self.block {
            handle.sync().map_err(|source| SyncError::new("sync", handle.name(), source))?;
            closed_segment.iter().for_each(ActiveSegment::release_unused_rest);
        } else if let Some(vote) = &self.vote {
            vote.sync().map_err(|source| SyncError::new("sync", vote_file::NAME, source))?;
        }
        Ok(WriteCompletion { task_id: self.task_id })
    }

    /// Returns the id of the task. Ids count from 1 in order of creation.
    #[must_use]
    pub fn task_id(&self) -> u64 {
        self.task_id
    }

    /// Returns the size of the block in bytes, including padding, or 0 if the task has only a vote.
    #[must_use]
    pub fn block_bytes(&self) -> usize {
        self.block
            .as_ref()
            .map_or(0, |block| usize::try_from(block.padded_bytes()).expect("a block fits into memory"))
    }

    /// Returns the first and last index of the entries in the block, if it has any.
    #[must_use]
    pub fn index_range(&self) -> Option<(Index, Index)> {
        let entries = &self.block.as_ref()?.entries_with_crcs;
        Some((entries.first()?.0.index, entries.last()?.0.index))
    }

    /// Returns whether the task writes the vote file.
    #[must_use]
    pub fn has_vote(&self) -> bool {
        self.vote.is_some()
    }
}

impl BlockWrite {
    pub(crate) fn padded_bytes(&self) -> u64 {
        block::align_up(self.header.unpadded_bytes(), self.alignment)
    }

    /// Returns the last entry of the block, or the block's predecessor for a sync marker.
    pub(crate) fn last_entry(&self) -> EntryId {
        let last = self.entries_with_crcs.last();
        last.map_or(self.header.prev_entry(), |(Entry { index, term, .. }, chain)| EntryId {
            index: *index,
            term: *term,
            chained_crc: *chain,
        })
    }

    fn write(&self) -> Result<(), SyncError> {
        if let Some(eviction) = &self.eviction {
            eviction.evict();
        }
        let chunks = block::encode(&self.header, &self.salt, &self.entries_with_crcs, self.alignment);
        let written = self
            .handle
            .append_at(self.salt.position, &chunks)
            .and_then(|()| self.zero_fill.clone().map_or(Ok(()), |range| self.handle.zero_fill(range)));
        written.map_err(|source| SyncError::new("write", self.handle.name(), source))
    }
}

impl WriteCompletion {
    /// Returns the id of the completed task.
    #[must_use]
    pub fn task_id(&self) -> u64 {
        self.task_id
    }
}

impl PreallocateTask {
    /// Creates the segment: allocates it, writes its header, and syncs both. Blocks until the disk is done. An
    /// exhausted [`OsResource`] is reported as [`PreallocateResult::Exhausted`], not as an error.
    ///
    /// # Errors
    /// Returns [`SyncError`] if creating, writing or syncing the file fails for any other reason.
    pub fn run(&self) -> Result<PreallocateResult, SyncError> {
        let name = segment::file_name(self.header.segment_id);
        let created = self.disk.create(&name, self.header.file_bytes).and_then(|handle| {
            match handle.append_at(0, &[self.header.encode()]) {
                // A copy-on-write file system needs another block for the header.
                Err(error) if OsResource::from_error(&error).is_some() => {
                    self.disk.remove(&name).and(Err(error))
                }
                written => written.map(|()| handle),
            }
        });
        let handle = match created {
            Ok(handle) => handle,
            Err(source) => {
                let resource =
                    OsResource::from_error(&source).ok_or_else(|| SyncError::new("create", &name, source))?;
                return Ok(PreallocateResult::Exhausted {
                    resource,
                    file: name,
                    bytes: self.header.file_bytes,
                });
            }
        };

        handle.sync().map_err(|source| SyncError::new("sync", &name, source))?;
        Ok(PreallocateResult::Ready(SpareSegment { handle, header: self.header }))
    }
}
