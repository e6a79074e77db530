//! Keys, key-value pairs and range queries.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    IntoBytes, InvalidRequestPart, LeaseId, RangeResult, Rejection, Revision,
    limits::{KV_KEY_BYTES_MAX, check_limit},
};

/// A single key or a range of keys. Keys are byte strings in lexicographic order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum KeyRange {
    /// A single key.
    One(Bytes),
    /// A half-open range of keys.
    Between {
        /// The start of the range (inclusive).
        from: Bytes,
        /// The end of the range (exclusive), or `None` if it is unbounded.
        until: Option<Bytes>,
    },
}

impl KeyRange {
    /// Selects a single key.
    #[must_use]
    pub fn one(key: impl IntoBytes) -> Self {
        Self::One(key.into_bytes())
    }

    /// Selects all keys except the reserved keys, which start with a zero byte and hold locks and group offsets.
    #[must_use]
    pub fn all() -> Self {
        Self::starting_at(Bytes::new())
    }

    /// Selects all keys with this prefix. An empty prefix is the same as [`KeyRange::all`].
    #[must_use]
    pub fn prefix(prefix: impl IntoBytes) -> Self {
        let from = prefix.into_bytes();
        if from.is_empty() {
            return Self::all();
        }

        // Compute the end of the range: increment the last byte below 0xff, and drop the bytes after it.
        let kept = from.iter().rposition(|byte| *byte < u8::MAX);
        let until = kept.map(|last| {
            let mut until = from[..=last].to_vec();
            until[last] += 1;
            until.into()
        });
        Self::Between { from, until }
    }

    /// Selects the keys from `from` (inclusive) to `until` (exclusive). An empty `from` starts after the reserved keys.
    #[must_use]
    pub fn between(from: impl IntoBytes, until: impl IntoBytes) -> Self {
        Self::Between { from: start_or_first_user_key(from.into_bytes()), until: Some(until.into_bytes()) }
    }

    /// Selects the keys from `from` (inclusive) on. An empty `from` is the same as [`KeyRange::all`].
    #[must_use]
    pub fn starting_at(from: impl IntoBytes) -> Self {
        Self::Between { from: start_or_first_user_key(from.into_bytes()), until: None }
    }

    /// Returns whether `key` is selected.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Between { from, until } => {
                key >= &from[..] && until.as_ref().is_none_or(|until| key < &until[..])
            }
        }
    }

    /// Returns the intersection with `others`, or `None` if it is empty.
    #[must_use]
    pub fn intersection(&self, others: &Self) -> Option<Self> {
        match (self, others) {
            (Self::One(key), others) | (others, Self::One(key)) => {
                others.contains(key).then(|| Self::One(key.clone()))
            }
            (Self::Between { from, until }, Self::Between { from: other_from, until: other_until }) => {
                let from = from.max(other_from);
                let until = until.iter().chain(other_until).min();
                let is_empty = until.is_some_and(|until| until <= from);
                (!is_empty).then(|| Self::Between { from: from.clone(), until: until.cloned() })
            }
        }
    }

    /// Returns whether all keys of `others` are selected.
    #[must_use]
    pub fn contains_all(&self, others: &Self) -> bool {
        self.intersection(others).as_ref() == Some(others)
    }

    /// Returns the keys that remain for a paginated read that continues at `next`.
    #[must_use]
    pub fn remaining_from(&self, next: &Bytes, descending: bool) -> Self {
        match self {
            Self::Between { from, .. } if descending => {
                Self::Between { from: from.clone(), until: Some([&next[..], &[0]].concat().into()) }
            }
            Self::Between { until, .. } => Self::Between { from: next.clone(), until: until.clone() },
            Self::One(key) => Self::One(key.clone()),
        }
    }

    /// Validates the key lengths.
    pub(super) fn check(&self) -> Result<(), Rejection> {
        match self {
            Self::One(key) => check_key(key),
            Self::Between { from, until } => {
                // The exclusive bound just after a key is that key plus a zero byte. Ignore that byte, so that keys of
                // the maximum length have a valid bound.
                let key_bytes = |bound: &Bytes| bound.strip_suffix(&[0]).unwrap_or(bound).len();
                let longest = key_bytes(from).max(until.as_ref().map_or(0, key_bytes));
                check_limit(InvalidRequestPart::Key, longest, KV_KEY_BYTES_MAX)
            }
        }
    }
}

