//! Schedules the deliveries of this broker's readers: log subscriptions and key watches.
//!
//! A reader is registered when its request is accepted, and removed when it is cancelled or evicted
//! (`follower_reads.rs`). The broker prepares at most [`DELIVERIES_AHEAD_MAX`] unconsumed deliveries per reader, so a
//! slow reader costs little memory and does not delay the others. `delivery_queue.rs` limits their total size.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{BatchPosition, KeyRange, KeyRanges, Offset, RequestId};
use sequor_state::{
    cluster::authorization::RequiredPermission,
    entry_effects::{AppendOp, LoggedOp, Placement},
    keys::kv::KeyWrite,
    ops::KeyChanges,
    state_machine::StateMachine,
};
use sequor_wal::{Index, PrefetchTask, ReadBlockingPolicy};

use super::{
    DiskReadRetries, ReadResult, Subscription,
    delivery_queue::DeliveryQueue,
    subscription_index::SubscriptionIndex,
    watch_index::{ReaderId, WatchIndex},
    watcher::{CachedDelivery, Watcher},
};
use crate::core::{
    HaltReason,
    applied_state::indexed_state_machine::AppliedView,
    client_principals::{RequestOrigin, StreamId},
    replica::prefetch_for_scan,
    time::MonotonicTime,
};

/// Maximum number of deliveries per reader that the driver has polled and the reader has not consumed.
pub const DELIVERIES_AHEAD_MAX: usize = 2;

/// The interval of progress notifications, which report a new revision or offset to the readers for which nothing was
/// written, in microseconds.
const PROGRESS_INTERVAL_US: u64 = 1_000_000;

/// The data source of a streaming reader: the log or a range of keys.
#[derive(Debug)]
pub(super) enum ReaderSource {
    /// A subscription to the records of the log or of a topic.
    Log(Box<Subscription>),
    /// A watch of key changes.
    Keys(Box<Watcher>),
}

/// The scheduling state of a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReaderState {
    /// The reader is caught up, and waits for new data.
    Idle,
    /// The reader has too many unconsumed deliveries, or is being served.
    Busy,
    /// The reader is queued for its next delivery.
    Due,
    /// The reader's next data is being read from disk.
    WaitingForDisk,
}

#[derive(Debug)]
pub(super) struct StreamingReader {
    pub(super) caller: RequestOrigin,
    source: ReaderSource,
    /// The sizes in bytes of the unconsumed deliveries, including the initial response, oldest first.
    unconsumed_deliveries: VecDeque<usize>,
    state: ReaderState,
    disk_read_retries: DiskReadRetries,
}

impl StreamingReader {
    pub(super) fn id(&self) -> ReaderId {
        (self.caller.stream, self.caller.id)
    }

    fn unconsumed_bytes(&self) -> usize {
        self.unconsumed_deliveries.iter().sum()
    }

    /// Returns the permission that the reader requires.
    pub(super) fn required_permission(&self) -> RequiredPermission {
        match &self.source {
            ReaderSource::Log(subscription) => RequiredPermission::for_subscription(subscription.filter()),
            ReaderSource::Keys(watcher) => RequiredPermission::for_key_read(watcher.keys()),
        }
    }

    /// Returns the disk read that a watcher needs for its next entry, if any. Its delivery ends before any later entry
    /// that is not in memory.
    pub(super) fn required_prefetch(&self, applied: AppliedView<'_>) -> Option<PrefetchTask> {
        let ReaderSource::Keys(watcher) = &self.source else { return None };
        let next = watcher.next_entry_index(applied)?;
        (self.disk_read_retries.blocking_policy() == ReadBlockingPolicy::Never
            && !applied.log().is_in_memory(next))
        .then(|| prefetch_for_scan(applied.log(), next))
    }

    /// Builds the reader's next delivery. `round` is the current progress notification round of [`ReaderRegistry`].
    pub(super) fn next_delivery(
        &mut self,
        applied: AppliedView<'_>,
        bytes_max: usize,
        round: u64,
        cached_delivery: &mut Option<CachedDelivery>,
    ) -> Result<ReadResult, HaltReason> {
        match &mut self.source {
            ReaderSource::Log(subscription) => {
                subscription.read(applied, bytes_max, self.disk_read_retries.blocking_policy())
            }
            ReaderSource::Keys(watcher) => watcher.next_delivery(
                applied,
                bytes_max,
                self.disk_read_retries.blocking_policy(),
                round,
                cached_delivery,
            ),
        }
    }

