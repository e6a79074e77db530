//! A block: about sixty keys and their contents, in one piece of memory.
//!
//! ```text
//!  0        2        4
//!  | keys   | prefix | prefix … | end … end | entry … entry |
//!  | u16    | u16    |          | u16 each  |
//!
//!  entry    | suffix length, 1 or 2 bytes | suffix | content |
//! ```
//!
//! The keys ascend. They share the prefix, so each entry holds only the rest of its key. A write makes a new block,
//! mostly by copying the old one ([`Block::with`]).

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use crate::work;

/// Size of a block's header. Bytes.
pub(super) const HEADER_BYTES: usize = 4;
/// Maximum size of an entry beyond its key and its content. Bytes.
const OVERHEAD_BYTES: usize = 4;

/// A block, for reading.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block<'a>(&'a [u8]);

/// A key and its content. The key has two parts: the prefix of the block, and the rest.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry<'a> {
    prefix: &'a [u8],
    suffix: &'a [u8],
    /// What the map holds for the key.
    pub(crate) content: &'a [u8],
}

impl<'a> Entry<'a> {
    pub(super) fn new(key: &'a [u8], content: &'a [u8]) -> Self {
        Self { prefix: &[], suffix: key, content }
    }

    /// The whole key.
    pub(crate) fn key(&self) -> Vec<u8> {
        [self.prefix, self.suffix].concat()
    }

    fn bytes(&self) -> impl DoubleEndedIterator<Item = &'a u8> {
        self.prefix.iter().chain(self.suffix)
    }

    pub(super) fn key_bytes(&self) -> usize {
        self.prefix.len() + self.suffix.len()
    }

    /// Size of the entry in a block with a prefix of this length. Bytes.
    pub(super) fn bytes_without(&self, prefix: usize) -> usize {
        let suffix = self.key_bytes() - prefix;
        OVERHEAD_BYTES - usize::from(suffix < 0x80) + suffix + self.content.len()
    }

    fn put_key_from(&self, at: usize, out: &mut Vec<u8>) {
        let within = at.min(self.prefix.len());
        out.extend_from_slice(&self.prefix[within..]);
        out.extend_from_slice(&self.suffix[at - within..]);
    }
}

impl<'a> Block<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Number of keys. At least 1.
    pub(super) fn len(self) -> usize {
        self.u16(0)
    }

    /// Size of the block. Bytes.
    pub(super) fn bytes(self) -> usize {
        self.0.len()
    }

    fn u16(self, at: usize) -> usize {
        usize::from(u16::from_le_bytes([self.0[at], self.0[at + 1]]))
    }

    pub(super) fn prefix(self) -> &'a [u8] {
        &self.0[HEADER_BYTES..HEADER_BYTES + self.u16(2)]
    }

    pub(super) fn entry(self, at: usize) -> Entry<'a> {
        let prefix = self.prefix();
        let ends = HEADER_BYTES + prefix.len();
        let entries = ends + 2 * self.len();
        let begin = if at == 0 { 0 } else { self.u16(ends + 2 * (at - 1)) };
        let entry = &self.0[entries + begin..entries + self.u16(ends + 2 * at)];
        let (length, rest) = match entry[0] {
            short @ 0..0x80 => (usize::from(short), &entry[1..]),
            high => (usize::from(high & 0x7f) << 8 | usize::from(entry[1]), &entry[2..]),
        };
        let (suffix, content) = rest.split_at(length);
        Entry { prefix, suffix, content }
    }

    /// Where the content of an entry lies in the block.
    pub(super) fn content(self, at: usize) -> Range<usize> {
        let ends = HEADER_BYTES + self.u16(2);
        let end = ends + 2 * self.len() + self.u16(ends + 2 * at);
        end - self.entry(at).content.len()..end
    }

    /// All entries, in order.
    pub(super) fn entries(self) -> impl DoubleEndedIterator<Item = Entry<'a>> + ExactSizeIterator {
        (0..self.len()).map(move |at| self.entry(at))
    }

    /// Finds a key: `Ok` with its position, or `Err` with the position where it belongs.
    pub(super) fn find(self, key: &[u8]) -> Result<usize, usize> {
        let prefix = self.prefix();
        let Some(suffix) = key.strip_prefix(prefix) else {
            return Err(if key < prefix { 0 } else { self.len() });
        };
        let (mut low, mut high) = (0, self.len());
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

    /// The positions of the first key that is not below `from`, and of the first one after it that is not below
    /// `until`.
    pub(super) fn between(self, from: &[u8], until: Option<&[u8]>) -> (usize, usize) {
        let place = |key| self.find(key).unwrap_or_else(|place| place);
        let end = until.map_or(self.len(), place);
        (place(from).min(end), end)
    }

    /// A copy of this block with this content for the key. `Ok(at)` replaces the entry at `at`, `Err(at)` inserts one
    /// there.
    ///
    /// The result has the same entries as that of [`pack`], with less work. `None` if the new block would need another
    /// prefix.
    pub(super) fn with(self, place: Result<usize, usize>, key: &[u8], content: &[u8]) -> Option<Arc<[u8]>> {
        let suffix = key.strip_prefix(self.prefix()).filter(|_| self.len() > 1)?;
        let mut entry = Vec::with_capacity(OVERHEAD_BYTES + suffix.len() + content.len());
        put_entry(&mut entry, suffix.len(), |out| out.extend_from_slice(suffix), content);
        Some(self.splice(place.map_or_else(|at| at..at, |at| at..at + 1), Some(&entry)))
    }

    /// A copy of this block without the entry at `at`. The block must have another entry.
    pub(super) fn without(self, at: usize) -> Arc<[u8]> {
        self.splice(at..at + 1, None)
    }

    /// A copy of this block in which an encoded entry, or nothing, replaces the entries at these positions.
    fn splice(self, replaced: Range<usize>, entry: Option<&[u8]>) -> Arc<[u8]> {
        work::spend_on(self.bytes() / 4);
        let ends = HEADER_BYTES + self.u16(2);
        let entries = &self.0[ends + 2 * self.len()..];
        let end = |count: usize| count.checked_sub(1).map_or(0, |last| self.u16(ends + 2 * last));
        let (begin, rest, new) = (end(replaced.start), end(replaced.end), entry.unwrap_or_default());
        let count = self.len() + usize::from(entry.is_some()) - replaced.len();
        let mut out = Vec::with_capacity(self.bytes() + 2 + new.len());
        out.extend_from_slice(&u16_of(count).to_le_bytes());
        out.extend_from_slice(&self.0[2..ends + 2 * replaced.start]);
        if entry.is_some() {
            out.extend_from_slice(&u16_of(begin + new.len()).to_le_bytes());
        }
        for later in replaced.end..self.len() {
            out.extend_from_slice(&u16_of(end(later + 1) - rest + begin + new.len()).to_le_bytes());
        }
        for part in [&entries[..begin], new, &entries[rest..]] {
            out.extend_from_slice(part);
        }
        out.into()
    }
}

