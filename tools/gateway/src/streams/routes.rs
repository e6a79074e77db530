//! HTTP handlers for streams and the log. They parse paths, query parameters and headers; other modules implement the
//! semantics.

use std::{
    str::FromStr,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    body::Body,
    extract::{FromRequestParts, Request},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use sequor_client::protocol::{Token, limits::TOKENS_MAX};
use tokio::{
    sync::{AcquireError, OwnedSemaphorePermit, Semaphore},
    time::{timeout, timeout_at},
};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    log::{self, RecordKeySource},
    server::{
        error_response::{HttpError, error_chain},
        per_principal_clients::{AuthenticatedUser, PerPrincipal},
        response::ResponseBuilder,
    },
    streams::{
        BODIES_KIB_MAX, BODIES_KIB_PER_USER, StreamHandle, StreamStore, json,
        lifecycle::creation::{CreateRequest, ForkPoint},
        offset::{ReadStartPosition, StreamOffset},
        read::{cache_busting_cursor, catch_up_read::StreamPage, fanout_buffer::FeedLookup, sse::SseReader},
        storage::{
            message_chunk::ProducerSeq,
            metadata::{ExpiryRule, is_json},
        },
        stream_name::StreamName,
        write::{append::AppendRequest, writer::StreamWriters},
    },
};

/// URL path prefix of streams.
pub(crate) const STREAMS: &str = "/v1/stream/";
/// URL path prefix of topics.
pub(crate) const TOPICS: &str = "/v1/log/";
/// Maximum size of a request body in bytes. The official producers batch messages up to 1 MiB.
const BODY_BYTES_MAX: usize = 8 << 20;
/// Timeout for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes that are read and discarded from an oversized body, so that the client can receive the 413
/// response.
const DISCARD_BYTES_MAX: usize = 64 << 20;
/// Timeout for acquiring memory for a request body.
const BODY_MEMORY_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum producer epoch and sequence number: JavaScript's `Number.MAX_SAFE_INTEGER`.
const INTEGER_MAX: u64 = (1 << 53) - 1;
/// Maximum length in bytes of a producer ID and of `Stream-Seq`.
const ID_BYTES_MAX: usize = 512;

const CLOSED: &str = "stream-closed";
const EXPIRES_AT: &str = "stream-expires-at";
const NEXT_OFFSET: &str = "stream-next-offset";
const TOKENS: &str = "fencing-token";
const TTL: &str = "stream-ttl";
const UP_TO_DATE: &str = "stream-up-to-date";

/// State shared by the HTTP handlers.
#[derive(Clone, Debug)]
pub(crate) struct GatewayState {
    pub(crate) streams_by_principal: Arc<PerPrincipal<StreamStore>>,
    pub(crate) writers: StreamWriters,
    /// The streams, accessed with the caller's permissions.
    pub(crate) streams: StreamStore,
    /// How long a long poll waits for the next message before it returns an empty response.
    pub(crate) long_poll_timeout: Duration,
    /// Memory budget for the request bodies of all users. One permit is 1 KiB.
    pub(crate) body_memory: Arc<Semaphore>,
    /// Whether the gateway serves TLS.
    pub(crate) is_secure: bool,
    /// Whether the gateway accepts clients from other hosts.
    pub(crate) allows_remote: bool,
}

/// Extracts the gateway state, scoped to the caller's permissions.
impl FromRequestParts<Self> for GatewayState {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Self) -> Result<Self, HttpError> {
        match parts.extensions.get::<AuthenticatedUser>() {
            Some(caller) => gateway.for_caller(caller).await,
            None => Ok(gateway.clone()),
        }
    }
}

impl GatewayState {
    /// Returns a copy of the gateway state that uses the caller's permissions.
    pub(crate) async fn for_caller(
        &self,
        AuthenticatedUser(name): &AuthenticatedUser,
    ) -> Result<Self, HttpError> {
        let own = &self.streams.shared;
        let build = |client| {
            StreamStore::new(
                client,
                own.timeline,
                own.watches.max,
                Some((Arc::clone(name), self.streams.clone())),
            )
        };
        let streams = self.streams_by_principal.get(name, build).await.map_err(|error| {
            let error = error_chain(&error);
            HttpError::unavailable(format!("nothing was done: the cluster cannot be reached: {error}"))
        })?;
        Ok(Self { streams, ..self.clone() })
    }

