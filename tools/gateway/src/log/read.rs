//! Serves `GET` and `HEAD`: catch-up reads, long polls, and the start of server-sent events.

use std::time::Duration;

use axum::{
    body::Body,
    http::{HeaderMap, StatusCode, header, request::Parts},
    response::Response,
};
use percent_encoding::percent_decode_str;
use tokio::time::Instant;

use super::{
    JSON, NEXT_OFFSET, RequestContext,
    cache_busting_cursor::next_cursor,
    offset::{HttpOffset, ReadStartPosition},
    page::MessageFormat,
    reader::Reader,
    source::{Source, topic_not_found},
    sse,
};
use crate::server::{error_response::HttpError, response::ResponseBuilder};

/// Responds with the end offset.
pub(super) async fn handle_head(context: &RequestContext) -> Result<Response, HttpError> {
    let found = Source::look_up_with_bounds(context, MessageFormat::Value).await?;
    let (source, bounds) = found.ok_or_else(|| topic_not_found(context.topic.as_deref()))?;
    Ok(read_response_builder(StatusCode::OK, source.http_offset(bounds.end), false).build(Body::empty()))
}

/// Responds with the records that the query selects.
pub(super) async fn handle_get(
    context: RequestContext,
    request: &Parts,
    long_poll_timeout: Duration,
) -> Result<Response, HttpError> {
    let params = ReadParams::parse(request.uri.query().unwrap_or_default())?;
    // A browser's `EventSource` reconnects to the same URL, and sends its position in this header.
    let start = match request.headers.get("last-event-id") {
        Some(id) if params.live_mode == Some(LiveMode::Sse) && !id.is_empty() => {
            ReadStartPosition::parse(&String::from_utf8_lossy(id.as_bytes()))?
        }
        _ => params.start.unwrap_or(ReadStartPosition::Beginning),
    };
    let mut reader = Reader::open(context, start, params.format).await?;

    match params.live_mode {
        None if start == ReadStartPosition::Now => {
            let response = read_response_builder(StatusCode::OK, reader.next_offset(), true);
            // The read only checks the permission. Records that it finds are left for the next request.
            reader.read_page().await?;
            Ok(response.build("[]".into()))
        }
        None => serve_catch_up_read(reader, &request.headers).await,
        Some(LiveMode::LongPoll) => {
            serve_long_poll(reader, params.cache_busting_cursor, long_poll_timeout).await
        }
        Some(LiveMode::Sse) => sse::serve_event_stream(reader, params.cache_busting_cursor).await,
    }
}

/// Responds with the next page, or with 304 if the client has cached it.
async fn serve_catch_up_read(mut reader: Reader, headers: &HeaderMap) -> Result<Response, HttpError> {
    let (page, memory) = reader.read_page().await?;
    // The offset includes the generation, because after a restore the same positions may hold other records.
    let etag = format!("\"{}:{}:{}\"", page.offsets.start, reader.next_offset(), reader.is_up_to_date());
    let cached = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|tags| tags.to_str().ok());
    if cached.flat_map(|tags| tags.split(',')).any(|tag| tag.trim().trim_start_matches("W/") == etag) {
        return Ok(ResponseBuilder::new(StatusCode::NOT_MODIFIED)
            .with_header("etag", etag)
            .build(Body::empty()));
    }

    Ok(read_response_builder(StatusCode::OK, reader.next_offset(), reader.is_up_to_date())
        .with_header("etag", etag)
        .with_header("cache-control", "private, no-cache")
        .build(memory.attach(page.json).into()))
}

/// Responds with the next records, or with 204 if none arrive in time.
async fn serve_long_poll(
    mut reader: Reader,
    cursor: Option<u64>,
    timeout: Duration,
) -> Result<Response, HttpError> {
    let page = reader.wait_for_page(Instant::now() + timeout).await?;
    let status = if page.is_some() { StatusCode::OK } else { StatusCode::NO_CONTENT };
    Ok(read_response_builder(status, reader.next_offset(), reader.is_up_to_date())
        .with_header("stream-cursor", next_cursor(cursor))
        .build(page.map_or_else(Body::empty, |(page, memory)| memory.attach(page.json.clone()).into())))
}

fn read_response_builder(status: StatusCode, next: HttpOffset, is_up_to_date: bool) -> ResponseBuilder {
    ResponseBuilder::new(status)
        .with_header("content-type", JSON)
        .with_header("cache-control", "no-store")
        .with_header(NEXT_OFFSET, next)
        .with_flag_header("stream-up-to-date", is_up_to_date)
}

/// How a read waits for new messages: the `live` query parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LiveMode {
    LongPoll,
    Sse,
}

/// The query parameters of a read.
#[derive(Clone, Copy, Debug, Default)]
struct ReadParams {
    start: Option<ReadStartPosition>,
    live_mode: Option<LiveMode>,
    cache_busting_cursor: Option<u64>,
    format: MessageFormat,
}

impl ReadParams {
    fn parse(query: &str) -> Result<Self, HttpError> {
        let mut params = Self::default();
        for pair in query.split('&') {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let value = percent_decode_str(value).decode_utf8_lossy();
            match key {
                "offset" if params.start.is_some() => {
                    return Err(HttpError::malformed("`offset` is given more than once"));
                }
                "offset" => params.start = Some(ReadStartPosition::parse(&value)?),
                "live" => {
                    params.live_mode = match &*value {
                        "long-poll" => Some(LiveMode::LongPoll),
                        "sse" => Some(LiveMode::Sse),
                        _ => return Err(HttpError::malformed("`live` must be `long-poll` or `sse`")),
                    }
                }
                "show" if value == "records" => params.format = MessageFormat::Record,
                "show" => {
                    return Err(HttpError::malformed("`show` must be `records`"));
                }
                "cursor" => params.cache_busting_cursor = value.parse().ok(),
                _ => {}
            }
        }

        if params.live_mode.is_some() && params.start.is_none() {
            return Err(HttpError::malformed(
                "a live read requires a start position: `offset=-1`, `offset=now` or an offset",
            ));
        }
        Ok(params)
    }
}
