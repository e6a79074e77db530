//! A producer that writes records in the order of the calls, regardless of which outcomes are awaited.
//!
//! ```text
//!   calls ── queue ──► `submit_loop` ── acknowledgements ──► `complete_loop` ──► outcomes
//! ```
//!
//! The calls share one queue, because separate tokio tasks for each call could run out of order.

use std::{
    iter, mem,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pyo3::prelude::*;
use sequor_client::{
    AckFuture, AppendError, Record,
    protocol::batch::{BatchBuilder, BatchPushError},
};
use tokio::sync::{mpsc, watch};

use crate::{
    error::{BindingError, ExceptionKind},
    pending_call::{Call, CallCompleter, CallOutput, CallResultSlot, locked},
    record::{BytesArg, RecordArg, Seconds},
    runtime::{LazyClient, ProcessLocal, RuntimeThread},
    transaction::Transaction,
};

/// Maximum number of bytes in flight. At this limit, senders wait (backpressure).
const BACKLOG_BYTES_MAX: usize = 64 << 20;
/// Bytes that each record counts towards the backlog in addition to its content.
const RECORD_OVERHEAD_BYTES: usize = 256;
/// Maximum number of failures that are kept until Python retrieves them.
const FAILED_CALLS_MAX: usize = 1 << 16;
/// TTL of an anonymous producer's session.
pub(crate) const SESSION_TTL: Duration = Duration::from_secs(30);

enum WriteCommand {
    One(Record),
    /// The call returns the first offset and the exclusive end offset of the last batch.
    Many(Vec<BatchBuilder>),
    Flush,
}

/// A call in flight.
struct PendingWrite {
    completer: CallCompleter,
    bytes: usize,
    /// Keeps the client open and the runtime thread running until the call has an outcome.
    _write: (watch::Receiver<()>, Arc<RuntimeThread>),
}

type SendResult = Result<AckFuture, BindingError>;

enum SubmittedWrite {
    One(SendResult),
    /// Each batch with its number of records.
    Many(Vec<(usize, SendResult)>),
    Flush,
}

/// The status of an elected producer's term, which ends with the first failed write.
#[derive(Default)]
pub(crate) struct TermStatus {
    pub(crate) has_ended: watch::Sender<bool>,
    pub(crate) first_failure: OnceLock<BindingError>,
}

#[derive(Default)]
struct ProducerSharedState {
    /// Number of bytes in flight: sent by Python, but not yet acknowledged or failed.
    backlog: watch::Sender<usize>,
    /// Calls that have failed since the last flush. Python may have retrieved some of their errors.
    failed: Mutex<Vec<Arc<CallResultSlot>>>,
    /// Whether a write has failed in the current session.
    session_has_failed: AtomicBool,
    /// `None` unless the producer is elected.
    term: Option<Arc<TermStatus>>,
}

impl ProducerSharedState {
    fn complete(&self, reply: CallCompleter, outcome: Result<impl CallOutput, BindingError>) {
        let Err(error) = &outcome else { return drop(reply.send(outcome)) };
        if let Some(term) = &self.term {
            term.first_failure.get_or_init(|| error.clone());
            term.has_ended.send_replace(true);
        }
        self.session_has_failed.store(true, Ordering::Relaxed);
        let mut failed = locked(&self.failed);
        if failed.len() == FAILED_CALLS_MAX - 1 {
            failed.retain(|slot| slot.unretrieved_error().is_some());
        }

        let slot = reply.send(outcome);
        if failed.len() < FAILED_CALLS_MAX {
            failed.push(slot);
        }
    }

    /// Returns an error that summarizes the failures that Python has not retrieved, and clears them.
    fn take_unretrieved_errors(&self) -> Result<(), BindingError> {
        let failed = mem::take(&mut *locked(&self.failed));
        let errors: Vec<_> = failed.iter().filter_map(|slot| slot.unretrieved_error()).collect();
        let Some(worst) = most_severe(&errors) else { return Ok(()) };

        let more = if failed.len() < FAILED_CALLS_MAX { "" } else { " or more" };
        let text = format!(
            "{}{more} earlier writes failed without their errors being retrieved: {}",
            errors.len(),
            worst.text
        );
        Err(BindingError::new(worst.kind, text))
    }
}

struct ProducerQueue {
    /// `None` for an anonymous producer, whose session can change.
    named: Option<Arc<sequor_client::Producer>>,
    calls: mpsc::UnboundedSender<(WriteCommand, PendingWrite)>,
    shared: Arc<ProducerSharedState>,
}

#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Producer(ProcessLocal<ProducerQueue>);

impl Producer {
    /// Starts the producer's tasks. If `named` is `None`, writes as an anonymous producer, and opens a new session
    /// whenever the current one expires or has a failed write.
    pub(crate) fn start(
        runtime: &Arc<RuntimeThread>,
        named: Option<Arc<sequor_client::Producer>>,
        term: Option<Arc<TermStatus>>,
    ) -> Self {
        let (calls, queue) = mpsc::unbounded_channel();
        let (submitted, acknowledgements) = mpsc::unbounded_channel();
        let shared = Arc::new(ProducerSharedState { term, ..ProducerSharedState::default() });
        let cluster = Arc::clone(&runtime.client);
        let writer = ProducerTask {
            cluster,
            shared: Arc::clone(&shared),
            has_name: named.is_some(),
            producer: named.clone(),
        };
        runtime.tasks.spawn(writer.submit_loop(queue, submitted));
        runtime.tasks.spawn(complete_loop(acknowledgements, Arc::clone(&shared)));
        Self(runtime.process_local(ProducerQueue { named, calls, shared }))
    }

    fn queue(&self, work: WriteCommand, bytes: usize) -> PyResult<Call> {
        let (queue, runtime) = self.0.get()?;
        let ProducerQueue { calls, shared, .. } = &**queue;
        let (call, reply) = Call::new(runtime);
        let pending =
            PendingWrite { completer: reply, bytes, _write: (runtime.begin_write()?, Arc::clone(runtime)) };
        shared.backlog.send_if_modified(|backlog| {
            *backlog += bytes;
            false
        });
        calls.send((work, pending)).map_err(|_| BindingError::closed())?;
        Ok(call)
    }

    fn queue_batches(&self, batches: Vec<BatchBuilder>) -> PyResult<Call> {
        let bytes = batches.iter().map(BatchBuilder::uncompressed_bytes).sum();
        self.queue(WriteCommand::Many(batches), bytes)
    }

    /// Returns a future that completes when no record is in flight.
    pub(crate) fn until_idle(&self) -> PyResult<impl Future<Output = ()> + use<>> {
        let mut backlog = self.0.get()?.0.shared.backlog.subscribe();
        Ok(async move {
            let _has_a_sender = backlog.wait_for(|bytes| *bytes == 0).await.is_ok();
        })
    }
}

#[pymethods]
impl Producer {
    fn has_capacity(&self) -> PyResult<bool> {
        Ok(*self.0.get()?.0.shared.backlog.borrow() < BACKLOG_BYTES_MAX)
    }

    fn until_capacity(&self) -> PyResult<Call> {
        self.0.spawn_cancellable(|queue, _| async move {
            let _has_a_sender =
                queue.shared.backlog.subscribe().wait_for(|bytes| *bytes < BACKLOG_BYTES_MAX).await.is_ok();
            Ok(())
        })
    }

    /// Raises an error if a write failed and its error was not retrieved.
    fn check_errors(&self) -> PyResult<()> {
        Ok(self.0.get()?.0.shared.take_unretrieved_errors()?)
    }

    fn send(&self, record: RecordArg) -> PyResult<Call> {
        let bytes = backlog_bytes(&record.0);
        self.queue(WriteCommand::One(record.0), bytes)
    }

    /// Sends several records in as many batches as they need. If any record is invalid, none is sent.
    fn extend(&self, records: Vec<RecordArg>) -> PyResult<Call> {
        self.queue_batches(into_batches(records)?)
    }

    /// Sends records as one atomic batch.
    fn append_batch(&self, records: Vec<RecordArg>) -> PyResult<Call> {
        let count = records.len();
        let batches = into_batches(records)?;
        if let [first, second, ..] = &batches[..] {
            if first.topic() != second.topic() {
                return Err(
                    BindingError::from(AppendError::MixedTopics { index: first.record_count() }).into()
                );
            }
            let text = format!(
                "nothing was sent: only the first {} of {count} records fit in one batch, which holds at most 65,536 \
                 records and 1,088 KiB. Split the batch, or use `extend`, which is not atomic",
                first.record_count()
            );
            return Err(BindingError::new(ExceptionKind::NotWritten, text).into());
        }
        self.queue_batches(batches)
    }

    fn begin(&self, timeout: Seconds, create_key: Option<BytesArg>) -> PyResult<Call> {
        self.0.spawn_cancellable(|queue, runtime| async move {
            let producer = queue.named.as_ref().expect("Python exposes only named producers");
            Transaction::begin(&runtime, producer, timeout, create_key).await
        })
    }

    /// Completes when all earlier calls have an outcome.
    fn flush(&self) -> PyResult<Call> {
        self.queue(WriteCommand::Flush, 0)
    }
}

/// Estimates the memory of a queued record.
pub(crate) fn backlog_bytes(record: &Record) -> usize {
    let headers = record.headers.iter().map(sequor_client::Header::memory_bytes);
    let content = record.key.iter().chain(&record.value).map(|part| part.len()).chain(headers);
    content.sum::<usize>() + RECORD_OVERHEAD_BYTES
}

/// Encodes records into as few batches as possible. Fails if a record fits in no batch.
fn into_batches(records: Vec<RecordArg>) -> Result<Vec<BatchBuilder>, BindingError> {
    let mut full = Vec::new();
    let mut batch = BatchBuilder::new();
    for (at, RecordArg(record)) in records.into_iter().enumerate() {
        let mut pushed = batch.push(&record);
        if matches!(pushed, Err(BatchPushError::Full)) {
            full.push(mem::take(&mut batch));
            pushed = batch.push(&record);
        }
        if let Err(error) = pushed {
            let reason = BindingError::from_error(ExceptionKind::NotWritten, &error).text;
            let text = format!("nothing was sent: at index {at}, {reason}");
            return Err(BindingError::new(ExceptionKind::NotWritten, text));
        }
    }

    full.extend(Some(batch).filter(|batch| !batch.is_empty()));
    Ok(full)
}

struct ProducerTask {
    cluster: Arc<LazyClient>,
    shared: Arc<ProducerSharedState>,
    has_name: bool,
    producer: Option<Arc<sequor_client::Producer>>,
}

impl ProducerTask {
    async fn submit_loop(
        mut self,
        mut queue: mpsc::UnboundedReceiver<(WriteCommand, PendingWrite)>,
        submitted: mpsc::UnboundedSender<(SubmittedWrite, PendingWrite)>,
    ) {
        while let Some(first) = queue.recv().await {
            let producer = match first.0 {
                WriteCommand::Flush => Err(BindingError::closed()),
                _ => self.producer().await,
            };

            // If no session can be opened, fail all calls that queued up meanwhile. Otherwise each would wait for the
            // same timeout again.
            let waited =
                if producer.is_err() && !matches!(first.0, WriteCommand::Flush) { queue.len() } else { 0 };
            for (work, pending) in
                iter::once(first).chain(iter::from_fn(|| queue.try_recv().ok()).take(waited))
            {
                let _is_ending = submitted.send((send(&producer, work).await, pending));
            }
        }
    }

    async fn producer(&mut self) -> Result<&sequor_client::Producer, BindingError> {
        if !self.has_name
            && let Some(session) = &self.producer
            && (self.shared.session_has_failed.load(Ordering::Relaxed)
                || !session.is_alive().await.unwrap_or(false))
        {
            // Later records must not overtake those of this session.
            let _reported_to_callers = session.flush().await;
            self.producer = None;
        }
        match &mut self.producer {
            Some(open) => Ok(open),
            none => {
                let opened = self.cluster.client().await?.anonymous_producer(SESSION_TTL).open().await;
                self.shared.session_has_failed.store(false, Ordering::Relaxed);
                let opened = opened.map_err(|error| BindingError::from_write(error.outcome(), &error))?;
                Ok(none.insert(Arc::new(opened)))
            }
        }
    }
}

async fn send(
    producer: &Result<&sequor_client::Producer, BindingError>,
    work: WriteCommand,
) -> SubmittedWrite {
    match work {
        WriteCommand::One(record) => {
            SubmittedWrite::One(async { Ok(producer.clone()?.send(record).await?) }.await)
        }
        WriteCommand::Many(batches) => {
            let mut all = Vec::new();
            for batch in batches {
                all.push((
                    batch.record_count(),
                    async { Ok(producer.clone()?.send_batch(batch).await?) }.await,
                ));
            }
            SubmittedWrite::Many(all)
        }
        WriteCommand::Flush => SubmittedWrite::Flush,
    }
}

async fn complete_loop(
    mut submitted: mpsc::UnboundedReceiver<(SubmittedWrite, PendingWrite)>,
    shared: Arc<ProducerSharedState>,
) {
    let offset = async |sent: SendResult| {
        let ack = sent?.await?;
        Ok::<_, BindingError>(ack.topic_offset.unwrap_or(ack.first_offset).0)
    };
    while let Some((work, PendingWrite { completer: reply, bytes, _write })) = submitted.recv().await {
        match work {
            SubmittedWrite::One(sent) => shared.complete(reply, offset(sent).await),
            SubmittedWrite::Many(batches) => {
                let mut written = 0;
                let mut last_batch = (0, 0);
                let mut errors = Vec::new();
                for (count, sent) in batches {
                    match offset(sent).await {
                        Ok(first) => {
                            written += count;
                            last_batch = (first, first + count as u64);
                        }
                        Err(error) => errors.push(error),
                    }
                }
                shared.complete(reply, combine_outcomes(written, &errors).map(|()| last_batch));
            }
            SubmittedWrite::Flush => _ = reply.send(Ok(())),
        }
        shared.backlog.send_if_modified(|backlog| {
            *backlog -= bytes;
            *backlog == 0 || (*backlog..=*backlog + bytes).contains(&BACKLOG_BYTES_MAX)
        });
    }
}

/// Returns the most severe error: an unknown outcome takes precedence over a definite failure.
fn most_severe(errors: &[BindingError]) -> Option<&BindingError> {
    errors.iter().find(|error| error.kind == ExceptionKind::Unknown).or(errors.first())
}

/// Combines the outcomes of several batches.
fn combine_outcomes(written: usize, errors: &[BindingError]) -> Result<(), BindingError> {
    match most_severe(errors) {
        None => Ok(()),
        Some(worst) if written == 0 => Err(worst.clone()),
        Some(worst) => Err(BindingError {
            kind: if worst.kind == ExceptionKind::Unknown {
                ExceptionKind::Unknown
            } else {
                ExceptionKind::PartlyWritten
            },
            text: format!("{written} records are written; the others failed: {}", worst.text),
            written: Some(written),
            task: None,
            holders: Vec::new(),
        }),
    }
}
