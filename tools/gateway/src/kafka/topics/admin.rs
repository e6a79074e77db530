//! The requests that create, describe, alter, trim and delete topics.

use futures_util::future::join_all;
use kafka_protocol::{
    ResponseError,
    messages::{
        CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
        DeleteRecordsRequest, DeleteRecordsResponse, DeleteTopicsRequest, DeleteTopicsResponse,
        DescribeConfigsRequest, DescribeConfigsResponse, IncrementalAlterConfigsRequest,
        IncrementalAlterConfigsResponse,
        create_partitions_response::CreatePartitionsTopicResult,
        create_topics_request::CreatableTopic,
        create_topics_response::CreatableTopicResult,
        delete_records_request::DeleteRecordsPartition,
        delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult},
        delete_topics_response::DeletableTopicResult,
        describe_configs_request::DescribeConfigsResource,
        describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult},
        incremental_alter_configs_request::AlterConfigsResource,
        incremental_alter_configs_response::AlterConfigsResourceResponse,
    },
};
use sequor_client::{
    CallError, Offset,
    protocol::{AclRule, ChangeTopicRequest, Rejection, TopicAccess, TopicChange},
};

use super::{config::TopicConfig, fetch_topic_info};
use crate::kafka::{
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result, check_partition_exists},
    groups::offset_store,
};

/// The resource type of a topic's configuration.
const TOPIC_RESOURCE: i8 = 2;
/// The source of a setting that was set for the topic, and that of a default.
const TOPIC_SOURCE: i8 = 1;
const DEFAULT_SOURCE: i8 = 5;
/// The operations that set a value and that reset it.
const SET: i8 = 0;
const RESET: i8 = 1;
/// Maximum number of attempts to delete a topic while consumers keep committing offsets for it.
const DELETE_ATTEMPTS_MAX: usize = 4;

async fn require_manage_permission(connection: &Connection, topic: &str) -> Result<()> {
    connection.fetch_permissions().await?.require(&AclRule::Topic(TopicAccess::Manage, topic.into()))
}

pub(in crate::kafka) async fn create_topics(
    connection: &Connection,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let results = request.topics.into_iter().map(|topic| async move {
        let created = create_topic(connection, &topic, request.validate_only).await;
        let result = CreatableTopicResult::default().with_name(topic.name);
        result.with_error_code(created.error_code()).with_error_message(created.error_message())
    });
    CreateTopicsResponse::default().with_topics(join_all(results).await)
}

async fn create_topic(connection: &Connection, topic: &CreatableTopic, validate_only: bool) -> Result<()> {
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
        if !config.set(&setting.name, setting.value.as_deref())? {
            tracing::info!("topic {name} ignores the setting {}", setting.name.escape_debug());
        }
    }

    if validate_only {
        return Ok(());
    }

    let created = client.topics().create(name, config.retention()).await?;
    let partitions = topic.num_partitions.max(topic.assignments.len() as i32);
    if partitions > 1 {
        tracing::warn!(
            "created topic {name} with one partition, although a Kafka client asked for {partitions}"
        );
    }
    config.store(&connection.server.users.gateway_user.kv, &created).await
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
    let results = request.topic_names.into_iter().map(|name| async move {
        let deleted = delete_topic(connection, &name).await;
        DeletableTopicResult::default().with_name(Some(name)).with_error_code(deleted.error_code())
    });
    DeleteTopicsResponse::default().with_responses(join_all(results).await)
}

/// Deletes a topic and, as Kafka does, the offsets that Kafka's groups have committed for it.
async fn delete_topic(connection: &Connection, name: &str) -> Result<()> {
    let gateway = &connection.server.users.gateway_user;
    require_manage_permission(connection, name).await?;
    for _ in 0..DELETE_ATTEMPTS_MAX {
        match connection.user.client.topics().delete(name).await {
            Ok(true) => return TopicConfig::delete(&gateway.kv, name).await,
            Ok(false) => return Err(ResponseError::UnknownTopicOrPartition.into()),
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

pub(in crate::kafka) async fn describe_configs(
    connection: &Connection,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let mut results = Vec::new();
    for resource in request.resources {
        let settings = describe_config(connection, &resource).await;
        results.push(
            DescribeConfigsResult::default()
                .with_resource_type(resource.resource_type)
                .with_resource_name(resource.resource_name)
                .with_error_code(settings.error_code())
                .with_error_message(settings.error_message())
                .with_configs(settings.unwrap_or_default()),
        );
    }
    DescribeConfigsResponse::default().with_results(results)
}

/// Returns the settings of a topic. Other resources, such as brokers, have none.
async fn describe_config(
    connection: &Connection,
    resource: &DescribeConfigsResource,
) -> Result<Vec<DescribeConfigsResourceResult>> {
    if resource.resource_type != TOPIC_RESOURCE {
        return Ok(Vec::new());
    }

    connection.fetch_permissions().await?.require_describe(&resource.resource_name)?;
    let topic = fetch_topic_info(&connection.user.client, &resource.resource_name).await?;
    let config = TopicConfig::load(&connection.server.users.gateway_user.kv, &topic).await?;
    let wanted = resource.configuration_keys.as_deref().unwrap_or_default();
    let entries = config
        .describe_settings()
        .into_iter()
        .filter(|(name, ..)| wanted.is_empty() || wanted.contains(&(*name).into()));

    let describe = |(name, value, is_set): (&'static str, String, bool)| {
        DescribeConfigsResourceResult::default()
            .with_name(name.into())
            .with_value(Some(value.into()))
            .with_config_source(if is_set { TOPIC_SOURCE } else { DEFAULT_SOURCE })
    };
    Ok(entries.map(describe).collect())
}

pub(in crate::kafka) async fn alter_configs(
    connection: &Connection,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let mut results = Vec::new();
    for resource in request.resources {
        let altered = alter_config(connection, &resource, request.validate_only).await;
        results.push(
            AlterConfigsResourceResponse::default()
                .with_resource_type(resource.resource_type)
                .with_resource_name(resource.resource_name)
                .with_error_code(altered.error_code())
                .with_error_message(altered.error_message()),
        );
    }
    IncrementalAlterConfigsResponse::default().with_responses(results)
}

async fn alter_config(
    connection: &Connection,
    resource: &AlterConfigsResource,
    validate_only: bool,
) -> Result<()> {
    let client = &connection.user.client;
    let kv = &connection.server.users.gateway_user.kv;
    let name = &resource.resource_name;
    let unsupported = || {
        let text =
            "sequor can only set or delete `retention.ms`, `retention.bytes` and `cleanup.policy` of a topic";
        KafkaError::new(ResponseError::InvalidConfig, text)
    };
    if resource.resource_type != TOPIC_RESOURCE {
        return Err(unsupported());
    }

    require_manage_permission(connection, name).await?;
    let mut config = TopicConfig::load(kv, &fetch_topic_info(client, name).await?).await?;
    for change in &resource.configs {
        let value = change.value.as_deref().filter(|_| change.config_operation == SET);
        if ![SET, RESET].contains(&change.config_operation) || !config.set(&change.name, value)? {
            return Err(unsupported());
        }
    }

    if validate_only {
        return Ok(());
    }
    config.store(kv, &client.topics().set_retention(name, config.retention()).await?).await
}
