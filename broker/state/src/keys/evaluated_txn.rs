//! The logged result of a transaction. No client sends a `Commit`: the leader builds it from a `TxnRequest`
//! (`ops/txn.rs`).

use bytes::Bytes;
use sequor_protocol::{Epoch, FenceScope, IdempotencyKey, ProducerId, Revision, Sequence};
use serde::{Deserialize, Serialize};

use super::kv::KeyWrite;
use crate::state_hash::StateHash;

/// The writes of an evaluated transaction, as stored in the log.
///
/// The log holds only the transaction's result, not its compares, its reads or the branch that was not taken. The
/// values come last, as plain bytes, so that the state can refer to each one by its offset in the entry.
///
/// If the transaction appended records, they follow as ordinary batches in the same entry, so log readers need not
/// know about transactions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The producer that sent the transaction.
    pub producer: ProducerId,
    /// The producer's epoch.
    pub epoch: Epoch,
    /// The transaction's first sequence number.
    pub first_sequence: Sequence,
    /// Number of sequence numbers that the transaction uses, excluding those of its records.
    pub sequence_count: u32,
    /// Number of further effects of the transaction, which directly follow this one: its placements, its changes of
    /// staged transactions, and its batches.
    pub effect_count: u16,
    /// The lowest sequence number that the producer may still retry.
    pub first_unacked: Sequence,
    /// The idempotency key of a transaction without a producer. The fields above are then 0.
    pub idempotency_key: Option<IdempotencyKey>,
    /// Digest of the whole request. A retry has the same digest.
    pub request_digest: [u8; 16],
    /// The revision at which the leader evaluated the transaction.
    pub base_revision: Revision,
    /// Zero-based index of the compare that failed, if any.
    pub failed_compare_index: Option<u32>,
    /// The number of staged records, if the transaction commits a staged one. Otherwise the result of the first delete
    /// or add op: the number of deleted keys, or the new sum.
    pub delete_count_or_sum: u64,
    /// The writes to keys, in the order of the ops.
    pub key_writes: Vec<KeyWrite>,
    /// The scopes that the transaction fences, each with the holder's lease; `None` removes the fence. The fencing
    /// token is the revision that the transaction creates.
    pub fence_changes: Vec<(FenceScope, Option<ProducerId>)>,
    /// The written values, concatenated.
    #[serde(skip)]
    pub concatenated_values: Bytes,
    /// Byte offset of the values in the entry's data.
    #[serde(skip)]
    pub values_byte_offset: usize,
}

/// A summary of a committed transaction, from which the leader can respond to a duplicate even if the keys that it read
/// are no longer readable. The fields are those of [`Commit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnOutcome {
    pub(crate) base_revision: Revision,
    pub(crate) failed_compare_index: Option<u32>,
    /// Whether the transaction created a new revision.
    pub(crate) has_writes: bool,
    pub(crate) delete_count_or_sum: u64,
}

impl TxnOutcome {
    /// Returns the outcome's contribution to the state hash.
    pub(crate) fn state_hash(self) -> StateHash {
        let failed_compare =
            self.failed_compare_index.map_or(0, |failed_compare| u64::from(failed_compare) + 1);
        StateHash::of_numbers([
            self.base_revision.0,
            failed_compare,
            self.has_writes.into(),
            self.delete_count_or_sum,
        ])
    }
}

impl Commit {
    /// Creates a commit that no client requested, such as an audit record or a key imported from another system.
    pub fn new_internal(
        base_revision: Revision,
        key_writes: Vec<KeyWrite>,
        concatenated_values: Bytes,
    ) -> Self {
        Self {
            producer: ProducerId(0),
            epoch: Epoch(0),
            first_sequence: Sequence(0),
            sequence_count: 0,
            effect_count: 0,
            first_unacked: Sequence(0),
            idempotency_key: None,
            request_digest: [0; 16],
            base_revision,
            failed_compare_index: None,
            delete_count_or_sum: 0,
            key_writes,
            fence_changes: Vec::new(),
            concatenated_values,
            values_byte_offset: 0,
        }
    }

    /// Returns the summary that the state keeps for deduplication.
    pub(crate) fn outcome(&self) -> TxnOutcome {
        TxnOutcome {
            base_revision: self.base_revision,
            failed_compare_index: self.failed_compare_index,
            has_writes: !self.key_writes.is_empty(),
            delete_count_or_sum: self.delete_count_or_sum,
        }
    }

    /// Returns whether the leader created this commit itself, without a client request, as for an audit record.
    pub fn is_internal(&self) -> bool {
        self.producer == ProducerId(0) && self.idempotency_key.is_none()
    }
}
