//! The data of the web UI's pages. Each request reads one page of a list, or one object, with the viewer's permissions.
//!
//! An object that does not exist is `null`. Names are not escaped, because the browser builds links from them.

mod groups;
mod migrations;
mod records;
mod sequences;
mod storage;
mod topics;
mod transactions;

use axum::{
    Json,
    extract::Request,
    http::{Method, header::CACHE_CONTROL},
    response::{IntoResponse as _, Response},
};
use futures_util::FutureExt as _;
use sequor_cli_common::reports::decode_errors;
use sequor_client::{Client, stored::DecodeError};
use serde::Deserialize;
use serde_json::{Value, json};

use super::read_with_timeout;
use crate::server::error_response::HttpError;

/// Maximum number of rows in a page.
const ROWS_MAX: usize = 25;

/// The query string of a request.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Query {
    view: String,
    /// The object to describe.
    name: String,
    /// Restricts a list to the names with this prefix.
    prefix: String,
    /// Number of rows before the page.
    skip: usize,
    /// The first name of a page of topics, which can be too many to count.
    from: String,
    /// The offset of a record, or of the first record of a page.
    offset: Option<u64>,
    /// The offset before which a page of records ends.
    before: Option<u64>,
    /// The time at which a page of records starts, in milliseconds since the Unix epoch.
    time: Option<i64>,
}

/// Responds with the JSON of one view.
///
/// # Errors
/// 400 for an invalid parameter, 403 if the viewer lacks an ACL rule, and 503 if the read fails.
pub(crate) async fn serve_console(client: &Client, request: Request) -> Result<Response, HttpError> {
    if request.method() != Method::GET {
        return Err(HttpError::new(405, "this endpoint supports only GET").with_header("allow", "GET"));
    }

    let query: Query = serde_urlencoded::from_str(request.uri().query().unwrap_or_default())
        .map_err(|error| HttpError::malformed(format!("invalid parameter in the URL: {error}")))?;
    let read = match &*query.view {
        "topics" => topics::list(client, &query).boxed(),
        "topic" => topics::describe(client, &query).boxed(),
        "largest-topics" => topics::list_largest(client, &query).boxed(),
        "records" => records::list(client, &query).boxed(),
        "record" => records::describe(client, &query).boxed(),
        "groups" => groups::list(client, &query).boxed(),
        "group" => groups::describe(client, &query).boxed(),
        "sequences" => sequences::list(client, &query).boxed(),
        "sequence" => sequences::describe(client, &query).boxed(),
        "migration-sets" => migrations::list(client, &query).boxed(),
        "migration-set" => migrations::describe(client, &query).boxed(),
        "transactions" => transactions::list(client, &query).boxed(),
        "disks" => storage::list_disks(client).boxed(),
        _ => return Err(HttpError::malformed("`view` is missing or unknown: reload the page")),
    };
    Ok(([(CACHE_CONTROL, "no-store")], Json(read_with_timeout(read).await?)).into_response())
}

/// Adds the keys that cannot be decoded, if there are any, to the JSON of a list.
fn with_decode_errors(mut page: Value, errors: &[DecodeError]) -> Value {
    if !errors.is_empty() {
        page["undecodable"] = decode_errors::describe(errors).into();
    }
    page
}

/// Up to [`ROWS_MAX`] items of a list.
struct Page<'a, T> {
    items: &'a [T],
    skip: usize,
    total: usize,
}

impl<'a, T> Page<'a, T> {
    /// Returns the page after `skip` items, or the last page if the list has become shorter.
    fn new(all: &'a [T], skip: usize) -> Self {
        let total = all.len();
        let skip = skip.min(total.saturating_sub(1) / ROWS_MAX * ROWS_MAX);
        Self { items: &all[skip..total.min(skip + ROWS_MAX)], skip, total }
    }

    fn to_json(&self, row: impl Fn(&T) -> Value) -> Value {
        self.json_with_rows(&self.items.iter().map(row).collect::<Vec<_>>())
    }

    fn json_with_rows(&self, rows: &[Value]) -> Value {
        json!({ "rows": rows, "skip": self.skip, "total": self.total, "size": ROWS_MAX })
    }
}
