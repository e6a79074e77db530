//! The newest messages of a stream, for all who wait for them: one watch, and one encoding of each message.
//!
//! A feed keeps the newest chunks. If a reader needs an older one, it asks the brokers. So no reader holds up
//! another, and the memory of a feed has a limit.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, PoisonError, Weak},
};

use bytes::Bytes;
use sequor_client::{
    Watch, Watched,
    protocol::{Offset, Revision},
};
use tokio::sync::watch;

use crate::{
    chunk::Chunk,
    keys::Place,
    log,
    streams::{Found, Streams, causes},
};

/// Chunks that a feed keeps. Count.
const CHUNKS_MAX: usize = 1024;
/// The same in bytes.
const CHUNKS_BYTES_MAX: usize = 2 << 20;

/// The feeds of this gateway. Each ends with its last reader.
#[derive(Debug, Default)]
pub(crate) struct Feeds(Mutex<HashMap<Place, Weak<watch::Sender<News>>>>);

/// What has happened to a stream lately.
#[derive(Clone, Debug)]
pub(crate) struct News {
    chunks: VecDeque<Arc<Fresh>>,
    bytes: usize,
    /// What ended here or before is not kept.
    begin: u64,
    end: u64,
    pub(crate) is_closed: bool,
    /// Nothing more comes from this feed: the stream is gone, or the watch is.
    pub(crate) is_over: bool,
}

/// A new chunk, and what is sent to all who read it from its beginning.
#[derive(Debug)]
pub(crate) struct Fresh {
    pub(crate) chunk: Chunk,
    /// An event, and which one: cursor, closed.
    pub(crate) event: Mutex<Option<((u64, bool), Bytes)>>,
}

/// What a reader finds in the news.
#[derive(Clone, Debug)]
pub(crate) enum Next {
    /// This chunk is the next one.
    Chunk { fresh: Arc<Fresh>, is_last: bool, is_closed: bool },
    /// Nothing yet.
    Wait,
    /// Nothing will come: the stream is closed.
    Closed,
    /// The feed has forgotten it, or has ended: read again.
    Read,
}

impl News {
    /// What comes after a position.
    pub(crate) fn after(&self, position: u64) -> Next {
        if position < self.begin {
            return Next::Read;
        }
        let at = self.chunks.partition_point(|fresh| fresh.chunk.header.end() <= position);
        match self.chunks.get(at) {
            Some(fresh) => {
                let is_last = at + 1 == self.chunks.len();
                Next::Chunk { fresh: Arc::clone(fresh), is_last, is_closed: is_last && self.is_closed }
            }
            None if self.is_closed && position == self.end => Next::Closed,
            None if self.is_over => Next::Read,
            None => Next::Wait,
        }
    }

    fn take(&mut self, chunk: Chunk, end: u64) {
        self.bytes += chunk.data.len();
        self.end = end;
        self.chunks.push_back(Arc::new(Fresh { chunk, event: Mutex::default() }));
        while self.chunks.len() > CHUNKS_MAX || self.bytes > CHUNKS_BYTES_MAX && self.chunks.len() > 1 {
            let oldest = self.chunks.pop_front().expect("there are several");
            self.bytes -= oldest.chunk.data.len();
            self.begin = oldest.chunk.header.end();
        }
    }
}

impl Streams {
    /// The news of a stream, for somebody who has read all up to a position, at a revision.
    pub(crate) fn follow(&self, found: &Found, position: u64, revision: Revision) -> watch::Receiver<News> {
        let mut feeds = self.shared.feeds.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(feed) = feeds.get(&found.place).and_then(Weak::upgrade)
            && !feed.borrow().is_over
        {
            return feed.subscribe();
        }
        feeds.retain(|_, feed| feed.strong_count() > 0);
        let news = News {
            chunks: VecDeque::new(),
            bytes: 0,
            begin: position,
            end: position,
            is_closed: false,
            is_over: false,
        };
        let (feed, reader) = watch::channel(news);
        let feed = Arc::new(feed);
        feeds.insert(found.place.clone(), Arc::downgrade(&feed));
        tokio::spawn(feed_readers(self.clone(), found.clone(), (position, revision), feed));
        reader
    }
}

/// Hears of new messages until nobody reads them.
async fn feed_readers(
    streams: Streams,
    found: Found,
    since: (u64, Revision),
    feed: Arc<watch::Sender<News>>,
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
