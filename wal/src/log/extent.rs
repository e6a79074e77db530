//! One extent: a visible stretch of the log inside one segment, and the way to find an entry in it.
//!
//! The broker keeps no index of all entries. It keeps marks: the positions of some blocks, at least 16 KiB of
//! log apart. To find an entry, a reader starts at the nearest mark and follows the headers of blocks and
//! entries. Most readers move forward, so the extents remember where the last few readers stopped. A reader
//! that continues there finds its entry at once.
//!
//! Older parts of the log may no longer be in the page cache. Reading such a page from the disk blocks the
//! thread that reads it, and here one thread does all the work. So the extents ask the kernel ahead for the
//! pages that a reader needs next. A reader that must not wait gets the error
//! [`NotInMemory`](ReadError::NotInMemory), and then has the pages loaded by a [`Fetch`].

use std::cell::RefCell;
use std::hint::black_box;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::ReadError;
use crate::format::block::{self, HEADER_BYTES as BLOCK_HEADER_BYTES};
use crate::format::entry::{self, ENTRY_HEADER_BYTES};
use crate::log::terms::Terms;
use crate::{Damage, Entry, Index, Position, Region};

/// Least distance between two marks. Bytes of log.
const MARK_SPACING_BYTES: u64 = 16 << 10;

/// In an older segment, the kernel is asked for this much before a reader gets there. Bytes.
const READ_AHEAD_BYTES: u64 = 1 << 20;

/// The page cache always keeps this much of the newest log, however low its limit is. Bytes.
const FRESH_BYTES: u64 = 4 << 20;

/// Most readers whose positions are remembered. Count.
const PLACES_MAX: usize = 8;

/// Least size of a page. Bytes.
const PAGE_BYTES: usize = 4096;

/// What a reader does if a page is not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The reader waits for the disk.
    ForDisk,
    /// The reader gives up with [`ReadError::NotInMemory`].
    Never,
}

/// An order to load an entry, or a part of it, into memory. Any thread can run it, like a
/// [`Ticket`](crate::Ticket).
#[derive(Debug)]
pub struct Fetch {
    /// The stretch of log that holds the entry.
    extent: Extent,
    index: Index,
    /// The part of the entry's data. Anything beyond the end of the data is ignored.
    part: Range<usize>,
}

impl Fetch {
    /// Waits until the page cache has the part. Ignores errors: the reader meets the same error and reports
    /// it.
    pub fn run(&self) {
        if let Ok(bytes) = self.extent.part(self.index, self.part.clone(), Wait::ForDisk) {
            bytes.iter().step_by(PAGE_BYTES).chain(bytes.last()).for_each(|byte| _ = black_box(*byte));
        }
    }
}

/// A stretch of the log in one segment.
///
/// Invariants:
/// - it holds the entries `first..=last`, in blocks that follow each other without a gap;
/// - the first mark is the block that holds `first`, and marks ascend in index and in position;
/// - none of its bytes is ever written again.
#[derive(Debug)]
pub(crate) struct Extent {
    pub(crate) segment: u64,
    pub(crate) region: Arc<dyn Region>,
    pub(crate) alignment: u32,
    pub(crate) first: Index,
    pub(crate) last: Position,
    /// Shared with the tables of segments that were made of this log.
    pub(crate) marks: Arc<Vec<Mark>>,
}

/// A block with entries: its position, and which of its entries are visible.
#[derive(Debug)]
pub(crate) struct BlockPlace {
    pub(crate) region: Arc<dyn Region>,
    pub(crate) segment: u64,
    pub(crate) alignment: u32,
    pub(crate) position: u64,
    pub(crate) first: Index,
    pub(crate) last: Position,
}

/// A block whose position is remembered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) first_index: Index,
    pub(crate) position: u64,
}

/// A position between two entries, from which a reader can continue.
#[derive(Clone, Copy, Debug)]
struct Place {
    segment: u64,
    /// Index of the next entry.
    index: Index,
    /// Where the next entry begins, unless the block ends here.
    position: u64,
    block_end: u64,
    /// Chain of the previous entry.
    chain: u32,
}

/// The visible log on disk.
///
/// Invariant: the extents are in ascending order of segment and of index. They follow `start`, and each
/// other, without a gap.
#[derive(Debug)]
pub(crate) struct Extents {
    /// Index of the entry before the log.
    start: Index,
    extents: Vec<Extent>,
    /// Where readers stopped, the most recent last.
    places: RefCell<Vec<Place>>,
}

