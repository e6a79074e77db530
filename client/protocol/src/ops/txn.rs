//! Transactions: conditional, atomic reads, writes and appends.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{OpenSessionRequest, Rpc};
use crate::{
    Epoch, FenceScope, IntoBytes, InvalidRequestPart, KeyPage, KeyRange, KeyValue, LeaseId, Offset,
    ProducerId, RangeQuery, Rejection, Revision, Sequence, StagedAction, StreamKind, Token, TopicId,
    TransactionId, TransactionOwner, check_topic_name,
    kv::check_key,
    limits::{STAGED_OPS_MAX, TRANSACTION_BATCHES_MAX, check_limit},
    staging::check_transaction_timeout,
    stored::{Namespace, kinds},
};

/// Evaluates compares, then executes one of two branches atomically, in a single log entry.
///
/// Like a batch, a transaction uses sequence numbers of its producer, so a retry is deduplicated and gets the original
/// response. It uses one sequence number for itself, plus one for each record of the branch with more records.
///
/// A transaction without records can use an [`IdempotencyKey`] instead of a producer. The producer fields are then 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnRequest {
    /// The producer that sends the transaction.
    pub producer: ProducerId,
    /// The producer's epoch.
    pub epoch: Epoch,
    /// The first sequence number of the transaction.
    pub first: Sequence,
    /// Number of sequence numbers that the transaction uses.
    pub count: u32,
    /// The lowest sequence number that this client may still retry.
    pub first_unacked: Sequence,
    /// The idempotency key, if the transaction has no producer.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The conditions that select the branch to execute.
    pub when: Vec<Compare>,
    /// The branch to execute if all compares succeed.
    pub then: TxnBranch,
    /// The branch to execute if a compare fails.
    pub otherwise: TxnBranch,
}

/// Identifies a transaction without a producer, so that the brokers can deduplicate it. A retry must have the same `id`
/// and `until_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// A unique id that the client generated.
    pub id: [u8; 16],
    /// The log time in milliseconds from which the brokers reject the transaction. They keep its outcome until then.
    pub until_ms: u64,
}

/// The ops and records of one branch of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnBranch {
    /// The ops, executed in order. Each op sees the effects of the earlier ones.
    pub ops: Vec<Op>,
    /// The records to append, as up to 1,024 batches with consecutive sequence numbers. The last batch ends at the
    /// transaction's last sequence number.
    pub batches: Vec<Bytes>,
}

/// One operation in a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Sets the value of a key.
    Put {
        /// The key to set.
        key: Bytes,
        /// The new value.
        value: Bytes,
        /// Whether to return the previous key-value pair.
        previous: bool,
        /// The lease to attach the key to. The key is deleted when the lease expires or is revoked.
        lease: Option<LeaseId>,
        /// Whether the key keeps its current lease if `lease` is `None`.
        keeps_lease: bool,
    },
    /// Deletes keys.
    Delete {
        /// The key or key range to delete.
        keys: KeyRange,
        /// Whether to return the deleted key-value pairs.
        previous: bool,
    },
    /// Reads keys at the transaction's revision. The query must not specify a revision.
    Get(RangeQuery),
    /// Fences a scope. While the lease is alive, only requests with the fencing token may write to the scope. After
    /// that, all writes are rejected until the scope is fenced again or unfenced. The fencing token is the revision of
    /// the transaction, so the transaction must also put a key.
    Fence {
        /// The keys, producer or topic to fence.
        scope: FenceScope,
        /// The lease of the holder.
        lease: LeaseId,
    },
    /// Removes the fence from a scope.
    Unfence(FenceScope),
    /// Adds to a counter: a key whose value is a decimal integer from 0 to 2^64 - 1. A missing key counts as 0, and the
    /// key keeps its lease. The brokers reject the transaction if the value or the sum is not such an integer.
    Add {
        /// The key of the counter.
        key: Bytes,
        /// The amount to add. It may be negative.
        by: i64,
        /// A lower sum is raised to this value.
        floor: u64,
        /// The brokers reject the transaction if the result exceeds this value.
        limit: u64,
    },
    /// Opens, commits or aborts the staged transaction of an owner. A branch may name each owner once, and may commit
    /// one transaction, whose records precede those of the branch.
    Staged(TransactionOwner, StagedAction),
}

