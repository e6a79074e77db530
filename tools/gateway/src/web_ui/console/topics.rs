//! Topics and their partitions, with the fields of `sequor topic list -o json`.

use sequor_cli_common::{
    exit_codes::CliError,
    reports::{largest_topics::fetch_topics_by_size, topics::TopicSummary},
};
use sequor_client::{
    Client,
    protocol::{ListTopicsRequest, parent_or_own_name},
};
use serde_json::{Value, json};

use super::{Page, Query, ROWS_MAX};

/// Number of partitions that one request lists.
const PARTITIONS_PER_REQUEST: u32 = 512;

/// Returns one page of whole topics. It reads only as far as their last partition.
pub(super) async fn list(client: &Client, query: &Query) -> Result<Value, CliError> {
    let first = query.from.as_str().max(&query.prefix);
    let is_wanted = |name: &str| name.starts_with(&query.prefix) && parent_or_own_name(name) >= first;
    let is_whole =
        |topic: &TopicSummary| topic.partitions.len() > topic.partitions[0].subtopic_count as usize;

    let mut topics: Vec<TopicSummary> = Vec::new();
    let mut next = Some(first.to_owned());
    while let Some(from) = next.filter(|from| from.starts_with(&query.prefix)) {
        let page = client.call(ListTopicsRequest { from, limit: PARTITIONS_PER_REQUEST }).await?;
        let listed = topics.into_iter().flat_map(|topic| topic.partitions).chain(page.topics);
        topics = TopicSummary::from_listing(listed.filter(|it| is_wanted(&it.name)).collect());
        let is_page_full = topics.len() > ROWS_MAX && topics[..ROWS_MAX].iter().all(is_whole);
        next = page.next.filter(|_| !is_page_full);
    }

    let rows: Vec<_> = topics.iter().take(ROWS_MAX).map(TopicSummary::to_json).collect();
    Ok(json!({ "rows": rows, "next": topics.get(ROWS_MAX).map(|topic| &topic.name) }))
}

/// Returns one page of the topics by descending size. It reads all topics.
pub(super) async fn list_largest(client: &Client, query: &Query) -> Result<Value, CliError> {
    let topics = fetch_topics_by_size(client).await?;
    let mut page = Page::new(&topics, query.skip).to_json(|topic| json!(topic.to_json()));
    page["bytes"] = topics.iter().map(TopicSummary::bytes).sum::<u64>().into();
    Ok(page)
}

pub(super) async fn describe(client: &Client, query: &Query) -> Result<Value, CliError> {
    let Some(topic) = TopicSummary::fetch(client, &query.name).await? else { return Ok(Value::Null) };
    let partitions = Page::new(&topic.partitions, query.skip)
        .to_json(|partition| json!(TopicSummary::from(partition.clone()).to_json()));
    Ok(json!({ "topic": topic.to_json(), "partitions": partitions }))
}
