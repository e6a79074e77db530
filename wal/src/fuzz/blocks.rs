//! Fuzz targets for entries, blocks and segments.

use bytes::Bytes;

use super::{INCARNATION, fix_checksums};
use crate::{
    Entry, EntryId,
    format::{
        block::{self, Block, ChecksumSalt, HEADER_BYTES},
        entry::{self, ENTRY_HEADER_BYTES},
        segment::{self, DecodedHeader, ScanItem},
    },
};

const SALT: ChecksumSalt = ChecksumSalt { incarnation: INCARNATION, segment_id: 1, position: 512 };
const ALIGNMENT: u32 = 512;

/// Decodes the input as a block, and as the header of an entry.
pub fn block(data: &[u8]) {
    if let Some(header) = entry::EntryHeader::decode(data) {
        let mut reencoded = Vec::new();
        header.encode(&mut reencoded);
        assert_eq!(reencoded, data[..ENTRY_HEADER_BYTES], "an entry header has a canonical encoding");
    }

    check_block(data, &SALT, ALIGNMENT);
    let mut sealed = data.to_vec();
    if fix_checksums::fix_block(&mut sealed, &SALT).is_some() {
        check_block(&sealed, &SALT, ALIGNMENT);
    }
}

fn check_block(bytes: &[u8], salt: &ChecksumSalt, alignment: u32) {
    if let Ok(block) = block::decode_and_verify(bytes, salt) {
        assert_canonical_encoding(&block, bytes, salt, alignment);
    }
}

/// Checks that an accepted block has exactly the bytes that the log would write for its entries.
fn assert_canonical_encoding(block: &Block, bytes: &[u8], salt: &ChecksumSalt, alignment: u32) {
    let end = usize::try_from(block.header.unpadded_bytes()).expect("the block is in memory");
    let mut rest = &bytes[HEADER_BYTES..end];
    let mut last = block.header.prev_entry();
    let mut entries = Vec::new();
    let mut term_starts = Vec::new();
    for _ in 0..block.header.entry_count {
        let head = entry::EntryHeader::decode(rest).expect("the block is valid");
        let (whole, after) = rest.split_at(ENTRY_HEADER_BYTES + head.payload_bytes as usize);
        let data = Bytes::copy_from_slice(&whole[ENTRY_HEADER_BYTES..]);
        let entry = Entry { index: head.index, term: head.term, kind: head.kind, data };
        assert_eq!(Some(entry.index), last.index.checked_add(1), "indexes are contiguous");
        assert!(entry.term >= last.term, "terms never decrease");

        if entry.term > last.term {
            term_starts.push((entry.index, entry.term));
        }
        last = last.successor(&entry);
        entries.push((entry, last.chained_crc));
        rest = after;
    }

    assert_eq!(block.last_entry, last, "the chained checksum matches the entries");
    assert_eq!(block.term_starts, term_starts);
    let reencoded = block::encode(&block.header, salt, &entries, alignment).concat();
    assert_eq!(reencoded[..end], bytes[..end], "a block has a canonical encoding");
    let _valid_predecessor: EntryId = last;
}

/// Decodes the input as the complete file of segment 1.
pub fn segment(data: &[u8]) {
    check_segment(data);
    let mut sealed = data.to_vec();
    fix_checksums::fix_segment(&mut sealed, 1);
    check_segment(&sealed);
}

fn check_segment(bytes: &[u8]) {
    let DecodedHeader::Valid(header) = segment::SegmentHeader::decode(bytes, 1, bytes.len() as u64) else {
        return;
    };

    match segment::SegmentHeader::decode(&header.encode(), 1, bytes.len() as u64) {
        DecodedHeader::Valid(reencoded) => assert_eq!(reencoded, header),
        other => panic!("a decoded header does not round-trip: {other:?}"),
    }

    let scan = segment::scan_blocks(&header, bytes);
    let mut from = header.first_block_position();
    for item in &scan.items {
        match item {
            ScanItem::Block(position, block) => {
                assert!(*position >= from && position.is_multiple_of(header.alignment.into()));
                let salt =
                    ChecksumSalt { incarnation: header.incarnation, segment_id: 1, position: *position };
                let at = usize::try_from(*position).expect("the segment is in memory");
                assert_canonical_encoding(block, &bytes[at..], &salt, header.alignment);
                from = position + block.header.unpadded_bytes();
            }
            ScanItem::Fault(fault) => {
                assert!(
                    fault.corruption.offset >= from && fault.corruption.offset < header.file_bytes,
                    "{fault:?}"
                );
            }
        }
    }
}