    pub(crate) async fn stream(&self, request: Request) -> Response {
        let name = match StreamName::from_path(request.uri().path().strip_prefix(STREAMS).unwrap_or_default())
        {
            Ok(name) => name,
            Err(rejection) => return rejection.into_response(),
        };
        let headers = request.headers();
        if !matches!(*request.method(), Method::GET | Method::HEAD)
            && (headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH))
        {
            let text = "If-Match and If-None-Match are not supported on writes. Use Stream-Seq: a second write with \
                 the same value gets 409";
            return HttpError::malformed(text).into_response();
        }
        let of_write = |rejection: HttpError| rejection.for_write(&name.to_string());
        let response = match *request.method() {
            Method::PUT => self.create(&name, request).await.map_err(of_write),
            Method::POST => self.append(&name, request).await.map_err(of_write),
            Method::GET => self.read(&name, request).await,
            Method::HEAD => self.describe(&name).await,
            Method::DELETE => self.delete(&name).await.map_err(of_write),
            _ => Err(HttpError::new(405, "a stream supports only GET, HEAD, PUT, POST and DELETE")
                .with_header("allow", "GET, HEAD, PUT, POST, DELETE")),
        };
        response.unwrap_or_else(IntoResponse::into_response)
    }

    pub(crate) async fn log(&self, request: Request) -> Response {
        let name = match log::parse_name(request.uri().path().strip_prefix(TOPICS)) {
            Ok(name) => name,
            Err(rejection) => return rejection.into_response(),
        };
        let response = match *request.method() {
            Method::POST => self.append(&name, request).await,
            Method::GET => self.read_log(&name, request).await,
            Method::HEAD => self.describe_log(&name).await,
            _ => Err(HttpError::new(
                405,
                "the log and its topics support only GET, HEAD and POST: `sequor topic` manages topics",
            )
            .with_header("allow", "GET, HEAD, POST")),
        };
        response.unwrap_or_else(IntoResponse::into_response)
    }

    /// Reads a request body. The caller holds the returned memory permits until it has responded.
    ///
    /// # Errors
    /// Returns 415 if the body is compressed: a retry could have different bytes, and every reader would need to know
    /// the encoding.
    pub(crate) async fn read_body(
        &self,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<(Bytes, [OwnedSemaphorePermit; 2]), HttpError> {
        let permits = self.acquire_body_memory(headers).await?;
        let body = read_to_end(body).await?;
        let coding = headers.get(header::CONTENT_ENCODING).map(HeaderValue::as_bytes);
        let Some(coding) = coding.filter(|coding| !coding.eq_ignore_ascii_case(b"identity")) else {
            return Ok((body, permits));
        };
        let text = format!(
            "request rejected: compressed bodies are not supported (Content-Encoding: {}). Send the body uncompressed",
            coding.escape_ascii()
        );
        Err(HttpError::new(415, text).with_header("accept-encoding", "identity"))
    }

    /// Acquires memory for a request body, from the user's budget and from the global one.
    async fn acquire_body_memory(&self, headers: &HeaderMap) -> Result<[OwnedSemaphorePermit; 2], HttpError> {
        let length =
            headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let kib = length.unwrap_or(BODY_BYTES_MAX).min(BODY_BYTES_MAX) / 1024 + 1;
        let kib = u32::try_from(kib).expect("a body is bounded");
        let acquire = async {
            let own = Arc::clone(&self.streams.shared.body_memory).acquire_many_owned(kib).await?;
            Ok::<_, AcquireError>([own, Arc::clone(&self.body_memory).acquire_many_owned(kib).await?])
        };
        let permits = timeout(BODY_MEMORY_TIMEOUT, acquire).await.ok().and_then(Result::ok);
        permits.ok_or_else(|| {
            let (all, per_user) = (BODIES_KIB_MAX >> 10, BODIES_KIB_PER_USER >> 10);
            HttpError::unavailable(format!(
                "this gateway has too many messages in memory: its limit is {all} MiB, and {per_user} MiB per user. \
                 Send fewer requests at once"
            ))
        })
    }

    async fn create(&self, name: &StreamName, request: Request) -> Result<Response, HttpError> {
        let (parts, body) = request.into_parts();
        let headers = RequestHeaders(&parts.headers);
        let is_closed = headers.has_closed_flag();
        let expiry = headers.expiry()?;
        let fork = headers.fork()?;
        let content_type = headers.text("content-type")?.map(str::to_owned);
        let (body, _permits) = self.read_body(&parts.headers, body).await?;
        // A fork without a content type inherits the content type of its source stream.
        let is_json = match (&content_type, &fork) {
            (Some(content_type), _) => is_json(content_type),
            (None, Some(fork)) => self.streams.find(&fork.source).await?.metadata.is_json(),
            (None, None) => false,
        };
        let (data, count) = if body.is_empty() { (body, 0) } else { data_and_count(body, is_json)? };
        let creation = CreateRequest { content_type, expiry, is_closed, fork, data, count };
        let created = self.streams.create(name, &creation).await?;
        let status = if created.is_new { StatusCode::CREATED } else { StatusCode::OK };
        let mut response =
            ResponseBuilder::new(status).with_header("content-type", &created.metadata.content_type);
        response = response
            .with_header(NEXT_OFFSET, created.next_offset)
            .with_flag_header(CLOSED, created.is_closed);
        if created.is_new {
            response =
                response.with_header("location", origin(&parts.headers, self.is_secure) + parts.uri.path());
        }
        Ok(response.build(Body::empty()))
    }

    async fn append(&self, name: &StreamName, request: Request) -> Result<Response, HttpError> {
        let to_log = name.is_log();
        let (parts, body) = request.into_parts();
        let headers = RequestHeaders(&parts.headers);
        let closes = headers.has_closed_flag();
        let producer = headers.producer()?;
        let seq = headers.text("stream-seq")?.map(str::to_owned);
        let content_type = headers.text("content-type")?.map(str::to_owned);
        let tokens = headers.tokens()?;
        if !tokens.is_empty() && !to_log {
            return Err(HttpError::malformed(
                "Fencing-Token is supported only on `/v1/log`: streams do not check it",
            ));
        }
        let key_source = RecordKeySource::from_headers(&parts.headers)?;
        if key_source.is_some() && !to_log {
            return Err(HttpError::malformed(
                "keys are supported only on `/v1/log`: stream messages have no keys",
            ));
        }
        let (body, _permits) = self.read_body(&parts.headers, body).await?;
        if body.is_empty() && !closes {
            return Err(HttpError::malformed("there is nothing to append: the body is empty"));
        }
        let digest = xxh3_64(&body);
        let (data, count) = match &content_type {
            _ if body.is_empty() => (body, 0),
            None => {
                return Err(HttpError::malformed(
                    "Content-Type is required and must match the stream's content type",
                ));
            }
            Some(content_type) => data_and_count(body, is_json(content_type))?,
        };
        if count == 0 && !closes {
            return Err(HttpError::malformed("there is nothing to append: the array is empty"));
        }
        let producer_seq = producer.map(|(producer, epoch, number)| ProducerSeq {
            producer,
            epoch,
            sequence: number,
            digest,
        });
        let has_data = count > 0;
        let keys = key_source.map_or(Ok(Vec::new()), |key_source| key_source.keys(&data))?;
        let append = AppendRequest { data, count, content_type, seq, producer_seq, closes };
        let appended = match to_log {
            true => self.streams.append_to_log(name, &append, &keys, &tokens).await?,
            false => self.writers.append(&self.streams, name, append).await?,
        };
        // The status is 200 for new data from a producer, and 204 otherwise.
        let is_new = appended.producer.is_some() && !appended.is_duplicate && has_data;
        let mut response = ResponseBuilder::new(if is_new { StatusCode::OK } else { StatusCode::NO_CONTENT })
            .with_header(NEXT_OFFSET, appended.next_offset)
            .with_flag_header(CLOSED, appended.is_closed);
        if let Some((epoch, last)) = appended.producer {
            response = response.with_header("producer-epoch", epoch).with_header("producer-seq", last);
        }
        Ok(response.build(Body::empty()))
    }

    async fn delete(&self, name: &StreamName) -> Result<Response, HttpError> {
        self.streams.delete(name).await?;
        Ok(StatusCode::NO_CONTENT.into_response())
    }

    async fn describe(&self, name: &StreamName) -> Result<Response, HttpError> {
        let handle = self.streams.find_unexpired(name).await?;
        let (end, is_closed) = self.streams.end_position(&handle).await?;
        let metadata = &handle.metadata;
        let mut response = ResponseBuilder::new(StatusCode::OK)
            .with_header("content-type", &metadata.content_type)
            .with_header("cache-control", "no-store")
            .with_header(NEXT_OFFSET, StreamOffset { position: end, generation: metadata.line })
            .with_flag_header(CLOSED, is_closed);
        match metadata.expiry.as_ref().map(|expiry| &expiry.rule) {
            Some(ExpiryRule::Idle(seconds)) => response = response.with_header(TTL, seconds),
            Some(ExpiryRule::At(timestamp)) => response = response.with_header(EXPIRES_AT, timestamp),
            None => {}
        }
        Ok(response.build(Body::empty()))
    }

    async fn read(&self, name: &StreamName, request: Request) -> Result<Response, HttpError> {
        let params = ReadParams::parse(request.uri().query().unwrap_or_default())?;
        let headers = request.into_parts().0.headers;
        let handle = self.streams.find_and_renew(name).await?;
        let end = match params.start {
            Some(ReadStartPosition::Now) => self.streams.end_position(&handle).await?.0,
            _ => 0,
        };
        self.read_from(handle, &params, end, &headers).await
    }

    async fn describe_log(&self, name: &StreamName) -> Result<Response, HttpError> {
        let (handle, bounds) = self.streams.log(name).await?.ok_or_else(|| log::not_found(name))?;
        let next = StreamOffset { position: bounds.end, generation: handle.metadata.line };
        let response =
            ResponseBuilder::new(StatusCode::OK).with_header("content-type", &handle.metadata.content_type);
        Ok(response
            .with_header("cache-control", "no-store")
            .with_header(NEXT_OFFSET, next)
            .build(Body::empty()))
    }

    async fn read_log(&self, name: &StreamName, request: Request) -> Result<Response, HttpError> {
        let params = ReadParams::parse(request.uri().query().unwrap_or_default())?;
        let headers = request.into_parts().0.headers;
        let (handle, end) = self.streams.open_log(name, params.start, params.shows_records).await?;
        self.read_from(handle, &params, end, &headers).await
    }

    /// Serves a read request. `end` is the position that `offset=now` resolves to.
    async fn read_from(
        &self,
        handle: StreamHandle,
        params: &ReadParams,
        end: u64,
        headers: &HeaderMap,
    ) -> Result<Response, HttpError> {
        let position = match params.start.unwrap_or(ReadStartPosition::Beginning) {
            ReadStartPosition::Beginning => 0,
            ReadStartPosition::Now => end,
            ReadStartPosition::At(offset) => handle.metadata.position(offset)?,
        };
        match params.live {
            LiveMode::CatchUp if params.start == Some(ReadStartPosition::Now) => {
                let page = self.streams.read(&handle, position).await?;
                // Messages appended in the meantime are left for the next request.
                let page =
                    StreamPage { parts: Vec::new(), next_position: position, is_up_to_date: true, ..page };
                Ok(page_response(&handle, &page)
                    .with_header("cache-control", "no-store")
                    .build(page.body(handle.metadata.is_json()).into()))
            }
            LiveMode::CatchUp => {
                let page = self.streams.read(&handle, position).await?;
                let closed = if page.is_closed { ":c" } else { "" };
                // The ETag includes the offset's generation, because after a restore the same positions may hold
                // different messages.
                let next = StreamOffset { position: page.next_position, generation: handle.metadata.line };
                let etag = format!("\"{:016}:{position}:{next}{closed}\"", handle.keys.id);
                let etag_matches = headers.get_all(header::IF_NONE_MATCH).iter().any(|tags| {
                    tags.to_str().is_ok_and(|tags| {
                        tags.split(',').any(|tag| tag.trim().trim_start_matches("W/") == etag)
                    })
                });
                if etag_matches {
                    return Ok(ResponseBuilder::new(StatusCode::NOT_MODIFIED)
                        .with_header("etag", etag)
                        .build(Body::empty()));
                }
                let response = page_response(&handle, &page)
                    .with_header("etag", etag)
                    .with_header("cache-control", "private, no-cache");
                Ok(response.build(page.body(handle.metadata.is_json()).into()))
            }
            LiveMode::LongPoll => self.long_poll(&handle, position, params.cursor).await,
            LiveMode::Sse => {
                let mut response = ResponseBuilder::new(StatusCode::OK)
                    .with_header("content-type", "text/event-stream")
                    .with_header("cache-control", "no-cache")
                    // Proxies such as nginx would otherwise buffer the events.
                    .with_header("x-accel-buffering", "no");
                if !handle.metadata.is_text() {
                    response = response.with_header("stream-sse-data-encoding", "base64");
                }
                // Read the first event before responding, so that a rejection arrives as an HTTP status and not as a
                // broken connection.
                let events =
                    SseReader::new(self.streams.clone(), handle, position, params.cursor).events().await?;
                Ok(response.build(Body::from_stream(futures_util::StreamExt::map(events, |event| {
                    event.map_err(|rejection| std::io::Error::other(format!("{rejection:?}")))
                }))))
            }
        }
    }

    /// Returns the next messages, waiting up to the long-poll timeout if there are none yet.
    async fn long_poll(
        &self,
        handle: &StreamHandle,
        mut position: u64,
        cursor: Option<u64>,
    ) -> Result<Response, HttpError> {
        let deadline = Instant::now() + self.long_poll_timeout;
        let respond = |page: &StreamPage| {
            let response = page_response(handle, page)
                .with_header("stream-cursor", cache_busting_cursor::next_cursor(cursor));
            response
                .with_header("cache-control", "no-store")
                .build(page.body(handle.metadata.is_json()).into())
        };
        loop {
            let page = self.streams.read(handle, position).await?;
            if page.next_position > position {
                return Ok(respond(&page));
            }
            position = page.next_position;
            let empty_response = |is_closed| {
                let response = ResponseBuilder::new(StatusCode::NO_CONTENT)
                    .with_header(NEXT_OFFSET, StreamOffset { position, generation: handle.metadata.line })
                    .with_header(UP_TO_DATE, true)
                    .with_header("cache-control", "no-store");
                if is_closed {
                    response.with_header(CLOSED, true)
                } else {
                    response.with_header("stream-cursor", cache_busting_cursor::next_cursor(cursor))
                }
                .build(Body::empty())
            };
            if page.is_closed {
                return Ok(empty_response(true));
            }
            let mut updates = self.streams.subscribe_feed(handle, position, page.revision)?;
            loop {
                let next = updates.borrow_and_update().lookup(position);
                match next {
                    FeedLookup::Chunk { buffered: fresh, is_last, is_closed } => {
                        let parts = vec![fresh.chunk.slice(position, u64::MAX)];
                        let next = fresh.chunk.header.end();
                        return Ok(respond(&StreamPage {
                            parts,
                            next_position: next,
                            is_up_to_date: is_last,
                            is_closed,
                            ..page
                        }));
                    }
                    FeedLookup::Closed => return Ok(empty_response(true)),
                    FeedLookup::Miss => break,
                    FeedLookup::Wait => match timeout_at(deadline.into(), updates.changed()).await {
                        Err(_) => return Ok(empty_response(false)),
                        Ok(Ok(())) => {}
                        Ok(Err(_)) => break,
                    },
                }
            }
            if !self.streams.still_exists(handle).await? {
                return Err(HttpError::stream_not_found());
            }
        }
    }
}