impl Extents {
    /// A log that begins after `start`, without entries.
    pub(crate) fn new(start: Index) -> Self {
        Self { start, extents: Vec::new(), places: RefCell::default() }
    }

    /// The last index on disk; the index before the log if the log is empty.
    pub(crate) fn last(&self) -> Index {
        self.extents.last().map_or(self.start, |extent| extent.last.index)
    }

    /// Index of the first entry in the last block whose position is remembered.
    pub(crate) fn last_mark(&self) -> Option<Index> {
        Some(self.extents.last()?.marks.last()?.first_index)
    }

    /// The extents in the order of the log.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Extent> {
        self.extents.iter()
    }

    /// Adds an extent whose entries follow the log on disk.
    pub(crate) fn push_whole(&mut self, extent: Extent) {
        assert_eq!(extent.first, self.last() + 1, "an extent must follow the log on disk");
        assert!(extent.marks.first().is_some_and(|mark| mark.first_index == extent.first));
        self.extents.push(extent);
    }

    /// The first index of each extent, ascending.
    pub(crate) fn firsts(&self) -> impl DoubleEndedIterator<Item = Index> {
        self.extents.iter().map(|extent| extent.first)
    }

    /// Adds a block that has visible entries.
    pub(crate) fn push(&mut self, block: BlockPlace) {
        let BlockPlace { region, segment, alignment, position, first, last } = block;
        assert_eq!(first, self.last() + 1, "a block must follow the log on disk");
        assert!(first <= last.index, "a block without entries is not looked up");
        let mark = Mark { first_index: first, position };
        match self.extents.last_mut().filter(|extent| extent.segment == segment) {
            Some(extent) => {
                extent.last = last;
                if extent.marks.last().is_none_or(|latest| position >= latest.position + MARK_SPACING_BYTES) {
                    Arc::make_mut(&mut extent.marks).push(mark);
                }
            }
            None => {
                let marks = Arc::new(vec![mark]);
                self.extents.push(Extent { segment, region, alignment, first, last, marks });
            }
        }
    }

    /// Forgets the extents with entries before `index` only, but never the last extent. Returns the segment of the
    /// first one that stays, and the entry before it.
    pub(crate) fn drop_segments_before(
        &mut self,
        index: Index,
        terms: &Terms,
    ) -> Result<Option<(u64, Position)>, ReadError> {
        let gone = self.extents.partition_point(|extent| extent.last.index < index);
        let gone = gone.min(self.extents.len().saturating_sub(1));
        if gone == 0 {
            return Ok(None);
        }
        let kept = &self.extents[gone];
        let mut place = kept.nearest_mark(kept.first);
        kept.enter_block(&mut place, Wait::ForDisk)?;
        let before = kept.first - 1;
        let start = Position { index: before, term: terms.at(before), chain: place.chain };
        let segment = kept.segment;
        self.extents.drain(..gone);
        self.places.get_mut().retain(|place| place.segment >= segment);
        self.start = before;
        Ok(Some((segment, start)))
    }

    /// Hides everything after `last`.
    pub(crate) fn cut(&mut self, last: Position) {
        self.extents.retain(|extent| extent.first <= last.index);
        if let Some(extent) = self.extents.last_mut().filter(|extent| extent.last.index > last.index) {
            extent.last = last;
            Arc::make_mut(&mut extent.marks).retain(|mark| mark.first_index <= last.index);
        }
    }

    /// Reads and verifies the entry at `index`, and returns it with its position.
    ///
    /// # Panics
    /// If the entry is not on disk: the log checks its bounds first.
    pub(crate) fn read(&self, index: Index) -> Result<(Entry, Position), ReadError> {
        let extent = self.extent_of(index);
        let mark = extent.nearest_mark(index);
        let place = self.take_place(extent.segment, index).filter(|place| place.index > mark.index);
        let begins = place.is_none();
        let mut place = place.unwrap_or(mark);
        let from = place.position;
        loop {
            let head = extent.next_head(&mut place, Wait::ForDisk)?;
            if place.index == index {
                if !self.is_fresh(extent, place.position) {
                    extent.read_ahead(from..place.position + head.encoded_bytes(), begins);
                }
                let read = extent.read_entry(&place, &head)?;
                place.pass(&head);
                self.keep_place(place);
                return Ok(read);
            }
            place.pass(&head);
        }
    }

    /// A part of the data of the entry at `index`, not verified: the caller knows the checksum. If the part
    /// reaches beyond the end of the data, the result ends there.
    ///
    /// # Panics
    /// If the entry is not on disk: the log checks its bounds first.
    pub(crate) fn part(&self, index: Index, part: Range<usize>, wait: Wait) -> Result<Bytes, ReadError> {
        let extent = self.extent_of(index);
        // Recent writes are in the page cache, so there is no need to ask the kernel.
        let is_fresh = self.is_fresh(extent, extent.nearest_mark(index).position);
        extent.part(index, part, if is_fresh { Wait::ForDisk } else { wait })
    }

    /// The extents that hold these entries, for another thread.
    pub(crate) fn within(&self, entries: Range<Index>) -> Self {
        let holds = |extent: &&Extent| extent.first < entries.end && extent.last.index >= entries.start;
        let extents = self.extents.iter().filter(holds).map(Extent::share).collect();
        Self { start: self.start, extents, places: RefCell::default() }
    }

    /// An order to load the same part into memory.
    pub(crate) fn fetch(&self, index: Index, part: Range<usize>) -> Fetch {
        Fetch { extent: self.extent_of(index).around(index), index, part }
    }

    /// Whether the bytes at this position were written recently.
    fn is_fresh(&self, extent: &Extent, position: u64) -> bool {
        let newest = self.extents.last().filter(|newest| newest.segment == extent.segment);
        newest.is_some_and(|newest| newest.is_fresh(position))
    }

    /// Describes damage of the entry at `index`, which is on disk.
    pub(crate) fn damage(&self, index: Index, expected: String, found: String) -> ReadError {
        let extent = self.extent_of(index);
        extent.damage(extent.nearest_mark(index).position, expected, found)
    }

    fn extent_of(&self, index: Index) -> &Extent {
        let after = self.extents.partition_point(|extent| extent.first <= index);
        let extent = &self.extents[after - 1];
        assert!(index <= extent.last.index, "entry {index} is not on disk");
        extent
    }

    fn take_place(&self, segment: u64, index: Index) -> Option<Place> {
        let mut places = self.places.borrow_mut();
        let fits = |place: &Place| place.segment == segment && place.index <= index;
        let (at, place) = places
            .iter()
            .copied()
            .enumerate()
            .filter(|(_, place)| fits(place))
            .max_by_key(|(_, p)| p.index)?;
        // A position far behind belongs to another reader, which will need it again.
        if place.index == index {
            places.remove(at);
        }
        Some(place)
    }

    fn keep_place(&self, place: Place) {
        let mut places = self.places.borrow_mut();
        if places.len() == PLACES_MAX {
            places.remove(0);
        }
        places.push(place);
    }
}

