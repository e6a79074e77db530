//! Keys, what is known of them, and how some of them are chosen.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Field, ProducerId, Ranged, Refusal, Revision,
    limits::{KV_KEY_BYTES_MAX, within},
};

/// Which keys are meant. Keys are bytes, ordered as such.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Keys {
    /// This one.
    One(Bytes),
    /// All from `from` on.
    Between {
        /// The first one that is meant.
        from: Bytes,
        /// The first one after them that is not; none if there is no end.
        until: Option<Bytes>,
    },
}

impl Keys {
    /// One key.
    #[must_use]
    pub fn one(key: impl Into<Bytes>) -> Self {
        Self::One(key.into())
    }

    /// All keys, but for those that begin with the byte 0: locks and positions of groups are kept there.
    #[must_use]
    pub fn all() -> Self {
        Self::Between { from: Bytes::from_static(&[1]), until: None }
    }

    /// All keys that begin like this. Without a beginning, [`Keys::all`].
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let from = prefix.into();
        if from.is_empty() {
            return Self::all();
        }
        // The first key after them: the last byte that can be raised is raised, and what follows it goes.
        let kept = from.iter().rposition(|byte| *byte < u8::MAX);
        let until = kept.map(|last| {
            let mut until = from[..=last].to_vec();
            until[last] += 1;
            until.into()
        });
        Self::Between { from, until }
    }

    /// The keys from `from` on up to, not including, `until`.
    #[must_use]
    pub fn between(from: impl Into<Bytes>, until: impl Into<Bytes>) -> Self {
        Self::Between { from: from.into(), until: Some(until.into()) }
    }

    /// Whether a key is among them.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Between { from, until } => {
                key >= &from[..] && until.as_ref().is_none_or(|until| key < &until[..])
            }
        }
    }

    /// Those that are also among others; none if there can be none.
    #[must_use]
    pub fn common(&self, others: &Self) -> Option<Self> {
        match (self, others) {
            (Self::One(key), others) | (others, Self::One(key)) => {
                others.contains(key).then(|| Self::One(key.clone()))
            }
            (Self::Between { from, until }, Self::Between { from: later, until: earlier }) => {
                let (from, until) = (from.max(later), until.iter().chain(earlier).min());
                let is_empty = until.is_some_and(|until| until <= from);
                (!is_empty).then(|| Self::Between { from: from.clone(), until: until.cloned() })
            }
        }
    }

    /// Whether all of these are among them.
    #[must_use]
    pub fn contain_all(&self, others: &Self) -> bool {
        self.common(others).as_ref() == Some(others)
    }

    /// Those of them that a list has still to tell, if `next` comes next.
    #[must_use]
    pub fn from(&self, next: &Bytes, descending: bool) -> Self {
        match self {
            Self::Between { from, .. } if descending => {
                Self::Between { from: from.clone(), until: Some([&next[..], &[0]].concat().into()) }
            }
            Self::Between { until, .. } => Self::Between { from: next.clone(), until: until.clone() },
            Self::One(key) => Self::One(key.clone()),
        }
    }

    /// What is wrong with it on its face.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        match self {
            Self::One(key) => check_key(key),
            Self::Between { from, until } => {
                // The bound after a key is that key and a zero byte. It has to exist for the longest keys, too.
                let key_bytes = |bound: &Bytes| bound.strip_suffix(&[0]).unwrap_or(bound).len();
                let longest = key_bytes(from).max(until.as_ref().map_or(0, key_bytes));
                within(Field::Key, longest, KV_KEY_BYTES_MAX)
            }
        }
    }
}

/// A key that can be written.
pub(super) fn check_key(key: &[u8]) -> Result<(), Refusal> {
    if key.is_empty() {
        return Err(Refusal::Malformed { what: Field::Key });
    }
    within(Field::Key, key.len(), KV_KEY_BYTES_MAX)
}

/// A key and what it had at a revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// Its value; none if it was not asked for, or if this says that the key was deleted.
    pub value: Option<Bytes>,
    /// The revision that made the key.
    pub created: Revision,
    /// The revision that wrote this value.
    pub modified: Revision,
    /// How often the key was written since it was made: 1 is the first time. 0 if it was deleted.
    pub version: u64,
    /// The lease with which it ends.
    pub lease: Option<ProducerId>,
}

/// What is read of some keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// The keys.
    pub keys: Keys,
    /// At which revision; none for the newest one.
    pub at: Option<Revision>,
    /// Most keys in the answer; 0 for as many as it can hold. What it can hold is less than a MiB.
    pub limit: u32,
    /// From the last key on instead of the first one.
    pub descending: bool,
    /// Whether the answer has the values.
    pub values: bool,
    /// Whether it says how many keys there are, with those that it does not list.
    pub count: bool,
}

impl Query {
    /// All that is known of these keys now.
    #[must_use]
    pub fn new(keys: Keys) -> Self {
        Self { keys, at: None, limit: 0, descending: false, values: true, count: false }
    }

    /// At a revision.
    #[must_use]
    pub fn at(mut self, revision: Revision) -> Self {
        self.at = Some(revision);
        self
    }

    /// At most so many keys.
    #[must_use]
    pub fn limit(mut self, keys: u32) -> Self {
        self.limit = keys;
        self
    }

    /// From the last key on.
    #[must_use]
    pub fn descending(mut self) -> Self {
        self.descending = true;
        self
    }

    /// Without the values.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.values = false;
        self
    }

    /// With the number of all keys.
    #[must_use]
    pub fn counted(mut self) -> Self {
        self.count = true;
        self
    }

    /// What to ask for next, if the answer does not tell all that is wanted. All answers are of one revision.
    #[must_use]
    pub fn following(&self, answer: &Ranged) -> Option<Self> {
        let Selection { items, rest, .. } = &answer.selection;
        let keys = rest.clone()?;
        let read = u32::try_from(items.len()).expect("an answer is bounded");
        let limit =
            if self.limit == 0 { 0 } else { self.limit.checked_sub(read).filter(|left| *left > 0)? };
        Some(Self { keys, at: self.at.or(Some(answer.revision)), limit, count: false, ..*self })
    }
}

/// The keys that a [`Query`] has chosen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// They and their values, in the order that was asked for.
    pub items: Vec<KeyValue>,
    /// Those that the answer does not tell: it was full, or the broker had looked at enough. An answer without a key
    /// may have them, too.
    pub rest: Option<Keys>,
    /// How many there are, if that was asked for. At an old revision, also none if there are more than some thousand.
    pub count: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_first_key_that_does_not_have_it() {
        let until = |prefix: &'static [u8]| match Keys::prefix(prefix) {
            Keys::Between { until, .. } => until.map(|until| until.to_vec()),
            Keys::One(_) => unreachable!("a prefix is an interval"),
        };
        assert_eq!(until(b"a/"), Some(b"a0".to_vec()));
        assert_eq!(until(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!((until(b""), until(b"\xff")), (None, None));
        assert!(Keys::prefix("a").contains(b"a") && Keys::prefix("a").contains(b"a\xff\xff"));
        assert!(!Keys::prefix("a").contains(b"b") && !Keys::prefix("a").contains(b"A"));
        assert!(!Keys::between("b", "a").contains(b"b"), "it holds nothing");
    }
}
