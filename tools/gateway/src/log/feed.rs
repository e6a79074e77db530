//! Feeds: the live readers of a source share one tail on the brokers, and one encoding of each record.
//!
//! A feed buffers its newest pages. A reader that needs an older page reads it from the brokers, so a slow reader
//! delays no other, and a feed's memory is bounded.

use std::{
    collections::{HashMap, VecDeque},
    convert::Infallible,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use sequor_client::Client;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

use super::{page::Page, source::Source};
use crate::server::{error_response::HttpError, state::User};

/// Maximum number of pages in a feed's buffer.
const PAGES_MAX: usize = 1024;
/// Maximum total size in bytes of the pages in a feed's buffer, unless it has only one.
const BUFFER_BYTES_MAX: usize = 2 << 20;
/// At this interval, a feed drops the pages that it already had the previous time. A user can have thousands of feeds.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// The feeds of one user. A feed ends when its last subscription is dropped, or when its tail fails.
#[derive(Debug, Default)]
pub(super) struct Feeds(Mutex<HashMap<Source, Weak<watch::Sender<FeedBuffer>>>>);

impl Feeds {
    /// Subscribes to the feed of a source. If there is none, starts one at `position`.
    ///
    /// # Errors
    /// 503 if a new feed would exceed the user's watch limit.
    pub(super) fn subscribe(
        &self,
        user: &User,
        source: &Source,
        position: u64,
    ) -> Result<FeedSubscription, HttpError> {
        let mut feeds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(feed) = feeds.get(source).and_then(Weak::upgrade) {
            return Ok(FeedSubscription(feed.subscribe()));
        }

        let permit = user.watch_limit.acquire().map_err(|error| HttpError::unavailable(error.to_string()))?;
        let (feed, receiver) = watch::channel(FeedBuffer { end_position: position, ..FeedBuffer::default() });
        let feed = Arc::new(feed);
        feeds.retain(|_, feed| feed.strong_count() > 0);
        feeds.insert(source.clone(), Arc::downgrade(&feed));

        let client = user.client.clone();
        let source = source.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = feed.closed() => {}
                Err(error) = tail_into_feed(&client, &source, position, &feed) => {
                    tracing::debug!("the feed of {source:?} has ended: {error:?}");
                }
            }
            // The readers need the permit for their next feed, so it is released first.
            drop(permit);
            drop(feed);
        });
        Ok(FeedSubscription(receiver))
    }
}

/// Adds each batch from `position` on to the feed's buffer.
async fn tail_into_feed(
    client: &Client,
    source: &Source,
    position: u64,
    feed: &watch::Sender<FeedBuffer>,
) -> Result<Infallible, HttpError> {
    let mut tail = source.open_tail(client, position).await?;
    let mut next_expiry = Instant::now();
    let mut expired_before = position;
    loop {
        if Instant::now() >= next_expiry {
            next_expiry = Instant::now() + EXPIRY_INTERVAL;
            // No reader waits for this change.
            feed.send_if_modified(|buffer| {
                buffer.drop_pages_before(expired_before);
                expired_before = buffer.end_position;
                false
            });
        }
        let has_pages = !feed.borrow().pages.is_empty();
        let next = tail.next_raw_batch();
        let Ok(batch) = (if has_pages { timeout_at(next_expiry, next).await } else { Ok(next.await) }) else {
            continue;
        };
        let batch = batch?;
        let page =
            Page::new(batch.first_offset.0..batch.end_offset().0, &source.encode_json_messages(&batch)?);
        feed.send_modify(|buffer| buffer.push(page));
    }
}

/// One reader's handle to a feed.
#[derive(Debug)]
pub(super) struct FeedSubscription(watch::Receiver<FeedBuffer>);

impl FeedSubscription {
    /// Waits for the page that starts at `position`, and returns whether it is the newest. Returns `None` if the page
    /// is not buffered, or if the feed has ended.
    pub(super) async fn wait_for_page_at(&mut self, position: u64) -> Option<(Arc<Page>, bool)> {
        let buffer = self.0.wait_for(|buffer| buffer.end_position > position).await.ok()?;
        let index = buffer.pages.binary_search_by_key(&position, |page| page.offsets.start).ok()?;
        Some((Arc::clone(&buffer.pages[index]), index + 1 == buffer.pages.len()))
    }
}

/// The newest pages of a feed, one for each batch.
#[derive(Debug, Default)]
struct FeedBuffer {
    pages: VecDeque<Arc<Page>>,
    buffered_bytes: usize,
    /// The position of the next page.
    end_position: u64,
}

impl FeedBuffer {
    fn drop_pages_before(&mut self, position: u64) {
        while let Some(oldest) = self.pages.pop_front_if(|page| page.offsets.start < position) {
            self.buffered_bytes -= oldest.json.len();
        }
    }

    fn push(&mut self, page: Page) {
        self.buffered_bytes += page.json.len();
        while (self.pages.len() >= PAGES_MAX || self.buffered_bytes > BUFFER_BYTES_MAX)
            && let Some(oldest) = self.pages.pop_front()
        {
            self.buffered_bytes -= oldest.json.len();
        }

        self.end_position = page.offsets.end;
        self.pages.push_back(Arc::new(page));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn reader_waits_only_for_pages_that_the_feed_will_deliver() {
        let (feed, receiver) = watch::channel(FeedBuffer::default());
        for offsets in [0..2, 2..4, 4..6] {
            feed.send_modify(|buffer| buffer.push(Page::new(offsets, &["1".repeat(BUFFER_BYTES_MAX / 3)])));
        }
        let mut subscription = FeedSubscription(receiver);
        let mut poll = |position| {
            let found = subscription.wait_for_page_at(position).now_or_never()?;
            Some(found.map(|(page, is_newest)| (page.offsets.end, is_newest)))
        };

        assert_eq!(poll(0), Some(None), "the page was evicted");
        assert_eq!(poll(2), Some(Some((4, false))));
        assert_eq!(poll(3), Some(None), "no page starts there");
        assert_eq!(poll(4), Some(Some((6, true))));
        assert_eq!(poll(6), None);
        drop(feed);
        assert_eq!(poll(6), Some(None));
    }
}