/// Writes an entry. `length` is that of its suffix.
fn put_entry(out: &mut Vec<u8>, length: usize, put_suffix: impl FnOnce(&mut Vec<u8>), content: &[u8]) {
    match u8::try_from(length) {
        Ok(short @ 0..0x80) => out.push(short),
        _ => out.extend_from_slice(&(u16_of(length) | 0x8000).to_be_bytes()),
    }
    put_suffix(out);
    out.extend_from_slice(content);
}

/// Length of the prefix that a block of these entries has. Bytes.
pub(super) fn common(entries: &[Entry<'_>]) -> usize {
    match entries {
        // A single key gets no prefix, because later keys may not share it.
        [] | [_] => 0,
        [first, .., last] => first.bytes().zip(last.bytes()).take_while(|(a, b)| a == b).count(),
    }
}

/// Makes a block of these entries. They must ascend by key, and there must be at least one.
pub(super) fn pack(entries: &[Entry<'_>]) -> Arc<[u8]> {
    let (first, common) = (&entries[0], common(entries));
    let bytes = HEADER_BYTES + common + entries_bytes(entries, common);
    work::spend((entries.len() / 8 + bytes / work::BYTES_PER_STEP) as u64);
    let mut out = Vec::with_capacity(bytes);
    out.extend_from_slice(&u16_of(entries.len()).to_le_bytes());
    out.extend_from_slice(&u16_of(common).to_le_bytes());
    out.extend(first.bytes().take(common));
    let ends = out.len();
    let begin = ends + 2 * entries.len();
    out.resize(begin, 0);
    for (at, entry) in entries.iter().enumerate() {
        let length = entry.key_bytes() - common;
        put_entry(&mut out, length, |out| entry.put_key_from(common, out), entry.content);
        let end = u16_of(out.len() - begin).to_le_bytes();
        out[ends + 2 * at..][..2].copy_from_slice(&end);
    }
    out.into()
}

/// The exact size of these entries in a block with a prefix of `common` bytes.
pub(super) fn entries_bytes(entries: &[Entry<'_>], common: usize) -> usize {
    entries.iter().map(|entry| entry.bytes_without(common)).sum()
}

fn u16_of(length: usize) -> u16 {
    u16::try_from(length).expect("`Packed` measures the entries of a block before it packs them")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_found_by_what_they_have_not_in_common() {
        let long = vec![b'x'; 300];
        let keys: Vec<&[u8]> = vec![b"pods/a", b"pods/ab", b"pods/b", b"pods/c"];
        let mut entries: Vec<_> = keys.iter().map(|key| Entry::new(key, b"content")).collect();
        let bytes = pack(&entries);
        let block = Block::new(&bytes);
        assert_eq!(block.prefix(), b"pods/");
        for (at, key) in keys.iter().enumerate() {
            assert_eq!(block.find(key), Ok(at));
            assert_eq!((block.entry(at).key(), block.entry(at).content), (key.to_vec(), &b"content"[..]));
        }
        let places = [(&b"pods"[..], 0), (b"pods/aa", 1), (b"pods/d", 4), (b"q", 4), (b"a", 0)];
        for (key, place) in places {
            assert_eq!(block.find(key), Err(place), "{key:?}");
        }
        assert_eq!(block.with(Err(4), &long, b""), None, "it has another prefix");
        entries.push(Entry::new(&long, b""));
        let bytes = pack(&entries);
        assert_eq!(Block::new(&bytes).find(&long), Ok(4));
        assert_eq!(Block::new(&bytes).entry(4).key(), long);
    }

    #[test]
    fn a_block_with_one_entry_more_or_less_is_as_if_packed() {
        let long = [&b"pods/"[..], &[b'x'; 300]].concat();
        let keys: [&[u8]; 5] = [b"pods/a", b"pods/ab", b"pods/b", b"pods/c", &long];
        let entries: Vec<_> = keys.iter().map(|key| Entry::new(key, b"content")).collect();
        let all = pack(&entries);
        for (at, key) in keys.iter().enumerate() {
            let mut others = entries.clone();
            others.remove(at);
            let without = pack(&others);
            assert_eq!(Block::new(&without).with(Err(at), key, b"content").unwrap(), all);
            assert_eq!(Block::new(&all).without(at), without);
            let mut changed = entries.clone();
            changed[at].content = b"other";
            assert_eq!(Block::new(&all).with(Ok(at), key, b"other").unwrap(), pack(&changed));
        }
    }
}
