//! etcd's Watch service. One gRPC stream multiplexes many watches. The watches of all streams of a user share a few
//! watches on the brokers, the *feeds*.
//!
//! ```text
//!   brokers ──► FeedTask ──► FeedRegistry ──► EventSource ──► WatchStream ──► client
//!      │        one per feed  a queue per watch   ▲
//!      └──────────────── catch-up ────────────────┘
//! ```
//!
//! Invariants:
//!
//! 1. All events of a revision are in one response, unless the client has allowed fragments.
//! 2. A response's header carries a revision up to which the watch has delivered every event, and no later one. Clients
//!    resume from that revision after a disconnect.
//! 3. The same holds for a progress response, across all watches of the stream. While one is pending, no watch
//!    therefore delivers events beyond its revision.

mod broker_watch;
mod catch_up;
mod event_source;
mod feed_registry;
mod prefix_index;
mod shared_watches;

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{AbortHandle, Abortable, Aborted, BoxFuture},
    stream::{self, FuturesUnordered},
};
use prost::Message as _;
use sequor_client::protocol::Revision;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    time::{Instant, interval_at, timeout},
};
use tonic::{Code, Status};

pub(super) use self::shared_watches::SharedWatches;
use self::{
    broker_watch::{EventBatch, EventExt as _},
    catch_up::STREAM_CATCH_UPS_MAX,
    event_source::EventSource,
};
use super::{
    CallContext,
    codec::EtcdMessageStream,
    errors::{Result, StatusResultExt as _, revision_compacted},
    messages::{WatchCreateRequest, WatchRequest, WatchResponse},
    range::{self, to_key_range},
};
use crate::server::response_memory::Reservation;

/// The watch ID in a response that does not belong to a single watch.
const NO_WATCH: i64 = -1;
/// etcd's numeric type of a put event. In a watch filter, the number of an event type excludes that type.
const PUT: i32 = 0;
const DELETE: i32 = 1;
/// Interval of progress notifications for an idle watch that has set `progress_notify`.
const PROGRESS_NOTIFY_INTERVAL: Duration = Duration::from_secs(600);
/// Target size of a response in bytes. Once a response reaches this size, it ends at the next revision boundary. If the
/// client allows fragments, responses are also split at this size.
const RESPONSE_BYTES: usize = 1 << 20;
/// Maximum number of watches per gRPC stream.
const WATCHES_MAX: usize = 10_000;
/// Maximum number of waiting requests that a stream handles at once. Its progress requests share one read.
const READY_REQUESTS_MAX: usize = 32;
/// How long events wait for the memory of their response. Then they are dropped, and later read again.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(1);

/// A response, and the memory that it holds until the client has read it.
type QueuedResponse = (Result<WatchResponse>, Option<Reservation>);

pub(super) fn serve(
    ctx: CallContext,
    requests: EtcdMessageStream<WatchRequest>,
) -> EtcdMessageStream<WatchResponse> {
    let (responses, mut receiver) = mpsc::channel::<QueuedResponse>(1);
    let meter = ctx.meter.clone();
    let outgoing =
        stream::poll_fn(move |context| receiver.poll_recv(context)).map(move |(response, memory)| {
            memory.into_iter().for_each(|memory| meter.add_reservation(memory));
            response
        });
    let watches = WatchStream {
        ctx,
        responses: responses.clone(),
        watches: BTreeMap::new(),
        pending_reads: FuturesUnordered::new(),
        next_watch_id: 0,
        pending_progress: None,
        queued_progress_request_count: 0,
        awaited_revision: watch::Sender::default(),
        catch_up_turns: Arc::new(Semaphore::new(STREAM_CATCH_UPS_MAX)),
        reserved_memory: None,
    };

    tokio::spawn(async move {
        tokio::select! {
            () = responses.closed() => {}
            Err(status) = watches.serve(requests) => drop(responses.send((Err(status), None)).await),
        }
    });
    outgoing.boxed()
}

