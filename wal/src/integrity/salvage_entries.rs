//! Salvages entries from a possibly corrupt segment, by verifying the chained checksum of each entry individually.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    Entry, EntryId, Index,
    format::{
        block,
        entry::{self, ENTRY_HEADER_BYTES},
        segment::SegmentHeader,
    },
};

/// An entry whose chained checksum continues from the recorded checksum of the previous entry.
#[derive(Debug)]
pub(crate) struct SalvagedEntry {
    pub(crate) prev_entry: EntryId,
    pub(crate) entry: Entry,
    pub(crate) id: EntryId,
}

/// Returns all entries of a segment whose checksums verify, from both valid and corrupt blocks.
pub(crate) fn salvage_entries(header: &SegmentHeader, bytes: &Bytes) -> BTreeMap<Index, SalvagedEntry> {
    let mut salvaged = BTreeMap::new();
    let mut position = header.first_position();
    while position < header.bytes {
        let from = bytes.slice(usize::try_from(position).expect("the segment is in memory")..);
        let head = from.first_chunk().filter(|_| block::has_magic(&from));
        let block = head.and_then(|head| block::BlockHeader::decode(head, from.len() as u64).ok());
        let mut length = 0;
        if let Some(block) = block.filter(|block| block.segment == header.segment) {
            let before = salvaged.len();
            for found in salvage_block(&block, &from) {
                salvaged.entry(found.entry.index).or_insert(found);
            }
            // Trust the block length only if every entry verified. Otherwise the length itself may be corrupt.
            if salvaged.len() - before == block.entries as usize {
                length = block.bytes();
            }
        }
        position += block::align_up(length.max(1), header.alignment);
    }
    salvaged
}

/// Returns the entries of the block at the start of `from` whose checksums verify.
pub(crate) fn salvage_block(block: &block::BlockHeader, from: &Bytes) -> impl Iterator<Item = SalvagedEntry> {
    let mut rest = from.slice(block::HEADER_BYTES..block::HEADER_BYTES + block.length as usize);
    let mut before = block.predecessor();
    let next = move || {
        let head =
            entry::EntryHeader::decode(&rest).filter(|head| head.encoded_bytes() <= rest.len() as u64)?;
        let whole = rest.split_to(ENTRY_HEADER_BYTES + head.length as usize);
        let data = whole.slice(ENTRY_HEADER_BYTES..);
        let position = EntryId { index: head.index, term: head.term, chain: head.chain };
        let follows = head.index == before.index + 1 && head.term >= before.term;
        let verifies = follows && entry::chain_of(before.chain, &head, &data) == head.chain;
        let entry = Entry { index: head.index, term: head.term, kind: head.kind, data };
        let salvaged = verifies.then_some(SalvagedEntry { prev_entry: before, entry, id: position });
        before = position;
        Some(salvaged)
    };
    std::iter::from_fn(next).flatten()
}