impl Op {
    /// Creates an op that sets the value of a key.
    #[must_use]
    pub fn put(key: impl IntoBytes, value: impl IntoBytes) -> Self {
        Self::Put {
            key: key.into_bytes(),
            value: value.into_bytes(),
            previous: false,
            lease: None,
            keeps_lease: false,
        }
    }

    /// Creates an op that adds to a counter.
    #[must_use]
    pub fn add(key: impl IntoBytes, by: i64) -> Self {
        Self::Add { key: key.into_bytes(), by, floor: 0, limit: u64::MAX }
    }

    /// Creates an op that deletes keys. With [`KeyRange::all`] or an empty prefix, it deletes every key.
    #[must_use]
    pub fn delete(keys: KeyRange) -> Self {
        Self::Delete { keys, previous: false }
    }

    /// Creates an op that reads keys.
    #[must_use]
    pub fn get(query: RangeQuery) -> Self {
        Self::Get(query)
    }

    /// Makes a put or delete return the previous key-value pairs.
    #[must_use]
    pub fn with_previous(mut self) -> Self {
        match &mut self {
            Self::Put { previous, .. } | Self::Delete { previous, .. } => *previous = true,
            Self::Get(_) | Self::Fence { .. } | Self::Unfence(_) | Self::Add { .. } | Self::Staged(..) => {}
        }
        self
    }

    /// Attaches the key of a put to a lease, so that the key is deleted when the lease ends.
    #[must_use]
    pub fn with_lease(mut self, id: impl Into<LeaseId>) -> Self {
        if let Self::Put { lease, .. } = &mut self {
            *lease = Some(id.into());
        }
        self
    }

    /// Makes a put keep the key's current lease. By default, a put detaches the key from its lease.
    #[must_use]
    pub fn keeping_lease(mut self) -> Self {
        if let Self::Put { keeps_lease, .. } = &mut self {
            *keeps_lease = true;
        }
        self
    }
}

/// A condition of a transaction. A compare on a range must hold for every key in it. For a missing key, every value
/// compare fails, and all other fields are 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Compare {
    /// Compares the value.
    Value(KeyRange, CompareOp, Bytes),
    /// Compares the number of writes since the key was created. 0 means that the key does not exist.
    Version(KeyRange, CompareOp, u64),
    /// Compares the revision that created the key.
    Created(KeyRange, CompareOp, Revision),
    /// Compares the revision that last modified the key.
    Modified(KeyRange, CompareOp, Revision),
    /// Compares the id of the key's lease. 0 means no lease.
    Lease(KeyRange, CompareOp, LeaseId),
    /// Compares the end offset of the log.
    End(CompareOp, Offset),
    /// Compares the end offset of a topic. It is 0 for a topic that does not exist. A conditional append needs
    /// [`Compare::TopicUnchanged`], because a topic that is deleted and created again can reach the same offset.
    TopicEnd(String, CompareOp, Offset),
    /// Compares the id of an owner's staged transaction, open or failed. It is 0 if the owner has none.
    Staged(TransactionOwner, CompareOp, TransactionId),
    /// Succeeds if a topic has no other records than those that the caller has read: it has the same end offset, and
    /// was not deleted and created again. A trim is not a change.
    TopicUnchanged {
        /// The name of the topic.
        topic: String,
        /// The id that the topic had, if it existed. It is ignored if `end` is 0, because all empty and missing topics
        /// have the same records.
        id: Option<TopicId>,
        /// The end offset that the topic had.
        end: Offset,
    },
}

impl Compare {
    /// Creates a compare that succeeds if the key does not exist.
    #[must_use]
    pub fn absent(key: impl IntoBytes) -> Self {
        Self::Version(KeyRange::one(key), CompareOp::Equal, 0)
    }

