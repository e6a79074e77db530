//! Locks for Python, and the validity of everything else that holds a lease.

use std::{sync::Arc, time::Duration};

use pyo3::prelude::*;
use sequor_client::{KeyRange, LockError, Op};
use tokio::{sync::watch, time::timeout};

use crate::{
    error::BindingError,
    pending_call::Call,
    record::BytesArg,
    runtime::{AbortOnDrop, ProcessLocal, RuntimeThread},
};

/// How long to wait for the cluster to acknowledge a release.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Releases a lease. If that fails, logs a warning, and the lease expires after its TTL.
pub(crate) async fn release_or_warn<E: std::error::Error>(
    release: impl Future<Output = Result<(), E>>,
) -> Result<(), BindingError> {
    let cause = match timeout(RELEASE_TIMEOUT, release).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => sequor_client::format_error_chain(&error),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::warn!(target: "sequor", "could not release a lock: other clients have to wait for its ttl: {cause}");
    Ok(())
}

struct LockMonitor {
    validity: sequor_client::LeaseValidity,
    is_lost: watch::Sender<bool>,
    _monitor_task: AbortOnDrop,
}

/// Tracks whether a lock is guaranteed to be held. A lost lock stays lost, even if a late renewal succeeds.
#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct LeaseValidity(ProcessLocal<LockMonitor>);

impl LeaseValidity {
    pub(crate) fn new(runtime: &Arc<RuntimeThread>, validity: sequor_client::LeaseValidity) -> Self {
        Self::with_flag(runtime, validity, watch::Sender::new(false))
    }

    /// Like [`LeaseValidity::new`], but the lock also counts as lost once the caller sets `is_lost`.
    pub(crate) fn with_flag(
        runtime: &Arc<RuntimeThread>,
        validity: sequor_client::LeaseValidity,
        is_lost: watch::Sender<bool>,
    ) -> Self {
        let lost = validity.clone().lost_within(Duration::ZERO);
        let lost_tx = is_lost.clone();
        let watching = runtime.tasks.spawn(async move {
            lost.await;
            lost_tx.send_replace(true);
        });
        Self(runtime.process_local(LockMonitor {
            validity,
            is_lost,
            _monitor_task: AbortOnDrop(watching.abort_handle()),
        }))
    }
}

#[pymethods]
impl LeaseValidity {
    /// Returns whether the lock is lost. Always `true` in a forked child, which does not hold its parent's lock.
    pub(crate) fn is_lost(&self) -> bool {
        let Ok((held, runtime)) = self.0.get() else { return true };
        // Check the lease here too: after the process was paused, this thread may run before the runtime thread has
        // noticed the expiry.
        if held.validity.remaining().is_zero() || runtime.is_closed() {
            held.is_lost.send_replace(true);
        }
        *held.is_lost.borrow()
    }

    fn until_lost(&self) -> PyResult<Call> {
        self.0.spawn_cancellable(|held, _| async move {
            let _has_a_sender = held.is_lost.subscribe().wait_for(|is_lost| *is_lost).await.is_ok();
            Ok(())
        })
    }
}

#[derive(Clone)]
#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Lock {
    lock: ProcessLocal<sequor_client::Lock>,
    #[pyo3(get)]
    token: u64,
    #[pyo3(get)]
    validity: LeaseValidity,
}

impl Lock {
    pub(crate) fn new(runtime: &Arc<RuntimeThread>, lock: sequor_client::Lock) -> Self {
        Self {
            token: lock.token().0,
            validity: LeaseValidity::new(runtime, lock.validity()),
            lock: runtime.process_local(lock),
        }
    }
}

#[pymethods]
impl Lock {
    /// Puts or deletes a key if the lock is still held. The fencing token alone would not suffice: the client sends its
    /// newest token for the key, and another thread may hold the lock by now.
    fn write(&self, key: BytesArg, value: Option<BytesArg>) -> PyResult<Call> {
        let op = match value {
            Some(value) => Op::put(key.0, value.0),
            None => Op::delete(KeyRange::One(key.0)),
        };
        self.lock.spawn_write(|lock, _| async move {
            match lock.kv().transact(lock.transaction().then(op)).await {
                Ok(done) if done.failed_compare.is_none() => Ok(done.revision.0),
                Err(error) if error.rejection().is_none() || !lock.validity().remaining().is_zero() => {
                    Err(error.into())
                }
                _ => Err(LockError::Lost.into()),
            }
        })
    }

    fn release(&self) -> PyResult<Call> {
        self.lock.spawn_write(|lock, _| async move { release_or_warn(lock.release()).await })
    }
}
