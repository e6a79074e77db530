//! The producer API, which appends records to the log.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::Instant,
};

use crate::{
    client::Client,
    core::{LocalProducerId, ProducerOptions, SequenceMode, TargetBroker, Transaction},
    error::{AppendError, CallError, OpenProducerError},
    locks::suspend_aware_clock::Stopwatch,
    network::driver_commands::{DriverCommand, DroppedHandle, ProducerIdentity},
    protocol::{
        self, Acks, CompressionCodec, Epoch, KeepAliveRequest, Sequence, TxnResponse,
        batch::{BatchBuilder, Record},
        limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, IN_FLIGHT_BATCHES_MAX},
    },
    records::{
        ack_waiters::{CallerResult, InFlightPermits, ResultSender, WriteWaiter},
        append_result::{AppendAck, LostRecordRange},
        record_accumulator::{BatchLimits, WriteSubmission},
    },
};

/// Bytes that each record counts towards `in_flight_bytes` in addition to its content.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// Returns the number of bytes that a record counts towards `in_flight_bytes`.
fn in_flight_size(record: &Record) -> usize {
    let headers: usize = record.headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    let content = [&record.key, &record.value].into_iter().flatten().map(bytes::Bytes::len);
    content.sum::<usize>() + headers + RECORD_OVERHEAD_BYTES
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

impl Client {
    /// Returns a builder for the producer with this name, which must have 1 to 255 bytes. Call
    /// [`ProducerBuilder::open`] to open it.
    ///
    /// The producer continues after the last record written under the name, so a restarted program appends new records.
    /// To write the same records only once across restarts, use [`Client::append_once`].
    pub fn producer(&self, name: impl Into<String>) -> ProducerBuilder {
        ProducerBuilder::new(self.clone(), ProducerIdentity::Name(name.into()))
    }

    /// Returns a builder for an anonymous producer, for a program that does not need to resume after a restart. The
    /// producer belongs to a session, which this client keeps alive while the producer is open. The session expires
    /// after `ttl` (500 ms to an hour) without a keep-alive.
    ///
    /// Each record is written once, across retries and leader changes. After the session has expired, the brokers
    /// reject delayed writes, and the producer cannot be resumed.
    pub fn session(&self, ttl: Duration) -> ProducerBuilder {
        ProducerBuilder::new(self.clone(), ProducerIdentity::Session(ttl))
    }
}

/// Configures and opens a [`Producer`]. Created by [`Client::producer`] or [`Client::session`].
#[derive(Debug)]
#[must_use = "nothing happens before `open`"]
pub struct ProducerBuilder {
    client: Client,
    identity: ProducerIdentity,
    request_timeout: Duration,
    in_flight_bytes: usize,
    limits: BatchLimits,
    options: ProducerOptions,
}

impl ProducerBuilder {
    fn new(client: Client, identity: ProducerIdentity) -> Self {
        let config = client.config();
        let limits = BatchLimits {
            batch_records: config.batch_records.clamp(1, BATCH_RECORDS_MAX),
            batch_bytes: config.batch_bytes.min(BATCH_BYTES_MAX),
            codec: CompressionCodec::None,
        };
        let (request_timeout, in_flight_bytes) = (config.request_timeout, config.in_flight_bytes);
        let in_flight_batches = config.in_flight_batches;
        let options = ProducerOptions { in_flight_batches, ..ProducerOptions::default() };
        Self { client, identity, request_timeout, in_flight_bytes, limits, options }
    }

    /// Starts at this sequence number instead of the producer's next one. The program resends its records from there,
    /// batched in any way, and the brokers deduplicate those that are already written.
    ///
    /// Use this if a sequence number identifies something outside the log, such as a table row: the program can then
    /// resume without knowing the outcome of its last records. Opening fails if `from` would leave a gap.
    pub fn from_sequence(mut self, from: Sequence) -> Self {
        self.options.from = Some(from);
        self
    }

    /// Disables the automatic abort of sequence numbers whose outcome is unknown.
    ///
    /// By default, if the outcome of a batch is still unknown shortly before its deadline, the client *aborts* its
    /// sequence numbers: the batch can then never be written, and the producer continues with the next sequence number.
    /// That is wrong if a sequence number identifies something outside the log. With this option, the outcome stays
    /// unknown until the producer is opened again.
    pub fn keep_sequence(mut self) -> Self {
        self.options.sequence_mode = SequenceMode::External;
        self
    }

    /// Sets when a write is acknowledged:
    ///
    /// - by default, once the batch is durable on a quorum;
    /// - with [`Acks::Leader`], once it is durable on the leader. This has lower latency, but the acknowledgement is
    ///   provisional.
    ///
    /// For fire-and-forget writes, drop the acknowledgement that [`Producer::send`] returns. The client still retries
    /// the batch until a quorum has it. [`Producer::take_lost`] and [`Producer::flush`] report the records for which
    /// that failed.
    pub fn acks(mut self, acks: Acks) -> Self {
        self.options.acks = acks;
        self
    }

    /// Sets the timeout for opening the producer and for each batch. Default: the client's request timeout.
    pub fn request_timeout(mut self, deadline: Duration) -> Self {
        self.request_timeout = deadline;
        self
    }

    /// Sets the maximum number of batches in flight, from 1 to [`IN_FLIGHT_BATCHES_MAX`]. Default: the client's
    /// setting.
    pub fn in_flight(mut self, batches: usize) -> Self {
        self.options.in_flight_batches = batches.clamp(1, IN_FLIGHT_BATCHES_MAX);
        self
    }

    /// Sets the maximum number of records that [`Producer::send`] puts into one batch, up to 65,536. Default: the
    /// client's setting.
    pub fn batch_records(mut self, records: usize) -> Self {
        self.limits.batch_records = records.clamp(1, BATCH_RECORDS_MAX);
        self
    }

    /// Sets the maximum size in bytes of a batch that [`Producer::send`] builds, up to 960 KiB. Default: the client's
    /// setting.
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.limits.batch_bytes = bytes.min(BATCH_BYTES_MAX);
        self
    }

    /// Compresses the batches that [`Producer::send`] builds. Default: no compression.
    pub fn compress(mut self, codec: CompressionCodec) -> Self {
        self.limits.codec = codec;
        self
    }

    /// Opens the producer and fences earlier writers with the same name. For an anonymous producer, opens its session.
    ///
    /// # Errors
    ///
    /// - [`OpenProducerError::Failed`] if a broker rejects the request (for example, because the name is retired or an
    ///   ACL denies it), or if [`ProducerBuilder::from_sequence`] would leave a gap.
    /// - [`OpenProducerError::TimedOut`] if the request times out. The previous writer may still have been fenced.
    /// - [`OpenProducerError::Closed`] if the client is closed.
    ///
    /// In all cases, no record was written.
    pub async fn open(self) -> Result<Producer, OpenProducerError> {
        let Self { client, identity, request_timeout: deadline, in_flight_bytes, limits, options } = self;
        let until = Instant::now() + deadline;
        let session = match identity {
            ProducerIdentity::Session(ttl) => Some((ttl, Mutex::new(Stopwatch::start(client.config())))),
            ProducerIdentity::Name(_) => None,
        };
        let command = |reply| DriverCommand::Open { identity, options, deadline: until, limits, reply };
        let (key, opened) = client.command(command).await.ok_or(OpenProducerError::Closed)??;
        let batches = Arc::new(Semaphore::new(options.in_flight_batches));
        let bytes = Arc::new(Semaphore::new(in_flight_bytes));
        Ok(Producer {
            key,
            initial_state: opened,
            session,
            client,
            request_timeout: deadline,
            in_flight_bytes,
            batch_permits: batches,
            byte_permits: bytes,
        })
    }
}

