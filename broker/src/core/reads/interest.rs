//! Who waits for changes of which keys.
//!
//! Thousands of watchers may have received everything, and each commit concerns few of them. So the broker looks them
//! up by the keys that change, and not the other way round. Nearly all watch one key, or all keys with some beginning:
//!
//! ```text
//!   a change of  "jobs/7/state"
//!   is for those with  "jobs/7/state"   "jobs/7/"   "jobs/"   …  and for some who watch another range
//! ```

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use sequor_protocol::{Keys, RequestId};
use sequor_state::keys::key_ranges::KeyRanges;
use sequor_state::work;

use crate::core::StreamId;

/// Identifies a reader: one request of one stream.
pub(super) type Key = (StreamId, RequestId);

/// See the file's header.
///
/// Invariant: each watcher is at one place.
#[derive(Debug, Default)]
pub(super) struct Interest {
    /// Those who watch one key, or all keys with a beginning, at that key or beginning.
    beginnings: BTreeMap<Bytes, BTreeMap<Key, Keys>>,
    /// All others.
    ranges: BTreeMap<Key, Keys>,
}

/// The key, or the beginning of all keys that are meant. `None` if there is no such beginning.
fn beginning(keys: &Keys) -> Option<&Bytes> {
    match keys {
        Keys::One(key) => Some(key),
        Keys::Between { from, .. } => (*keys == Keys::prefix(from.clone())).then_some(from),
    }
}

impl Interest {
    pub(super) fn is_empty(&self) -> bool {
        self.beginnings.is_empty() && self.ranges.is_empty()
    }

    pub(super) fn add(&mut self, who: Key, keys: Keys) {
        let place = match beginning(&keys) {
            Some(beginning) => self.beginnings.entry(beginning.clone()).or_default(),
            None => &mut self.ranges,
        };
        place.insert(who, keys);
    }

    pub(super) fn remove(&mut self, who: Key, keys: &Keys) {
        let Some(beginning) = beginning(keys) else {
            self.ranges.remove(&who);
            return;
        };
        if let Some(place) = self.beginnings.get_mut(beginning) {
            place.remove(&who);
            if place.is_empty() {
                self.beginnings.remove(beginning);
            }
        }
    }

    /// The watchers of any of these keys. The cost is linear in the ranges plus the watchers, not their product.
    pub(super) fn concerned(&self, changed: &KeyRanges) -> Vec<Key> {
        let mut places = BTreeMap::new();
        for (from, until) in changed.iter() {
            let until = until.map_or(Bound::Unbounded, Bound::Excluded);
            places.extend(self.at_beginnings_of(from));
            places.extend(self.beginnings.range::<Bytes, _>((Bound::Excluded(from), until)));
        }
        let candidates = self.ranges.iter().chain(places.into_values().flatten());
        let candidates = candidates.inspect(|_| work::spend(1));
        candidates.filter(|(_, keys)| changed.overlaps(keys)).map(|(who, _)| *who).collect()
    }

    /// The watchers at a key and at all its beginnings.
    fn at_beginnings_of(&self, key: &Bytes) -> impl Iterator<Item = (&Bytes, &BTreeMap<Key, Keys>)> {
        let mut rest = Some(key.clone());
        std::iter::from_fn(move || {
            while let Some(longest) = rest.take() {
                let (beginning, place) = self.beginnings.range(..=longest.clone()).next_back()?;
                let common = longest.iter().zip(beginning).take_while(|(a, b)| a == b).count();
                if common == beginning.len() {
                    rest = common.checked_sub(1).map(|shorter| longest.slice(..shorter));
                    return Some((beginning, place));
                }
                // What is longer than the common part would come behind the place that was found.
                rest = Some(longest.slice(..common));
            }
            None
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_finds_those_whose_keys_it_concerns_and_nobody_else() {
        let one = |key: &'static str| Keys::one(key);
        let (prefix, between) = (
            |from: &'static str| Keys::prefix(from),
            |from: &'static str, until: &'static str| Keys::between(from, until),
        );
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
            Keys::all(),
            between("a/0", "a/15"),
            between("a/1", "a/1"),
            between("", "a"),
            Keys::prefix(vec![255, 255]),
            Keys::one(vec![255, 255, 0]),
        ];
        let mut interest = Interest::default();
        let key = |at: usize| (StreamId(at as u64), RequestId(1));
        all.iter().enumerate().for_each(|(at, keys)| interest.add(key(at), keys.clone()));
        let keys = ["a", "a/", "a/1", "a/10", "a/100", "a/2", "b", "c", "\0"].map(Keys::one);
        let far = [Keys::one(vec![255, 255, 0]), Keys::one(vec![255])];
        let intervals = [prefix("a/1"), between("a/1", "a/2"), Keys::all(), prefix("b"), between("x", "y")];
        let changes: Vec<_> = keys.iter().chain(&far).chain(&intervals).collect();
        for both in changes.iter().flat_map(|first| changes.iter().map(move |second| [first, second])) {
            let mut changed = KeyRanges::default();
            both.iter().for_each(|keys| changed.add_keys(keys));
            let concerned =
                (0..all.len()).filter(|at| both.iter().any(|keys| keys.common(&all[*at]).is_some()));
            let mut found = interest.concerned(&changed);
            found.sort();
            assert_eq!(found, concerned.map(key).collect::<Vec<_>>(), "{both:?}");
        }
        all.iter().enumerate().for_each(|(at, keys)| interest.remove(key(at), keys));
        assert!(interest.is_empty());
    }
}
