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

use std::{error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use thiserror::Error;
use tokio::time::timeout;

use crate::{
    client::{Client, REVOKE_TIMEOUT},
    core::{NotAppliedError, OpenProducerFailure},
    error::{AppendError, OpenProducerError, is_outage},
    locks::lock::{Lock, LockBuilder, LockError},
    protocol::{CompressionCodec, FenceScope, ProducerInfo, Rejection, batch::Record},
    records::{
        append_result::AppendAck,
        producer::{AckFuture, Producer},
    },
    warning::warn_visibly,
};

/// An error from campaigning for a producer, or from the leader's task.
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
    Append(#[source] AppendError),
    /// The task returned this error. All records that it had sent are written.
    #[error("the task of the elected producer failed")]
    Task(#[source] Box<dyn Error + Send + Sync>),
}

impl Client {
    /// Returns a builder for a leader-elected producer. Any number of processes can campaign for the name, which must
    /// have 1 to 255 bytes and no control characters. One of them writes, and another takes over if it dies.
    ///
    /// ```no_run
    /// use sequor_client::Record;
    ///
    /// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// // However many processes run this, and whichever are killed, the log gets each order once.
    /// client.elected_producer("orders").run(async |producer, next| {
    ///     for number in next..1000 {
    ///         producer.append(Record::new(format!("order {number}")).with_topic("orders")).await?;
    ///     }
    ///     Ok(())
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
    pub fn value(self, value: impl Into<Bytes>) -> Self {
        Self { lock: self.lock.value(value), ..self }
    }

    /// Compresses the batches. Default: no compression.
    pub fn compress(self, codec: CompressionCodec) -> Self {
        Self { codec, ..self }
    }

    /// Campaigns, and runs `task` while this process is the leader. Returns the task's value once all its records are
    /// durable, and resigns.
    ///
    /// The task's arguments are the producer, and the number of records that all earlier terms have written. If this
    /// process is deposed or a write times out, the task is cancelled, and the process campaigns again. Each new term
    /// calls `task` again, so the task must start at that number, and not at a counter of its own.
    /// It can borrow variables, but not move or mutate them.
    ///
    /// That number counts records. It is a position in the task's input only if each item gives exactly one record, so
    /// filter the input before you skip the written records.
    ///
    /// # Errors
    ///
    /// - [`ElectionError::Task`] if the task returns an error of its own.
    /// - [`ElectionError::Append`] if a record is invalid or the brokers reject it permanently, even if the task has
    ///   ignored that error.
    /// - The errors of [`ElectedProducerBuilder::campaign`].
    pub async fn run<T, F>(
        self,
        mut task: impl FnMut(Arc<ElectedProducer>, u64) -> F,
    ) -> Result<T, ElectionError>
    where
        F: Future<Output = Result<T, Box<dyn Error + Send + Sync>>>,
    {
        loop {
            let leader = Arc::new(self.campaign().await?);
            let returned = tokio::select! {
                biased;
                () = leader.deposed() => None,
                returned = task(Arc::clone(&leader), leader.next_sequence()) => Some(returned),
            };

            match (leader.resign().await, returned) {
                (Err(error), _) if !error.is_resolved_by_election() => {
                    return Err(ElectionError::Append(error));
                }
                (Ok(()), Some(returned)) => return returned.map_err(ElectionError::Task),
                (flushed, _) => {
                    let cause = match flushed {
                        Ok(()) => "its lease has expired, in an outage or on a blocked runtime".to_owned(),
                        Err(AppendError::Broken) => "a write was cancelled".to_owned(),
                        Err(error) => error.to_string(),
                    };
                    warn_visibly!(
                        "elected producer {} campaigns again, and restarts its task: {cause}",
                        self.name
                    );
                }
            }
        }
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
                    return Ok(ElectedProducer { producer, lock });
                }
                Err(OpenProducerError::TimedOut { last, .. }) if is_outage(last.as_ref()) => {}
                Err(OpenProducerError::Failed(OpenProducerFailure::Rejected(rejection)))
                    if is_fencing_rejection(&rejection) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// The producer of the elected leader, for one term. Records appear in the log in the order of the calls.
///
/// The first write that fails or is cancelled ends the term, so the log always has a prefix of the leader's records,
/// and a retry cannot duplicate one. Dropping the producer resigns without a flush.
#[derive(Debug)]
pub struct ElectedProducer {
    producer: Producer,
    lock: Lock,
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
        self.end_term_if_cancelled(self.producer.append(record)).await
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
        self.end_term_if_cancelled(self.producer.append_batch(records)).await
    }

    /// The caller of a cancelled write cannot know whether its records are written. Only the next term can tell.
    async fn end_term_if_cancelled<T>(&self, write: impl Future<Output = T>) -> T {
        let guard = BreakOnDrop(&self.producer);
        let outcome = write.await;
        std::mem::forget(guard);
        outcome
    }

    /// Queues a record and returns a future for its outcome. The client batches queued records. The future may be
    /// dropped, because [`ElectedProducerBuilder::run`] and [`ElectedProducer::resign`] check all outcomes.
    ///
    /// # Errors
    ///
    /// Fails like [`Producer::send`] if the term has ended or the client is closed.
    pub async fn send(&self, record: Record) -> Result<AckFuture, AppendError> {
        self.producer.send(record).await
    }

    /// Waits until every earlier write has an outcome.
    ///
    /// # Errors
    ///
    /// Returns the error of the first write of this term that failed: see [`Producer::append`]. Returns
    /// [`AppendError::Broken`] if a write was cancelled.
    pub async fn flush(&self) -> Result<(), AppendError> {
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
        // If the cluster is unreachable, the lease expires by itself.
        let _best_effort = timeout(REVOKE_TIMEOUT, self.lock.release()).await;
        flushed
    }

    /// Returns the producer and the lock, for a program that needs their other methods. A transaction uses a sequence
    /// number of its own, which the next term counts in [`ElectedProducer::next_sequence`].
    #[must_use]
    pub fn into_parts(self) -> (Producer, Lock) {
        (self.producer, self.lock)
    }
}

/// Makes a producer unusable when it is dropped.
struct BreakOnDrop<'a>(&'a Producer);

impl Drop for BreakOnDrop<'_> {
    fn drop(&mut self) {
        self.0.reject_further_writes();
    }
}

impl AppendError {
    /// Returns whether the write failed only because its leader was deposed or the cluster was unavailable, so that an
    /// [`ElectedProducer`] can continue after the next election.
    #[must_use]
    pub fn is_resolved_by_election(&self) -> bool {
        match self {
            Self::Failed(NotAppliedError::Rejected(rejection)) => is_fencing_rejection(rejection),
            Self::Fenced { .. }
            | Self::Broken
            | Self::Failed(_)
            | Self::TimedOut { .. }
            | Self::Unknown { .. } => true,
            Self::Record(_)
            | Self::Empty
            | Self::AlreadyClosed
            | Self::BatchTooLarge { .. }
            | Self::AlreadyCommitted { .. }
            | Self::PartlyWritten { .. }
            | Self::Closed => false,
        }
    }
}

fn check_no_aborted_sequences(producer: &ProducerInfo) -> Result<(), ElectionError> {
    if producer.aborted_count == 0 { Ok(()) } else { Err(ElectionError::Aborted(producer.name.clone())) }
}

/// Returns whether the brokers rejected a request because its sender is no longer the leader.
fn is_fencing_rejection(rejection: &Rejection) -> bool {
    matches!(rejection, Rejection::Fenced { .. } | Rejection::FencingTokenRequired { .. })
}
