//! A decoded transaction. `ops/txn.rs` evaluates it, `mvcc_reader.rs` executes its ops, and `fencing_tokens.rs` checks
//! its fencing tokens.

use sequor_protocol::{
    Compare, Epoch, FailedCompare, IdempotencyKey, InvalidRequestPart, KeyRange, Offset, Op, OpResult,
    ProducerId, Rejection, Sequence, TransactionResult, TxnBranch, TxnRequest,
    batch::Batch,
    limits::{KV_BYTES_MAX, STAGED_COMMIT_BYTES_MAX, check_limit},
    stored_batch::PREFIX_BYTES,
};
use xxhash_rust::xxh3::xxh3_128;

use super::{
    evaluated_txn::{Commit, TxnOutcome},
    fences::next_fencing_token,
    mvcc_reader::{COUNTER_BYTES_MAX, KvReader},
};
use crate::entry_effects::{EFFECT_HEADER_BYTES, u64_at, validate_batch};

/// Maximum overhead in bytes of one key write in the log, beyond what the client sent.
const WRITE_OVERHEAD_BYTES: usize = 24;
/// Maximum encoded size of a lease id in bytes.
const LEASE_BYTES_MAX: usize = 10;

/// A decoded and validated transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The transaction request as the client sent it.
    pub request: TxnRequest,
    /// The records that the `then` branch appends.
    then_batches: Vec<Batch>,
    otherwise_batches: Vec<Batch>,
    /// Digest of the compares and both branches, which identifies a retry.
    pub(crate) digest: [u8; 16],
    /// Maximum size in bytes of the transaction in an entry.
    pub(crate) encoded_bytes_max: usize,
}

impl Transaction {
    /// Decodes and validates a transaction, independently of any state.
    ///
    /// # Errors
    /// Returns [`Rejection::Malformed`] if its producer fields or sequence numbers are inconsistent,
    /// [`Rejection::TooLarge`] if it exceeds the size limit, or the rejection for an invalid batch.
    pub(crate) fn from_request(request: TxnRequest) -> Result<Self, Rejection> {
        let then_batches = parse_branch_batches(&request.then, &request)?;
        let otherwise_batches = parse_branch_batches(&request.otherwise, &request)?;
        let records = record_count(&then_batches).max(record_count(&otherwise_batches));
        let has_no_producer =
            (request.producer, request.epoch, request.first) == (ProducerId(0), Epoch(0), Sequence(0));
        if request.count != records.saturating_add(1)
            || request.idempotency_key.is_some() && (records > 0 || !has_no_producer)
        {
            return Err(Rejection::Malformed { what: InvalidRequestPart::Transaction });
        }

        let ops = request.then.ops.len().max(request.otherwise.ops.len());
        let content = (&request.when, &request.then, &request.otherwise);
        let bytes = sequor_protocol::encoding::encoded_size(&content);
        crate::cpu_cost::charge_units(
            (request.when.len() + ops + bytes / crate::cpu_cost::BYTES_PER_UNIT) as u64,
        );

        let implicit_bytes = request.then.ops.iter().chain(&request.otherwise.ops).map(|op| match op {
            Op::Add { .. } => COUNTER_BYTES_MAX + LEASE_BYTES_MAX,
            Op::Put { keeps_lease: true, .. } => LEASE_BYTES_MAX,
            Op::Staged(..) => EFFECT_HEADER_BYTES,
            _ => 0,
        });

        // The margin of an entry has room for the prefix of one batch.
        let prefixes = PREFIX_BYTES * then_batches.len().max(otherwise_batches.len()).saturating_sub(1);
        let encoded_bytes_max =
            bytes + implicit_bytes.sum::<usize>() + WRITE_OVERHEAD_BYTES * (ops + 4) + prefixes + 80;
        let commits_staged = request.then.committed_owner().or(request.otherwise.committed_owner()).is_some();
        let limit = if commits_staged { STAGED_COMMIT_BYTES_MAX } else { KV_BYTES_MAX };
        check_limit(InvalidRequestPart::Transaction, encoded_bytes_max, limit)?;

        let content = postcard::to_extend(&content, Vec::with_capacity(bytes))
            .expect("a decoded request is serializable");
        Ok(Self {
            digest: xxh3_128(&content).to_le_bytes(),
            request,
            then_batches,
            otherwise_batches,
            encoded_bytes_max,
        })
    }

    /// Returns the id that orders this transaction with other requests: its producer's id. Without a producer, the id
    /// is derived from the idempotency key, in a range that no producer uses.
    pub fn ordering_id(&self) -> ProducerId {
        match self.request.idempotency_key {
            Some(IdempotencyKey { id, .. }) => ProducerId(u64_at(&id, 0) | 1 << 63),
            None => self.request.producer,
        }
    }

    pub(crate) fn end_sequence(&self) -> Sequence {
        self.request.first.plus(self.request.count.into())
    }

    /// Returns the `then` branch if all compares hold, and otherwise the `otherwise` branch, with its records.
    pub(crate) fn selected_branch(&self, holds: bool) -> (&TxnBranch, &[Batch]) {
        if holds {
            (&self.request.then, &self.then_batches)
        } else {
            (&self.request.otherwise, &self.otherwise_batches)
        }
    }

