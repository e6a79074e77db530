//! Pending calls from Python: each has a slot for its outcome, and wakes its waiters through a `Waker`.

use std::{
    io::{self, Read as _, Write as _},
    mem,
    os::{fd::AsRawFd as _, unix::net::UnixStream},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pyo3::{IntoPyObjectExt as _, exceptions::PyRuntimeError, prelude::*};
use tokio::task::AbortHandle;

use crate::{
    error::{BindingError, ExceptionKind},
    runtime::{AbortOnDrop, ProcessLocal, RuntimeThread},
};

/// The result of a call. It is converted to a Python object on the thread that retrieves it.
pub(crate) trait CallOutput: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static {}

impl<A: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static> CallOutput for A {}

type PyCallResult = Result<Arc<dyn Fn(Python<'_>) -> PyResult<Py<PyAny>> + Send + Sync>, BindingError>;

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Default)]
struct CallSlotState {
    outcome: Option<PyCallResult>,
    /// Whether Python has retrieved the outcome.
    is_retrieved: bool,
    wakers: Vec<(Arc<Notifier>, u64)>,
}

#[derive(Default)]
pub(crate) struct CallResultSlot {
    state: Mutex<CallSlotState>,
}

impl CallResultSlot {
    /// Returns the call's error if Python has not retrieved it yet.
    pub(crate) fn unretrieved_error(&self) -> Option<BindingError> {
        let state = locked(&self.state);
        state.outcome.as_ref().filter(|_| !state.is_retrieved)?.as_ref().err().cloned()
    }

    fn fill(&self, outcome: PyCallResult) {
        let mut state = locked(&self.state);
        let _before = state.outcome.replace(outcome);
        let wakers = mem::take(&mut state.wakers);
        drop(state);
        wakers.into_iter().for_each(|(notifier, number)| notifier.notify(number));
    }
}

/// The sender that completes a Python call with its outcome. If it is dropped without an outcome, the call fails.
pub(crate) struct CallCompleter(Option<Arc<CallResultSlot>>);

impl CallCompleter {
    pub(crate) fn send<A: CallOutput>(mut self, outcome: Result<A, BindingError>) -> Arc<CallResultSlot> {
        let slot = self.0.take().expect("the slot is present until the reply is sent or dropped");
        slot.fill(
            outcome.map(|response| Arc::new(move |py: Python<'_>| response.clone().into_py_any(py)) as _),
        );
        slot
    }
}

impl Drop for CallCompleter {
    fn drop(&mut self) {
        if let Some(slot) = self.0.take() {
            // Writes finish before the runtime thread exits, so only a panic drops the completer of a write.
            let panic = || {
                BindingError::new(
                    ExceptionKind::Unknown,
                    "the call panicked because of a bug in sequor: see stderr",
                )
            };
            slot.fill(Err(if std::thread::panicking() { panic() } else { BindingError::closed() }));
        }
    }
}

#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Call {
    slot: ProcessLocal<CallResultSlot>,
    /// The task to abort when the call is cancelled or dropped.
    task: Option<ProcessLocal<AbortOnDrop>>,
}

impl Call {
    pub(crate) fn new(runtime: &Arc<RuntimeThread>) -> (Self, CallCompleter) {
        let slot = runtime.process_local(CallResultSlot::default());
        let reply = CallCompleter(slot.get().ok().map(|(slot, _)| Arc::clone(slot)));
        (Self { slot, task: None }, reply)
    }

    pub(crate) fn with_task(self, task: AbortHandle) -> Self {
        Self {
            task: self.slot.get().ok().map(|(_, runtime)| runtime.process_local(AbortOnDrop(task))),
            ..self
        }
    }
}

#[pymethods]
impl Call {
    fn is_done(&self) -> PyResult<bool> {
        Ok(locked(&self.slot.get()?.0.state).outcome.is_some())
    }

    /// Arranges for `waker` to be notified with `number` once the call has an outcome.
    fn add_waker(&self, waker: &Waker, number: u64) -> PyResult<()> {
        let mut state = locked(&self.slot.get()?.0.state);
        match state.outcome {
            Some(_) => waker.notifier.notify(number),
            None if state
                .wakers
                .iter()
                .any(|(notifier, it)| Arc::ptr_eq(notifier, &waker.notifier) && *it == number) => {}
            None => state.wakers.push((Arc::clone(&waker.notifier), number)),
        }
        Ok(())
    }

    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut state = locked(&self.slot.get()?.0.state);
        state.is_retrieved = state.outcome.is_some();
        let outcome = state.outcome.clone();
        drop(state);
        outcome.ok_or_else(|| PyRuntimeError::new_err("the call has no outcome yet"))??(py)
    }

    /// Cancels a waiting call, and drops anything it has already acquired, such as a lock. A write is not cancelled.
    fn cancel(&self) {
        let (Some(Ok((task, _))), Ok((slot, runtime))) =
            (self.task.as_ref().map(ProcessLocal::get), self.slot.get())
        else {
            return;
        };

        task.0.abort();
        let slot = Arc::clone(slot);
        // The task may be about to store its outcome. Fail the call on the runtime thread, so that the failure
        // overwrites that outcome and drops it.
        runtime.tasks.spawn(async move { drop(CallCompleter(Some(slot))) });
    }
}

struct Notifier {
    completed: Mutex<Vec<u64>>,
    write_end: UnixStream,
    /// Stays open as long as `write_end`, because a write to the socket would otherwise raise SIGPIPE.
    read_end: UnixStream,
}

impl Notifier {
    fn notify(&self, number: u64) {
        let mut numbers = locked(&self.completed);
        numbers.push(number);
        if numbers.len() == 1 {
            // If the socket is full, a wake-up is already pending.
            let _ignored = (&self.write_end).write(&[0]);
        }
    }
}

/// Wakes a thread or an event loop through a socket, and collects the numbers that identify the completed calls.
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Waker {
    notifier: Arc<Notifier>,
}

#[pymethods]
impl Waker {
    #[new]
    fn new() -> io::Result<Self> {
        let (wake, woken) = UnixStream::pair()?;
        wake.set_nonblocking(true)?;
        woken.set_nonblocking(true)?;
        Ok(Self {
            notifier: Arc::new(Notifier { completed: Mutex::default(), write_end: wake, read_end: woken }),
        })
    }

    fn fileno(&self) -> i32 {
        self.notifier.read_end.as_raw_fd()
    }

    fn take(&self) -> Vec<u64> {
        let _may_be_empty = (&self.notifier.read_end).read(&mut [0; 64]);
        mem::take(&mut locked(&self.notifier.completed))
    }
}
