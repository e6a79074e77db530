//! The web UI: a live view of the cluster, served at the gateway's address. `docs/web-ui.md` describes what it
//! shows.
//!
//! | path | response | file |
//! |---|---|---|
//! | `/`, `/page/…` | the static files in `web/`. They hold no cluster data and need no token | `static_files.rs` |
//! | `GET /page/live` | an endless NDJSON stream: an overview every second, | `cluster_status_feed.rs` |
//! | | and the selected records and keys whenever they change | `live_view.rs`, `latest_records.rs`, `key_browser.rs` |
//! | `GET /page/value` | the whole value of one key | `full_value.rs` |
//! | `GET /page/console` | one page of a list, or one object, such as a topic or a record | `console/` |
//! | `POST /page/press` | under `sequor dev` only: forwards a button press to it | `demo_actions.rs` |
//!
//! Each line is a full snapshot, so a slow browser simply skips some. All browser tabs of one user share the same reads
//! (`shared_feeds.rs`), which use that user's permissions. Nothing is read while no tab is open.

mod cluster_status_feed;
mod console;
mod demo_actions;
mod full_value;
mod key_browser;
mod latest_records;
mod live_view;
mod shared_feeds;
mod static_files;

use std::{convert::Infallible, path::PathBuf, sync::Arc};

