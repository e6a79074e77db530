//! Live reading by server-sent events. Each data event is followed by a control event that says where to go on, in one
//! piece: whoever loses the connection has both or none.

use std::{
    sync::PoisonError,
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use serde::Serialize;
use tokio::{sync::watch, time::timeout_at};

use crate::{streams::{read::{cursor, news::{Fresh, News, Next}, reading::joined}, offset::Offset, Found, Streams}, server::refusal::Refusal};

/// A connection ends after this time, so that new readers can share one with others on the way. They come back.
const LIFETIME: Duration = Duration::from_secs(60);

/// A reader.
#[derive(Debug)]
pub(crate) struct Reader {
    streams: Streams,
    found: Found,
    position: u64,
    cursor: Option<u64>,
    news: Option<watch::Receiver<News>>,
    until: Instant,
    /// Whether the reader knows that it has all.
    is_told: bool,
    is_over: bool,
}

/// The content of a control event.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Control {
    stream_next_offset: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream_cursor: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    up_to_date: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stream_closed: bool,
}

impl Reader {
    pub(crate) fn new(streams: Streams, found: Found, position: u64, cursor: Option<u64>) -> Self {
        let until = Instant::now() + LIFETIME;
        Self { streams, found, position, cursor, news: None, until, is_told: false, is_over: false }
    }

    /// The events. They end when the stream is closed or deleted, and after a minute.
    ///
    /// # Errors
    /// Why there is not even the first one.
    pub(crate) async fn events(
        mut self,
    ) -> Result<impl Stream<Item = Result<Bytes, Refusal>> + Send, Refusal> {
        let first = self.read().await?;
        let others = stream::unfold(self, async |mut reader| {
            let event = reader.next().await.transpose()?;
            // After an error the connection is cut: the reader comes back to where its last control event was.
            reader.is_over |= event.is_err();
            Some((event, reader))
        });
        Ok(stream::once(async { Ok(first) }).chain(others))
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Refusal> {
        while !self.is_over {
            let Some(news) = &mut self.news else { return self.read().await.map(Some) };
            let next = news.borrow_and_update().after(self.position);
            match next {
                Next::Chunk { fresh, is_last, is_closed } => {
                    return Ok(Some(self.fresh(&fresh, is_last, is_closed)));
                }
                Next::Closed => {
                    self.is_over = true;
                    return Ok(Some(self.event(&[], true, true)));
                }
                Next::Read => {
                    self.news = None;
                    // A stream that was deleted has no more to say. The next request is told so.
                    self.is_over = !self.streams.is_there(&self.found).await? || Instant::now() >= self.until;
                }
                Next::Wait => {
                    // The sender lives as long as its readers.
                    let changed = timeout_at(self.until.into(), news.changed()).await;
                    self.is_over = !matches!(changed, Ok(Ok(())));
                }
            }
        }
        Ok(None)
    }

    /// Reads from the brokers, until the newest message is reached.
    async fn read(&mut self) -> Result<Bytes, Refusal> {
        let page = self.streams.read(&self.found, self.position).await?;
        self.position = page.next;
        self.is_over = page.is_closed;
        if page.is_up_to_date && !page.is_closed {
            self.news = Some(self.streams.follow(&self.found, self.position, page.revision)?);
        }
        if page.parts.is_empty() && self.is_told && !page.is_closed {
            // Nothing is new, and that was said before.
            return Ok(Bytes::new());
        }
        self.is_told = page.is_up_to_date;
        Ok(self.event(&page.parts, page.is_up_to_date, page.is_closed))
    }

    /// The event of a new chunk. All who have read what came before share it.
    fn fresh(&mut self, fresh: &Fresh, is_last: bool, is_closed: bool) -> Bytes {
        let header = &fresh.chunk.header;
        let begins = self.position == header.first;
        let data = fresh.chunk.between(self.position, u64::MAX);
        self.position = header.end();
        self.is_over = is_closed;
        if !begins || !is_last {
            return self.event(&[data], is_last, is_closed);
        }
        let id = (cursor::after(self.cursor), is_closed);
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
        self.event_with(parts, up_to_date, is_closed, cursor::after(self.cursor))
    }

    fn event_with(&self, parts: &[Bytes], up_to_date: bool, stream_closed: bool, cursor: u64) -> Bytes {
        let about = &self.found.about;
        let mut event = Vec::new();
        if parts.iter().any(|part| !part.is_empty()) {
            let body = joined(parts, about.is_json());
            event.extend_from_slice(b"event: data\n");
            if about.is_text() {
                text(&mut event, &body);
            } else {
                event.extend_from_slice(b"data:");
                event.extend_from_slice(BASE64_STANDARD.encode(&body).as_bytes());
                event.push(b'\n');
            }
            event.push(b'\n');
        }
        let control = Control {
            stream_next_offset: Offset { position: self.position, line: about.line }.to_string(),
            stream_cursor: (!stream_closed).then(|| cursor.to_string()),
            up_to_date,
            stream_closed,
        };
        let control = serde_json::to_string(&control).expect("it has string keys");
        event.extend_from_slice(format!("event: control\ndata:{control}\n\n").as_bytes());
        event.into()
    }
}

/// Writes text as lines of an event. Each way to end a line ends one here, or the text could end the event.
fn text(event: &mut Vec<u8>, mut rest: &[u8]) {
    loop {
        let end = rest.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
        let line = &rest[..end.unwrap_or(rest.len())];
        event.extend_from_slice(b"data:");
        if line.starts_with(b" ") {
            // The reader takes one away.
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
    fn text_cannot_end_its_event() {
        let mut event = Vec::new();
        text(&mut event, b"a\r\nb\r\rc\n d\n");
        assert_eq!(event, b"data:a\ndata:b\ndata:\ndata:c\ndata:  d\ndata:\n");
    }
}
