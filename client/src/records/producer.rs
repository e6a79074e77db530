//! The producer's handle, with which a program writes records.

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
    core::{Numbers, ProducerKey, ProducerOptions, Transaction, Whom},
    error::{AppendError, CallError, OpenError},
    locks::stopwatch::Stopwatch,
    network::command::{Command, Identity, Released},
    protocol::{
        self, Acks, Codec, Epoch, KeepAlive, Sequence, Transacted,
        batch::{BatchBuilder, Record},
        limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, IN_FLIGHT_BATCHES_MAX},
    },
    records::{
        callers::{Answer, Caller, Outcome, Room},
        pipeline::{Content, Limits},
        receipt::{Lost, Receipt},
    },
};

/// What a record adds to `in_flight_bytes`, besides its content. Bytes.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// What a record takes of `in_flight_bytes`. Bytes.
fn room_for(record: &Record) -> usize {
    let headers: usize = record.headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    let content = [&record.key, &record.value].into_iter().flatten().map(bytes::Bytes::len);
    content.sum::<usize>() + headers + RECORD_OVERHEAD_BYTES
}

/// A future with the outcome of a batch or record. Dropping it does not cancel the write.
#[derive(Debug)]
#[must_use = "without it nobody knows whether the records are written"]
pub struct Acknowledgement {
    outcome: oneshot::Receiver<Outcome>,
}

impl Future for Acknowledgement {
    type Output = Result<Receipt, AppendError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = Pin::new(&mut self.outcome).poll(context);
        outcome.map(|outcome| outcome.unwrap_or(Err(AppendError::Closed)))
    }
}

impl Client {
    /// A producer with this name, which is 1 to 255 bytes long. Call [`OpenProducer::open`] to open it. It goes on
    /// after the newest record of the name. So a program that begins again writes new records: to write the same ones
    /// once, use [`Client::append_once`].
    pub fn producer(&self, name: impl Into<String>) -> OpenProducer {
        OpenProducer::new(self.clone(), Identity::Name(name.into()))
    }

    /// A producer without a name, for a program that writes once and does not come back. It belongs to a session. This
    /// client keeps the session alive while the producer is open. The session ends when nobody has kept it alive for
    /// `ttl` (500 ms to an hour).
    ///
    /// Each record is written once, through all retries and changes of leader. After the session has ended, the brokers
    /// refuse late writes, and nobody can continue the producer.
    pub fn session(&self, ttl: Duration) -> OpenProducer {
        OpenProducer::new(self.clone(), Identity::Session(ttl))
    }
}

/// A producer that is not open yet, from [`Client::producer`] or [`Client::session`].
#[derive(Debug)]
#[must_use = "nothing happens before `open`"]
pub struct OpenProducer {
    client: Client,
    identity: Identity,
    deadline: Duration,
    in_flight_bytes: usize,
    limits: Limits,
    style: ProducerOptions,
}

impl OpenProducer {
    fn new(client: Client, identity: Identity) -> Self {
        let config = client.config();
        let limits = Limits {
            batch_records: config.batch_records.clamp(1, BATCH_RECORDS_MAX),
            batch_bytes: config.batch_bytes.min(BATCH_BYTES_MAX),
            codec: Codec::None,
        };
        let (deadline, in_flight_bytes) = (config.deadline, config.in_flight_bytes);
        let in_flight_batches = config.in_flight_batches;
        let style = ProducerOptions { in_flight_batches, ..ProducerOptions::default() };
        Self { client, identity, deadline, in_flight_bytes, limits, style }
    }

    /// Starts at this sequence instead of the name's next one. The program sends its records from there on again, in
    /// any batches, and the brokers recognise those that are written. Use this if a sequence stands for something
    /// outside the log, such as a row of a table: the program can continue without knowing the outcome of its last
    /// records. A sequence that would leave a gap is refused.
    pub fn from_sequence(mut self, from: Sequence) -> Self {
        self.style.from = Some(from);
        self
    }

    /// Never seals a sequence. By default, if the outcome of a batch is still unknown shortly before its deadline, the
    /// library *seals* its sequences. The batch then can never be written, and the producer continues with the next
    /// sequence. Do not allow that if a sequence stands for something outside the log. With this option the outcome
    /// stays unknown, and the next program that opens the name finds it out.
    pub fn keep_numbers(mut self) -> Self {
        self.style.numbers = Numbers::Kept;
        self
    }

    /// Decides when callers get their answer:
    ///
    /// - by default, when a majority has the batch on stable storage;
    /// - with [`Acks::Leader`], when the leader has it on stable storage. This is sooner, and the receipt is
    ///   provisional.
    ///
    /// If you want no answer, drop the acknowledgement that [`Producer::send`] returns. The library still repeats the
    /// batch until a majority has it. [`Producer::lost`] and [`Producer::flush`] report the records for which that
    /// failed.
    pub fn acks(mut self, acks: Acks) -> Self {
        self.style.acks = acks;
        self
    }

