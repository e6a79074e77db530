//! Metadata and the administration of topics.

pub(super) mod admin;
pub(super) mod config;
pub(super) mod config_requests;
pub(super) mod metadata;
pub(super) mod names;
mod settings;

use sequor_client::{
    Client, TopicInfo,
    protocol::{AclRule, LogBounds, TopicAccess, TopicError, TopicId},
};
use uuid::Uuid;

use super::{connection::Connection, error::Result};

/// Returns Kafka's id of a topic (KIP-516). It changes if the topic is created again, or if the cluster is restored.
pub(super) fn topic_uuid(timeline: u64, id: TopicId) -> Uuid {
    // The fixed first byte keeps the id apart from those that Kafka reserves, or that start with `-` in base64.
    Uuid::from_u64_pair(timeline >> 8 | 1 << 63, id.0)
}

/// Returns the offset range of a topic, or `UnknownTopicOrPartition`.
pub(super) async fn fetch_topic_bounds(client: &Client, topic: &str) -> Result<LogBounds> {
    let bounds = client.bounds(Some(topic)).await?;
    bounds.topic_id.ok_or_else(|| TopicError::NotFound.into_rejection(topic))?;
    Ok(bounds)
}

/// Returns the state of a topic, or `UnknownTopicOrPartition`.
pub(super) async fn fetch_topic_info(client: &Client, topic: &str) -> Result<TopicInfo> {
    Ok(client.topics().get(topic).await?.ok_or_else(|| TopicError::NotFound.into_rejection(topic))?)
}

/// Returns the topics that the user may describe.
pub(super) async fn fetch_visible_topics(connection: &Connection) -> Result<Vec<TopicInfo>> {
    let permissions = connection.fetch_permissions().await?;
    let mut topics = connection.server.users.gateway_user.client.topics().list("").await?;
    topics.retain(|topic| permissions.can_describe(&topic.name));
    Ok(topics)
}

async fn require_manage_permission(connection: &Connection, topic: &str) -> Result<()> {
    connection.fetch_permissions().await?.require(&AclRule::Topic(TopicAccess::Manage, topic.into()))
}
