//! Ranges of keys. Those that overlap or touch are joined, so that a key is found in one step.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use sequor_protocol::Keys;

/// See the file's header. Each begins with its first key, and ends before another one; `None` is the end of all keys.
#[derive(Debug, Default)]
pub struct KeyRanges(BTreeMap<Bytes, Option<Bytes>>);

impl KeyRanges {
    pub(crate) const EMPTY: Self = Self(BTreeMap::new());

    /// Adds these keys.
    pub fn add_keys(&mut self, keys: &Keys) {
        match keys {
            Keys::One(key) => self.add(key, Some(&[&key[..], &[0]].concat().into())),
            Keys::Between { from, until } => self.add(from, until.as_ref()),
        }
    }

    /// Adds the keys from `from` up to, but not including, `until`.
    pub(crate) fn add(&mut self, from: &Bytes, until: Option<&Bytes>) {
        if until.is_some_and(|until| until <= from) {
            return;
        }
        let (mut from, mut until) = (from.clone(), until.cloned());
        while let Some((begin, end)) = self.last_up_to(until.as_ref()).filter(|(_, end)| reaches(*end, &from))
        {
            let (begin, end) = (begin.clone(), end.cloned());
            self.0.remove(&begin);
            until = until.and_then(|until| Some(until.max(end?)));
            from = from.min(begin);
        }
        self.0.insert(from, until);
    }

    /// Each with its first key, and the one before which it ends. They ascend.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, Option<&Bytes>)> {
        self.0.iter().map(|(from, until)| (from, until.as_ref()))
    }

    /// True if there are none.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a key lies in one of them.
    pub fn contains(&self, key: &[u8]) -> bool {
        let last = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        last.is_some_and(|(_, until)| until.as_ref().is_none_or(|until| key < until))
    }

    /// Whether any of these keys lies in one of them.
    pub fn overlaps(&self, keys: &Keys) -> bool {
        match keys {
            Keys::One(key) => self.contains(key),
            Keys::Between { from, until } => {
                self.within(from, until.as_ref()).any(|(begin, end)| end.is_none_or(|end| begin < end))
            }
        }
    }

    /// Whether all of these keys lie in one of them.
    pub(crate) fn contains_all(&self, keys: &Keys) -> bool {
        match keys {
            Keys::One(key) => self.contains(key),
            Keys::Between { from, until } => self.last_up_to(Some(from)).is_some_and(|(_, end)| {
                end.is_none_or(|end| from < end && until.as_ref().is_some_and(|until| until <= end))
            }),
        }
    }

    /// What they have in common with the keys from `from` up to, but not including, `until`.
    pub(crate) fn within<'a>(
        &'a self,
        from: &'a Bytes,
        until: Option<&'a Bytes>,
    ) -> impl Iterator<Item = (&'a Bytes, Option<&'a Bytes>)> {
        let before = until.map_or(Bound::Unbounded, |until| Bound::Excluded(&until[..]));
        let all = self.0.range::<[u8], _>((Bound::Unbounded, before)).rev();
        let all = all.map(|(begin, end)| (begin, end.as_ref())).take_while(|(_, end)| reaches(*end, from));
        all.map(move |(begin, end)| {
            let end = match (end, until) {
                (Some(end), Some(until)) => Some(end.min(until)),
                (end, until) => end.or(until),
            };
            (begin.max(from), end)
        })
    }

    /// The last interval that begins at or before a key; the last of all, if that is `None`.
    fn last_up_to(&self, key: Option<&Bytes>) -> Option<(&Bytes, Option<&Bytes>)> {
        let until = key.map_or(Bound::Unbounded, |key| Bound::Included(&key[..]));
        self.0
            .range::<[u8], _>((Bound::Unbounded, until))
            .next_back()
            .map(|(from, until)| (from, until.as_ref()))
    }
}

/// Whether an interval that ends before `end` reaches `from`, or touches it.
fn reaches(end: Option<&Bytes>, from: &Bytes) -> bool {
    end.is_none_or(|end| end >= from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn those_that_touch_are_one() {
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
        let (from, until) = (key("c"), key("n"));
        let within: Vec<_> = intervals
            .within(&from, Some(&until))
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
