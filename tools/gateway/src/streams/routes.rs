//! Requests, as the protocol has them: paths, parameters and headers. What they mean is decided elsewhere.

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

use crate::{streams::{storage::{about::{ExpiryRule, is_json}, chunk::Numbered}, write::{append::Append, writer::Writers}, lifecycle::creation::{Creation, ForkOf}, read::{cursor, news::Next, reading::Page, sse::Reader}, json, name::Name, offset::{Offset, Start}, BODIES_KIB_MAX, BODIES_KIB_OF_NAME, Found, Streams}, server::{answer::Answer, callers::{Caller, Callers}, refusal::Refusal}, log::{self, Keying}};

/// Where streams are.
pub(crate) const STREAMS: &str = "/v1/stream/";
/// Largest body of a request. The official producers join messages up to a MiB. Bytes.
const BODY_BYTES_MAX: usize = 8 << 20;
/// Longest time that a body may take to arrive.
const BODY_TIME: Duration = Duration::from_secs(30);
/// What is read of a body that is too large, so that its sender hears why it is refused. Bytes.
const FORGOTTEN_BYTES_MAX: usize = 64 << 20;
/// Longest wait for room for a body.
const ROOM_TIME: Duration = Duration::from_secs(20);
/// Largest epoch and number of a producer: what JavaScript can count.
const INTEGER_MAX: u64 = (1 << 53) - 1;
/// Longest id of a producer, and longest `Stream-Seq`. Bytes.
const ID_BYTES_MAX: usize = 512;

const CLOSED: &str = "stream-closed";
const EXPIRES_AT: &str = "stream-expires-at";
const NEXT_OFFSET: &str = "stream-next-offset";
const TOKENS: &str = "fencing-token";
const TTL: &str = "stream-ttl";
const UP_TO_DATE: &str = "stream-up-to-date";

/// What the routes need.
#[derive(Clone, Debug)]
pub(crate) struct Gateway {
    pub(crate) callers: Arc<Callers>,
    pub(crate) writers: Writers,
    /// As the sender of the request may use them.
    pub(crate) streams: Streams,
    /// How long a reader waits for the next message before it hears that there is none.
    pub(crate) long_poll: Duration,
    /// Room for bodies. KiB.
    pub(crate) room: Arc<Semaphore>,
    /// Whether it speaks TLS.
    pub(crate) is_secure: bool,
    /// Whether others than this machine may come in.
    pub(crate) serves_others: bool,
}

/// The gateway, as the sender of a request may use it.
impl FromRequestParts<Self> for Gateway {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, gateway: &Self) -> Result<Self, Refusal> {
        match parts.extensions.get::<Caller>() {
            Some(caller) => gateway.of(caller).await,
            None => Ok(gateway.clone()),
        }
    }
}

impl Gateway {
    /// The same gateway, as this caller may use it.
    pub(crate) async fn of(&self, caller: &Caller) -> Result<Self, Refusal> {
        Ok(Self { streams: self.callers.streams(caller).await?, ..self.clone() })
    }