    /// Returns the keys that the compare reads, if any.
    #[must_use]
    pub fn keys(&self) -> Option<&KeyRange> {
        match self {
            Self::Value(keys, ..)
            | Self::Version(keys, ..)
            | Self::Created(keys, ..)
            | Self::Modified(keys, ..)
            | Self::Lease(keys, ..) => Some(keys),
            Self::End(..) | Self::TopicEnd(..) | Self::Staged(..) | Self::TopicUnchanged { .. } => None,
        }
    }
}

/// The comparison operator of a [`Compare`]. The stored value is the left operand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareOp {
    /// The stored value equals the given value.
    Equal,
    /// The stored value differs from the given value.
    NotEqual,
    /// The stored value is less than the given value.
    Less,
    /// The stored value is greater than the given value.
    Greater,
}

impl CompareOp {
    /// Applies the operator to the stored value `stored` and the operand `given`.
    pub fn evaluate<T: Ord + ?Sized>(self, stored: &T, given: &T) -> bool {
        match self {
            Self::Equal => stored == given,
            Self::NotEqual => stored != given,
            Self::Less => stored < given,
            Self::Greater => stored > given,
        }
    }
}

/// The result of a transaction that was committed by this or an earlier attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionResult {
    /// The compare that failed, if the `otherwise` branch was executed.
    pub failed_compare: Option<FailedCompare>,
    /// The result of each op in the executed branch.
    pub results: Vec<OpResult>,
    /// The revision after the transaction.
    pub revision: Revision,
    /// The offset of the first appended record, if any. Committed staged records come first.
    pub offset: Option<Offset>,
    /// For each batch of the branch that has a topic, in order, the topic offset of its first record.
    pub topic_offsets: Vec<Offset>,
    /// The end offset of the log after the transaction.
    pub end: Offset,
    /// Whether an earlier attempt committed the transaction. This is then the original response.
    pub duplicate: bool,
}

/// The compare that failed in a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedCompare {
    /// The index of the compare, starting at 0.
    pub compare: u32,
    /// The key-value pair that failed the compare. `None` if the key did not exist, or if the compare is not on a key.
    /// For a duplicate ([`TransactionResult::duplicate`]), it is also `None` if the brokers can no longer read it.
    pub found: Option<KeyValue>,
}

/// The result of one [`Op`] of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    /// The result of a put.
    Put {
        /// The previous key-value pair, if it was requested and the key existed.
        previous: Option<KeyValue>,
    },
    /// The result of a delete.
    Deleted {
        /// Number of deleted keys.
        count: u64,
        /// The deleted key-value pairs, if they were requested.
        previous: Vec<KeyValue>,
    },
    /// The result of a read.
    Get(KeyPage),
    /// The scope is now fenced.
    Fenced {
        /// The fencing token that writes to the scope must carry.
        token: Token,
    },
    /// The fence is removed.
    Unfenced,
    /// The result of an add.
    Added {
        /// The new value of the counter.
        sum: u64,
    },
    /// The result of the op is lost. The transaction is a duplicate, and the revision needed to reconstruct the result
    /// is compacted or too expensive to read.
    ///
    /// This never happens for a put without `previous`, for a fence op, or for the first op that returns a number (a
    /// delete without `previous`, or an add) in a branch that commits no staged transaction.
    Unavailable,
    /// The action on a staged transaction is done.
    Staged,
}

impl Rpc for TxnRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        for compare in &self.when {
            match compare {
                Compare::TopicEnd(topic, ..) | Compare::TopicUnchanged { topic, .. } => {
                    check_topic_name(topic)?;
                }
                Compare::Staged(owner, ..) => owner.check()?,
                other => other.keys().map_or(Ok(()), KeyRange::check)?,
            }
        }
        self.then.check()?;
        self.otherwise.check()
    }
}

impl TxnBranch {
    /// Iterates over the ops on staged transactions.
    pub fn staged_ops(&self) -> impl Iterator<Item = (&TransactionOwner, StagedAction)> {
        self.ops.iter().filter_map(|op| match op {
            Op::Staged(owner, action) => Some((owner, *action)),
            _ => None,
        })
    }