/// Returns the status and headers of the response that carries a page of messages.
fn page_response(handle: &StreamHandle, page: &StreamPage) -> ResponseBuilder {
    ResponseBuilder::new(StatusCode::OK)
        .with_header("content-type", &handle.metadata.content_type)
        .with_header(
            NEXT_OFFSET,
            StreamOffset { position: page.next_position, generation: handle.metadata.line },
        )
        .with_flag_header(UP_TO_DATE, page.is_up_to_date)
        .with_flag_header(CLOSED, page.is_closed)
}

/// Returns the gateway's origin as the client sees it. A reverse proxy may terminate TLS.
pub(crate) fn origin(headers: &HeaderMap, is_secure: bool) -> String {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let scheme = if is_secure || text("x-forwarded-proto") == Some("https") { "https" } else { "http" };
    format!("{scheme}://{}", text("host").unwrap_or("localhost"))
}

/// Reads a body to its end.
///
/// # Errors
/// Returns 413 if the body is too large, and 408 if it does not arrive in time.
async fn read_to_end(mut body: Body) -> Result<Bytes, HttpError> {
    let (mut parts, mut bytes) = (Vec::new(), 0);
    let collect = async {
        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| HttpError::malformed(format!("the request body is incomplete: {error}")))?;
            let Ok(data) = frame.into_data() else { continue };
            bytes += data.len();
            // Drain an oversized body. Most clients send the whole request before they read the response, and would
            // otherwise see a connection error instead of the 413.
            if bytes <= BODY_BYTES_MAX {
                parts.push(data);
            } else if bytes <= DISCARD_BYTES_MAX {
                parts.clear();
            } else {
                break;
            }
        }
        Ok(())
    };
    let timed_out = |_| {
        let text = format!("the request body was not received within {} s", BODY_TIMEOUT.as_secs());
        HttpError::new(408, text).with_header("connection", "close")
    };
    timeout(BODY_TIMEOUT, collect).await.map_err(timed_out)??;
    if bytes > BODY_BYTES_MAX {
        let text = format!(
            "the request body exceeds the limit of {BODY_BYTES_MAX} bytes: split the messages across several requests"
        );
        return Err(HttpError::new(413, text));
    }
    Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
}

