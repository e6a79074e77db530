//! A prefix-compressed block of about sixty keys and their contents, in one allocation.
//!
//! ```text
//!  0        2        4
//!  | keys   | prefix | prefix … | end … end | entry … entry |
//!  | u16    | u16    |          | u16 each  |
//!
//!  entry    | suffix length, 1 or 2 bytes | suffix | content |
//! ```
//!
//! The keys are sorted and share the prefix, so each entry stores only its key's suffix. A write creates a new block,
//! usually by copying the old one ([`KeyBlock::with_entry`]).

use std::{cmp::Ordering, ops::Range};

use crate::{cpu_cost, shared_block::SharedBlock};

/// Size of a block header in bytes.
pub(super) const HEADER_BYTES: usize = 4;
/// Maximum size in bytes of an entry, excluding its key and content.
const OVERHEAD_BYTES: usize = 4;

/// A read-only view of an encoded block.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyBlock<'a>(&'a [u8]);

/// A key and its content. The key is split into the block's prefix and a suffix.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyBlockEntry<'a> {
    prefix: &'a [u8],
    suffix: &'a [u8],
    /// The data that the map stores for the key.
    pub(crate) content: &'a [u8],
}

impl<'a> KeyBlockEntry<'a> {
    pub(super) fn new(key: &'a [u8], content: &'a [u8]) -> Self {
        Self { prefix: &[], suffix: key, content }
    }

    /// Returns the full key.
    pub(crate) fn key(&self) -> Vec<u8> {
        [self.prefix, self.suffix].concat()
    }

    fn iter_key_bytes(&self) -> impl DoubleEndedIterator<Item = &'a u8> {
        self.prefix.iter().chain(self.suffix)
    }

    pub(crate) fn key_len(&self) -> usize {
        self.prefix.len() + self.suffix.len()
    }

    /// Returns the size in bytes of the entry in a block whose prefix has this length.
    pub(super) fn encoded_bytes(&self, prefix: usize) -> usize {
        let suffix = self.key_len() - prefix;
        OVERHEAD_BYTES - usize::from(suffix < 0x80) + suffix + self.content.len()
    }

    fn write_key_suffix(&self, at: usize, out: &mut Vec<u8>) {
        let within = at.min(self.prefix.len());
        out.extend_from_slice(&self.prefix[within..]);
        out.extend_from_slice(&self.suffix[at - within..]);
    }
}

