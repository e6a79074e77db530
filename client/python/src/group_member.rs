//! The group member behind `consume`: the library's handler loop, with a processor that passes each record to Python.
//!
//! ```text
//!   one term per partition ── Delivery ──► GroupMember::next ──► the handler
//!            ▲                                                        │
//!            └─────────────── HandlerOutcome ◄── GroupMember::finish ◄┘
//! ```
//!
//! A partition has at most one delivery at a time, so its records stay in order, and its backoff delays no other
//! partition.

use std::{num::NonZeroU32, panic::resume_unwind, pin::Pin, sync::Arc};

use pyo3::prelude::*;
use sequor_client::{
    ConsumerBuilder, HandlerLoop, HandlerLoopError, HandlerLoopSummary, Record, TailRecord,
    processor::{ActiveTerm, Attempt, AttemptError, FailureAction, FailureCause, FailureReport, Processor},
};
use tokio::{
    sync::{Mutex, mpsc, oneshot},
    task::JoinSet,
};

use crate::{
    error::{BindingError, ExceptionKind},
    lock::LeaseValidity,
    pending_call::Call,
    record::{RecordArg, Seconds, to_record_tuple},
    runtime::{ProcessLocal, RuntimeThread},
};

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

/// Passes the records of one term to Python, and commits each before the next, because a handler has side effects.
struct PythonProcessor {
    validity: LeaseValidity,
    deliveries: mpsc::Sender<Delivery>,
    /// Takes the disposition of the record that the handler has finished last.
    reply: Option<oneshot::Sender<Disposition>>,
}

impl PythonProcessor {
    /// Waits until the handler has processed the record. Returns `None` if the delivery was dropped.
    async fn deliver(&mut self, record: TailRecord) -> Option<HandlerOutcome> {
        let (outcome, handled) = oneshot::channel();
        self.deliveries.send(Delivery { record, validity: self.validity.clone(), outcome }).await.ok()?;
        let (outcome, reply) = handled.await.ok()?;
        self.reply = Some(reply);
        Some(outcome)
    }

    fn respond(&mut self, what: &'static str, message: String) {
        drop(self.reply.take().map(|reply| reply.send(Disposition(what, message))));
    }
}

impl Processor for PythonProcessor {
    fn process<'a>(
        &'a mut self,
        mut attempt: Attempt<'a>,
    ) -> Pin<Box<dyn Future<Output = Result<(), AttemptError>> + Send + 'a>> {
        Box::pin(async move {
            while let Some(record) = attempt.next().await {
                let offset = record.offset;
                match self.deliver(record).await {
                    Some(Ok(results)) => attempt.acknowledge(offset, results, None).await,
                    Some(Err(reason)) if !self.validity.is_lost() => {
                        return Err(AttemptError::Failed(FailureCause::Record, reason.into()));
                    }
                    // The loss of the lock may have caused a failure, so it does not count against the record.
                    _ => return Err(AttemptError::lock_lost()),
                }
                if attempt.flush().await {
                    self.respond("committed", String::new());
                }
            }
            Ok(())
        })
    }

    fn report(&mut self, failure: &FailureReport<'_>) {
        let what = match failure.action {
            FailureAction::Retry(_) => "retrying",
            FailureAction::DeadLetter | FailureAction::DeadLetterAgain => "dead letter",
            FailureAction::SkipTrimmed => "trimmed",
            FailureAction::Stop => "stopped",
        };
        self.respond(what, failure.to_string());
    }

    fn stores_state(&self) -> bool {
        false
    }
}

struct MemberState {
    deliveries: mpsc::Receiver<Delivery>,
    /// Takes the outcome of the record that the handler is processing.
    current: Option<OutcomeSender>,
    /// The task that runs the handler loop. Dropping the set aborts it.
    task: JoinSet<Result<HandlerLoopSummary, HandlerLoopError>>,
}

#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct GroupMember(ProcessLocal<Mutex<MemberState>>);

impl GroupMember {
    /// Starts to join the group. Must be called on the runtime thread.
    pub(crate) async fn start(
        runtime: &Arc<RuntimeThread>,
        builder: ConsumerBuilder,
        topic: Option<&str>,
        options: ConsumeOptions,
    ) -> Result<Self, BindingError> {
        let end = if options.follow {
            None
        } else {
            Some(runtime.client.client().await?.bounds(topic).await.map_err(BindingError::from_read)?.end)
        };
        let handler_loop = builder
            .handler_loop()
            .max_consecutive_dead_letters(options.max_consecutive_dead_letters)
            .backoff(options.backoff.0, options.max_backoff.0);
        let handler_loop = end.into_iter().fold(handler_loop, HandlerLoop::until_offset);
        let handler_loop = options.partitions.into_iter().fold(handler_loop, HandlerLoop::partitions);
        let max_attempts = options.max_attempts.map(NonZeroU32::get);
        let handler_loop = max_attempts.into_iter().fold(handler_loop, HandlerLoop::max_attempts);

        let (sender, deliveries) = mpsc::channel(1);
        let term_runtime = Arc::clone(runtime);
        let run_term = move |term: ActiveTerm| async move {
            let validity = LeaseValidity::new(&term_runtime, term.consumer().lock().validity());
            term.run(&mut PythonProcessor { validity, deliveries: sender, reply: None }).await
        };
        let mut task = JoinSet::new();
        task.spawn(handler_loop.run_terms(run_term));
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
            match ended.unwrap_or_else(|error| resume_unwind(error.into_panic())) {
                Ok(_) => Ok(None),
                Err(HandlerLoopError::Consumer(error)) => Err(error.into()),
                Err(error) => Err(BindingError::from_error(ExceptionKind::Conflict, &error)),
            }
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
