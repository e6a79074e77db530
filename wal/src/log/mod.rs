//! The open log: tracks which entries exist, which are durable, and where each is stored.
//!
//! ```text
//!   1                    durable_index   written_index      last_index
//!   |--- on disk, synced ------|-- in flight --|--- staged -------|
//!   |        extents           |               tail               |
//! ```
//!
//! The log has three watermarks. Entries above `durable_index` are in the in-memory tail. Entries at or below
//! `durable_index` are read from disk. `written_index` is the end of the block in flight, if there is one; the next
//! block starts there.
//!
//! No block is ever overwritten. Raft may replace a suffix of the log (Ongaro and Ousterhout 2014, section 5.3). If
//! part of that suffix was already written, the next block starts a new segment and is marked as a *truncation*, which
//! hides the suffix. Entries that were never written are simply dropped from the tail. The truncation takes effect once
//! the new block is durable. After a crash before that, the old entries are visible again, as on a broker that never
//! received the new ones. A segment that ends early releases its unused rest, so a truncation costs its own size.

pub(crate) mod entry_lookup;
pub(crate) mod fsync_progress;
pub(crate) mod io_priority;
pub(crate) mod io_task;
pub(crate) mod page_cache;
pub(crate) mod preallocate;
pub(crate) mod prefetch;
pub(crate) mod residency;
pub(crate) mod term_index;
pub(crate) mod trim;
pub(crate) mod unsynced_tail;
mod write_path;
pub(crate) mod zero_fill;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use entry_lookup::{BlockLocation, SegmentExtents};
use fsync_progress::DurabilityTracker;
use page_cache::PageCacheTracker;
use preallocate::SpareSegmentPool;
use sequor_injected_bugs::inject_bug;
use term_index::TermMap;
use unsynced_tail::UnsyncedEntries;
use zero_fill::ZeroFillPolicy;

use crate::{
    DeleteSegmentsTask, Disk, DurableEndTask, Entry, EntryId, Index, LogSettings, OsResource,
    PreallocateResult, PreallocateTask, PrefetchTask, ReadBlockingPolicy, ReadError, Scrubber,
    SerializeEntriesTask, SyncError, Term, Vote,
    format::{
        durable_end::DurableEndTracker, segment::ActiveSegment, segment_table::SegmentTable,
        vote_file::VoteTracker,
    },
    recovery::replay::LogReplay,
};

/// I/O counters of a log since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogIoCounters {
    /// Number of blocks synced.
    pub synced_block_count: u64,
    /// Total size of the synced blocks in bytes, including padding.
    pub synced_block_bytes: u64,
    /// Number of segment syncs.
    pub segment_sync_count: u64,
    /// Number of vote file syncs.
    pub vote_sync_count: u64,
}

/// The write-ahead log of one broker: its Raft entries and its vote.
///
/// Invariants:
/// - indexes are contiguous from `entry_before_first` on, terms never decrease, and each chained checksum continues the
///   previous one;
/// - `commit_index` never decreases, and nothing at or below it is ever truncated;
/// - `durable_index <= written_index <= last_index`, and `durable_index == written_index` while no write task is in
///   flight;
/// - a block is built only after the sync of the previous block has returned, so it starts at `durable_index + 1`;
/// - the tail holds exactly the entries above `durable_index`, and the extents exactly those at or below it;
/// - no byte of a segment is written twice, except that trailing zeros may be overwritten with zeros.
#[derive(Debug)]
pub struct Log {
    settings: LogSettings,
    incarnation: [u8; 16],
    entry_before_first: EntryId,
    terms: TermMap,
    extents: SegmentExtents,
    tail: UnsyncedEntries,
    written_index: Index,
    commit_index: Index,
    active_segment: Option<ActiveSegment>,
    /// Whether the active segment holds bytes after `written_index` that are not part of the log. The next block must
    /// then be a truncation that hides them.
    truncation_pending: bool,
    /// Whether the next block with entries should start a new segment.
    roll_requested: bool,
    /// Whether the last block holds entries and no later block proves yet that it was synced. Until one does, recovery
    /// would mistake its corruption for a torn write.
    last_block_needs_sync_marker: bool,
    /// The last entry of the highest term that was ever durable.
    highest_term_entry: EntryId,
    sync_marker_requested: bool,
    spares: SpareSegmentPool,
    page_cache: PageCacheTracker,
    zero_fill: ZeroFillPolicy,
    votes: VoteTracker,
    durable_end: DurableEndTracker,
    durability: DurabilityTracker,
    in_flight: Option<InFlightWrite>,
    issued_task_count: u64,
    counters: LogIoCounters,
}

