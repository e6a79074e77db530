//! `DescribeConfigs`, `AlterConfigs` (KIP-133) and `IncrementalAlterConfigs` (KIP-339).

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
use sequor_client::ShorteningPolicy;

use super::{config::TopicConfig, fetch_topic_info, require_manage_permission};
use crate::kafka::{
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result},
};

/// The resource type of a topic's configuration.
const TOPIC_RESOURCE: i8 = 2;
/// The operations that set a value and that reset it.
const SET: i8 = 0;
const RESET: i8 = 1;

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
    let mut settings = config.describe_settings(topic.retention_rule.retention);
    settings.retain(|name, _| wanted.is_empty() || wanted.iter().any(|it| it.as_str() == name));
    let described = settings.into_iter().map(|(name, (value, source))| {
        DescribeConfigsResourceResult::default()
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
                _ => Err(KafkaError::new(
                    ResponseError::InvalidConfig,
                    "sequor can only set or delete a setting",
                )),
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
    change: impl FnOnce(&mut TopicConfig) -> Result<()>,
) -> Result<()> {
    let client = &connection.user.client;
    let kv = &connection.server.users.gateway_user.kv;
    if resource_type != TOPIC_RESOURCE {
        return Err(KafkaError::new(ResponseError::InvalidConfig, "in sequor, only topics have settings"));
    }

    require_manage_permission(connection, name).await?;
    let mut topic = fetch_topic_info(client, name).await?;
    let before = TopicConfig::load(kv, &topic).await?;
    let mut config = before.clone();
    change(&mut config)?;
    if validate_only || config == before {
        return Ok(());
    }
    let retention = config.retention(topic.retention_rule.retention);
    if retention != topic.retention {
        // Kafka's protocol has no confirmation, so an authorized request counts as one.
        topic = client.topics().set_retention(name, retention, ShorteningPolicy::Allow).await?;
    }
    config.store(kv, &topic).await
}