impl Extent {
    fn share(&self) -> Self {
        Self { region: Arc::clone(&self.region), marks: Arc::clone(&self.marks), ..*self }
    }

    /// The part of this extent that is needed to find the entry at `index`.
    fn around(&self, index: Index) -> Self {
        let (region, Place { index: first_index, position, .. }) =
            (Arc::clone(&self.region), self.nearest_mark(index));
        Self { region, marks: Arc::new(vec![Mark { first_index, position }]), ..*self }
    }

    /// See [`Extents::part`].
    pub(crate) fn part(&self, index: Index, part: Range<usize>, wait: Wait) -> Result<Bytes, ReadError> {
        let mut place = self.nearest_mark(index);
        loop {
            let head = self.next_head(&mut place, wait)?;
            if place.index == index {
                let (begin, end) = (part.start, part.end.min(head.length as usize));
                let at = place.position + (ENTRY_HEADER_BYTES + begin) as u64;
                return self.bytes(at, end.saturating_sub(begin), wait);
            }
            place.pass(&head);
        }
    }

    /// Asks the kernel for the pages that a reader of `range` needs next, once for each stretch of
    /// [`READ_AHEAD_BYTES`]. If the reader `begins` here, also asks for the current stretch.
    fn read_ahead(&self, range: Range<u64>, begins: bool) {
        let stretch = |position: u64| position / READ_AHEAD_BYTES;
        let next = (stretch(range.end) + 1) * READ_AHEAD_BYTES;
        if begins {
            self.region.expect(range.start, next + READ_AHEAD_BYTES - range.start);
        } else if stretch(range.start) != stretch(range.end) {
            self.region.expect(next, READ_AHEAD_BYTES);
        }
    }