/// The write task in flight.
#[derive(Debug)]
struct InFlightWrite {
    task_id: u64,
    has_vote: bool,
    block: Option<InFlightBlock>,
}

#[derive(Debug)]
struct InFlightBlock {
    /// The location of the block, excluding entries that were truncated while it was in flight.
    location: BlockLocation,
    /// The last entry in the block.
    last_entry: EntryId,
    padded_bytes: u64,
    is_sync_marker: bool,
}

impl Log {
    /// Creates the log from the result of recovery. All its entries are durable.
    pub(crate) fn new(
        settings: LogSettings,
        incarnation: [u8; 16],
        replay: LogReplay,
        truncation_pending: bool,
        spares: SpareSegmentPool,
        votes: VoteTracker,
        durable_end: DurableEndTracker,
    ) -> Self {
        assert_eq!(
            replay.extents.last_index(),
            replay.last_entry.index,
            "the visible blocks end with the last entry"
        );
        assert!(replay.commit_index <= replay.last_entry.index, "committed entries are durable");

        Self {
            settings,
            incarnation,
            entry_before_first: replay.entry_before_first,
            terms: replay.terms,
            extents: replay.extents,
            tail: UnsyncedEntries::new(replay.last_entry),
            written_index: replay.last_entry.index,
            commit_index: replay.commit_index,
            active_segment: replay.active_segment,
            truncation_pending,
            roll_requested: false,
            last_block_needs_sync_marker: replay.last_block_needs_sync_marker,
            highest_term_entry: replay.highest_term_entry,
            sync_marker_requested: false,
            spares,
            page_cache: PageCacheTracker::default(),
            zero_fill: ZeroFillPolicy::default(),
            votes,
            durable_end,
            durability: DurabilityTracker::default(),
            in_flight: None,
            issued_task_count: 0,
            counters: LogIoCounters::default(),
        }
    }

    /// Returns the index of the first entry.
    #[must_use]
    pub fn first_index(&self) -> Index {
        self.entry_before_first.index + 1
    }

    /// Returns the id of the last appended entry, durable or not.
    #[must_use]
    pub fn last_entry_id(&self) -> EntryId {
        self.tail.last_entry_id()
    }

    /// Returns the index of the last appended entry, durable or not.
    #[must_use]
    pub fn last_index(&self) -> Index {
        self.last_entry_id().index
    }

    /// Returns the highest index whose block has been synced.
    #[must_use]
    pub fn durable_index(&self) -> Index {
        self.tail.last_durable().index
    }

    /// Returns the highest known commit index, from [`Self::set_commit_index`] or from recovery.
    #[must_use]
    pub fn commit_index(&self) -> Index {
        self.commit_index
    }

    /// Returns the settings that the log was opened with.
    #[must_use]
    pub fn settings(&self) -> &LogSettings {
        &self.settings
    }

    /// Returns the term of the entry at `index`, or `None` if the index is out of range. The entry just before the log
    /// is in range; index 0 has term 0.
    #[must_use]
    pub fn term(&self, index: Index) -> Option<Term> {
        (self.entry_before_first.index..=self.last_index())
            .contains(&index)
            .then(|| self.terms.term_at(index))
    }

    /// Returns the term and chained checksum of the entry at `index` after verifying its data, or `None` if the index
    /// is out of range. The entry just before the log is in range.
    ///
    /// # Errors
    /// Returns [`ReadError::Corrupt`] if the entry is corrupt, and [`ReadError::Io`] if it cannot be read.
    pub fn entry_id(&self, index: Index) -> Result<Option<EntryId>, ReadError> {
        if index > self.last_index() || index < self.entry_before_first.index {
            return Ok(None);
        }
        if index == self.entry_before_first.index {
            return Ok(Some(self.entry_before_first));
        }
        if let Some(position) = self.tail.entry_id(index) {
            return Ok(Some(position));
        }

        // A read that may block would start read-ahead even if the entry is in memory.
        let read = match self.read_durable(index, ReadBlockingPolicy::Never) {
            Err(ReadError::NotInMemory { .. }) => self.read_durable(index, ReadBlockingPolicy::Block),
            read => read,
        };
        Ok(Some(read?.1))
    }

    /// Returns whether [`Log::entry_id`] returns without blocking on the disk.
    #[must_use]
    pub fn is_entry_id_in_memory(&self, index: Index) -> bool {
        index == self.durable_index() || self.is_in_memory(index)
    }

