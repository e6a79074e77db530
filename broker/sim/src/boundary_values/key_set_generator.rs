//! Generated sets of equal-length keys, in which each key is identified by a number.

use bytes::Bytes;
use sequor_protocol::{KeyRange, limits::KV_KEY_BYTES_MAX};

use super::random_source::RandomChoices;

/// The bytes that the keys of a set can start with. Sets with the same first byte overlap. No other workload uses these
/// bytes.
const FIRST_BYTES: &[u8] = b"ABCD";
/// Minimum key length: the first byte, and two bytes for the key's number.
const KEY_BYTES_MIN: usize = 3;

/// The position at which the keys of a set differ from each other.
#[derive(Clone, Copy, Debug)]
enum KeySetLayout {
    /// The keys differ in their last bytes, so they have a long common prefix.
    CommonPrefix,
    /// The keys differ in their first bytes, so they have a common suffix.
    CommonSuffix,
    /// The keys have common prefixes of increasing length: `Aa…`, `Apa…`, `Appa…`.
    Nested,
}

/// Up to 65,536 keys of the same length.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeySet {
    first_byte: u8,
    layout: KeySetLayout,
    /// Length of each key, in bytes. It can exceed the limit by one.
    pub(super) key_len: usize,
}

impl KeySet {
    pub(super) fn random(source: &mut RandomChoices<'_>) -> Self {
        let layouts = [
            KeySetLayout::CommonPrefix,
            KeySetLayout::CommonPrefix,
            KeySetLayout::CommonSuffix,
            KeySetLayout::Nested,
        ];
        Self {
            first_byte: FIRST_BYTES[source.number_below(FIRST_BYTES.len())],
            layout: layouts[source.number_below(layouts.len())],
            key_len: source.random_size(KV_KEY_BYTES_MAX).max(KEY_BYTES_MIN),
        }
    }

    /// Returns the key with this number.
    pub(super) fn nth_key(self, number: usize) -> Bytes {
        let mut key = vec![b'p'; self.key_len];
        key[0] = self.first_byte;
        let last = self.key_len - 2;
        let at = if matches!(self.layout, KeySetLayout::CommonSuffix) { 1 } else { last };
        key[at..at + 2].copy_from_slice(&(number as u16).to_be_bytes());
        if matches!(self.layout, KeySetLayout::Nested) && number + 1 < last {
            key[number + 1] = b'a';
        }
        key.into()
    }

    /// Selects all keys of this set, and of the other sets with the same first byte.
    pub(super) fn covering_range(self) -> KeyRange {
        KeyRange::prefix(vec![self.first_byte])
    }

    /// Picks a random way for the ops of a transaction to select keys. The result maps the index of an op to its keys.
    pub(super) fn random_range_selector(
        self,
        source: &mut RandomChoices<'_>,
    ) -> impl Fn(usize) -> KeyRange + use<> {
        let kind = source.number_below(6);
        let width = source.random_size(2048);
        move |number| match kind {
            0 | 1 => KeyRange::One(self.nth_key(number)),
            2 => self.covering_range(),
            3 => KeyRange::between(self.nth_key(number * width), self.nth_key((number + 1) * width)),
            // Each interval contains the one before it.
            4 => KeyRange::between(vec![self.first_byte], self.nth_key(width + number)),
            _ => {
                KeyRange::prefix(self.nth_key(u16::MAX.into()).slice(..self.key_len - number % self.key_len))
            }
        }
    }
}
