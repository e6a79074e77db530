//! The producer API, which appends records to the log.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    sync::{MutexGuard, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, oneshot},
    task::unconstrained,
    time::{Instant, timeout},
};

use crate::{
    client::Client,
    core::{LocalProducerId, TargetBroker, Transaction},
    error::{AppendError, CallError},
    locks::suspend_aware_clock::Stopwatch,
    network::driver_commands::{DriverCommand, DroppedHandle, OpenedProducer},
    protocol::{
        self, CompressionCodec, Epoch, KeepAliveRequest, StageTarget, TransactionResult,
        batch::{BatchBuilder, BatchPushError, Record},
    },
    records::{
        ack_waiters::{CallerResult, InFlightPermits, ResultSender, WriteWaiter},
        append_result::{AppendAck, LostRecordRange},
        record_accumulator::{SharedProducerState, WriteSubmission},
    },
};

/// Bytes that each record counts towards `in_flight_bytes_max` in addition to its content.
const RECORD_OVERHEAD_BYTES: usize = 64;
/// The same for a record with another topic than the previous one, which starts a batch. A longer queue of such batches
/// would take several times the limit in memory, and be slower.
const BATCH_OVERHEAD_BYTES: usize = 4 << 10;

/// Returns the number of bytes that a record counts towards `in_flight_bytes_max`, and updates `last_topic`.
fn in_flight_size_bytes(record: &Record, last_topic: &mut Option<Arc<str>>) -> usize {
    let starts_batch = record.topic != *last_topic;
    if starts_batch {
        last_topic.clone_from(&record.topic);
    }
    let headers: usize = record.headers.iter().map(crate::Header::memory_bytes).sum();
    let content = [&record.key, &record.value].into_iter().flatten().map(bytes::Bytes::len);
    content.sum::<usize>() + headers + if starts_batch { BATCH_OVERHEAD_BYTES } else { RECORD_OVERHEAD_BYTES }
}

/// A future that resolves to the outcome of a batch or record. Dropping it does not cancel the write.
#[derive(Debug)]
#[must_use = "await the acknowledgement to learn whether the records were written"]
pub struct AckFuture {
    outcome: oneshot::Receiver<CallerResult>,
}

impl Future for AckFuture {
    type Output = Result<AppendAck, AppendError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = Pin::new(&mut self.outcome).poll(context);
        outcome.map(|outcome| outcome.unwrap_or(Err(AppendError::Closed)))
    }
}

/// The options of a producer that its handle applies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerSettings {
    pub(crate) request_timeout: Duration,
    pub(crate) in_flight_bytes_max: usize,
    pub(crate) in_flight_batches_max: usize,
    pub(crate) codec: CompressionCodec,
    /// Whether the sequence numbers identify something outside the log.
    pub(crate) has_external_sequence: bool,
}

/// An open, idempotent producer. Its clones are the same producer. Records appear in the log in the order of the calls,
/// which for concurrent calls is the order in which their futures are first polled.
///
/// Many batches can be in flight. The client retries each batch until its request timeout, and the brokers deduplicate
/// the retries, so a leader change only causes a pause.
///
/// ```no_run
/// use sequor_client::Record;
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let producer = client.producer("orders").open().await?;
/// let ack = producer.append(Record::new("tea").with_topic("orders").with_key("table 4")).await?;
/// println!("written at offset {}", ack.first_offset);
///
/// // One atomic batch.
/// producer.append_batch(["coffee", "cake"].map(|text| Record::new(text).with_topic("orders"))).await?;
///
/// // For throughput: queue many records, and check them all with one flush.
/// for number in 0..100_000 {
///     drop(producer.send(Record::new(format!("order {number}")).with_topic("orders")).await?);
/// }
/// producer.flush().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Failures
///
/// If a batch fails or times out, the client aborts its sequence numbers, and the producer continues with later
/// records, also after an outage. Check [`AppendError::outcome`] before you append the failed records again: that is a
/// new write, which duplicates them if their outcome was *unknown*. [`Client::elected_producer`] and
/// [`Client::append_once`] resume without that risk.
///
/// The producer cannot continue if it is fenced, if its session has expired, or after any failure with
/// [`keep_sequence`](crate::ProducerBuilder::keep_sequence). Open it again in these cases.
///
/// Dropping the producer cancels nothing: the client retries the batches that it has accepted until their deadline.
/// [`Client::close`] waits for them.
#[derive(Clone, Debug)]
pub struct Producer {
    inner: Arc<ProducerInner>,
}

