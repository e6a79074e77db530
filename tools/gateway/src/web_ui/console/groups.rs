//! Consumer groups and their partitions. Unlike `sequor consumer lag`, these views never scan the log for exact counts.

use std::{
    collections::{BTreeMap, BTreeSet},
    slice,
};

use futures_util::future::try_join_all;
use sequor_cli_common::{cluster_monitor::printable_excerpt, exit_codes::CliError};
use sequor_client::{
    Client, ConsumerGroupState, GroupLag, Listing,
    protocol::{parent_or_own_name, partition::split_name},
    stored::kinds::GROUP_OFFSET,
};
use serde_json::{Value, json};

use super::{Page, Query, with_decode_errors};

/// Returns one page of whole groups. With a name, it covers only their partitions that read this topic or partition.
pub(super) async fn list(client: &Client, query: &Query) -> Result<Value, CliError> {
    let is_wanted = |topic: String| topic == query.name || parent_or_own_name(&topic) == query.name;
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    let listing =
        client.groups().lags_in_key_range(GROUP_OFFSET.range_for_name_prefix(&query.prefix)).await?;
    for lag in listing.items {
        let name = whole_group_name(&lag.group).to_owned();
        let reads_topic = query.name.is_empty() || lag.group.filter.topic_selector().is_some_and(is_wanted);
        if reads_topic && name.starts_with(&query.prefix) {
            by_name.entry(name).or_default().push(lag);
        }
    }

    let groups: Vec<_> = by_name.into_iter().collect();
    let page = Page::new(&groups, query.skip).to_json(|(name, lags)| summarize(name, lags));
    Ok(with_decode_errors(page, &listing.decode_errors))
}

pub(super) async fn describe(client: &Client, query: &Query) -> Result<Value, CliError> {
    let name = &query.name;
    let mut lags = client.groups().lags_of(name).await?;
    let mut decode_errors = Vec::new();
    if lags.is_empty() {
        let below = GROUP_OFFSET.range_for_name_prefix(&format!("{name}/"));
        Listing { items: lags, decode_errors } = client.groups().lags_in_key_range(below).await?;
        lags.retain(|lag| whole_group_name(&lag.group) == name);
        lags.sort_by(|one, other| split_name(&one.group.name).cmp(&split_name(&other.group.name)));
    }
    if lags.is_empty() {
        return Ok(Value::Null);
    }

    let page = Page::new(&lags, query.skip);
    let rows = try_join_all(page.items.iter().map(|lag| describe_partition(client, lag))).await?;
    let view = json!({ "group": summarize(name, &lags), "partitions": page.json_with_rows(&rows) });
    Ok(with_decode_errors(view, &decode_errors))
}

/// Returns `GROUP` for the partition `GROUP/N`, and `kafka/GROUP` for a Kafka group's `kafka/GROUP/TOPIC#N`.
fn whole_group_name(group: &ConsumerGroupState) -> &str {
    let kafka_topic = group.filter.topic.as_deref().filter(|_| group.name.starts_with("kafka/"));
    kafka_topic
        .map(split_name)
        .and_then(|(topic, number)| group.name.strip_suffix(&format!("/{topic}#{number}")))
        .unwrap_or_else(|| group.parent_or_own_name())
}

async fn describe_partition(client: &Client, lag: &GroupLag) -> Result<Value, CliError> {
    let holders = client.locks().holders(&lag.group.lock_name()).await?;
    let mut row = summarize(&lag.group.name, slice::from_ref(lag));
    row["topic"] = lag.group.filter.topic_selector().unwrap_or_default().into();
    row["position"] = lag.group.position.0.into();
    row["member"] = holders.first().map(|holder| printable_excerpt(&holder.value)).into();
    Ok(row)
}

/// Returns the totals of some partitions. An empty topic name stands for the log.
fn summarize(name: &str, lags: &[GroupLag]) -> Value {
    let selectors = lags.iter().map(|lag| lag.group.filter.topic_selector().unwrap_or_default());
    let topics: BTreeSet<_> = selectors.map(|name| parent_or_own_name(&name).to_owned()).collect();
    json!({
        "name": name,
        "topics": topics,
        "lag": lags.iter().map(|lag| lag.records).sum::<u64>(),
        "is_upper_bound": lags.iter().any(|lag| !lag.is_exact),
        "trimmed": lags.iter().map(GroupLag::missed_records_max).sum::<u64>(),
        "is_trimmed_exact": lags.iter().all(|lag| lag.group.reads_every_offset()),
        "dead_letters": lags.iter().map(|lag| lag.dead_letters).sum::<u64>(),
        "has_members": lags.iter().any(|lag| lag.members > 0),
        "waiting_ms": lags.iter().map(|lag| lag.waiting_ms).max(),
        "committed_ms": lags.iter().map(|lag| lag.group.updated_ms).max(),
        "last_error": lags.iter().find_map(|lag| lag.group.last_error.as_ref()),
    })
}
