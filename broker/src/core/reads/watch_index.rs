//! An index from keys to the idle watchers that are interested in them.
//!
//! Thousands of watchers may be idle, and each commit affects few of them, so the broker looks them up by the changed
//! keys instead of checking each one. Nearly all watch a single key or a prefix:
//!
//! ```text
//!   a change to      "jobs/7/state"
//!   wakes watchers of  "jobs/7/state"   "jobs/7/"   "jobs/"   …  and of some arbitrary ranges
//! ```

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use sequor_protocol::{KeyRange, KeyRanges, RequestId, entries_prefixing};
use sequor_state::cpu_cost;

use crate::core::StreamId;

/// Identifies a reader by its stream and request ID.
pub(super) type ReaderId = (StreamId, RequestId);

/// Finds the idle watchers that a change affects.
///
/// Invariant: each watcher is stored exactly once.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct WatchIndex {
    /// The watchers of a single key or a prefix, by that key or prefix.
    by_prefix: BTreeMap<Bytes, BTreeMap<ReaderId, KeyRange>>,
    /// The watchers of other ranges.
    range_watchers: BTreeMap<ReaderId, KeyRange>,
}

/// Returns the single key or the prefix that `keys` denotes, or `None` for any other range.
fn key_or_prefix(keys: &KeyRange) -> Option<&Bytes> {
    match keys {
        KeyRange::One(key) => Some(key),
        KeyRange::Between { from, .. } => (*keys == KeyRange::prefix(from.clone())).then_some(from),
    }
}

impl WatchIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.by_prefix.is_empty() && self.range_watchers.is_empty()
    }

    pub(super) fn add(&mut self, reader_id: ReaderId, keys: KeyRange) {
        let bucket = match key_or_prefix(&keys) {
            Some(prefix) => self.by_prefix.entry(prefix.clone()).or_default(),
            None => &mut self.range_watchers,
        };
        bucket.insert(reader_id, keys);
    }

    pub(super) fn remove(&mut self, reader_id: ReaderId, keys: &KeyRange) {
        let Some(prefix) = key_or_prefix(keys) else {
            self.range_watchers.remove(&reader_id);
            return;
        };
        if let Some(bucket) = self.by_prefix.get_mut(prefix) {
            bucket.remove(&reader_id);
            if bucket.is_empty() {
                self.by_prefix.remove(prefix);
            }
        }
    }

    /// Returns the watchers of any of these keys. The cost is linear in the number of ranges plus watchers, not in
    /// their product.
    pub(super) fn affected_watchers(&self, changed: &KeyRanges) -> Vec<ReaderId> {
        let mut buckets = BTreeMap::new();
        for (from, until) in changed.iter() {
            let until = until.map_or(Bound::Unbounded, Bound::Excluded);
            buckets.extend(entries_prefixing(&self.by_prefix, from));
            buckets.extend(self.by_prefix.range::<Bytes, _>((Bound::Excluded(from), until)));
        }
        let candidates = self.range_watchers.iter().chain(buckets.into_values().flatten());
        let candidates = candidates.inspect(|_| cpu_cost::charge_units(1));
        candidates.filter(|(_, keys)| changed.overlaps(keys)).map(|(reader_id, _)| *reader_id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_finds_exactly_the_watchers_of_its_keys() {
        let one = |key: &'static str| KeyRange::one(key);
        let prefix = |from: &'static str| KeyRange::prefix(from);
        let between = |from: &'static str, until: &'static str| KeyRange::between(from, until);
        let all = [
            one("a"),
            one("a/1"),
            one("a/10"),
            prefix("a"),
            prefix("a/"),
            prefix("a/1"),
            prefix("a/2"),
            prefix("b"),
            one("b"),
            KeyRange::all(),
            between("a/0", "a/15"),
            between("a/1", "a/1"),
            between("", "a"),
            KeyRange::prefix(vec![255, 255]),
            KeyRange::one(vec![255, 255, 0]),
        ];

        let mut index = WatchIndex::default();
        let key = |at: usize| (StreamId(at as u64), RequestId(1));
        all.iter().enumerate().for_each(|(at, keys)| index.add(key(at), keys.clone()));

        let keys = ["a", "a/", "a/1", "a/10", "a/100", "a/2", "b", "c", "\0"].map(KeyRange::one);
        let far = [KeyRange::one(vec![255, 255, 0]), KeyRange::one(vec![255])];
        let intervals =
            [prefix("a/1"), between("a/1", "a/2"), KeyRange::all(), prefix("b"), between("x", "y")];
        let changes: Vec<_> = keys.iter().chain(&far).chain(&intervals).collect();
        for both in changes.iter().flat_map(|first| changes.iter().map(move |second| [first, second])) {
            let mut changed = KeyRanges::default();
            both.iter().for_each(|keys| changed.add_keys(keys));
            let expected =
                (0..all.len()).filter(|at| both.iter().any(|keys| keys.intersection(&all[*at]).is_some()));
            let mut found = index.affected_watchers(&changed);
            found.sort();
            assert_eq!(found, expected.map(key).collect::<Vec<_>>(), "{both:?}");
        }

        all.iter().enumerate().for_each(|(at, keys)| index.remove(key(at), keys));
        assert!(index.is_empty());
    }
}