    pub(crate) async fn stream(&self, request: Request) -> Response {
        let name = match Name::of_path(request.uri().path().strip_prefix(STREAMS).unwrap_or_default()) {
            Ok(name) => name,
            Err(refusal) => return refusal.into_response(),
        };
        let headers = request.headers();
        if !matches!(*request.method(), Method::GET | Method::HEAD)
            && (headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH))
        {
            let text = "a write has no conditions here. The second one with the same Stream-Seq gets 409";
            return Refusal::malformed(text).into_response();
        }
        let of_write = |refusal: Refusal| refusal.of_write(&name.to_string());
        let answer = match *request.method() {
            Method::PUT => self.create(&name, request).await.map_err(of_write),
            Method::POST => self.append(&name, request).await.map_err(of_write),
            Method::GET => self.read(&name, request).await,
            Method::HEAD => self.describe(&name).await,
            Method::DELETE => self.delete(&name).await.map_err(of_write),
            _ => Err(Refusal::new(405, "a stream knows GET, HEAD, PUT, POST and DELETE")
                .with("allow", "GET, HEAD, PUT, POST, DELETE")),
        };
        answer.unwrap_or_else(IntoResponse::into_response)
    }

    pub(crate) async fn log(&self, request: Request) -> Response {
        let answer = match *request.method() {
            Method::POST => self.append(&Name::log(), request).await,
            Method::GET => self.read_log(request).await,
            Method::HEAD => self.describe_log().await,
            _ => Err(Refusal::new(405, "the log knows GET, HEAD and POST: it is always there")
                .with("allow", "GET, HEAD, POST")),
        };
        answer.unwrap_or_else(IntoResponse::into_response)
    }

    /// Reads a body. Its room is taken until the request is answered.
    ///
    /// # Errors
    /// 415 if the body is compressed: a repetition would have other bytes, and each reader would have to know it.
    pub(crate) async fn body(
        &self,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<(Bytes, [OwnedSemaphorePermit; 2]), Refusal> {
        let room = self.room(headers).await?;
        let body = whole(body).await?;
        let coding = headers.get(header::CONTENT_ENCODING).map(HeaderValue::as_bytes);
        let Some(coding) = coding.filter(|coding| !coding.eq_ignore_ascii_case(b"identity")) else {
            return Ok((body, room));
        };
        let text = format!(
            "nothing was done: the body is compressed, as its Content-Encoding says ({}). Send it as it is",
            coding.escape_ascii()
        );
        Err(Refusal::new(415, text).with("accept-encoding", "identity"))
    }

    /// Waits for room for a body.
    async fn room(&self, headers: &HeaderMap) -> Result<[OwnedSemaphorePermit; 2], Refusal> {
        let length =
            headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let kib = length.unwrap_or(BODY_BYTES_MAX).min(BODY_BYTES_MAX) / 1024 + 1;
        let kib = u32::try_from(kib).expect("a body is bounded");
        let room = async {
            let own = Arc::clone(&self.streams.shared.room).acquire_many_owned(kib).await?;
            Ok::<_, AcquireError>([own, Arc::clone(&self.room).acquire_many_owned(kib).await?])
        };
        let room = timeout(ROOM_TIME, room).await.ok().and_then(Result::ok);
        room.ok_or_else(|| {
            let (all, of_name) = (BODIES_KIB_MAX >> 10, BODIES_KIB_OF_NAME >> 10);
            Refusal::later(format!(
                "this gateway has too many messages in memory: its limit is {all} MiB, and {of_name} MiB per user. \
                 Send fewer requests at once"
            ))
        })
    }

    async fn create(&self, name: &Name, request: Request) -> Result<Response, Refusal> {
        let (parts, body) = request.into_parts();
        let headers = Headers(&parts.headers);
        let is_closed = headers.says_closed();
        let expiry = headers.expiry()?;
        let fork = headers.fork()?;
        let content_type = headers.text("content-type")?.map(str::to_owned);
        let (body, _room) = self.body(&parts.headers, body).await?;
        // A fork may have the type of its source.
        let is_json = match (&content_type, &fork) {
            (Some(content_type), _) => is_json(content_type),
            (None, Some(fork)) => self.streams.find(&fork.source).await?.about.is_json(),
            (None, None) => false,
        };
        let (data, count) = if body.is_empty() { (body, 0) } else { counted(body, is_json)? };
        let creation = Creation { content_type, expiry, is_closed, fork, data, count };
        let created = self.streams.create(name, &creation).await?;
        let status = if created.is_new { StatusCode::CREATED } else { StatusCode::OK };
        let mut answer = Answer::new(status).with("content-type", &created.about.content_type);
        answer = answer.with(NEXT_OFFSET, created.next).with_if(CLOSED, created.is_closed);
        if created.is_new {
            answer = answer.with("location", origin(&parts.headers, self.is_secure) + parts.uri.path());
        }
        Ok(answer.done(Body::empty()))
    }

    async fn append(&self, name: &Name, request: Request) -> Result<Response, Refusal> {
        let to_log = name.is_log();
        let (parts, body) = request.into_parts();
        let headers = Headers(&parts.headers);
        let closes = headers.says_closed();
        let producer = headers.producer()?;
        let seq = headers.text("stream-seq")?.map(str::to_owned);
        let content_type = headers.text("content-type")?.map(str::to_owned);
        let tokens = headers.tokens()?;
        if !tokens.is_empty() && !to_log {
            return Err(Refusal::malformed("Fencing-Token is for `/v1/log`: nobody would compare it here"));
        }
        let keying = Keying::of(&parts.headers)?;
        if keying.is_some() && !to_log {
            return Err(Refusal::malformed("keys are for `/v1/log`: the messages of a stream have none"));
        }
        let (body, _room) = self.body(&parts.headers, body).await?;
        if body.is_empty() && !closes {
            return Err(Refusal::malformed("there is nothing to append: the body is empty"));
        }
        let digest = xxh3_64(&body) ^ keying.as_ref().map_or(0, Keying::digest);
        let (data, count) = match &content_type {
            _ if body.is_empty() => (body, 0),
            None => return Err(Refusal::malformed("a message needs the Content-Type of its stream")),
            Some(content_type) => counted(body, is_json(content_type))?,
        };
        if count == 0 && !closes {
            return Err(Refusal::malformed("there is nothing to append: the array is empty"));
        }
        let numbered = producer.map(|(producer, epoch, number)| Numbered { producer, epoch, number, digest });
        let has_data = count > 0;
        let keys = keying.map_or(Ok(Vec::new()), |keying| keying.keys(&data))?;
        let append =
            Append { data, count, content_type, seq, numbered, closes, tokens, is_record: to_log, keys };
        let appended = match to_log {
            true => self.streams.append_to_log(&self.writers, append).await?,
            false => self.writers.append(&self.streams, name, append).await?,
        };
        // New data of a producer is 200. All else says by 204 that there is no more to say.
        let is_new = appended.producer.is_some() && !appended.is_repeated && has_data;
        let mut answer = Answer::new(if is_new { StatusCode::OK } else { StatusCode::NO_CONTENT })
            .with(NEXT_OFFSET, appended.next)
            .with_if(CLOSED, appended.is_closed);
        if let Some((epoch, last)) = appended.producer {
            answer = answer.with("producer-epoch", epoch).with("producer-seq", last);
        }
        Ok(answer.done(Body::empty()))
    }

    async fn delete(&self, name: &Name) -> Result<Response, Refusal> {
        self.streams.delete(name).await?;
        Ok(StatusCode::NO_CONTENT.into_response())
    }

    async fn describe(&self, name: &Name) -> Result<Response, Refusal> {
        let found = self.streams.find_living(name).await?;
        let (end, is_closed) = self.streams.end(&found).await?;
        let about = &found.about;
        let mut answer = Answer::new(StatusCode::OK)
            .with("content-type", &about.content_type)
            .with("cache-control", "no-store")
            .with(NEXT_OFFSET, Offset { position: end, line: about.line })
            .with_if(CLOSED, is_closed);
        match about.expiry.as_ref().map(|expiry| &expiry.rule) {
            Some(ExpiryRule::Idle(seconds)) => answer = answer.with(TTL, seconds),
            Some(ExpiryRule::At(moment)) => answer = answer.with(EXPIRES_AT, moment),
            None => {}
        }
        Ok(answer.done(Body::empty()))
    }

    async fn read(&self, name: &Name, request: Request) -> Result<Response, Refusal> {
        let asked = Asked::parse(request.uri().query().unwrap_or_default())?;
        let headers = request.into_parts().0.headers;
        let found = self.streams.find_to_read(name).await?;
        let end = match asked.start {
            Some(Start::Now) => self.streams.end(&found).await?.0,
            _ => 0,
        };
        self.read_from(found, &asked, end, &headers).await
    }

    async fn describe_log(&self) -> Result<Response, Refusal> {
        let (found, end) = self.streams.log().await?;
        let next = Offset { position: end.end.0, line: found.about.line };
        let answer = Answer::new(StatusCode::OK).with("content-type", &found.about.content_type);
        Ok(answer.with("cache-control", "no-store").with(NEXT_OFFSET, next).done(Body::empty()))
    }

    async fn read_log(&self, request: Request) -> Result<Response, Refusal> {
        let asked = Asked::parse(request.uri().query().unwrap_or_default())?;
        let headers = request.into_parts().0.headers;
        let (mut found, end) = self.streams.log().await?;
        if asked.shows_records {
            found.place.id = log::WHOLE;
        }
        self.read_from(found, &asked, end.end.0, &headers).await
    }

    /// Answers a reader of a stream that ends there.
    async fn read_from(
        &self,
        found: Found,
        asked: &Asked,
        end: u64,
        headers: &HeaderMap,
    ) -> Result<Response, Refusal> {
        let position = match asked.start.unwrap_or(Start::Beginning) {
            Start::Beginning => 0,
            Start::Now => end,
            Start::At(offset) => found.about.position(offset)?,
        };
        match asked.live {
            Live::No if asked.start == Some(Start::Now) => {
                let page = self.streams.read(&found, position).await?;
                // What has come in between is for the next request.
                let page = Page { parts: Vec::new(), next: position, is_up_to_date: true, ..page };
                Ok(page_answer(&found, &page)
                    .with("cache-control", "no-store")
                    .done(page.body(found.about.is_json()).into()))
            }
            Live::No => {
                let page = self.streams.read(&found, position).await?;
                let closed = if page.is_closed { ":c" } else { "" };
                // The line names the history: in another one, other messages may be here.
                let next = Offset { position: page.next, line: found.about.line };
                let etag = format!("\"{:016}:{position}:{next}{closed}\"", found.place.id);
                let is_known = headers.get_all(header::IF_NONE_MATCH).iter().any(|tags| {
                    tags.to_str().is_ok_and(|tags| {
                        tags.split(',').any(|tag| tag.trim().trim_start_matches("W/") == etag)
                    })
                });
                if is_known {
                    return Ok(Answer::new(StatusCode::NOT_MODIFIED).with("etag", etag).done(Body::empty()));
                }
                let answer =
                    page_answer(&found, &page).with("etag", etag).with("cache-control", "private, no-cache");
                Ok(answer.done(page.body(found.about.is_json()).into()))
            }
            Live::LongPoll => self.long_poll(&found, position, asked.cursor).await,
            Live::Events => {
                let mut answer = Answer::new(StatusCode::OK)
                    .with("content-type", "text/event-stream")
                    .with("cache-control", "no-cache")
                    // Proxies such as nginx would gather the events.
                    .with("x-accel-buffering", "no");
                if !found.about.is_text() {
                    answer = answer.with("stream-sse-data-encoding", "base64");
                }
                // Who is refused hears of it by the status, and not by a connection that breaks.
                let events =
                    Reader::new(self.streams.clone(), found, position, asked.cursor).events().await?;
                Ok(answer.done(Body::from_stream(futures_util::StreamExt::map(events, |event| {
                    event.map_err(|refusal| std::io::Error::other(format!("{refusal:?}")))
                }))))
            }
        }
    }

    /// Waits for the next messages, if there are none.
    async fn long_poll(
        &self,
        found: &Found,
        mut position: u64,
        cursor: Option<u64>,
    ) -> Result<Response, Refusal> {
        let until = Instant::now() + self.long_poll;
        let tell = |page: &Page| {
            let answer = page_answer(found, page).with("stream-cursor", cursor::after(cursor));
            answer.with("cache-control", "no-store").done(page.body(found.about.is_json()).into())
        };
        loop {
            let page = self.streams.read(found, position).await?;
            if page.next > position {
                return Ok(tell(&page));
            }
            position = page.next;
            let nothing = |is_closed| {
                let answer = Answer::new(StatusCode::NO_CONTENT)
                    .with(NEXT_OFFSET, Offset { position, line: found.about.line })
                    .with(UP_TO_DATE, true)
                    .with("cache-control", "no-store");
                if is_closed {
                    answer.with(CLOSED, true)
                } else {
                    answer.with("stream-cursor", cursor::after(cursor))
                }
                .done(Body::empty())
            };
            if page.is_closed {
                return Ok(nothing(true));
            }
            let mut news = self.streams.follow(found, position, page.revision)?;
            loop {
                let next = news.borrow_and_update().after(position);
                match next {
                    Next::Chunk { fresh, is_last, is_closed } => {
                        let parts = vec![fresh.chunk.between(position, u64::MAX)];
                        let next = fresh.chunk.header.end();
                        return Ok(tell(&Page { parts, next, is_up_to_date: is_last, is_closed, ..page }));
                    }
                    Next::Closed => return Ok(nothing(true)),
                    Next::Read => break,
                    Next::Wait => match timeout_at(until.into(), news.changed()).await {
                        Err(_) => return Ok(nothing(false)),
                        Ok(Ok(())) => {}
                        Ok(Err(_)) => break,
                    },
                }
            }
            if !self.streams.is_there(found).await? {
                return Err(Refusal::no_stream());
            }
        }
    }
}

