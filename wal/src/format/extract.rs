//! An extract: successive entries of a log as plain bytes, outside of a data directory. A backup is made of extracts.
//!
//! ```text
//!   | entry | entry | … |     each as in a block (`entry.rs`), without padding
//! ```
//!
//! An extract needs no checksum of its own: its entries carry the chained checksum, which ties them to each other and
//! to the entry before. So nobody can read an extract in a wrong place.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::format::entry::{ENTRY_HEADER_BYTES, Header};
use crate::log::extent::Extents;
use crate::{Entry, Index, Position, ReadError};

/// An order to make an extract of a log. Any thread can run it, like a [`Fetch`](crate::Fetch). The log can go on, and
/// can even lose its beginning meanwhile.
#[derive(Debug)]
pub struct Extract {
    /// The entry before the first one, if the log does not hold it any more.
    pub(crate) start: Option<Position>,
    pub(crate) extents: Extents,
    pub(crate) entries: Range<Index>,
    pub(crate) bytes_max: usize,
}

impl Extract {
    /// Reads the entries: as many as fit, and at least one if there is any. Waits for the disk. Returns the entry
    /// before them, the index of the next one, and the extract.
    ///
    /// # Errors
    /// An entry is damaged, or could not be read.
    pub fn run(&self) -> Result<(Position, Index, Bytes), ReadError> {
        let first = self.entries.start;
        let before = match self.start {
            Some(start) => start,
            None => self.extents.read(first - 1)?.1,
        };
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for index in self.entries.clone() {
            let (entry, _) = self.extents.read(index)?;
            bytes += entry.encoded_bytes();
            if bytes > self.bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok((before, first + entries.len() as u64, write_extract(before, &entries)))
    }
}

/// The bytes are not the entries that follow.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected entry {index}, found {found}")]
pub struct ExtractError {
    /// Where that entry should begin, in bytes from the start of the extract.
    pub at: usize,
    /// The index of the entry that was expected.
    pub index: u64,
    /// What is there.
    pub found: String,
}

/// Writes these entries, which follow the entry `before`.
fn write_extract(before: Position, entries: &[Entry]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(entries.iter().map(Entry::encoded_bytes).sum());
    let mut last = before;
    for entry in entries {
        last = last.then(entry);
        Header::of(entry, last.chain).encode(&mut bytes);
        bytes.extend_from_slice(&entry.data);
    }
    bytes.freeze()
}

/// Reads the entries that follow the entry `before`. Their data are slices of `extract`.
///
/// # Errors
/// If the bytes are anything else.
pub fn read_extract(before: Position, extract: &Bytes) -> Result<Vec<Entry>, ExtractError> {
    let (mut entries, mut last, mut at) = (Vec::new(), before, 0);
    while at < extract.len() {
        let wrong = |found| ExtractError { at, index: last.index + 1, found };
        let header = Header::decode(&extract[at..]).ok_or_else(|| wrong("no entry".into()))?;
        let (begin, length) = (at + ENTRY_HEADER_BYTES, header.length as usize);
        if length > extract.len() - begin {
            return Err(wrong(format!("{length} bytes of data where {} are left", extract.len() - begin)));
        }
        let Header { index, term, kind, chain, .. } = header;
        if index != last.index + 1 || term < last.term {
            return Err(wrong(format!("entry {index} of term {term}")));
        }
        let entry = Entry { index, term, kind, data: extract.slice(begin..begin + length) };
        let next = last.then(&entry);
        if next.chain != chain {
            return Err(wrong(format!("checksum {chain:#010x} instead of {:#010x}", next.chain)));
        }
        (last, at) = (next, begin + length);
        entries.push(entry);
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Kind;

    const BEFORE: Position = Position { index: 7, term: 2, chain: 99 };

    fn entry(index: u64, data: &'static [u8]) -> Entry {
        Entry { index, term: 3, kind: Kind::Normal, data: Bytes::from_static(data) }
    }

    #[test]
    fn entries_come_back_in_their_place_and_in_no_other() {
        let entries = vec![entry(8, b"eight"), entry(9, b""), entry(10, b"ten")];
        let extract = write_extract(BEFORE, &entries);
        assert_eq!(read_extract(BEFORE, &extract), Ok(entries));
        assert_eq!(read_extract(BEFORE, &Bytes::new()), Ok(Vec::new()));
        for other in [
            Position { index: 8, ..BEFORE },
            Position { chain: 98, ..BEFORE },
            Position { term: 4, ..BEFORE },
        ] {
            assert_eq!(read_extract(other, &extract).unwrap_err().at, 0, "{other:?}");
        }
    }

    #[test]
    fn a_changed_or_lost_byte_is_found() {
        let extract = write_extract(BEFORE, &[entry(8, b"eight"), entry(9, b"nine")]);
        for at in 0..extract.len() {
            let mut changed = extract.to_vec();
            changed[at] ^= 1;
            assert!(read_extract(BEFORE, &changed.into()).is_err(), "byte {at}");
        }
        let second = ENTRY_HEADER_BYTES + 5;
        for end in second + 1..extract.len() {
            let error = read_extract(BEFORE, &extract.slice(..end)).unwrap_err();
            assert_eq!((error.at, error.index), (second, 9), "cut at {end}");
        }
    }
}
