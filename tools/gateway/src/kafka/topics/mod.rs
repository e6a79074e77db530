//! Metadata and the administration of topics.

pub(super) mod admin;
pub(super) mod batch_rules;
pub(super) mod config;
pub(super) mod config_requests;
pub(super) mod describe_partitions;
pub(super) mod metadata;
mod settings;
mod topic_lock;

use kafka_protocol::ResponseError;
use sequor_client::{
    Client, TopicInfo,
    protocol::{
        AclRule, ListTopicsRequest, LogBounds, TopicAccess, TopicError, TopicId, check_parent_topic_name,
        partition::{self, PARTITIONS_MAX},
    },
};
use uuid::Uuid;

use super::{KafkaServer, connection::Connection, error::Result};

/// Returns Kafka's id of a topic (KIP-516). It changes if the topic is created again, or if the cluster is restored.
pub(super) fn topic_uuid(timeline: u64, id: TopicId) -> Uuid {
    // The fixed first byte keeps the id apart from those that Kafka reserves, or that start with `-` in base64.
    Uuid::from_u64_pair(timeline >> 8 | 1 << 63, id.0)
}

/// Returns the name of the topic that stores a partition, if the partition can exist.
pub(super) fn partition_name(topic: &str, index: i32) -> Result<String> {
    check_parent_topic_name(topic)?;
    let number = u32::try_from(index).ok().filter(|number| *number < PARTITIONS_MAX);
    Ok(partition::topic_name(topic, number.ok_or(ResponseError::UnknownTopicOrPartition)?))
}

/// Returns the names of the topics that store the partitions of a topic, in order.
pub(super) fn partition_names(topic: &TopicInfo) -> impl Iterator<Item = String> {
    (0..=topic.subtopic_count).map(|number| partition::topic_name(&topic.name, number))
}

/// Returns whether Kafka clients know this name as that of a topic.
pub(super) fn is_kafka_topic(name: &str) -> bool {
    check_parent_topic_name(name).is_ok()
}

/// Returns the topic with one of Kafka's ids, or `UnknownTopicId`. The caller checks the user's permissions.
pub(super) async fn fetch_topic_by_id(server: &KafkaServer, uuid: Uuid) -> Result<TopicInfo> {
    let request = ListTopicsRequest::for_id(TopicId(uuid.as_u64_pair().1));
    let found = server.users.gateway_user.client.call(request).await?.topics.pop();
    let is_wanted =
        |it: &TopicInfo| topic_uuid(server.timeline_hash, it.id) == uuid && is_kafka_topic(&it.name);
    Ok(found.filter(is_wanted).ok_or(ResponseError::UnknownTopicId)?)
}

/// Returns the offset range of a partition, or `UnknownTopicOrPartition`.
pub(super) async fn fetch_topic_bounds(client: &Client, topic: &str) -> Result<LogBounds> {
    let bounds = client.bounds(Some(topic)).await?;
    bounds.topic_id.ok_or_else(|| TopicError::NotFound.into_rejection(topic))?;
    Ok(bounds)
}

/// Returns the state of a topic, or `UnknownTopicOrPartition`.
pub(super) async fn fetch_topic_info(client: &Client, topic: &str) -> Result<TopicInfo> {
    check_parent_topic_name(topic)?;
    Ok(client.topics().get(topic).await?.ok_or_else(|| TopicError::NotFound.into_rejection(topic))?)
}

/// Returns the partitions of the topics that the user may describe.
pub(super) async fn fetch_visible_partitions(connection: &Connection) -> Result<Vec<TopicInfo>> {
    let permissions = connection.fetch_permissions().await?;
    let mut topics = connection.server.users.gateway_user.client.topics().list("").await?;
    topics.retain(|topic| permissions.can_describe(&topic.name));
    Ok(topics)
}

async fn require_manage_permission(connection: &Connection, topic: &str) -> Result<()> {
    connection.fetch_permissions().await?.require(&AclRule::Topic(TopicAccess::Manage, topic.into()))
}
