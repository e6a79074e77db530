//! The web UI's console: pages of topics, groups and records, and single records. Each request reads one page, with the
//! viewer's permissions.

use axum::{
    extract::Request,
    http::{Method, StatusCode},
    response::Response,
};
use sequor_cli_common::{
    cluster_monitor::printable_excerpt,
    exit_codes::{CliError, CliExitCode},
    record_json::RecordJson,
    record_search::{offset_at_time, select_whole_topic, start_of_last_n_matches},
};
use sequor_client::{
    Client, TailRecord,
    protocol::{ListTopicsRequest, LogBounds, Offset, RecordFilter, limits::TOPIC_NAME_BYTES_MAX},
};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    live_view::{READ_TIMEOUT, format_value},
    query_parameter,
};
use crate::server::{error_response::HttpError, response::ResponseBuilder};

/// Maximum number of rows in a page.
const ROWS_MAX: u32 = 25;

/// Responds to `?view=topics`, `groups`, `records` or `record` with JSON.
///
/// # Errors
/// 400 for an invalid parameter, 403 if the viewer lacks an ACL rule, and 503 if the read fails.
pub(crate) async fn serve_console(client: &Client, request: Request) -> Result<Response, HttpError> {
    if request.method() != Method::GET {
        return Err(HttpError::new(405, "this endpoint supports only GET").with_header("allow", "GET"));
    }

    let query = request.uri().query().unwrap_or_default();
    let text = |name| query_parameter(query, name, TOPIC_NAME_BYTES_MAX);
    let number = |name| match text(name)? {
        digits if digits.is_empty() => Ok(None),
        digits => {
            digits.parse().map(Some).map_err(|_| HttpError::malformed(format!("`{name}` must be a number")))
        }
    };

    let view = text("view")?;
    let prefix = text("prefix")?;
    let from = text("from")?;
    let topic = text("topic")?;
    let offset: Option<u64> = number("offset")?;
    let time_ms = number("time")?;
    let before = number("before")?;
    let topic = Some(&*topic).filter(|topic| !topic.is_empty());
    let read = async {
        match &*view {
            "topics" => Some(list_topics(client, &prefix, from).await),
            "groups" => Some(list_groups(client, &prefix, &from).await),
            "records" => Some(read_record_page(client, topic, offset, time_ms, before).await),
            "record" => Some(read_full_record(client, topic, offset?).await),
            _ => None,
        }
    };

    let page = timeout(READ_TIMEOUT, read)
        .await
        .map_err(|_| HttpError::unavailable("no response from a leader"))?
        .ok_or_else(|| {
            HttpError::malformed("`view` must be `topics`, `groups`, `records`, or `record` with an offset")
        })?
        .map_err(|error| match error {
            CliError::Message { exit: CliExitCode::NotAllowed, .. } => HttpError::new(403, error.to_string()),
            _ => HttpError::unavailable(error.to_string()),
        })?;
    let response = ResponseBuilder::new(StatusCode::OK).with_header("content-type", "application/json");
    Ok(response.with_header("cache-control", "no-store").build(page.to_string().into()))
}

async fn list_topics(client: &Client, prefix: &str, from: String) -> Result<Value, CliError> {
    let page = client.call(ListTopicsRequest { from: from.max(prefix.to_owned()), limit: ROWS_MAX }).await?;
    let rows = page.topics.iter().filter(|topic| topic.name.starts_with(prefix)).map(|topic| {
        json!({ "name": topic.display_name(), "records": topic.record_count(), "end": topic.end.0,
            "written_ms": topic.last_write_ms })
    });
    Ok(json!({ "rows": rows.collect::<Vec<_>>(), "next": page.next.filter(|next| next.starts_with(prefix)) }))
}

