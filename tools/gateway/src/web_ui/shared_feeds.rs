//! Feeds that web UI tabs share. One task reads the data for all tabs with the same filter, for as long as at least one
//! is subscribed.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use tokio::{sync::watch, time::sleep};

use crate::server::{error_response::HttpError, shared_limit::SharedLimit};

/// Maximum number of distinct feeds at one time.
const FEEDS_MAX: usize = 256;
/// How long a feed's task outlives its last subscriber. A tab reconnects when it changes a filter, and must not miss
/// updates of its other feeds.
const LINGER: Duration = Duration::from_secs(2);

/// A user, which is `None` for the gateway itself, and a filter.
type FeedKey<K> = (Option<Arc<str>>, K);

/// The running feeds of one kind.
#[derive(Debug)]
pub(super) struct SharedFeeds<K> {
    /// Each holds its latest line, which is empty until the first update.
    senders: Arc<Mutex<HashMap<FeedKey<K>, watch::Sender<Bytes>>>>,
    limit: Arc<SharedLimit>,
}

impl<K> Default for SharedFeeds<K> {
    fn default() -> Self {
        Self { senders: Arc::default(), limit: SharedLimit::new("filters of the web UI", FEEDS_MAX) }
    }
}

impl<K: Clone + Eq + Hash + Send + 'static> SharedFeeds<K> {
    /// Subscribes to the feed for `key`. For the first subscriber, spawns `read` to produce the feed.
    ///
    /// # Errors
    /// Returns 503 if the user has its whole share of `FEEDS_MAX`.
    pub(super) fn subscribe<F: Future<Output = ()> + Send + 'static>(
        &self,
        key: FeedKey<K>,
        read: impl FnOnce(watch::Sender<Bytes>) -> F,
    ) -> Result<watch::Receiver<Bytes>, HttpError> {
        let mut all = self.senders.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(sender) = all.get(&key) {
            return Ok(sender.subscribe());
        }

        let permit = self.limit.acquire(key.0.clone(), 1);
        let permit = permit.map_err(|full| {
            HttpError::new(503, format!("{full}: close some tabs")).with_header("retry-after", 5)
        })?;

        let (sender, receiver) = watch::channel(Bytes::new());
        all.insert(key.clone(), sender.clone());
        let all = Arc::clone(&self.senders);
        let mut reading = Box::pin(read(sender.clone()));
        tokio::spawn(async move {
            loop {
                let abandoned = async {
                    sender.closed().await;
                    sleep(LINGER).await;
                };
                let has_ended = tokio::select! {
                    () = &mut reading => true,
                    () = abandoned => false,
                };

                // The lock prevents a new subscriber from arriving between the check and the removal.
                let mut all = all.lock().unwrap_or_else(PoisonError::into_inner);
                if has_ended || sender.is_closed() {
                    all.remove(&key);
                    drop(permit);
                    return;
                }
            }
        });
        Ok(receiver)
    }
}

/// Encodes a value as one NDJSON line.
pub(super) fn json_line(value: &impl serde::Serialize) -> Bytes {
    let mut line = serde_json::to_vec(value).expect("the value is serializable");
    line.push(b'\n');
    line.into()
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn subscribers_share_one_task_that_stops_after_the_last_one_leaves() {
        let feeds = SharedFeeds::default();
        let (alive, mut ended) = oneshot::channel::<()>();
        let read = |sender: watch::Sender<Bytes>| async move {
            let _alive = alive;
            sender.send_replace("line".into());
            pending::<()>().await;
        };
        let first = feeds.subscribe((None, 0), read).unwrap();
        let mut second =
            feeds.subscribe((None, 0), |_| async { unreachable!("the feed is already running") }).unwrap();
        drop(first);
        assert_eq!(*second.wait_for(|line| !line.is_empty()).await.unwrap(), "line");
        assert_eq!(ended.try_recv(), Err(oneshot::error::TryRecvError::Empty));

        drop(second);
        sleep(LINGER / 2).await;
        drop(feeds.subscribe((None, 0), |_| async { unreachable!("the feed is still running") }).unwrap());
        assert!(ended.await.is_err());

        let all: Vec<_> = (0..=FEEDS_MAX).map(|key| feeds.subscribe((None, key), |_| pending())).collect();
        assert_eq!(
            all.iter().position(Result::is_err),
            Some(FEEDS_MAX),
            "the first feed must have freed its slot"
        );
    }
}
