//! Sets of numbered keys of one length.

use bytes::Bytes;
use sequor_protocol::Keys;
use sequor_protocol::limits::KV_KEY_BYTES_MAX;

use super::source::Source;

/// The first bytes of the sets. Sets with the same first byte overlap. No other workload uses these bytes.
const FIRST_BYTES: &[u8] = b"ABCD";
/// The first byte of a key, and its number.
const KEY_BYTES_MIN: usize = 3;

/// How the keys of a set differ.
#[derive(Clone, Copy, Debug)]
enum Layout {
    /// In their last bytes, so that they have a long common prefix.
    CommonPrefix,
    /// In their first bytes.
    CommonSuffix,
    /// In the length of their common prefix: `Aa…`, `Apa…`, `Appa…`.
    Nested,
}

/// Up to 65,536 keys of the same length.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeySet {
    first_byte: u8,
    layout: Layout,
    /// Length of each key, in bytes. It can exceed the limit by one.
    pub(super) key_bytes: usize,
}

impl KeySet {
    pub(super) fn draw(source: &mut Source<'_>) -> Self {
        let layouts = [Layout::CommonPrefix, Layout::CommonPrefix, Layout::CommonSuffix, Layout::Nested];
        Self {
            first_byte: FIRST_BYTES[source.below(FIRST_BYTES.len())],
            layout: layouts[source.below(layouts.len())],
            key_bytes: source.size(KV_KEY_BYTES_MAX).max(KEY_BYTES_MIN),
        }
    }

    /// The key with this number.
    pub(super) fn key(self, number: usize) -> Bytes {
        let mut key = vec![b'p'; self.key_bytes];
        key[0] = self.first_byte;
        let last = self.key_bytes - 2;
        let at = if matches!(self.layout, Layout::CommonSuffix) { 1 } else { last };
        key[at..at + 2].copy_from_slice(&(number as u16).to_be_bytes());
        if matches!(self.layout, Layout::Nested) && number + 1 < last {
            key[number + 1] = b'a';
        }
        key.into()
    }

    /// All keys of this set, and of the other sets with its first byte.
    pub(super) fn all(self) -> Keys {
        Keys::prefix(vec![self.first_byte])
    }

    /// Draws how the steps of a transaction select keys. The result maps the number of a step to its keys.
    pub(super) fn selector(self, source: &mut Source<'_>) -> impl Fn(usize) -> Keys + use<> {
        let (kind, width) = (source.below(6), source.size(2048));
        move |number| match kind {
            0 | 1 => Keys::One(self.key(number)),
            2 => self.all(),
            3 => Keys::between(self.key(number * width), self.key((number + 1) * width)),
            // Each interval contains the one before it.
            4 => Keys::between(vec![self.first_byte], self.key(width + number)),
            _ => Keys::prefix(self.key(u16::MAX.into()).slice(..self.key_bytes - number % self.key_bytes)),
        }
    }
}