/// Returns the data of a body with its length: the number of messages for JSON, otherwise the number of bytes.
fn data_and_count(body: Bytes, is_json: bool) -> Result<(Bytes, u64), HttpError> {
    if is_json {
        return json::messages(&body);
    }
    let count = body.len() as u64;
    Ok((body, count))
}

/// How a read waits for new messages: the `live` query parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LiveMode {
    CatchUp,
    LongPoll,
    Sse,
}

/// The query parameters of a read.
#[derive(Clone, Copy, Debug)]
struct ReadParams {
    start: Option<ReadStartPosition>,
    live: LiveMode,
    cursor: Option<u64>,
    /// Whether a read of the log returns whole records instead of only their values.
    shows_records: bool,
}

impl ReadParams {
    fn parse(query: &str) -> Result<Self, HttpError> {
        let mut params = Self { start: None, live: LiveMode::CatchUp, cursor: None, shows_records: false };
        for pair in query.split('&') {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let value = value.replace('+', " ");
            let value = percent_decode_str(&value).decode_utf8_lossy();
            match key {
                "offset" if params.start.is_some() => {
                    return Err(HttpError::malformed("`offset` is given more than once"));
                }
                "offset" => params.start = Some(ReadStartPosition::parse(&value)?),
                "live" => {
                    params.live = match &*value {
                        "long-poll" => LiveMode::LongPoll,
                        "sse" => LiveMode::Sse,
                        _ => return Err(HttpError::malformed("`live` must be `long-poll` or `sse`")),
                    }
                }
                "show" if value == "records" => params.shows_records = true,
                "show" => {
                    return Err(HttpError::malformed(
                        "`show` must be `records`, and applies only to the log",
                    ));
                }
                "cursor" => params.cursor = value.parse().ok(),
                _ => {}
            }
        }
        if params.live != LiveMode::CatchUp && params.start.is_none() {
            return Err(HttpError::malformed(
                "a live read requires a start position: `offset=-1`, `offset=now` or an offset",
            ));
        }
        Ok(params)
    }
}

