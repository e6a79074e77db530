//! Staged transactions: those that Python begins, and those that commit the large results of a consumer.
//!
//! One task owns the [`OpenTransaction`], and executes the commands in call order. If Python drops the handle, the
//! queue closes, and the task aborts the transaction by dropping it.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use pyo3::prelude::*;
use sequor_client::{
    AppendError, Compare, Consumer, ConsumerError, Op, OpenTransaction, Record, TailRecord, TransactionInfo,
    TransactionOwner, protocol::Rejection,
};
use tokio::sync::{mpsc, oneshot};

use crate::{
    error::{BindingError, ExceptionKind},
    pending_call::Call,
    producer::backlog_bytes,
    record::{BytesArg, RecordArg, Seconds},
    runtime::{ProcessLocal, RuntimeThread},
};

/// An append waits for the task once per this many bytes. Waiting for each record would cost two thread switches.
const UNAWAITED_BYTES_MAX: usize = 1 << 20;

enum Command {
    Append(Vec<RecordArg>),
    Flush,
    Commit,
    Abort,
}

/// For a commit, the log offset of the first record and the exclusive end offset.
type CommandResult = Result<Option<(u64, u64)>, BindingError>;
type QueuedCommand = (Command, Option<oneshot::Sender<CommandResult>>);

struct CommandQueue {
    commands: mpsc::UnboundedSender<QueuedCommand>,
    unawaited_bytes: AtomicUsize,
}

#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Transaction(ProcessLocal<CommandQueue>);

impl Transaction {
    pub(crate) async fn begin(
        runtime: &Arc<RuntimeThread>,
        producer: &sequor_client::Producer,
        timeout: Seconds,
        create_key: Option<BytesArg>,
    ) -> Result<Self, BindingError> {
        let open = producer.begin_with_timeout(timeout.0).await?;
        let (commands, queue) = mpsc::unbounded_channel();
        runtime.tasks.spawn(execute_commands(open, create_key.map(|key| key.0), queue));
        Ok(Self(runtime.process_local(CommandQueue { commands, unawaited_bytes: AtomicUsize::new(0) })))
    }

    fn call(&self, command: Command) -> PyResult<Call> {
        self.0.spawn_write(|queue, _| {
            queue.unawaited_bytes.store(0, Ordering::Relaxed);
            let (reply, result) = oneshot::channel();
            let _drops_the_reply = queue.commands.send((command, Some(reply)));
            async { result.await.map_err(|_| ended())? }
        })
    }
}

#[pymethods]
impl Transaction {
    /// Queues records. If the call completes without waiting for them, a later call reports their error.
    fn extend(&self, records: Vec<RecordArg>) -> PyResult<Call> {
        let (queue, runtime) = self.0.get()?;
        let bytes = records.iter().map(|record| backlog_bytes(&record.0)).sum();
        if queue.unawaited_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= UNAWAITED_BYTES_MAX {
            return self.call(Command::Append(records));
        }

        queue.commands.send((Command::Append(records), None)).map_err(|_| ended())?;
        let (call, reply) = Call::new(runtime);
        reply.send(Ok(()));
        Ok(call)
    }

    fn flush(&self) -> PyResult<Call> {
        self.call(Command::Flush)
    }

    fn commit(&self) -> PyResult<Call> {
        self.call(Command::Commit)
    }

    fn abort(&self) -> PyResult<Call> {
        self.call(Command::Abort)
    }
}

fn ended() -> BindingError {
    BindingError::new(ExceptionKind::Closed, "the transaction has ended")
}

async fn execute_commands(
    mut open: OpenTransaction,
    create_key: Option<Bytes>,
    mut queue: mpsc::UnboundedReceiver<QueuedCommand>,
) {
    while let Some((command, reply)) = queue.recv().await {
        let respond = |result| drop(reply.map(|reply| reply.send(result)));
        let staged = match command {
            Command::Append(records) => append_all(&mut open, records).await,
            Command::Flush => open.flush().await,
            Command::Commit => return respond(commit(open, create_key).await),
            Command::Abort => {
                // The records stay invisible even if the abort fails.
                let _ends_at_its_timeout = open.abort().await;
                return respond(Ok(None));
            }
        };
        respond(staged.map(|()| None).map_err(BindingError::from));
    }
}

async fn append_all(open: &mut OpenTransaction, records: Vec<RecordArg>) -> Result<(), AppendError> {
    for RecordArg(record) in records {
        open.append(record).await?;
    }
    Ok(())
}

async fn commit(open: OpenTransaction, create_key: Option<Bytes>) -> CommandResult {
    let mut condition = sequor_client::Transaction::new();
    if let Some(key) = &create_key {
        condition = condition.when(Compare::absent(key.clone())).then(Op::put(key.clone(), ""));
    }

    let done = open.commit_with(condition).await?;
    if let (Some(key), Some(_)) = (create_key, done.failed_compare) {
        let text = format!("nothing was written: the key {:?} exists", String::from_utf8_lossy(&key));
        return Err(BindingError::new(ExceptionKind::Conflict, text));
    }
    Ok(Some((done.offset.unwrap_or(done.end).0, done.end.0)))
}

/// Commits records with their results and a new state. Stages the results if they do not fit into one request.
pub(crate) async fn commit_results(
    consumer: &mut Consumer,
    processed: &[TailRecord],
    results: Vec<Record>,
    state: Option<Bytes>,
) -> Result<(), ConsumerError> {
    state.iter().for_each(|state| consumer.set_state(state.clone()));
    match consumer.commit_with(processed, results.iter().cloned()).await {
        Err(ConsumerError::TooLarge { .. } | ConsumerError::TooManyTopicChanges) => {}
        committed => return committed,
    }

    let mut transaction = consumer.begin(processed).await?;
    for result in results {
        transaction.append(result).await?;
    }
    // The failed commit has discarded the state.
    state.into_iter().for_each(|state| consumer.set_state(state));
    consumer.commit_transaction(transaction).await
}

/// The fields of a `pysequor.TransactionSummary`. The durations are in milliseconds.
#[derive(Clone, IntoPyObject)]
pub(crate) struct TransactionFields {
    id: u64,
    producer: Option<String>,
    key: Option<Bytes>,
    failure: Option<String>,
    age: u64,
    timeout: u64,
    records: u64,
    size: u64,
    topics: Vec<String>,
}

impl From<TransactionInfo> for TransactionFields {
    fn from(info: TransactionInfo) -> Self {
        let (producer, key) = match info.owner {
            TransactionOwner::Producer(id) => (info.producer_name.or_else(|| Some(format!("#{id}"))), None),
            TransactionOwner::Key(key) => (None, Some(key)),
        };
        Self {
            id: info.id.0,
            producer,
            key,
            failure: info.failure.map(|reason| Rejection::from(reason).to_string()),
            age: info.age_ms,
            timeout: info.timeout_ms,
            records: info.records,
            size: info.bytes,
            topics: info.topics,
        }
    }
}
