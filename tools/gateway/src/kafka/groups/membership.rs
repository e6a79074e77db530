//! `FindCoordinator`, and the requests of the classic protocol: `JoinGroup`, `SyncGroup`, `Heartbeat` and `LeaveGroup`.

use std::{ops::RangeInclusive, time::Duration};

use kafka_protocol::{
    ResponseError,
    messages::{
        BrokerId, FindCoordinatorRequest, FindCoordinatorResponse, HeartbeatRequest, HeartbeatResponse,
        JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse, SyncGroupRequest,
        SyncGroupResponse, find_coordinator_response::Coordinator,
        join_group_response::JoinGroupResponseMember, leave_group_response::MemberResponse,
    },
    protocol::StrBytes,
};
use tokio::time::Instant;

use super::{
    authorize_member,
    consumer_group::Subscription,
    consumer_heartbeat::resolve_subscription,
    group::Group,
    group_id::GroupId,
    member::{Caller, Contact, Join, Joined, MemberSession},
};
use crate::kafka::{
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result},
    gateways::responsible_gateway,
    transactions::transactional_id::TransactionalId,
    wire::consumer_protocol::decode_subscription,
};

/// The key types of `FindCoordinator`.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;
/// The allowed session timeouts in milliseconds. Kafka's maximum is the same.
const SESSION_TIMEOUTS_MS: RangeInclusive<i32> = 1000..=1_800_000;

pub(super) fn contact_now(connection: &Connection) -> Contact {
    Contact { connection_liveness: Some(connection.liveness.clone()), ..Contact::default() }
}

pub(super) fn new_member_session(
    connection: &Connection,
    client_id: &str,
    instance_id: Option<&str>,
    (session_timeout_ms, rebalance_timeout_ms): (i32, i32),
) -> MemberSession {
    // Version 0 of `JoinGroup` has no rebalance timeout.
    let duration = |ms: i32| Duration::from_millis(u64::try_from(ms).unwrap_or(session_timeout_ms as u64));
    MemberSession {
        client_id: client_id.to_owned(),
        host: format!("/{}", connection.client_ip),
        instance_id: instance_id.map(str::to_owned),
        session_timeout: duration(session_timeout_ms),
        rebalance_timeout: duration(rebalance_timeout_ms),
        last_contact: contact_now(connection),
    }
}

/// Returns the id of a member that joins for the first time.
pub(super) fn new_member_id(connection: &Connection, client_id: &str) -> String {
    let prefix = &client_id[..client_id.floor_char_boundary(200)];
    format!("{prefix}-{:016x}{:016x}", connection.random(), connection.random())
}

/// From version 4 on, a request has several keys (KIP-699).
pub(in crate::kafka) fn find_coordinator(
    connection: &Connection,
    request: FindCoordinatorRequest,
    version: i16,
) -> FindCoordinatorResponse {
    let find = |key| coordinator_of(connection, request.key_type, key);
    let response = FindCoordinatorResponse::default();
    if version >= 4 {
        return response.with_coordinators(request.coordinator_keys.into_iter().map(find).collect());
    }
    let found = find(request.key);
    response
        .with_error_code(found.error_code)
        .with_error_message(found.error_message)
        .with_node_id(found.node_id)
        .with_host(found.host)
        .with_port(found.port)
}

fn coordinator_of(connection: &Connection, key_type: i8, key: StrBytes) -> Coordinator {
    let found = match key_type {
        GROUP_KEY => GroupId::new(&key).map(|id| id.as_str().to_owned()),
        TRANSACTION_KEY => TransactionalId::new(&key).map(|id| id.as_str().to_owned()),
        _ => Err(ResponseError::InvalidRequest.into()),
    };
    let result = Coordinator::default()
        .with_key(key)
        .with_error_code(found.error_code())
        .with_error_message(found.error_message());
    let Ok(id) = found else { return result.with_node_id(BrokerId(-1)).with_port(-1) };
    let address = responsible_gateway(id.as_str(), &connection.server.gateways.subscribe().borrow()).clone();
    result.with_node_id(address.broker_id()).with_port(address.port.into()).with_host(address.host.into())
}

