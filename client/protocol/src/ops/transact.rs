//! Reading, writing and appending at once, if conditions hold.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Op, OpenSession};
use crate::{AUDIT, Epoch, Field, KeyValue, Keys, Offset, ProducerId, Query, Refusal, Revision, Scope, Selection, Sequence, StreamKind, Token, kv::check_key};

/// Compare, then do one thing or another: all of it or nothing, in one entry of the log.
///
/// It is a unit of its producer's stream, as a batch is. Sent again it is recognised, and gets the answer that it had
/// the first time. It takes a number for itself, and one for each record of the branch that has more of them.
///
/// Without records, it can do without a producer: see [`Once`]. The fields of the producer are 0 then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transact {
    /// Whose it is.
    pub producer: ProducerId,
    /// The producer's epoch.
    pub epoch: Epoch,
    /// Its first number.
    pub first: Sequence,
    /// How many numbers it takes.
    pub count: u32,
    /// The lowest number that this client may still resend.
    pub settled: Sequence,
    /// Instead of a producer.
    pub once: Option<IdempotencyKey>,
    /// What has to hold.
    pub when: Vec<Compare>,
    /// What is done if all of it holds.
    pub then: Branch,
    /// What is done if something does not.
    pub otherwise: Branch,
}

/// By what the brokers recognise a transaction that belongs to no producer. A repetition has the same id and the same
/// `until_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// A number that the client has drawn, and nobody else has.
    pub id: [u8; 16],
    /// The log time from which on the brokers refuse it. Until then they remember whether it was done. Milliseconds.
    pub until_ms: u64,
}

/// What a transaction does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    /// One after the other: each sees what those before it have done.
    pub steps: Vec<Step>,
    /// Records to append, as a batch whose last number is the transaction's.
    pub batch: Option<Bytes>,
}

/// A part of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Gives a key a value.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// Whether the answer tells what it had before.
        previous: bool,
        /// The session with which the key ends: it is deleted when that has ended, however that comes. None: it stays.
        lease: Option<ProducerId>,
        /// Whether the key keeps the session that it has, if `lease` is none.
        keeps_lease: bool,
    },
    /// Takes keys away.
    Delete {
        /// The keys.
        keys: Keys,
        /// Whether the answer tells what they had.
        previous: bool,
    },
    /// Reads. Its revision must be none: it is the transaction's.
    Get(Query),
    /// Guards a scope. From then on only who carries the token may write there, as long as the lease lives; after that
    /// nobody, until somebody guards it anew or leaves it to all. The token is the revision of the transaction, so that
    /// has to put a key.
    Guard {
        /// The scope.
        scope: Scope,
        /// The session of the holder.
        lease: ProducerId,
    },
    /// Leaves a scope to all.
    Unguard(Scope),
    /// Adds to a counter: a key whose value is a whole number from 0 to 2^64 - 1, in decimal digits. A missing key counts
    /// as 0. The key keeps its lease. If the value or the sum is no such number, the brokers refuse the transaction.
    Add {
        /// The key.
        key: Bytes,
        /// What is added.
        by: i64,
    },
}

impl Step {
    /// Gives a key a value.
    #[must_use]
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Put { key: key.into(), value: value.into(), previous: false, lease: None, keeps_lease: false }
    }

    /// Adds to a counter.
    #[must_use]
    pub fn add(key: impl Into<Bytes>, by: i64) -> Self {
        Self::Add { key: key.into(), by }
    }

    /// Takes keys away.
    #[must_use]
    pub fn delete(keys: Keys) -> Self {
        Self::Delete { keys, previous: false }
    }

    /// Reads.
    #[must_use]
    pub fn get(query: Query) -> Self {
        Self::Get(query)
    }

    /// Has the answer tell what the keys had before.
    #[must_use]
    pub fn with_previous(mut self) -> Self {
        match &mut self {
            Self::Put { previous, .. } | Self::Delete { previous, .. } => *previous = true,
            Self::Get(_) | Self::Guard { .. } | Self::Unguard(_) | Self::Add { .. } => {}
        }
        self
    }

    /// Has the key deleted when this session ends.
    #[must_use]
    pub fn with_lease(mut self, session: ProducerId) -> Self {
        if let Self::Put { lease, .. } = &mut self {
            *lease = Some(session);
        }
        self
    }

    /// Lets the key keep the lease that it has, and so its time to live. Otherwise a put makes the key stay for ever.
    #[must_use]
    pub fn keeping_lease(mut self) -> Self {
        if let Self::Put { keeps_lease, .. } = &mut self {
            *keeps_lease = true;
        }
        self
    }
}

/// A condition. Of several keys each has to meet it. A key that is not there has no value, so that no condition on its
/// value holds, and 0 for everything else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Compare {
    /// On the value.
    Value(Keys, Relation, Bytes),
    /// On how often the key was written since it was made. 0: it is not there.
    Version(Keys, Relation, u64),
    /// On the revision that made the key.
    Created(Keys, Relation, Revision),
    /// On the revision that wrote the value.
    Modified(Keys, Relation, Revision),
    /// On the session with which the key ends; 0 for none.
    Lease(Keys, Relation, ProducerId),
    /// On the offset that the next record will have.
    End(Relation, Offset),
}