    /// Returns the reader with another unconsumed delivery.
    ///
    /// A subscription that has caught up becomes idle at once. In a busy log, it would otherwise find more records to
    /// skip in each round, and never get into the index.
    pub(super) fn with_delivery_in_flight(mut self, applied: AppliedView<'_>, bytes: usize) -> Self {
        self.unconsumed_deliveries.push_back(bytes);
        let state = match &self.source {
            ReaderSource::Log(subscription) if subscription.is_caught_up(applied.machine()) => {
                ReaderState::Idle
            }
            _ => self.state,
        };
        Self { state, disk_read_retries: DiskReadRetries::default(), ..self }
    }

    /// Returns the reader marked as caught up.
    pub(super) fn into_idle(self) -> Self {
        Self { state: ReaderState::Idle, disk_read_retries: DiskReadRetries::default(), ..self }
    }

    /// Returns the reader marked as waiting for the disk.
    pub(super) fn into_waiting_for_disk(self, fetches: &[PrefetchTask]) -> Self {
        Self {
            state: ReaderState::WaitingForDisk,
            disk_read_retries: self.disk_read_retries.after_disk_wait(fetches),
            ..self
        }
    }
}

/// All subscriptions and watches of this broker.
///
/// Invariants:
/// 1. `delivery_queue` contains the readers in state [`ReaderState::Due`], and possibly some that were removed.
///    It counts the unconsumed deliveries of `readers`.
/// 2. `idle_subscription_index` and `idle_watcher_index` contain the readers in state [`ReaderState::Idle`]. Nothing
///    was written for them since they were last served.
#[derive(Debug, Default)]
pub(super) struct ReaderRegistry {
    readers: BTreeMap<ReaderId, StreamingReader>,
    delivery_queue: DeliveryQueue,
    /// Idle readers of the log.
    idle_subscription_index: SubscriptionIndex,
    /// Idle watchers of keys.
    idle_watcher_index: WatchIndex,
    /// The first offset that a scan could deliver when idle subscriptions were last checked against it.
    last_checked_first_offset: Offset,
    /// The number of the current round of progress notifications.
    pub(super) progress_notify_round: u64,
    last_notified_round: u64,
    next_progress_notify_at: MonotonicTime,
    /// Whether all readers must be removed.
    pub(super) is_evicting_all_readers: bool,
}

impl ReaderRegistry {
    pub(super) fn len(&self) -> usize {
        self.readers.len()
    }

    /// Registers a reader.
    pub(super) fn add(&mut self, caller: RequestOrigin, source: ReaderSource) {
        // An eviction ends with its last reader.
        self.is_evicting_all_readers &= !self.readers.is_empty();
        let reader = StreamingReader {
            caller,
            source,
            unconsumed_deliveries: [0].into(),
            state: ReaderState::Busy,
            disk_read_retries: DiskReadRetries::default(),
        };
        self.reinsert_reader(reader);
    }

    /// Queues a reader for a delivery if it is not idle and has capacity for one.
    fn schedule_delivery(&mut self, key: ReaderId) {
        if let Some(reader) = self.readers.get_mut(&key)
            && reader.state == ReaderState::Busy
            && reader.unconsumed_deliveries.len() < DELIVERIES_AHEAD_MAX
        {
            reader.state = ReaderState::Due;
            self.delivery_queue.push(reader.caller.client, key);
        }
    }

    /// Starts the next round of progress notifications if it is due.
    pub(super) fn tick(&mut self, now: MonotonicTime) {
        if now >= self.next_progress_notify_at {
            self.progress_notify_round += 1;
            self.next_progress_notify_at = now + PROGRESS_INTERVAL_US;
        }
    }

    /// Wakes the idle watchers affected by a change that the entry at `index` made.
    pub(super) fn notify_watchers(&mut self, change: &KeyChanges<'_>, index: Index) {
        if self.idle_watcher_index.is_empty() {
            return;
        }

        let mut changed = KeyRanges::default();
        for written in change.key_writes {
            match written {
                KeyWrite::Put { key, .. } => changed.add_keys(&KeyRange::One(key.clone())),
                KeyWrite::Delete { keys, .. } => changed.add_keys(keys),
            }
        }

        for key in self.idle_watcher_index.affected_watchers(&changed) {
            if let Some(StreamingReader { source: ReaderSource::Keys(watcher), .. }) =
                self.readers.get_mut(&key)
                && watcher.advance_to(change.prev_revision.plus(1), index)
            {
                self.wake(key);
            }
        }
    }

