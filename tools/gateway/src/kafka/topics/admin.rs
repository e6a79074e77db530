//! The requests that create, trim and delete topics.

use futures_util::future::join_all;
use kafka_protocol::{
    ResponseError,
    messages::{
        CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
        DeleteRecordsRequest, DeleteRecordsResponse, DeleteTopicsRequest, DeleteTopicsResponse, TopicName,
        create_partitions_response::CreatePartitionsTopicResult,
        create_topics_request::CreatableTopic,
        create_topics_response::{CreatableTopicConfigs, CreatableTopicResult},
        delete_records_request::DeleteRecordsPartition,
        delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult},
        delete_topics_response::DeletableTopicResult,
    },
};
use sequor_client::{
    CallError, Offset,
    protocol::{ChangeTopicRequest, Rejection, TopicChange, TopicId},
};
use uuid::Uuid;

use super::{
    config::TopicConfig, fetch_topic_info, fetch_visible_topics, require_manage_permission, topic_uuid,
};
use crate::kafka::{
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result, check_partition_exists},
    groups::offset_store,
};

/// Maximum number of attempts to delete a topic while consumers keep committing offsets for it.
const DELETE_ATTEMPTS_MAX: usize = 4;

pub(in crate::kafka) async fn create_topics(
    connection: &Connection,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let results = request.topics.into_iter().map(|topic| async move {
        let created = create_topic(connection, &topic, request.validate_only).await;
        let result = CreatableTopicResult::default().with_name(topic.name);
        let result = result.with_error_code(created.error_code()).with_error_message(created.error_message());
        let Ok((id, config)) = created else { return result };
        let settings = config.describe_settings().into_iter().map(|(name, (value, source))| {
            CreatableTopicConfigs::default()
                .with_name(name.into())
                .with_value(Some(value.into()))
                .with_config_source(source)
        });
        result
            .with_topic_id(id)
            .with_num_partitions(1)
            .with_replication_factor(1)
            .with_configs(Some(settings.collect()))
    });
    CreateTopicsResponse::default().with_topics(join_all(results).await)
}

async fn create_topic(
    connection: &Connection,
    topic: &CreatableTopic,
    validate_only: bool,
) -> Result<(Uuid, TopicConfig)> {
    let client = &connection.user.client;
    let name = topic.name.as_str();
    require_manage_permission(connection, name).await?;
    if client.topics().get(name).await?.is_some() {
        return Err(KafkaError::new(
            ResponseError::TopicAlreadyExists,
            format!("topic {name} already exists"),
        ));
    }

    if topic.num_partitions == 0 || topic.num_partitions < -1 {
        return Err(ResponseError::InvalidPartitions.into());
    }
    if topic.replication_factor == 0 || topic.replication_factor < -1 {
        return Err(ResponseError::InvalidReplicationFactor.into());
    }

    let mut config = TopicConfig::default();
    for setting in &topic.configs {
        config.set(&setting.name, setting.value.as_deref())?;
    }

    if validate_only {
        return Ok((Uuid::nil(), config));
    }

    let created = client.topics().create(name, config.retention()).await?;
    let partitions = topic.num_partitions.max(topic.assignments.len() as i32);
    if partitions > 1 {
        tracing::warn!(
            "created topic {name} with one partition, although a Kafka client asked for {partitions}"
        );
    }
    config.store(&connection.server.users.gateway_user.kv, &created).await?;
    Ok((topic_uuid(connection.server.timeline_hash, created.id), config))
}

/// Succeeds without adding partitions, as `CreateTopics` does. Spring sends this request at each start.
pub(in crate::kafka) async fn create_partitions(
    connection: &Connection,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let mut results = Vec::new();
    for topic in request.topics {
        let name = topic.name.as_str();
        let count = topic.count;
        let checked = async {
            require_manage_permission(connection, name).await?;
            fetch_topic_info(&connection.user.client, name).await?;
            if count <= 1 {
                return Err(KafkaError::new(
                    ResponseError::InvalidPartitions,
                    "the topic already has one partition",
                ));
            }
            tracing::warn!("topic {name} keeps its one partition, although a Kafka client asked for {count}");
            Ok(())
        };
        let checked = checked.await;
        let result = CreatePartitionsTopicResult::default().with_name(topic.name);
        results
            .push(result.with_error_code(checked.error_code()).with_error_message(checked.error_message()));
    }
    CreatePartitionsResponse::default().with_results(results)
}