/// The headers of a request.
struct RequestHeaders<'a>(&'a HeaderMap);

impl<'a> RequestHeaders<'a> {
    fn text(&self, name: &str) -> Result<Option<&'a str>, HttpError> {
        let Some(value) = self.0.get(name) else { return Ok(None) };
        let text =
            value.to_str().map_err(|_| HttpError::malformed(format!("{name} must be visible ASCII")))?;
        if text.len() > ID_BYTES_MAX {
            return Err(HttpError::malformed(format!("{name} must be at most {ID_BYTES_MAX} bytes long")));
        }
        Ok(Some(text))
    }

    /// Parses a header as a canonical integer: `7`, but not `+7` or `7.0`. `07` is accepted only with
    /// `allow_leading_zeros`.
    fn number(&self, name: &str, allow_leading_zeros: bool) -> Result<Option<u64>, HttpError> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let is_canonical = text.bytes().all(|byte| byte.is_ascii_digit())
            && (allow_leading_zeros || text == "0" || !text.starts_with('0'));
        let number = u64::from_str(text).ok().filter(|number| is_canonical && *number <= INTEGER_MAX);
        let invalid = || HttpError::malformed(format!("{name} must be an integer from 0 to {INTEGER_MAX}"));
        number.ok_or_else(invalid).map(Some)
    }

    /// Parses the fencing tokens. As in `SEQUOR_FENCING_TOKEN`, nested locks give a comma-separated list.
    fn tokens(&self) -> Result<Vec<Token>, HttpError> {
        let Some(text) = self.text(TOKENS)? else { return Ok(Vec::new()) };
        let tokens = text.split(',').map(|token| token.trim().parse().map(Token)).collect();
        let tokens: Result<Vec<_>, _> = tokens;
        let tokens = tokens.ok().filter(|tokens| tokens.len() <= TOKENS_MAX);
        tokens.ok_or_else(|| {
            HttpError::malformed(format!(
                "{TOKENS} must be a number, or a comma-separated list of up to {TOKENS_MAX} numbers"
            ))
        })
    }

    fn has_closed_flag(&self) -> bool {
        self.0.get(CLOSED).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
    }

    fn producer(&self) -> Result<Option<(String, u64, u64)>, HttpError> {
        let id = self.text("producer-id")?;
        let (epoch, number) = (self.number("producer-epoch", true)?, self.number("producer-seq", true)?);
        match (id, epoch, number) {
            (None, None, None) => Ok(None),
            (Some(""), Some(_), Some(_)) => Err(HttpError::malformed("Producer-Id is empty")),
            (Some(id), Some(epoch), Some(number)) => Ok(Some((id.to_owned(), epoch, number))),
            _ => Err(HttpError::malformed(
                "Producer-Id, Producer-Epoch and Producer-Seq must be sent together",
            )),
        }
    }

    fn expiry(&self) -> Result<Option<ExpiryRule>, HttpError> {
        match (self.number(TTL, false)?, self.text(EXPIRES_AT)?) {
            (None, None) => Ok(None),
            (Some(seconds), None) => Ok(Some(ExpiryRule::Idle(seconds))),
            (None, Some(timestamp)) => {
                let timestamp: Timestamp = timestamp.parse().map_err(|error| {
                    HttpError::malformed(format!("Stream-Expires-At is not a valid timestamp: {error}"))
                })?;
                Ok(Some(ExpiryRule::At(timestamp)))
            }
            (Some(_), Some(_)) => {
                Err(HttpError::malformed("Stream-TTL and Stream-Expires-At are mutually exclusive"))
            }
        }
    }

    fn fork(&self) -> Result<Option<ForkPoint>, HttpError> {
        let at = self.text("stream-fork-offset")?.map(StreamOffset::parse).transpose()?;
        let sub_offset = self.number("stream-fork-sub-offset", false)?;
        let Some(source) = self.text("stream-forked-from")? else {
            return match at.is_some() || sub_offset.is_some() {
                true => Err(HttpError::malformed("a fork needs Stream-Forked-From")),
                false => Ok(None),
            };
        };
        let source = source.strip_prefix(STREAMS).ok_or_else(|| {
            HttpError::malformed(format!(
                "Stream-Forked-From must be the path of a stream, starting with {STREAMS}"
            ))
        })?;
        if sub_offset.is_some_and(|sub_offset| sub_offset > 0) && at.is_none() {
            return Err(HttpError::malformed("Stream-Fork-Sub-Offset needs Stream-Fork-Offset"));
        }
        Ok(Some(ForkPoint {
            source: StreamName::from_path(source)?,
            offset: at,
            sub_offset: sub_offset.unwrap_or_default(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    /// Uses tokio's paused clock, which advances automatically when all tasks are idle, so the test does not really
    /// wait.
    #[tokio::test(start_paused = true)]
    async fn stalled_body_times_out_with_408() {
        let some = stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"some"))]);
        let endless = Body::from_stream(futures_util::StreamExt::chain(some, stream::pending()));
        assert_eq!(read_to_end(endless).await.unwrap_err().status(), 408);
    }
}
