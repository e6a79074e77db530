//! `DescribeConfigs`, `AlterConfigs` (KIP-133) and `IncrementalAlterConfigs` (KIP-339).

use std::collections::HashSet;

use kafka_protocol::{
    ResponseError,
    messages::{
        AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
        IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
        describe_configs_request::DescribeConfigsResource,
        describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult},
        incremental_alter_configs_response,
    },
};
use sequor_client::{ShorteningPolicy, TopicInfo};

use super::{
    config::TopicConfig, fetch_topic_info, require_manage_permission, settings::config_type,
    topic_lock::with_topic_lock,
};
use crate::kafka::{
    concurrency::map_concurrently,
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result},
};

/// The resource type of a topic's configuration.
const TOPIC_RESOURCE: i8 = 2;
/// The operations of `IncrementalAlterConfigs`.
const SET: i8 = 0;
const RESET: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

pub(in crate::kafka) async fn describe_configs(
    connection: &Connection,
    mut request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    // A repeated resource would repeat all its settings in the response.
    let mut seen = HashSet::new();
    request.resources.retain(|it| seen.insert((it.resource_type, it.resource_name.clone())));
    let describe = |resource: DescribeConfigsResource| async move {
        let settings = describe_config(connection, &resource).await;
        DescribeConfigsResult::default()
            .with_resource_type(resource.resource_type)
            .with_resource_name(resource.resource_name)
            .with_error_code(settings.error_code())
            .with_error_message(settings.error_message())
            .with_configs(settings.unwrap_or_default())
    };
    DescribeConfigsResponse::default().with_results(map_concurrently(request.resources, describe).await)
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
    let mut settings = config.describe_settings(topic.retention_rule.retention);
    settings.retain(|name, _| wanted.is_empty() || wanted.iter().any(|it| it.as_str() == name));
    let described = settings.into_iter().map(|(name, (value, source))| {
        DescribeConfigsResourceResult::default()
            .with_config_type(config_type(&name) as i8)
            .with_name(name.into())
            .with_value(Some(value.into()))
            .with_config_source(source)
            .with_documentation(None)
    });
    Ok(described.collect())
}

/// Replaces all settings, so those that the request omits are reset.
pub(in crate::kafka) async fn replace_configs(
    connection: &Connection,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let mut results = Vec::new();
    for resource in request.resources {
        let replace = |config: &mut TopicConfig| {
            *config = TopicConfig::default();
            resource
                .configs
                .iter()
                .try_for_each(|setting| config.set(&setting.name, setting.value.as_deref()))
        };
        let altered = alter_config(
            connection,
            resource.resource_type,
            &resource.resource_name,
            request.validate_only,
            replace,
        )
        .await;
        results.push(
            alter_configs_response::AlterConfigsResourceResponse::default()
                .with_resource_type(resource.resource_type)
                .with_resource_name(resource.resource_name)
                .with_error_code(altered.error_code())
                .with_error_message(altered.error_message()),
        );
    }
    AlterConfigsResponse::default().with_responses(results)
}

pub(in crate::kafka) async fn alter_configs(
    connection: &Connection,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let mut results = Vec::new();
    for resource in request.resources {
        let update = |config: &mut TopicConfig| {
            resource.configs.iter().try_for_each(|change| match change.config_operation {
                SET => config.set(&change.name, change.value.as_deref()),
                RESET => config.set(&change.name, None),
                operation @ (APPEND | SUBTRACT) => config.change_list(
                    &change.name,
                    change.value.as_deref().unwrap_or_default(),
                    operation == APPEND,
                ),
                other => {
                    Err(KafkaError::new(ResponseError::InvalidRequest, format!("unknown operation {other}")))
                }
            })
        };
        let altered = alter_config(
            connection,
            resource.resource_type,
            &resource.resource_name,
            request.validate_only,
            update,
        )
        .await;
        results.push(
            incremental_alter_configs_response::AlterConfigsResourceResponse::default()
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
    resource_type: i8,
    name: &str,
    validate_only: bool,
    change: impl Fn(&mut TopicConfig) -> Result<()>,
) -> Result<()> {
    if resource_type != TOPIC_RESOURCE {
        return Err(KafkaError::new(ResponseError::InvalidConfig, "in sequor, only topics have settings"));
    }

    require_manage_permission(connection, name).await?;
    if fetch_changed_config(connection, name, &change).await?.is_none() || validate_only {
        return Ok(());
    }
    with_topic_lock(&connection.server, name, store_change(connection, name, &change)).await
}

/// Returns a topic with its settings after a change, or `None` if they stay the same.
async fn fetch_changed_config(
    connection: &Connection,
    name: &str,
    change: &impl Fn(&mut TopicConfig) -> Result<()>,
) -> Result<Option<(TopicInfo, TopicConfig)>> {
    let topic = fetch_topic_info(&connection.user.client, name).await?;
    let before = TopicConfig::load(&connection.server.users.gateway_user.kv, &topic).await?;
    let mut config = before.clone();
    change(&mut config)?;
    Ok((config != before).then_some((topic, config)))
}

async fn store_change(
    connection: &Connection,
    name: &str,
    change: &impl Fn(&mut TopicConfig) -> Result<()>,
) -> Result<()> {
    let Some((mut topic, config)) = fetch_changed_config(connection, name, change).await? else {
        return Ok(());
    };
    let retention = config.retention(topic.retention_rule.retention);
    if retention != topic.retention {
        // Kafka's protocol has no confirmation, so an authorized request counts as one.
        topic =
            connection.user.client.topics().set_retention(name, retention, ShorteningPolicy::Allow).await?;
    }
    config.store(&connection.server.users.gateway_user.kv, &topic).await?;
    connection.server.batch_rules.wait_for(name, config.batch_rules()).await;
    Ok(())
}
