//! Pages of records, and single records. The name is that of a topic, or empty for the log.

use sequor_cli_common::{
    cluster_monitor::printable_excerpt,
    exit_codes::CliError,
    record_json::RecordJson,
    record_search::{offset_at_time, select_whole_topic, start_of_last_n_matches},
};
use sequor_client::{
    Client, TailRecord,
    protocol::{LogBounds, Offset, RecordFilter},
};
use serde_json::{Value, json};

use super::{Query, ROWS_MAX};
use crate::web_ui::live_view::{READ_TIMEOUT, format_value};

/// Returns the page that starts at an offset or a time, or that ends `before` an offset. By default, it is the last
/// page.
pub(super) async fn list(client: &Client, query: &Query) -> Result<Value, CliError> {
    let selector = select_topic(client, &query.name).await?;
    let topic = selector.as_deref();
    let filter = topic.map(RecordFilter::topic).unwrap_or_default();
    let bounds @ LogBounds { first, end, topic_id, .. } = client.bounds(topic).await?;
    if filter.topic.is_some() && topic_id.is_none() {
        return Ok(Value::Null);
    }

    let page_end = query.before.map_or(end, Offset).min(end);
    let wanted = match (query.offset, query.time) {
        (Some(offset), _) => offset,
        (None, Some(ms)) => offset_at_time(client, &filter, ms).await?.0,
        (None, None) if filter.topic.is_some() => page_end.0.saturating_sub(ROWS_MAX as u64),
        (None, None) => {
            let earlier = LogBounds { end: page_end, ..bounds };
            start_of_last_n_matches(&filter, ROWS_MAX as u64, READ_TIMEOUT, client, &earlier).await?.0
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
            "timestamp_ms": record.timestamp,
            "producer": &*record.producer,
            "sequence": record.sequence.0,
            "key": record.key.as_deref().map(printable_excerpt),
            "value": record.value.as_deref().map(format_value),
        })
    };
    let rows = read_record_range(client, topic, from, end, row).await?;
    Ok(json!({ "rows": rows, "first": first.0, "end": end.0, "from": from.0, "size": ROWS_MAX }))
}

/// Returns the bounds, and the whole record if there is one at the offset.
pub(super) async fn describe(client: &Client, query: &Query) -> Result<Value, CliError> {
    let selector = select_topic(client, &query.name).await?;
    let topic = selector.as_deref();
    let LogBounds { first, end, topic_id, .. } = client.bounds(topic).await?;
    if topic.is_some_and(|name| !name.ends_with('*')) && topic_id.is_none() {
        return Ok(Value::Null);
    }

    let whole = |record: TailRecord| json!(RecordJson::new(&record));
    let record = match query.offset.map(Offset).filter(|offset| (first..end).contains(offset)) {
        Some(offset) => read_record_range(client, topic, offset, offset.plus(1), whole).await?.pop(),
        None => None,
    };
    Ok(json!({ "record": record, "first": first.0, "end": end.0 }))
}

/// Selects the first partition for the name of a whole topic, so that a record's URL stays valid when its topic gets
/// more partitions.
async fn select_topic(client: &Client, name: &str) -> Result<Option<String>, CliError> {
    if name.is_empty() {
        return Ok(None);
    }
    let is_partitioned = select_whole_topic(client, name).await? != name;
    Ok(Some(if is_partitioned { format!("{name}#0") } else { name.to_owned() }))
}

async fn read_record_range(
    client: &Client,
    topic: Option<&str>,
    from: Offset,
    end: Offset,
    convert: impl Fn(TailRecord) -> Value,
) -> Result<Vec<Value>, CliError> {
    let mut tail = client
        .tail_filtered(
            from,
            topic
                .map(RecordFilter::topic)
                .unwrap_or_default()
                .skipping_removals_up_to(sequor_client::RemovalId::ALL),
        )
        .await?;
    let mut rows = Vec::new();
    while rows.len() < ROWS_MAX
        && let Some(record) = tail.next_before(end).await?
    {
        rows.push(convert(record));
    }
    Ok(rows)
}
