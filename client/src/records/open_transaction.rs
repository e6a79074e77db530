//! Transactions whose records need not fit into one request: begin, append, and then commit or abort.
//!
//! The records are *staged*: the brokers log their batches without offsets. The commit is an ordinary [`Transaction`]
//! with one more op, which assigns the offsets. All of these writes use the producer's sequence numbers, so they are
//! deduplicated, and a delayed one cannot reach a later transaction.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use tokio::sync::OwnedMutexGuard;

use crate::{
    AckFuture, AppendError, Producer, Transaction,
    protocol::{
        Op, StageTarget, StagedAction, Token, TransactionOwner, TransactionResult,
        batch::{BatchBuilder, BatchPushError, Record},
        check_transaction_timeout,
        limits::BATCH_RECORDS_MAX,
    },
};

/// Number of bytes from which the unfinished batches of all topics are sent.
const BUFFERED_BYTES_MAX: usize = 8 << 20;

/// A transaction that takes up to 256 MiB of records, for any topics. Created by [`Producer::begin`].
///
/// Readers see all of its records or none. They get contiguous offsets at the commit, grouped by topic, and keep their
/// order within each topic. Until then, the transaction delays no reader and no other writer.
///
/// ```no_run
/// use sequor_client::{Compare, Op, Record, Transaction};
///
/// # async fn example(producer: sequor_client::Producer) -> Result<(), Box<dyn std::error::Error>> {
/// let mut import = producer.begin().await?;
/// for number in 0..1_000_000 {
///     import.append(Record::new(format!("order {number}")).with_topic("orders")).await?;
/// }
///
/// // The compare makes a second run write nothing.
/// let once = Transaction::new().when(Compare::absent("imported")).then(Op::put("imported", "yes"));
/// println!("written: {}", import.commit_with(once).await?.failed_compare.is_none());
/// # Ok(())
/// # }
/// ```
///
/// After any error, the transaction cannot be committed. Dropping it aborts it. The brokers also abort it if its
/// timeout elapses, if its producer is opened again, or if the producer's session ends.
///
/// The records use the producer's sequence numbers, which an abort of the transaction aborts too. Writers that count
/// their input by sequence numbers, such as [`Client::append_once`], then reject the producer name.
///
/// [`Client::append_once`]: crate::Client::append_once
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct OpenTransaction {
    producer: Producer,
    _transaction_lock: OwnedMutexGuard<()>,
    timeout_ms: u64,
    /// Whether the brokers may have the transaction: a batch was submitted, and no commit or abort has ended it.
    is_staged: bool,
    /// The client's newest fencing token at the start. Another lock holder may have written before a newer one.
    newest_token: Token,
    unsent_batches: BTreeMap<Option<Arc<str>>, BatchBuilder>,
    unsent_bytes: usize,
    pending_acks: VecDeque<AckFuture>,
    failure: Option<AppendError>,
}

impl Producer {
    /// Begins a transaction with a timeout of [`OpenTransaction::DEFAULT_TIMEOUT`].
    ///
    /// A producer has one open transaction at a time, so this call waits until the previous one has ended. The
    /// producer's other writes are not part of the transaction.
    ///
    /// # Errors
    ///
    /// Returns [`AppendError::TransactionInProgress`] if the previous transaction is still open after the request
    /// timeout, and [`AppendError::Fenced`], [`AppendError::Broken`] or [`AppendError::AlreadyClosed`] if the producer
    /// cannot write any more. Returns [`AppendError::ExternalSequence`] if it was opened with `keep_sequence` or
    /// `from_sequence`.
    #[doc(alias = "begin_transaction")]
    pub async fn begin(&self) -> Result<OpenTransaction, AppendError> {
        self.begin_with_timeout(OpenTransaction::DEFAULT_TIMEOUT).await
    }