impl<'a> KeyBlock<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Returns the number of keys, which is at least 1.
    pub(super) fn len(self) -> usize {
        self.u16_at(0)
    }

    /// Returns the size of the block in bytes.
    pub(super) fn size_bytes(self) -> usize {
        self.0.len()
    }

    fn u16_at(self, at: usize) -> usize {
        usize::from(u16::from_le_bytes([self.0[at], self.0[at + 1]]))
    }

    pub(super) fn prefix(self) -> &'a [u8] {
        &self.0[HEADER_BYTES..HEADER_BYTES + self.u16_at(2)]
    }

    pub(super) fn entry(self, at: usize) -> KeyBlockEntry<'a> {
        let prefix = self.prefix();
        let ends = HEADER_BYTES + prefix.len();
        let entries = ends + 2 * self.len();
        let begin = if at == 0 { 0 } else { self.u16_at(ends + 2 * (at - 1)) };
        let entry = &self.0[entries + begin..entries + self.u16_at(ends + 2 * at)];
        let (length, rest) = match entry[0] {
            short @ 0..0x80 => (usize::from(short), &entry[1..]),
            high => (usize::from(high & 0x7f) << 8 | usize::from(entry[1]), &entry[2..]),
        };
        let (suffix, content) = rest.split_at(length);
        KeyBlockEntry { prefix, suffix, content }
    }

    /// Returns the byte range of an entry's content within the block.
    pub(super) fn content_range(self, at: usize) -> Range<usize> {
        let ends = HEADER_BYTES + self.u16_at(2);
        let end = ends + 2 * self.len() + self.u16_at(ends + 2 * at);
        end - self.entry(at).content.len()..end
    }

    /// Iterates over all entries in key order.
    pub(super) fn entries(self) -> impl DoubleEndedIterator<Item = KeyBlockEntry<'a>> + ExactSizeIterator {
        (0..self.len()).map(move |at| self.entry(at))
    }

    /// Binary-searches for a key. Returns `Ok` with its index, or `Err` with its insertion point.
    pub(super) fn binary_search(self, key: &[u8]) -> Result<usize, usize> {
        let prefix = self.prefix();
        let Some(suffix) = key.strip_prefix(prefix) else {
            return Err(if key < prefix { 0 } else { self.len() });
        };

        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            match self.entry(middle).suffix.cmp(suffix) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Returns the start and end index of the keys from `from` up to, but not including, `until`.
    pub(super) fn index_range(self, from: &[u8], until: Option<&[u8]>) -> (usize, usize) {
        let position = |key| self.binary_search(key).unwrap_or_else(|position| position);
        let end = until.map_or(self.len(), position);
        (position(from).min(end), end)
    }

    /// Returns a copy of this block with this content for the key. `Ok(at)` replaces the entry at `at`, and `Err(at)`
    /// inserts one there.
    ///
    /// This is a cheaper equivalent of [`encode_block`]. Returns `None` if the new block would need a different prefix.
    pub(super) fn with_entry(
        self,
        position: Result<usize, usize>,
        key: &[u8],
        content: &[u8],
    ) -> Option<SharedBlock<[u8]>> {
        let suffix = key.strip_prefix(self.prefix()).filter(|_| self.len() > 1)?;
        let mut entry = Vec::with_capacity(OVERHEAD_BYTES + suffix.len() + content.len());
        put_entry(&mut entry, suffix.len(), |out| out.extend_from_slice(suffix), content);
        Some(self.splice(position.map_or_else(|at| at..at, |at| at..at + 1), Some(&entry)))
    }

    /// Returns a copy of this block without the entry at `at`. The block must have at least two entries.
    pub(super) fn without_entry(self, at: usize) -> SharedBlock<[u8]> {
        self.splice(at..at + 1, None)
    }

    /// Returns a copy of this block in which the entries in `replaced` are replaced by one encoded entry, or removed.
    fn splice(self, replaced: Range<usize>, entry: Option<&[u8]>) -> SharedBlock<[u8]> {
        cpu_cost::charge_bytes(self.size_bytes() / 4);
        let ends = HEADER_BYTES + self.u16_at(2);
        let entries = &self.0[ends + 2 * self.len()..];
        let end = |count: usize| count.checked_sub(1).map_or(0, |last| self.u16_at(ends + 2 * last));
        let begin = end(replaced.start);
        let rest = end(replaced.end);
        let new = entry.unwrap_or_default();
        let count = self.len() + usize::from(entry.is_some()) - replaced.len();
        let mut out = Vec::with_capacity(self.size_bytes() + 2 + new.len());
        out.extend_from_slice(&length_to_u16(count).to_le_bytes());
        out.extend_from_slice(&self.0[2..ends + 2 * replaced.start]);
        if entry.is_some() {
            out.extend_from_slice(&length_to_u16(begin + new.len()).to_le_bytes());
        }
        for later in replaced.end..self.len() {
            out.extend_from_slice(&length_to_u16(end(later + 1) - rest + begin + new.len()).to_le_bytes());
        }

        for part in [&entries[..begin], new, &entries[rest..]] {
            out.extend_from_slice(part);
        }
        out.into()
    }
}

/// Encodes an entry. `length` is the length of its key suffix.
fn put_entry(out: &mut Vec<u8>, length: usize, put_suffix: impl FnOnce(&mut Vec<u8>), content: &[u8]) {
    match u8::try_from(length) {
        Ok(short @ 0..0x80) => out.push(short),
        _ => out.extend_from_slice(&(length_to_u16(length) | 0x8000).to_be_bytes()),
    }
    put_suffix(out);
    out.extend_from_slice(content);
}