/// What the headers say of a page.
fn page_answer(found: &Found, page: &Page) -> Answer {
    Answer::new(StatusCode::OK)
        .with("content-type", &found.about.content_type)
        .with(NEXT_OFFSET, Offset { position: page.next, line: found.about.line })
        .with_if(UP_TO_DATE, page.is_up_to_date)
        .with_if(CLOSED, page.is_closed)
}

/// The address of this gateway, as the sender of a request sees it. A proxy may speak TLS for it.
pub(crate) fn origin(headers: &HeaderMap, is_secure: bool) -> String {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let scheme = if is_secure || text("x-forwarded-proto") == Some("https") { "https" } else { "http" };
    format!("{scheme}://{}", text("host").unwrap_or("localhost"))
}

/// Reads a body to its end.
///
/// # Errors
/// 413 if it is too large, 408 if it takes too long.
async fn whole(mut body: Body) -> Result<Bytes, Refusal> {
    let (mut parts, mut bytes) = (Vec::new(), 0);
    let gather = async {
        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| Refusal::malformed(format!("the body has not arrived whole: {error}")))?;
            let Ok(data) = frame.into_data() else { continue };
            bytes += data.len();
            // Most clients send all before they read the answer. Who is cut off hears no reason.
            if bytes <= BODY_BYTES_MAX {
                parts.push(data);
            } else if bytes <= FORGOTTEN_BYTES_MAX {
                parts.clear();
            } else {
                break;
            }
        }
        Ok(())
    };
    let late = |_| {
        let text = format!("the body has not arrived within {} s", BODY_TIME.as_secs());
        Refusal::new(408, text).with("connection", "close")
    };
    timeout(BODY_TIME, gather).await.map_err(late)??;
    if bytes > BODY_BYTES_MAX {
        let text = format!("a request has at most {BODY_BYTES_MAX} bytes: send the messages in several");
        return Err(Refusal::new(413, text));
    }
    Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
}

