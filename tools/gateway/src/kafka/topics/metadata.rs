//! `Metadata`: the gateways and the topics.

use futures_util::future::join_all;
use kafka_protocol::{
    ResponseError,
    messages::{
        MetadataRequest, MetadataResponse, TopicName,
        metadata_request::MetadataRequestTopic,
        metadata_response::{MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic},
    },
};
use sequor_client::{TopicRetention, protocol::TopicAccess};
use uuid::Uuid;

use super::{fetch_visible_topics, topic_uuid};
use crate::kafka::{
    connection::Connection,
    error::{KafkaError, Result},
    gateways::{AdvertisedAddress, responsible_gateway},
    user::Permissions,
    wire::request::ProtocolError,
};

/// A topic's name and id, with the error of its lookup.
type TopicLookup = (Option<TopicName>, Uuid, Option<ResponseError>);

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
            list_visible_topics(connection).await.map_err(|error| ProtocolError::Failed(error.message))?
        }
    };

    let live = server.gateways.subscribe().borrow().clone();
    let describe_topic = |(name, id, error): TopicLookup| {
        let leader = name
            .as_ref()
            .filter(|_| error.is_none())
            .map(|name| responsible_gateway(name, &live).broker_id());
        let partition = leader.map(|leader| {
            let partition = MetadataResponsePartition::default().with_leader_id(leader);
            partition.with_replica_nodes(vec![leader]).with_isr_nodes(vec![leader])
        });
        MetadataResponseTopic::default()
            .with_name(name)
            .with_topic_id(id)
            .with_error_code(error.map_or(0, |error| error.code()))
            .with_partitions(partition.into_iter().collect())
    };

    let describe_broker = |address: &AdvertisedAddress| {
        let broker = MetadataResponseBroker::default().with_node_id(address.broker_id());
        broker.with_host(address.host.clone().into()).with_port(address.port.into())
    };
    Ok(MetadataResponse::default()
        .with_cluster_id(Some(server.cluster_id().into()))
        .with_controller_id(server.gateways.own_address.broker_id())
        .with_brokers(live.iter().map(describe_broker).collect())
        .with_topics(topics.into_iter().map(describe_topic).collect()))
}

async fn list_visible_topics(connection: &Connection) -> Result<Vec<TopicLookup>> {
    let server = &connection.server;
    let visible = fetch_visible_topics(connection).await?.into_iter();
    Ok(visible
        .map(|it| (Some(TopicName(it.name.into())), topic_uuid(server.timeline_hash, it.id), None))
        .collect())
}

async fn look_up_requested_topics(
    connection: &Connection,
    topics: Vec<MetadataRequestTopic>,
    may_create: bool,
) -> Vec<TopicLookup> {
    let permissions = &connection.fetch_permissions().await;
    // The brokers have no lookup by id. Only a consumer that was just assigned a topic needs one.
    let has_ids = topics.iter().any(|topic| !topic.topic_id.is_nil());
    let all = &if has_ids { list_visible_topics(connection).await } else { Ok(Vec::new()) };
    let lookups = topics.into_iter().map(|MetadataRequestTopic { name, topic_id, .. }| async move {
        let found = async {
            if let Some(name) = name.as_ref().filter(|_| topic_id.is_nil()) {
                let permissions = permissions.as_ref().map_err(Clone::clone)?;
                return Ok((
                    Some(name.clone()),
                    find_or_create_topic(connection, permissions, name, may_create).await?,
                    None,
                ));
            }
            let found = all.as_ref().map_err(Clone::clone)?.iter().find(|(_, id, _)| *id == topic_id);
            found.cloned().ok_or(KafkaError::from(ResponseError::UnknownTopicId))
        };

        let error = match found.await {
            Ok(found) => return found,
            Err(error) if error.code.is_retriable() && !is_unknown_topic(error.code) => {
                ResponseError::LeaderNotAvailable
            }
            Err(error) => error.code,
        };
        (name.or_else(|| topic_id.is_nil().then(TopicName::default)), topic_id, Some(error))
    });
    join_all(lookups).await
}

fn is_unknown_topic(code: ResponseError) -> bool {
    matches!(code, ResponseError::UnknownTopicOrPartition | ResponseError::UnknownTopicId)
}

/// Returns the id of a topic, after creating the topic if the client asks for that and may do so.
async fn find_or_create_topic(
    connection: &Connection,
    permissions: &Permissions,
    name: &str,
    may_create: bool,
) -> Result<Uuid> {
    let client = &connection.user.client;
    permissions.require_describe(name)?;
    let topic = match client.topics().get(name).await? {
        Some(topic) => topic,
        None if may_create && permissions.allows_topic(TopicAccess::Manage, name) => {
            match client.topics().create(name, TopicRetention::Log).await {
                Ok(created) => created,
                // Another client may have just created it with another retention.
                Err(error) => client.topics().get(name).await?.ok_or(error)?,
            }
        }
        // The user's first append will create the topic.
        None if may_create && permissions.allows_topic(TopicAccess::Append, name) => return Ok(Uuid::nil()),
        None => return Err(ResponseError::UnknownTopicOrPartition.into()),
    };
    Ok(topic_uuid(connection.server.timeline_hash, topic.id))
}
