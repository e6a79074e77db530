//! Serves the whole value of one record or key. The live views send only the start of each value.

use axum::{
    extract::Request,
    http::{Method, StatusCode},
    response::Response,
};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::sanitize::sanitize_lines,
};
use sequor_client::{
    Client,
    protocol::{Offset, RecordFilter, Revision, limits::KEY_BYTES_MAX},
};
use tokio::time::timeout;

use super::{
    key_browser::{ROWS_MAX, decode_key_id},
    live_view::READ_TIMEOUT,
    query_parameter,
};
use crate::server::{error_response::HttpError, response::ResponseBuilder};

/// Maximum number of digits of an offset or a revision.
const DIGITS_MAX: usize = 20;

/// Responds with the value of the record at `?offset=N`, or of a key at `?key=ID&revision=N`, as escaped text.
pub(crate) async fn serve_full_value(client: &Client, request: Request) -> Result<Response, HttpError> {
    if request.method() != Method::GET {
        return Err(HttpError::new(405, "this endpoint supports only GET").with_header("allow", "GET"));
    }

    let query = request.uri().query().unwrap_or_default();
    let value = match decode_key_id(&query_parameter(query, "key", 2 * KEY_BYTES_MAX)?)? {
        Some(key) => {
            timeout(
                READ_TIMEOUT,
                read_key_value(client, key, Revision(numeric_query_parameter(query, "revision")?)),
            )
            .await
        }
        None => {
            timeout(
                READ_TIMEOUT,
                read_record_value(client, Offset(numeric_query_parameter(query, "offset")?)),
            )
            .await
        }
    };

    let text = value
        .map_err(|_| HttpError::unavailable("no response from a leader"))?
        .map_err(|error| match error {
            CliError::Message { exit: CliExitCode::NotAllowed, .. } => HttpError::new(403, error.to_string()),
            _ => HttpError::unavailable(error.to_string()),
        })?
        .ok_or_else(|| {
            HttpError::new(404, "there is no such value: it may have been trimmed or compacted")
        })?;

    let response =
        ResponseBuilder::new(StatusCode::OK).with_header("content-type", "text/plain; charset=utf-8");
    Ok(response.with_header("cache-control", "no-store").build(text.into()))
}

fn numeric_query_parameter(query: &str, name: &str) -> Result<u64, HttpError> {
    let digits = query_parameter(query, name, DIGITS_MAX)?;
    digits.parse().map_err(|_| HttpError::malformed(format!("`{name}` must be a number")))
}

async fn read_record_value(client: &Client, offset: Offset) -> Result<Option<String>, CliError> {
    let bounds = client.end().await?;
    if !(bounds.first..bounds.end).contains(&offset) {
        return Ok(None);
    }
    let mut tail = client.tail_filtered(offset, RecordFilter::default()).await?;
    let batch = tail.next_batch_before(offset.plus(1)).await?;
    Ok(batch.and_then(|batch| batch.borrowed_records().next()?.value.map(to_printable_text)))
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