pub(in crate::kafka) async fn join(
    connection: &Connection,
    request: JoinGroupRequest,
    client_id: &str,
    version: i16,
) -> JoinGroupResponse {
    let has_no_id = request.member_id.is_empty();
    let is_new_member = has_no_id || connection.issued_member_ids.take(&request.member_id);
    let timeouts = (request.session_timeout_ms, request.rebalance_timeout_ms);
    let mut join = Join {
        member_id: if has_no_id {
            new_member_id(connection, client_id)
        } else {
            request.member_id.to_string()
        },
        is_new_member,
        can_skip_assignment: version >= 9,
        subscribed_partitions: None,
        session: new_member_session(connection, client_id, request.group_instance_id.as_deref(), timeouts),
        protocol_type: request.protocol_type.to_string(),
        protocols: request.protocols.into_iter().map(|it| (it.name.to_string(), it.metadata)).collect(),
    };

    let joined = async {
        let (id, permissions) =
            authorize_member(connection, &request.group_id, &request.member_id, -1).await?;
        if !SESSION_TIMEOUTS_MS.contains(&request.session_timeout_ms) {
            return Err(ResponseError::InvalidSessionTimeout.into());
        }
        let coordinator = &connection.server.coordinator;
        let is_classic = coordinator.update_group(&id, |group| group.as_consumer_group().is_none()).await?.0;
        if has_no_id && version >= 4 && join.session.instance_id.is_none() {
            connection.issued_member_ids.insert(join.member_id.clone());
            return Err(ResponseError::MemberIdRequired.into());
        }
        let is_new_static_member = is_new_member && join.session.instance_id.is_some();
        if (!is_classic || is_new_static_member)
            && let Some(mut wanted) =
                join.protocols.first().and_then(|(_, metadata)| decode_subscription(metadata))
        {
            if is_classic {
                // A classic group admits a member regardless of the ACLs of its topics.
                wanted.topics.retain(|topic| permissions.can_describe(topic));
            }
            let subscription = Subscription::for_topics(wanted.topics);
            join.subscribed_partitions =
                Some(resolve_subscription(connection, &permissions, &subscription).await?);
        }

        let attempt = |group: &mut Group| {
            join.session.last_contact.at = Instant::now();
            let joined = group.join(&join);
            join.is_new_member = false;
            joined
        };
        coordinator.poll_group_until_ready(&id, connection, attempt).await
    };

    let joined: Result<Joined> = joined.await;
    let response = JoinGroupResponse::default().with_error_code(joined.error_code());
    let Ok(Joined { generation, protocol, leader_member_id, member_metadata, skip_assignment }) = joined
    else {
        let is_issued = response.error_code == ResponseError::MemberIdRequired.code();
        return response.with_member_id(if is_issued { join.member_id.into() } else { request.member_id });
    };

    let describe = |(id, instance_id, metadata): (String, Option<String>, _)| {
        let member = JoinGroupResponseMember::default().with_member_id(id.into());
        member.with_group_instance_id(instance_id.map(StrBytes::from)).with_metadata(metadata)
    };
    response
        .with_member_id(join.member_id.into())
        .with_generation_id(generation)
        .with_protocol_type(Some(request.protocol_type))
        .with_protocol_name(Some(protocol.into()))
        .with_leader(leader_member_id.into())
        .with_skip_assignment(skip_assignment)
        .with_members(member_metadata.into_iter().map(describe).collect())
}

pub(in crate::kafka) async fn sync(connection: &Connection, request: SyncGroupRequest) -> SyncGroupResponse {
    let member_id = request.member_id.as_str();
    let instance_id = request.group_instance_id.as_deref();
    let caller = Caller { member_id, instance_id, generation: request.generation_id };
    let assignments =
        request.assignments.iter().map(|it| (it.member_id.to_string(), it.assignment.clone())).collect();
    let assignment = async {
        let (id, _) =
            authorize_member(connection, &request.group_id, member_id, request.generation_id).await?;
        let coordinator = &connection.server.coordinator;
        coordinator
            .poll_group_until_ready(&id, connection, |group| {
                group.sync(caller, &assignments, contact_now(connection))
            })
            .await
    };
    let assignment = assignment.await;
    SyncGroupResponse::default()
        .with_error_code(assignment.error_code())
        .with_protocol_type(request.protocol_type)
        .with_protocol_name(request.protocol_name)
        .with_assignment(assignment.unwrap_or_default())
}

pub(in crate::kafka) async fn heartbeat(
    connection: &Connection,
    request: HeartbeatRequest,
) -> HeartbeatResponse {
    let member_id = request.member_id.as_str();
    let instance_id = request.group_instance_id.as_deref();
    let caller = Caller { member_id, instance_id, generation: request.generation_id };
    let handled = async {
        let (id, permissions) =
            authorize_member(connection, &request.group_id, member_id, request.generation_id).await?;
        let coordinator = &connection.server.coordinator;
        // If the coordinator computes the assignments, it also has to notice new partitions.
        let now = Instant::now();
        let inspect = |group: &mut Group| {
            coordinator.account_loaded_group(&connection.user, &id, group);
            group.subscription_and_staleness(member_id, now)
        };
        if let (Some((subscription, true)), _) = coordinator.update_group(&id, inspect).await? {
            let partitions = resolve_subscription(connection, &permissions, &subscription).await?;
            let refresh = |group: &mut Group| {
                group
                    .as_consumer_group()
                    .map(|group| group.set_subscription(member_id, subscription, partitions, now))
            };
            coordinator.update_group_as(Some(&connection.user), &id, refresh).await?;
        }
        Ok(coordinator.update_group(&id, |group| group.heartbeat(caller, contact_now(connection))).await?.0?)
    };
    HeartbeatResponse::default().with_error_code(handled.await.error_code())
}

pub(in crate::kafka) async fn leave(
    connection: &Connection,
    request: LeaveGroupRequest,
    version: i16,
) -> LeaveGroupResponse {
    let remove = async |member_id: &str, instance_id: Option<&str>| -> Result<Result<()>> {
        let (id, _) = authorize_member(connection, &request.group_id, member_id, -1).await?;
        let coordinator = &connection.server.coordinator;
        let (left, _) = coordinator
            .update_group(&id, |group| group.leave(member_id, instance_id, Instant::now()))
            .await?;
        Ok(left.map_err(KafkaError::from))
    };

    let mut response = LeaveGroupResponse::default();
    if version < 3 {
        return response.with_error_code(remove(&request.member_id, None).await.flatten().error_code());
    }

    for member in &request.members {
        let left = match remove(&member.member_id, member.group_instance_id.as_deref()).await {
            Ok(left) => left,
            failed => return LeaveGroupResponse::default().with_error_code(failed.error_code()),
        };
        let result = MemberResponse::default()
            .with_member_id(member.member_id.clone())
            .with_error_code(left.error_code());
        response.members.push(result.with_group_instance_id(member.group_instance_id.clone()));
    }
    response
}