    /// Wakes the idle subscriptions for which a batch of the entry at `index` has a record.
    pub(super) fn notify_subscriptions(
        &mut self,
        written: &LoggedOp<AppendOp>,
        state: &StateMachine,
        index: Index,
    ) {
        let affected = self.idle_subscription_index.affected_readers(written, state);
        self.wake_subscriptions_at(affected, &written.leader_assignment, index);
    }

    /// Wakes the idle subscriptions for which a placement in the entry at `index` may have a record.
    pub(super) fn notify_of_placement(&mut self, placement: &Placement, state: &StateMachine, index: Index) {
        inject_bug!(StagedCommitWakesNoReader, return);
        let affected = self.idle_subscription_index.readers_of_placement(placement, state);
        self.wake_subscriptions_at(affected, &placement.position_after(0), index);
    }

    fn wake_subscriptions_at(&mut self, keys: Vec<ReaderId>, position: &BatchPosition, index: Index) {
        for key in keys {
            self.wake_subscription(key, index, |topic| {
                topic.and(position.topic_offset()).unwrap_or(position.offset)
            });
        }
    }

    /// Wakes an idle subscription, which continues in the entry at `index` or a later one. `offset_in` returns the
    /// offset at which it continues, given its topic.
    fn wake_subscription(&mut self, key: ReaderId, index: Index, offset_in: impl Fn(Option<&str>) -> Offset) {
        self.wake(key);
        if let Some(StreamingReader { source: ReaderSource::Log(subscription), .. }) =
            self.readers.get_mut(&key)
        {
            subscription.advance_to(offset_in(subscription.topic()), index);
        }
    }

    /// Returns the idle subscriptions that `is_selected` accepts.
    fn idle_subscriptions(
        &self,
        is_selected: impl Fn(&Subscription) -> bool,
    ) -> impl Iterator<Item = ReaderId> {
        self.readers.iter().filter_map(move |(key, reader)| match (reader.state, &reader.source) {
            (ReaderState::Idle, ReaderSource::Log(subscription)) => is_selected(subscription).then_some(*key),
            _ => None,
        })
    }

    /// Wakes the idle readers that are due a progress notification. [`ReaderRegistry::notify_subscriptions`] and
    /// [`ReaderRegistry::notify_watchers`] handle the writes that concern a reader.
    pub(super) fn wake_for_progress_notify(&mut self, applied: AppliedView<'_>) {
        let state = applied.machine();
        let first = state.window_start().offset.max(state.first_offset());
        let end = state.end_offset();
        let revision = state.kv().revision();
        let next = applied.state.applied_index() + 1;

        let is_trimmed = std::mem::replace(&mut self.last_checked_first_offset, first) != first;
        let mut owed = self.idle_subscription_index.readers_awaiting_offset(end);
        if self.last_notified_round != self.progress_notify_round {
            owed.extend(self.idle_subscriptions(|it| it.has_unsent_progress(state)));
        } else if is_trimmed {
            // After a reconnect at an earlier position, a reader might have to assume that it has missed records.
            owed.extend(
                self.idle_subscriptions(|it| it.topic().is_none() && it.needs_progress_notification(first)),
            );
        }

        owed.sort_unstable();
        owed.dedup();
        owed.into_iter()
            .for_each(|key| self.wake_subscription(key, next, |topic| state.readable_offsets(topic).end));

        if self.last_notified_round != self.progress_notify_round {
            self.last_notified_round = self.progress_notify_round;
            let owed = self.readers.iter_mut().filter_map(|(key, reader)| match &mut reader.source {
                ReaderSource::Keys(watcher)
                    if reader.state == ReaderState::Idle && watcher.needs_progress_notification(revision) =>
                {
                    watcher.advance_to(revision.plus(1), next).then_some(*key)
                }
                _ => None,
            });
            owed.collect::<Vec<_>>().into_iter().for_each(|key| self.wake(key));
        }
    }

    /// Wakes an idle reader.
    fn wake(&mut self, key: ReaderId) {
        self.remove_from_idle(key);
        self.resume(key);
    }

