//! An index from a changed key to the watches that may contain it.
//!
//! Each watch is stored under the longest prefix that all its keys share. A lookup visits only the stored prefixes of
//! the key, so its cost does not depend on the number of unrelated watches.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
};

use bytes::Bytes;
use sequor_client::{KeyRange, protocol::entries_prefixing};

/// Returns the length of the common prefix of two keys.
pub(super) fn common_prefix_len(one: &[u8], other: &[u8]) -> usize {
    iter::zip(one, other).take_while(|(one, other)| one == other).count()
}

/// Returns a prefix that all of `keys` start with.
pub(super) fn enclosing_prefix(keys: &KeyRange) -> Bytes {
    match keys {
        KeyRange::One(key) => key.clone(),
        KeyRange::Between { from, .. } if *keys == KeyRange::prefix(from.clone()) => from.clone(),
        KeyRange::Between { from, until } => {
            from.slice(..until.as_ref().map_or(0, |until| common_prefix_len(from, until)))
        }
    }
}

/// Sets of IDs, by prefix. No set is empty.
#[derive(Debug, Default)]
pub(super) struct PrefixIndex(BTreeMap<Bytes, BTreeSet<u64>>);

impl PrefixIndex {
    pub(super) fn insert(&mut self, keys: &KeyRange, id: u64) {
        self.0.entry(enclosing_prefix(keys)).or_default().insert(id);
    }

    pub(super) fn remove(&mut self, keys: &KeyRange, id: u64) {
        let prefix = enclosing_prefix(keys);
        if self.0.get_mut(&prefix).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.0.remove(&prefix);
        }
    }

    pub(super) fn prefix_count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn has_prefix(&self, prefix: &[u8]) -> bool {
        self.0.contains_key(prefix)
    }

    pub(super) fn into_ids(self) -> impl Iterator<Item = u64> {
        self.0.into_values().flatten()
    }

    /// Returns the IDs that are stored under `key` or any of its prefixes.
    pub(super) fn ids_under_prefixes_of(&self, key: &[u8]) -> impl Iterator<Item = u64> {
        entries_prefixing(&self.0, key).flat_map(|(_, ids)| ids).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_finds_every_range_that_contains_it_and_no_unrelated_prefix() {
        let keys = ["a", "a/", "a/1", "a/10", "a/2", "a0", "b", "ba"];
        let mut ranges = vec![KeyRange::all()];
        for key in keys {
            ranges.extend([KeyRange::one(key), KeyRange::prefix(key), KeyRange::starting_at(key)]);
            ranges.extend(keys.map(|until| KeyRange::between(key, until)));
        }

        let mut index = PrefixIndex::default();
        iter::zip(&ranges, 0..).for_each(|(range, id)| index.insert(range, id));
        for key in keys.into_iter().chain(["0", "a/11", "a/3", "c"]).map(str::as_bytes) {
            let found: Vec<_> = index.ids_under_prefixes_of(key).collect();
            for (range, id) in iter::zip(&ranges, 0..) {
                let times = found.iter().filter(|found| **found == id).count();
                assert_eq!(times, usize::from(key.starts_with(&enclosing_prefix(range))), "{range:?}");
                assert!(times == 1 || !range.contains(key), "{range:?}");
            }
        }

        iter::zip(&ranges, 0..).for_each(|(range, id)| index.remove(range, id));
        assert_eq!(index.prefix_count(), 0);
    }
}
