//! Live feeds: fan out the newest messages of a stream to all its live readers, using one watch and encoding each
//! message once.

use std::sync::{Arc, PoisonError, Weak};

use sequor_client::{
    WatchEvent, WatchRequest,
    protocol::{Offset, Revision},
};
use tokio::sync::{OwnedSemaphorePermit, watch};

use crate::{
    server::error_response::{HttpError, error_chain},
    streams::{StreamHandle, StreamStore, read::fanout_buffer::FeedBuffer, storage::message_chunk::Chunk},
};

impl StreamStore {
    /// Subscribes to a stream's feed, for a reader that has read up to `position` as of `revision`.
    ///
    /// # Errors
    /// 503 if the stream has no live reader yet, and the user has reached the watch limit.
    pub(crate) fn subscribe_feed(
        &self,
        stream: &StreamHandle,
        position: u64,
        revision: Revision,
    ) -> Result<watch::Receiver<FeedBuffer>, HttpError> {
        let mut feeds = self.shared.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(feed) = feeds.get(&stream.keys).and_then(Weak::upgrade)
            && !feed.borrow().has_ended
        {
            return Ok(feed.subscribe());
        }
        let permit =
            self.shared.watches.acquire().map_err(|error| HttpError::unavailable(error.to_string()))?;
        feeds.retain(|_, feed| feed.strong_count() > 0);
        let (feed, reader) = watch::channel(FeedBuffer::new(position));
        let feed = Arc::new(feed);
        feeds.insert(stream.keys.clone(), Arc::downgrade(&feed));
        tokio::spawn(run_feed(self.clone(), stream.clone(), (position, revision), feed, permit));
        Ok(reader)
    }
}

/// Publishes a stream's new messages to its live readers until the last reader disconnects.
async fn run_feed(
    streams: StreamStore,
    stream: StreamHandle,
    since: (u64, Revision),
    feed: Arc<watch::Sender<FeedBuffer>>,
    permit: OwnedSemaphorePermit,
) {
    let follow = async {
        match stream.keys.is_log() {
            true => tail(&streams, &stream, since.0, &feed).await,
            false => watch_data(&streams, &stream, since.1, &feed).await,
        }
    };
    let result = tokio::select! {
        () = feed.closed() => return,
        result = follow => result,
    };
    if let Err(reason) = result {
        tracing::debug!(
            "the feed of {} ended, so its readers read from the brokers again: {reason}",
            stream.keys.name
        );
    }
    // Release the watch permit before ending the feed, because the readers need it to start their next feed.
    drop(permit);
    feed.send_modify(|buffer| buffer.has_ended = true);
}

/// Publishes new records from a tail of the log to the live readers.
async fn tail(
    streams: &StreamStore,
    stream: &StreamHandle,
    from: u64,
    feed: &watch::Sender<FeedBuffer>,
) -> Result<(), String> {
    let mut tail = streams.tail_log(stream, Offset(from)).await.map_err(|error| error_chain(&error))?;
    loop {
        let batch = tail.next_batch().await.map_err(|error| error_chain(&error))?;
        let chunk = streams.log_chunk(stream, &batch).map_err(|rejection| format!("{rejection:?}"))?;
        feed.send_modify(|buffer| buffer.push(chunk, batch.end_offset().0));
    }
}

/// Publishes new chunks from a watch on a stream's keys to its live readers, until the stream is deleted.
async fn watch_data(
    streams: &StreamStore,
    stream: &StreamHandle,
    revision: Revision,
    feed: &watch::Sender<FeedBuffer>,
) -> Result<(), String> {
    let watch = WatchRequest::new(stream.keys.data()).since(revision.plus(1));
    let mut watcher = streams.kv().watch(watch).await.map_err(|error| error_chain(&error))?;
    loop {
        let changed = match watcher.recv().await.map_err(|error| error_chain(&error))? {
            WatchEvent::Reset => return Err("the next changes were already compacted".to_owned()),
            WatchEvent::Progress(_) => continue,
            WatchEvent::Changed(changed) => changed.current,
        };
        let Some(value) = changed.value else { return Ok(()) };
        let Some((end, closes)) = stream.keys.parse_data_key(&changed.key) else { continue };
        if closes {
            feed.send_modify(|buffer| buffer.is_closed = true);
            continue;
        }
        let mut chunk =
            Chunk::decode(&value, stream.metadata.is_json()).map_err(|error| error_chain(&error))?;
        let loaded = streams.load_parts(&stream.keys, &mut chunk).await;
        loaded.map_err(|rejection| format!("{rejection:?}"))?;
        feed.send_modify(|buffer| buffer.push(chunk, end));
    }
}