async fn list_groups(client: &Client, prefix: &str, from: &str) -> Result<Value, CliError> {
    let mut lags = client.groups().lags().await?;
    lags.retain(|lag| lag.group.name.starts_with(prefix) && *lag.group.name >= *from);
    lags.sort_by(|one, other| one.group.name.cmp(&other.group.name));

    let rows = lags.iter().take(ROWS_MAX as usize).map(|lag| {
        let group = &lag.group;
        json!({
            "name": group.name,
            "topic": group.filter.topic_selector(),
            "position": group.position.0,
            "lag": lag.records,
            "is_exact": lag.is_exact,
        })
    });
    let next = lags.get(ROWS_MAX as usize).map(|lag| &lag.group.name);
    Ok(json!({ "rows": rows.collect::<Vec<_>>(), "next": next }))
}

/// Returns the page that starts at an offset or a time, or that ends `before` an offset. By default, it is the last
/// page.
async fn read_record_page(
    client: &Client,
    topic: Option<&str>,
    offset: Option<u64>,
    time_ms: Option<u64>,
    before: Option<u64>,
) -> Result<Value, CliError> {
    let selector = match topic {
        Some(name) => Some(select_whole_topic(client, name).await?),
        None => None,
    };
    let topic = selector.as_deref();
    let filter = topic.map(RecordFilter::topic).unwrap_or_default();
    let bounds @ LogBounds { first, end, topic_id, .. } = client.bounds(topic).await?;
    let page_end = before.map_or(end, Offset).min(end);
    let wanted = match (offset, time_ms) {
        (Some(offset), _) => offset,
        (None, Some(ms)) => offset_at_time(client, &filter, ms.try_into().unwrap_or(i64::MAX)).await?.0,
        (None, None) if filter.matches_all() => page_end.0.saturating_sub(ROWS_MAX.into()),
        (None, None) => {
            let earlier = LogBounds { end: page_end, ..bounds };
            start_of_last_n_matches(&filter, ROWS_MAX.into(), READ_TIMEOUT, client, &earlier).await?.0
        }
    };
    if filter.matches_all() {
        // This checks the read permission even if there is nothing to read.
        client.offset_at_in(topic, i64::MAX).await?;
    }
    let from = Offset(wanted).clamp(first, end);

    let row = |record: TailRecord| {
        json!({
            "offset": record.offset.0,
            "topic": record.topic.as_ref().map(|topic| &*topic.name),
            "timestamp": record.timestamp,
            "key": record.key.as_deref().map(printable_excerpt),
            "value": record.value.as_deref().map(format_value),
        })
    };
    let rows = read_record_range(client, topic, from, end, row).await?;
    let exists = filter.topic.is_none() || topic_id.is_some();
    Ok(
        json!({ "rows": rows, "topic": topic.unwrap_or_default(), "first": first.0, "end": end.0, "from": from.0,
        "size": ROWS_MAX, "exists": exists }),
    )
}

/// Returns a whole record, or null if there is none at this offset.
async fn read_full_record(client: &Client, topic: Option<&str>, offset: u64) -> Result<Value, CliError> {
    let bounds = client.bounds(topic).await?;
    let offset = Offset(offset);
    if !(bounds.first..bounds.end).contains(&offset) {
        return Ok(Value::Null);
    }
    let whole = |record: TailRecord| json!(RecordJson::new(&record));
    Ok(read_record_range(client, topic, offset, offset.plus(1), whole).await?.pop().unwrap_or_default())
}

async fn read_record_range(
    client: &Client,
    topic: Option<&str>,
    from: Offset,
    end: Offset,
    convert: impl Fn(TailRecord) -> Value,
) -> Result<Vec<Value>, CliError> {
    let mut tail = client
        .tail_filtered(from, topic.map(RecordFilter::topic).unwrap_or_default().skipping_removed_before(end))
        .await?;
    let mut rows = Vec::new();
    while rows.len() < ROWS_MAX as usize
        && let Some(record) = tail.next_before(end).await?
    {
        rows.push(convert(record));
    }
    Ok(rows)
}
