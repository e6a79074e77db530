//! Assigns watches to feeds, and queues the events of each feed for its subscribers. Performs no I/O.
//!
//! A *feed* is one watch on the brokers, and serves every etcd watch within its range of keys. A watch that no feed
//! covers gets a feed for exactly its keys, so a gateway with few watches receives only their events. Many feeds with a
//! common prefix are replaced by one feed for that prefix. A feed is closed when few of its keys are still watched.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
    sync::Arc,
    task::{Poll, Waker},
};

use bytes::Bytes;
use sequor_client::{KeyRange, protocol::Revision};
use tokio::sync::watch;
use tonic::Status;

use super::{
    broker_watch::{EventBatch, EventExt as _},
    prefix_index::{PrefixIndex, common_prefix_len, enclosing_prefix},
};
use crate::etcd::{errors::Result, messages::Event};
use crate::server::watch_limit::FEEDS_MAX;

/// Number of feeds with a common prefix that are replaced by one feed for that prefix.
const MERGED_FEEDS_MIN: usize = 16;
/// A feed is closed if its subscribers watch fewer different prefixes than this, and none watches its whole prefix.
const WATCHED_PREFIXES_MIN: usize = MERGED_FEEDS_MIN / 2;
/// A subscriber that has this many bytes of events queued is detached instead of receiving another batch.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Each time the feeds have dispatched this many bytes, the queues that were not taken since the previous time are
/// dropped. Subscribers share their events, so this limits the memory of all queues to twice as much.
const QUEUE_EXPIRY_BYTES: usize = 32 << 20;

pub(super) type FeedId = u64;
pub(super) type SubscriberId = u64;

#[derive(Debug)]
struct Feed {
    keys: KeyRange,
    /// The prefix that encloses `keys`.
    enclosing_prefix: Bytes,
    /// All events up to this revision have been dispatched.
    dispatched_revision: Revision,
    subscribers: PrefixIndex,
    /// The subscribers that wait for a revision after `dispatched_revision`, even if it brings no event for them.
    progress_waiters: BTreeSet<SubscriberId>,
    /// Asks the feed's task for progress. The task stops when this sender is dropped.
    progress_requests: watch::Sender<()>,
}

#[derive(Debug)]
struct Subscriber {
    keys: KeyRange,
    /// `None` once the subscriber is detached.
    feed: Option<FeedId>,
    /// The events that the subscriber has not taken. Its feed adds only events after `queued_events.complete_up_to`.
    queued_events: EventBatch,
    queued_bytes: usize,
    /// Whether the queue has not been taken since the last expiry, and had events then.
    is_stale: bool,
    /// The error that ended the feed.
    feed_error: Option<Status>,
    waker: Option<Waker>,
}

impl Subscriber {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Leaves a feed that has dispatched all events up to `revision`.
    fn detach(&mut self, revision: Revision) {
        self.feed = None;
        self.queued_events.complete_up_to = self.queued_events.complete_up_to.max(revision);
        self.wake();
    }
}

/// What the task of a new feed needs.
#[derive(Debug)]
pub(super) struct NewFeed {
    pub(super) id: FeedId,
    pub(super) keys: KeyRange,
    /// The feed starts after this revision.
    pub(super) start_after: Revision,
    pub(super) progress_requests: watch::Receiver<()>,
}

/// The events that a subscriber takes from its queue.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) batch: EventBatch,
    /// Whether the subscriber has been detached from its feed, and must subscribe again for later events.
    pub(super) is_detached_from_feed: bool,
}

/// Returns whether a feed of `outer` has all events of `inner`, which may be empty.
pub(super) fn range_covers(outer: &KeyRange, inner: &KeyRange) -> bool {
    outer == inner || outer.contains_all(inner)
}

/// Feeds and their subscribers.
///
/// Invariants:
///
/// 1. A subscriber is in the index of the feed that it names, and of no other.
/// 2. A subscriber's queue has received each event of its keys exactly once, from its start up to the later of
///    `queued_events.complete_up_to` and its feed's revision.
/// 3. There are at most [`FEEDS_MAX`] feeds. A queue holds at most [`QUEUE_BYTES_MAX`] plus one batch.
#[derive(Debug, Default)]
pub(super) struct FeedRegistry {
    feeds: BTreeMap<FeedId, Feed>,
    subscribers: HashMap<SubscriberId, Subscriber>,
    last_allocated_id: u64,
    dispatched_bytes_since_expiry: usize,
}

