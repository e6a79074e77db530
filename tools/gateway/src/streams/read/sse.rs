//! Live reads over server-sent events (SSE). Each data event is followed by a control event with the next offset. Both
//! are sent in one write, so a client that loses the connection has both or neither.

use std::{
    sync::PoisonError,
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use serde::Serialize;
use tokio::{sync::watch, time::timeout_at};

use crate::{
    server::error_response::HttpError,
    streams::{
        StreamHandle, StreamStore,
        offset::StreamOffset,
        read::{
            cache_busting_cursor,
            catch_up_read::join_messages,
            fanout_buffer::{BufferedChunk, FeedBuffer, FeedLookup},
        },
    },
};

/// Maximum lifetime of an SSE connection. Clients then reconnect, which lets a proxy or CDN collapse several readers
/// onto one connection.
const LIFETIME: Duration = Duration::from_secs(60);

/// The state of one SSE connection.
#[derive(Debug)]
pub(crate) struct SseReader {
    streams: StreamStore,
    handle: StreamHandle,
    position: u64,
    cursor: Option<u64>,
    updates: Option<watch::Receiver<FeedBuffer>>,
    deadline: Instant,
    /// Whether the client has been notified that it is up to date.
    sent_up_to_date: bool,
    is_finished: bool,
}

/// The content of a control event.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ControlEvent {
    stream_next_offset: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream_cursor: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    up_to_date: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stream_closed: bool,
}

impl SseReader {
    pub(crate) fn new(
        streams: StreamStore,
        handle: StreamHandle,
        position: u64,
        cursor: Option<u64>,
    ) -> Self {
        let deadline = Instant::now() + LIFETIME;
        Self {
            streams,
            handle,
            position,
            cursor,
            updates: None,
            deadline,
            sent_up_to_date: false,
            is_finished: false,
        }
    }

    /// Returns the event stream. It ends when the stream is closed or deleted, or after one minute.
    ///
    /// # Errors
    /// Fails if the first read fails.
    pub(crate) async fn events(
        mut self,
    ) -> Result<impl Stream<Item = Result<Bytes, HttpError>> + Send, HttpError> {
        let first = self.read().await?;
        let others = stream::unfold(self, async |mut reader| {
            let event = reader.next().await.transpose()?;
            // An error closes the connection. The client resumes from the offset in its last control event.
            reader.is_finished |= event.is_err();
            Some((event, reader))
        });
        Ok(stream::once(async { Ok(first) }).chain(others))
    }

    async fn next(&mut self) -> Result<Option<Bytes>, HttpError> {
        while !self.is_finished {
            let Some(updates) = &mut self.updates else { return self.read().await.map(Some) };
            let next = updates.borrow_and_update().lookup(self.position);
            match next {
                FeedLookup::Chunk { buffered: fresh, is_last, is_closed } => {
                    return Ok(Some(self.chunk_event(&fresh, is_last, is_closed)));
                }
                FeedLookup::Closed => {
                    self.is_finished = true;
                    return Ok(Some(self.event(&[], true, true)));
                }
                FeedLookup::Miss => {
                    self.updates = None;
                    // If the stream was deleted, end the response. The client's next request gets the error.
                    self.is_finished =
                        !self.streams.still_exists(&self.handle).await? || Instant::now() >= self.deadline;
                }
                FeedLookup::Wait => {
                    // Wait for the feed's next chunk, or end the response when the connection's lifetime is over.
                    let changed = timeout_at(self.deadline.into(), updates.changed()).await;
                    self.is_finished = !matches!(changed, Ok(Ok(())));
                }
            }
        }
        Ok(None)
    }

    /// Reads the next page from the brokers. Once the reader has caught up, subscribes to live updates.
    async fn read(&mut self) -> Result<Bytes, HttpError> {
        let page = self.streams.read(&self.handle, self.position).await?;
        self.position = page.next_position;
        self.is_finished = page.is_closed;
        if page.is_up_to_date && !page.is_closed {
            self.updates = Some(self.streams.subscribe_feed(&self.handle, self.position, page.revision)?);
        }
        if page.parts.is_empty() && self.sent_up_to_date && !page.is_closed {
            // There is no new data, and the client already knows that it is up to date.
            return Ok(Bytes::new());
        }
        self.sent_up_to_date = page.is_up_to_date;
        Ok(self.event(&page.parts, page.is_up_to_date, page.is_closed))
    }

    /// Returns the event for a newly written chunk. All readers that are caught up share one encoded copy.
    fn chunk_event(&mut self, fresh: &BufferedChunk, is_last: bool, is_closed: bool) -> Bytes {
        let header = &fresh.chunk.header;
        let starts_at_chunk = self.position == header.first;
        let data = fresh.chunk.slice(self.position, u64::MAX);
        self.position = header.end();
        self.is_finished = is_closed;
        if !starts_at_chunk || !is_last {
            return self.event(&[data], is_last, is_closed);
        }
        let id = (cache_busting_cursor::next_cursor(self.cursor), is_closed);
        let mut shared = fresh.event.lock().unwrap_or_else(PoisonError::into_inner);
        match &*shared {
            Some((same, event)) if *same == id => event.clone(),
            _ => {
                let event = self.event_with(&[data], true, is_closed, id.0);
                *shared = Some((id, event.clone()));
                event
            }
        }
    }

    fn event(&self, parts: &[Bytes], up_to_date: bool, is_closed: bool) -> Bytes {
        self.event_with(parts, up_to_date, is_closed, cache_busting_cursor::next_cursor(self.cursor))
    }

    fn event_with(&self, parts: &[Bytes], up_to_date: bool, stream_closed: bool, cursor: u64) -> Bytes {
        let metadata = &self.handle.metadata;
        let mut event = Vec::new();
        if parts.iter().any(|part| !part.is_empty()) {
            let body = join_messages(parts, metadata.is_json());
            event.extend_from_slice(b"event: data\n");
            if metadata.is_text() {
                write_text(&mut event, &body);
            } else {
                event.extend_from_slice(b"data:");
                event.extend_from_slice(BASE64_STANDARD.encode(&body).as_bytes());
                event.push(b'\n');
            }
            event.push(b'\n');
        }
        let control = ControlEvent {
            stream_next_offset: StreamOffset { position: self.position, generation: metadata.line }
                .to_string(),
            stream_cursor: (!stream_closed).then(|| cursor.to_string()),
            up_to_date,
            stream_closed,
        };
        let control = serde_json::to_string(&control).expect("it has string keys");
        event.extend_from_slice(format!("event: control\ndata:{control}\n\n").as_bytes());
        event.into()
    }
}

/// Writes text as the `data:` lines of an event. Splits at LF, CR and CRLF, so that the text cannot terminate the
/// event.
fn write_text(event: &mut Vec<u8>, mut rest: &[u8]) {
    loop {
        let end = rest.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
        let line = &rest[..end.unwrap_or(rest.len())];
        event.extend_from_slice(b"data:");
        if line.starts_with(b" ") {
            // SSE clients strip one leading space.
            event.push(b' ');
        }
        event.extend_from_slice(line);
        event.push(b'\n');
        let Some(end) = end else { return };
        rest = &rest[end..];
        rest = rest.strip_prefix(b"\r\n").unwrap_or(&rest[1..]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_in_text_cannot_terminate_the_event() {
        let mut event = Vec::new();
        write_text(&mut event, b"a\r\nb\r\rc\n d\n");
        assert_eq!(event, b"data:a\ndata:b\ndata:\ndata:c\ndata:  d\ndata:\n");
    }
}
