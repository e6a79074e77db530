//! `Metadata`: the gateways and the topics.

use std::{collections::HashSet, convert::identity, num::NonZeroU32};

use futures_util::future::join_all;
use kafka_protocol::{
    ResponseError,
    messages::{
        MetadataRequest, MetadataResponse, TopicName,
        metadata_request::MetadataRequestTopic,
        metadata_response::{MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic},
    },
};
use sequor_client::{
    TopicInfo, TopicRetention,
    protocol::{TopicAccess, check_parent_topic_name},
};

use super::{fetch_topic_by_id, fetch_visible_partitions, is_kafka_topic, topic_uuid};
use crate::kafka::{
    authorized_operations::{self, NOT_REQUESTED},
    connection::Connection,
    error::{KafkaError, Result},
    gateways::{AdvertisedAddress, responsible_gateway},
    user::Permissions,
    wire::request::ProtocolError,
};

/// A topic, or the response that says why it was not found.
type TopicLookup = Result<TopicInfo, MetadataResponseTopic>;

/// # Errors
/// Fails if the brokers cannot list all topics, because an empty list would tell the client that they were deleted.
pub(in crate::kafka) async fn metadata(
    connection: &Connection,
    request: MetadataRequest,
    version: i16,
) -> Result<MetadataResponse, ProtocolError> {
    let server = &connection.server;
    let topics = match request.topics.filter(|topics| version > 0 || !topics.is_empty()) {
        Some(topics) => look_up_requested_topics(connection, topics, request.allow_auto_topic_creation).await,
        None => {
            let all = fetch_visible_partitions(connection)
                .await
                .map_err(|error| ProtocolError::Failed(error.message))?;
            all.into_iter().filter(|it| is_kafka_topic(&it.name)).map(Ok).collect()
        }
    };

    for topic in topics.iter().flatten() {
        let deleted = server.batch_rules.delete_if_outdated(&server.users.gateway_user.kv, topic).await;
        deleted.map_err(|error| ProtocolError::Failed(error.to_string()))?;
    }
    let permissions =
        if request.include_topic_authorized_operations || request.include_cluster_authorized_operations {
            Some(connection.fetch_permissions().await.map_err(|error| ProtocolError::Failed(error.message))?)
        } else {
            None
        };

    let live = server.gateways.subscribe().borrow().clone();
    let describe_topic = |topic: TopicInfo| {
        // With one leader for all partitions, one connection carries a producer's batches in order.
        let leader = responsible_gateway(&topic.name, &live).broker_id();
        let partitions = (0..=topic.subtopic_count as i32).map(|index| {
            let partition =
                MetadataResponsePartition::default().with_partition_index(index).with_leader_id(leader);
            partition.with_replica_nodes(vec![leader]).with_isr_nodes(vec![leader])
        });
        let operations = permissions.as_ref().filter(|_| request.include_topic_authorized_operations);
        let operations = operations.map(|it| authorized_operations::on_topic(it, &topic.name));
        MetadataResponseTopic::default()
            .with_topic_authorized_operations(operations.unwrap_or(NOT_REQUESTED))
            .with_partitions(partitions.collect())
            .with_topic_id(topic_uuid(server.timeline_hash, topic.id))
            .with_name(Some(TopicName(topic.name.into())))
    };

    let describe_broker = |address: &AdvertisedAddress| {
        let broker = MetadataResponseBroker::default().with_node_id(address.broker_id());
        broker.with_host(address.host.clone().into()).with_port(address.port.into())
    };
    let cluster_operations = permissions.as_ref().filter(|_| request.include_cluster_authorized_operations);
    let cluster_operations =
        cluster_operations.map(|it| authorized_operations::on_cluster(it, &connection.user));
    Ok(MetadataResponse::default()
        .with_cluster_authorized_operations(cluster_operations.unwrap_or(NOT_REQUESTED))
        .with_cluster_id(Some(server.cluster_id().into()))
        .with_controller_id(server.gateways.own_address.broker_id())
        .with_brokers(live.iter().map(describe_broker).collect())
        .with_topics(topics.into_iter().map(|found| found.map_or_else(identity, describe_topic)).collect()))
}

async fn look_up_requested_topics(
    connection: &Connection,
    mut topics: Vec<MetadataRequestTopic>,
    may_create: bool,
) -> Vec<TopicLookup> {
    let permissions = &connection.fetch_permissions().await;
    // A repeated topic would repeat all its partitions in the response.
    let mut seen = HashSet::new();
    topics.retain(|topic| {
        seen.insert((topic.name.clone().filter(|_| topic.topic_id.is_nil()), topic.topic_id))
    });
    let lookups = topics.into_iter().map(|MetadataRequestTopic { name, topic_id, .. }| async move {
        let found = async {
            let permissions = permissions.as_ref().map_err(Clone::clone)?;
            if let Some(name) = name.as_ref().filter(|_| topic_id.is_nil()) {
                return find_or_create_topic(connection, permissions, name, may_create).await;
            }
            let topic = fetch_topic_by_id(&connection.server, topic_id).await?;
            if permissions.can_describe(&topic.name) {
                Ok(topic)
            } else {
                Err(ResponseError::UnknownTopicId.into())
            }
        };

        let error = match found.await {
            Ok(found) => return Ok(found),
            Err(error) if error.code.is_retriable() && !is_unknown_topic(error.code) => {
                ResponseError::LeaderNotAvailable
            }
            Err(error) => error.code,
        };
        let name = name.or_else(|| topic_id.is_nil().then(TopicName::default));
        Err(MetadataResponseTopic::default()
            .with_name(name)
            .with_topic_id(topic_id)
            .with_error_code(error.code()))
    });
    join_all(lookups).await
}

fn is_unknown_topic(code: ResponseError) -> bool {
    matches!(code, ResponseError::UnknownTopicOrPartition | ResponseError::UnknownTopicId)
}

/// Returns a topic, after creating the topic if the client asks for that and may do so.
async fn find_or_create_topic(
    connection: &Connection,
    permissions: &Permissions,
    name: &str,
    may_create: bool,
) -> Result<TopicInfo> {
    let client = &connection.user.client;
    permissions.require_describe(name)?;
    check_parent_topic_name(name)?;
    let is_allowed =
        [TopicAccess::Manage, TopicAccess::Append].into_iter().any(|it| permissions.allows_topic(it, name));
    Ok(match client.topics().get(name).await? {
        Some(topic) => topic,
        None if may_create && is_allowed => {
            let created = match connection.server.default_partition_count {
                NonZeroU32::MIN => client.topics().create(name, TopicRetention::Inherited).await,
                count if permissions.allows_topic(TopicAccess::Manage, name) => {
                    client.topics().create_partitioned(name, TopicRetention::Inherited, count).await
                }
                count => {
                    let text = format!(
                        "only the rule `manage topic:` creates a topic with several partitions automatically: run \
                         `sequor topic create {name} --partitions {count}`"
                    );
                    return Err(KafkaError::new_logged(ResponseError::TopicAuthorizationFailed, text));
                }
            };
            match created {
                Ok(created) => created,
                // Another client may have just created it with another retention.
                Err(error) => client.topics().get(name).await?.ok_or(error)?,
            }
        }
        None => return Err(ResponseError::UnknownTopicOrPartition.into()),
    })
}
