//! `ConsumerGroupHeartbeat`, the only request with which a member takes part in the protocol of KIP-848.

use futures_util::future::try_join_all;
use kafka_protocol::{
    ResponseError,
    messages::{
        ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
        consumer_group_heartbeat_response::{Assignment, TopicPartitions},
    },
};
use sequor_client::protocol::TopicAccess;

use super::{
    authorize_member,
    consumer_group::{Heartbeat, JOIN_EPOCH, Partitions, Subscription, group_by_topic_id},
    group::Group,
    membership::{new_member_id, new_member_session},
};
use crate::kafka::{
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result},
    object_name::compile_pattern,
    topics::{is_kafka_topic, partition_names, topic_uuid},
    user::Permissions,
};

/// The interval between a member's heartbeats. A member learns of a partition at its next heartbeat. librdkafka
/// also uses it as the timeout of a heartbeat, so a shorter one would disconnect members on a busy machine.
const HEARTBEAT_INTERVAL_MS: i32 = 3000;
/// How long a member may stay without a heartbeat. Kafka's default is the same.
const SESSION_TIMEOUT_MS: i32 = 45_000;
/// The names of Kafka's assignors.
const ASSIGNORS: [&str; 2] = ["uniform", "range"];

pub(in crate::kafka) async fn heartbeat(
    connection: &Connection,
    request: ConsumerGroupHeartbeatRequest,
    client_id: &str,
) -> ConsumerGroupHeartbeatResponse {
    let member_id = if request.member_id.is_empty() {
        new_member_id(connection, client_id)
    } else {
        request.member_id.to_string()
    };
    let handled = apply_heartbeat(connection, &request, &member_id, client_id).await;
    let response = ConsumerGroupHeartbeatResponse::default()
        .with_error_code(handled.error_code())
        .with_error_message(handled.error_message());
    let Ok((epoch, assigned)) = handled else { return response };

    // Each change of the assignment starts a new epoch. After an error, a client repeats all fields.
    let needs_assignment = epoch != request.member_epoch || request.rebalance_timeout_ms >= 0;
    let assignment = (needs_assignment && epoch > JOIN_EPOCH).then(|| {
        let topics = group_by_topic_id(&assigned)
            .map(|(id, _, indexes)| TopicPartitions::default().with_topic_id(id).with_partitions(indexes));
        Assignment::default().with_topic_partitions(topics.collect())
    });
    response
        .with_member_id(Some(member_id.into()))
        .with_member_epoch(epoch)
        .with_heartbeat_interval_ms(HEARTBEAT_INTERVAL_MS)
        .with_assignment(assignment)
}

async fn apply_heartbeat(
    connection: &Connection,
    request: &ConsumerGroupHeartbeatRequest,
    member_id: &str,
    client_id: &str,
) -> Result<(i32, Partitions)> {
    let (id, permissions) =
        authorize_member(connection, &request.group_id, &request.member_id, request.member_epoch).await?;
    let coordinator = &connection.server.coordinator;
    if request.server_assignor.as_deref().is_some_and(|name| !ASSIGNORS.contains(&name)) {
        return Err(KafkaError::new(
            ResponseError::UnsupportedAssignor,
            "use the assignor `uniform` or `range`",
        ));
    }

    let timeouts = (SESSION_TIMEOUT_MS, request.rebalance_timeout_ms);
    let session = new_member_session(connection, client_id, request.instance_id.as_deref(), timeouts);
    let inspect = |group: &mut Group| {
        coordinator.account_loaded_group(&connection.user, &id, group);
        group.subscription_and_staleness(member_id, session.last_contact.at)
    };
    let (known, _) = coordinator.update_group(&id, inspect).await?;
    let (known, is_due) =
        known.filter(|_| request.member_epoch != JOIN_EPOCH).unwrap_or((Subscription::default(), true));
    let names =
        request.subscribed_topic_names.as_ref().map(|names| names.iter().map(|it| it.to_string()).collect());
    let wanted = Subscription {
        names: names.unwrap_or_else(|| known.names.clone()),
        pattern: request.subscribed_topic_regex.as_deref().unwrap_or(&known.pattern).to_owned(),
        wants_ranges: request.server_assignor.as_deref().map_or(known.wants_ranges, |name| name == "range"),
    };
    let subscription = if request.member_epoch >= JOIN_EPOCH && (is_due || wanted != known) {
        Some((wanted.clone(), resolve_subscription(connection, &permissions, &wanted).await?))
    } else {
        None
    };

    let owned_partitions = request.topic_partitions.as_ref().map(|owned_partitions| {
        owned_partitions
            .iter()
            .flat_map(|topic| {
                topic.partitions.iter().map(|index| (topic.topic_id.as_u128(), index.cast_unsigned()))
            })
            .collect()
    });

    let heartbeat = Heartbeat {
        member_id: member_id.into(),
        member_epoch: request.member_epoch,
        session,
        subscription,
        owned_partitions,
    };
    let apply = |group: &mut Group| group.consumer_heartbeat(heartbeat);
    Ok(coordinator.update_group_as(Some(&connection.user), &id, apply).await?.0?)
}

/// Returns the partitions that a subscription selects. A pattern selects only topics that the user may read.
pub(super) async fn resolve_subscription(
    connection: &Connection,
    permissions: &Permissions,
    subscription: &Subscription,
) -> Result<Partitions> {
    let server = &connection.server;
    let unavailable = |error| KafkaError::from(error).into_coordinator_error();
    subscription.names.iter().try_for_each(|name| permissions.require_describe(name))?;

    let names = subscription.names.iter().filter(|name| is_kafka_topic(name));
    let lookups: Vec<_> = names.map(|name| connection.user.client.topics().get(name)).collect();
    let mut topics: Vec<_> =
        try_join_all(lookups).await.map_err(unavailable)?.into_iter().flatten().collect();
    if !subscription.pattern.is_empty() {
        let pattern = compile_pattern(&subscription.pattern)?;
        let all = server.users.gateway_user.client.topics().list("").await.map_err(unavailable)?.into_iter();
        topics.extend(all.filter(|it| {
            is_kafka_topic(&it.name)
                && pattern.is_match(&it.name)
                && permissions.allows_topic(TopicAccess::Read, &it.name)
        }));
    }

    let partitions = topics.iter().flat_map(|topic| {
        partition_names(topic).zip(std::iter::repeat(topic_uuid(server.timeline_hash, topic.id).as_u128()))
    });
    Ok(partitions.collect())
}