/// The state of one watch of the stream.
struct WatchState {
    request: WatchCreateRequest,
    /// All events up to this revision have been sent to the client.
    sent_revision: Revision,
    /// Whether the watch has sent no events since the last round of progress notifications.
    is_idle: bool,
    /// Whether the watch owes a progress notification as soon as its source reports its revision.
    is_progress_notify_due: bool,
    /// Aborts the watch's [`EventSource`].
    source_abort_handle: AbortHandle,
    _watch_permit: OwnedSemaphorePermit,
}

impl WatchState {
    /// Returns whether the watch has not reached its start revision.
    fn is_before_start_revision(&self) -> bool {
        self.sent_revision.0.cast_signed() < self.request.start_revision
    }
}

/// The ID of a watch, its source, and the result of [`EventSource::read`].
type SourceRead = (i64, EventSource, Result<Option<EventBatch>>);

/// Progress requests that have not been responded to yet.
struct PendingProgressRequests {
    target_revision: Revision,
    request_count: usize,
    /// The watches that have not sent all events up to `target_revision`.
    lagging_watch_ids: BTreeSet<i64>,
    /// The watches that have read past `target_revision`, with their unsent events. They are paused until the progress
    /// response is sent.
    paused_watches: BTreeMap<i64, (EventSource, EventBatch)>,
}

struct WatchStream {
    ctx: CallContext,
    responses: mpsc::Sender<QueuedResponse>,
    watches: BTreeMap<i64, WatchState>,
    pending_reads: FuturesUnordered<BoxFuture<'static, std::result::Result<SourceRead, Aborted>>>,
    next_watch_id: i64,
    pending_progress: Option<PendingProgressRequests>,
    /// The progress requests that have arrived after those in `pending_progress`. They wait for the next round, because
    /// a steady flow of requests would otherwise keep moving its revision.
    queued_progress_request_count: usize,
    /// Asks the idle sources to report when they have reached a revision.
    awaited_revision: watch::Sender<Revision>,
    catch_up_turns: Arc<Semaphore>,
    /// The memory for events that were dropped and are being read again.
    reserved_memory: Option<Reservation>,
}

impl WatchStream {
    /// Serves the stream. Keeps running after the client's last request, because a JSON client sends only one.
    async fn serve(mut self, requests: EtcdMessageStream<WatchRequest>) -> Result<()> {
        let mut requests = requests.ready_chunks(READY_REQUESTS_MAX);
        let mut notify_timer =
            interval_at(Instant::now() + PROGRESS_NOTIFY_INTERVAL, PROGRESS_NOTIFY_INTERVAL);
        loop {
            tokio::select! {
                Some(ready) = requests.next() => {
                    for request in ready {
                        self.handle_request(request?).await?;
                    }
                }
                Some(read) = self.pending_reads.next() => match read {
                    Ok((id, source, Ok(Some(batch)))) => self.send_events(id, source, batch).await?,
                    Ok((id, _, Ok(None))) => self.cancel_compacted_watch(id).await?,
                    Ok((id, _, Err(status))) if status.code() == Code::PermissionDenied => {
                        self.cancel_watch(id, watch_cancel_reason(&status)).await?;
                    }
                    // The client resumes on a new stream, possibly on another gateway.
                    Ok((_, _, Err(status))) => return Err(status),
                    Err(Aborted) => {}
                },
                _ = notify_timer.tick() => self.send_progress_notifications().await?,
            }

            self.send_progress_if_ready().await?;
            if self.pending_progress.is_none() && self.queued_progress_request_count > 0 {
                self.start_progress_round().await?;
                self.send_progress_if_ready().await?;
            }
        }
    }

    async fn send(&mut self, response: WatchResponse) -> Result<()> {
        self.send_with_memory(response, None).await
    }

