//! The log at `/v1/log`, and each topic at `/v1/log/TOPIC`, in the subset of the *Durable Streams* protocol that
//! appends and reads JSON. `docs/http.md` describes the requests.
//!
//! A `POST` becomes one batch (`append.rs`), which the brokers deduplicate (`producer.rs`). A `GET` (`read.rs`) reads
//! pages from the brokers until it has caught up (`reader.rs`), and then from a feed that live readers share
//! (`feed.rs`).

mod append;
mod cache_busting_cursor;
mod feed;
mod offset;
mod page;
mod producer;
mod read;
mod reader;
mod record_keys;
mod request_headers;
mod source;
mod sse;

use std::{sync::Arc, time::Duration};

use axum::{extract::Request, http::Method, response::Response};
use percent_encoding::percent_decode_str;
use sequor_client::protocol::{check_topic_name, partition};
use tokio::sync::Semaphore;

use self::{feed::Feeds, producer::RequestOrder, request_headers::RequestHeaders};
use crate::server::{
    anonymous_sessions::SessionPool,
    error_response::HttpError,
    state::{PerUser, User},
    watch_limit::LOG_READS_MAX,
};

/// The URL path prefix of topics.
const TOPICS_PATH: &str = "/v1/log/";
/// The content type of appends and reads.
const JSON: &str = "application/json";
/// The response header with the offset at which a reader continues.
const NEXT_OFFSET: &str = "stream-next-offset";

/// Returns whether a URL path belongs to the log or a topic.
pub(crate) fn is_log_path(path: &str) -> bool {
    path == "/v1/log" || path.starts_with(TOPICS_PATH)
}

/// The state that all requests to the log share.
#[derive(Debug)]
pub(crate) struct LogApi {
    timeline_hash: u64,
    long_poll_timeout: Duration,
    users: PerUser<LogUserState>,
}

impl LogApi {
    pub(crate) fn new(timeline_hash: u64, long_poll_timeout: Duration) -> Self {
        Self { timeline_hash, long_poll_timeout, users: PerUser::default() }
    }

    /// Serves a request whose path satisfies [`is_log_path`].
    pub(crate) async fn handle(&self, user: Arc<User>, request: Request) -> Result<Response, HttpError> {
        let (parts, body) = request.into_parts();
        RequestHeaders(&parts.headers).reject_unsupported(&parts.method)?;
        let topic = parts.uri.path().strip_prefix(TOPICS_PATH).map(parse_topic).transpose()?;
        let topic =
            topic.map(
                |name| if parts.method == Method::POST { partition::stored_name(&name).into() } else { name },
            );
        let context = RequestContext {
            user_state: self.users.get(&user),
            user,
            topic,
            timeline_hash: self.timeline_hash,
        };

        match parts.method {
            Method::POST => append::handle_post(&context, &parts.headers, body).await,
            Method::GET => read::handle_get(context, &parts, self.long_poll_timeout).await,
            Method::HEAD => read::handle_head(&context).await,
            _ => {
                let text = "the log and its topics support only GET, HEAD and POST. The first POST creates a topic, \
                            and `sequor topic` manages topics";
                Err(HttpError::new(405, text).with_header("allow", "GET, HEAD, POST"))
            }
        }
    }
}

fn parse_topic(encoded: &str) -> Result<Arc<str>, HttpError> {
    let topic = percent_decode_str(encoded).decode_utf8();
    let topic = topic.map_err(|_| HttpError::malformed("a topic name must be valid UTF-8"))?;
    check_topic_name(&topic).map_err(|rejection| HttpError::malformed(rejection.to_string()))?;
    Ok(topic.into())
}

/// The sender and the target of one request.
#[derive(Debug)]
struct RequestContext {
    user: Arc<User>,
    user_state: Arc<LogUserState>,
    /// `None` for the whole log.
    topic: Option<Arc<str>>,
    /// A hash of the cluster's timeline.
    timeline_hash: u64,
}

/// The state that the requests of one user share.
#[derive(Debug)]
struct LogUserState {
    anonymous_sessions: SessionPool,
    producer_request_order: RequestOrder,
    feeds: Feeds,
    /// One permit for each page that is being read from the brokers.
    page_read_permits: Semaphore,
}

impl Default for LogUserState {
    fn default() -> Self {
        Self {
            anonymous_sessions: SessionPool::default(),
            producer_request_order: RequestOrder::default(),
            feeds: Feeds::default(),
            page_read_permits: Semaphore::new(LOG_READS_MAX),
        }
    }
}