    /// Returns whether reading the entry at `index` succeeds or fails without blocking on the disk.
    #[must_use]
    pub fn is_in_memory(&self, index: Index) -> bool {
        !(self.first_index()..=self.durable_index()).contains(&index) || self.extents.is_in_memory(index)
    }

    /// Discards what the log has learned about the page cache, except that its latest writes are there. Call this
    /// before each series of non-blocking reads. `now_us` is a monotonic time in microseconds.
    pub fn expire_page_cache_residency(&mut self, now_us: u64) {
        self.extents.expire_page_cache_residency(now_us);
    }

    /// Estimates the distance on disk from the entry `from` to the later entry `to`, in bytes. Reads nothing. Returns
    /// `None` unless both are on disk.
    #[must_use]
    pub fn estimate_bytes_between(&self, from: Index, to: Index) -> Option<u64> {
        [self.first_index(), from, to, self.durable_index()]
            .is_sorted()
            .then(|| self.extents.estimate_bytes_between(from, to))
    }

    /// Reads and verifies the entry at `index`. Its data is a zero-copy slice of the segment's memory map or of the
    /// appended entry.
    ///
    /// # Errors
    /// Returns [`ReadError::OutOfRange`] if the entry is not in the log, [`ReadError::Corrupt`] if it is corrupt, and
    /// [`ReadError::Io`] if it cannot be read.
    pub fn entry(&self, index: Index) -> Result<Entry, ReadError> {
        self.entry_with_policy(index, ReadBlockingPolicy::Block)
    }

    /// Like [`Log::entry`], but blocks on the disk only if `wait` allows it.
    ///
    /// # Errors
    /// Returns [`ReadError::NotInMemory`] if `wait` is [`ReadBlockingPolicy::Never`] and the entry is not in the page
    /// cache. Otherwise fails as [`Log::entry`] does.
    pub fn entry_with_policy(&self, index: Index, wait: ReadBlockingPolicy) -> Result<Entry, ReadError> {
        let first = self.first_index();
        let last = self.last_index();
        if index < first || index > last {
            return Err(ReadError::OutOfRange { index, first, last });
        }
        match self.tail.entry(index) {
            Some(entry) => Ok(entry.clone()),
            None => Ok(self.read_durable(index, wait)?.0),
        }
    }

    /// Reads a byte range of the data of the entry at `index` without verifying it, which is much cheaper than
    /// [`Log::entry`]. The range is clamped to the end of the data. The caller verifies the range with its own
    /// checksum, and on a mismatch calls [`Log::entry`] to locate the corruption.
    ///
    /// # Errors
    /// Returns [`ReadError::NotInMemory`] if `wait` is [`ReadBlockingPolicy::Never`] and the data is not in the page
    /// cache. Otherwise fails as [`Log::entry`] does, except that only corrupt headers are detected.
    pub fn read_data_range(
        &self,
        index: Index,
        part: Range<usize>,
        wait: ReadBlockingPolicy,
    ) -> Result<Bytes, ReadError> {
        let first = self.first_index();
        let last = self.last_index();
        if index < first || index > last {
            return Err(ReadError::OutOfRange { index, first, last });
        }
        match self.tail.entry(index) {
            Some(entry) => Ok(entry.data.slice(part.start..part.end.min(entry.data.len()))),
            None => self.extents.read_data_range(index, part, wait),
        }
    }

    /// Returns a task that loads a range that [`Log::read_data_range`] did not find in the page cache. The task can run
    /// on any thread.
    ///
    /// # Panics
    /// Panics if the entry at `index` is not on disk.
    #[must_use]
    pub fn prefetch_task(&self, index: Index, part: Range<usize>) -> PrefetchTask {
        self.extents.prefetch_task(index, part)
    }

    /// Returns a task that serializes the durable entries in `from..to`, up to about `bytes_max` bytes. See
    /// [`SerializeEntriesTask::run`].
    ///
    /// # Panics
    /// Panics if the log starts after `from`.
    #[must_use]
    pub fn serialize_entries_task(&self, from: Index, to: Index, bytes_max: usize) -> SerializeEntriesTask {
        assert!(from >= self.first_index(), "the log starts after entry {from}");
        let to = to.min(self.durable_index() + 1).max(from);
        let prev_entry = (from == self.first_index()).then_some(self.entry_before_first);
        SerializeEntriesTask {
            prev_entry,
            extents: self.extents.clone_range(from - 1..to),
            index_range: from..to,
            bytes_max,
        }
    }

