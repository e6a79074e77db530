//! Tracks the bytes stored in the key ranges that clients with a `limit keys:…` quota may write.
//!
//! ```text
//!   client a    [invoices/ ........................ )
//!   client b               [invoices/eu/ .. )
//!   parts       [ 5 MB     | 2 MB           | 1 MB   ) none        a has 8 MB, and b has 2 MB
//! ```
//!
//! The key space is split into disjoint intervals (*parts*) at the bounds of the writable ranges, so a write updates
//! one counter, however many clients may write the key. The sizes are derived from the keys and the ACLs. They are
//! recomputed when a checkpoint is loaded, and for the parts that an ACL change creates.
//!
//! Like ACLs, the parts contain reserved keys in [`any_kind`] form.

use std::ops::Bound;

use bytes::Bytes;
use imbl::OrdMap;
use sequor_protocol::{KeyRanges, any_kind};

use super::version_encoding::KeyVersion;
use crate::packed_map::PackedMap;

/// The total size of the keys and values in each interval of the key space, for key size quotas. An interval extends
/// from its first key to the first key of the next one. `None` marks an interval that no client with a quota may write.
/// A clone is O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct QuotaUsage(OrdMap<Bytes, Option<u64>>);

/// Returns the total size in bytes of the keys in `from..until` and their values.
fn stored_bytes_in_range(keys: &PackedMap, from: &[u8], until: Option<&[u8]>) -> u64 {
    let sizes = keys
        .range(from, until)
        .map(|entry| key_value_bytes(entry.key_len(), &KeyVersion::decode(entry.content)));
    sizes.sum()
}

/// Returns the total size in bytes of the keys that count towards the part `from..until`.
fn quota_bytes_in_interval(keys: &PackedMap, from: &[u8], until: Option<&[u8]>) -> u64 {
    let mut size = 0;
    for_each_stored_range(keys, from, until, |from, until| size += stored_bytes_in_range(keys, from, until));
    size
}

/// Calls `visit` with the ranges of stored keys that an interval in [`any_kind`] form stands for.
pub(super) fn for_each_stored_range(
    keys: &PackedMap,
    from: &[u8],
    until: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], Option<&[u8]>),
) {
    let Some((namespace, all_names)) = any_kind::namespace_prefix(from).zip(any_kind::kind_prefix(from))
    else {
        return visit(from, until);
    };
    let namespace_end = any_kind::prefix_end(namespace);
    let first_name = &from[all_names.len()..];
    let end_name = until.and_then(|until| until.strip_prefix(all_names));

    // Visit each kind that has a key.
    let mut cursor = namespace.to_vec();
    while let Some(key) = keys.range(&cursor, Some(&namespace_end)).next().map(|entry| entry.key()) {
        let Some(kind) = any_kind::kind_prefix(&key) else {
            cursor = [&key[..], b"\0"].concat();
            continue;
        };
        cursor = any_kind::prefix_end(kind);
        let end = end_name.map_or_else(|| cursor.clone(), |name| [kind, name].concat());
        visit(&[kind, first_name].concat(), Some(&end));
    }
}

/// Returns the size of a key and its value in bytes.
fn key_value_bytes(key_bytes: usize, version: &KeyVersion<'_>) -> u64 {
    (key_bytes + version.value.value_bytes()) as u64
}

impl QuotaUsage {
    /// Computes the usage for clients that may write the given key ranges. Reuses the sizes of the parts that `before`
    /// already has.
    pub(super) fn compute<'a>(
        clients: impl Iterator<Item = &'a KeyRanges> + Clone,
        live: &PackedMap,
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
            let cached = before.0.get(from).copied().flatten().filter(|_| before.interval_end(from) == until);
            sizes.0.insert(
                from.clone(),
                cached.or_else(|| Some(quota_bytes_in_interval(live, from, until.map(|until| &until[..])))),
            );
        }
        sizes
    }

    /// Returns the exclusive end of the key interval that starts at `from`.
    fn interval_end(&self, from: &Bytes) -> Option<&Bytes> {
        self.0.range::<_, Bytes>((Bound::Excluded(from), Bound::Unbounded)).next().map(|(until, _)| until)
    }

    fn interval_bytes_mut(&mut self, key: &[u8]) -> Option<&mut u64> {
        // Fast path: every write calls this, and most clusters have no quota on keys.
        if self.0.is_empty() {
            return None;
        }
        self.0.get_prev_mut(&*any_kind::key_without_kind(key)).and_then(|(_, size)| size.as_mut())
    }

    pub(super) fn add(&mut self, key: &[u8], version: &KeyVersion<'_>) {
        if let Some(size) = self.interval_bytes_mut(key) {
            *size += key_value_bytes(key.len(), version);
        }
    }

    pub(super) fn subtract(&mut self, key: &[u8], version: &KeyVersion<'_>) {
        if let Some(size) = self.interval_bytes_mut(key) {
            *size -= key_value_bytes(key.len(), version);
        }
    }

    /// Subtracts the sizes of all `keys`.
    pub(super) fn subtract_all(&mut self, keys: &PackedMap) {
        let parts: Vec<_> =
            self.0.iter().filter(|(_, size)| size.is_some()).map(|(from, _)| from.clone()).collect();
        for from in parts {
            let removed =
                quota_bytes_in_interval(keys, &from, self.interval_end(&from).map(|until| &until[..]));
            *self.interval_bytes_mut(&from).expect("the part has a size") -= removed;
        }
    }

    /// Returns the bytes stored in `ranges`, which must be the ranges of a client with a quota.
    pub(super) fn bytes_in(&self, ranges: &KeyRanges) -> u64 {
        let parts = ranges.iter().flat_map(|(from, until)| {
            let until = until.map_or(Bound::Unbounded, Bound::Excluded);
            self.0.range::<_, Bytes>((Bound::Included(from), until))
        });
        parts.filter_map(|(_, size)| *size).sum()
    }
}