/// Returns the length in bytes of the prefix that a block of these entries would have.
pub(super) fn common_prefix_len(entries: &[KeyBlockEntry<'_>]) -> usize {
    match entries {
        // A single key gets no prefix, because later keys may not share it.
        [] | [_] => 0,
        [first, .., last] => {
            first.iter_key_bytes().zip(last.iter_key_bytes()).take_while(|(a, b)| a == b).count()
        }
    }
}

/// Encodes a block from these entries, which must be sorted by key and not empty.
pub(super) fn encode_block(entries: &[KeyBlockEntry<'_>]) -> SharedBlock<[u8]> {
    let first = &entries[0];
    let common = common_prefix_len(entries);
    let bytes = HEADER_BYTES + common + encoded_entries_bytes(entries, common);
    cpu_cost::charge_units((entries.len() / 8 + bytes / cpu_cost::BYTES_PER_UNIT) as u64);

    let mut out = Vec::with_capacity(bytes);
    out.extend_from_slice(&length_to_u16(entries.len()).to_le_bytes());
    out.extend_from_slice(&length_to_u16(common).to_le_bytes());
    out.extend(first.iter_key_bytes().take(common));
    let ends = out.len();
    let begin = ends + 2 * entries.len();
    out.resize(begin, 0);

    for (at, entry) in entries.iter().enumerate() {
        let length = entry.key_len() - common;
        put_entry(&mut out, length, |out| entry.write_key_suffix(common, out), entry.content);
        let end = length_to_u16(out.len() - begin).to_le_bytes();
        out[ends + 2 * at..][..2].copy_from_slice(&end);
    }
    out.into()
}

/// Returns the exact size in bytes of these entries in a block with a prefix of `common` bytes.
pub(super) fn encoded_entries_bytes(entries: &[KeyBlockEntry<'_>], common: usize) -> usize {
    entries.iter().map(|entry| entry.encoded_bytes(common)).sum()
}

fn length_to_u16(length: usize) -> u16 {
    u16::try_from(length).expect("the map checks the size of a block's entries before it encodes them")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_found_in_a_prefix_compressed_block() {
        let long = vec![b'x'; 300];
        let keys: Vec<&[u8]> = vec![b"pods/a", b"pods/ab", b"pods/b", b"pods/c"];
        let mut entries: Vec<_> = keys.iter().map(|key| KeyBlockEntry::new(key, b"content")).collect();
        let bytes = encode_block(&entries);
        let block = KeyBlock::new(&bytes);
        assert_eq!(block.prefix(), b"pods/");
        for (at, key) in keys.iter().enumerate() {
            assert_eq!(block.binary_search(key), Ok(at));
            assert_eq!((block.entry(at).key(), block.entry(at).content), (key.to_vec(), &b"content"[..]));
        }

        let positions = [(&b"pods"[..], 0), (b"pods/aa", 1), (b"pods/d", 4), (b"q", 4), (b"a", 0)];
        for (key, position) in positions {
            assert_eq!(block.binary_search(key), Err(position), "{key:?}");
        }
        assert_eq!(block.with_entry(Err(4), &long, b""), None, "the key has a different prefix");

        entries.push(KeyBlockEntry::new(&long, b""));
        let bytes = encode_block(&entries);
        assert_eq!(KeyBlock::new(&bytes).binary_search(&long), Ok(4));
        assert_eq!(KeyBlock::new(&bytes).entry(4).key(), long);
    }

    #[test]
    fn incremental_insert_and_remove_match_a_full_encode() {
        let long = [&b"pods/"[..], &[b'x'; 300]].concat();
        let keys: [&[u8]; 5] = [b"pods/a", b"pods/ab", b"pods/b", b"pods/c", &long];
        let entries: Vec<_> = keys.iter().map(|key| KeyBlockEntry::new(key, b"content")).collect();
        let all = encode_block(&entries);
        for (at, key) in keys.iter().enumerate() {
            let mut others = entries.clone();
            others.remove(at);
            let without = encode_block(&others);
            assert_eq!(KeyBlock::new(&without).with_entry(Err(at), key, b"content").unwrap(), all);
            assert_eq!(KeyBlock::new(&all).without_entry(at), without);
            let mut changed = entries.clone();
            changed[at].content = b"other";
            assert_eq!(
                KeyBlock::new(&all).with_entry(Ok(at), key, b"other").unwrap(),
                encode_block(&changed)
            );
        }
    }
}