    /// Reads the entries in `from..to` that fit into `bytes_max` bytes, including headers, but always at least one. The
    /// result is empty if `from == to`.
    ///
    /// # Errors
    /// Fails if [`Log::entry`] fails for one of the entries.
    pub fn entries(&self, from: Index, to: Index, bytes_max: u64) -> Result<Vec<Entry>, ReadError> {
        self.entries_with_policy(from..to, bytes_max, ReadBlockingPolicy::Block)
    }

    /// Like [`Log::entries`]. If `wait` forbids blocking, the result ends before the first entry that is not in the
    /// page cache.
    ///
    /// # Errors
    /// Fails if [`Log::entry_with_policy`] does, but with [`ReadError::NotInMemory`] only for the first entry.
    pub fn entries_with_policy(
        &self,
        indexes: Range<Index>,
        bytes_max: u64,
        wait: ReadBlockingPolicy,
    ) -> Result<Vec<Entry>, ReadError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in indexes {
            let entry = match self.entry_with_policy(index, wait) {
                Err(ReadError::NotInMemory { .. }) if !entries.is_empty() => break,
                entry => entry?,
            };
            bytes += entry.encoded_bytes() as u64;
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Reads an entry from disk, and checks its term against the term that the log holds in memory.
    fn read_durable(&self, index: Index, wait: ReadBlockingPolicy) -> Result<(Entry, EntryId), ReadError> {
        let (entry, position) = self.extents.read_with_policy(index, wait)?;
        let term = self.terms.term_at(index);
        if entry.term != term {
            let expected = format!("entry {index} of term {term}");
            return Err(self.extents.corruption_error(index, expected, format!("term {}", entry.term)));
        }
        Ok((entry, position))
    }

    /// Appends consecutive entries to the in-memory tail. If the log already holds the first index, it is truncated
    /// there first.
    ///
    /// # Errors
    /// Returns [`ReadError`] if a truncation cannot read the entry before it. The log is then unchanged.
    ///
    /// # Panics
    /// Panics if the entries leave a gap, if a term decreases, if the first index is at or below the commit index, or
    /// if an entry is larger than [`LogSettings::entry_data_bytes_max`].
    pub fn append(&mut self, entries: Vec<Entry>) -> Result<(), ReadError> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        let first = first.index;
        let last = last.index;
        assert!(
            first > self.commit_index,
            "entry {first} is at or below commit {} and cannot be replaced",
            self.commit_index
        );

        if first <= self.last_index() {
            self.truncate(first)?;
        }

        let data_bytes_max = self.settings.entry_data_bytes_max();
        for entry in entries {
            assert!(entry.data.len() <= data_bytes_max, "entry {} is larger than a segment", entry.index);
            let index = entry.index;
            let term = entry.term;
            self.tail.push(entry);
            self.terms.push(index, term);
        }

        self.durability.record_append(first, last);
        Ok(())
    }

    /// Removes all entries from `index` on. If some of them were already written, the next block hides them.
    fn truncate(&mut self, index: Index) -> Result<(), ReadError> {
        let last = index - 1;
        if last < self.durable_index() {
            let base = self.entry_id(last)?.expect("a truncation is not past the last entry");
            self.extents.truncate(base);
            self.tail.reset(base);
        } else {
            self.tail.truncate_after(last);
        }

        self.terms.truncate(index);
        if self.written_index > last {
            self.written_index = last;
            self.truncation_pending = true;
            inject_bug!(TruncationKeepsSuffix, self.truncation_pending = false);
        }

        if let Some(block) = self.in_flight.as_mut().and_then(|outstanding| outstanding.block.as_mut())
            && block.location.last_entry.index > last
        {
            block.location.last_entry = self.tail.last_entry_id();
        }
        Ok(())
    }