    /// Whether the bytes at this position were written recently, provided that this is the newest extent.
    fn is_fresh(&self, position: u64) -> bool {
        self.marks.last().is_some_and(|latest| position + FRESH_BYTES > latest.position)
    }

    fn nearest_mark(&self, index: Index) -> Place {
        let after = self.marks.partition_point(|mark| mark.first_index <= index);
        let mark = self.marks[after - 1];
        // This acts as if a block had just ended here, so the reader takes the chain from the next block.
        Place {
            segment: self.segment,
            index: mark.first_index,
            position: mark.position,
            block_end: mark.position,
            chain: 0,
        }
    }

    /// The header of the next entry. Skips the headers of blocks that begin before it.
    fn next_head(&self, place: &mut Place, wait: Wait) -> Result<entry::Header, ReadError> {
        while place.position == place.block_end {
            self.enter_block(place, wait)?;
        }
        let room = place.block_end - place.position;
        let bytes = self.bytes(place.position, ENTRY_HEADER_BYTES, wait)?;
        let head = entry::Header::decode(&bytes);
        head.filter(|head| head.index == place.index && head.encoded_bytes() <= room).ok_or_else(|| {
            let found = head.map_or("other bytes".into(), |head| {
                format!("entry {} of {} bytes", head.index, head.length)
            });
            self.damage(place.position, format!("entry {} of at most {room} bytes", place.index), found)
        })
    }

    fn enter_block(&self, place: &mut Place, wait: Wait) -> Result<(), ReadError> {
        let position = block::align_up(place.block_end, self.alignment);
        let bytes = self.bytes(position, BLOCK_HEADER_BYTES, wait)?;
        let head = bytes.first_chunk().expect("as many bytes as asked for");
        let header = block::Header::decode(head, self.region.bytes() - position)
            .map_err(|unlike| self.damage(position, unlike.expected, unlike.found))?;
        if header.segment != self.segment || header.first_index != place.index {
            let expected = format!("a block of segment {} with first index {}", self.segment, place.index);
            let found = format!("one of segment {} with first index {}", header.segment, header.first_index);
            return Err(self.damage(position, expected, found));
        }
        place.position = position + BLOCK_HEADER_BYTES as u64;
        place.block_end = position + header.bytes();
        place.chain = header.prev_chain;
        Ok(())
    }

    fn read_entry(&self, place: &Place, head: &entry::Header) -> Result<(Entry, Position), ReadError> {
        let data =
            self.bytes(place.position + ENTRY_HEADER_BYTES as u64, head.length as usize, Wait::ForDisk)?;
        let computed = entry::chain_of(place.chain, head, &data);
        if computed != head.chain {
            let expected = format!("entry {} with chain {:#010x}", head.index, head.chain);
            return Err(self.damage(place.position, expected, format!("chain {computed:#010x}")));
        }
        let position = Position { index: head.index, term: head.term, chain: head.chain };
        Ok((Entry { index: head.index, term: head.term, kind: head.kind, data }, position))
    }

    fn bytes(&self, position: u64, bytes: usize, wait: Wait) -> Result<Bytes, ReadError> {
        if position + bytes as u64 > self.region.bytes() {
            return Err(self.damage(position, format!("{bytes} bytes"), "the end of the file".into()));
        }
        if wait == Wait::Never && !self.region.is_in_memory(position, bytes as u64) {
            return Err(ReadError::NotInMemory { file: self.region.name().into(), position });
        }
        self.region
            .read(position, bytes)
            .map_err(|source| ReadError::Io { file: self.region.name().into(), source })
    }

    fn damage(&self, offset: u64, expected: String, found: String) -> ReadError {
        ReadError::Damaged(Damage { file: self.region.name().into(), offset, expected, found })
    }
}

impl Place {
    /// Steps over the next entry.
    fn pass(&mut self, head: &entry::Header) {
        self.index = head.index + 1;
        self.position += head.encoded_bytes();
        self.chain = head.chain;
    }
}
