//! What is held in a segment that may be damaged: the entries that verify, each by its own chain.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::format::block;
use crate::format::entry::{self, ENTRY_HEADER_BYTES};
use crate::format::segment::Header;
use crate::{Entry, Index, Position};

/// An entry of the damaged segment that continues the chain of what its neighbour says.
#[derive(Debug)]
pub(crate) struct Held {
    pub(crate) before: Position,
    pub(crate) entry: Entry,
    pub(crate) position: Position,
}

/// All entries of a segment that verify, in good blocks and in bad ones.
pub(crate) fn held(header: &Header, bytes: &Bytes) -> BTreeMap<Index, Held> {
    let mut held = BTreeMap::new();
    let mut position = header.first_position();
    while position < header.bytes {
        let from = bytes.slice(usize::try_from(position).expect("the segment is in memory")..);
        let head = from.first_chunk().filter(|_| block::may_begin(&from));
        let block = head.and_then(|head| block::Header::decode(head, from.len() as u64).ok());
        let mut length = 0;
        if let Some(block) = block.filter(|block| block.segment == header.segment) {
            let before = held.len();
            for found in entries_of(&block, &from) {
                held.entry(found.entry.index).or_insert(found);
            }
            // Otherwise the length may be what is wrong.
            if held.len() - before == block.entries as usize {
                length = block.bytes();
            }
        }
        position += block::align_up(length.max(1), header.alignment);
    }
    held
}

/// The entries of the block at the start of `from` that verify.
pub(crate) fn entries_of(block: &block::Header, from: &Bytes) -> impl Iterator<Item = Held> {
    let mut rest = from.slice(block::HEADER_BYTES..block::HEADER_BYTES + block.length as usize);
    let mut before = block.predecessor();
    let next = move || {
        let head = entry::Header::decode(&rest).filter(|head| head.encoded_bytes() <= rest.len() as u64)?;
        let whole = rest.split_to(ENTRY_HEADER_BYTES + head.length as usize);
        let data = whole.slice(ENTRY_HEADER_BYTES..);
        let position = Position { index: head.index, term: head.term, chain: head.chain };
        let follows = head.index == before.index + 1 && head.term >= before.term;
        let verifies = follows && entry::chain_of(before.chain, &head, &data) == head.chain;
        let entry = Entry { index: head.index, term: head.term, kind: head.kind, data };
        let held = verifies.then_some(Held { before, entry, position });
        before = position;
        Some(held)
    };
    std::iter::from_fn(next).flatten()
}
