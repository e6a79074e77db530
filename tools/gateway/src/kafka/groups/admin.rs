//! `ListGroups`, `DescribeGroups`, `ConsumerGroupDescribe` and `DeleteGroups`.

use std::collections::BTreeSet;

use kafka_protocol::{
    ResponseError,
    messages::{
        self, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DeleteGroupsRequest,
        DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, ListGroupsRequest,
        ListGroupsResponse,
        delete_groups_response::DeletableGroupResult,
        describe_groups_response::{DescribedGroup, DescribedGroupMember},
        list_groups_response::ListedGroup,
    },
    protocol::StrBytes,
};
use sequor_client::{
    KeyRange, Op, Transaction,
    protocol::AclRule,
    stored::{StoredValue as _, kinds},
};

use super::{
    authorize_group,
    coordinator::{group_unchanged_compare, list_stored_groups},
    group::{Group, GroupSummary},
    group_id::GroupId,
    member::MemberSummary,
    offset_store,
};
use crate::kafka::{
    authorized_operations::{self, NOT_REQUESTED},
    concurrency::map_concurrently,
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result},
    gateways::responsible_gateway,
};

pub(in crate::kafka) async fn list(
    connection: &Connection,
    request: ListGroupsRequest,
) -> ListGroupsResponse {
    let matches = |filter: &[StrBytes], value: &str| {
        filter.is_empty() || filter.iter().any(|wanted| wanted.eq_ignore_ascii_case(value))
    };
    let is_wanted = |group: &ListedGroup| {
        matches(&request.states_filter, &group.group_state)
            && matches(&request.types_filter, &group.group_type)
    };
    let groups = list_coordinated_groups(connection).await.map_err(KafkaError::into_coordinator_error);
    let response = ListGroupsResponse::default().with_error_code(groups.error_code());
    response.with_groups(groups.into_iter().flatten().filter(is_wanted).collect())
}

/// Returns the groups that this gateway coordinates and that the user may see. Clients ask every gateway.
async fn list_coordinated_groups(connection: &Connection) -> Result<Vec<ListedGroup>> {
    let server = &connection.server;
    let permissions = connection.fetch_permissions().await?;
    let kv = &server.users.gateway_user.kv;
    let live = server.gateways.subscribe().borrow().clone();
    let with_members: BTreeSet<_> = list_stored_groups(kv).await?.into_iter().collect();
    let with_offsets = offset_store::list_groups_with_offsets(kv).await?;

    let mut listed = Vec::new();
    for id in with_members.union(&with_offsets) {
        let is_visible =
            permissions.allows(&AclRule::ReadState) || permissions.allows(&id.required_acl_rule());
        if is_visible && *responsible_gateway(id.as_str(), &live) == server.gateways.own_address {
            let entry = ListedGroup::default().with_group_id(messages::GroupId(id.kafka_name().into()));
            let stored = if with_members.contains(id) { kv.get(id.members_key()).await? } else { None };
            let Ok(mut group) = stored.as_ref().map_or_else(|| Ok(Group::default()), Group::decode) else {
                listed.push(entry.with_group_type("unknown".into()).with_group_state("Unknown".into()));
                continue;
            };
            let GroupSummary { state, protocol_type, .. } = group.summary();
            let kind = if group.as_consumer_group().is_some() { "consumer" } else { "classic" };
            listed.push(
                entry
                    .with_group_type(kind.into())
                    .with_group_state(state.into())
                    .with_protocol_type(protocol_type.into()),
            );
        }
    }
    Ok(listed)
}