    /// Iterates over the keys on whose earlier versions the response with this outcome may depend.
    pub(crate) fn keys_read(&self, outcome: TxnOutcome) -> impl Iterator<Item = KeyRange> {
        let (branch, _) = self.selected_branch(outcome.failed_compare_index.is_none());
        let of_ops = branch.ops.iter().filter_map(|op| match op {
            Op::Get(query) => Some(query.keys.clone()),
            Op::Delete { keys, .. } => Some(keys.clone()),
            Op::Put { key, previous: true, .. } | Op::Add { key, .. } => Some(KeyRange::One(key.clone())),
            Op::Put { .. } | Op::Fence { .. } | Op::Unfence(_) | Op::Staged(..) => None,
        });
        self.request.when.iter().filter_map(Compare::keys).cloned().chain(of_ops)
    }

    /// Builds the commit to log, after `reader` has executed the transaction with the response `response`.
    /// `staged_records` is the size of the staged transaction that it commits, if any.
    pub(crate) fn build_commit(
        &self,
        reader: KvReader<'_>,
        response: &TransactionResult,
        staged_records: Option<u64>,
        effect_count: usize,
    ) -> Commit {
        let request = &self.request;
        let (_, batches) = self.selected_branch(response.failed_compare.is_none());
        let numeric_result = response.results.iter().find_map(|result| match result {
            OpResult::Deleted { count: numeric_result, .. } | OpResult::Added { sum: numeric_result } => {
                Some(*numeric_result)
            }
            _ => None,
        });

        Commit {
            producer: request.producer,
            epoch: request.epoch,
            first_sequence: request.first,
            sequence_count: request.count - record_count(batches),
            effect_count: effect_count as u16,
            first_unacked: request.first_unacked,
            idempotency_key: request.idempotency_key,
            request_digest: self.digest,
            failed_compare_index: response
                .failed_compare
                .as_ref()
                .map(|failed_compare| failed_compare.compare),
            delete_count_or_sum: staged_records.or(numeric_result).unwrap_or_default(),
            ..reader.into_commit()
        }
    }

    /// Rebuilds the response to a duplicate from the stored outcome, without reading any key. `end` is the end offset
    /// before the original transaction.
    pub(crate) fn duplicate_response(
        &self,
        TxnOutcome { base_revision, failed_compare_index, has_writes, delete_count_or_sum }: TxnOutcome,
        end: Offset,
    ) -> TransactionResult {
        let (branch, batches) = self.selected_branch(failed_compare_index.is_none());
        let mut delete_count_or_sum = Some(delete_count_or_sum);
        let staged_records = branch.committed_owner().and_then(|_| delete_count_or_sum.take()).unwrap_or(0);
        let record_count = staged_records + u64::from(record_count(batches));
        let mut result = |op: &Op| match op {
            Op::Put { previous: false, .. } => Some(OpResult::Put { previous: None }),
            Op::Delete { previous, .. } => {
                let count = delete_count_or_sum.take().filter(|_| !previous)?;
                Some(OpResult::Deleted { count, previous: Vec::new() })
            }
            Op::Add { .. } => Some(OpResult::Added { sum: delete_count_or_sum.take()? }),
            Op::Fence { .. } => Some(OpResult::Fenced { token: next_fencing_token(base_revision) }),
            Op::Unfence(_) => Some(OpResult::Unfenced),
            Op::Staged(..) => Some(OpResult::Staged),
            Op::Put { .. } | Op::Get(_) => None,
        };

        TransactionResult {
            failed_compare: failed_compare_index.map(|compare| FailedCompare { compare, found: None }),
            results: branch.ops.iter().map(|op| result(op).unwrap_or(OpResult::Unavailable)).collect(),
            revision: base_revision.plus(has_writes.into()),
            offset: (record_count > 0).then_some(end),
            topic_offsets: Vec::new(),
            end: end.plus(record_count),
            duplicate: true,
        }
    }
}

/// Returns the number of records in the batches of a branch.
pub(crate) fn record_count(batches: &[Batch]) -> u32 {
    batches.iter().map(Batch::record_count).sum()
}

/// Validates the batches of a branch. They must use the last of the transaction's sequence numbers, in order.
fn parse_branch_batches(branch: &TxnBranch, request: &TxnRequest) -> Result<Vec<Batch>, Rejection> {
    let malformed = Rejection::Malformed { what: InvalidRequestPart::Transaction };
    let mut batches = Vec::new();
    let mut end = request.first.plus(request.count.into());
    let mut bytes = 0;
    for batch in branch.batches.iter().rev() {
        let (batch, decompressed_bytes) = validate_batch(batch.clone())?;
        // Compression must not multiply the work of a request by the number of its batches.
        bytes += decompressed_bytes;
        check_limit(InvalidRequestPart::Transaction, bytes, KV_BYTES_MAX)?;
        let is_same_producer =
            (batch.producer(), batch.epoch(), batch.end_sequence()) == (request.producer, request.epoch, end);
        if !is_same_producer || batch.first_sequence() <= request.first {
            return Err(malformed);
        }
        end = batch.first_sequence();
        batches.push(batch);
    }

    batches.reverse();
    Ok(batches)
}
