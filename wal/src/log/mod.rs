//! The log: which entries it holds, which of them are durable, and where each one is found.
//!
//! ```text
//!   1                       durable       written              last
//!   |--- on disk, proven ------|-- in flight --|--- staged -------|
//!   |        extents           |               tail               |
//! ```
//!
//! The log has three watermarks. Entries above `durable` are in the tail, in memory. Entries at or below
//! `durable` are read from disk. `written` is the end of the block in flight, if there is one; the next block
//! begins there.
//!
//! No block is ever overwritten. Raft may replace a suffix of the log. If a part of that suffix was already
//! written, the next block opens a new segment with the reason *cut*, which hides the suffix. Entries that
//! were never written just leave the tail. The suffix is hidden only once the new block is durable. After a
//! crash before that, the old entries are visible again, as on a broker that never heard of the new ones.

pub(crate) mod cache;
pub(crate) mod extent;
pub(crate) mod generations;
pub(crate) mod tail;
pub(crate) mod terms;
pub(crate) mod ticket;
pub(crate) mod spares;
pub(crate) mod haste;
pub(crate) mod removal;
mod writing;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use cache::Cached;
use extent::{BlockPlace, Extents, Wait};
use crate::recovery::fold::Fold;
use generations::Generations;
use crate::format::segment::Active;
use spares::Spares;
use crate::format::table::Table;
use tail::Tail;
use terms::Terms;
use crate::format::vote::Votes;
use crate::{
    Disk, Entry, Extract, Fetch, Index, Position, Prepared, ReadError, Removal, Resource, Scrub, Settings,
    SpareOrder, SyncError, Term, Vote,
};

/// What a log has done since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Blocks synced.
    pub blocks: u64,
    /// Bytes of those blocks, padding included.
    pub block_bytes: u64,
    /// Syncs of segments.
    pub log_syncs: u64,
    /// Syncs of the vote file.
    pub vote_syncs: u64,
}

/// The log of one broker.
///
/// Invariants:
/// - indexes have no gap and begin right after `start`; terms never fall; each chain continues the previous
///   one;
/// - `commit` never falls, and nothing at or below it is ever cut;
/// - `durable <= written <= last`, and `durable == written` while no ticket is in flight;
/// - a block is made only after the sync of the previous block has returned, so it begins at `durable + 1`;
/// - the tail holds exactly the entries above `durable`; the extents hold exactly those at or below it;
/// - no byte of a segment is written twice. One exception: zeros may be written over the zeros at the end.
#[derive(Debug)]
pub struct Log {
    settings: Settings,
    incarnation: [u8; 16],
    start: Position,
    terms: Terms,
    extents: Extents,
    tail: Tail,
    written: Index,
    commit: Index,
    active: Option<Active>,
    /// After `written`, the active segment holds bytes that are not part of the log. The next block must hide
    /// them.
    cut_pending: bool,
    /// The last block holds entries, and no later block proves yet that it was synced.
    unproven: bool,
    /// Among the entries that were ever durable: the last entry of the highest term.
    latest: Position,
    sync_marker_wanted: bool,
    spares: Spares,
    cached: Cached,
    votes: Votes,
    generations: Generations,
    outstanding: Option<Outstanding>,
    tickets: u64,
    counters: Counters,
}

/// The ticket in flight.
#[derive(Debug)]
struct Outstanding {
    number: u64,
    has_vote: bool,
    block: Option<InFlight>,
}

#[derive(Debug)]
struct InFlight {
    /// Without the entries that were cut meanwhile.
    place: BlockPlace,
    /// The last entry in the block.
    written: Position,
    padded_bytes: u64,
    is_sync_marker: bool,
}

impl Log {
    /// The log that recovery found. All its entries are durable.
    pub(crate) fn new(
        settings: Settings,
        incarnation: [u8; 16],
        found: Fold,
        cut_pending: bool,
        spares: Spares,
        votes: Votes,
    ) -> Self {
        assert_eq!(found.extents.last(), found.last.index, "the visible blocks end with the last entry");
        assert!(found.commit <= found.last.index, "what was committed was durable");
        Self {
            settings,
            incarnation,
            start: found.start,
            terms: found.terms,
            extents: found.extents,
            tail: Tail::new(found.last),
            written: found.last.index,
            commit: found.commit,
            active: found.active,
            cut_pending,
            unproven: found.unproven,
            latest: found.latest,
            sync_marker_wanted: false,
            spares,
            cached: Cached::default(),
            votes,
            generations: Generations::default(),
            outstanding: None,
            tickets: 0,
            counters: Counters::default(),
        }
    }