/// An open, idempotent producer. Share it by reference. Records appear in the log in the order of the calls.
///
/// Many batches can be in flight, and a leader change only causes a pause. If a batch definitely fails, the client
/// aborts its sequence numbers, and the producer continues with the next ones.
///
/// After an *unknown* outcome the producer is unusable, because no sequence number can follow an unresolved one. With
/// [`ProducerBuilder::keep_sequence`], it is unusable after any failure. Open the producer again in both cases.
///
/// Dropping the producer cancels nothing: batches that it has accepted are written by their deadline or not at all.
#[derive(Debug)]
pub struct Producer {
    key: LocalProducerId,
    initial_state: protocol::ProducerInfo,
    /// For an anonymous producer: the session's TTL, and the time since it was opened or last renewed by
    /// [`Producer::is_alive`].
    session: Option<(Duration, Mutex<Stopwatch>)>,
    client: Client,
    request_timeout: Duration,
    in_flight_bytes: usize,
    batch_permits: Arc<Semaphore>,
    byte_permits: Arc<Semaphore>,
}

impl Producer {
    /// Returns the producer's state on the brokers at the time it was opened, including its next sequence number and
    /// its latest batches.
    #[must_use]
    pub fn initial_state(&self) -> &protocol::ProducerInfo {
        &self.initial_state
    }

