//! The events of one etcd watch.
//!
//! A watch subscribes to a feed. If it needs earlier events than the feed offers, it first catches up with a watch of
//! its own on the brokers, while the feed queues the later events. A watch that is detached from its feed, for example
//! because its client is slow, subscribes and catches up again.

use std::sync::Arc;

use sequor_client::{
    KeyRange,
    protocol::{Revision, Rpc as _, WatchQuery},
};
use tokio::sync::{Semaphore, watch};

use super::{
    broker_watch::{EventBatch, EventExt as _},
    catch_up::CatchUp,
    feed_registry::Delivery,
    shared_watches::FeedSubscription,
};
use crate::etcd::{
    CallContext,
    errors::{Result, rejection_to_status},
};

enum FeedState {
    Subscribed(FeedSubscription),
    Detached,
    /// No feed is available, so the watch keeps its own watch on the brokers.
    Unavailable,
}

/// Reads the events of one watch, each exactly once and in order.
pub(super) struct EventSource {
    ctx: CallContext,
    keys: KeyRange,
    wants_previous_values: bool,
    feed: FeedState,
    catch_up: Option<CatchUp>,
    /// Limits the watches of the stream that catch up.
    stream_turns: Arc<Semaphore>,
    /// Whether the watch has been detached from a feed.
    was_detached_from_feed: bool,
    /// All events up to this revision have been read.
    last_read_revision: Revision,
    /// The revision that the stream waits for. The source reports when it gets there, even without events.
    awaited_revision: watch::Receiver<Revision>,
}

impl EventSource {
    /// Starts reading at the revision `from`, or else after the current revision, which it also returns. Fails if the
    /// user may not read the keys.
    pub(super) async fn start(
        ctx: CallContext,
        keys: KeyRange,
        from: Option<Revision>,
        wants_previous_values: bool,
        awaited_revision: watch::Receiver<Revision>,
        stream_turns: Arc<Semaphore>,
    ) -> Result<(Self, Revision)> {
        WatchQuery::new(keys.clone()).check().map_err(|rejection| rejection_to_status(&rejection))?;
        let subscription = FeedSubscription::start(&ctx, &keys, wants_previous_values).await?;
        let current = subscription.as_ref().map_or_else(|| ctx.known_revision(), |it| it.start_after);
        let last_read_revision = from.map_or(current, |from| Revision(from.0 - 1));
        let feed = subscription.map_or(FeedState::Unavailable, FeedState::Subscribed);
        Ok((
            Self {
                ctx,
                keys,
                wants_previous_values,
                feed,
                catch_up: None,
                stream_turns,
                was_detached_from_feed: false,
                last_read_revision,
                awaited_revision,
            },
            current,
        ))
    }

    pub(super) fn last_read_revision(&self) -> Revision {
        self.last_read_revision
    }

    /// Returns whether the last batch came from the watch's own watch, so that no other watch shares its memory.
    pub(super) fn is_catching_up(&self) -> bool {
        self.catch_up.is_some()
    }

    /// Makes the next read start after `revision`, which is within the last batch.
    pub(super) fn rewind_to(&mut self, revision: Revision) {
        self.last_read_revision = revision;
        if self.catch_up.take().is_none() {
            self.feed = FeedState::Detached;
            self.was_detached_from_feed = true;
        }
    }

    /// Waits for the next events or progress. Returns `None` if the next revision has been compacted.
    pub(super) async fn read(&mut self) -> Result<Option<EventBatch>> {
        let Some(mut batch) = self.read_batch().await? else { return Ok(None) };
        // The feed repeats the events that the watch has read while it caught up, or that precede a future start.
        batch.events.retain(|event| event.revision() > self.last_read_revision);
        self.last_read_revision = self.last_read_revision.max(batch.complete_up_to);
        Ok(Some(EventBatch { complete_up_to: self.last_read_revision, ..batch }))
    }

    async fn read_batch(&mut self) -> Result<Option<EventBatch>> {
        loop {
            // The rarely needed futures are boxed, so that an idle watch needs little memory.
            match &self.feed {
                FeedState::Subscribed(subscription)
                    if subscription.start_after <= self.last_read_revision =>
                {
                    self.catch_up = None;
                    let awaited = Some(*self.awaited_revision.borrow_and_update())
                        .filter(|it| *it > self.last_read_revision);
                    let Delivery { batch, is_detached_from_feed } = tokio::select! {
                        delivery = subscription.recv(awaited) => delivery?,
                        Ok(()) = self.awaited_revision.changed() => continue,
                    };
                    if is_detached_from_feed {
                        self.feed = FeedState::Detached;
                        self.was_detached_from_feed = true;
                    }
                    return Ok(Some(batch));
                }
                FeedState::Subscribed(_) | FeedState::Unavailable => return Box::pin(self.catch_up()).await,
                FeedState::Detached => {
                    let subscription =
                        Box::pin(FeedSubscription::start(&self.ctx, &self.keys, self.wants_previous_values));
                    self.feed = subscription.await?.map_or(FeedState::Unavailable, FeedState::Subscribed);
                }
            }
        }
    }

    /// Reads from the watch's own watch on the brokers.
    async fn catch_up(&mut self) -> Result<Option<EventBatch>> {
        // The log does not contain previous values. A resumed watch replays it nevertheless, because the revision of an
        // idle feed is up to a second old, and a compaction since then must not cancel a watch that has missed nothing.
        let previous = self.wants_previous_values;
        let replay_from_log = !self.wants_previous_values || self.was_detached_from_feed;
        let batch = loop {
            if let Some(catch_up) = &mut self.catch_up
                && let Some(read) = catch_up.recv().await
            {
                break read?;
            }
            let permit =
                Arc::clone(&self.stream_turns).acquire_owned().await.expect("the semaphore is never closed");
            let query = WatchQuery::new(self.keys.clone()).since(self.last_read_revision.plus(1));
            let query = WatchQuery { previous, replay_from_log, ..query };
            self.catch_up = Some(CatchUp::start(self.ctx.clone(), query, permit));
        };

        let is_compacted = |batch: &EventBatch| {
            previous && replay_from_log && batch.events.iter().any(|it| it.lacks_previous())
        };
        Ok(batch.filter(|batch| !is_compacted(batch)))
    }
}
