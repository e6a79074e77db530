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
    KeyRange, Op, RangeQuery, Transaction,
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
    let lags =
        kv.client().groups().lags_in_key_range(GroupId::keys_of_all_groups(kinds::GROUP_OFFSET)).await?;
    let undecodable = lags.undecodable_names();
    let names = lags.items.iter().map(|lag| &lag.group.name).chain(&undecodable);
    let with_offsets = names.filter_map(|name| Some(GroupId::split_group_and_partition(name)?.0)).collect();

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

    let mut groups = Vec::new();
    for name in request.groups {
        let summary = summarize_group(connection, &name).await.map_err(KafkaError::into_coordinator_error);
        let described = DescribedGroup::default().with_group_id(name).with_error_code(summary.error_code());
        groups.push(match summary {
            Ok(Some(GroupSummary { state, protocol_type, protocol, members })) => described
                .with_group_state(state.into())
                .with_protocol_type(protocol_type.into())
                .with_protocol_data(protocol.into())
                .with_members(members.into_iter().map(describe_member).collect()),
            Ok(None) => described.with_group_state("Dead".into()),
            Err(_) => described,
        });
    }
    DescribeGroupsResponse::default().with_groups(groups)
}

/// For any other group, the error makes the client send `DescribeGroups`.
pub(in crate::kafka) async fn describe_consumer_groups(
    connection: &Connection,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut groups = Vec::new();
    for name in request.group_ids {
        let described = async {
            let id = authorize_describe(connection, &name).await?;
            let (described, _) = connection
                .server
                .coordinator
                .update_group(&id, |group| Some(group.as_consumer_group()?.describe()))
                .await?;
            Ok(described.ok_or(ResponseError::GroupIdNotFound)?)
        };
        let described = described.await.map_err(KafkaError::into_coordinator_error);
        let error_code = described.error_code();
        groups.push(described.unwrap_or_default().with_group_id(name).with_error_code(error_code));
    }
    ConsumerGroupDescribeResponse::default().with_groups(groups)
}

async fn authorize_describe(connection: &Connection, name: &str) -> Result<GroupId> {
    let id = GroupId::new(name)?;
    let permissions = connection.fetch_permissions().await?;
    if !permissions.allows(&AclRule::ReadState) {
        permissions.require(&id.required_acl_rule())?;
    }
    Ok(id)
}

/// Returns `None` if the group has neither members nor offsets.
async fn summarize_group(connection: &Connection, name: &str) -> Result<Option<GroupSummary>> {
    let id = authorize_describe(connection, name).await?;
    let (summary, _) = connection.server.coordinator.update_group(&id, |group| group.summary()).await?;
    let exists = !summary.members.is_empty()
        || !offset_store::read_offsets(&connection.user.kv, &id).await?.is_empty();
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
    let first_offset = RangeQuery::new(id.keys_of_all_partitions(kinds::GROUP_OFFSET)).keys_only().limit(1);
    if undecodable.is_none() && kv.all(first_offset).await?.page.items.is_empty() {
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