    /// Deadline for opening the producer, and for each batch. Default: that of the client.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Maximum number of batches in flight, 1 to [`IN_FLIGHT_BATCHES_MAX`]. Default: that of the client.
    pub fn in_flight(mut self, batches: usize) -> Self {
        self.style.in_flight_batches = batches.clamp(1, IN_FLIGHT_BATCHES_MAX);
        self
    }

    /// Maximum number of records that [`Producer::send`] puts into one batch. Default: that of the client.
    pub fn batch_records(mut self, records: usize) -> Self {
        self.limits.batch_records = records.clamp(1, BATCH_RECORDS_MAX);
        self
    }

    /// Maximum size of a batch that [`Producer::send`] builds. Default: that of the client.
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.limits.batch_bytes = bytes.min(BATCH_BYTES_MAX);
        self
    }

    /// Compresses the batches that [`Producer::send`] builds. Default: no compression.
    pub fn compress(mut self, codec: Codec) -> Self {
        self.limits.codec = codec;
        self
    }

    /// Opens the producer and fences the previous holder of its name, or begins the session.
    ///
    /// # Errors
    ///
    /// [`OpenError`]; nothing was written under the name.
    pub async fn open(self) -> Result<Producer, OpenError> {
        let Self { client, identity, deadline, in_flight_bytes, limits, style } = self;
        let until = Instant::now() + deadline;
        let session = match identity {
            Identity::Session(ttl) => Some((ttl, Mutex::new(Stopwatch::start(client.config())))),
            Identity::Name(_) => None,
        };
        let command = |reply| Command::Open { identity, style, deadline: until, limits, reply };
        let (key, opened) = client.command(command).await.ok_or(OpenError::Closed)??;
        let batches = Arc::new(Semaphore::new(style.in_flight_batches));
        let bytes = Arc::new(Semaphore::new(in_flight_bytes));
        Ok(Producer { key, opened, session, client, deadline, in_flight_bytes, batches, bytes })
    }
}

/// An open producer. Share it by reference. Records are in the log in the order of the calls.
///
/// Many batches can be in flight. A change of leader causes only a pause. If a batch definitely fails, the library
/// seals its sequences, and the producer continues with the next ones.
///
/// After an *unknown* outcome the producer stops working, because no sequence can follow an open one. With
/// [`OpenProducer::keep_numbers`], it stops after every failure. Open the name again then.
///
/// Dropping the producer cancels nothing: the batches that it has taken are written by their deadline, or not at all.
#[derive(Debug)]
pub struct Producer {
    key: ProducerKey,
    opened: protocol::Producer,
    /// Of a session: its time to live, and the time since [`Producer::is_alive`] had it renewed, or since its opening.
    session: Option<(Duration, Mutex<Stopwatch>)>,
    client: Client,
    deadline: Duration,
    in_flight_bytes: usize,
    batches: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
}

impl Producer {
    /// The state of the producer when it was opened, as the brokers knew it: its next sequence, and its newest batches.
    #[must_use]
    pub fn opened(&self) -> &protocol::Producer {
        &self.opened
    }

