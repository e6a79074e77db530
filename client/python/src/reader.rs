//! A reader of the log: a tail, or the active member of a consumer group.
//!
//! A waiting call only fills a buffer, from which Python takes records without blocking. Cancelling the wait therefore
//! never loses a record.

use std::{
    collections::VecDeque,
    pin::pin,
    sync::{self, Arc},
    task::{Context, Poll, Waker},
};

use pyo3::prelude::*;
use sequor_client::{Consumer, ConsumerError, Tail, TailRecord, protocol::Offset};
use tokio::sync::{Mutex, watch};

use crate::{
    error::BindingError,
    lock::{LeaseValidity, release_or_warn},
    pending_call::{Call, locked},
    record::{self, BytesArg, RecordArg, TailRecordTuple},
    runtime::{ProcessLocal, RuntimeThread},
    transaction::commit_results,
};

enum ReaderInput {
    Tail(Box<Tail>),
    Group(Box<Consumer>),
    Closed,
}

impl ReaderInput {
    /// Returns the next record before the offset `end`, or `None` once that offset is reached. This method is cancel
    /// safe.
    async fn next_before(&mut self, end: Offset) -> Result<Option<TailRecord>, BindingError> {
        match self {
            Self::Tail(tail) => Ok(tail.next_before(end).await?),
            Self::Group(group) => Ok(group.next_before(end).await?),
            Self::Closed => Err(BindingError::closed()),
        }
    }
}

struct ReaderState {
    source: Mutex<ReaderInput>,
    /// The exclusive end offset, or the maximum offset when following the log.
    end: Offset,
    buffer: sync::Mutex<VecDeque<TailRecord>>,
    /// For a consumer group: the records that Python has taken since its last commit.
    uncommitted: sync::Mutex<Vec<TailRecord>>,
    /// An error to raise once the buffer is empty.
    error: sync::OnceLock<BindingError>,
    /// Set when the reader is closed, to wake another thread that waits for records.
    is_closing: watch::Sender<bool>,
}

#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Reader {
    reading: ProcessLocal<ReaderState>,
    /// For a consumer group: the validity of the member's lock.
    #[pyo3(get)]
    validity: Option<LeaseValidity>,
}

impl Reader {
    pub(crate) fn from_tail(runtime: &Arc<RuntimeThread>, tail: Tail, end: Option<Offset>) -> Self {
        Self::new(runtime, ReaderInput::Tail(Box::new(tail)), end, None)
    }

    pub(crate) fn from_group(runtime: &Arc<RuntimeThread>, group: Consumer, end: Option<Offset>) -> Self {
        let validity = LeaseValidity::new(runtime, group.lock().validity());
        Self::new(runtime, ReaderInput::Group(Box::new(group)), end, Some(validity))
    }

    fn new(
        runtime: &Arc<RuntimeThread>,
        source: ReaderInput,
        end: Option<Offset>,
        validity: Option<LeaseValidity>,
    ) -> Self {
        let end = end.unwrap_or(Offset(u64::MAX));
        Self {
            reading: runtime.process_local(ReaderState {
                source: Mutex::new(source),
                end,
                buffer: sync::Mutex::default(),
                uncommitted: sync::Mutex::default(),
                error: sync::OnceLock::default(),
                is_closing: watch::Sender::default(),
            }),
            validity,
        }
    }
}

#[pymethods]
impl Reader {
    /// Waits for a record, and buffers it with those that are already available, up to `max_records`. Returns
    /// `false` at the end offset.
    fn fill(&self, max_records: usize) -> PyResult<Call> {
        self.reading.spawn_cancellable(|reading, _| async move {
            let mut source = reading.source.lock().await;
            if !locked(&reading.buffer).is_empty() {
                return Ok(true);
            }

            reading.error.get().cloned().map_or(Ok(()), Err)?;
            let mut is_closing = reading.is_closing.subscribe();
            let first = tokio::select! {
                // A timeout may discard the outcome of this call, so the next call must find the error too.
                first = source.next_before(reading.end) => {
                    first.map_err(|error| reading.error.get_or_init(|| error).clone())?
                }
                _ = is_closing.wait_for(|is_closing| *is_closing) => return Err(BindingError::closed()),
            };
            let Some(first) = first else { return Ok(false) };

            let mut records = VecDeque::from([first]);
            while records.len() < max_records {
                match pin!(source.next_before(reading.end)).poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(Ok(Some(record))) => records.push_back(record),
                    Poll::Ready(Err(error)) => {
                        reading.error.get_or_init(|| error);
                        break;
                    }
                    Poll::Ready(Ok(None)) | Poll::Pending => break,
                }
            }

            *locked(&reading.buffer) = records;
            Ok(true)
        })
    }

    /// Removes and returns up to `max_records` buffered records.
    fn take(&self, max_records: usize) -> PyResult<Vec<TailRecordTuple>> {
        let (reading, _) = self.reading.get()?;
        let mut buffer = locked(&reading.buffer);
        let count = max_records.min(buffer.len());
        if self.validity.is_some() {
            locked(&reading.uncommitted).extend(buffer.range(..count).cloned());
        }
        Ok(buffer.drain(..count).map(record::to_record_tuple).collect())
    }

    /// Commits a consumer group's records at the offsets `first` to `last`, with their results and its state.
    fn commit(
        &self,
        first: u64,
        last: u64,
        results: Vec<RecordArg>,
        state: Option<BytesArg>,
    ) -> PyResult<Call> {
        let results = results.into_iter().map(|RecordArg(result)| result).collect();
        let mut processed = std::mem::take(&mut *locked(&self.reading.get()?.0.uncommitted));
        // Ctrl-C can lose records between `take` and the caller. The consumer then refuses to skip them.
        processed.retain(|record| (first..=last).contains(&record.offset.0));
        self.reading.spawn_write(|reading, _| async move {
            let ReaderInput::Group(group) = &mut *reading.source.lock().await else {
                return Err(ConsumerError::Superseded.into());
            };
            Ok(commit_results(group, &processed, results, state.map(|state| state.0)).await?)
        })
    }

    fn close(&self) -> PyResult<Call> {
        self.reading.spawn_write(|reading, _| async move {
            reading.is_closing.send_replace(true);
            match std::mem::replace(&mut *reading.source.lock().await, ReaderInput::Closed) {
                ReaderInput::Group(group) => release_or_warn(group.leave()).await,
                _ => Ok(()),
            }
        })
    }
}