    /// Index of the first entry.
    #[must_use]
    pub fn first_index(&self) -> Index {
        self.start.index + 1
    }

    /// The last appended entry, durable or not.
    #[must_use]
    pub fn last(&self) -> Position {
        self.tail.last()
    }

    /// Index of [`Self::last`].
    #[must_use]
    pub fn last_index(&self) -> Index {
        self.last().index
    }

    /// Highest durable index: the sync of its block has returned.
    #[must_use]
    pub fn durable(&self) -> Index {
        self.tail.base().index
    }

    /// Highest commit index known, from [`Self::set_commit`] or from recovery.
    #[must_use]
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The settings that the log was opened with.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Term of the entry at `index`. Also knows the term of the entry before the log; index 0 has term 0.
    /// `None` for any other index.
    #[must_use]
    pub fn term(&self, index: Index) -> Option<Term> {
        (self.start.index..=self.last_index()).contains(&index).then(|| self.terms.at(index))
    }

    /// Term and chain of the entry at `index`, after verifying its data. Also knows the entry before the log.
    /// `None` for any other index.
    ///
    /// # Errors
    /// The entry is damaged or could not be read.
    pub fn position(&self, index: Index) -> Result<Option<Position>, ReadError> {
        if index > self.last_index() || index < self.start.index {
            return Ok(None);
        }
        if index == self.start.index {
            return Ok(Some(self.start));
        }
        match self.tail.position(index) {
            Some(position) => Ok(Some(position)),
            None => Ok(Some(self.read_durable(index)?.1)),
        }
    }

    /// The entry at `index`, verified. Its data is a slice of the segment's memory map, or of the appended
    /// entry.
    ///
    /// # Errors
    /// The entry is not in the log, is damaged, or could not be read.
    pub fn entry(&self, index: Index) -> Result<Entry, ReadError> {
        let (first, last) = (self.first_index(), self.last_index());
        if index < first || index > last {
            return Err(ReadError::OutOfRange { index, first, last });
        }
        match self.tail.entry(index) {
            Some(entry) => Ok(entry.clone()),
            None => Ok(self.read_durable(index)?.0),
        }
    }

    /// A part of the data of the entry at `index`, not verified. This costs a fraction of [`Log::entry`]. The
    /// caller knows the checksum of the part; if it does not match, call `entry` to learn what is wrong. If
    /// the part reaches beyond the end of the data, the result ends there.
    ///
    /// # Errors
    /// The entry is not in the log, is damaged, or could not be read. [`ReadError::NotInMemory`] if the
    /// caller does not wait for the disk.
    pub fn part(&self, index: Index, part: Range<usize>, wait: Wait) -> Result<Bytes, ReadError> {
        let (first, last) = (self.first_index(), self.last_index());
        if index < first || index > last {
            return Err(ReadError::OutOfRange { index, first, last });
        }
        match self.tail.entry(index) {
            Some(entry) => Ok(entry.data.slice(part.start..part.end.min(entry.data.len()))),
            None => self.extents.part(index, part, wait),
        }
    }

    /// An order to load what [`Log::part`] did not find in memory. Any thread can run it.
    ///
    /// # Panics
    /// If the log does not hold `index`, or holds it only in memory.
    #[must_use]
    pub fn fetch(&self, index: Index, part: Range<usize>) -> Fetch {
        self.extents.fetch(index, part)
    }

    /// An order to make an extract of the durable entries from `from` on: see [`Extract::run`].
    ///
    /// # Panics
    /// If the log begins after `from`.
    #[must_use]
    pub fn extract(&self, from: Index, to: Index, bytes_max: usize) -> Extract {
        assert!(from >= self.first_index(), "the log begins after entry {from}");
        let to = to.min(self.durable() + 1).max(from);
        let start = (from == self.first_index()).then_some(self.start);
        Extract { start, extents: self.extents.within(from - 1..to), entries: from..to, bytes_max }
    }

