//! One term of a leader-elected producer. `pysequor._election` has the loop that campaigns and calls the task.

use std::sync::Arc;

use pyo3::prelude::*;
use sequor_client::{ElectedProducer, Lock};

use crate::{
    error::BindingError,
    lock::{LeaseValidity, release_or_warn},
    pending_call::Call,
    producer::{Producer, TermStatus},
    runtime::{ProcessLocal, RuntimeThread},
};

struct TermState {
    producer: Arc<sequor_client::Producer>,
    lock: Lock,
    status: Arc<TermStatus>,
}

#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Term {
    state: ProcessLocal<TermState>,
    #[pyo3(get)]
    producer: Producer,
    /// The number of records that all earlier terms have written.
    #[pyo3(get)]
    next_sequence: u64,
    #[pyo3(get)]
    token: u64,
    /// Counts as lost once the term has ended: the lock is lost, or a write has failed.
    #[pyo3(get)]
    validity: LeaseValidity,
}

impl Term {
    pub(crate) fn new(runtime: &Arc<RuntimeThread>, leader: ElectedProducer) -> Self {
        let next_sequence = leader.next_sequence();
        let (producer, lock) = leader.into_parts();
        let producer = Arc::new(producer);
        let status = Arc::<TermStatus>::default();
        Self {
            producer: Producer::start(runtime, Some(Arc::clone(&producer)), Some(Arc::clone(&status))),
            next_sequence,
            token: lock.token().0,
            validity: LeaseValidity::with_flag(runtime, lock.validity(), status.has_ended.clone()),
            state: runtime.process_local(TermState { producer, lock, status }),
        }
    }
}

#[pymethods]
impl Term {
    /// Ends the term, because a write failed before it was queued. Does nothing in a forked child.
    fn end(&self) {
        if let Ok((term, _)) = self.state.get() {
            term.status.has_ended.send_replace(true);
        }
    }

    /// Returns whether the client knows a leader that accepts requests.
    fn is_cluster_available(&self) -> PyResult<bool> {
        Ok(self.state.get()?.0.lock.kv().client().health().borrow().is_healthy())
    }

    /// Raises the error of the term's first failed write, even if Python has already retrieved it.
    fn check_errors(&self) -> PyResult<()> {
        Ok(self.state.get()?.0.status.first_failure.get().cloned().map_or(Ok(()), Err)?)
    }

    /// Flushes the producer, and releases the lock. Returns `None` if all records are written, or the message of a
    /// failure that another election resolves. Raises all other failures.
    fn resign(&self) -> PyResult<Call> {
        let all_completed = self.producer.until_idle()?;
        self.state.spawn_write(|term, _| async move {
            all_completed.await;
            let flushed = term.producer.flush().await;
            release_or_warn(term.lock.release()).await?;
            match flushed {
                Err(error) if error.is_resolved_by_election() => Ok(Some(BindingError::from(error).text)),
                Err(error) => Err(error.into()),
                Ok(()) => Ok(None),
            }
        })
    }
}
