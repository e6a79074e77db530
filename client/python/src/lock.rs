//! What is held under a lease: a lock, and the turn to do work once.

use std::{sync::Arc, time::Duration};

use pyo3::prelude::*;
use sequor_client::{Keys, LockError, Step, steps};
use tokio::{
    sync::{Mutex, watch},
    time::timeout,
};

use crate::{
    call::Call,
    fault::Fault,
    record::Data,
    runtime::{Local, Runtime, Task},
};

/// Longest wait for the cluster to hear that a lease is given back.
const FAREWELL: Duration = Duration::from_secs(5);

/// Gives a lease back. If the cluster does not hear it, the lease ends by itself.
pub(crate) async fn give_back<E: std::error::Error>(
    release: impl Future<Output = Result<(), E>>,
) -> Result<(), Fault> {
    if !matches!(timeout(FAREWELL, release).await, Ok(Ok(()))) {
        tracing::warn!(target: "sequor", "the cluster was not told that a lock is free: others wait for its ttl");
    }
    Ok(())
}

struct Held {
    tenure: sequor_client::Tenure,
    is_lost: watch::Sender<bool>,
    _watching: Task,
}

/// Whether a lock is certainly held. Once it is lost it stays so, also if a late renewal comes.
#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Tenure(Local<Held>);

impl Tenure {
    pub(crate) fn new(runtime: &Arc<Runtime>, tenure: sequor_client::Tenure) -> Self {
        let is_lost = watch::Sender::new(false);
        let (lost, told) = (tenure.clone().lost_within(Duration::ZERO), is_lost.clone());
        let watching = runtime.tasks.spawn(async move {
            lost.await;
            told.send_replace(true);
        });
        Self(runtime.own(Held { tenure, is_lost, _watching: Task(watching.abort_handle()) }))
    }
}

#[pymethods]
impl Tenure {
    /// A child of a fork does not hold its parent's lock.
    fn is_lost(&self) -> bool {
        let Ok((held, runtime)) = self.0.get() else { return true };
        // After a freeze, this thread may be the first to wake up.
        if held.tenure.left().is_zero() || runtime.is_closed() {
            held.is_lost.send_replace(true);
        }
        *held.is_lost.borrow()
    }

    fn until_lost(&self) -> PyResult<Call> {
        self.0.wait(|held, _| async move {
            let _has_a_sender = held.is_lost.subscribe().wait_for(|is_lost| *is_lost).await.is_ok();
            Ok(())
        })
    }
}

#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Lock {
    lock: Local<sequor_client::Lock>,
    #[pyo3(get)]
    token: u64,
    #[pyo3(get)]
    tenure: Tenure,
}

impl Lock {
    pub(crate) fn new(runtime: &Arc<Runtime>, lock: sequor_client::Lock) -> Self {
        Self { token: lock.token().0, tenure: Tenure::new(runtime, lock.tenure()), lock: runtime.own(lock) }
    }
}

#[pymethods]
impl Lock {
    /// Puts a key, or deletes it, if the lock is held. The token would not be enough: the client sends the newest one
    /// for the key, and another thread may have the lock by now.
    fn write(&self, key: Data, value: Option<Data>) -> PyResult<Call> {
        let step = match value {
            Some(value) => Step::put(key.0, value.0),
            None => Step::delete(Keys::One(key.0)),
        };
        self.lock.write(|lock, _| async move {
            match lock.kv().transact(lock.transaction().then(step)).await {
                Ok(done) if done.unmet.is_none() => Ok(done.revision.0),
                Err(error) if error.refusal().is_none() || !lock.tenure().left().is_zero() => {
                    Err(error.into())
                }
                _ => Err(LockError::Lost.into()),
            }
        })
    }

    fn release(&self) -> PyResult<Call> {
        self.lock.write(|lock, _| async move { give_back(lock.release()).await })
    }
}

/// The lock of work that is not known to be done.
#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Turn {
    /// None after its end.
    turn: Local<Mutex<Option<Box<steps::Turn>>>>,
    /// If earlier work of this name was broken off: the process that began it, and what the work was.
    #[pyo3(get)]
    broken_off: Option<(String, String)>,
    #[pyo3(get)]
    token: u64,
    #[pyo3(get)]
    tenure: Tenure,
}

impl Turn {
    pub(crate) fn new(runtime: &Arc<Runtime>, turn: Box<steps::Turn>) -> Self {
        let broken_off = turn.broken_off().map(|it| (it.worker, it.work));
        Self {
            broken_off,
            token: turn.token().0,
            tenure: Tenure::new(runtime, turn.tenure()),
            turn: runtime.own(Mutex::new(Some(turn))),
        }
    }
}

#[pymethods]
impl Turn {
    fn begin(&self) -> PyResult<Call> {
        self.turn.write(|turn, _| async move {
            Ok(turn.lock().await.as_mut().ok_or(LockError::Lost)?.begin().await?)
        })
    }

    fn done(&self, result: Data) -> PyResult<Call> {
        self.turn.write(|turn, _| async move {
            Ok(turn.lock().await.as_mut().ok_or(LockError::Lost)?.done(result.0, 0).await.map(drop)?)
        })
    }

    fn fail(&self, reason: String) -> PyResult<Call> {
        self.turn.write(|turn, _| async move {
            Ok(turn.lock().await.as_mut().ok_or(LockError::Lost)?.fail(reason).await?)
        })
    }

    fn end(&self) -> PyResult<Call> {
        self.turn.write(|turn, _| async move {
            let Some(turn) = turn.lock().await.take() else { return Ok(()) };
            give_back(turn.end()).await
        })
    }
}
