//! One writer task per active stream. It evaluates append requests in order, and writes all queued requests as one
//! chunk (group commit).
//!
//! ```text
//!   requests ──► evaluate against cached state ──► one transaction: no write since, and the stream is alive
//!                          ▲                          │ compares succeed: respond to all requests
//!                          └── refresh the cache ◄────┘ a compare fails
//! ```
//!
//! The writer's state is only a cache. The transaction's compares fail if the cache is stale, so no append or rejection
//! is returned on the basis of stale state. Any number of gateways can therefore write to a stream, and each can crash
//! at any time.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use sequor_client::Compare;
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::{
    server::error_response::HttpError,
    streams::{
        StreamStore,
        stream_name::StreamName,
        write::{
            append::{AppendRequest, AppendResult, PendingAppend, take_batch},
            write_permissions::WritePermissions,
            writer_state::{StreamWriteOutcome, WriterState},
        },
    },
};

/// Capacity of one stream's request queue. Further requests wait (backpressure).
const QUEUE_CAPACITY: usize = 4096;
/// How long an idle writer task stays alive.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The writer tasks of the streams that are currently being written. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct StreamWriters(Arc<Mutex<HashMap<StreamName, mpsc::Sender<PendingAppend>>>>);

impl StreamWriters {
    /// Appends to a stream, batched with all concurrent appends to the same stream.
    ///
    /// # Errors
    /// Fails if the append was rejected, or if its outcome is unknown.
    pub(crate) async fn append(
        &self,
        streams: &StreamStore,
        name: &StreamName,
        append: AppendRequest,
    ) -> AppendResult {
        let (reply, result) = oneshot::channel();
        let mut request = PendingAppend { append: Box::new(append), streams: streams.clone(), reply };
        // If the writer task has just exited, the send returns the request. Retry with a new task.
        while let Err(returned) = self.writer(streams.as_gateway(), name).send(request).await {
            request = returned.0;
        }
        result.await.unwrap_or_else(|_| {
            Err(HttpError::unavailable("this gateway is shutting down: retry the request"))
        })
    }

    /// Returns the queue of the stream's writer task, spawning the task if needed. All callers share one task, so that
    /// their writes do not conflict.
    fn writer(&self, own_streams: &StreamStore, name: &StreamName) -> mpsc::Sender<PendingAppend> {
        let mut writers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(writer) = writers.get(name).filter(|writer| !writer.is_closed()) {
            return writer.clone();
        }
        let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
        writers.insert(name.clone(), sender.clone());
        let (own_streams, name, permissions) =
            (own_streams.clone(), name.clone(), WritePermissions::default());
        tokio::spawn(
            StreamWriterTask { own_streams, name, state: None, permissions }.run(queue, self.clone()),
        );
        sender
    }
}

/// The task that writes to one stream.
#[derive(Debug)]
struct StreamWriterTask {
    own_streams: StreamStore,
    name: StreamName,
    state: Option<WriterState>,
    permissions: WritePermissions,
}

impl StreamWriterTask {
    async fn run(mut self, mut queue: mpsc::Receiver<PendingAppend>, all: StreamWriters) {
        let mut waiting = VecDeque::new();
        loop {
            if waiting.is_empty() {
                match timeout(IDLE_TIMEOUT, queue.recv()).await {
                    Ok(Some(first)) => waiting.push_back(first),
                    Ok(None) => break,
                    Err(_) => {
                        // Closing the queue loses no request: a concurrent send either fails and returns the request to
                        // its caller, or the request is still served here.
                        queue.close();
                        continue;
                    }
                }
            }
            while waiting.len() < QUEUE_CAPACITY
                && let Ok(request) = queue.try_recv()
            {
                waiting.push_back(request);
            }
            // Boxed, so that an idle writer task uses little memory.
            Box::pin(self.serve(&mut waiting)).await;
        }
        let mut writers = all.0.lock().unwrap_or_else(PoisonError::into_inner);
        if writers.get(&self.name).is_some_and(mpsc::Sender::is_closed) {
            writers.remove(&self.name);
        }
    }

    /// Writes the next batch of compatible requests, and responds to them.
    async fn serve(&mut self, waiting: &mut VecDeque<PendingAppend>) {
        let names = || waiting.iter().filter_map(|request| request.streams.caller());
        if waiting.iter().any(|request| !request.has_same_principal(&waiting[0])) {
            self.permissions.load(&self.own_streams, &self.name, names()).await;
        }
        let batch = take_batch(waiting, &self.permissions);
        let is_shared = batch.iter().any(|request| !request.has_same_principal(&batch[0]));
        let (streams, permissions) = match is_shared {
            true => {
                let names = batch.iter().filter_map(|request| request.streams.caller());
                (self.own_streams.clone(), self.permissions.compares(names))
            }
            false => (batch[0].streams.clone(), Vec::new()),
        };
        let results = match self.write(&streams, &permissions, &batch).await {
            Ok(Some(results)) => results,
            Ok(None) => {
                self.permissions.clear();
                return batch.into_iter().rev().for_each(|request| waiting.push_front(request));
            }
            Err(rejection) if is_shared && rejection.is_permission_denied() => {
                self.permissions.disable_sharing();
                return batch.into_iter().rev().for_each(|request| waiting.push_front(request));
            }
            Err(mut rejection) => {
                if !rejection.is_permission_denied() {
                    self.state = None;
                } else if let Err(exact) = streams.lookup(&self.name).await {
                    // A user without any ACL rule cannot even open a session, so the error names the rule for sessions.
                    // Report the missing stream permission instead.
                    rejection = exact;
                }
                vec![Err(rejection); batch.len()]
            }
        };
        for (request, result) in batch.into_iter().zip(results) {
            // The caller may have gone away.
            let _ignored = request.reply.send(result);
        }
    }

    /// Writes a batch of requests and returns their results. Returns `None`, with nothing written, if one of the users
    /// has lost its write permission.
    async fn write(
        &mut self,
        streams: &StreamStore,
        permissions: &[Compare],
        requests: &[PendingAppend],
    ) -> Result<Option<Vec<AppendResult>>, HttpError> {
        loop {
            let state = match &mut self.state {
                Some(state) => state,
                none => none.insert(WriterState::load(streams, &self.name).await?),
            };
            if !streams.renew(&state.stream).await? {
                return Err(streams.remove_expired(&state.stream).await);
            }
            state.summarize(streams).await?;
            state.read_producers(streams, requests).await?;
            let mut plan = state.plan(streams, permissions, requests).await?;
            match state.write(streams, &mut plan).await? {
                StreamWriteOutcome::Committed => return Ok(Some(state.apply(plan))),
                StreamWriteOutcome::Conflict => {}
                StreamWriteOutcome::AclChanged => return Ok(None),
                StreamWriteOutcome::Gone => {
                    self.state = None;
                    streams.find_unexpired(&self.name).await?;
                }
            }
        }
    }
}
