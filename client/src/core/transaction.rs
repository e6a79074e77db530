//! The builder of a transaction, before it has sequence numbers.

use crate::protocol::{
    Compare, Epoch, IdempotencyKey, Op, ProducerId, Sequence, Token, TxnBranch, TxnRequest,
    batch::{BatchBuilder, BatchPushError, HEADER_BYTES, Record},
    encoding::encoded_size,
    limits::TRANSACTION_BATCHES_MAX,
    stored_batch::PREFIX_BYTES,
};

/// A transaction: compares, and the ops and records to apply atomically, depending on their result.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    when: Vec<Compare>,
    then: BranchBuilder,
    otherwise: BranchBuilder,
    /// The client's newest fencing token when the transaction was submitted, if it is queued before it gets its
    /// sequence numbers. No newer token is sent with it, because another lock holder may have written in between.
    pub(crate) newest_token_at_submit: Option<Token>,
}

#[derive(Clone, Debug, Default)]
struct BranchBuilder {
    ops: Vec<Op>,
    /// Invariant: no batch is empty, and adjacent batches have different topics.
    batches: Vec<BatchBuilder>,
}

impl BranchBuilder {
    fn push(&mut self, record: &Record) -> Result<(), BatchPushError> {
        if let Some(last) = self.batches.last_mut().filter(|last| last.topic() == record.topic.as_ref()) {
            return last.push(record);
        }
        if self.batches.len() == TRANSACTION_BATCHES_MAX {
            return Err(BatchPushError::TooManyBatches);
        }

        let mut batch = BatchBuilder::new();
        batch.push(record)?;
        self.batches.push(batch);
        Ok(())
    }

    fn record_count(&self) -> usize {
        self.batches.iter().map(BatchBuilder::record_count).sum()
    }

    fn estimated_bytes(&self) -> usize {
        let batches: usize = self.batches.iter().map(|batch| PREFIX_BYTES + batch.uncompressed_bytes()).sum();
        // The limit of a transaction allows for the prefix of one batch.
        encoded_size(&self.ops) + batches.saturating_sub(PREFIX_BYTES).max(HEADER_BYTES)
    }
}

impl Transaction {
    /// Creates an empty transaction.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a compare. If all compares succeed, the ops and records from `then` and `append` are applied. Otherwise
    /// those from `otherwise` and `append_otherwise` are.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.when.push(compare);
        self
    }

    /// Adds an op to execute if all compares succeed.
    #[must_use]
    pub fn then(mut self, op: Op) -> Self {
        self.then.ops.push(op);
        self
    }

    /// Adds an op to execute if a compare fails.
    #[must_use]
    pub fn otherwise(mut self, op: Op) -> Self {
        self.otherwise.ops.push(op);
        self
    }

    /// Adds a record to append if all compares succeed. The records may have different topics, and keep their order.
    ///
    /// # Errors
    ///
    /// Returns [`BatchPushError`] if the record is invalid or does not fit in its batch, or if the branch would
    /// have more than 1,024 batches. Each change of the topic starts a new batch.
    pub fn append(mut self, record: &Record) -> Result<Self, BatchPushError> {
        self.then.push(record)?;
        Ok(self)
    }

    /// Adds a record to append if a compare fails.
    ///
    /// # Errors
    ///
    /// Returns [`BatchPushError`] if the record is invalid or does not fit in its batch, or if the branch would
    /// have more than 1,024 batches. Each change of the topic starts a new batch.
    pub fn append_otherwise(mut self, record: &Record) -> Result<Self, BatchPushError> {
        self.otherwise.push(record)?;
        Ok(self)
    }

    /// Sets the timestamp of the records that have none.
    #[cfg(feature = "driver")]
    pub(crate) fn set_default_timestamp(&mut self, timestamp: i64) {
        self.then
            .batches
            .iter_mut()
            .chain(&mut self.otherwise.batches)
            .for_each(|batch| batch.set_default_timestamp(timestamp));
    }

    /// Returns the compares, in the order of [`FailedCompare::compare`](crate::protocol::FailedCompare::compare).
    #[must_use]
    pub fn compares(&self) -> &[Compare] {
        &self.when
    }

    /// Returns the number of sequence numbers that the transaction uses: one for itself, plus one for each record of
    /// the branch with more records.
    #[must_use]
    pub fn sequence_count(&self) -> u32 {
        let records = self.then.record_count().max(self.otherwise.record_count());
        u32::try_from(records).expect("the batches are bounded") + 1
    }

    /// Returns whether all ops are deletions.
    pub(crate) fn is_delete_only(&self) -> bool {
        self.then.ops.iter().chain(&self.otherwise.ops).all(|op| matches!(op, Op::Delete { .. }))
    }

    /// Returns the approximate encoded size in bytes.
    #[must_use]
    pub fn estimated_bytes(&self) -> usize {
        encoded_size(&self.when) + self.then.estimated_bytes() + self.otherwise.estimated_bytes()
    }

    /// Builds the request, with sequence numbers starting at `first`.
    #[must_use]
    #[doc(hidden)]
    pub fn into_request(self, producer: ProducerId, epoch: Epoch, first: Sequence) -> TxnRequest {
        let count = self.sequence_count();
        let end = first.plus(count.into());
        let branch = |branch: BranchBuilder| {
            let mut next = Sequence(end.0 - branch.record_count() as u64);
            let seal = |batch: BatchBuilder| {
                let first = next;
                next = first.plus(batch.record_count() as u64);
                batch.seal(producer, epoch, first)
            };
            TxnBranch { ops: branch.ops, batches: branch.batches.into_iter().map(seal).collect() }
        };

        let then = branch(self.then);
        let otherwise = branch(self.otherwise);
        let first_unacked = Sequence(0);
        let idempotency_key = None;
        TxnRequest {
            producer,
            epoch,
            first,
            count,
            first_unacked,
            idempotency_key,
            when: self.when,
            then,
            otherwise,
        }
    }

    /// Builds the request with an idempotency key instead of a producer. The transaction must not append records.
    #[must_use]
    #[doc(hidden)]
    pub fn into_idempotent_request(self, once: IdempotencyKey) -> TxnRequest {
        debug_assert_eq!(self.sequence_count(), 1, "records need a producer");
        TxnRequest { idempotency_key: Some(once), ..self.into_request(ProducerId(0), Epoch(0), Sequence(0)) }
    }
}