#[derive(Debug)]
struct ProducerInner {
    local_id: LocalProducerId,
    initial_state: protocol::ProducerInfo,
    shared: Arc<SharedProducerState>,
    /// For an anonymous producer: the session's TTL, and the time since it was opened or last renewed by
    /// [`Producer::is_alive`].
    session_ttl_and_age: Option<(Duration, Mutex<Stopwatch>)>,
    client: Client,
    settings: ProducerSettings,
    in_flight_batch_permits: Arc<Semaphore>,
    in_flight_byte_permits: Arc<Semaphore>,
    /// A FIFO lock that a call holds while it waits for capacity, so that no later call overtakes it. It guards the
    /// topic of the last record from `send`.
    call_order_lock: tokio::sync::Mutex<Option<Arc<str>>>,
    /// Held by the producer's staged transaction until its commit or abort is queued.
    transaction_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Producer {
    /// Creates the handle of an open producer. `session` has an anonymous producer's TTL, and the time since the
    /// request to open it was sent.
    pub(crate) fn new(
        client: Client,
        opened: OpenedProducer,
        session: Option<(Duration, Stopwatch)>,
        settings: ProducerSettings,
    ) -> Self {
        let inner = ProducerInner {
            local_id: opened.local_id,
            initial_state: opened.state,
            shared: opened.shared,
            session_ttl_and_age: session.map(|(ttl, opened_at)| (ttl, Mutex::new(opened_at))),
            client,
            settings,
            in_flight_batch_permits: Arc::new(Semaphore::new(settings.in_flight_batches_max)),
            in_flight_byte_permits: Arc::new(Semaphore::new(settings.in_flight_bytes_max)),
            call_order_lock: tokio::sync::Mutex::default(),
            transaction_lock: Arc::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the producer's state on the brokers at the time it was opened, including its next sequence number and
    /// its latest batches.
    #[must_use]
    pub fn initial_state(&self) -> &protocol::ProducerInfo {
        &self.inner.initial_state
    }

    /// Returns the current size limit in bytes of the batches that [`Producer::send`] builds. Use it for your own
    /// batches too, unless they must be atomic.
    ///
    /// Every write to the cluster waits for the batches before it. So the limit is what the cluster acknowledges in
    /// 200 ms plus two round trips: at least 128 KiB, and at most the [setting](crate::ProducerBuilder::batch_bytes).
    #[must_use]
    pub fn batch_bytes(&self) -> usize {
        self.inner.shared.batch_bytes_limit()
    }

    /// Returns the producer's epoch.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.inner.initial_state.epoch
    }

    /// Returns whether the producer's session is alive. Always `true` for a named producer. Returns immediately if at
    /// least two thirds of the TTL are guaranteed to remain; otherwise sends a keep-alive.
    ///
    /// Call this before a write if the program may have been paused or disconnected. In an expired session, the outcome
    /// of a write whose response is lost cannot be determined. A new session avoids that.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::TimedOut`] if the keep-alive times out, [`CallError::Rejected`] if a broker rejects it, and
    /// [`CallError::Closed`] if the client is closed.
    pub async fn is_alive(&self) -> Result<bool, CallError> {
        self.is_alive_with_timeout(self.inner.settings.request_timeout).await
    }

    /// Returns whether the producer has no session, or two thirds of its TTL are guaranteed to remain.
    pub(crate) fn is_recently_renewed(&self) -> bool {
        self.inner.session_ttl_and_age.as_ref().is_none_or(|(ttl, renewed)| {
            renewed.lock().unwrap_or_else(PoisonError::into_inner).elapsed() <= *ttl / 3
        })
    }

    pub(crate) async fn is_alive_with_timeout(&self, timeout: Duration) -> Result<bool, CallError> {
        let Some((_, renewed)) = &self.inner.session_ttl_and_age else { return Ok(true) };
        let renewed = || renewed.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.is_recently_renewed() {
            let sent_at = Stopwatch::start(self.inner.client.config());
            let renewal = KeepAliveRequest { sessions: vec![self.inner.initial_state.id] };
            match self.inner.client.call_with_timeout(renewal, TargetBroker::Leader, timeout).await {
                Ok(alive) if alive.ttls_ms == [0] => return Ok(false),
                Ok(_) => *renewed() = sent_at,
                // `is_alive` is a read from the caller's point of view, so report a timeout rather than an unknown
                // outcome.
                Err(CallError::Unknown { last, source }) => {
                    return Err(CallError::TimedOut { last, source });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Returns the error of all later writes, if the producer cannot write any more.
    pub(crate) fn check_writable(&self) -> Result<(), AppendError> {
        self.inner.shared.fatal_error.get().cloned().map_or(Ok(()), Err)
    }

    /// Rejects all writes that the client has not started yet.
    pub(crate) fn reject_further_writes(&self) {
        let _set_before = self.inner.shared.fatal_error.set(AppendError::Broken);
    }

    /// Waits until the producer cannot write any more.
    pub(crate) async fn wait_for_fatal_error(&self) {
        self.inner.shared.fatal_error.wait().await;
    }

    /// Appends a record, and waits until it is durable on a quorum.
    ///
    /// For throughput, use [`Producer::send`], which does not wait for each outcome.
    ///
    /// Cancelling this call, for example with `tokio::time::timeout`, does not cancel the write, so a second call would
    /// duplicate the record. Set a [`request_timeout`](crate::ProducerBuilder::request_timeout) instead.
    ///
    /// # Errors
    ///
    /// The record was not written:
    ///
    /// - [`AppendError::Record`] if it exceeds a size limit.
    /// - [`AppendError::Fenced`] if another client has opened the name, or the lock that protects it has ended.
    /// - [`AppendError::Broken`] if an earlier failure has made the producer unusable.
    /// - [`AppendError::Rejected`] if a broker rejected it for another reason.
    /// - [`AppendError::TimedOut`] if the request timed out.
    /// - [`AppendError::AlreadyClosed`] if the client is closed.
    ///
    /// The record was or may have been written:
    ///
    /// - [`AppendError::Unknown`] if the outcome is still unknown at the deadline.
    /// - [`AppendError::Closed`] if the client was closed before the outcome was known.
    /// - [`AppendError::AlreadyCommitted`] if its sequence number was written so long ago that the brokers cannot
    ///   compare its content.
    #[doc(alias = "produce", alias = "publish")]
    pub async fn append(&self, record: Record) -> Result<AppendAck, AppendError> {
        // A call that yielded during its turn would block all later calls until its caller polls it again.
        unconstrained(self.send(record)).await?.await
    }

    /// Appends records as one atomic batch with consecutive offsets, and waits until it is durable on a quorum. A batch
    /// holds at most 65,536 records and 1,088 KiB. Cancelling this call does not cancel the write.
    ///
    /// # Errors
    ///
    /// Returns [`AppendError::Empty`] if there are no records, [`AppendError::MixedTopics`] if their topics differ, and
    /// [`AppendError::BatchTooLarge`] if they do not fit in one batch. The other errors are those of
    /// [`Producer::append`], and apply to the whole batch.
    pub async fn append_batch(
        &self,
        records: impl IntoIterator<Item = Record>,
    ) -> Result<AppendAck, AppendError> {
        self.queue_batch(records).await?.await
    }

    /// Queues records as one batch, and returns a future for its outcome.
    pub(crate) async fn queue_batch(
        &self,
        records: impl IntoIterator<Item = Record>,
    ) -> Result<AckFuture, AppendError> {
        let mut batch = BatchBuilder::new().with_codec(self.inner.settings.codec);
        let pushed = records.into_iter().try_for_each(|record| {
            batch.push(&record).map_err(|error| match error {
                BatchPushError::Record(rejection) => AppendError::Record(rejection),
                _ if batch.topic() != record.topic.as_ref() => {
                    AppendError::MixedTopics { index: batch.record_count() }
                }
                _ => AppendError::BatchTooLarge { fitting: batch.record_count() },
            })
        });
        match pushed {
            Ok(()) => self.send_batch(batch).await,
            Err(error) => self.submit_records(0, WriteSubmission::Invalid(error)).await,
        }
    }

    /// Queues a record and returns a future for its outcome. Waits only while `in_flight_bytes` are unacknowledged
    /// (backpressure). Records that are queued while a batch is in flight share the next batch.
    ///
    /// The record is not written yet when this call returns. Await the future, or call [`Producer::flush`].
    ///
    /// # Errors
    ///
    /// Returns [`AppendError::Fenced`] or [`AppendError::Broken`] if the producer cannot write any more, and
    /// [`AppendError::AlreadyClosed`] if the client is closed. The returned future reports all other errors: see
    /// [`Producer::append`].
    pub async fn send(&self, record: Record) -> Result<AckFuture, AppendError> {
        let deadline = Instant::now() + self.inner.settings.request_timeout;
        let mut last_topic = self.wait_for_earlier_calls().await;
        let bytes = self.reserve_in_flight_bytes(in_flight_size_bytes(&record, &mut last_topic)).await?;
        let slot = self.inner.client.reserve_command_slot().await.ok_or(AppendError::AlreadyClosed)?;
        self.check_writable()?;
        let (command, acknowledgement) = self.build_send_command(record, deadline, bytes);
        slot.send(command);
        Ok(acknowledgement)
    }

    /// Waits until all earlier calls have queued their writes. tokio's cooperative scheduling must not interrupt this,
    /// because it resumes concurrent calls in another order.
    async fn wait_for_earlier_calls(&self) -> MutexGuard<'_, Option<Arc<str>>> {
        unconstrained(self.inner.call_order_lock.lock()).await
    }

    /// Like [`Producer::send`], but does not wait for capacity. It is synchronous, so any thread can call it.
    ///
    /// # Errors
    ///
    /// Returns the record if the producer has no capacity or cannot write any more. Nothing was sent: pass the record
    /// to `send`, which waits or returns the error.
    pub fn try_send(&self, record: Record) -> Result<AckFuture, Record> {
        let Ok(mut last_topic) = self.inner.call_order_lock.try_lock() else { return Err(record) };
        let bytes = self.clamp_to_in_flight_limit(in_flight_size_bytes(&record, &mut last_topic));
        let bytes = Arc::clone(&self.inner.in_flight_byte_permits).try_acquire_many_owned(bytes).ok();
        let bytes = bytes.filter(|_| !self.inner.shared.fatal_error.initialized());
        let (Some(bytes), Some(permit)) = (bytes, self.inner.client.try_reserve_command_slot()) else {
            return Err(record);
        };

        let (command, acknowledgement) =
            self.build_send_command(record, Instant::now() + self.inner.settings.request_timeout, bytes);
        permit.send(command);
        Ok(acknowledgement)
    }

    fn build_send_command(
        &self,
        mut record: Record,
        deadline: Instant,
        bytes: OwnedSemaphorePermit,
    ) -> (DriverCommand, AckFuture) {
        if record.timestamp == 0 {
            record.timestamp = self.inner.client.wall_clock_ms();
        }
        let (reply, outcome) = oneshot::channel();
        let caller = WriteWaiter::new(ResultSender::Append(reply), InFlightPermits { bytes, batch: None });
        let content = WriteSubmission::Record(record);
        (
            DriverCommand::Write { producer: self.inner.local_id, content, deadline, caller },
            AckFuture { outcome },
        )
    }

    /// Queues an encoded batch and returns a future for its outcome. Waits only while the limit of bytes or batches in
    /// flight is reached (backpressure). Unlike [`Producer::append_batch`], it needs no allocation per record.
    ///
    /// # Errors
    ///
    /// Returns [`AppendError::Empty`] if the batch has no records, and [`AppendError::AlreadyClosed`] if the client is
    /// closed. The returned future reports all other errors: those of [`Producer::append`], and
    /// [`AppendError::PartlyWritten`] if only a part of a resent batch is known to be written.
    #[doc(hidden)]
    pub async fn send_batch(&self, batch: BatchBuilder) -> Result<AckFuture, AppendError> {
        if batch.is_empty() {
            return Err(AppendError::Empty);
        }
        self.submit_records(batch.uncompressed_bytes(), WriteSubmission::Batch(self.with_defaults(batch)))
            .await
    }

    /// Like [`Producer::send_batch`], but stages the batch.
    pub(super) async fn stage_batch(
        &self,
        batch: BatchBuilder,
        target: StageTarget,
    ) -> Result<AckFuture, AppendError> {
        let bytes = batch.uncompressed_bytes();
        self.submit_records(bytes, WriteSubmission::Staged(self.with_defaults(batch), target.into())).await
    }

    /// Gives a batch the producer's codec, and the current time for its records without a timestamp.
    fn with_defaults(&self, mut batch: BatchBuilder) -> BatchBuilder {
        if self.inner.settings.codec != CompressionCodec::None {
            batch = batch.with_codec(self.inner.settings.codec);
        }
        batch.set_default_timestamp(self.inner.client.wall_clock_ms());
        batch
    }

    /// Waits until the producer has no staged transaction, for at most its request timeout.
    pub(super) async fn lock_transaction(&self) -> Result<OwnedMutexGuard<()>, AppendError> {
        if self.inner.settings.has_external_sequence {
            return Err(AppendError::ExternalSequence);
        }
        let locked = Arc::clone(&self.inner.transaction_lock).lock_owned();
        timeout(self.inner.settings.request_timeout, locked)
            .await
            .map_err(|_| AppendError::TransactionInProgress)
    }

    /// Queues a small transaction without waiting, and ignores its outcome. Does nothing if the client's queue is full.
    pub(super) fn try_transact_detached(&self, transaction: Transaction) {
        let bytes = Arc::clone(&self.inner.in_flight_byte_permits).try_acquire_many_owned(0);
        if let (Ok(bytes), Some(slot)) = (bytes, self.inner.client.try_reserve_command_slot()) {
            let (reply, _ignored) = oneshot::channel();
            slot.send(DriverCommand::Write {
                producer: self.inner.local_id,
                content: WriteSubmission::Transaction(transaction),
                deadline: Instant::now() + self.inner.settings.request_timeout,
                caller: WriteWaiter::new(
                    ResultSender::Transaction(reply),
                    InFlightPermits { bytes, batch: None },
                ),
            });
        }
    }

    pub(super) fn client(&self) -> &Client {
        &self.inner.client
    }

    /// Returns whether both handles are the same producer.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    async fn submit_records(&self, bytes: usize, content: WriteSubmission) -> Result<AckFuture, AppendError> {
        let deadline = Instant::now() + self.inner.settings.request_timeout;
        let (reply, outcome) = oneshot::channel();
        self.submit_batch(bytes, content, deadline, ResultSender::Append(reply)).await?;
        Ok(AckFuture { outcome })
    }

    /// Runs a transaction after all records that were sent earlier. Its compares, reads, writes and appends are atomic.
    /// A failed compare is not an error: the response reports it. A transaction has at most 960 KiB:
    /// [`Producer::begin`] starts a larger one.
    ///
    /// # Errors
    ///
    /// - [`AppendError::Rejected`] if a broker rejects the transaction, or [`AppendError::TimedOut`] if it times out.
    ///   It was not applied.
    /// - [`AppendError::Fenced`] or [`AppendError::Broken`] if the producer can no longer write. It was not applied.
    /// - [`AppendError::Unknown`] or [`AppendError::Closed`] if the deadline passes or the client is closed before the
    ///   outcome is known. It may have been applied.
    pub async fn transact(&self, transaction: Transaction) -> Result<TransactionResult, AppendError> {
        self.transact_with_deadline(transaction, Instant::now() + self.inner.settings.request_timeout).await
    }

    pub(crate) async fn transact_with_deadline(
        &self,
        mut transaction: Transaction,
        deadline: Instant,
    ) -> Result<TransactionResult, AppendError> {
        transaction.set_default_timestamp(self.inner.client.wall_clock_ms());
        let (reply, outcome) = oneshot::channel();
        let bytes = transaction.estimated_bytes();
        let content = WriteSubmission::Transaction(transaction);
        self.submit_batch(bytes, content, deadline, ResultSender::Transaction(reply)).await?;
        outcome.await.unwrap_or(Err(AppendError::Closed))
    }

    /// Waits for capacity, then submits a batch or a transaction, which counts as one batch in flight.
    async fn submit_batch(
        &self,
        bytes: usize,
        content: WriteSubmission,
        deadline: Instant,
        response: ResultSender,
    ) -> Result<(), AppendError> {
        unconstrained(async {
            let _turn = self.wait_for_earlier_calls().await;
            let batch = Arc::clone(&self.inner.in_flight_batch_permits).acquire_owned().await.ok();
            let caller = WriteWaiter::new(
                response,
                InFlightPermits { bytes: self.reserve_in_flight_bytes(bytes).await?, batch },
            );

            let slot =
                self.inner.client.reserve_command_slot().await.filter(|_| {
                    !matches!(self.inner.shared.fatal_error.get(), Some(AppendError::AlreadyClosed))
                });
            slot.ok_or(AppendError::AlreadyClosed)?.send(DriverCommand::Write {
                producer: self.inner.local_id,
                content,
                deadline,
                caller,
            });
            Ok(())
        })
        .await
    }

    async fn reserve_in_flight_bytes(&self, bytes: usize) -> Result<OwnedSemaphorePermit, AppendError> {
        Arc::clone(&self.inner.in_flight_byte_permits)
            .acquire_many_owned(self.clamp_to_in_flight_limit(bytes))
            .await
            .map_err(|_| AppendError::AlreadyClosed)
    }

    fn clamp_to_in_flight_limit(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.inner.settings.in_flight_bytes_max))
            .expect("in_flight_bytes is at most a GiB")
    }

    /// Returns and clears the records that were lost without their append returning an error: see [`LostRecordRange`].
    /// Records in flight may still be lost later. The client keeps at most 65,536 lost ranges.
    ///
    /// # Errors
    ///
    /// Returns [`AppendError::Closed`] if the client is closed.
    pub async fn take_lost(&self) -> Result<Vec<LostRecordRange>, AppendError> {
        let command = |reply| DriverCommand::TakeLost { producer: self.inner.local_id, reply };
        self.inner.client.send_command(command).await.ok_or(AppendError::Closed)
    }

    /// Sends all queued records, and waits until every earlier write has an outcome.
    ///
    /// # Errors
    ///
    /// Returns the error of the first write that failed since the last flush (see [`Producer::append`]), or
    /// [`AppendError::Closed`] if the client is closed. [`AppendError::AlreadyCommitted`] does not count as a failure.
    /// Once the producer cannot write any more, every flush returns that error. Any other error goes to one flush only,
    /// so tasks that share a producer must await their own acknowledgements.
    pub async fn flush(&self) -> Result<(), AppendError> {
        drop(self.wait_for_earlier_calls().await);
        let command = |reply| DriverCommand::Flush { producer: self.inner.local_id, reply };
        self.inner.client.send_command(command).await.unwrap_or(Err(AppendError::Closed))
    }
}

impl Drop for ProducerInner {
    fn drop(&mut self) {
        self.client.notify_handle_dropped(DroppedHandle::Producer(self.local_id));
    }
}