    /// Like [`Producer::begin`], with a timeout from 1 ms to two hours. It starts when the brokers get the first batch.
    ///
    /// # Errors
    ///
    /// Fails like [`Producer::begin`], and returns [`AppendError::Rejected`] if the timeout is out of range.
    pub async fn begin_with_timeout(&self, timeout: Duration) -> Result<OpenTransaction, AppendError> {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        check_transaction_timeout(timeout_ms).map_err(AppendError::Rejected)?;
        let transaction_lock = self.lock_transaction().await?;
        self.check_writable()?;
        Ok(OpenTransaction {
            producer: self.clone(),
            _transaction_lock: transaction_lock,
            timeout_ms,
            is_staged: false,
            newest_token: self.client().highest_fencing_token(),
            unsent_batches: BTreeMap::new(),
            unsent_bytes: 0,
            pending_acks: VecDeque::new(),
            failure: None,
        })
    }
}

impl OpenTransaction {
    /// The timeout of a transaction that [`Producer::begin`] starts: one hour.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3600);

    /// Adds a record. The call collects records into batches, and waits only for backpressure.
    ///
    /// # Errors
    ///
    /// Nothing of the transaction is written after an error, and all later calls return it again:
    ///
    /// - [`AppendError::Record`] if the record exceeds a size limit.
    /// - [`AppendError::Rejected`] if a broker has rejected an earlier batch. The rejection is
    ///   [`Rejection::Transaction`](crate::Rejection::Transaction) if the transaction is too large, has expired or was
    ///   aborted.
    /// - [`AppendError::TimedOut`] if an earlier batch has timed out.
    /// - [`AppendError::TransactionInterrupted`] if an earlier call was cancelled.
    /// - [`AppendError::Fenced`], [`AppendError::Broken`] or [`AppendError::AlreadyClosed`] if the producer cannot
    ///   write any more.
    pub async fn append(&mut self, record: Record) -> Result<(), AppendError> {
        self.start_step()?;
        let pushed = self.push(record).await;
        self.finish_step(pushed)
    }

    /// Sends the collected records, and waits until a quorum has stored all batches. They stay invisible.
    ///
    /// # Errors
    ///
    /// Fails like [`OpenTransaction::append`].
    pub async fn flush(&mut self) -> Result<(), AppendError> {
        self.start_step()?;
        let flushed = async {
            self.send_all_batches().await?;
            while let Some(ack) = self.pending_acks.front_mut() {
                let staged = ack.await;
                self.pending_acks.pop_front();
                staged?;
            }
            Ok(())
        };
        let flushed = flushed.await;
        self.finish_step(flushed)
    }

    /// Commits the records, and waits until the commit is durable on a quorum. They have the offsets from
    /// [`TransactionResult::offset`] up to [`TransactionResult::end`].
    ///
    /// # Errors
    ///
    /// Fails like [`OpenTransaction::commit_with`].
    pub async fn commit(self) -> Result<TransactionResult, AppendError> {
        self.commit_with(Transaction::new()).await
    }

    /// Commits the records atomically with the ops and records of `transaction`, which may have 512 KiB. If one of its
    /// compares fails, the records are aborted instead. That is not an error: the response reports it.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`OpenTransaction::append`], after which nothing is written. After
    /// [`AppendError::Unknown`] or [`AppendError::Closed`], either all records are written or none. To find out which,
    /// write a key in `transaction`, and compare it in the next attempt.
    pub async fn commit_with(
        mut self,
        mut transaction: Transaction,
    ) -> Result<TransactionResult, AppendError> {
        self.flush().await?;
        transaction.newest_token_at_submit = Some(self.newest_token);
        if self.is_staged {
            transaction =
                transaction.then(self.op(StagedAction::Commit)).otherwise(self.op(StagedAction::Abort));
        }

        let mut done = self.producer.transact(transaction).await?;
        if mem::take(&mut self.is_staged) {
            done.results.pop();
        }
        Ok(done)
    }