    /// Returns the producer's epoch.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.initial_state.epoch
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
        self.is_alive_within(self.request_timeout).await
    }

    pub(crate) async fn is_alive_within(&self, timeout: Duration) -> Result<bool, CallError> {
        let Some((ttl, renewed)) = &self.session else { return Ok(true) };
        let renewed = || renewed.lock().unwrap_or_else(PoisonError::into_inner);
        if renewed().elapsed() > *ttl / 3 {
            let sent_at = Stopwatch::start(self.client.config());
            let renewal = KeepAliveRequest { sessions: vec![self.initial_state.id] };
            match self.client.call_with_timeout(renewal, TargetBroker::Leader, timeout).await {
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

    /// Appends a record and waits for the outcome. A timestamp of 0 is replaced by the current time.
    ///
    /// For throughput, use [`Producer::send`], which does not wait for each outcome.
    ///
    /// # Errors
    ///
    /// The record was not written:
    ///
    /// - [`AppendError::Record`] if it exceeds a size limit.
    /// - [`AppendError::Fenced`] if a newer epoch has opened the producer name.
    /// - [`AppendError::Broken`] if an earlier failure has made the producer unusable.
    /// - [`AppendError::Failed`] if a broker rejected it or an earlier batch failed.
    /// - [`AppendError::TimedOut`] if the request timed out.
    ///
    /// The record was or may have been written:
    ///
    /// - [`AppendError::Unknown`] if the outcome is still unknown at the deadline.
    /// - [`AppendError::Closed`] if the client was closed before the outcome was known.
    /// - [`AppendError::AlreadyCommitted`] if its sequence number was written so long ago that the brokers cannot
    ///   compare its content.
    pub async fn append(&self, record: Record) -> Result<AppendAck, AppendError> {
        self.send(record).await?.await
    }

    /// Queues a record and returns a future for its outcome. Waits only while `in_flight_bytes` are unacknowledged
    /// (backpressure). Records that are queued while a batch is in flight share the next batch. A timestamp of 0 is
    /// replaced by the current time.
    ///
    /// # Errors
    ///
    /// Returns [`AppendError::Closed`] if the client is closed. The returned future reports all other errors: see
    /// [`Producer::append`].
    pub async fn send(&self, record: Record) -> Result<AckFuture, AppendError> {
        let deadline = Instant::now() + self.request_timeout;
        let bytes = self.reserve_bytes(in_flight_size(&record)).await?;
        let (command, acknowledgement) = self.command(record, deadline, bytes);
        self.client.send(command).await.ok_or(AppendError::Closed)?;
        Ok(acknowledgement)
    }

    /// Like [`Producer::send`], but does not wait for capacity. It is synchronous, so any thread can call it.
    ///
    /// # Errors
    ///
    /// Returns the record if the producer has no capacity or the client is closed. Nothing was sent: pass the record to
    /// `send` to wait.
    pub fn try_send(&self, record: Record) -> Result<AckFuture, Record> {
        let bytes =
            Arc::clone(&self.byte_permits).try_acquire_many_owned(self.permits(in_flight_size(&record))).ok();
        let Some((bytes, permit)) = bytes.zip(self.client.try_reserve()) else { return Err(record) };
        let (command, acknowledgement) = self.command(record, Instant::now() + self.request_timeout, bytes);
        permit.send(command);
        Ok(acknowledgement)
    }

    fn command(
        &self,
        mut record: Record,
        deadline: Instant,
        bytes: OwnedSemaphorePermit,
    ) -> (DriverCommand, AckFuture) {
        if record.timestamp == 0 {
            record.timestamp = self.client.config().wall_clock_ms();
        }
        let (reply, outcome) = oneshot::channel();
        let caller = WriteWaiter::new(ResultSender::Append(reply), InFlightPermits { bytes, batch: None });
        let content = WriteSubmission::Record(record);
        (DriverCommand::Write { producer: self.key, content, deadline, caller }, AckFuture { outcome })
    }

    /// Queues a batch unchanged and returns a future for its outcome. Waits only while the limit of bytes or batches in
    /// flight is reached (backpressure).
    ///
    /// # Errors
    ///
    /// Returns [`AppendError::Empty`] if the batch has no records, and [`AppendError::Closed`] if the client is closed.
    /// The returned future reports all other errors: those of [`Producer::append`], and [`AppendError::PartlyWritten`]
    /// if only a part of a resent batch is known to be written.
    pub async fn send_batch(&self, batch: BatchBuilder) -> Result<AckFuture, AppendError> {
        if batch.is_empty() {
            return Err(AppendError::Empty);
        }
        let deadline = Instant::now() + self.request_timeout;
        let (reply, outcome) = oneshot::channel();
        self.submit_batch(
            batch.bytes(),
            WriteSubmission::Batch(batch),
            deadline,
            ResultSender::Append(reply),
        )
        .await?;
        Ok(AckFuture { outcome })
    }

    /// Runs a transaction after all records that were sent earlier. Its compares, reads, writes and appends are atomic.
    /// A failed compare is not an error: the response reports it.
    ///
    /// # Errors
    ///
    /// - [`AppendError::Failed`] if a broker rejects the transaction, or [`AppendError::TimedOut`] if it times out. It
    ///   was not applied.
    /// - [`AppendError::Fenced`] or [`AppendError::Broken`] if the producer can no longer write. Nothing was sent.
    /// - [`AppendError::Unknown`] or [`AppendError::Closed`] if the deadline passes or the client is closed before the
    ///   outcome is known. It may have been applied.
    pub async fn transact(&self, transaction: Transaction) -> Result<TxnResponse, AppendError> {
        self.transact_with_deadline(transaction, Instant::now() + self.request_timeout).await
    }

    pub(crate) async fn transact_with_deadline(
        &self,
        transaction: Transaction,
        deadline: Instant,
    ) -> Result<TxnResponse, AppendError> {
        let (reply, outcome) = oneshot::channel();
        let (bytes, content) = (transaction.bytes(), WriteSubmission::Transaction(transaction));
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
        let permit =
            Arc::clone(&self.batch_permits).acquire_owned().await.map_err(|_| AppendError::Closed)?;
        let caller = WriteWaiter::new(
            response,
            InFlightPermits { bytes: self.reserve_bytes(bytes).await?, batch: Some(permit) },
        );
        let command = DriverCommand::Write { producer: self.key, content, deadline, caller };
        self.client.send(command).await.ok_or(AppendError::Closed)
    }

    async fn reserve_bytes(&self, bytes: usize) -> Result<OwnedSemaphorePermit, AppendError> {
        Arc::clone(&self.byte_permits)
            .acquire_many_owned(self.permits(bytes))
            .await
            .map_err(|_| AppendError::Closed)
    }

    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.in_flight_bytes)).expect("in_flight_bytes is at most a GiB")
    }

    /// Returns and clears the records that were lost without their append returning an error: see [`LostRecordRange`].
    /// Records in flight may still be lost later. The client keeps at most 65,536 lost ranges.
    ///
    /// # Errors
    ///
    /// Returns [`AppendError::Closed`] if the client is closed.
    pub async fn take_lost(&self) -> Result<Vec<LostRecordRange>, AppendError> {
        let command = |reply| DriverCommand::TakeLost { producer: self.key, reply };
        self.client.command(command).await.ok_or(AppendError::Closed)
    }

    /// Sends all queued records, and waits until every write has an outcome.
    ///
    /// # Errors
    ///
    /// Returns the error of the first write that failed since the last flush (see [`Producer::append`]), or
    /// [`AppendError::Closed`] if the client is closed. [`AppendError::AlreadyCommitted`] does not count as a failure.
    pub async fn flush(&self) -> Result<(), AppendError> {
        let command = |reply| DriverCommand::Flush { producer: self.key, reply };
        self.client.command(command).await.unwrap_or(Err(AppendError::Closed))
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.client.release(DroppedHandle::Producer(self.key));
    }
}