/// The data of a body, and how many messages or bytes they are.
fn counted(body: Bytes, is_json: bool) -> Result<(Bytes, u64), Refusal> {
    if is_json {
        return json::messages(&body);
    }
    let count = body.len() as u64;
    Ok((body, count))
}

/// How somebody wants to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Live {
    No,
    LongPoll,
    Events,
}

/// The parameters of a read.
#[derive(Clone, Copy, Debug)]
struct Asked {
    start: Option<Start>,
    live: Live,
    cursor: Option<u64>,
    /// Of the log, whole records are wanted, and not their values alone.
    shows_records: bool,
}

impl Asked {
    fn parse(query: &str) -> Result<Self, Refusal> {
        let mut asked = Self { start: None, live: Live::No, cursor: None, shows_records: false };
        for pair in query.split('&') {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let value = value.replace('+', " ");
            let value = percent_decode_str(&value).decode_utf8_lossy();
            match key {
                "offset" if asked.start.is_some() => return Err(Refusal::malformed("there are two offsets")),
                "offset" => asked.start = Some(Start::parse(&value)?),
                "live" => {
                    asked.live = match &*value {
                        "long-poll" => Live::LongPoll,
                        "sse" => Live::Events,
                        _ => return Err(Refusal::malformed("`live` is `long-poll` or `sse`")),
                    }
                }
                "show" if value == "records" => asked.shows_records = true,
                "show" => return Err(Refusal::malformed("`show` is `records`, for the log")),
                "cursor" => asked.cursor = value.parse().ok(),
                _ => {}
            }
        }
        if asked.live != Live::No && asked.start.is_none() {
            return Err(Refusal::malformed(
                "a live reader says where it begins: `offset=-1`, `offset=now` or an offset",
            ));
        }
        Ok(asked)
    }
}

