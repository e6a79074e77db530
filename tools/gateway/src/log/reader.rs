//! The position of one read request. It advances through pages from the brokers, and then from a feed.

use std::{ops::Range, sync::Arc};

use sequor_client::RemovalId;
use tokio::time::{Instant, timeout_at};

use super::{
    RequestContext,
    feed::FeedSubscription,
    offset::{HttpOffset, ReadStartPosition},
    page::{MessageFormat, Page},
    source::{Source, offset_trimmed_error, topic_deleted, topic_not_found},
};
use crate::server::{error_response::HttpError, response_memory::Reservation};

/// Reads consecutive pages of the log or a topic.
#[derive(Debug)]
pub(super) struct Reader {
    context: RequestContext,
    source: Source,
    position: u64,
    last_skipped_removal: RemovalId,
    is_up_to_date: bool,
    feed: Option<FeedSubscription>,
}

impl Reader {
    /// Creates a reader at `start`.
    ///
    /// # Errors
    /// 400 if the offset is beyond the end, 404 if there is no such topic, 410 if the offset no longer exists, and 503
    /// if the cluster does not respond.
    pub(super) async fn open(
        context: RequestContext,
        start: ReadStartPosition,
        format: MessageFormat,
    ) -> Result<Self, HttpError> {
        let Some((source, bounds)) = Source::look_up_with_bounds(&context, format).await? else {
            let topic = context.topic.as_deref();
            let has_existed = matches!(start, ReadStartPosition::At(offset) if offset.position > 0);
            return Err(if has_existed { topic_deleted(topic) } else { topic_not_found(topic) });
        };

        let (position, last_skipped_removal) = match start {
            ReadStartPosition::Beginning => (0, RemovalId::NONE),
            ReadStartPosition::Now => (bounds.end, RemovalId::NONE),
            ReadStartPosition::At(offset) => {
                (validate_read_offset(offset, &source, bounds)?, offset.last_skipped_removal)
            }
        };
        Ok(Self { context, source, position, last_skipped_removal, is_up_to_date: false, feed: None })
    }

    pub(super) fn next_offset(&self) -> HttpOffset {
        HttpOffset {
            last_skipped_removal: self.last_skipped_removal,
            ..self.source.http_offset(self.position)
        }
    }

    /// Returns whether the last page reached the end.
    pub(super) fn is_up_to_date(&self) -> bool {
        self.is_up_to_date
    }

    /// Reads the next page from the brokers, and returns it with the memory for its response. It is empty at the end.
    /// Fails as [`Source::read_page`] does.
    pub(super) async fn read_page(&mut self) -> Result<(Page, Reservation), HttpError> {
        let mut memory = Reservation::new(&self.context.user.response_budget);
        let (page, reaches_end) = loop {
            let mut removal = self.last_skipped_removal;
            let read = self.source.read_page(&self.context, self.position, &mut removal, &mut memory).await?;
            let bytes = read.0.response_bytes;
            if let Some(read) = memory.admit(read, bytes).await {
                self.last_skipped_removal = removal;
                break read;
            }
        };
        if reaches_end {
            // The reader has passed all skipped records, so it can share a feed and its offsets with the others.
            self.last_skipped_removal = RemovalId::NONE;
        }
        self.position = page.offsets.end;
        self.is_up_to_date = reaches_end;
        Ok((page, memory))
    }

    /// Subscribes to the source's feed if the reader has caught up.
    ///
    /// # Errors
    /// 503 if the user has reached the watch limit.
    pub(super) fn subscribe_if_up_to_date(&mut self) -> Result<(), HttpError> {
        if self.is_up_to_date && self.feed.is_none() {
            let RequestContext { user, user_state, .. } = &self.context;
            self.feed = Some(user_state.feeds.subscribe(user, &self.source, self.position)?);
        }
        Ok(())
    }

    /// Waits for the next page with records. Returns `None` at the deadline. Fails if reading or subscribing fails.
    pub(super) async fn wait_for_page(
        &mut self,
        deadline: Instant,
    ) -> Result<Option<(Arc<Page>, Reservation)>, HttpError> {
        let mut memory = Reservation::new(&self.context.user.response_budget);
        loop {
            self.subscribe_if_up_to_date()?;
            if let Some(feed) = &mut self.feed {
                let Ok(buffered) = timeout_at(deadline, feed.wait_for_page_at(self.position)).await else {
                    return Ok(None);
                };
                if let Some((page, is_newest)) = buffered {
                    let bytes = page.response_bytes;
                    let Some(page) = memory.admit(page, bytes).await else { continue };
                    self.position = page.offsets.end;
                    self.is_up_to_date = is_newest;
                    return Ok(Some((page, memory)));
                }
                self.feed = None;
            }

            memory.shrink(0);
            let (page, page_memory) = self.read_page().await?;
            if !page.offsets.is_empty() {
                return Ok(Some((Arc::new(page), page_memory)));
            }
            if Instant::now() >= deadline {
                return Ok(None);
            }
        }
    }
}

/// Returns the position of an offset, if a reader can continue there.
fn validate_read_offset(offset: HttpOffset, source: &Source, bounds: Range<u64>) -> Result<u64, HttpError> {
    let position = offset.position;
    if offset.generation != source.http_offset(position).generation {
        let text = "this offset belongs to another or a deleted topic, or to the cluster before a restore: read from \
                    `offset=-1`";
        // A reader that has read nothing can start in any generation.
        return if position == 0 { Ok(0) } else { Err(HttpError::new(410, text)) };
    }

    if position < bounds.start && offset.last_skipped_removal == RemovalId::NONE {
        return Err(offset_trimmed_error(bounds.start));
    }
    if position > bounds.end {
        return Err(HttpError::malformed("this offset is beyond the end: use a `Stream-Next-Offset`"));
    }
    Ok(position)
}