    /// Discards the records, and waits until the brokers have released them.
    ///
    /// # Errors
    ///
    /// Fails like [`Producer::transact`]. No record becomes visible in that case either, but the brokers may keep the
    /// batches until the timeout.
    pub async fn abort(mut self) -> Result<(), AppendError> {
        // A failure that nobody has received would count as lost records.
        for ack in mem::take(&mut self.pending_acks) {
            let _irrelevant = ack.await;
        }
        if self.is_staged {
            let aborted = self.producer.transact(Transaction::new().then(self.op(StagedAction::Abort))).await;
            self.is_staged = false;
            aborted?;
        }
        Ok(())
    }

    pub(crate) fn producer(&self) -> &Producer {
        &self.producer
    }

    fn op(&self, action: StagedAction) -> Op {
        Op::Staged(TransactionOwner::Producer(self.producer.initial_state().id), action)
    }

    /// Makes the transaction fail unless [`OpenTransaction::finish_step`] follows. A cancelled step can lose a batch.
    fn start_step(&mut self) -> Result<(), AppendError> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        self.failure = Some(AppendError::TransactionInterrupted);
        Ok(())
    }

    fn finish_step(&mut self, result: Result<(), AppendError>) -> Result<(), AppendError> {
        // Whether a batch was staged does not matter, because the transaction is never committed.
        self.failure = result.err().map(|error| match error {
            AppendError::Unknown { last, source } => AppendError::TimedOut { last, source },
            AppendError::Closed => AppendError::AlreadyClosed,
            definite => definite,
        });
        self.failure.clone().map_or(Ok(()), Err)
    }

    async fn push(&mut self, record: Record) -> Result<(), AppendError> {
        let mut pushed = self.push_to_batch(&record);
        if pushed == Err(BatchPushError::Full) {
            self.send_batch(&record.topic).await?;
            pushed = self.push_to_batch(&record);
        }
        if let Err(error) = pushed {
            let BatchPushError::Record(rejection) = error else { unreachable!("an empty batch is not full") };
            return Err(AppendError::Record(rejection));
        }

        if self.unsent_bytes >= BUFFERED_BYTES_MAX {
            self.send_all_batches().await?;
        }
        Ok(())
    }

    fn push_to_batch(&mut self, record: &Record) -> Result<(), BatchPushError> {
        let new_batch = || BatchBuilder::with_limits(BATCH_RECORDS_MAX, self.producer.batch_bytes());
        let batch = self.unsent_batches.entry(record.topic.clone()).or_insert_with(new_batch);
        let bytes_before = if batch.is_empty() { 0 } else { batch.uncompressed_bytes() };
        batch.push(record)?;
        self.unsent_bytes += batch.uncompressed_bytes() - bytes_before;
        Ok(())
    }

    async fn send_all_batches(&mut self) -> Result<(), AppendError> {
        while let Some(topic) = self.unsent_batches.keys().next().cloned() {
            self.send_batch(&topic).await?;
        }
        Ok(())
    }

    /// Submits the unsent batch of a topic. Fails if an earlier batch has failed.
    async fn send_batch(&mut self, topic: &Option<Arc<str>>) -> Result<(), AppendError> {
        while let Some(staged) = self.pending_acks.front_mut().and_then(FutureExt::now_or_never) {
            self.pending_acks.pop_front();
            staged?;
        }

        let Some(batch) = self.unsent_batches.remove(topic) else { return Ok(()) };
        self.unsent_bytes -= batch.uncompressed_bytes();
        let target = if mem::replace(&mut self.is_staged, true) {
            StageTarget::Continue
        } else {
            StageTarget::Begin { timeout_ms: self.timeout_ms }
        };
        self.pending_acks.push_back(self.producer.stage_batch(batch, target).await?);
        Ok(())
    }
}

impl Drop for OpenTransaction {
    fn drop(&mut self) {
        // If this abort fails, the producer's next transaction or the timeout ends the transaction.
        if self.is_staged {
            self.producer.try_transact_detached(Transaction::new().then(self.op(StagedAction::Abort)));
        }
    }
}
