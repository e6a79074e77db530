//! A connection's runtime thread, and fork-safe handles to the values that it owns.

use std::{
    io, mem, process,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use pyo3::PyResult;
use sequor_client::{Client, Config, Kv};
use tokio::{
    runtime::{Builder, Handle},
    sync::{OnceCell, mpsc, watch},
    time::timeout,
};

use crate::{
    error::{BindingError, ExceptionKind},
    log_forwarding,
    pending_call::{Call, CallCompleter, CallOutput},
};

/// A lazily connected client. The first call that needs the cluster connects.
pub(crate) struct LazyClient {
    pub(crate) config: Config,
    connected: OnceCell<Kv>,
}

impl LazyClient {
    pub(crate) async fn kv(&self) -> Result<&Kv, BindingError> {
        let connect = async || Client::connect(&self.config).await.map(|client| client.kv());
        // After a failed attempt, the next caller tries again while the others keep waiting, so bound the total wait.
        let limit = self.config.request_timeout.saturating_mul(2);
        match timeout(limit, self.connected.get_or_try_init(connect)).await {
            Ok(connected) => {
                connected.map_err(|error| BindingError::from_error(ExceptionKind::ConnectError, &error))
            }
            Err(_) => Err(BindingError::new(
                ExceptionKind::ConnectError,
                "no broker accepted this client within the timeout",
            )),
        }
    }

    pub(crate) async fn client(&self) -> Result<&Client, BindingError> {
        Ok(self.kv().await?.client())
    }

    async fn close(&self) {
        if let Some(kv) = self.connected.get() {
            kv.client().clone().close_without_flush().await;
        }
    }
}

/// A thread that runs a tokio runtime. When it is closed or its last handle is dropped, it closes its client and exits.
pub(crate) struct RuntimeThread {
    pub(crate) client: Arc<LazyClient>,
    pub(crate) tasks: Handle,
    process_id: u32,
    is_closed: AtomicBool,
    /// Each write holds a receiver until it has an outcome.
    writes: watch::Sender<()>,
    /// Stops the thread. The thread closes the client, and then completes the call that it received here.
    stop: mpsc::UnboundedSender<CallCompleter>,
}

impl RuntimeThread {
    pub(crate) fn start(config: Config, lines: log_forwarding::LogSink) -> io::Result<Arc<Self>> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let cluster = Arc::new(LazyClient { config, connected: OnceCell::new() });
        let tasks = runtime.handle().clone();
        let closed = Arc::clone(&cluster);
        let (stop, mut stopped) = mpsc::unbounded_channel::<CallCompleter>();
        thread::Builder::new().name("sequor".to_owned()).spawn(move || {
            lines.install_for_thread();
            let reply = runtime.block_on(stopped.recv());
            runtime.block_on(closed.close());
            if let Some(reply) = reply {
                reply.send(Ok(()));
            }
        })?;

        let process = process::id();
        let writes = watch::Sender::new(());
        Ok(Arc::new(Self {
            client: cluster,
            tasks,
            process_id: process,
            is_closed: AtomicBool::new(false),
            writes,
            stop,
        }))
    }

    /// Rejects new calls, waits for all writes, and revokes all leases.
    pub(crate) fn close(self: &Arc<Self>) -> Call {
        self.is_closed.store(true, Ordering::SeqCst);
        let (call, reply) = Call::new(self);
        let runtime = Arc::clone(self);
        self.tasks.spawn(async move {
            runtime.writes.closed().await;
            let _has_ended = runtime.stop.send(reply);
        });
        call
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Registers a write. [`RuntimeThread::close`] waits until the returned receiver is dropped.
    pub(crate) fn begin_write(&self) -> Result<watch::Receiver<()>, BindingError> {
        let write = self.writes.subscribe();
        if self.is_closed() { Err(BindingError::closed()) } else { Ok(write) }
    }

    /// Wraps a value so that only the current process can use it.
    pub(crate) fn process_local<T>(self: &Arc<Self>, value: T) -> ProcessLocal<T> {
        ProcessLocal(Some((Arc::new(value), Arc::clone(self))))
    }
}

/// A value that belongs to a runtime and keeps it running.
///
/// A forked child has a copy of the value but no runtime thread. Another thread may have held the value's mutexes at
/// the fork, and its sockets belong to the parent. The child therefore gets an error on access, and leaks the copy
/// instead of dropping it.
pub(crate) struct ProcessLocal<T>(Option<(Arc<T>, Arc<RuntimeThread>)>);

impl<T> ProcessLocal<T> {
    pub(crate) fn get(&self) -> Result<(&Arc<T>, &Arc<RuntimeThread>), BindingError> {
        match &self.0 {
            Some((value, runtime)) if runtime.process_id == process::id() => Ok((value, runtime)),
            _ => Err(BindingError::new(
                ExceptionKind::Forked,
                "this object was opened before a fork and belongs to the parent process: open a new one in this \
                 process",
            )),
        }
    }

    /// Spawns an async operation that runs to completion even if the Python call is cancelled.
    pub(crate) fn spawn_write<A: CallOutput, F>(
        &self,
        work: impl FnOnce(Arc<T>, Arc<RuntimeThread>) -> F,
    ) -> PyResult<Call>
    where
        F: Future<Output = Result<A, BindingError>> + Send + 'static,
    {
        let (value, runtime) = self.get()?;
        let write = runtime.begin_write()?;
        let (call, reply) = Call::new(runtime);
        let work = work(Arc::clone(value), Arc::clone(runtime));
        let alive = Arc::clone(runtime);
        runtime.tasks.spawn(async move {
            reply.send(work.await);
            drop((write, alive));
        });
        Ok(call)
    }

    /// Spawns an async operation that is aborted when the Python call is cancelled or dropped.
    pub(crate) fn spawn_cancellable<A: CallOutput, F>(
        &self,
        work: impl FnOnce(Arc<T>, Arc<RuntimeThread>) -> F,
    ) -> PyResult<Call>
    where
        F: Future<Output = Result<A, BindingError>> + Send + 'static,
    {
        let (value, runtime) = self.get()?;
        if runtime.is_closed() {
            return Err(BindingError::closed().into());
        }

        let (call, reply) = Call::new(runtime);
        let work = work(Arc::clone(value), Arc::clone(runtime));
        let alive = Arc::clone(runtime);
        let task = runtime.tasks.spawn(async move {
            // Closing the client revokes its leases and sessions. Report the close rather than the errors that it
            // causes.
            reply.send(
                work.await.map_err(|error| if alive.is_closed() { BindingError::closed() } else { error }),
            );
        });
        Ok(call.with_task(task.abort_handle()))
    }
}

impl<T> Clone for ProcessLocal<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        match self.0.take() {
            Some((value, runtime)) if runtime.process_id == process::id() => {
                // Dropping a lease spawns a task, which needs the runtime context.
                let _inside = runtime.tasks.enter();
                drop(value);
            }
            of_the_parent => mem::forget(of_the_parent),
        }
    }
}

/// Aborts a task on drop.
pub(crate) struct AbortOnDrop(pub(crate) tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
