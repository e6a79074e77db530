//! Fuzzes the codec of peer messages.

use bytes::Bytes;
use sequor_protocol::limits::ENTRY_BYTES_MAX;

use crate::core::PeerMessage;

const HEADER_BYTES: usize = 104;
const ENTRY_COUNT_OFFSET: usize = 12;
const CONTEXT_LENGTH_OFFSET: usize = 100;
const CONTEXT_BYTES_MAX: usize = 64;
const ENTRY_HEADER_BYTES: usize = 24;

/// Decodes the input as a peer message: first as it is, then with its lengths, counts and checksum fixed up.
pub fn peer_message(data: &[u8]) {
    check_round_trip(data);
    let mut fixed = data.to_vec();
    fix_lengths_and_checksum(&mut fixed);
    check_round_trip(&fixed);
}

fn check_round_trip(bytes: &[u8]) {
    match PeerMessage::decode(Bytes::copy_from_slice(bytes)) {
        Ok(message) => {
            let again = message.encode().concat();
            assert_eq!(again, bytes, "a message has exactly one encoding");
            assert_eq!(PeerMessage::decode(again.into()).as_ref(), Ok(&message));
            let _either = message.stream_kind();
            let mut fixed = bytes.to_vec();
            fix_lengths_and_checksum(&mut fixed);
            assert_eq!(fixed, bytes, "`fix_up` has the layout of the codec");
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Fixes up a fuzzed peer message's lengths, entry count and checksum, so that its last entry ends exactly at the end
/// of `bytes`.
pub(super) fn fix_lengths_and_checksum(bytes: &mut [u8]) {
    if bytes.len() < HEADER_BYTES {
        return;
    }

    let context = (u32_at(bytes, CONTEXT_LENGTH_OFFSET) as usize)
        .min(CONTEXT_BYTES_MAX)
        .min(bytes.len() - HEADER_BYTES);
    put_u32_at(bytes, CONTEXT_LENGTH_OFFSET, context as u32);
    let mut at = HEADER_BYTES + context;
    let head = 4..at;

    let mut heads = Vec::new();
    let mut entries = 0;
    while bytes.len() - at >= ENTRY_HEADER_BYTES {
        let remaining = bytes.len() - at - ENTRY_HEADER_BYTES;
        // A remainder that is too short for another entry becomes part of this one.
        let wanted = u32_at(bytes, at) as usize;
        let data =
            if wanted + ENTRY_HEADER_BYTES <= remaining { wanted } else { remaining.min(ENTRY_BYTES_MAX) };
        put_u32_at(bytes, at, data as u32);
        heads.push(at..at + ENTRY_HEADER_BYTES);
        at += ENTRY_HEADER_BYTES + data;
        entries += 1;
    }

    put_u32_at(bytes, ENTRY_COUNT_OFFSET, entries);
    let mut crc = crc32fast::Hasher::new();
    std::iter::once(head).chain(heads).for_each(|range| crc.update(&bytes[range]));
    put_u32_at(bytes, 0, crc.finalize());
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn put_u32_at(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}