    async fn send_with_memory(&mut self, response: WatchResponse, memory: Option<Reservation>) -> Result<()> {
        let sent = self.responses.send((Ok(response), memory)).await;
        sent.map_err(|_| Status::cancelled("the client has disconnected"))
    }

    fn empty_response(&self, watch_id: i64, revision: Revision) -> WatchResponse {
        WatchResponse { header: self.ctx.response_header(revision), watch_id, ..WatchResponse::default() }
    }

    async fn handle_request(&mut self, request: WatchRequest) -> Result<()> {
        match request {
            WatchRequest { create_request: Some(create), .. } => match self.create_watch(create).await {
                Ok(created) => {
                    let id = created.watch_id;
                    self.send(created).await?;
                    self.delay_progress_for_watch(id).await
                }
                Err(status) if status.code() == Code::Unavailable => Err(status),
                Err(status) => {
                    let header = self.ctx.fetch_current_header().await.unwrap_or_default();
                    let cancel_reason = watch_cancel_reason(&status);
                    let rejected =
                        WatchResponse { created: true, canceled: true, ..WatchResponse::default() };
                    self.send(WatchResponse { header, watch_id: NO_WATCH, cancel_reason, ..rejected }).await
                }
            },
            WatchRequest { cancel_request: Some(cancel), .. } => {
                self.cancel_watch(cancel.watch_id, String::new()).await
            }
            WatchRequest { progress_request: Some(_), .. } => {
                self.queued_progress_request_count += 1;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    async fn create_watch(&mut self, request: WatchCreateRequest) -> Result<WatchResponse> {
        if request.start_revision < 0 {
            return Err(revision_compacted());
        }
        if !matches!(request.range_end[..], [] | [0]) && request.range_end <= request.key {
            return Err(Status::unknown("mvcc: watcher range is empty"));
        }

        if self.watches.len() == WATCHES_MAX {
            return Err(Status::resource_exhausted(format!(
                "sequor: this stream has reached its limit of {WATCHES_MAX} watches. Cancel some, or open another \
                 stream"
            )));
        }
        if request.watch_id != 0
            && (request.watch_id == NO_WATCH || self.watches.contains_key(&request.watch_id))
        {
            return Err(Status::unknown("mvcc: duplicate watch ID provided on the WatchStream"));
        }

        let _watch_permit = self.ctx.watch_limit.acquire()?;
        let (source, current) = EventSource::start(
            self.ctx.clone(),
            to_key_range(&request.key, &request.range_end),
            range::to_optional_revision(request.start_revision),
            request.prev_kv,
            self.awaited_revision.subscribe(),
            Arc::clone(&self.catch_up_turns),
        )
        .await?;

        let id = if request.watch_id == 0 { self.allocate_watch_id() } else { request.watch_id };
        let sent_revision = source.last_read_revision();
        let source_abort_handle = AbortHandle::new_pair().0;
        let state = WatchState {
            request,
            sent_revision,
            is_idle: true,
            is_progress_notify_due: false,
            source_abort_handle,
            _watch_permit,
        };
        self.watches.insert(id, state);
        self.start_source_read(id, source);
        Ok(WatchResponse { created: true, ..self.empty_response(id, current) })
    }

    fn allocate_watch_id(&mut self) -> i64 {
        let id = (self.next_watch_id..)
            .find(|id| !self.watches.contains_key(id))
            .expect("the number of watches is bounded");
        self.next_watch_id = id + 1;
        id
    }

    fn start_source_read(&mut self, id: i64, mut source: EventSource) {
        if let Some(state) = self.watches.get_mut(&id) {
            let (abort, registration) = AbortHandle::new_pair();
            state.source_abort_handle = abort;
            let read = async move {
                let batch = source.read().await;
                (id, source, batch)
            };
            self.pending_reads.push(Abortable::new(read, registration).boxed());
        }
    }

    /// Removes a watch. Returns the revision up to which its events were sent.
    fn remove_watch(&mut self, id: i64) -> Option<Revision> {
        let state = self.watches.remove(&id)?;
        state.source_abort_handle.abort();
        self.reserved_memory = None;
        if let Some(progress) = &mut self.pending_progress {
            progress.lagging_watch_ids.remove(&id);
            progress.paused_watches.remove(&id);
        }
        Some(state.sent_revision)
    }

    async fn cancel_watch(&mut self, id: i64, cancel_reason: String) -> Result<()> {
        if self.remove_watch(id).is_none() {
            return Ok(());
        }
        let revision = self.ctx.known_revision();
        self.send(WatchResponse { canceled: true, cancel_reason, ..self.empty_response(id, revision) }).await
    }

    async fn cancel_compacted_watch(&mut self, id: i64) -> Result<()> {
        let Some(until) = self.remove_watch(id) else { return Ok(()) };
        // Report a `compact_revision` beyond the revision at which this watch failed, so that a client that restarts
        // there makes progress.
        let compact_revision = range::oldest_revision(&self.ctx).await?.max(until.plus(2)).0.cast_signed();
        self.send(WatchResponse { canceled: true, compact_revision, ..self.empty_response(id, Revision(0)) })
            .await
    }

    /// Sends a watch's events to the client, but none past the revision of a pending progress request.
    async fn send_events(&mut self, id: i64, mut source: EventSource, mut batch: EventBatch) -> Result<()> {
        let bytes = batch.bytes();
        let reserve =
            || self.reserved_memory.take().unwrap_or_else(|| Reservation::new(&self.ctx.response_budget));
        let mut memory = (bytes >= 1 << 10).then(reserve);
        if let Some(reservation) = &mut memory
            && timeout(MEMORY_TIMEOUT, reservation.grow(bytes)).await.is_err()
        {
            source.rewind_to(Revision(batch.events[0].revision().0 - 1));
            drop(batch);
            reservation.grow(bytes).await;
            self.reserved_memory = memory;
            self.start_source_read(id, source);
            return Ok(());
        }

        let Some(state) = self.watches.get_mut(&id) else { return Ok(()) };
        let until = self
            .pending_progress
            .as_ref()
            .map_or(batch.complete_up_to, |progress| progress.target_revision.min(batch.complete_up_to));
        let events = batch.take_until(until).events.into_iter();
        let events = events.filter(|event| !state.request.filters.contains(&event.kind));
        let mut events: Vec<_> = events.map(Arc::unwrap_or_clone).collect();
        state.sent_revision = state.sent_revision.max(until);
        state.is_idle = state.is_idle && events.is_empty();

        let size_limit = if state.request.fragment { RESPONSE_BYTES } else { usize::MAX };
        if mem::take(&mut state.is_progress_notify_due) && state.is_idle && !state.is_before_start_revision()
        {
            let revision = state.sent_revision;
            self.send(self.empty_response(id, revision)).await?;
        }

        while !events.is_empty() {
            let sizes =
                events.iter().scan(0, |sum, event| Some(mem::replace(sum, *sum + event.encoded_len())));
            let rest = events.split_off(sizes.take_while(|before| *before < size_limit).count());
            let fragment = !rest.is_empty();
            let events = mem::replace(&mut events, rest);
            let response = WatchResponse { events, fragment, ..self.empty_response(id, until) };
            self.send_with_memory(response, memory.take_if(|_| !fragment)).await?;
        }

        if let Some(progress) =
            self.pending_progress.as_mut().filter(|progress| progress.target_revision == until)
        {
            progress.lagging_watch_ids.remove(&id);
            if until < batch.complete_up_to {
                // No budget counts the events of a paused watch.
                if source.is_catching_up() {
                    source.rewind_to(until);
                    batch = EventBatch { events: Vec::new(), complete_up_to: until };
                }
                progress.paused_watches.insert(id, (source, batch));
                return Ok(());
            }
        }

        self.start_source_read(id, source);
        Ok(())
    }

    /// Makes the pending progress response wait for a new watch. Moves its revision if the watch starts past it.
    async fn delay_progress_for_watch(&mut self, id: i64) -> Result<()> {
        let Some(progress) = &mut self.pending_progress else { return Ok(()) };
        match self.watches[&id].sent_revision.cmp(&progress.target_revision) {
            Ordering::Less => _ = progress.lagging_watch_ids.insert(id),
            Ordering::Equal => {}
            Ordering::Greater => self.start_progress_round().await?,
        }
        Ok(())
    }

    /// Starts a round at the latest revision, for all pending and queued progress requests.
    async fn start_progress_round(&mut self) -> Result<()> {
        let new_requests = mem::take(&mut self.queued_progress_request_count);
        let target_revision = self.ctx.kv.revision().await.or_status()?.0;
        let (requests, paused) = self
            .pending_progress
            .take()
            .map(|pending| (pending.request_count, pending.paused_watches))
            .unwrap_or_default();

        // As in etcd, no response is sent if there is no watch, or while a watch waits for a future revision.
        if !self.watches.is_empty()
            && self.watches.values().all(|state| state.sent_revision <= target_revision)
        {
            let lagging = self.watches.iter().filter(|(_, state)| state.sent_revision < target_revision);
            self.pending_progress = Some(PendingProgressRequests {
                target_revision,
                request_count: requests + new_requests,
                lagging_watch_ids: lagging.map(|(id, _)| *id).collect(),
                paused_watches: BTreeMap::new(),
            });
            self.set_awaited_revision(target_revision);
        }
        self.resume_paused_watches(paused).await
    }

    fn set_awaited_revision(&self, revision: Revision) {
        if *self.awaited_revision.borrow() < revision {
            self.awaited_revision.send_replace(revision);
        }
    }

    async fn resume_paused_watches(
        &mut self,
        paused: BTreeMap<i64, (EventSource, EventBatch)>,
    ) -> Result<()> {
        for (id, (source, batch)) in paused {
            self.send_events(id, source, batch).await?;
        }
        Ok(())
    }

    async fn send_progress_if_ready(&mut self) -> Result<()> {
        let Some(PendingProgressRequests { target_revision, request_count, paused_watches, .. }) =
            self.pending_progress.take_if(|pending| pending.lagging_watch_ids.is_empty())
        else {
            return Ok(());
        };
        for _ in 0..request_count {
            self.send(self.empty_response(NO_WATCH, target_revision)).await?;
        }
        self.resume_paused_watches(paused_watches).await
    }

    /// Notifies the idle watches that have asked for it. An idle watch does not follow the revision of its feed, so a
    /// watch that is behind is notified when its source has reported.
    async fn send_progress_notifications(&mut self) -> Result<()> {
        let known = self.ctx.known_revision();
        let mut up_to_date = Vec::new();
        for (id, state) in self.watches.iter_mut().filter(|(_, state)| state.request.progress_notify) {
            let was_idle = mem::replace(&mut state.is_idle, true);
            state.is_progress_notify_due = was_idle && state.sent_revision < known;
            if was_idle && !state.is_progress_notify_due && !state.is_before_start_revision() {
                up_to_date.push((*id, state.sent_revision));
            }
        }

        if self.watches.values().any(|state| state.is_progress_notify_due) {
            self.set_awaited_revision(known);
        }
        for (id, revision) in up_to_date {
            self.send(self.empty_response(id, revision)).await?;
        }
        Ok(())
    }
}

/// Returns the `cancel_reason` of a watch that failed with `status`. etcd's Go client compares these texts.
fn watch_cancel_reason(status: &Status) -> String {
    match status.code() {
        Code::PermissionDenied => format!("rpc error: code = PermissionDenied desc = {}", status.message()),
        _ => status.message().to_owned(),
    }
}
