//! Leader-elected producers: several processes campaign for one producer name, and one of them writes.
//!
//! ```text
//!   campaign ──► acquire the lock ──► open the producer ──► run the task ──► flush, resign
//!      ▲         and fence the name   and read `next`           │
//!      └──────────────────── deposed, or an outage ─────────────┘
//! ```
//!
//! The brokers reject the writes of a deposed leader twice over: its fencing token is stale as soon as its lease has
//! ended, and its epoch is stale as soon as its successor has opened the producer. The producer's next sequence number
//! is therefore final when the successor reads it. No sequence number is aborted, so it equals the number of records.

use std::{
    pin::pin,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use thiserror::Error;
use tokio::{sync::Mutex, task::unconstrained, time::timeout};

use crate::{
    IntoBytes,
    client::{Client, REVOKE_TIMEOUT},
    error::{AppendError, OpenProducerError, is_outage},
    locks::lock::{Lock, LockBuilder, LockError},
    protocol::{CompressionCodec, FenceScope, ProducerInfo, batch::Record},
    records::{
        append_result::AppendAck,
        producer::{AckFuture, Producer},
    },
};

/// An error from campaigning for a producer, or from a write of the leader.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ElectionError {
    /// The election's lock cannot be acquired, for example because the name or the TTL is invalid.
    #[error("cannot campaign for the producer")]
    Lock(#[from] LockError),
    /// The producer cannot be opened, for example because its name is retired or an ACL denies it.
    #[error("cannot open the elected producer")]
    Open(#[from] OpenProducerError),
    /// The producer has aborted sequence numbers, so its next sequence number is not the number of its records.
    #[error(
        "producer {0} has aborted sequence numbers, because a writer that was not elected has used it: a leader \
         would skip records. Use a new producer name"
    )]
    Aborted(String),
    /// A write failed for a reason that another election cannot resolve, such as a record that is too large. No later
    /// record was written.
    #[error("a write of the elected producer failed")]
    Append(#[from] AppendError),
}

impl Client {
    /// Returns a builder for a leader-elected producer. Any number of processes can campaign for the name, which must
    /// have 1 to 255 bytes and no control characters. One of them writes, and another takes over if it dies.
    ///
    /// ```no_run
    /// use sequor_client::{ElectionError, Record};
    ///
    /// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// // However many processes run this, and whichever are killed, the log gets each order once.
    /// client.elected_producer("orders").run(async |producer, next| {
    ///     for number in next..1000 {
    ///         producer.append(Record::new(format!("order {number}")).with_topic("orders")).await?;
    ///     }
    ///     Ok::<_, ElectionError>(())
    /// }).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The election uses the [lock](Client::lock) with the same name, so
    /// [`Locks::watch_holder`](crate::Locks::watch_holder) reports the leader. From the first election on, the brokers
    /// reject all other writers of the name, until [`Fences::remove`](crate::Fences::remove).
    #[doc(alias = "election", alias = "leader")]
    pub fn elected_producer(&self, name: impl Into<String>) -> ElectedProducerBuilder {
        let name = name.into();
        let lock = self.lock(name.clone()).fence(FenceScope::Producer(name.clone()));
        ElectedProducerBuilder { client: self.clone(), name, lock, codec: CompressionCodec::None }
    }
}

/// Configures a candidate for a leader-elected producer. Created by [`Client::elected_producer`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `run` or `campaign`"]
pub struct ElectedProducerBuilder {
    client: Client,
    name: String,
    lock: LockBuilder,
    codec: CompressionCodec,
}

impl ElectedProducerBuilder {
    /// Sets the TTL of the leader's lease, which is how long the other candidates wait if it dies: 500 ms to an hour.
    /// Default: 10 s.
    ///
    /// A task on the same runtime renews the lease. Run blocking work in `tokio::task::spawn_blocking`.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { lock: self.lock.ttl(ttl), ..self }
    }

    /// Sets a description of this candidate, such as its address. [`Locks::watch_holder`](crate::Locks::watch_holder)
    /// reports that of the leader.
    pub fn value(self, value: impl IntoBytes) -> Self {
        Self { lock: self.lock.value(value), ..self }
    }

    /// Compresses the batches. Default: no compression.
    pub fn compress(self, codec: CompressionCodec) -> Self {
        Self { codec, ..self }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Waits until this process is the leader, and returns its producer for one term. Candidates win in FIFO order, and
    /// keep waiting through outages. Most programs use [`ElectedProducerBuilder::run`] instead.
    ///
    /// # Errors
    ///
    /// - [`ElectionError::Lock`] if the name or the TTL is invalid, an ACL denies the lock, or the client is closed.
    /// - [`ElectionError::Open`] if the name is retired or an ACL denies the producer.
    /// - [`ElectionError::Aborted`] if another kind of producer has aborted sequence numbers of this name.
    pub async fn campaign(&self) -> Result<ElectedProducer, ElectionError> {
        // The lock would fence the name for good, so look for other writers' aborts first. A failed lookup is ignored,
        // because acquiring the lock waits until the cluster is reachable.
        if let Ok(Some(existing)) = self.client.producers().get(&self.name).await {
            check_no_aborted_sequences(&existing)?;
        }
        loop {
            let lock = Box::pin(self.lock.clone().acquire()).await?;
            match self.client.producer(&self.name).keep_sequence().compress(self.codec).open().await {
                Ok(producer) => {
                    check_no_aborted_sequences(producer.initial_state())?;
                    return Ok(ElectedProducer {
                        producer,
                        lock,
                        call_order_lock: Mutex::default(),
                        has_cancelled_write: AtomicBool::default(),
                        has_resigned: AtomicBool::default(),
                    });
                }
                Err(OpenProducerError::TimedOut { last, .. }) if is_outage(last.as_ref()) => {}
                Err(OpenProducerError::Fenced(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// The producer of the elected leader, for one term. Records appear in the log in the order of the calls.
///
/// The first write that fails ends the term, and so does a write that follows a cancelled one. The log therefore always
/// has a prefix of the leader's records, and a retry cannot duplicate one. Dropping the producer resigns without a
/// flush.
#[derive(Debug)]
pub struct ElectedProducer {
    producer: Producer,
    lock: Lock,
    /// A FIFO lock that a write holds until it is queued, so that it sees the cancellation of each earlier write.
    call_order_lock: Mutex<()>,
    has_cancelled_write: AtomicBool,
    has_resigned: AtomicBool,
}

impl ElectedProducer {
    /// Returns the number of records that all earlier terms have written, which is where this term continues. The value
    /// does not change during the term.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.producer.initial_state().next.0
    }

    /// Returns the election's lock, with the fencing token for writes to other systems.
    #[must_use]
    pub fn lock(&self) -> &Lock {
        &self.lock
    }

    /// Appends a record, and waits until it is durable on a quorum.
    ///
    /// # Errors
    ///
    /// Fails like [`Producer::append`], which ends the term.
    pub async fn append(&self, record: Record) -> Result<AppendAck, AppendError> {
        self.queue_and_await_ack(self.producer.send(record)).await
    }

    /// Appends records as one atomic batch of at most 65,536 records and 1,088 KiB, and waits until it is durable on a
    /// quorum.
    ///
    /// # Errors
    ///
    /// Fails like [`Producer::append_batch`]. Every error except [`AppendError::Empty`] ends the term.
    pub async fn append_batch(
        &self,
        records: impl IntoIterator<Item = Record>,
    ) -> Result<AppendAck, AppendError> {
        self.queue_and_await_ack(self.producer.queue_batch(records)).await
    }

    async fn queue_and_await_ack(
        &self,
        queue: impl Future<Output = Result<AckFuture, AppendError>>,
    ) -> Result<AppendAck, AppendError> {
        // The guard is declared last, so a cancellation sets the flag before it releases `call_order_lock`.
        let write = pin!(async { unconstrained(self.queue_in_order(queue)).await?.await });
        let guard = SetOnDrop(&self.has_cancelled_write);
        let outcome = write.await;
        std::mem::forget(guard);
        outcome
    }

    async fn queue_in_order<T>(&self, queue: impl Future<Output = T>) -> T {
        let _turn = unconstrained(self.call_order_lock.lock()).await;
        // The caller of a cancelled write cannot know whether its records are written. Only the next term can tell.
        if self.has_cancelled_write.load(Relaxed) {
            self.producer.reject_further_writes();
        }
        queue.await
    }

    /// Queues a record and returns a future for its outcome. The client batches queued records. The future may be
    /// dropped, because [`ElectedProducerBuilder::run`] and [`ElectedProducer::resign`] check all outcomes.
    ///
    /// # Errors
    ///
    /// Fails like [`Producer::send`] if the term has ended or the client is closed.
    pub async fn send(&self, record: Record) -> Result<AckFuture, AppendError> {
        self.queue_in_order(self.producer.send(record)).await
    }

    /// Waits until every earlier write has an outcome.
    ///
    /// # Errors
    ///
    /// Returns the error of the first write of this term that failed: see [`Producer::append`]. Returns
    /// [`AppendError::Broken`] if a write followed a cancelled one.
    pub async fn flush(&self) -> Result<(), AppendError> {
        drop(unconstrained(self.call_order_lock.lock()).await);
        self.producer.flush().await?;
        self.producer.check_writable()
    }

    /// Waits until the term has ended: a write has failed, or another candidate may be the leader. Cancel safe.
    pub async fn deposed(&self) {
        tokio::select! {
            biased;
            () = self.producer.wait_for_fatal_error() => {}
            () = self.lock.lost() => {}
        }
    }

    /// Flushes the producer, and lets the next candidate take over immediately.
    ///
    /// # Errors
    ///
    /// Fails like [`ElectedProducer::flush`]. The leader has resigned in either case.
    pub async fn resign(&self) -> Result<(), AppendError> {
        let flushed = self.flush().await;
        self.has_resigned.store(true, Relaxed);
        // If the cluster is unreachable, the lease expires by itself.
        let _best_effort = timeout(REVOKE_TIMEOUT, self.lock.release()).await;
        flushed
    }

    pub(crate) fn has_resigned(&self) -> bool {
        self.has_resigned.load(Relaxed)
    }

    /// Returns the producer and the lock, for a program that needs their other methods. A transaction uses a sequence
    /// number of its own, which the next term counts in [`ElectedProducer::next_sequence`].
    #[must_use]
    pub fn into_parts(self) -> (Producer, Lock) {
        (self.producer, self.lock)
    }
}

/// Sets a flag when it is dropped.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

impl AppendError {
    /// Returns whether the write failed only because its leader was deposed or the cluster was unavailable, so that an
    /// [`ElectedProducer`] can continue after the next election.
    #[must_use]
    pub fn is_resolved_by_election(&self) -> bool {
        match self {
            Self::Fenced(_) | Self::Broken | Self::TimedOut { .. } | Self::Unknown { .. } => true,
            Self::Rejected(_)
            | Self::Record(_)
            | Self::Empty
            | Self::AlreadyClosed
            | Self::BatchTooLarge { .. }
            | Self::MixedTopics { .. }
            | Self::TransactionInProgress
            | Self::TransactionInterrupted
            | Self::ExternalSequence
            | Self::AlreadyCommitted { .. }
            | Self::PartlyWritten { .. }
            | Self::Closed => false,
        }
    }
}

fn check_no_aborted_sequences(producer: &ProducerInfo) -> Result<(), ElectionError> {
    if producer.aborted_count == 0 && producer.in_doubt.is_none() {
        Ok(())
    } else {
        Err(ElectionError::Aborted(producer.name.clone()))
    }
}
