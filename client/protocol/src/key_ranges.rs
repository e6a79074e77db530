//! A set of key ranges. Overlapping and adjacent ranges are merged, so that finding a key takes one lookup.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;

use crate::KeyRange;

/// A set of disjoint, half-open key ranges, as a map from each start key to its exclusive end (`None` is unbounded).
/// Overlapping and adjacent ranges are merged.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeyRanges(BTreeMap<Bytes, Option<Bytes>>);

impl KeyRanges {
    /// The set without keys.
    pub const EMPTY: Self = Self(BTreeMap::new());

    /// Adds a single key or a range of keys.
    pub fn add_keys(&mut self, keys: &KeyRange) {
        match keys {
            KeyRange::One(key) => self.add(key, Some(&[&key[..], &[0]].concat().into())),
            KeyRange::Between { from, until } => self.add(from, until.as_ref()),
        }
    }

    /// Adds the keys from `from` up to, but not including, `until`.
    pub fn add(&mut self, from: &Bytes, until: Option<&Bytes>) {
        if until.is_some_and(|until| until <= from) {
            return;
        }

        let mut from = from.clone();
        let mut until = until.cloned();
        while let Some((begin, end)) =
            self.last_range_up_to(until.as_ref()).filter(|(_, end)| range_end_reaches(*end, &from))
        {
            let begin = begin.clone();
            let end = end.cloned();
            self.0.remove(&begin);
            until = until.and_then(|until| Some(until.max(end?)));
            from = from.min(begin);
        }
        self.0.insert(from, until);
    }

    /// Iterates over the ranges in ascending order, as the start key and the exclusive end.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, Option<&Bytes>)> {
        self.0.iter().map(|(from, until)| (from, until.as_ref()))
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the set contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        let last = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        last.is_some_and(|(_, until)| until.as_ref().is_none_or(|until| key < until))
    }

    /// Returns whether the set contains any of `keys`.
    pub fn overlaps(&self, keys: &KeyRange) -> bool {
        match keys {
            KeyRange::One(key) => self.contains(key),
            KeyRange::Between { from, until } => {
                self.intersect(from, until.as_ref()).any(|(begin, end)| end.is_none_or(|end| begin < end))
            }
        }
    }

    /// Returns whether the set contains all of `keys`.
    pub fn contains_all(&self, keys: &KeyRange) -> bool {
        match keys {
            KeyRange::One(key) => self.contains(key),
            KeyRange::Between { from, until } => self.last_range_up_to(Some(from)).is_some_and(|(_, end)| {
                end.is_none_or(|end| from < end && until.as_ref().is_some_and(|until| until <= end))
            }),
        }
    }

    /// Returns the intersection of the set with the keys from `from` up to, but not including, `until`, in descending
    /// order.
    pub fn intersect<'a>(
        &'a self,
        from: &'a Bytes,
        until: Option<&'a Bytes>,
    ) -> impl Iterator<Item = (&'a Bytes, Option<&'a Bytes>)> {
        let before = until.map_or(Bound::Unbounded, |until| Bound::Excluded(&until[..]));
        let all = self.0.range::<[u8], _>((Bound::Unbounded, before)).rev();
        let all = all
            .map(|(begin, end)| (begin, end.as_ref()))
            .take_while(|(_, end)| range_end_reaches(*end, from));
        all.map(move |(begin, end)| {
            let end = match (end, until) {
                (Some(end), Some(until)) => Some(end.min(until)),
                (end, until) => end.or(until),
            };
            (begin.max(from), end)
        })
    }

    /// Returns the last range that starts at or before `key`, or the last range of all if `key` is `None`.
    fn last_range_up_to(&self, key: Option<&Bytes>) -> Option<(&Bytes, Option<&Bytes>)> {
        let until = key.map_or(Bound::Unbounded, |key| Bound::Included(&key[..]));
        self.0
            .range::<[u8], _>((Bound::Unbounded, until))
            .next_back()
            .map(|(from, until)| (from, until.as_ref()))
    }
}

/// Returns whether a range with the exclusive end `end` extends to or past `from`.
fn range_end_reaches(end: Option<&Bytes>, from: &Bytes) -> bool {
    end.is_none_or(|end| end >= from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_and_overlapping_ranges_are_merged() {
        let mut intervals = KeyRanges::default();
        let key = |key: &'static str| Bytes::from(key);
        for (from, until) in [("b", Some("d")), ("f", Some("h")), ("m", None), ("x", Some("a"))] {
            intervals.add(&key(from), until.map(key).as_ref());
        }

        let held = |intervals: &KeyRanges| {
            "abcdefghijklmnop"
                .chars()
                .filter(|key| intervals.contains(key.to_string().as_bytes()))
                .collect::<String>()
        };
        assert_eq!(held(&intervals), "bcfgmnop");

        let from = key("c");
        let until = key("n");
        let within: Vec<_> = intervals
            .intersect(&from, Some(&until))
            .map(|(from, until)| (from.clone(), until.cloned()))
            .collect();
        assert_eq!(
            within,
            [("m", "n"), ("f", "h"), ("c", "d")].map(|(from, until)| (key(from), Some(key(until))))
        );

        intervals.add(&key("d"), Some(&key("f")));
        assert_eq!((intervals.0.len(), &held(&intervals)[..]), (2, "bcdefgmnop"));
        intervals.add(&key("a"), None);
        assert_eq!(intervals.0.len(), 1);
    }
}