    /// The entries from `from` up to, but not including, `to`: as many as fit into `bytes_max` (headers
    /// included), and at least one. Empty if `from == to`.
    ///
    /// # Errors
    /// An entry is not in the log, is damaged, or could not be read.
    pub fn entries(&self, from: Index, to: Index, bytes_max: u64) -> Result<Vec<Entry>, ReadError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in from..to {
            let entry = self.entry(index)?;
            bytes += entry.encoded_bytes() as u64;
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Reads an entry from disk and compares it with the term that the log holds in memory.
    fn read_durable(&self, index: Index) -> Result<(Entry, Position), ReadError> {
        let (entry, position) = self.extents.read(index)?;
        let term = self.terms.at(index);
        if entry.term != term {
            let expected = format!("entry {index} of term {term}");
            return Err(self.extents.damage(index, expected, format!("term {}", entry.term)));
        }
        Ok((entry, position))
    }

    /// Appends entries without a gap. If the log already holds the first index, the log is first cut there.
    ///
    /// # Errors
    /// Only a cut can fail: the entry before it could not be read. The log is then unchanged.
    ///
    /// # Panics
    /// If there is a gap, if a term falls, if the cut is at or below the commit index, or if an entry is
    /// larger than [`Settings::entry_data_bytes_max`].
    pub fn append(&mut self, entries: Vec<Entry>) -> Result<(), ReadError> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        let (first, last) = (first.index, last.index);
        assert!(
            first > self.commit,
            "entry {first} is at or below commit {} and cannot be replaced",
            self.commit
        );
        if first <= self.last_index() {
            self.cut(first)?;
        }
        let data_bytes_max = self.settings.entry_data_bytes_max();
        for entry in entries {
            assert!(entry.data.len() <= data_bytes_max, "entry {} is larger than a segment", entry.index);
            let (index, term) = (entry.index, entry.term);
            self.tail.push(entry);
            self.terms.push(index, term);
        }
        self.generations.append(first, last);
        Ok(())
    }

    /// Removes all entries from `index` on. If some of them were written, the next block hides them.
    fn cut(&mut self, index: Index) -> Result<(), ReadError> {
        let last = index - 1;
        if last < self.durable() {
            let base = self.position(last)?.expect("a cut is not past the last entry");
            self.extents.cut(base);
            self.tail.restart(base);
        } else {
            self.tail.cut_after(last);
        }
        self.terms.cut(index);
        if self.written > last {
            self.written = last;
            self.cut_pending = !crate::bugs::is_planted("cut-keeps-suffix");
        }
        if let Some(block) = self.outstanding.as_mut().and_then(|outstanding| outstanding.block.as_mut())
            && block.place.last.index > last
        {
            block.place.last = self.tail.last();
        }
        Ok(())
    }

