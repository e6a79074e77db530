//! The page at the gateway's address: the cluster, live. `docs/monitoring.md` says what it shows.
//!
//! | path | answer | file |
//! |---|---|---|
//! | `/`, `/page/…` | the files of `web/`. They need no token: they say nothing of the cluster | `files.rs` |
//! | `GET /page/live` | lines of JSON without end: an overview each second, | `rounds.rs` |
//! | | and the chosen records and keys when they change | `subject.rs`, `records.rs`, `keys.rs` |
//! | `POST /page/press` | beside `sequor dev`: passes a button on to it | `press.rs` |
//!
//! Each line is whole, so a slow page just misses some. All pages of one name share what is read for them
//! (`audience.rs`), and it is read with that name's rules. While no page is open, nothing is read.

mod audience;
mod files;
mod keys;
mod press;
mod records;
mod rounds;
mod subject;

use std::{convert::Infallible, path::PathBuf, sync::Arc};

use axum::{
    body::Body,
    extract::Request,
    http::{Method, StatusCode},
    response::Response,
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use percent_encoding::percent_decode_str;
use sequor_client::protocol::limits::{KEY_BYTES_MAX, NAME_BYTES_MAX};
use tokio::sync::{Notify, watch};

pub(crate) use self::files::{file, is_file};
use self::{audience::Audiences, keys::Listing, records::Newest, subject::follow};
use crate::{server::{answer::Answer, refusal::Refusal}, streams::routes::Gateway};

/// Where a page listens.
pub(crate) const LIVE: &str = "/page/live";
/// Where it sends its buttons.
pub(crate) const PRESS: &str = "/page/press";

/// What all open pages share.
#[derive(Debug)]
pub(crate) struct Pages {
    /// The directory of the `sequor dev` that has started this gateway.
    dev: Option<PathBuf>,
    /// Says that a button was pressed: the next round is due at once.
    pressed: Arc<Notify>,
    /// By the name of who asks.
    rounds: Audiences<Option<Arc<str>>>,
    /// By that name, and by the beginning of the producers' names.
    records: Audiences<(Option<Arc<str>>, String)>,
    keys: Audiences<(Option<Arc<str>>, keys::Choice)>,
}

impl Pages {
    pub(crate) fn new(dev: Option<PathBuf>) -> Self {
        let (pressed, rounds, records, keys) = Default::default();
        Self { dev, pressed, rounds, records, keys }
    }

    /// Answers a page that listens.
    pub(crate) fn live(&self, gateway: &Gateway, request: &Request) -> Result<Response, Refusal> {
        if request.method() != Method::GET {
            return Err(Refusal::new(405, "a page listens with GET").with("allow", "GET"));
        }
        let query = request.uri().query().unwrap_or_default();
        let producers = parameter(query, "producer", NAME_BYTES_MAX - 1)?;
        let key = parameter(query, "key", 2 * KEY_BYTES_MAX)?;
        let keys = keys::Choice::new(parameter(query, "prefix", KEY_BYTES_MAX)?, &key)?;
        let (name, client) = (gateway.streams.caller().cloned(), &gateway.streams.shared.client);
        let wanted = (name.clone(), producers.clone());
        let records = self.records.join(wanted, |tell| follow::<Newest>(client.clone(), producers, tell))?;
        let wanted = (name.clone(), keys.clone());
        let keys = self.keys.join(wanted, |tell| follow::<Listing>(client.clone(), keys, tell))?;
        let (dev, pressed) = (self.dev.clone(), Arc::clone(&self.pressed));
        let rounds = self.rounds.join(name, |tell| rounds::follow(client.clone(), dev, pressed, tell))?;
        let lines = stream::select(lines(rounds), stream::select(lines(records), lines(keys)))
            .map(Ok::<_, Infallible>);
        let answer = Answer::new(StatusCode::OK).with("content-type", "application/x-ndjson");
        Ok(answer
            .with("cache-control", "no-store")
            .with("x-accel-buffering", "no")
            .done(Body::from_stream(lines)))
    }
}

/// The value of a parameter. It is empty if there is none.
fn parameter(query: &str, name: &str, bytes_max: usize) -> Result<String, Refusal> {
    let given = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    let given = percent_decode_str(given.unwrap_or_default()).decode_utf8_lossy().into_owned();
    match given.len() <= bytes_max {
        true => Ok(given),
        false => Err(Refusal::malformed(format!("`{name}` has at most {bytes_max} bytes"))),
    }
}

/// The newest line, and then each newer one.
fn lines(mut told: watch::Receiver<Bytes>) -> impl Stream<Item = Bytes> {
    if !told.borrow().is_empty() {
        told.mark_changed();
    }
    stream::unfold(told, |mut told| async move {
        told.changed().await.ok()?;
        let line = told.borrow_and_update().clone();
        Some((line, told))
    })
}