impl FeedRegistry {
    /// Returns the narrowest feed that covers `keys`.
    pub(super) fn find_feed(&self, keys: &KeyRange) -> Option<FeedId> {
        let covering = self.feeds.iter().filter(|(_, feed)| range_covers(&feed.keys, keys));
        covering.max_by_key(|(_, feed)| feed.enclosing_prefix.len()).map(|(id, _)| *id)
    }

    /// Returns the longest prefix of `keys` that has enough feeds to merge them. Feeds without a common prefix are
    /// merged only if there is no room for another feed, because the merged feed receives every write.
    pub(super) fn find_mergeable_prefix(&self, keys: &KeyRange) -> Option<Bytes> {
        let prefix = enclosing_prefix(keys);
        let is_full = self.feeds.len() == FEEDS_MAX;
        let mut lengths: Vec<_> =
            self.feeds.values().map(|feed| common_prefix_len(&prefix, &feed.enclosing_prefix)).collect();
        lengths.sort_unstable();
        let others = if is_full { 1 } else { MERGED_FEEDS_MIN - 1 };
        let length = lengths[lengths.len().checked_sub(others)?];
        (length > 0 || is_full).then(|| prefix.slice(..length))
    }

    /// Adds a feed that starts after the revision `start_after`. Returns `None` if there are too many feeds.
    pub(super) fn add_feed(&mut self, keys: KeyRange, start_after: Revision) -> Option<NewFeed> {
        if self.feeds.len() == FEEDS_MAX {
            return None;
        }

        self.last_allocated_id += 1;
        let (sender, progress_requests) = watch::channel(());
        let feed = Feed {
            keys: keys.clone(),
            enclosing_prefix: enclosing_prefix(&keys),
            dispatched_revision: start_after,
            subscribers: PrefixIndex::default(),
            progress_waiters: BTreeSet::new(),
            progress_requests: sender,
        };
        self.feeds.insert(self.last_allocated_id, feed);
        Some(NewFeed { id: self.last_allocated_id, keys, start_after, progress_requests })
    }

    /// Like [`FeedRegistry::add_feed`], for a feed that replaces all feeds within `prefix`. It starts early enough for
    /// all their subscribers.
    pub(super) fn merge_feeds(&mut self, prefix: &Bytes, after: Revision) -> Option<NewFeed> {
        let (merged, others): (BTreeMap<_, _>, _) = mem::take(&mut self.feeds)
            .into_iter()
            .partition(|(_, feed)| feed.enclosing_prefix.starts_with(prefix));
        self.feeds = others;

        let after = merged.values().map(|feed| feed.dispatched_revision).fold(after, Revision::min);
        let new = self.add_feed(KeyRange::prefix(prefix.clone()), after)?;
        for feed in merged.into_values() {
            for id in feed.subscribers.into_ids() {
                let mut subscriber = self.subscribers.remove(&id).expect("an indexed subscriber exists");
                subscriber.detach(feed.dispatched_revision);
                self.attach_subscriber(new.id, id, subscriber);
            }
        }
        Some(new)
    }

    /// Adds a subscriber to a feed that covers its keys. Returns its ID, and the revision after which it receives the
    /// events: `after`, unless the feed is past it.
    pub(super) fn subscribe(
        &mut self,
        feed: FeedId,
        keys: KeyRange,
        after: Revision,
    ) -> (SubscriberId, Revision) {
        self.last_allocated_id += 1;
        let id = self.last_allocated_id;
        let complete_up_to = after.max(self.feeds[&feed].dispatched_revision);
        let queued_events = EventBatch { events: Vec::new(), complete_up_to };
        self.attach_subscriber(
            feed,
            id,
            Subscriber {
                keys,
                feed: None,
                queued_events,
                queued_bytes: 0,
                is_stale: false,
                feed_error: None,
                waker: None,
            },
        );
        (id, complete_up_to)
    }