pub(in crate::kafka) async fn delete_topics(
    connection: &Connection,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let has_ids = request.topics.iter().any(|topic| topic.name.is_none());
    let all = &if has_ids { fetch_visible_topics(connection).await } else { Ok(Vec::new()) };
    let by_name = request.topic_names.into_iter().map(|name| (Some(name), Uuid::nil()));
    let wanted = by_name.chain(request.topics.into_iter().map(|topic| (topic.name, topic.topic_id)));
    let results = wanted.map(|(name, id)| async move {
        let found = all.iter().flatten().find(|it| topic_uuid(connection.server.timeline_hash, it.id) == id);
        let deleted = match (&name, found, all) {
            (Some(_), ..) if !id.is_nil() => Err(ResponseError::InvalidRequest.into()),
            (Some(name), ..) => delete_topic(connection, name, None).await,
            (None, Some(topic), _) => delete_topic(connection, &topic.name, Some(topic.id)).await,
            (None, None, Ok(_)) => Err(ResponseError::UnknownTopicId.into()),
            (None, None, Err(error)) => Err(error.clone()),
        };
        DeletableTopicResult::default()
            .with_name(name.or_else(|| Some(TopicName(found?.name.clone().into()))))
            .with_topic_id(id)
            .with_error_code(deleted.error_code())
            .with_error_message(deleted.error_message())
    });
    DeleteTopicsResponse::default().with_responses(join_all(results).await)
}

/// Deletes a topic and, as Kafka does, the offsets that Kafka's groups have committed for it.
async fn delete_topic(connection: &Connection, name: &str, id: Option<TopicId>) -> Result<()> {
    let gateway = &connection.server.users.gateway_user;
    require_manage_permission(connection, name).await?;
    let id = match id {
        Some(id) => id,
        None => fetch_topic_info(&connection.user.client, name).await?.id,
    };
    for _ in 0..DELETE_ATTEMPTS_MAX {
        match connection
            .user
            .client
            .call(ChangeTopicRequest { name: name.into(), change: TopicChange::Delete(id) })
            .await
        {
            Ok(_) => return TopicConfig::delete(&gateway.kv, name).await,
            Err(CallError::Rejected(Rejection::TopicInUse { .. })) => {
                offset_store::delete_topic_offsets(&gateway.kv, name).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(ResponseError::RequestTimedOut.into())
}

pub(in crate::kafka) async fn delete_records(
    connection: &Connection,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let mut results = Vec::new();
    for topic in request.topics {
        let mut partitions = Vec::new();
        for partition in &topic.partitions {
            let first = trim_topic(connection, &topic.name, partition).await;
            partitions.push(
                DeleteRecordsPartitionResult::default()
                    .with_partition_index(partition.partition_index)
                    .with_error_code(first.error_code())
                    .with_low_watermark(first.map_or(-1, |first| first.0 as i64)),
            );
        }
        results.push(DeleteRecordsTopicResult::default().with_name(topic.name).with_partitions(partitions));
    }
    DeleteRecordsResponse::default().with_topics(results)
}

/// Trims a topic without regard to its consumer groups, as Kafka does. Returns the topic's first offset.
async fn trim_topic(
    connection: &Connection,
    name: &str,
    partition: &DeleteRecordsPartition,
) -> Result<Offset> {
    check_partition_exists(partition.partition_index)?;
    let topic = fetch_topic_info(&connection.user.client, name).await?;
    let before = match partition.offset {
        -1 => topic.end,
        offset if (0..=topic.end.0 as i64).contains(&offset) => Offset(offset as u64),
        _ => return Err(ResponseError::OffsetOutOfRange.into()),
    };
    let request = ChangeTopicRequest { name: topic.name, change: TopicChange::Trim(topic.id, before) };
    Ok(connection.user.client.call(request).await?.ok_or(ResponseError::UnknownTopicOrPartition)?.first)
}
