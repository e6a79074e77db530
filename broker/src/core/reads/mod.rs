//! The read path: one-shot read requests, and streaming readers (subscriptions and watches).
//!
//! [`ReadService`] has read-only access to the applied state and the log up to it ([`AppliedView`]).
//!
//! | file | contents |
//! |---|---|
//! | `read_request.rs` | the kinds of read requests |
//! | `read_queue.rs` | the fair queue of reads that are ready to be served |
//! | `delivery_scheduler.rs` | the scheduling of subscriptions and watches |
//! | `subscription.rs`, `watcher.rs` | building the next delivery of a subscription or watch |
//! | `subscription_index.rs`, `watch_index.rs` | the indexes from records and keys to their idle readers |
//! | `offset_for_time.rs`, `topic_offset_search.rs`, `retry_deduplication.rs` | reads that search the log |
//! | `backup.rs` | backups |
//! | `read_result.rs`, `disk_reads.rs` | reads that wait for the disk |

mod backup;
mod delivery_queue;
mod delivery_scheduler;
mod disk_reads;
mod offset_for_time;
mod read_queue;
mod read_request;
mod read_result;
mod retry_deduplication;
mod subscription;
mod subscription_index;
mod topic_merge;
mod topic_offset_search;
mod watch_index;
mod watcher;

use backup::BackupSender;
pub use backup::{BackupReadResult, BackupReadTask};
pub use delivery_scheduler::DELIVERIES_AHEAD_MAX;
use delivery_scheduler::{ReaderRegistry, ReaderSource};
pub(super) use disk_reads::DiskReadWaiter;
use disk_reads::PendingDiskReads;
pub use disk_reads::{DiskReadCompletion, DiskReadTask};
use read_queue::ReadQueue;
pub(in crate::core) use read_request::ReadRequest;
pub(super) use read_result::{DiskReadRetries, ReadResult};
use sequor_protocol::{
    GetEndRequest, OffsetSpec, Request, RequestId, Response, SubscribeRequest, Timeline, TopicChange,
};
use sequor_state::{
    catch_panic::catch,
    entry_effects::EntryEffect,
    ops::{self, ReadContext},
    state_machine::StateMachine,
};
use sequor_wal::{PrefetchTask, ReadBlockingPolicy};
pub use subscription::Subscription;
use watcher::{CachedDelivery, Watcher};

use super::{
    HaltReason,
    applied_state::indexed_state_machine::AppliedView,
    client_principals::{ClientRegistry, RequestOrigin, StreamId},
    panic_counts::CaughtPanics,
    time::MonotonicTime,
};

/// Serves read requests, subscriptions, watches and backups from the applied state.
#[derive(Debug)]
pub(super) struct ReadService {
    timeline: Timeline,
    queue: ReadQueue,
    readers: ReaderRegistry,
    disk_reads: PendingDiskReads,
    backups: BackupSender,
    cached_delivery: Option<CachedDelivery>,
}

impl ReadService {
    pub(super) fn new(timeline: Timeline) -> Self {
        Self {
            timeline,
            queue: ReadQueue::default(),
            readers: ReaderRegistry::default(),
            disk_reads: PendingDiskReads::default(),
            backups: BackupSender::default(),
            cached_delivery: None,
        }
    }

