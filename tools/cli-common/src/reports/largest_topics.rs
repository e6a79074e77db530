//! Finds the topics that use the disk space.

use std::cmp::Reverse;

use sequor_client::{CallError, Client, protocol::UNNAMED_TOPIC};

use super::topics::TopicSummary;
use crate::terminal::{humanize::format_bytes, sanitize::sanitize};

/// Returns all topics by descending size. If there are records without a topic, they count as [`UNNAMED_TOPIC`].
///
/// # Errors
/// Fails if the client may not list the topics, or if the cluster does not respond.
pub async fn fetch_topics_by_size(client: &Client) -> Result<Vec<TopicSummary>, CallError> {
    let mut listing = client.topics().list("").await?;
    listing.extend(Some(client.topics().unnamed().await?).filter(|unnamed| unnamed.bytes > 0));
    let mut topics = TopicSummary::from_listing(listing);
    topics.sort_by_cached_key(|topic| Reverse(topic.bytes()));
    Ok(topics)
}

/// Returns a phrase such as `1.50 GiB in the topic orders`.
pub fn describe_topic_size(topic: &TopicSummary) -> String {
    let size = format_bytes(topic.bytes());
    if topic.name == UNNAMED_TOPIC {
        format!("{size} in records without a topic")
    } else {
        format!("{size} in the topic {}", sanitize(&topic.name))
    }
}
