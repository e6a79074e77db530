//! The feeds of one user: starts them, runs their tasks, and hands out subscriptions.
//!
//! A feed uses its user's connection, so the brokers check the user's ACL before each delivery. If a rule is revoked,
//! the feed ends, and each of its watches subscribes again. Only those that the user may no longer read then fail.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sequor_client::{
    KeyRange, RangeQuery, WatchEvent,
    protocol::{Rejection, Revision, WatchQuery},
};
use tokio::{sync::watch, time::sleep};
use tonic::Code;

use super::{
    broker_watch::{BrokerWatch, EventBatch},
    catch_up::CatchUpTurns,
    feed_registry::{Delivery, FeedId, FeedRegistry, NewFeed, SubscriberId, range_covers},
};
use crate::etcd::{
    CallContext,
    errors::{Result, StatusResultExt as _},
};

/// How long a feed that is asked for progress waits for in-flight events before it probes the brokers.
const PROBE_DELAY: Duration = Duration::from_millis(5);

/// What the watches of one user share.
#[derive(Debug, Default)]
pub(in crate::etcd) struct SharedWatches {
    /// The feeds without and with previous values. Most watches need none, and they double the traffic.
    registries: [SharedRegistry; 2],
    pub(super) catch_up_turns: CatchUpTurns,
}

#[derive(Clone, Debug, Default)]
struct SharedRegistry(Arc<Mutex<FeedRegistry>>);

impl SharedRegistry {
    fn lock(&self) -> MutexGuard<'_, FeedRegistry> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A watch's share of a feed.
pub(super) struct FeedSubscription {
    registry: SharedRegistry,
    id: SubscriberId,
    /// The subscription has the events after this revision.
    pub(super) start_after: Revision,
}

impl FeedSubscription {
    /// Subscribes to the events of `keys` after the latest revision that the gateway knows. Sends no request to the
    /// brokers if a feed covers the keys. Returns `None` if there is no room for another feed, and the user may not
    /// read the prefix that would merge some.
    ///
    /// Holds no lock while it waits, because a stream does not poll its watches while its client is slow.
    pub(super) async fn start(ctx: &CallContext, keys: &KeyRange, previous: bool) -> Result<Option<Self>> {
        let shared = &ctx.user_state.shared_watches.registries[usize::from(previous)];
        let mut readable = None;
        let mut may_merge = true;
        loop {
            let unchecked = {
                let mut registry = shared.lock();
                let start_after = ctx.known_revision();
                let subscribe = |registry: &mut FeedRegistry, feed| {
                    let (id, start_after) = registry.subscribe(feed, keys.clone(), start_after);
                    Self { registry: shared.clone(), id, start_after }
                };
                if let Some(feed) = registry.find_feed(keys) {
                    return Ok(Some(subscribe(&mut registry, feed)));
                }

                let prefix = registry.find_mergeable_prefix(keys).filter(|_| may_merge);
                let range = prefix.clone().map_or_else(|| keys.clone(), KeyRange::prefix);
                if readable.as_ref().is_some_and(|readable| range_covers(readable, &range)) {
                    let feed = match prefix {
                        Some(prefix) => registry.merge_feeds(&prefix, start_after),
                        None => registry.add_feed(range, start_after),
                    };
                    return Ok(feed.map(|feed| {
                        let subscription = subscribe(&mut registry, feed.id);
                        FeedTask::spawn(ctx.clone(), shared.clone(), feed, previous);
                        subscription
                    }));
                }
                range
            };
            // This read checks that the user may read the keys of the new feed.
            match ctx.kv.range(RangeQuery::new(unchecked.clone()).keys_only().limit(1)).await {
                Err(error)
                    if unchecked != *keys
                        && matches!(error.rejection(), Some(Rejection::PermissionDenied { .. })) =>
                {
                    may_merge = false;
                }
                read => {
                    ctx.observe_revision(read.or_status()?.revision);
                    readable = Some(unchecked);
                }
            }
        }
    }

    /// Waits for events, or until the subscription has reached the revision `awaited`. Cancel safe.
    pub(super) async fn recv(&self, awaited: Option<Revision>) -> Result<Delivery> {
        poll_fn(|context| self.registry.lock().poll_delivery(self.id, awaited, context.waker())).await
    }
}

impl Drop for FeedSubscription {
    fn drop(&mut self) {
        self.registry.lock().unsubscribe(self.id);
    }
}

/// Reads one feed from the brokers. It never waits for a subscriber.
struct FeedTask {
    ctx: CallContext,
    registry: SharedRegistry,
    id: FeedId,
    keys: KeyRange,
}

impl FeedTask {
    fn spawn(ctx: CallContext, registry: SharedRegistry, feed: NewFeed, previous: bool) {
        let NewFeed { id, keys, start_after, progress_requests } = feed;
        let task = Self { ctx, registry, id, keys };
        tokio::spawn(async move {
            let mut closed = progress_requests.clone();
            let result = tokio::select! {
                result = task.dispatch_events(start_after, previous) => result,
                () = task.serve_progress_requests(progress_requests) => return,
                () = async { while closed.changed().await.is_ok() {} } => return,
            };
            // A compaction or a revoked rule may not affect every subscriber, so each finds out for itself.
            let error = result.err().filter(|status| status.code() != Code::PermissionDenied);
            task.registry.lock().close_feed(id, error.as_ref());
        });
    }

    fn watch_request(&self, after: Revision, previous: bool) -> WatchQuery {
        // The log does not contain previous values.
        let request = WatchQuery::new(self.keys.clone()).since(after.plus(1));
        WatchQuery { previous, replay_from_log: !previous, ..request }
    }

    /// Dispatches events until the next revision has been compacted.
    async fn dispatch_events(&self, after: Revision, previous: bool) -> Result<()> {
        let mut watch = BrokerWatch::start(&self.ctx.kv, self.watch_request(after, previous)).await?;
        while let Some(batch) = watch.read().await? {
            self.ctx.observe_revision(batch.complete_up_to);
            self.registry.lock().dispatch_events(self.id, &batch);
        }
        Ok(())
    }

    /// Advances the feed while subscribers wait for a later revision. An idle watcher learns the latest revision only
    /// once per second, whereas a new one learns it immediately. If this probe fails, the subscribers wait that second.
    async fn serve_progress_requests(&self, mut requests: watch::Receiver<()>) {
        while requests.changed().await.is_ok() {
            sleep(PROBE_DELAY).await;
            requests.mark_unchanged();
            let Some(after) = self.registry.lock().feed_revision_if_lagging(self.id) else { continue };
            if let Some(_permit) = self.ctx.watch_limit.try_acquire_many(1)
                && let Ok(mut probe) = self.ctx.kv.watch(self.watch_request(after, false)).await
                && let Ok(WatchEvent::Progress(complete_up_to)) = probe.recv().await
            {
                self.registry
                    .lock()
                    .dispatch_events(self.id, &EventBatch { events: Vec::new(), complete_up_to });
            }
        }
    }
}