    /// Returns whether no read is queued or waiting for the disk.
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.disk_reads.is_empty()
    }

    /// Advances the timers for progress notifications and backups.
    pub(super) fn tick(&mut self, now: MonotonicTime) {
        self.readers.tick(now);
        // Its values are slices of a segment, which would occupy the disk even after its deletion.
        self.cached_delivery = None;
        self.backups.evict_expired_checkpoint(now);
    }

    /// Queues a read that is ready to be served.
    pub(super) fn enqueue(&mut self, caller: RequestOrigin, read_request: ReadRequest) {
        self.queue.push(caller, read_request, DiskReadRetries::default());
    }

    /// Returns the next read whose stream has capacity for a response.
    pub(super) fn next_request(
        &mut self,
        has_capacity: impl Fn(StreamId) -> bool,
    ) -> Option<(RequestOrigin, ReadRequest, DiskReadRetries)> {
        self.queue.pop_servable(has_capacity)
    }

    /// Serves a read, or starts the subscription or watch that it requests. Returns `None` if data must be read from
    /// disk first; the response then follows later.
    ///
    /// # Errors
    ///
    /// Returns a [`HaltReason`] if the log cannot be read or an entry cannot be decoded.
    pub(super) fn serve(
        &mut self,
        (now, log_time_ms): (MonotonicTime, u64),
        applied: AppliedView<'_>,
        (caller, mut read_request, mut retries): (RequestOrigin, ReadRequest, DiskReadRetries),
    ) -> Result<Option<Response>, HaltReason> {
        let wait = retries.blocking_policy();
        let found = match &mut read_request {
            ReadRequest::Plain(Request::GetEnd(GetEndRequest { at: OffsetSpec::Offset(offset), .. })) => {
                applied.offset_and_revision_at(*offset, self.timeline, wait)?
            }
            ReadRequest::Plain(Request::BackupChunk(chunk_request)) => {
                self.backups.serve_chunk(now, applied, self.timeline, caller, *chunk_request)
            }
            ReadRequest::Plain(request) => {
                self.serve_state_lookup(log_time_ms, applied, caller, request, wait)?
            }
            ReadRequest::TimeSearch(search) => {
                let before = search.clone();
                let found = search.resume(applied, self.timeline, wait)?;
                retries = if *search == before { retries } else { DiskReadRetries::default() };
                found
            }
            ReadRequest::TopicSearch(search) => search.resume(applied, self.timeline)?,
            ReadRequest::Rebatched(batch) => applied.compare_rebatched_retry(batch, wait)?,
        };

        Ok(match found {
            ReadResult::Ready(response) => Some(response),
            ReadResult::Pending => None,
            ReadResult::NeedsDiskRead(fetches) => {
                let retries = retries.after_disk_wait(&fetches);
                self.disk_reads.schedule(DiskReadWaiter::Read(caller, read_request.into(), retries), fetches);
                None
            }
        })
    }

    /// Serves a read that needs no search of the log.
    fn serve_state_lookup(
        &mut self,
        log_time_ms: u64,
        applied: AppliedView<'_>,
        caller: RequestOrigin,
        request: &Request,
        wait: ReadBlockingPolicy,
    ) -> Result<ReadResult, HaltReason> {
        let values = applied.value_reader(wait);
        let view = ReadContext {
            state: applied.machine(),
            timeline: self.timeline,
            log_time_ms,
            value_reader: &values,
        };
        let result = ops::execute_read(request, view);
        let fetches = values.into_prefetch_tasks()?;
        if !fetches.is_empty() {
            return Ok(ReadResult::NeedsDiskRead(fetches));
        }

        let source = match request {
            Request::Subscribe(subscribe) => {
                let topic_id = applied
                    .machine()
                    .topic_or_log_bounds(subscribe.filter.topic.as_deref(), self.timeline)
                    .topic_id;
                Some(ReaderSource::Log(Box::new(SubscribeRequest { topic_id, ..subscribe.clone() }.into())))
            }
            Request::Watch(watch) => {
                Some(ReaderSource::Keys(Watcher::new(watch.clone(), applied.machine()).into()))
            }
            _ => None,
        };
        if let Some(source) = source.filter(|_| result.is_ok()) {
            self.readers.add(caller, source);
        }
        Ok(ReadResult::Ready(result.unwrap_or_else(Response::Rejected)))
    }

    /// Wakes the idle readers that an effect of the entry at `index` concerns. `state` has its producer's name.
    pub(super) fn notify_readers(
        &mut self,
        effect: &EntryEffect,
        state: &StateMachine,
        index: sequor_wal::Index,
    ) {
        if let EntryEffect::Append(written) = effect {
            self.readers.notify_subscriptions(written, state, index);
        } else if let EntryEffect::Placement(placed) = effect {
            self.readers.notify_of_placement(&placed.op, state, index);
        } else if let EntryEffect::ChangeTopic(done) = effect
            && let TopicChange::AddSubtopics(..) = done.op.change
        {
            // The next round ends the subscriptions that would miss the new subtopics.
            self.readers.progress_notify_round += 1;
        } else if let Some(change) = effect.key_changes() {
            self.readers.notify_watchers(&change, index);
        }
    }

    /// Parks a waiter until these disk reads complete.
    pub(super) fn wait_for_disk(&mut self, waiter: DiskReadWaiter, fetches: Vec<PrefetchTask>) {
        self.disk_reads.schedule(waiter, fetches);
    }

    /// Returns the next disk read to run.
    pub(super) fn next_disk_read(&mut self) -> Option<DiskReadTask> {
        self.disk_reads.next_task()
    }

    /// Resumes the read or reader that waited for this disk read. Returns any other kind of waiter to the caller.
    pub(super) fn handle_disk_read(&mut self, read: &DiskReadCompletion) -> Option<DiskReadWaiter> {
        match self.disk_reads.take_waiter(read)? {
            DiskReadWaiter::Read(caller, read_request, retries) => {
                self.queue.push(caller, *read_request, retries);
            }
            DiskReadWaiter::Reader(reader) => self.readers.resume(reader),
            other => return Some(other),
        }
        None
    }

    /// Returns the next read of a backup chunk.
    pub(super) fn next_backup_read(&mut self) -> Option<BackupReadTask> {
        self.backups.next_task()
    }

    /// See [`BackupSender::handle_completion`].
    pub(super) fn handle_backup_read(
        &mut self,
        now: MonotonicTime,
        done: BackupReadResult,
    ) -> Result<(RequestOrigin, Response), HaltReason> {
        self.backups.handle_completion(now, done, &mut self.queue)
    }

    /// Returns the next delivery for a subscription or watch, of about `bytes_max` bytes.
    ///
    /// # Errors
    ///
    /// Returns a [`HaltReason`] if the log cannot be read or an entry cannot be decoded.
    pub(super) fn next_delivery(
        &mut self,
        applied: AppliedView<'_>,
        clients: &ClientRegistry,
        panics: &mut CaughtPanics,
        bytes_max: usize,
    ) -> Result<Option<(RequestOrigin, Response)>, HaltReason> {
        self.readers.wake_for_progress_notify(applied);
        while let Some(mut reader) = self.readers.take_next_to_serve() {
            if let Some(principal) = clients.non_admin_principal(reader.caller.client)
                && let Err(rejection) =
                    applied.machine().check_access(principal, &[reader.required_permission()])
            {
                return Ok(Some((reader.caller, Response::Rejected(rejection))));
            }

            let found = match reader.required_prefetch(applied) {
                Some(fetch) => ReadResult::NeedsDiskRead(vec![fetch]),
                None => match catch(|| {
                    reader.next_delivery(
                        applied,
                        bytes_max,
                        self.readers.progress_notify_round,
                        &mut self.cached_delivery,
                    )
                }) {
                    Ok(found) => found?,
                    Err(panic) => {
                        ReadResult::Ready(Response::Rejected(panics.record_request_panic("Delivery", panic)))
                    }
                },
            };

            match found {
                ReadResult::Ready(response) => {
                    let caller = reader.caller;
                    if !matches!(response, Response::Rejected(_)) {
                        let bytes = response.delivered_bytes();
                        self.readers.reinsert_reader(reader.with_delivery_in_flight(applied, bytes));
                    }
                    return Ok(Some((caller, response)));
                }
                ReadResult::Pending => self.readers.reinsert_reader(reader.into_idle()),
                ReadResult::NeedsDiskRead(fetches) => {
                    let reader = reader.into_waiting_for_disk(&fetches);
                    self.disk_reads.schedule(DiskReadWaiter::Reader(reader.id()), fetches);
                    self.readers.reinsert_reader(reader);
                }
            }
        }
        Ok(None)
    }

    /// Returns the number of subscriptions and watches that this broker serves.
    pub(super) fn subscriber_count(&self) -> usize {
        self.readers.len()
    }

    /// Makes [`ReadService::evict_next_reader`] remove the subscriptions and watches until none is left.
    pub(super) fn start_reader_eviction(&mut self) {
        self.readers.is_evicting_all_readers = true;
    }

    /// Removes one subscription or watch during an eviction, and returns the request that started it.
    pub(super) fn evict_next_reader(&mut self) -> Option<RequestOrigin> {
        self.readers.evict_one()
    }

    /// Records that a reader has consumed a delivery or its initial response.
    pub(super) fn handle_delivery_consumed(&mut self, stream: StreamId, id: RequestId) {
        self.readers.handle_delivery_consumed((stream, id));
    }

    /// Ends a subscription that its client has cancelled.
    pub(super) fn handle_unsubscribed(&mut self, stream: StreamId, id: RequestId) {
        self.readers.remove((stream, id));
    }

    /// Drops the reads and readers of a closed stream.
    pub(super) fn handle_stream_closed(&mut self, stream: StreamId) {
        self.queue.remove_stream(stream);
        self.readers.remove_stream(stream);
    }

    /// Checks the queue of reads and the indexes of the readers.
    pub(super) fn check_invariants(&self) {
        self.queue.check_invariants();
        self.readers.check_invariants();
    }
}
