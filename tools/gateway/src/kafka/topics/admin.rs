//! The requests that create, grow, trim and delete topics.

use std::{collections::HashMap, num::NonZeroU32};

use futures_util::future::join_all;
use kafka_protocol::{
    ResponseError,
    messages::{
        CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
        DeleteRecordsRequest, DeleteRecordsResponse, DeleteTopicsRequest, DeleteTopicsResponse, TopicName,
        create_partitions_request::CreatePartitionsTopic,
        create_partitions_response::CreatePartitionsTopicResult,
        create_topics_request::CreatableTopic,
        create_topics_response::{CreatableTopicConfigs, CreatableTopicResult},
        delete_records_request::DeleteRecordsPartition,
        delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult},
        delete_topics_response::DeletableTopicResult,
    },
};
use sequor_client::{
    CallError, Client, Offset, TopicRetention,
    protocol::{
        ChangeTopicRequest, Rejection, TopicChange, TopicId, check_parent_topic_name,
        partition::PARTITIONS_MAX,
    },
};
use uuid::Uuid;

use super::{
    config::{DescribedSettings, TopicConfig},
    fetch_topic_bounds, fetch_topic_by_id, fetch_topic_info, partition_name, require_manage_permission,
    topic_lock::with_topic_lock,
    topic_uuid,
};
use crate::kafka::{
    concurrency::map_concurrently,
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result},
    groups::offset_store,
};

/// Maximum number of attempts to delete a topic while consumers keep committing offsets for it.
const DELETE_ATTEMPTS_MAX: usize = 4;

pub(in crate::kafka) async fn create_topics(
    connection: &Connection,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let mut counts = HashMap::<_, usize>::new();
    request.topics.iter().for_each(|topic| *counts.entry(topic.name.clone()).or_default() += 1);
    let distinct = request.topics.into_iter().filter_map(|topic| Some((counts.remove(&topic.name)?, topic)));
    let create = |(count, topic): (usize, CreatableTopic)| async move {
        let created = match count {
            1 => create_topic(connection, &topic, request.validate_only).await,
            _ => Err(KafkaError::new(ResponseError::InvalidRequest, "the request names this topic twice")),
        };
        let result = CreatableTopicResult::default().with_name(topic.name);
        let result = result.with_error_code(created.error_code()).with_error_message(created.error_message());
        let Ok((id, partitions, settings)) = created else { return result };
        let settings = settings.into_iter().map(|(name, (value, source))| {
            CreatableTopicConfigs::default()
                .with_name(name.into())
                .with_value(Some(value.into()))
                .with_config_source(source)
        });
        result
            .with_topic_id(id)
            .with_num_partitions(partitions.get() as i32)
            .with_replication_factor(1)
            .with_configs(Some(settings.collect()))
    };
    CreateTopicsResponse::default().with_topics(map_concurrently(distinct.collect(), create).await)
}

async fn create_topic(
    connection: &Connection,
    topic: &CreatableTopic,
    validate_only: bool,
) -> Result<(Uuid, NonZeroU32, DescribedSettings)> {
    let client = &connection.user.client;
    let name = topic.name.as_str();
    require_manage_permission(connection, name).await?;
    check_parent_topic_name(name)?;
    check_absent(client, name).await?;

    let partitions = match (topic.num_partitions, topic.assignments.len()) {
        (-1, 0) => connection.server.default_partition_count,
        (-1, assigned) => parse_partition_count(assigned as i32)?,
        (count, 0) => parse_partition_count(count)?,
        _ => {
            return Err(KafkaError::new(
                ResponseError::InvalidRequest,
                "give a number of partitions or assignments, not both",
            ));
        }
    };
    if topic.replication_factor == 0 || topic.replication_factor < -1 {
        return Err(ResponseError::InvalidReplicationFactor.into());
    }

    let mut config = TopicConfig::default();
    for setting in &topic.configs {
        config.set(&setting.name, setting.value.as_deref())?;
    }

    let gateway = &connection.server.users.gateway_user;
    let rules = gateway.client.topics().retention_rules().await?;
    let longest = rules.iter().rfind(|rule| name.starts_with(&rule.prefix));
    let inherited = longest.map_or(TopicRetention::FOREVER, |rule| rule.retention);
    let settings = config.describe_settings(inherited);
    if validate_only {
        return Ok((Uuid::nil(), partitions, settings));
    }

    let create = async {
        check_absent(client, name).await?;
        let created =
            client.topics().create_partitioned(name, config.retention(inherited), partitions).await?;
        config.store(&gateway.kv, &created).await?;
        connection.server.batch_rules.wait_for(name, config.batch_rules()).await;
        Ok(created)
    };
    let created = with_topic_lock(&connection.server, name, create).await?;
    Ok((topic_uuid(connection.server.timeline_hash, created.id), partitions, settings))
}