    /// Returns the disk that stores the log.
    #[must_use]
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.spares.disk()
    }

    /// Returns the first index of each segment, in ascending order. The newest segment is included once it holds a
    /// durable entry.
    pub fn segment_first_indexes(&self) -> impl DoubleEndedIterator<Item = Index> {
        self.extents.first_indexes()
    }

    /// Returns the first index of each segment with a lower bound for the bytes that it holds, in ascending order.
    pub fn segment_size_lower_bounds(&self) -> impl DoubleEndedIterator<Item = (Index, u64)> {
        self.extents.extent_size_lower_bounds()
    }

    /// Returns each segment but the newest, in ascending order: the index that follows its last entry, and the disk
    /// space of its file in bytes.
    pub fn closed_segment_ends_and_sizes(&self) -> impl Iterator<Item = (Index, u64)> {
        self.extents.first_indexes().skip(1).zip(self.extents.file_sizes())
    }

    /// Returns the total disk space of the segment files that hold entries, in bytes.
    #[must_use]
    pub fn total_segment_bytes(&self) -> u64 {
        self.extents.file_sizes().sum()
    }

    /// Starts a new segment with the next entry, so that the active one can be deleted later. The roll is postponed
    /// while a spare segment is missing, so it neither delays a write nor uses the reserve for a full disk.
    pub fn roll_segment(&mut self) {
        self.roll_requested = true;
    }

    /// Trims the log: drops the segments that hold only entries before `index`, but never the last segment. Returns a
    /// task that deletes their files, or `None` if no segment can be dropped.
    ///
    /// The caller must have a checkpoint at an entry that stays in the log, or at the entry just before it, and must
    /// open the log with [`open_trimmed`](crate::open_trimmed) from now on.
    ///
    /// # Panics
    /// Panics if `index` exceeds the commit index by more than one.
    pub fn drop_segments_before(&mut self, index: Index) -> Option<DeleteSegmentsTask> {
        assert!(index <= self.commit_index + 1, "entry {index} is not committed and may still be replaced");
        let (first_kept_segment_id, start) = self.extents.drop_segments_before(index)?;
        self.terms.trim_before(start.index);
        self.entry_before_first = start;
        Some(DeleteSegmentsTask { disk: self.spares.disk(), first_kept_segment_id })
    }

    /// Stages a vote for the next write task. Setting the same vote again does nothing.
    ///
    /// # Panics
    /// Panics if the term decreases, if a vote changes within its term, or if the vote file was corrupt.
    pub fn set_vote(&mut self, vote: Vote) {
        if let Some(number) = self.votes.stage_vote(vote) {
            self.durability.record_vote(number);
        }
    }

    /// Returns a task that records how far the log is durable, if that has changed and no such task is in flight.
    /// Recovery detects the loss of any entry up to the recorded end. Each task costs one sync, so the caller limits
    /// their rate.
    pub fn poll_durable_end(&mut self) -> Option<DurableEndTask> {
        self.durable_end.next_task()
    }

    /// Completes the task from [`Self::poll_durable_end`].
    pub fn handle_durable_end_recorded(&mut self) {
        self.durable_end.complete_task();
    }

    /// Returns whether the recorded end includes every durable entry.
    #[must_use]
    pub fn is_durable_end_recorded(&self) -> bool {
        self.durable_end.is_recorded()
    }

    /// Schedules a rewrite of the vote and of the recorded durable end, to repair corrupt copies on disk.
    pub fn schedule_vote_rewrite(&mut self) {
        self.votes.schedule_rewrite();
        self.durable_end.schedule_rewrite();
    }

    /// Returns the highest term of any entry that was ever durable in this log, including truncated entries.
    #[must_use]
    pub fn highest_durable_term(&self) -> Term {
        self.highest_term_entry.term
    }

    /// Returns the last staged vote, durable or not. Returns the default vote if the vote file was corrupt.
    #[must_use]
    pub fn vote(&self) -> Vote {
        self.votes.latest_vote()
    }

    /// Advances the commit index, which never decreases. This causes no write or sync: later blocks record
    /// `min(commit_index, durable_index)`.
    ///
    /// # Panics
    /// Panics if `commit` is above the last index.
    pub fn set_commit_index(&mut self, commit: Index) {
        assert!(commit <= self.last_index(), "commit {commit} is above the last index {}", self.last_index());
        self.commit_index = self.commit_index.max(commit);
    }

    /// Requests a sync marker (an empty block) once nothing else is staged, unless a later block already proves that
    /// the last block with entries is durable. With a sync marker, corruption of that block cannot be mistaken for a
    /// torn write.
    pub fn request_sync_marker(&mut self) {
        self.sync_marker_requested = true;
    }

    /// Returns whether a sync marker was requested and is needed, but is not written yet.
    pub(crate) fn is_sync_marker_pending(&self) -> bool {
        self.sync_marker_requested && self.last_block_needs_sync_marker
    }

    /// Returns a counter that increases with every append and vote. It identifies everything staged so far; compare it
    /// with [`Self::durable_generation`].
    #[must_use]
    pub fn write_generation(&self) -> u64 {
        self.durability.current_generation()
    }

    /// Returns the highest generation up to which all entries and votes are durable.
    #[must_use]
    pub fn durable_generation(&self) -> u64 {
        self.durability.durable_generation()
    }

    /// Returns a task that preallocates a spare segment, if fewer than [`LogSettings::spare_segment_count`] are ready.
    /// At most one such task is in flight, so that segments are used in id order.
    pub fn poll_preallocate(&mut self) -> Option<PreallocateTask> {
        self.spares.next_task(&self.settings)
    }

    /// Limits how many of the most recently written bytes stay in the page cache. The limit should cover everything
    /// that will be read soon. `None` leaves eviction to the kernel. `page_cache.rs` explains the benefit of a limit.
    pub fn set_page_cache_limit(&mut self, limit: Option<u64>) {
        self.page_cache.set_limit(limit);
    }

    /// Handles the result of the preallocation task in flight.
    ///
    /// # Panics
    /// Panics if the result does not belong to the preallocation task in flight.
    pub fn handle_preallocated(&mut self, result: PreallocateResult) {
        self.spares.complete_task(result, self.settings.spare_segment_count);
    }

    /// Returns the exhausted resource that prevents the creation of another segment, if any. It is set by the first
    /// failed preallocation, and cleared once all configured spare segments are ready. Meanwhile, appends use up the
    /// remaining spare segments, and then wait in memory.
    #[must_use]
    pub fn exhausted_resource(&self) -> Option<OsResource> {
        self.spares.exhausted_resource()
    }

    /// Returns whether all configured spare segments are ready.
    #[must_use]
    pub fn has_all_spare_segments(&self) -> bool {
        self.spares.has_ready_spares(self.settings.spare_segment_count)
    }

    /// Returns whether a spare segment is ready for entries that no longer fit into the active segment.
    #[must_use]
    pub fn has_spare_segment(&self) -> bool {
        self.spares.has_ready_spares(1)
    }

    /// Returns about how many more bytes fit into the active segment and the spare segments that are ready.
    #[must_use]
    pub fn free_preallocated_bytes(&self) -> u64 {
        let active = self
            .active_segment
            .as_ref()
            .map_or(0, |active| active.header.file_bytes.saturating_sub(active.write_position));
        (active + self.spares.ready_bytes()).saturating_sub(self.unsynced_bytes() as u64)
    }

    /// Returns the size in bytes of the entries that are held in memory because they are not durable yet.
    #[must_use]
    pub fn unsynced_bytes(&self) -> usize {
        self.tail.encoded_bytes()
    }

    /// Returns the table of the sealed segments that hold only committed entries up to `index`. A checkpoint at `index`
    /// stores this table, so that recovery need not read those segments.
    #[must_use]
    pub fn segment_table(&self, index: Index) -> SegmentTable {
        let committed = index.min(self.commit_index);
        SegmentTable::from_sealed_segments(
            self.incarnation,
            (self.entry_before_first, self.highest_term_entry),
            &self.terms,
            &self.extents,
            committed,
        )
    }

    /// Returns a scrub of all durable entries.
    #[must_use]
    pub fn scrubber(&self) -> Scrubber {
        let table = SegmentTable::from_all_segments(
            self.incarnation,
            (self.entry_before_first, self.highest_term_entry),
            &self.terms,
            &self.extents,
        );
        Scrubber::new(self.spares.disk(), table)
    }

    /// Returns the I/O counters since the log was opened.
    #[must_use]
    pub fn counters(&self) -> LogIoCounters {
        self.counters
    }

    /// Writes and syncs all appended entries and any requested sync marker on the calling thread. Returns `false` if a
    /// needed segment cannot be created, for example because the disk is full.
    ///
    /// # Errors
    /// Returns [`SyncError`] if a write or sync fails.
    pub fn flush(&mut self) -> Result<bool, SyncError> {
        while self.durable_index() < self.last_index() || self.is_sync_marker_pending() {
            while let Some(task) = self.poll_preallocate() {
                let result = task.run()?;
                let is_full = matches!(result, PreallocateResult::Exhausted { .. });
                self.handle_preallocated(result);
                // Stop if the disk is full. Otherwise the failed preallocation would be retried immediately.
                if is_full {
                    break;
                }
            }
            let Some(task) = self.poll_write() else { return Ok(false) };
            self.handle_synced(task.run()?);
        }
        Ok(true)
    }
}
