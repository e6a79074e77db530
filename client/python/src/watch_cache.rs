//! A local cache of a key range, kept up to date by a watch. Python sees only complete revisions.

use std::{collections::BTreeMap, convert::Infallible, mem, sync::Arc};

use bytes::Bytes;
use pyo3::prelude::*;
use sequor_client::{WatchEvent, WatchQuery};
use tokio::sync::watch;

use crate::{
    error::{BindingError, ExceptionKind},
    pending_call::Call,
    runtime::{AbortOnDrop, LazyClient, ProcessLocal, RuntimeThread},
};

#[derive(Default)]
struct KeyCache {
    /// The revision that the cache reflects. 0 until the first snapshot is complete.
    revision: u64,
    keys: BTreeMap<Bytes, Bytes>,
    /// The error that stopped the updates.
    error: Option<BindingError>,
}

#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Settings(ProcessLocal<(watch::Receiver<KeyCache>, AbortOnDrop)>);

impl Settings {
    pub(crate) fn start(runtime: &Arc<RuntimeThread>, watch: WatchQuery) -> Self {
        let (cache, receiver) = watch::channel(KeyCache::default());
        let cluster = Arc::clone(&runtime.client);
        let task = runtime.tasks.spawn(async move {
            let Err(error) = follow(&cluster, watch, &cache).await;
            cache.send_modify(|cache| cache.error = Some(error));
        });
        Self(runtime.process_local((receiver, AbortOnDrop(task.abort_handle()))))
    }
}

async fn follow(
    cluster: &LazyClient,
    watch: WatchQuery,
    cache: &watch::Sender<KeyCache>,
) -> Result<Infallible, BindingError> {
    let mut watcher = cluster.kv().await?.watch(watch).await.map_err(BindingError::from_read)?;
    let mut is_reset = true;
    let mut changes = Vec::new();
    loop {
        match watcher.recv().await? {
            WatchEvent::Reset => {
                is_reset = true;
                changes = Vec::new();
            }
            WatchEvent::Changed(change) => changes.push(change.current),
            WatchEvent::Progress(revision) if is_reset || !changes.is_empty() => cache.send_modify(|cache| {
                if mem::take(&mut is_reset) {
                    cache.keys.clear();
                }
                for change in changes.drain(..) {
                    match change.value {
                        // Copy the bytes: a slice would keep the entire response in memory.
                        Some(value) => cache.keys.insert(change.key.to_vec().into(), value.to_vec().into()),
                        None => cache.keys.remove(&change.key),
                    };
                }
                cache.revision = revision.0;
            }),
            WatchEvent::Progress(_) => {}
        }
    }
}

#[pymethods]
impl Settings {
    /// Returns the revision and all keys, or `None` if the cache is not newer than `revision`.
    fn newer_than(&self, revision: u64) -> PyResult<Option<(u64, BTreeMap<Bytes, Bytes>)>> {
        let cache = self.0.get()?.0.0.borrow();
        let newer = match &cache.error {
            // Threads may keep reading while the program shuts down.
            Some(error) if error.kind != ExceptionKind::Closed => Err(error.clone()),
            _ => Ok((cache.revision > revision).then(|| (cache.revision, cache.keys.clone()))),
        };
        drop(cache);
        Ok(newer?)
    }

    fn until_newer_than(&self, revision: u64) -> PyResult<Call> {
        self.0.spawn_cancellable(|settings, _| async move {
            let mut receiver = settings.0.clone();
            let cache = receiver.wait_for(|cache| cache.revision > revision || cache.error.is_some()).await;
            cache.map_err(|_| BindingError::closed())?.error.clone().map_or(Ok(()), Err)
        })
    }
}
