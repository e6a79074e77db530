//! How many bytes the keys take that clients with a `limit keys:…` may write.
//!
//! ```text
//!   client a    [invoices/ ........................ )
//!   client b               [invoices/eu/ .. )
//!   parts       [ 5 MB     | 2 MB           | 1 MB   ) none        a has 8 MB, and b has 2 MB
//! ```
//!
//! Each write changes the size of one part, however many clients may write there. The sizes follow from the keys and
//! the rules. They are counted again when a checkpoint is read, and for the parts that a change of rules makes.

use std::ops::Bound;

use bytes::Bytes;
use imbl::OrdMap;

use super::packed::Packed;
use super::version::Version;
use crate::keys::key_ranges::KeyRanges;

/// See the file's header. Each part goes from its first key to that of the next one. `None`: no such client may write
/// there. Bytes of the keys and of their values. A clone is O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Sizes(OrdMap<Bytes, Option<u64>>);

/// What these keys take, from `from` up to, but not including, `until`. Bytes.
fn size(keys: &Packed, from: &[u8], until: Option<&[u8]>) -> u64 {
    let sizes =
        keys.range(from, until).map(|entry| size_of(entry.key_bytes(), &Version::decode(entry.content)));
    sizes.sum()
}

/// What a key and its value take. Bytes.
fn size_of(key_bytes: usize, version: &Version<'_>) -> u64 {
    (key_bytes + version.value.bytes()) as u64
}

impl Sizes {
    /// The sizes for clients that may write these keys. Counts only the parts that were not there before.
    pub(super) fn of<'a>(
        clients: impl Iterator<Item = &'a KeyRanges> + Clone,
        live: &Packed,
        before: &Self,
    ) -> Self {
        let mut counted = KeyRanges::default();
        let mut sizes = Self::default();
        for (from, until) in clients.flat_map(KeyRanges::iter) {
            counted.add(from, until);
            sizes.0.extend([from].into_iter().chain(until).map(|bound| (bound.clone(), None)));
        }
        let bounds: Vec<_> = sizes.0.keys().cloned().collect();
        for (at, from) in bounds.iter().enumerate().filter(|(_, from)| counted.contains(from)) {
            let until = bounds.get(at + 1);
            let known = before.0.get(from).copied().flatten().filter(|_| before.end(from) == until);
            sizes.0.insert(
                from.clone(),
                known.or_else(|| Some(size(live, from, until.map(|until| &until[..])))),
            );
        }
        sizes
    }

    /// Where the part ends that begins with this key.
    fn end(&self, from: &Bytes) -> Option<&Bytes> {
        self.0.range::<_, Bytes>((Bound::Excluded(from), Bound::Unbounded)).next().map(|(until, _)| until)
    }

    fn part(&mut self, key: &[u8]) -> Option<&mut u64> {
        // Each write asks this, and most clusters have no such limit.
        if self.0.is_empty() {
            return None;
        }
        self.0.get_prev_mut(key).and_then(|(_, size)| size.as_mut())
    }

    pub(super) fn add(&mut self, key: &[u8], version: &Version<'_>) {
        if let Some(size) = self.part(key) {
            *size += size_of(key.len(), version);
        }
    }

    pub(super) fn subtract(&mut self, key: &[u8], version: &Version<'_>) {
        if let Some(size) = self.part(key) {
            *size -= size_of(key.len(), version);
        }
    }

    /// Subtracts all these keys.
    pub(super) fn subtract_all(&mut self, keys: &Packed) {
        let parts: Vec<_> =
            self.0.iter().filter(|(_, size)| size.is_some()).map(|(from, _)| from.clone()).collect();
        for from in parts {
            let gone = size(keys, &from, self.end(&from).map(|until| &until[..]));
            *self.part(&from).expect("it has a size") -= gone;
        }
    }

    /// What the keys in these ranges take, which must be those of a client. Bytes.
    pub(super) fn within(&self, ranges: &KeyRanges) -> u64 {
        let parts = ranges.iter().flat_map(|(from, until)| {
            let until = until.map_or(Bound::Unbounded, Bound::Excluded);
            self.0.range::<_, Bytes>((Bound::Included(from), until))
        });
        parts.filter_map(|(_, size)| *size).sum()
    }
}
