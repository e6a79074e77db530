//! The group member behind `consume`: it rejoins its group, takes over partitions, retries failed records and creates
//! dead letters. Python only runs the handler.
//!
//! ```text
//!   one task per partition ── Delivery ──► GroupMember::next ──► the handler
//!            ▲                                                        │
//!            └─────────────── HandlerOutcome ◄── GroupMember::finish ◄┘
//! ```
//!
//! A partition has at most one delivery at a time, so its records stay in order, and its backoff delays no other
//! partition.

use std::{future::pending, num::NonZeroU32, panic::resume_unwind, sync::Arc, time::Duration};

use pyo3::prelude::*;
use sequor_client::{
    Client, Consumer, ConsumerBuilder, ConsumerError, Record, TailRecord, TermOutcome, protocol::Offset,
};
use tokio::{
    sync::{Mutex, mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    error::{BindingError, ExceptionKind},
    lock::{LeaseValidity, release_or_warn},
    pending_call::Call,
    record::{RecordArg, Seconds, to_record_tuple},
    runtime::{ProcessLocal, RuntimeThread},
    transaction::{are_results_rejected, commit_results},
};

/// How often a partition looks for dead letters that are queued for retry.
const RETRY_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before a member of a partitioned group rejoins it.
const REJOIN_DELAY: Duration = Duration::from_secs(1);

/// The options of `consume` that say how records are processed.
#[derive(Clone, Copy, FromPyObject)]
pub(crate) struct ConsumeOptions {
    follow: bool,
    partitions: Option<NonZeroU32>,
    max_attempts: Option<NonZeroU32>,
    max_consecutive_dead_letters: u32,
    backoff: Seconds,
    max_backoff: Seconds,
    pub(crate) skip_trimmed: bool,
}

/// The handler's results, or the reason why it failed.
type HandlerOutcome = Result<Vec<Record>, String>;

/// What became of a record, and for a failure a message that says so.
#[derive(Clone, IntoPyObject)]
struct Disposition(&'static str, String);

type OutcomeSender = oneshot::Sender<(HandlerOutcome, oneshot::Sender<Disposition>)>;

struct Delivery {
    record: TailRecord,
    validity: LeaseValidity,
    outcome: OutcomeSender,
}

/// What the tasks of all partitions share.
#[derive(Clone)]
struct Processor {
    runtime: Arc<RuntimeThread>,
    options: ConsumeOptions,
    /// The exclusive end offset, or the maximum offset when following the log.
    end: Offset,
    deliveries: mpsc::Sender<Delivery>,
}

impl Processor {
    async fn run(self, client: Client, name: String, builder: ConsumerBuilder) -> Result<(), ConsumerError> {
        let Some(count) = self.options.partitions else {
            return self.process_terms(builder).await;
        };
        loop {
            match self.process_partitions(builder.clone(), count).await {
                Err(error) if error.is_outage() => {
                    tracing::warn!(target: "sequor", "consumer group {name} is joined again: {error}");
                }
                ended => return ended,
            }
            // Joining a group that was deleted would create it, and process every record again.
            loop {
                sleep(REJOIN_DELAY).await;
                match client.groups().partitions(&name).await {
                    Ok(partitions) if partitions.is_empty() => return Err(ConsumerError::Superseded),
                    Ok(_) => break,
                    Err(error) if error.is_outage() => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
    }

    async fn process_terms(self, builder: ConsumerBuilder) -> Result<(), ConsumerError> {
        let mut terms = builder.terms();
        loop {
            let processor = self.clone();
            let task = async move |consumer| Ok::<_, ConsumerError>(processor.process(consumer).await);
            match terms.run_next(task).await? {
                // `process` gives up a lease that has expired by the local clock, even if it is renewed later.
                TermOutcome::Finished(Err(ConsumerError::Superseded)) => sleep(REJOIN_DELAY).await,
                TermOutcome::Interrupted => {}
                TermOutcome::Finished(ended) => return ended,
                TermOutcome::ShutDown => return Ok(()),
            }
        }
    }

    async fn process_partitions(
        &self,
        builder: ConsumerBuilder,
        count: NonZeroU32,
    ) -> Result<(), ConsumerError> {
        let mut partitions = builder.join_partitioned(count).await?;
        let mut tasks = JoinSet::new();
        loop {
            let failure = async {
                while let Some(ended) = tasks.join_next().await {
                    match ended.unwrap_or_else(|error| resume_unwind(error.into_panic())) {
                        // The partition is free again, so `next_before` reassigns it.
                        Err(error) if error.is_outage() => {}
                        Ok(()) | Err(ConsumerError::Superseded) => {}
                        Err(error) => return error,
                    }
                }
                pending().await
            };

            let next = tokio::select! {
                error = failure => return Err(error),
                next = partitions.next_before(self.end) => next?,
            };
            let Some(consumer) = next else {
                // The last commit of a partition may be applied before its task has learned of it.
                drop(partitions);
                while tasks.join_next().await.is_some() {}
                return Ok(());
            };
            tasks.spawn(self.clone().process(consumer));
        }
    }

    /// Processes the records of a group or a partition, up to the end offset.
    async fn process(self, mut consumer: Consumer) -> Result<(), ConsumerError> {
        let validity = LeaseValidity::new(&self.runtime, consumer.lock().validity());
        let mut next_poll = Instant::now();
        loop {
            if validity.is_lost() {
                return Err(ConsumerError::Superseded);
            }

            if next_poll <= Instant::now() && !consumer.is_revoked() {
                match consumer.next_retry().await? {
                    Some(record) => self.attempt(&mut consumer, record, &validity, true).await?,
                    None => next_poll = Instant::now() + RETRY_POLL_INTERVAL,
                }
                continue;
            }

            match timeout_at(next_poll, consumer.next_before(self.end)).await {
                Ok(Ok(Some(record))) => self.attempt(&mut consumer, record, &validity, false).await?,
                Ok(Ok(None)) if consumer.has_retry().await? => next_poll = Instant::now(),
                Ok(Ok(None)) => break,
                Ok(Err(error)) => return Err(error),
                Err(_elapsed) => {}
            }
        }

        consumer.commit_skipped(self.end).await?;
        let _never_fails = release_or_warn(consumer.leave()).await;
        Ok(())
    }

    /// Passes a record to the handler once, and commits it or handles the failure. `is_retry` means that the record is
    /// a dead letter.
    async fn attempt(
        &self,
        consumer: &mut Consumer,
        record: TailRecord,
        validity: &LeaseValidity,
        is_retry: bool,
    ) -> Result<(), ConsumerError> {
        let (outcome, handled) = oneshot::channel();
        let delivery = Delivery { record: record.clone(), validity: validity.clone(), outcome };
        self.deliveries.send(delivery).await.map_err(|_| ConsumerError::Superseded)?;

        let (outcome, reply) = handled.await.map_err(|_| ConsumerError::Superseded)?;
        let report = |what, message| drop(reply.send(Disposition(what, message)));
        let reason = match outcome {
            Ok(results) => match commit_results(consumer, record.as_ref(), results, None).await {
                Err(error) if are_results_rejected(&error) => {
                    BindingError::from_error(ExceptionKind::NotWritten, &error).text
                }
                committed => return committed.map(|()| report("committed", String::new())),
            },
            // The loss of the lock may have caused the failure, so it does not count against the record.
            Err(_) if validity.is_lost() => return Err(ConsumerError::Superseded),
            Err(reason) => reason,
        };

        let failed = format!("{}: offset {} failed with {reason}", consumer.group().name, record.offset);
        if !is_retry {
            consumer.report_fault(&reason).await?;
            let Some(max_attempts) = self.options.max_attempts else {
                report("stopped", failed);
                return pending().await;
            };

            let failures = consumer.record_failure().await?;
            let preceding = consumer.group().consecutive_dead_letters;
            let has_attempts_left = failures < max_attempts.get();
            if has_attempts_left || preceding >= self.options.max_consecutive_dead_letters {
                let failed = if has_attempts_left {
                    failed
                } else {
                    format!(
                        "{failed}. It does not become a dead letter, because the {preceding} records before it failed \
                         too. If the records are at fault, raise `max_consecutive_dead_letters`"
                    )
                };
                if !has_attempts_left && !self.options.follow {
                    report("stopped", failed);
                    return pending().await;
                }

                let backoff = self.options.backoff.0.saturating_mul(2_u32.saturating_pow(failures - 1));
                let backoff = backoff.min(self.options.max_backoff.0);
                report("retrying", format!("{failed}. Retrying in {backoff:?}"));
                sleep(backoff).await;
                return consumer.rewind().await;
            }
        }

        consumer.dead_letter(record.offset, reason).await?;
        report("dead letter", format!("{failed}. It is now a dead letter"));
        Ok(())
    }
}

struct MemberState {
    deliveries: mpsc::Receiver<Delivery>,
    /// Takes the outcome of the record that the handler is processing.
    current: Option<OutcomeSender>,
    /// The task that runs the [`Processor`]. Dropping the set aborts it.
    task: JoinSet<Result<(), ConsumerError>>,
}

#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct GroupMember(ProcessLocal<Mutex<MemberState>>);

impl GroupMember {
    /// Starts to join the group. Must be called on the runtime thread.
    pub(crate) async fn start(
        runtime: &Arc<RuntimeThread>,
        name: String,
        builder: ConsumerBuilder,
        topic: Option<&str>,
        options: ConsumeOptions,
    ) -> Result<Self, BindingError> {
        let client = runtime.client.client().await?.clone();
        let end = if options.follow {
            Offset(u64::MAX)
        } else {
            client.bounds(topic).await.map_err(BindingError::from_read)?.end
        };
        let (sender, deliveries) = mpsc::channel(1);
        let mut task = JoinSet::new();
        let processor = Processor { runtime: Arc::clone(runtime), options, end, deliveries: sender };
        task.spawn(processor.run(client, name, builder));
        Ok(Self(runtime.process_local(Mutex::new(MemberState { deliveries, current: None, task }))))
    }
}

#[pymethods]
impl GroupMember {
    /// Waits for a record. Returns it with the validity of its partition's lock, or `None` at the end offset.
    fn next(&self) -> PyResult<Call> {
        self.0.spawn_cancellable(|member, _| async move {
            let mut member = member.lock().await;
            while let Some(Delivery { record, validity, outcome }) = member.deliveries.recv().await {
                // A delivery may have waited while the handler processed another partition.
                if !validity.is_lost() && !outcome.is_closed() {
                    member.current = Some(outcome);
                    return Ok(Some((to_record_tuple(record), validity)));
                }
            }
            let ended = member.task.join_next().await.ok_or_else(BindingError::closed)?;
            ended.unwrap_or_else(|error| resume_unwind(error.into_panic()))?;
            Ok(None)
        })
    }

    /// Reports that the handler has returned `results`, or has failed. Returns what became of the record, or `None` if
    /// this member has lost the group or the partition.
    fn finish(&self, results: Vec<RecordArg>, failure: Option<String>) -> PyResult<Call> {
        let outcome = failure.map_or(Ok(results.into_iter().map(|RecordArg(result)| result).collect()), Err);
        self.0.spawn_write(|member, _| async move {
            // The guard makes `close` wait for the commit.
            let mut member = member.lock().await;
            let (reply, disposition) = oneshot::channel();
            drop(member.current.take().ok_or_else(BindingError::closed)?.send((outcome, reply)));
            Ok(disposition.await.ok())
        })
    }

    /// Leaves the group.
    fn close(&self) -> PyResult<Call> {
        self.0.spawn_write(|member, _| async move {
            member.lock().await.task.shutdown().await;
            Ok(())
        })
    }
}