async fn check_absent(client: &Client, name: &str) -> Result<()> {
    let exists =
        |_| Err(KafkaError::new(ResponseError::TopicAlreadyExists, format!("topic {name} already exists")));
    client.topics().get(name).await?.map_or(Ok(()), exists)
}

fn parse_partition_count(count: i32) -> Result<NonZeroU32> {
    u32::try_from(count).ok().filter(|count| *count <= PARTITIONS_MAX).and_then(NonZeroU32::new).ok_or_else(
        || {
            KafkaError::new(
                ResponseError::InvalidPartitions,
                format!("a topic has 1 to {PARTITIONS_MAX} partitions"),
            )
        },
    )
}

async fn grow_topic(
    connection: &Connection,
    topic: &CreatePartitionsTopic,
    validate_only: bool,
) -> Result<()> {
    let client = &connection.user.client;
    require_manage_permission(connection, &topic.name).await?;
    let existing = fetch_topic_info(client, &topic.name).await?.subtopic_count + 1;
    let wanted = parse_partition_count(topic.count)?;
    if wanted.get() <= existing {
        let text = format!("the topic already has {existing} partitions, and can only get more");
        return Err(KafkaError::new(ResponseError::InvalidPartitions, text));
    }
    if !validate_only {
        client.topics().grow(&topic.name, wanted).await?;
    }
    Ok(())
}

pub(in crate::kafka) async fn create_partitions(
    connection: &Connection,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let mut results = Vec::new();
    for topic in request.topics {
        let checked = grow_topic(connection, &topic, request.validate_only).await;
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
    let by_name = request.topic_names.into_iter().map(|name| (Some(name), Uuid::nil()));
    let wanted = by_name.chain(request.topics.into_iter().map(|topic| (topic.name, topic.topic_id)));
    let results = wanted.map(|(mut name, id)| async move {
        let deleted = async {
            match &name {
                Some(_) if !id.is_nil() => Err(ResponseError::InvalidRequest.into()),
                Some(name) => delete_topic(connection, name, None).await,
                None => {
                    let topic = fetch_topic_by_id(&connection.server, id).await?;
                    if !connection.fetch_permissions().await?.can_describe(&topic.name) {
                        return Err(ResponseError::UnknownTopicId.into());
                    }
                    delete_topic(connection, name.insert(TopicName(topic.name.into())), Some(topic.id)).await
                }
            }
        };
        let deleted = deleted.await;
        DeletableTopicResult::default()
            .with_name(name)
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
        let name = &topic.name;
        let allowed = &check_deletion_allowed(connection, name).await;
        let trim = |partition: DeleteRecordsPartition| async move {
            let first = match allowed {
                Ok(()) => trim_partition(connection, name, &partition).await,
                Err(error) => Err(error.clone()),
            };
            DeleteRecordsPartitionResult::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(first.error_code())
                .with_low_watermark(first.map_or(-1, |first| first.0 as i64))
        };
        let partitions = map_concurrently(topic.partitions, trim).await;
        results.push(DeleteRecordsTopicResult::default().with_name(topic.name).with_partitions(partitions));
    }
    DeleteRecordsResponse::default().with_topics(results)
}

/// Returns `PolicyViolation` for a compacted topic, whose oldest records can be current state.
async fn check_deletion_allowed(connection: &Connection, name: &str) -> Result<()> {
    let topic = fetch_topic_info(&connection.user.client, name).await?;
    if TopicConfig::load(&connection.server.users.gateway_user.kv, &topic).await?.allows_deletion() {
        return Ok(());
    }
    let text = format!("no records of {name} were deleted: first set its cleanup.policy to `compact,delete`");
    Err(KafkaError::new_logged(ResponseError::PolicyViolation, text))
}

/// Trims a partition without regard to its consumer groups, as Kafka does. Returns its first offset.
async fn trim_partition(
    connection: &Connection,
    name: &str,
    partition: &DeleteRecordsPartition,
) -> Result<Offset> {
    let name = partition_name(name, partition.partition_index)?;
    let topic = fetch_topic_bounds(&connection.user.client, &name).await?;
    let before = match partition.offset {
        -1 => topic.end,
        offset if (0..=topic.end.0 as i64).contains(&offset) => Offset(offset as u64),
        _ => return Err(ResponseError::OffsetOutOfRange.into()),
    };
    let request =
        ChangeTopicRequest { name, change: TopicChange::Trim(topic.topic_id.unwrap_or_default(), before) };
    Ok(connection.user.client.call(request).await?.ok_or(ResponseError::UnknownTopicOrPartition)?.first)
}