pub(in crate::kafka) async fn describe(
    connection: &Connection,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let describe_member = |member: MemberSummary| {
        DescribedGroupMember::default()
            .with_member_id(member.id.into())
            .with_group_instance_id(member.session.instance_id.map(StrBytes::from))
            .with_client_id(member.session.client_id.into())
            .with_client_host(member.session.host.into())
            .with_member_metadata(member.metadata)
            .with_member_assignment(member.assignment)
    };

    let describe_group = |name: messages::GroupId| async move {
        let mut described = DescribedGroup::default();
        let summary = async {
            let (id, operations) = authorize_describe(connection, &name).await?;
            if request.include_authorized_operations {
                described.authorized_operations = operations;
            }
            summarize_group(connection, &id).await
        };
        let summary = summary.await.map_err(KafkaError::into_coordinator_error);
        let described = described.with_group_id(name).with_error_code(summary.error_code());
        match summary {
            Ok(Some(GroupSummary { state, protocol_type, protocol, members })) => described
                .with_group_state(state.into())
                .with_protocol_type(protocol_type.into())
                .with_protocol_data(protocol.into())
                .with_members(members.into_iter().map(describe_member).collect()),
            Ok(None) => described.with_group_state("Dead".into()),
            Err(_) => described,
        }
    };
    DescribeGroupsResponse::default().with_groups(map_concurrently(request.groups, describe_group).await)
}

/// For any other group, the error makes the client send `DescribeGroups`.
pub(in crate::kafka) async fn describe_consumer_groups(
    connection: &Connection,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut groups = Vec::new();
    for name in request.group_ids {
        let described = async {
            let (id, operations) = authorize_describe(connection, &name).await?;
            let (described, _) = connection
                .server
                .coordinator
                .update_group(&id, |group| Some(group.as_consumer_group()?.describe()))
                .await?;
            let operations = if request.include_authorized_operations { operations } else { NOT_REQUESTED };
            Ok(described.ok_or(ResponseError::GroupIdNotFound)?.with_authorized_operations(operations))
        };
        let described = described.await.map_err(KafkaError::into_coordinator_error);
        let error_code = described.error_code();
        groups.push(described.unwrap_or_default().with_group_id(name).with_error_code(error_code));
    }
    ConsumerGroupDescribeResponse::default().with_groups(groups)
}

/// Returns the id of a group that the user may describe, and the user's authorized operations on it.
async fn authorize_describe(connection: &Connection, name: &str) -> Result<(GroupId, i32)> {
    let id = GroupId::new(name)?;
    let permissions = connection.fetch_permissions().await?;
    if !permissions.allows(&AclRule::ReadState) {
        permissions.require(&id.required_acl_rule())?;
    }
    let operations = authorized_operations::on_group(&permissions, &id.required_acl_rule());
    Ok((id, operations))
}

/// Returns `None` if the group has neither members nor offsets.
async fn summarize_group(connection: &Connection, id: &GroupId) -> Result<Option<GroupSummary>> {
    let (summary, _) = connection.server.coordinator.update_group(id, |group| group.summary()).await?;
    let exists = !summary.members.is_empty() || offset_store::has_offsets(&connection.user.kv, id).await?;
    Ok(exists.then_some(summary))
}

pub(in crate::kafka) async fn delete(
    connection: &Connection,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let mut results = Vec::new();
    for name in request.groups_names {
        let deleted = delete_group(connection, &name).await.map_err(KafkaError::into_coordinator_error);
        results
            .push(DeletableGroupResult::default().with_group_id(name).with_error_code(deleted.error_code()));
    }
    DeleteGroupsResponse::default().with_results(results)
}

async fn delete_group(connection: &Connection, name: &str) -> Result<()> {
    let (id, _) = authorize_group(connection, name).await?;
    let kv = &connection.user.kv;
    // No member can use a group whose members cannot be decoded.
    let undecodable = kv.get(id.members_key()).await?.filter(|item| Group::decode(item).is_err());
    let (is_empty, revision) = match &undecodable {
        Some(item) => (true, item.modified),
        None => connection.server.coordinator.update_group(&id, |group| group.is_empty()).await?,
    };
    if !is_empty {
        return Err(ResponseError::NonEmptyGroup.into());
    }
    if undecodable.is_none() && !offset_store::has_offsets(kv, &id).await? {
        return Err(ResponseError::GroupIdNotFound.into());
    }

    let members = [KeyRange::One(id.members_key()), id.keys_of_all_partitions(kinds::GROUP_MEMBER)];
    let transaction = offset_store::delete_group_ops(&id)
        .into_iter()
        .chain(members.map(Op::delete))
        .fold(Transaction::new().when(group_unchanged_compare(&id, revision)), Transaction::then);
    kv.transact(transaction)
        .await?
        .failed_compare
        .map_or(Ok(()), |_| Err(ResponseError::NonEmptyGroup.into()))
}