    fn attach_subscriber(&mut self, feed_id: FeedId, id: SubscriberId, subscriber: Subscriber) {
        let feed = self.feeds.get_mut(&feed_id).expect("the caller has just found or added the feed");
        assert!(
            feed.dispatched_revision <= subscriber.queued_events.complete_up_to,
            "the subscriber would miss events"
        );
        feed.subscribers.insert(&subscriber.keys, id);
        self.subscribers.insert(id, Subscriber { feed: Some(feed_id), ..subscriber });
    }

    pub(super) fn unsubscribe(&mut self, id: SubscriberId) {
        self.detach_subscriber(id);
        self.subscribers.remove(&id);
    }

    /// Detaches a subscriber, and closes its feed if that is now much wider than its subscribers need.
    fn detach_subscriber(&mut self, id: SubscriberId) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let Some(feed_id) = subscriber.feed else { return };

        let feed = self.feeds.get_mut(&feed_id).expect("the feed of an attached subscriber exists");
        subscriber.detach(feed.dispatched_revision);
        feed.subscribers.remove(&subscriber.keys, id);
        feed.progress_waiters.remove(&id);
        if feed.subscribers.prefix_count() < WATCHED_PREFIXES_MIN
            && !feed.subscribers.has_prefix(&feed.enclosing_prefix)
        {
            self.close_feed(feed_id, None);
        }
    }

    /// Removes a feed and detaches its subscribers. They fail with `error` after their queued events, if it is set.
    pub(super) fn close_feed(&mut self, id: FeedId, error: Option<&Status>) {
        let Some(feed) = self.feeds.remove(&id) else { return };
        for id in feed.subscribers.into_ids() {
            let subscriber = self.subscribers.get_mut(&id).expect("an indexed subscriber exists");
            subscriber.feed_error = error.cloned();
            subscriber.detach(feed.dispatched_revision);
        }
    }

    /// Queues the next events of a feed for the subscribers of their keys.
    pub(super) fn dispatch_events(&mut self, id: FeedId, batch: &EventBatch) {
        let Some(feed) = self.feeds.get(&id) else { return };
        let mut matches: BTreeMap<SubscriberId, (Vec<Arc<Event>>, usize)> = BTreeMap::new();
        for event in &batch.events {
            let size = event.bytes();
            for id in feed.subscribers.ids_under_prefixes_of(event.key()) {
                let Subscriber { keys, queued_events, .. } = &self.subscribers[&id];
                if event.revision() > queued_events.complete_up_to && keys.contains(event.key()) {
                    let (events, bytes) = matches.entry(id).or_default();
                    events.push(Arc::clone(event));
                    *bytes += size;
                }
            }
        }

        // Detach before the feed advances, because a detached subscriber resumes after the feed's revision.
        for id in matches.keys() {
            if self.subscribers[id].queued_bytes >= QUEUE_BYTES_MAX {
                self.detach_subscriber(*id);
            }
        }

        let Some(feed) = self.feeds.get_mut(&id) else { return };
        feed.dispatched_revision = feed.dispatched_revision.max(batch.complete_up_to);
        for id in mem::take(&mut feed.progress_waiters) {
            matches.entry(id).or_default();
        }

        for (id, (events, bytes)) in matches {
            if let Some(subscriber) = self.subscribers.get_mut(&id).filter(|it| it.feed.is_some()) {
                subscriber.queued_events.events.extend(events);
                subscriber.queued_bytes += bytes;
                subscriber.wake();
            }
        }

        self.dispatched_bytes_since_expiry += batch.bytes();
        if self.dispatched_bytes_since_expiry >= QUEUE_EXPIRY_BYTES {
            self.dispatched_bytes_since_expiry = 0;
            self.expire_stale_queues();
        }
    }

    /// Detaches the stale subscribers before their first queued event.
    fn expire_stale_queues(&mut self) {
        let stale: Vec<_> =
            self.subscribers.iter().filter(|(_, it)| it.is_stale).map(|(id, _)| *id).collect();
        stale.into_iter().for_each(|id| self.detach_subscriber(id));
        for subscriber in self.subscribers.values_mut() {
            if subscriber.is_stale {
                let complete_up_to = Revision(subscriber.queued_events.events[0].revision().0 - 1);
                subscriber.queued_events = EventBatch { events: Vec::new(), complete_up_to };
            }
            subscriber.is_stale = !subscriber.queued_events.events.is_empty();
        }
    }

    /// Returns the revision of a feed, if a subscriber waits for a later one.
    pub(super) fn feed_revision_if_lagging(&self, id: FeedId) -> Option<Revision> {
        self.feeds
            .get(&id)
            .filter(|feed| !feed.progress_waiters.is_empty())
            .map(|feed| feed.dispatched_revision)
    }

    /// Takes a subscriber's queued events. Without any, waits until the subscriber is detached or has reached the
    /// revision `awaited`.
    pub(super) fn poll_delivery(
        &mut self,
        id: SubscriberId,
        awaited: Option<Revision>,
        waker: &Waker,
    ) -> Poll<Result<Delivery>> {
        let subscriber = self.subscribers.get_mut(&id).expect("a subscriber exists until it unsubscribes");
        let feed = subscriber.feed.and_then(|id| self.feeds.get_mut(&id));
        let complete_up_to = subscriber
            .queued_events
            .complete_up_to
            .max(feed.as_ref().map_or(Revision(0), |feed| feed.dispatched_revision));
        let is_detached_from_feed = feed.is_none() && subscriber.feed_error.is_none();

        if subscriber.queued_events.events.is_empty() {
            if let Some(error) = &subscriber.feed_error {
                return Poll::Ready(Err(error.clone()));
            }
            if let Some(feed) = feed.filter(|_| awaited.is_none_or(|awaited| complete_up_to < awaited)) {
                if awaited.is_some() && feed.progress_waiters.insert(id) {
                    feed.progress_requests.send_replace(());
                }
                subscriber.waker = Some(waker.clone());
                return Poll::Pending;
            }
        }

        subscriber.queued_bytes = 0;
        subscriber.is_stale = false;
        let batch = EventBatch { events: mem::take(&mut subscriber.queued_events.events), complete_up_to };
        Poll::Ready(Ok(Delivery { batch, is_detached_from_feed }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::messages::KeyValue;

    /// Subscribes as a user who may read all keys. Adds a new feed to `started`.
    fn watch(
        registry: &mut FeedRegistry,
        started: &mut Vec<NewFeed>,
        keys: KeyRange,
        after: u64,
    ) -> SubscriberId {
        if registry.find_feed(&keys).is_none() {
            started.extend(match registry.find_mergeable_prefix(&keys) {
                Some(prefix) => registry.merge_feeds(&prefix, Revision(after)),
                None => registry.add_feed(keys.clone(), Revision(after)),
            });
        }
        registry.subscribe(registry.find_feed(&keys).unwrap(), keys, Revision(after)).0
    }

    fn put_event_batch(key: &'static str, revisions: &[u64], value_bytes: usize) -> EventBatch {
        let put = |revision: &u64| {
            let mod_revision = revision.cast_signed();
            let value = vec![0; value_bytes].into();
            let kv = KeyValue { key: key.into(), mod_revision, value, ..KeyValue::default() };
            Arc::new(Event { kv: Some(kv), ..Event::default() })
        };
        EventBatch {
            events: revisions.iter().map(put).collect(),
            complete_up_to: Revision(revisions[revisions.len() - 1]),
        }
    }

    /// Returns the revisions of the queued events, the revision reached, and whether the subscriber is detached.
    fn take_delivery(registry: &mut FeedRegistry, id: SubscriberId) -> (Vec<u64>, u64, bool) {
        let Poll::Ready(Ok(Delivery { batch, is_detached_from_feed })) =
            registry.poll_delivery(id, Some(Revision(0)), Waker::noop())
        else {
            panic!("every subscriber has reached revision 0");
        };
        (
            batch.events.iter().map(|event| event.revision().0).collect(),
            batch.complete_up_to.0,
            is_detached_from_feed,
        )
    }

    fn feed_ranges(registry: &FeedRegistry) -> Vec<KeyRange> {
        registry.feeds.values().map(|feed| feed.keys.clone()).collect()
    }

    #[test]
    fn many_watches_share_a_feed_for_their_prefix_until_few_remain() {
        let mut registry = FeedRegistry::default();
        let mut started = Vec::new();
        watch(&mut registry, &mut started, KeyRange::one("other"), 1);
        let ids: Vec<_> = (0..8000)
            .map(|at| watch(&mut registry, &mut started, KeyRange::one(format!("w/{at:04}")), 1))
            .collect();
        assert_eq!(feed_ranges(&registry), [KeyRange::one("other"), KeyRange::prefix("w/")]);
        assert!(started.len() <= 3 * MERGED_FEEDS_MIN, "{}", started.len());

        registry.dispatch_events(started.last().unwrap().id, &put_event_batch("w/0001", &[5], 0));
        ids[2..].iter().for_each(|id| registry.unsubscribe(*id));
        assert_eq!(feed_ranges(&registry), [KeyRange::one("other")]);
        assert_eq!(take_delivery(&mut registry, ids[0]), (vec![], 5, true));
        assert_eq!(take_delivery(&mut registry, ids[1]), (vec![5], 5, true));
    }

    #[test]
    fn feeds_without_a_common_prefix_are_merged_only_at_the_limit() {
        let mut registry = FeedRegistry::default();
        let mut started = Vec::new();
        for byte in 1..=FEEDS_MAX as u8 {
            watch(&mut registry, &mut started, KeyRange::one(vec![byte]), 1);
        }
        assert_eq!(registry.feeds.len(), FEEDS_MAX);
        assert!(registry.add_feed(KeyRange::one("z"), Revision(1)).is_none());
        watch(&mut registry, &mut started, KeyRange::one("z"), 1);
        assert_eq!(feed_ranges(&registry), [KeyRange::all()]);
    }

    #[test]
    fn merging_feeds_at_different_revisions_neither_skips_nor_repeats_events() {
        let mut registry = FeedRegistry::default();
        let mut started = Vec::new();
        let ahead = watch(&mut registry, &mut started, KeyRange::one("a/1"), 1);
        registry.dispatch_events(started[0].id, &put_event_batch("a/1", &[2, 3], 0));
        let behind = registry.add_feed(KeyRange::prefix("a/1"), Revision(1)).unwrap();
        let (behind, _) = registry.subscribe(behind.id, KeyRange::prefix("a/1"), Revision(1));

        let merged = registry.merge_feeds(&"a/".into(), Revision(9)).unwrap();
        assert_eq!(merged.start_after, Revision(1));
        registry.dispatch_events(started[0].id, &put_event_batch("a/1", &[4], 0));
        registry.dispatch_events(merged.id, &put_event_batch("a/1", &[2, 3, 4], 0));
        for id in [ahead, behind] {
            assert_eq!(take_delivery(&mut registry, id), (vec![2, 3, 4], 4, false));
        }
    }

    #[test]
    fn a_slow_subscriber_is_detached_with_a_bounded_queue_and_the_others_continue() {
        let mut registry = FeedRegistry::default();
        let mut started = Vec::new();
        let [slow, fast] = [(); 2].map(|()| watch(&mut registry, &mut started, KeyRange::one("a"), 1));
        for revision in 2..10 {
            registry.dispatch_events(started[0].id, &put_event_batch("a", &[revision], QUEUE_BYTES_MAX / 2));
            assert_eq!(take_delivery(&mut registry, fast), (vec![revision], revision, false));
        }
        assert_eq!(take_delivery(&mut registry, slow), (vec![2, 3], 3, true));
    }

    #[test]
    fn a_queue_that_is_not_taken_expires_and_its_subscriber_resumes_before_it() {
        let mut registry = FeedRegistry::default();
        let mut started = Vec::new();
        let [stalled, busy] = ["a", "b"].map(|key| watch(&mut registry, &mut started, KeyRange::one(key), 1));
        registry.dispatch_events(started[0].id, &put_event_batch("a", &[3, 4], 0));
        for revision in [5, 6] {
            registry.dispatch_events(started[1].id, &put_event_batch("b", &[revision], QUEUE_EXPIRY_BYTES));
            assert_eq!(take_delivery(&mut registry, busy), (vec![revision], revision, false));
        }
        assert_eq!(take_delivery(&mut registry, stalled), (vec![], 2, true));
    }
}