/// Returns `from`, or the first key after the reserved keys if `from` is empty.
fn start_or_first_user_key(from: Bytes) -> Bytes {
    if from.is_empty() { Bytes::from_static(&[1]) } else { from }
}

/// Checks that a key is not empty and not too long.
pub(super) fn check_key(key: &[u8]) -> Result<(), Rejection> {
    if key.is_empty() {
        return Err(Rejection::Malformed { what: InvalidRequestPart::Key });
    }
    check_limit(InvalidRequestPart::Key, key.len(), KV_KEY_BYTES_MAX)
}

/// A key with its value and metadata at one revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value. `None` if values were not requested, or if this item reports a deletion.
    pub value: Option<Bytes>,
    /// The revision that created the key.
    pub created: Revision,
    /// The revision that wrote this value.
    pub modified: Revision,
    /// Number of writes since the key was created, starting at 1. 0 if this item reports a deletion.
    pub version: u64,
    /// The lease that the key is attached to.
    pub lease: Option<LeaseId>,
}

/// The parameters of a range read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeQuery {
    /// The keys to read.
    pub keys: KeyRange,
    /// The revision to read at, or `None` for the current revision.
    pub at: Option<Revision>,
    /// Maximum number of keys in the response, or 0 for as many as fit. A response holds less than 1 MiB.
    pub limit: u32,
    /// Whether to return the keys in descending order.
    pub descending: bool,
    /// Whether to return the values.
    pub values: bool,
    /// Whether to return the total number of matching keys, including those that the response omits.
    pub count: bool,
}

impl RangeQuery {
    /// Creates a query for the current values of these keys.
    #[must_use]
    pub fn new(keys: KeyRange) -> Self {
        Self { keys, at: None, limit: 0, descending: false, values: true, count: false }
    }

    /// Reads at the given revision.
    #[must_use]
    pub fn at(mut self, revision: Revision) -> Self {
        self.at = Some(revision);
        self
    }

    /// Returns at most this many keys.
    #[must_use]
    pub fn limit(mut self, keys: u32) -> Self {
        self.limit = keys;
        self
    }

    /// Returns the keys in descending order.
    #[must_use]
    pub fn descending(mut self) -> Self {
        self.descending = true;
        self
    }

    /// Omits the values.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.values = false;
        self
    }

    /// Also returns the total number of matching keys.
    #[must_use]
    pub fn with_count(mut self) -> Self {
        self.count = true;
        self
    }

    /// Returns the query for the next page, or `None` if the read is complete. All pages are read at the same revision.
    #[must_use]
    pub fn next_page(&self, response: &RangeResult) -> Option<Self> {
        let KeyPage { items, rest, .. } = &response.page;
        let keys = rest.clone()?;
        let read = u32::try_from(items.len()).expect("the size of a response is bounded");
        let limit =
            if self.limit == 0 { 0 } else { self.limit.checked_sub(read).filter(|left| *left > 0)? };
        Some(Self { keys, at: self.at.or(Some(response.revision)), limit, count: false, ..*self })
    }
}

/// One page of the results of a [`RangeQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPage {
    /// The keys and their values, in the requested order.
    pub items: Vec<KeyValue>,
    /// The keys that remain to be read, if the response was full or the request's CPU budget ran out. Even a page
    /// without items can have remaining keys.
    pub rest: Option<KeyRange>,
    /// The total number of matching keys, if requested. At an old revision, it is `None` if there are more than a few
    /// thousand.
    pub count: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_ends_before_the_first_key_without_the_prefix() {
        let until = |prefix: &'static [u8]| match KeyRange::prefix(prefix) {
            KeyRange::Between { until, .. } => until.map(|until| until.to_vec()),
            KeyRange::One(_) => unreachable!("a prefix is a range"),
        };
        assert_eq!(until(b"a/"), Some(b"a0".to_vec()));
        assert_eq!(until(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!((until(b""), until(b"\xff")), (None, None));
        assert!(KeyRange::prefix("a").contains(b"a") && KeyRange::prefix("a").contains(b"a\xff\xff"));
        assert!(!KeyRange::prefix("a").contains(b"b") && !KeyRange::prefix("a").contains(b"A"));
        assert!(!KeyRange::between("b", "a").contains(b"b"), "an inverted range is empty");
    }
}
