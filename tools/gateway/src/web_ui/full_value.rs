//! Serves the whole value of one key. The key browser sends only the start of each value.

use axum::{
    extract::Request,
    http::{Method, StatusCode},
    response::Response,
};
use sequor_cli_common::{exit_codes::CliError, terminal::sanitize::sanitize_lines};
use sequor_client::{
    Client,
    protocol::{Revision, limits::KV_KEY_BYTES_MAX},
};

use super::{
    key_browser::{ROWS_MAX, decode_key_id},
    query_parameter, read_with_timeout,
};
use crate::server::{error_response::HttpError, response::ResponseBuilder};

/// Maximum number of digits of a revision.
const DIGITS_MAX: usize = 20;

/// Responds with the value of the key at `?key=ID&revision=N`, as escaped text.
pub(crate) async fn serve_full_value(client: &Client, request: Request) -> Result<Response, HttpError> {
    if request.method() != Method::GET {
        return Err(HttpError::new(405, "this endpoint supports only GET").with_header("allow", "GET"));
    }

    let query = request.uri().query().unwrap_or_default();
    let key = decode_key_id(&query_parameter(query, "key", 2 * KV_KEY_BYTES_MAX)?)?;
    let key = key.ok_or_else(|| HttpError::malformed("`key` is required"))?;
    let revision = query_parameter(query, "revision", DIGITS_MAX)?.parse();
    let revision = revision.map_err(|_| HttpError::malformed("`revision` must be a number"))?;
    let text = read_with_timeout(read_key_value(client, key, Revision(revision)))
        .await?
        .ok_or_else(|| HttpError::new(404, "there is no such value: it may have been compacted"))?;

    let response =
        ResponseBuilder::new(StatusCode::OK).with_header("content-type", "text/plain; charset=utf-8");
    Ok(response.with_header("cache-control", "no-store").build(text.into()))
}

async fn read_key_value(
    client: &Client,
    key: Vec<u8>,
    revision: Revision,
) -> Result<Option<String>, CliError> {
    // A read at the revision would fail after a compaction, even if the key still has this value.
    let history = client.kv().history(key, None, ROWS_MAX).await?;
    let item = history.page.items.iter().find(|item| item.modified == revision);
    Ok(item.and_then(|item| item.value.as_deref().map(to_printable_text)))
}

fn to_printable_text(value: &[u8]) -> String {
    sanitize_lines(&String::from_utf8_lossy(value))
}