impl Compare {
    /// Holds if the key is not there.
    #[must_use]
    pub fn absent(key: impl Into<Bytes>) -> Self {
        Self::Version(Keys::one(key), Relation::Equal, 0)
    }

    /// The keys that it speaks of.
    #[must_use]
    pub fn keys(&self) -> Option<&Keys> {
        match self {
            Self::Value(keys, ..)
            | Self::Version(keys, ..)
            | Self::Created(keys, ..)
            | Self::Modified(keys, ..)
            | Self::Lease(keys, ..) => Some(keys),
            Self::End(..) => None,
        }
    }
}

/// How what is there has to stand to what is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    /// It is the same.
    Equal,
    /// It is not.
    NotEqual,
    /// It is less.
    Less,
    /// It is greater.
    Greater,
}

impl Relation {
    /// Whether `there` stands so to `given`.
    pub fn holds<T: Ord + ?Sized>(self, there: &T, given: &T) -> bool {
        match self {
            Self::Equal => there == given,
            Self::NotEqual => there != given,
            Self::Less => there < given,
            Self::Greater => there > given,
        }
    }
}

/// A transaction that was carried out, now or before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transacted {
    /// What did not hold, so that the other branch was taken.
    pub unmet: Option<Unmet>,
    /// What came of each step of the branch that was taken.
    pub results: Vec<StepResult>,
    /// The newest revision after it.
    pub revision: Revision,
    /// Offset of the first record that it appended.
    pub offset: Option<Offset>,
    /// End offset of the log after it.
    pub end: Offset,
    /// Whether an earlier attempt had done it: this is the answer to that one.
    pub duplicate: bool,
}

/// A condition that did not hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unmet {
    /// Which of them, counted from 0.
    pub compare: u32,
    /// What was found instead; none if there was no such key, or the condition is none on a key. In the answer to a
    /// repetition ([`Transacted::duplicate`]), also none if the brokers have forgotten it.
    pub found: Option<KeyValue>,
}

/// What came of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepResult {
    /// The key has its value.
    Put {
        /// What it had before, if that was asked for and there was something.
        previous: Option<KeyValue>,
    },
    /// The keys are gone.
    Deleted {
        /// How many there were.
        count: u64,
        /// What they had, if that was asked for.
        previous: Vec<KeyValue>,
    },
    /// What was read.
    Got(Selection),
    /// The scope is guarded.
    Guarded {
        /// Who writes there has to carry this.
        token: Token,
    },
    /// The scope is left to all.
    Unguarded,
    /// The counter has a new value.
    Added {
        /// That value.
        sum: u64,
    },
    /// The step was carried out by an earlier attempt, and the brokers cannot read any more what it has found: the
    /// revision is compacted, or it would take too long. They always remember the result of a put without `previous`, of a
    /// guard, and of the first step that counts: a deletion without `previous`, or an addition.
    Forgotten,
}

impl Op for Transact {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Refusal> {
        self.when.iter().filter_map(Compare::keys).try_for_each(Keys::check)?;
        self.then.check()?;
        self.otherwise.check()
    }
}

impl Branch {
    /// A key has one fate in a transaction, whichever branch is taken.
    fn check(&self) -> Result<(), Refusal> {
        let mut written = BTreeSet::new();
        let audit = Keys::prefix(AUDIT);
        for step in &self.steps {
            match step {
                Step::Put { key, .. } | Step::Add { key, .. } if key.starts_with(AUDIT) => {
                    return Err(Refusal::Malformed { what: Field::Audit });
                }
                Step::Delete { keys, .. } if keys.common(&audit).is_some() => {
                    return Err(Refusal::Malformed { what: Field::Audit });
                }
                Step::Put { key, .. } | Step::Add { key, .. } => {
                    check_key(key)?;
                    if !written.insert(&key[..]) {
                        return Err(Refusal::KeyTwice { key: key.clone() });
                    }
                }
                Step::Delete { keys, .. } => keys.check()?,
                Step::Get(query) if query.at.is_some() => {
                    return Err(Refusal::Malformed { what: Field::Revision });
                }
                Step::Get(query) => query.keys.check()?,
                // The token would count again when somebody chooses the number again.
                Step::Guard { lease, .. } if OpenSession::CHOSEN.contains(lease) => {
                    return Err(Refusal::Malformed { what: Field::Sessions });
                }
                Step::Guard { scope, .. } | Step::Unguard(scope) => scope.check()?,
            }
        }
        let guards = self.steps.iter().any(|step| matches!(step, Step::Guard { .. } | Step::Unguard(_)));
        if guards && written.is_empty() {
            return Err(Refusal::Malformed { what: Field::Guard });
        }
        for step in &self.steps {
            if let Step::Delete { keys, .. } = step
                && let Some(key) = first_within(&written, keys)
            {
                return Err(Refusal::KeyTwice { key: Bytes::copy_from_slice(key) });
            }
        }
        Ok(())
    }
}

fn first_within<'a>(written: &BTreeSet<&'a [u8]>, keys: &Keys) -> Option<&'a [u8]> {
    match keys {
        Keys::One(key) => written.get(&key[..]).copied(),
        Keys::Between { from, .. } => {
            let after = (Bound::Included(&from[..]), Bound::Unbounded);
            written.range::<[u8], _>(after).next().copied().filter(|key| keys.contains(key))
        }
    }
}
