//! The entry format. An entry has the same bytes on every broker.
//!
//! ```text
//!   0        4      5       6        8           16         24        28
//!   | length | kind | flags | zero   | index     | term     | chain   | data …
//!   | u32    | u8   | u8    | u16    | u64       | u64      | u32     | `length` bytes
//! ```
//!
//! All integers are little endian. `flags` and `zero` are 0 in this format. An entry with other values is corrupt or
//! has a newer format, and the broker does not serve it.
//!
//! `chain` is a chained checksum that covers the entry and all entries before it:
//! `chain(i) = CRC32(chain(i-1), index, term, kind, data)`, and `chain(0) = CRC32(cluster id)`. If two brokers have the
//! same chained checksum at an index, their logs are identical up to that index. It also detects an intact entry in the
//! wrong location, for example after a stale or misdirected write, which a per-entry checksum would miss.

use bytes::{BufMut, Bytes};

/// A Raft log index. The first entry has index 1; index 0 is the position before it.
pub type Index = u64;

/// A Raft term. Terms never decrease along the log; 0 is the term before the first election.
pub type Term = u64;

/// Size of an entry header in bytes.
pub const ENTRY_HEADER_BYTES: usize = 28;

/// The type of an entry's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EntryKind {
    /// A command for the state machine.
    Normal = 1,
    /// A Raft membership change.
    ConfChange = 2,
}

impl EntryKind {
    fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Normal),
            2 => Some(Self::ConfChange),
            _ => None,
        }
    }
}

/// A Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Index of the entry in the log.
    pub index: Index,
    /// Term of the leader that proposed the entry.
    pub term: Term,
    /// Type of the payload.
    pub kind: EntryKind,
    /// The payload, which is opaque to the log. May be empty.
    pub data: Bytes,
}

impl Entry {
    /// Returns the encoded size of the entry in bytes, including its header.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        ENTRY_HEADER_BYTES + self.data.len()
    }
}

/// Identifies an entry by its index, term and chained checksum, without its data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryId {
    /// Index of the entry.
    pub index: Index,
    /// Term of the entry.
    pub term: Term,
    /// The chained checksum up to and including this entry.
    pub chained_crc: u32,
}

impl EntryId {
    /// Returns whether both ids name the same entry, even if the term of one comes from a corrupt block header. The
    /// chained checksum covers the true term.
    #[must_use]
    pub fn is_same_entry(self, other: Self) -> bool {
        self.index == other.index && self.chained_crc == other.chained_crc
    }

    /// Returns the id of index 0, the position before the first entry of a cluster's log.
    #[must_use]
    pub fn before_first_entry(cluster: &[u8; 16]) -> Self {
        Self { index: 0, term: 0, chained_crc: initial_chained_crc(cluster) }
    }

    /// Returns the id of `entry`, which must directly follow the entry that `self` identifies.
    #[must_use]
    pub fn successor(self, entry: &Entry) -> Self {
        Self { index: entry.index, term: entry.term, chained_crc: entry_chained_crc(self.chained_crc, entry) }
    }
}

/// Computes the chained checksum of `entry` from the chained checksum of the previous entry.
#[must_use]
pub fn entry_chained_crc(previous: u32, entry: &Entry) -> u32 {
    chained_crc_from_fields(previous, entry.index, entry.term, entry.kind, &entry.data)
}

/// Returns the chained checksum at index 0. It depends on the cluster id, so the logs of different clusters never
/// match.
#[must_use]
pub fn initial_chained_crc(cluster: &[u8; 16]) -> u32 {
    crc32fast::hash(cluster)
}

/// Computes the chained checksum of the entry with this header and data. Ignores the checksum stored in the header.
pub(crate) fn chained_crc_from_header(previous: u32, header: &EntryHeader, data: &[u8]) -> u32 {
    chained_crc_from_fields(previous, header.index, header.term, header.kind, data)
}

fn chained_crc_from_fields(previous: u32, index: Index, term: Term, kind: EntryKind, data: &[u8]) -> u32 {
    let mut fixed = [0; 21];
    fixed[..4].copy_from_slice(&previous.to_le_bytes());
    fixed[4..12].copy_from_slice(&index.to_le_bytes());
    fixed[12..20].copy_from_slice(&term.to_le_bytes());
    fixed[20] = kind as u8;
    let mut crc = crc32fast::Hasher::new();
    crc.update(&fixed);
    crc.update(data);
    crc.finalize()
}

