//! The newest messages of a stream, for all who wait for them: one watch, and one encoding of each message.

use std::sync::{Arc, PoisonError, Weak};

use sequor_client::{
    Watch, Watched,
    protocol::{Offset, Revision},
};
use tokio::sync::{OwnedSemaphorePermit, watch};

use crate::{streams::{storage::{chunk::Chunk, keys::Place}, read::news::News, Found, Streams}, log, server::refusal::{Refusal, causes}};

impl Streams {
    /// The news of a stream, for somebody who has read all up to a position, at a revision.
    ///
    /// # Errors
    /// 503 if the stream has no live reader yet, and the user is at the limit of watches.
    pub(crate) fn follow(
        &self,
        found: &Found,
        position: u64,
        revision: Revision,
    ) -> Result<watch::Receiver<News>, Refusal> {
        let mut feeds = self.shared.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(feed) = feeds.get(&found.place).and_then(Weak::upgrade)
            && !feed.borrow().is_over
        {
            return Ok(feed.subscribe());
        }
        let permit = self.shared.watches.acquire().map_err(|error| Refusal::later(error.to_string()))?;
        feeds.retain(|_, feed| feed.strong_count() > 0);
        let (feed, reader) = watch::channel(News::new(position));
        let feed = Arc::new(feed);
        feeds.insert(found.place.clone(), Arc::downgrade(&feed));
        tokio::spawn(feed_readers(self.clone(), found.clone(), (position, revision), feed, permit));
        Ok(reader)
    }
}

/// Hears of new messages until nobody reads them.
async fn feed_readers(
    streams: Streams,
    found: Found,
    since: (u64, Revision),
    feed: Arc<watch::Sender<News>>,
    permit: OwnedSemaphorePermit,
) {
    let told = async {
        match found.place.is_log() {
            true => tail(&streams, &found.place, since.0, &feed).await,
            false => watch_data(&streams, &found, since.1, &feed).await,
        }
    };
    let ended = tokio::select! {
        () = feed.closed() => return,
        ended = told => ended,
    };
    if let Err(why) = ended {
        tracing::debug!("readers of {} ask the brokers again: {why}", found.place.name);
    }
    // The readers need it for their next feed.
    drop(permit);
    feed.send_modify(|news| news.is_over = true);
}

/// Follows the log.
async fn tail(streams: &Streams, place: &Place, from: u64, feed: &watch::Sender<News>) -> Result<(), String> {
    let mut tail = streams.shared.client.tail(Offset(from)).await.map_err(|error| causes(&error))?;
    loop {
        let batch = tail.next_batch().await.map_err(|error| causes(&error))?;
        feed.send_modify(|news| news.take(log::chunk(place, &batch), batch.end_offset().0));
    }
}

/// Watches a stream, until it is deleted.
async fn watch_data(
    streams: &Streams,
    found: &Found,
    revision: Revision,
    feed: &watch::Sender<News>,
) -> Result<(), String> {
    let watch = Watch::new(found.place.data()).since(revision.plus(1));
    let mut watcher = streams.kv().watch(watch).await.map_err(|error| causes(&error))?;
    loop {
        let changed = match watcher.next().await.map_err(|error| causes(&error))? {
            Watched::Begin => return Err("the changes that are due were compacted".to_owned()),
            Watched::Until(_) => continue,
            Watched::Changed(changed) => changed.now,
        };
        let Some(value) = changed.value else { return Ok(()) };
        let Some((end, closes)) = found.place.end(&changed.key) else { continue };
        if closes {
            feed.send_modify(|news| news.is_closed = true);
            continue;
        }
        let mut chunk = Chunk::decode(&value, found.about.is_json()).map_err(|error| causes(&error))?;
        let whole = streams.complete(&found.place, &mut chunk).await;
        whole.map_err(|refusal| format!("{refusal:?}"))?;
        feed.send_modify(|news| news.take(chunk, end));
    }
}
