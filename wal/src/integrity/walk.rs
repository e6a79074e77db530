//! The walk: every block and every entry of a log, in the order of their positions in the segments.
//!
//! The log that a broker shows leaves out everything that a cut hides. The walk includes the hidden blocks
//! and entries and marks them, for people who look at the bytes and want to know why they are there. The
//! entries that are not hidden come in the order of the log.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::format::block::{self, Block, HEADER_BYTES, Reason};
use crate::format::entry::{self, ENTRY_HEADER_BYTES};
use crate::recovery::fold::Cut;
use crate::format::segment::{self, Fault, Header, Piece};
use crate::recovery::survey::Used;
use crate::{Damage, Entry, Index, Position, Region};

/// A part of a segment. This is one item of the walk.
#[derive(Clone, Debug)]
pub enum Item {
    /// A good block; its entries follow.
    Block(WalkedBlock),
    /// An entry of the last block.
    Entry(WalkedEntry),
    /// A place where a block should begin, but no good block does.
    Fault(WalkedFault),
}

/// A good block.
#[derive(Clone, Debug)]
pub struct WalkedBlock {
    /// Name of the segment.
    pub file: Arc<str>,
    /// Where it begins. Bytes from the start of the file.
    pub offset: u64,
    /// Its length without padding. Bytes.
    pub bytes: u64,
    /// Why the block was written there.
    pub reason: Reason,
    /// Number of entries; a block with 0 entries is a sync marker.
    pub entries: u32,
    /// The entry that the block builds on.
    pub previous: Position,
    /// Highest index that was synced when the block was written.
    pub durable: Index,
    /// Highest index that was known to be committed when the block was written.
    pub commit: Index,
    /// Its checksum.
    pub crc: u32,
    /// A later segment hides the whole block.
    pub hidden: bool,
}

/// An entry, and where it is.
#[derive(Clone, Debug)]
pub struct WalkedEntry {
    /// Name of the segment.
    pub file: Arc<str>,
    /// Where it begins: its header, then its data. Bytes from the start of the file.
    pub offset: u64,
    /// The entry.
    pub entry: Entry,
    /// Its chained checksum.
    pub chain: u32,
    /// A later segment hides the entry.
    pub hidden: bool,
}

/// A place without a good block.
#[derive(Clone, Debug)]
pub struct WalkedFault {
    /// Where it is, and what is there.
    pub damage: Damage,
    /// A good block follows in the same segment.
    pub followed: bool,
    /// A later segment hides this place.
    pub hidden: bool,
}

/// See [`Inspection::walk`](crate::Inspection::walk).
#[derive(Debug)]
pub struct Walk<'a> {
    segments: std::slice::Iter<'a, Used>,
    cuts: &'a [Cut],
    from: Index,
    current: Option<Current>,
    /// The remaining entries of the current block.
    entries: VecDeque<WalkedEntry>,
    /// The last index that the walk has reached.
    reached: Index,
}

/// The segment that is being walked.
#[derive(Debug)]
struct Current {
    file: Arc<str>,
    bytes: Bytes,
    pieces: std::vec::IntoIter<Piece>,
    /// The entries after this index are hidden.
    visible_to: Index,
}

impl<'a> Walk<'a> {
    pub(crate) fn new(used: &'a [Used], cuts: &'a [Cut], from: Index) -> Self {
        let (current, entries) = (None, VecDeque::new());
        Self { segments: used.iter(), cuts, from, current, entries, reached: 0 }
    }

    /// Goes on to the next segment that the walk needs. `false` if there is none.
    fn enter(&mut self) -> Result<bool, Damage> {
        let from = self.from;
        let wanted = |used: &&Used| used.last.is_none_or(|last| last >= from);
        let Some(Used { region, header, .. }) = self.segments.find(wanted) else { return Ok(false) };
        let bytes = read_whole(&**region)?;
        let later = self.cuts.iter().filter(|cut| cut.segment > header.segment);
        self.current = Some(Current {
            file: region.name().into(),
            pieces: pieces(header, &bytes),
            bytes,
            visible_to: later.map(|cut| cut.last).min().unwrap_or(Index::MAX),
        });
        Ok(true)
    }
}

impl Iterator for Walk<'_> {
    /// If a segment cannot be read any more, the item is the damage, and the walk goes on with the next
    /// segment.
    type Item = Result<Item, Damage>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(entry) = self.entries.pop_front() {
            return Some(Ok(Item::Entry(entry)));
        }
        loop {
            let Some(current) = &mut self.current else {
                match self.enter() {
                    Ok(true) => continue,
                    Ok(false) => return None,
                    Err(damage) => return Some(Err(damage)),
                }
            };
            match current.pieces.next() {
                None => self.current = None,
                Some(Piece::Fault(fault)) => {
                    return Some(Ok(Item::Fault(current.fault(fault, self.reached))));
                }
                Some(Piece::Block(position, block)) => {
                    self.entries = current.entries(position, &block);
                    self.reached = block.last.index;
                    return Some(Ok(Item::Block(current.block(position, &block))));
                }
            }
        }
    }
}

impl Current {
    fn block(&self, position: u64, block: &Block) -> WalkedBlock {
        let Block { header, .. } = block;
        // For a sync marker, use the entry before it.
        let first = if header.entries == 0 { header.first_index - 1 } else { header.first_index };
        WalkedBlock {
            file: Arc::clone(&self.file),
            offset: position,
            bytes: header.bytes(),
            reason: header.reason,
            entries: header.entries,
            previous: header.predecessor(),
            durable: header.durable,
            commit: header.commit,
            crc: block::stored_crc(&self.bytes[at(position)..]),
            hidden: first > self.visible_to,
        }
    }

    fn entries(&self, position: u64, block: &Block) -> VecDeque<WalkedEntry> {
        let mut offset = position + HEADER_BYTES as u64;
        let mut entries = VecDeque::with_capacity(block.header.entries as usize);
        for _ in 0..block.header.entries {
            let head = entry::Header::decode(&self.bytes[at(offset)..]).expect("the block is good");
            let data_at = at(offset) + ENTRY_HEADER_BYTES;
            let data = self.bytes.slice(data_at..data_at + head.length as usize);
            entries.push_back(WalkedEntry {
                file: Arc::clone(&self.file),
                offset,
                entry: Entry { index: head.index, term: head.term, kind: head.kind, data },
                chain: head.chain,
                hidden: head.index > self.visible_to,
            });
            offset += head.encoded_bytes();
        }
        entries
    }

    fn fault(&self, Fault { damage, proven }: Fault, reached: Index) -> WalkedFault {
        WalkedFault { damage, followed: proven, hidden: reached >= self.visible_to }
    }
}

fn read_whole(region: &dyn Region) -> Result<Bytes, Damage> {
    let mut bytes = Vec::new();
    segment::read_whole(region, &mut bytes).map_err(|source| Damage {
        file: region.name().into(),
        offset: 0,
        expected: "bytes that can be read".into(),
        found: source.to_string(),
    })?;
    Ok(bytes.into())
}

fn pieces(header: &Header, bytes: &Bytes) -> std::vec::IntoIter<Piece> {
    segment::scan(header, bytes).pieces.into_iter()
}

fn at(position: u64) -> usize {
    usize::try_from(position).expect("the segment is in memory")
}