    /// Returns the owner of the staged transaction that this branch commits, if any.
    #[must_use]
    pub fn committed_owner(&self) -> Option<&TransactionOwner> {
        self.staged_ops().find(|(_, action)| *action == StagedAction::Commit).map(|(owner, _)| owner)
    }

    fn check_staged_ops(&self) -> Result<(), Rejection> {
        let mut owners = BTreeSet::new();
        let mut commit_count = 0;
        for (owner, action) in self.staged_ops() {
            owner.check()?;
            if let StagedAction::Open { timeout_ms } = action {
                check_transaction_timeout(timeout_ms)?;
            }
            commit_count += usize::from(action == StagedAction::Commit);
            if !owners.insert(owner) || commit_count > 1 {
                return Err(Rejection::Malformed { what: InvalidRequestPart::Transaction });
            }
        }
        check_limit(InvalidRequestPart::StagedOps, owners.len(), STAGED_OPS_MAX)
    }

    /// Validates the ops. A branch may write each key only once, and may not both write and delete it.
    fn check(&self) -> Result<(), Rejection> {
        check_limit(InvalidRequestPart::Batches, self.batches.len(), TRANSACTION_BATCHES_MAX)?;
        self.check_staged_ops()?;
        let mut written = BTreeSet::new();
        for op in &self.ops {
            match op {
                Op::Put { key, .. } | Op::Add { key, .. }
                    if kinds::AUDIT_ENTRY.contains(key) || kinds::CLIENT_AUDIT_ENTRY.contains(key) =>
                {
                    return Err(Rejection::Malformed { what: InvalidRequestPart::Audit });
                }
                Op::Delete { keys, .. } if keys.intersection(&Namespace::AUDIT.all_keys()).is_some() => {
                    return Err(Rejection::Malformed { what: InvalidRequestPart::Audit });
                }
                Op::Put { key, .. } | Op::Add { key, .. } => {
                    check_key(key)?;
                    if !written.insert(&key[..]) {
                        return Err(Rejection::DuplicateKey { key: key.clone() });
                    }
                }
                Op::Delete { keys, .. } => keys.check()?,
                Op::Get(query) if query.at.is_some() => {
                    return Err(Rejection::Malformed { what: InvalidRequestPart::Revision });
                }
                Op::Get(query) => query.keys.check()?,
                // Reject a fence on a client-chosen lease id: if the id were reused, the old fencing token would become
                // valid again.
                Op::Fence { lease, .. }
                    if OpenSessionRequest::CLIENT_CHOSEN_IDS.contains(&ProducerId::from(*lease)) =>
                {
                    return Err(Rejection::Malformed { what: InvalidRequestPart::Sessions });
                }
                Op::Fence { scope, .. } | Op::Unfence(scope) => scope.check()?,
                Op::Staged(..) => {}
            }
        }

        // The fencing token is the revision that the transaction creates.
        let sets_fence = self.ops.iter().any(|op| matches!(op, Op::Fence { .. }));
        if sets_fence && written.is_empty() {
            return Err(Rejection::Malformed { what: InvalidRequestPart::Fence });
        }

        for op in &self.ops {
            if let Op::Delete { keys, .. } = op
                && let Some(key) = first_key_in_range(&written, keys)
            {
                return Err(Rejection::DuplicateKey { key: Bytes::copy_from_slice(key) });
            }
        }
        Ok(())
    }
}

fn first_key_in_range<'a>(written: &BTreeSet<&'a [u8]>, keys: &KeyRange) -> Option<&'a [u8]> {
    match keys {
        KeyRange::One(key) => written.get(&key[..]).copied(),
        KeyRange::Between { from, .. } => {
            let after = (Bound::Included(&from[..]), Bound::Unbounded);
            written.range::<[u8], _>(after).next().copied().filter(|key| keys.contains(key))
        }
    }
}