    fn remove_from_idle(&mut self, key: ReaderId) {
        match self.readers.get(&key) {
            Some(StreamingReader {
                state: ReaderState::Idle, source: ReaderSource::Keys(watcher), ..
            }) => {
                self.idle_watcher_index.remove(key, watcher.keys());
            }
            Some(StreamingReader {
                state: ReaderState::Idle,
                source: ReaderSource::Log(subscription),
                ..
            }) => {
                self.idle_subscription_index.remove(key, subscription);
            }
            _ => {}
        }
    }

    /// Removes an arbitrary reader during an eviction, and returns its caller.
    pub(super) fn evict_one(&mut self) -> Option<RequestOrigin> {
        if !self.is_evicting_all_readers {
            return None;
        }
        let Some((&key, &StreamingReader { caller, .. })) = self.readers.first_key_value() else {
            self.delivery_queue = DeliveryQueue::default();
            self.is_evicting_all_readers = false;
            return None;
        };
        self.remove(key);
        Some(caller)
    }

    /// Records that a reader has consumed a delivery, which frees capacity for another.
    pub(super) fn handle_delivery_consumed(&mut self, key: ReaderId) {
        if let Some(reader) = self.readers.get_mut(&key) {
            let bytes = reader.unconsumed_deliveries.pop_front().unwrap_or(0);
            self.delivery_queue.release(reader.caller.client, bytes);
            self.schedule_delivery(key);
        }
    }

    /// Removes the readers of a stream.
    pub(super) fn remove_stream(&mut self, stream: StreamId) {
        let own = (stream, RequestId(0))..=(stream, RequestId(u64::MAX));
        let left: Vec<_> = self.readers.range(own).map(|(key, _)| *key).collect();
        left.into_iter().for_each(|key| self.remove(key));
    }

    pub(super) fn remove(&mut self, key: ReaderId) {
        self.remove_from_idle(key);
        self.take(key);
    }

    fn take(&mut self, key: ReaderId) -> Option<StreamingReader> {
        let reader = self.readers.remove(&key)?;
        self.delivery_queue.release(reader.caller.client, reader.unconsumed_bytes());
        Some(reader)
    }

    /// Removes and returns the next reader to serve. The caller puts it back unless its subscription has ended.
    pub(super) fn take_next_to_serve(&mut self) -> Option<StreamingReader> {
        loop {
            let key = self.delivery_queue.pop()?;
            if let Some(reader) = self.take(key) {
                return Some(StreamingReader { state: ReaderState::Busy, ..reader });
            }
        }
    }

    /// Resumes a reader that was idle or whose disk read has completed.
    pub(super) fn resume(&mut self, key: ReaderId) {
        if let Some(reader) = self.readers.get_mut(&key) {
            reader.state = ReaderState::Busy;
            self.schedule_delivery(key);
        }
    }

    pub(super) fn reinsert_reader(&mut self, reader: StreamingReader) {
        let key = reader.id();
        match (reader.state, &reader.source) {
            (ReaderState::Idle, ReaderSource::Log(subscription)) => {
                self.idle_subscription_index.add(key, subscription);
            }
            (ReaderState::Idle, ReaderSource::Keys(watcher)) => {
                self.idle_watcher_index.add(key, watcher.keys().clone());
            }
            _ => {}
        }

        self.delivery_queue.hold(reader.caller.client, reader.unconsumed_bytes());
        self.readers.insert(key, reader);
        self.schedule_delivery(key);
    }

    /// Recomputes the delivery queue and the indexes of the idle readers.
    pub(super) fn check_invariants(&self) {
        let queued: BTreeSet<_> = self.delivery_queue.readers().collect();
        let unconsumed: usize = self.readers.values().map(StreamingReader::unconsumed_bytes).sum();
        assert_eq!(self.delivery_queue.held_bytes(), unconsumed, "the size of the unconsumed deliveries");
        let mut subscriptions = SubscriptionIndex::default();
        let mut watchers = WatchIndex::default();
        for (&id, reader) in &self.readers {
            assert_eq!(
                queued.contains(&id),
                reader.state == ReaderState::Due,
                "whether {reader:?} is queued"
            );
            match (reader.state, &reader.source) {
                (ReaderState::Idle, ReaderSource::Log(subscription)) => subscriptions.add(id, subscription),
                (ReaderState::Idle, ReaderSource::Keys(watcher)) => watchers.add(id, watcher.keys().clone()),
                _ => {}
            }
        }
        assert_eq!(self.idle_subscription_index, subscriptions, "the index of idle subscriptions");
        assert_eq!(self.idle_watcher_index, watchers, "the index of idle watchers");
    }
}
