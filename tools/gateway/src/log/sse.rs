//! Live reads over server-sent events (SSE). Each data event is followed by a control event with the next offset. Both
//! are sent in one write, so a client that loses the connection has both or neither. The next offset is also the id of
//! both events.

use std::{convert::Infallible, sync::PoisonError, time::Duration};

use axum::{body::Body, http::StatusCode, response::Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::time::Instant;

use super::{cache_busting_cursor::next_cursor, page::Page, reader::Reader};
use crate::server::{error_response::HttpError, response::ResponseBuilder};

/// Maximum lifetime of an SSE connection. Clients then reconnect, which lets a proxy or CDN collapse several readers
/// onto one connection.
const LIFETIME: Duration = Duration::from_secs(60);

/// Responds with the reader's pages as events. A later error ends the response, and the client gets the error's status
/// when it reconnects.
///
/// # Errors
/// Fails if the first read fails, or if the user has reached the watch limit.
pub(super) async fn serve_event_stream(
    mut reader: Reader,
    cursor: Option<u64>,
) -> Result<Response, HttpError> {
    let (page, memory) = reader.read_page().await?;
    reader.subscribe_if_up_to_date()?;
    let first = memory.attach(encode_events(&reader, &page, next_cursor(cursor)));

    let deadline = Instant::now() + LIFETIME;
    let others = stream::unfold(reader, move |mut reader| async move {
        let (page, memory) = reader.wait_for_page(deadline).await.ok()??;
        Some((memory.attach(encode_events_cached(&reader, &page, next_cursor(cursor))), reader))
    });

    Ok(ResponseBuilder::new(StatusCode::OK)
        .with_header("content-type", "text/event-stream")
        .with_header("cache-control", "no-cache")
        // Proxies such as nginx would otherwise buffer the events.
        .with_header("x-accel-buffering", "no")
        .build(Body::from_stream(stream::iter([first]).chain(others).map(Ok::<_, Infallible>))))
}

/// Like [`encode_events`], but the readers that are up to date share one copy.
fn encode_events_cached(reader: &Reader, page: &Page, cursor: u64) -> Bytes {
    if !reader.is_up_to_date() {
        return encode_events(reader, page, cursor);
    }

    let mut cached = page.cached_sse_events.lock().unwrap_or_else(PoisonError::into_inner);
    cached.take_if(|(cached_cursor, _)| *cached_cursor != cursor);
    cached.get_or_insert_with(|| (cursor, encode_events(reader, page, cursor))).1.clone()
}

/// Encodes the data event and the control event for the page that `reader` has just read.
fn encode_events(reader: &Reader, page: &Page, cursor: u64) -> Bytes {
    let offset = reader.next_offset();
    let mut events = Vec::new();
    if !page.offsets.is_empty() {
        events.extend_from_slice(b"event: data\n");
        write_data_lines(&mut events, &page.json);
        events.extend_from_slice(format!("id:{offset}\n\n").as_bytes());
    }

    let up_to_date = if reader.is_up_to_date() { r#","upToDate":true"# } else { "" };
    let control = format!(r#"{{"streamNextOffset":"{offset}","streamCursor":"{cursor}"{up_to_date}}}"#);
    events.extend_from_slice(format!("event: control\ndata:{control}\nid:{offset}\n\n").as_bytes());
    events.into()
}

/// Writes text as the `data:` lines of an event. Splits at LF, CR and CRLF, so that the text cannot terminate the
/// event.
fn write_data_lines(event: &mut Vec<u8>, mut rest: &[u8]) {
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
        write_data_lines(&mut event, b"a\r\nb\r\rc\n d\n");
        assert_eq!(event, b"data:a\ndata:b\ndata:\ndata:c\ndata:  d\ndata:\n");
    }
}