/// The headers of a request.
struct Headers<'a>(&'a HeaderMap);

impl<'a> Headers<'a> {
    fn text(&self, name: &str) -> Result<Option<&'a str>, Refusal> {
        let Some(value) = self.0.get(name) else { return Ok(None) };
        let text =
            value.to_str().map_err(|_| Refusal::malformed(format!("{name} has to be visible ASCII")))?;
        if text.len() > ID_BYTES_MAX {
            return Err(Refusal::malformed(format!("{name} has at most {ID_BYTES_MAX} bytes")));
        }
        Ok(Some(text))
    }

    /// A whole number in its usual form: `7`, and not `+7`, `07` or `7.0`.
    fn number(&self, name: &str, has_zeros: bool) -> Result<Option<u64>, Refusal> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let is_usual = text.bytes().all(|byte| byte.is_ascii_digit())
            && (has_zeros || text == "0" || !text.starts_with('0'));
        let number = u64::from_str(text).ok().filter(|number| is_usual && *number <= INTEGER_MAX);
        let wrong = || Refusal::malformed(format!("{name} is a whole number from 0 to {INTEGER_MAX}"));
        number.ok_or_else(wrong).map(Some)
    }

    /// As `SEQUOR_TOKEN` has them: within several locks, there are several.
    fn tokens(&self) -> Result<Vec<Token>, Refusal> {
        let Some(text) = self.text(TOKENS)? else { return Ok(Vec::new()) };
        let tokens = text.split(',').map(|token| token.trim().parse().map(Token)).collect();
        let tokens: Result<Vec<_>, _> = tokens;
        let tokens = tokens.ok().filter(|tokens| tokens.len() <= TOKENS_MAX);
        tokens.ok_or_else(|| {
            Refusal::malformed(format!(
                "{TOKENS} is a number, or up to {TOKENS_MAX} numbers with commas between them"
            ))
        })
    }

    fn says_closed(&self) -> bool {
        self.0.get(CLOSED).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
    }

    fn producer(&self) -> Result<Option<(String, u64, u64)>, Refusal> {
        let id = self.text("producer-id")?;
        let (epoch, number) = (self.number("producer-epoch", true)?, self.number("producer-seq", true)?);
        match (id, epoch, number) {
            (None, None, None) => Ok(None),
            (Some(""), Some(_), Some(_)) => Err(Refusal::malformed("Producer-Id is empty")),
            (Some(id), Some(epoch), Some(number)) => Ok(Some((id.to_owned(), epoch, number))),
            _ => Err(Refusal::malformed("Producer-Id, Producer-Epoch and Producer-Seq belong together")),
        }
    }

    fn expiry(&self) -> Result<Option<ExpiryRule>, Refusal> {
        match (self.number(TTL, false)?, self.text(EXPIRES_AT)?) {
            (None, None) => Ok(None),
            (Some(seconds), None) => Ok(Some(ExpiryRule::Idle(seconds))),
            (None, Some(moment)) => {
                let moment: Timestamp = moment.parse().map_err(|error| {
                    Refusal::malformed(format!("Stream-Expires-At is no moment: {error}"))
                })?;
                Ok(Some(ExpiryRule::At(moment)))
            }
            (Some(_), Some(_)) => {
                Err(Refusal::malformed("a stream has a Stream-TTL or a Stream-Expires-At, and not both"))
            }
        }
    }

    fn fork(&self) -> Result<Option<ForkOf>, Refusal> {
        let at = self.text("stream-fork-offset")?.map(Offset::parse).transpose()?;
        let beyond = self.number("stream-fork-sub-offset", false)?;
        let Some(source) = self.text("stream-forked-from")? else {
            return match at.is_some() || beyond.is_some() {
                true => Err(Refusal::malformed("a fork needs Stream-Forked-From")),
                false => Ok(None),
            };
        };
        let source = source.strip_prefix(STREAMS).ok_or_else(|| {
            Refusal::malformed(format!(
                "Stream-Forked-From is the path of a stream, and begins with {STREAMS}"
            ))
        })?;
        if beyond.is_some_and(|beyond| beyond > 0) && at.is_none() {
            return Err(Refusal::malformed("Stream-Fork-Sub-Offset needs Stream-Fork-Offset"));
        }
        Ok(Some(ForkOf { source: Name::of_path(source)?, at, beyond: beyond.unwrap_or_default() }))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    /// The clock of this test goes on by itself when everybody waits.
    #[tokio::test(start_paused = true)]
    async fn a_body_that_does_not_arrive_is_not_waited_for() {
        let some = stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"some"))]);
        let endless = Body::from_stream(futures_util::StreamExt::chain(some, stream::pending()));
        assert_eq!(whole(endless).await.unwrap_err().status(), 408);
    }
}