use axum::{
    body::{Body, to_bytes},
    extract::Request,
    http::{Method, StatusCode},
    response::Response,
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use percent_encoding::percent_decode_str;
use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_client::{
    Client,
    protocol::limits::{KV_KEY_BYTES_MAX, NAME_BYTES_MAX},
};
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

pub(crate) use self::{
    console::serve_console,
    full_value::serve_full_value,
    static_files::{is_static_file, serve_static_file},
};
use self::{
    key_browser::KeysView,
    latest_records::RecordsView,
    live_view::{READ_TIMEOUT, publish_view},
    shared_feeds::SharedFeeds,
};
use crate::server::{
    error_response::HttpError, request_body::BodyMemory, response::ResponseBuilder,
    response_memory::Reservation, state::User,
};

/// URL path of the web UI's live update stream.
pub(crate) const LIVE_PATH: &str = "/page/live";
/// URL path from which the web UI reads a whole value.
pub(crate) const VALUE_PATH: &str = "/page/value";
/// URL path from which the console reads its pages.
pub(crate) const CONSOLE_PATH: &str = "/page/console";
/// URL path to which the web UI posts button presses.
pub(crate) const BUTTON_PATH: &str = "/page/press";
/// The memory in bytes that a read holds until the size of its response is known.
const READ_BYTES: usize = 1 << 20;

/// Returns whether the path belongs to the web UI.
pub(crate) fn is_web_ui_path(path: &str) -> bool {
    is_static_file(path) || path.starts_with("/page/")
}

/// The state that all open web UI tabs share.
#[derive(Debug)]
pub(crate) struct WebUi {
    /// The directory of the `sequor dev` process that started this gateway.
    dev_cluster_dir: Option<PathBuf>,
    /// Whether the gateway serves TLS.
    uses_tls: bool,
    /// Signals that a button was pressed, so that the overview is refreshed immediately.
    button_pressed: Arc<Notify>,
    /// Overview feeds, by user.
    overview_feeds: SharedFeeds<()>,
    /// Record feeds, by user and producer name prefix.
    record_feeds: SharedFeeds<String>,
    key_feeds: SharedFeeds<key_browser::KeyFilter>,
}

impl WebUi {
    pub(crate) fn new(dev: Option<PathBuf>, uses_tls: bool) -> Self {
        Self {
            dev_cluster_dir: dev,
            uses_tls,
            button_pressed: Arc::default(),
            overview_feeds: SharedFeeds::default(),
            record_feeds: SharedFeeds::default(),
            key_feeds: SharedFeeds::default(),
        }
    }

    /// Serves the live update stream of one browser tab.
    pub(crate) fn serve_live_updates(&self, user: &User, request: &Request) -> Result<Response, HttpError> {
        if request.method() != Method::GET {
            return Err(
                HttpError::new(405, "the live update stream supports only GET").with_header("allow", "GET")
            );
        }

        let query = request.uri().query().unwrap_or_default();
        let producers = query_parameter(query, "producer", NAME_BYTES_MAX - 1)?;
        let key = query_parameter(query, "key", 2 * KV_KEY_BYTES_MAX)?;
        let keys = key_browser::KeyFilter::new(query_parameter(query, "prefix", KV_KEY_BYTES_MAX)?, &key)?;
        let User { name, client, response_budget, .. } = user;
        let feed_key = (name.clone(), producers.clone());
        let records = self
            .record_feeds
            .subscribe(feed_key, |sender| publish_view::<RecordsView>(client.clone(), producers, sender))?;
        let feed_key = (name.clone(), keys.clone());
        let keys = self
            .key_feeds
            .subscribe(feed_key, |sender| publish_view::<KeysView>(client.clone(), keys, sender))?;
        let dev = self.dev_cluster_dir.clone();
        let pressed = Arc::clone(&self.button_pressed);
        let overviews = self.overview_feeds.subscribe((name.clone(), ()), |sender| {
            cluster_status_feed::publish_overviews(client.clone(), dev, pressed, sender)
        })?;
        let lines = stream::select(
            feed_line_stream(overviews, response_budget.clone()),
            stream::select(
                feed_line_stream(records, response_budget.clone()),
                feed_line_stream(keys, response_budget.clone()),
            ),
        )
        .map(Ok::<_, Infallible>);
        let response =
            ResponseBuilder::new(StatusCode::OK).with_header("content-type", "application/x-ndjson");
        Ok(response
            .with_header("cache-control", "no-store")
            .with_header("x-accel-buffering", "no")
            .build(Body::from_stream(lines)))
    }
}

/// Serves a request without side effects, and repeats it if its response has to wait for memory.
pub(crate) async fn serve_read<'a, F: Future<Output = Result<Response, HttpError>>>(
    user: &'a User,
    request: Request,
    serve: impl Fn(&'a Client, Request) -> F,
) -> Result<Response, HttpError> {
    let (request, _) = request.into_parts();
    let mut memory = Reservation::new(&user.response_budget);
    memory.grow(READ_BYTES).await;
    loop {
        let response = serve(&user.client, Request::from_parts(request.clone(), Body::empty())).await?;
        let (parts, body) = response.into_parts();
        let body = to_bytes(body, usize::MAX).await.expect("the body is in memory");
        let bytes = body.len();
        if let Some(body) = memory.admit(body, bytes).await {
            return Ok(Response::from_parts(parts, memory.attach(body).into()));
        }
    }
}

/// Awaits a read from the cluster. Fails with 403 if the viewer lacks an ACL rule, and otherwise with 503.
async fn read_with_timeout<T>(read: impl Future<Output = Result<T, CliError>>) -> Result<T, HttpError> {
    let result = timeout(READ_TIMEOUT, read).await;
    result.map_err(|_| HttpError::unavailable("no response from a leader"))?.map_err(|error| match error {
        CliError::Message { exit: CliExitCode::NotAllowed, .. } => HttpError::new(403, error.to_string()),
        _ => HttpError::unavailable(error.to_string()),
    })
}

/// Returns the value of a query parameter, or an empty string if it is absent.
fn query_parameter(query: &str, name: &str, bytes_max: usize) -> Result<String, HttpError> {
    let given = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    let given = percent_decode_str(given.unwrap_or_default()).decode_utf8_lossy().into_owned();
    if given.len() <= bytes_max {
        Ok(given)
    } else {
        Err(HttpError::malformed(format!("`{name}` must be at most {bytes_max} bytes long")))
    }
}

/// Yields the feed's latest line, if any, and then each update.
fn feed_line_stream(mut receiver: watch::Receiver<Bytes>, budget: BodyMemory) -> impl Stream<Item = Bytes> {
    if !receiver.borrow().is_empty() {
        receiver.mark_changed();
    }
    stream::unfold((receiver, budget), |(mut receiver, budget)| async move {
        receiver.changed().await.ok()?;
        let mut memory = Reservation::new(&budget);
        loop {
            let line = receiver.borrow_and_update().clone();
            let bytes = line.len();
            if let Some(line) = memory.admit(line, bytes).await {
                return Some((memory.attach(line), (receiver, budget)));
            }
        }
    })
}