/// The fixed-size header of an entry, as stored in a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryHeader {
    /// Size of the payload in bytes.
    pub(crate) payload_bytes: u32,
    pub(crate) kind: EntryKind,
    pub(crate) index: Index,
    pub(crate) term: Term,
    pub(crate) chained_crc: u32,
}

impl EntryHeader {
    /// Builds the header of `entry`, whose chained checksum is `chained_crc`.
    pub(crate) fn for_entry(entry: &Entry, chained_crc: u32) -> Self {
        let payload_bytes = u32::try_from(entry.data.len())
            .expect("append limits an entry to a block, and a block's length fits in u32");
        Self { payload_bytes, kind: entry.kind, index: entry.index, term: entry.term, chained_crc }
    }

    pub(crate) fn encode(&self, into: &mut impl BufMut) {
        into.put_u32_le(self.payload_bytes);
        into.put_u8(self.kind as u8);
        into.put_u8(0);
        into.put_u16_le(0);
        into.put_u64_le(self.index);
        into.put_u64_le(self.term);
        into.put_u32_le(self.chained_crc);
    }

    /// Decodes a header. Returns `None` if the bytes are not an entry header of this format. The caller must still
    /// check the length against the remaining bytes.
    pub(crate) fn decode(from: &[u8]) -> Option<Self> {
        let from: &[u8; ENTRY_HEADER_BYTES] = from.first_chunk()?;
        if from[5..8] != [0; 3] {
            return None;
        }

        Some(Self {
            payload_bytes: u32_at(from, 0),
            kind: EntryKind::from_byte(from[4])?,
            index: u64_at(from, 8),
            term: u64_at(from, 16),
            chained_crc: u32_at(from, 24),
        })
    }

    /// Returns the encoded size of the entry in bytes, including its payload.
    pub(crate) fn encoded_bytes(&self) -> u64 {
        ENTRY_HEADER_BYTES as u64 + u64::from(self.payload_bytes)
    }
}

/// Byte offset of the format version in the header of a segment or sections file, after the magic number.
pub(crate) const FORMAT_OFFSET: usize = 4;

/// Reads the little-endian u32 at offset `at`. Panics if `from` is too short; callers check the length first.
pub(crate) fn u32_at(from: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(from[at..at + 4].try_into().expect("a slice of four"))
}

/// Reads the little-endian u64 at offset `at`. Panics if `from` is too short; callers check the length first.
pub(crate) fn u64_at(from: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(from[at..at + 8].try_into().expect("a slice of eight"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: Index, data: &'static [u8]) -> Entry {
        Entry { index, term: 3, kind: EntryKind::Normal, data: Bytes::from_static(data) }
    }

    #[test]
    fn header_encoding_round_trips() {
        let header = EntryHeader::for_entry(&entry(7, b"seven"), 0xAABB_CCDD);
        let mut bytes = Vec::new();
        header.encode(&mut bytes);
        assert_eq!(bytes.len(), ENTRY_HEADER_BYTES);
        assert_eq!(EntryHeader::decode(&bytes), Some(header));
    }

    #[test]
    fn header_with_unknown_kind_or_flags_is_rejected() {
        let mut bytes = Vec::new();
        EntryHeader::for_entry(&entry(7, b""), 1).encode(&mut bytes);
        for (at, value) in [(4, 0), (4, 3), (5, 1), (6, 1), (7, 1)] {
            let mut changed = bytes.clone();
            changed[at] = value;
            assert_eq!(EntryHeader::decode(&changed), None, "byte {at} = {value}");
        }
        assert_eq!(EntryHeader::decode(&bytes[..27]), None);
    }

    #[test]
    fn chained_checksum_covers_every_field_and_previous_entries() {
        let one = entry(1, b"a");
        let base = entry_chained_crc(5, &one);
        assert_ne!(base, entry_chained_crc(6, &one));
        assert_ne!(base, entry_chained_crc(5, &Entry { index: 2, ..one.clone() }));
        assert_ne!(base, entry_chained_crc(5, &Entry { term: 4, ..one.clone() }));
        assert_ne!(base, entry_chained_crc(5, &Entry { kind: EntryKind::ConfChange, ..one.clone() }));
        assert_ne!(base, entry_chained_crc(5, &entry(1, b"b")));
    }
}