    /// The directory of the log.
    #[must_use]
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.spares.disk()
    }

    /// The first index in each segment of the log, ascending. The newest segment counts once something in it is
    /// durable.
    pub fn firsts_of_segments(&self) -> impl DoubleEndedIterator<Item = Index> {
        self.extents.firsts()
    }

    /// Lets the log begin later: leaves out the segments with entries before `index` only. Returns an order to remove
    /// their files, or `None` if no segment can go. The segment that takes the next block always stays.
    ///
    /// The caller has the state after some entry that stays in the log, or after the one just before it, and opens the
    /// log with it from now on: see [`open_after`](crate::open_after).
    ///
    /// # Errors
    /// The first block that would stay is damaged or could not be read. The log is then unchanged.
    ///
    /// # Panics
    /// If `index` is above the commit index by more than one.
    pub fn drop_segments_before(&mut self, index: Index) -> Result<Option<Removal>, ReadError> {
        assert!(index <= self.commit + 1, "entry {index} is not committed, and so it may yet be replaced");
        let Some((first_kept, start)) = self.extents.drop_segments_before(index, &self.terms)? else {
            return Ok(None);
        };
        self.terms.begin_after(start.index);
        self.start = start;
        Ok(Some(Removal { disk: self.spares.disk(), first_kept }))
    }

    /// Stages a vote. Setting the same vote again does nothing.
    ///
    /// # Panics
    /// If the term falls, if a vote is changed within its term, or if the vote file was damaged.
    pub fn set_vote(&mut self, vote: Vote) {
        if let Some(number) = self.votes.set(vote) {
            self.generations.vote(number);
        }
    }

    /// Has the vote written again, because copies of it are damaged on the disk.
    pub fn renew_vote(&mut self) {
        self.votes.renew();
    }

    /// The highest term of any entry that was ever durable here, visible or not.
    #[must_use]
    pub fn latest_term(&self) -> Term {
        self.latest.term
    }

    /// The last vote set, durable or not. The default vote if the vote file was damaged.
    #[must_use]
    pub fn vote(&self) -> Vote {
        self.votes.latest()
    }

    /// Raises the commit index. Later blocks carry min(commit, durable). The commit index never falls, and it
    /// needs no sync.
    ///
    /// # Panics
    /// If `commit` is above the last index.
    pub fn set_commit(&mut self, commit: Index) {
        assert!(commit <= self.last_index(), "commit {commit} is above the last index {}", self.last_index());
        self.commit = self.commit.max(commit);
    }

    /// Asks for a sync marker (an empty block), once nothing else is staged, if no later block yet proves the
    /// last durable block. With a sync marker, rot in that block cannot be mistaken for a write that a crash
    /// tore.
    pub fn request_sync_marker(&mut self) {
        self.sync_marker_wanted = true;
    }

    /// Whether a sync marker was requested, is of use, and is not written yet.
    pub(crate) fn owes_sync_marker(&self) -> bool {
        self.sync_marker_wanted && self.unproven
    }

    /// A number that grows with every append and vote. It stands for everything staged up to now.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generations.current()
    }

    /// All entries and votes up to this generation are durable.
    #[must_use]
    pub fn durable_generation(&self) -> u64 {
        self.generations.durable()
    }

    /// An order to make a spare segment, while fewer than [`Settings::spares`] are ready. At most one order
    /// is out at a time, so that segments are used in the order of their ids.
    pub fn poll_spare(&mut self) -> Option<SpareOrder> {
        self.spares.order(&self.settings)
    }

    /// Finishes the segment that is being made as soon as possible. Call this before the log is closed,
    /// because the caller then waits for the work under way.
    pub fn hasten(&self) {
        self.spares.hasten();
    }

    /// How many of the most recently written bytes the page cache keeps. Keep at least what will be read
    /// soon. `None` leaves the choice to the kernel. `cache.rs` explains what a limit saves.
    pub fn keep_cached(&mut self, limit: Option<u64>) {
        self.cached.limit_to(limit);
    }

    /// Takes the result of the order that is out.
    ///
    /// # Panics
    /// If the result belongs to another order.
    pub fn handle_spare(&mut self, prepared: Prepared) {
        self.spares.prepared(prepared, self.settings.spares);
    }

    /// The resource that is lacking for another segment. It is set by the first order that fails, and cleared
    /// once all wanted spares are ready. Meanwhile, appended entries use up the remaining spares; after that
    /// they wait in memory.
    #[must_use]
    pub fn lacking(&self) -> Option<Resource> {
        self.spares.lacking()
    }

    /// Whether as many spares are ready as are wanted.
    #[must_use]
    pub fn has_reserve(&self) -> bool {
        self.spares.are_ready(self.settings.spares)
    }

    /// Whether a spare segment is ready for entries that no longer fit into the active segment.
    #[must_use]
    pub fn has_spare(&self) -> bool {
        self.spares.are_ready(1)
    }

    /// Size of the entries that are in memory because they are not durable yet. Bytes.
    #[must_use]
    pub fn tail_bytes(&self) -> usize {
        self.tail.bytes()
    }

    /// The segments that hold only committed entries up to `index`, and that nobody writes to any more. A checkpoint
    /// at `index` keeps this table, so that a start need not read them.
    #[must_use]
    pub fn table(&self, index: Index) -> Table {
        let committed = index.min(self.commit);
        Table::of(self.incarnation, (self.start, self.latest), &self.terms, &self.extents, committed)
    }

    /// A scrub of all entries that are proven to be on disk. It leaves out the last few blocks: if one of them is bad,
    /// nobody could tell later whether a crash tore it.
    #[must_use]
    pub fn scrub(&self) -> Scrub {
        let mut table = Table::whole(self.incarnation, (self.start, self.latest), &self.terms, &self.extents);
        let proven = self.extents.last_mark().map(|first| self.position(first - 1)).transpose();
        let (proven, found) = match proven {
            Ok(proven) => (proven.flatten(), None),
            Err(ReadError::Damaged(damage)) => (None, Some(damage)),
            Err(_) => (None, None),
        };
        table.end_with(proven.unwrap_or(self.start));
        Scrub::begin(self.spares.disk(), table, found)
    }

    /// Counts of the work done since the log was opened.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Writes and syncs on this thread everything that was appended, and the sync marker if one was requested. Returns
    /// `false` if the disk has no room for it.
    ///
    /// # Errors
    /// The first error of the disk.
    pub fn write_out(&mut self) -> Result<bool, SyncError> {
        while self.durable() < self.last_index() || self.owes_sync_marker() {
            while let Some(order) = self.poll_spare() {
                let prepared = order.run()?;
                let is_full = matches!(prepared, Prepared::NoRoom { .. });
                self.handle_spare(prepared);
                // Otherwise the same order would come again at once.
                if is_full {
                    break;
                }
            }
            let Some(ticket) = self.poll_ticket() else { return Ok(false) };
            self.handle_synced(ticket.run()?);
        }
        Ok(true)
    }
}