    /// The producer's epoch.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.opened.epoch
    }

    /// Whether the session of this producer lives. True for a producer with a name. The answer comes at once if the
    /// session has certainly two thirds of its time left. Otherwise this call asks the cluster, and renews the session.
    ///
    /// Call it before a write if the program may have been frozen or cut off. If the session has ended, nobody can tell
    /// any more whether a write was done whose answer got lost. A new session has no such doubt.
    ///
    /// # Errors
    ///
    /// [`CallError`], if the cluster does not answer.
    pub async fn is_alive(&self) -> Result<bool, CallError> {
        self.is_alive_within(self.deadline).await
    }

    pub(crate) async fn is_alive_within(&self, patience: Duration) -> Result<bool, CallError> {
        let Some((ttl, renewed)) = &self.session else { return Ok(true) };
        let renewed = || renewed.lock().unwrap_or_else(PoisonError::into_inner);
        if renewed().elapsed() > *ttl / 3 {
            let asked = Stopwatch::start(self.client.config());
            let renewal = KeepAlive { sessions: vec![self.opened.id] };
            match self.client.ask(renewal, Whom::Leader, patience).await {
                Ok(alive) if alive.ttls_ms == [0] => return Ok(false),
                Ok(_) => *renewed() = asked,
                // The caller has asked a question, and no write.
                Err(CallError::Unknown { last, source }) => {
                    return Err(CallError::Unanswered { last, source });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Writes a record and waits for the outcome. A timestamp of 0 is replaced by the present time.
    ///
    /// To write many records, use [`Producer::send`]: it does not wait for each of them.
    ///
    /// # Errors
    ///
    /// [`AppendError`].
    pub async fn append(&self, record: Record) -> Result<Receipt, AppendError> {
        self.send(record).await?.await
    }

    /// Sends a record. This call waits only for room, and returns a future with the outcome. Records that come while a
    /// batch is in flight share the next batch. A timestamp of 0 is replaced by the present time.
    ///
    /// # Errors
    ///
    /// [`AppendError::Closed`]. The returned future has all other errors.
    pub async fn send(&self, record: Record) -> Result<Acknowledgement, AppendError> {
        let deadline = Instant::now() + self.deadline;
        let bytes = self.room(room_for(&record)).await?;
        let (command, acknowledgement) = self.command(record, deadline, bytes);
        self.client.send(command).await.ok_or(AppendError::Closed)?;
        Ok(acknowledgement)
    }

    /// As [`Producer::send`], if there is room now. It is no future, so any thread can call it.
    ///
    /// # Errors
    ///
    /// The record comes back if there is no room, or the client is closed. Nothing was sent: give it to `send`.
    pub fn try_send(&self, record: Record) -> Result<Acknowledgement, Record> {
        let bytes = Arc::clone(&self.bytes).try_acquire_many_owned(self.permits(room_for(&record))).ok();
        let Some((bytes, place)) = bytes.zip(self.client.try_reserve()) else { return Err(record) };
        let (command, acknowledgement) = self.command(record, Instant::now() + self.deadline, bytes);
        place.send(command);
        Ok(acknowledgement)
    }

    fn command(
        &self,
        mut record: Record,
        deadline: Instant,
        bytes: OwnedSemaphorePermit,
    ) -> (Command, Acknowledgement) {
        if record.timestamp == 0 {
            record.timestamp = self.client.config().wall_clock();
        }
        let (reply, outcome) = oneshot::channel();
        let caller = Caller::new(Answer::Receipt(reply), Room { bytes, batch: None });
        let content = Content::Record(record);
        (Command::Write { producer: self.key, content, deadline, caller }, Acknowledgement { outcome })
    }

    /// Sends a batch as it is. This call waits only for room, and returns a future with the outcome.
    ///
    /// # Errors
    ///
    /// [`AppendError::Empty`] or [`AppendError::Closed`]. The returned future has all other errors.
    pub async fn send_batch(&self, batch: BatchBuilder) -> Result<Acknowledgement, AppendError> {
        if batch.is_empty() {
            return Err(AppendError::Empty);
        }
        let deadline = Instant::now() + self.deadline;
        let (reply, outcome) = oneshot::channel();
        self.send_whole(batch.bytes(), Content::Batch(batch), deadline, Answer::Receipt(reply)).await?;
        Ok(Acknowledgement { outcome })
    }

    /// Runs a transaction, after all records that were sent before. It checks its conditions, and reads, writes and
    /// appends in one atomic step.
    ///
    /// # Errors
    ///
    /// [`AppendError`].
    pub async fn transact(&self, transaction: Transaction) -> Result<Transacted, AppendError> {
        self.transact_by(transaction, Instant::now() + self.deadline).await
    }

    pub(crate) async fn transact_by(
        &self,
        transaction: Transaction,
        deadline: Instant,
    ) -> Result<Transacted, AppendError> {
        let (reply, outcome) = oneshot::channel();
        let (bytes, content) = (transaction.bytes(), Content::Transaction(transaction));
        self.send_whole(bytes, content, deadline, Answer::Transacted(reply)).await?;
        outcome.await.unwrap_or(Err(AppendError::Closed))
    }

    /// Waits for room, and sends what takes the place of a whole batch.
    async fn send_whole(
        &self,
        bytes: usize,
        content: Content,
        deadline: Instant,
        answer: Answer,
    ) -> Result<(), AppendError> {
        let permit = Arc::clone(&self.batches).acquire_owned().await.map_err(|_| AppendError::Closed)?;
        let caller = Caller::new(answer, Room { bytes: self.room(bytes).await?, batch: Some(permit) });
        let command = Command::Write { producer: self.key, content, deadline, caller };
        self.client.send(command).await.ok_or(AppendError::Closed)
    }

    async fn room(&self, bytes: usize) -> Result<OwnedSemaphorePermit, AppendError> {
        Arc::clone(&self.bytes).acquire_many_owned(self.permits(bytes)).await.map_err(|_| AppendError::Closed)
    }

    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.in_flight_bytes)).expect("in_flight_bytes is at most a GiB")
    }

    /// The records that were lost since the last call without their caller knowing it: see [`Lost`]. Records in flight
    /// may still be lost later. The library keeps at most 65,536 losses.
    ///
    /// # Errors
    ///
    /// [`AppendError::Closed`].
    pub async fn lost(&self) -> Result<Vec<Lost>, AppendError> {
        let command = |reply| Command::Lost { producer: self.key, reply };
        self.client.command(command).await.ok_or(AppendError::Closed)
    }

    /// Sends all gathered records, and waits for the outcome of everything that was sent.
    ///
    /// # Errors
    ///
    /// The first failure since the last flush. Records that were written long ago are no failure.
    pub async fn flush(&self) -> Result<(), AppendError> {
        let command = |reply| Command::Flush { producer: self.key, reply };
        self.client.command(command).await.unwrap_or(Err(AppendError::Closed))
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.client.release(Released::Producer(self.key));
    }
}
