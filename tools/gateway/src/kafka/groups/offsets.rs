//! `OffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use kafka_protocol::{
    ResponseError,
    messages::{
        OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
        OffsetFetchRequest, OffsetFetchResponse, TopicName,
        offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic},
        offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic},
        offset_fetch_request::OffsetFetchRequestGroup,
        offset_fetch_response::{
            OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
            OffsetFetchResponseTopic, OffsetFetchResponseTopics,
        },
    },
};
use sequor_client::{
    Transaction,
    protocol::{AclRule, TopicAccess, TopicId},
};
use tokio::time::Instant;

use super::{
    authorize_group, authorize_member, coordinator::group_unchanged_compare, expiry::fetch_refresh_op,
    group::Group, group_id::GroupId, member::Caller, offset_store,
    pending_offsets::fetch_pending_transactions,
};
use crate::kafka::{
    concurrency::map_concurrently,
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result},
    topics::{fetch_topic_info, partition_name, topic_uuid},
    user::Permissions,
    wire::consumer_protocol::{decode_subscription, group_by_topic},
};

/// Maximum length in bytes of the text that is committed with an offset. Kafka's default is the same.
const METADATA_BYTES_MAX: usize = 4096;
/// Maximum number of attempts to commit while the group keeps changing.
const ATTEMPTS_MAX: usize = 4;

/// One offset of an `OffsetCommit` or a `TxnOffsetCommit` request.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestedOffset<'a> {
    pub(super) topic: &'a str,
    pub(super) index: i32,
    pub(super) offset: i64,
    pub(super) metadata: &'a str,
}

/// Returns the names of the requested partitions, without those that cannot exist.
pub(super) fn requested_partitions(requested: &[RequestedOffset<'_>]) -> BTreeSet<String> {
    requested.iter().filter_map(|it| partition_name(it.topic, it.index).ok()).collect()
}

/// Returns the error code of each partition of a commit, in order.
pub(super) fn partition_error_codes(results: Result<Vec<Result<()>>>) -> impl Iterator<Item = i16> {
    let results = results.map_err(KafkaError::into_coordinator_error);
    (0..).map(move |index| results.as_ref().map_or(results.error_code(), |each| each[index].error_code()))
}

pub(in crate::kafka) async fn commit(
    connection: &Connection,
    request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    let requested = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|it| RequestedOffset {
            topic: &topic.name,
            index: it.partition_index,
            offset: it.committed_offset,
            metadata: it.committed_metadata.as_deref().unwrap_or_default(),
        })
    });
    let requested: Vec<_> = requested.collect();
    let mut codes = partition_error_codes(commit_allowed_offsets(connection, &request, &requested).await);
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut codes).map(|(partition, code)| {
            OffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(code)
        });
        OffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}

/// Commits the allowed offsets in one transaction, and returns the result for each partition.
async fn commit_allowed_offsets(
    connection: &Connection,
    request: &OffsetCommitRequest,
    requested: &[RequestedOffset<'_>],
) -> Result<Vec<Result<()>>> {
    let user = &connection.user;
    let coordinator = &connection.server.coordinator;
    let (id, permissions) = authorize_member(
        connection,
        &request.group_id,
        &request.member_id,
        request.generation_id_or_member_epoch,
    )
    .await?;
    let member_id = request.member_id.as_str();
    let instance_id = request.group_instance_id.as_deref();
    let caller = Caller { member_id, instance_id, generation: request.generation_id_or_member_epoch };

    let before = offset_store::read_named_offsets(&user.kv, &id, &requested_partitions(requested)).await?;
    let has_offset = |partition: &str| before.contains_key(partition);
    let validated =
        validate_partitions(connection, &id, &permissions, member_id, requested, has_offset).await;
    let now_ms = user.client.wall_clock_ms();
    // A group with members cannot expire.
    let is_member = caller.generation >= 0;
    let refresh = if is_member { None } else { fetch_refresh_op(&user.kv, &id, &before, now_ms).await? };

    for _ in 0..ATTEMPTS_MAX {
        let mut ops_by_partition = BTreeMap::new();
        let (results, revision) = coordinator
            .update_group(&id, |group| {
                let results = requested.iter().zip(validated.clone()).map(|(it, validated)| {
                    let (name, _) = validated?;
                    group.validate_offset_commit(caller, &name, Instant::now())?;
                    let ops = offset_store::commit_ops(
                        &id,
                        &name,
                        (it.offset, it.metadata),
                        before.get(&name),
                        now_ms,
                    );
                    ops_by_partition.insert(name, ops);
                    Ok(())
                });
                results.collect()
            })
            .await?;
        let refresh = refresh.clone().filter(|_| !ops_by_partition.is_empty());
        let ops: Vec<_> = ops_by_partition.into_values().flatten().chain(refresh).collect();
        if ops.is_empty() {
            return Ok(results);
        }

        let fenced = Transaction::new().when(group_unchanged_compare(&id, revision));
        let done = user.kv.transact(ops.into_iter().fold(fenced, Transaction::then)).await?;
        if done.failed_compare.is_none() {
            return Ok(results);
        }
        coordinator.invalidate_cached_group(&id, revision).await;
    }
    Err(ResponseError::CoordinatorLoadInProgress.into())
}

/// Checks that each partition exists and may be read, and returns its name and the id of its topic. A topic cannot be
/// deleted while it has a committed offset, so it is not looked up for a partition that `has_offset`.
pub(super) async fn validate_partitions(
    connection: &Connection,
    id: &GroupId,
    permissions: &Permissions,
    member_id: &str,
    requested: &[RequestedOffset<'_>],
    has_offset: impl Fn(&str) -> bool,
) -> Vec<Result<(String, Option<TopicId>)>> {
    let mut topics = BTreeMap::new();
    let mut validated = Vec::new();
    for &RequestedOffset { topic, index, metadata, .. } in requested {
        let validate = async {
            permissions.require(&AclRule::Topic(TopicAccess::Read, topic.into()))?;
            let name = partition_name(topic, index)?;
            if metadata.len() > METADATA_BYTES_MAX {
                return Err(ResponseError::OffsetMetadataTooLarge.into());
            }
            if has_offset(&name) {
                return Ok((name, None));
            }

            let info = match topics.entry(topic) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(fetch_topic_info(&connection.user.client, topic).await),
            };
            let info = info.as_ref().map_err(|error| error.clone().into_coordinator_error())?;
            let topic_id = topic_uuid(connection.server.timeline_hash, info.id).as_u128();
            let is_outdated = |group: &mut Group| {
                group
                    .as_consumer_group()
                    .is_some_and(|it| it.owns_deleted_partition(member_id, &name, topic_id))
            };
            if index > info.subtopic_count as i32
                || connection.server.coordinator.update_group(id, is_outdated).await?.0
            {
                return Err(ResponseError::UnknownTopicOrPartition.into());
            }
            Ok((name, Some(info.id)))
        };
        validated.push(validate.await);
    }
    validated
}

/// Any gateway serves this request, because it reads only the cluster. A user with only `read state` gets no metadata.
pub(in crate::kafka) async fn fetch(
    connection: &Connection,
    request: OffsetFetchRequest,
    version: i16,
) -> OffsetFetchResponse {
    if version < 8 {
        let topics = request
            .topics
            .map(|topics| topics.into_iter().map(|it| (it.name, it.partition_indexes)).collect());
        return fetch_group(connection, &request.group_id, topics, request.require_stable).await;
    }

    let fetch_one = |group: OffsetFetchRequestGroup| async move {
        let topics =
            group.topics.map(|topics| topics.into_iter().map(|it| (it.name, it.partition_indexes)).collect());
        let response = fetch_group(connection, &group.group_id, topics, request.require_stable).await;
        to_batched_response(response).with_group_id(group.group_id)
    };
    OffsetFetchResponse::default().with_groups(map_concurrently(request.groups, fetch_one).await)
}

/// Converts a response to the form of version 8, which has several groups (KIP-709).
fn to_batched_response(response: OffsetFetchResponse) -> OffsetFetchResponseGroup {
    let topics = response.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|partition| {
            OffsetFetchResponsePartitions::default()
                .with_partition_index(partition.partition_index)
                .with_committed_offset(partition.committed_offset)
                .with_metadata(partition.metadata)
                .with_error_code(partition.error_code)
        });
        OffsetFetchResponseTopics::default().with_name(topic.name).with_partitions(partitions.collect())
    });
    OffsetFetchResponseGroup::default().with_error_code(response.error_code).with_topics(topics.collect())
}

/// Returns the offsets of the `wanted` partitions, or all offsets of the group. With `requires_stable`, a partition
/// with pending offsets gets `UnstableOffsetCommit`, which clients retry (KIP-447).
async fn fetch_group(
    connection: &Connection,
    group: &str,
    wanted: Option<Vec<(TopicName, Vec<i32>)>>,
    requires_stable: bool,
) -> OffsetFetchResponse {
    let mut unstable = BTreeSet::new();
    let committed = async {
        let id = GroupId::new(group)?;
        let permissions = connection.fetch_permissions().await?;
        let kv = &connection.user.kv;
        let is_monitor =
            permissions.allows(&AclRule::ReadState) && !permissions.allows(&id.required_acl_rule());
        if !is_monitor {
            permissions.require(&id.required_acl_rule())?;
        }
        // The pending offsets are read first. Otherwise both reads could miss a transaction that commits between them.
        if requires_stable {
            let (pending, _) =
                fetch_pending_transactions(&connection.server.users.gateway_user.kv, &id).await?;
            unstable.extend(pending.into_iter().flat_map(|it| it.offsets.0.into_keys()));
        }
        if is_monitor {
            return offset_store::read_offsets(kv, &id).await;
        }
        let Some(wanted) = &wanted else { return offset_store::read_offsets_with_metadata(kv, &id).await };
        let mut partitions = BTreeSet::new();
        for (topic, indexes) in wanted {
            partitions.extend(indexes.iter().filter_map(|index| partition_name(topic, *index).ok()));
        }
        offset_store::read_named_offsets(kv, &id, &partitions).await
    };

    let committed = committed.await.map_err(KafkaError::into_coordinator_error);
    let error_code = committed.error_code();
    let committed = committed.unwrap_or_default();
    let wanted = wanted.unwrap_or_else(|| Vec::from_iter(group_by_topic(committed.keys())));
    let topics = wanted.into_iter().map(|(name, indexes)| {
        let partitions = indexes.into_iter().map(|index| {
            let partition = partition_name(&name, index).unwrap_or_default();
            let is_unstable = unstable.contains(&partition);
            let error_code =
                if is_unstable { ResponseError::UnstableOffsetCommit.code() } else { error_code };
            let found = committed.get(&partition).filter(|_| !is_unstable);
            OffsetFetchResponsePartition::default()
                .with_partition_index(index)
                .with_committed_offset(found.map_or(-1, offset_store::CommittedOffset::offset))
                .with_metadata(Some(found.map(|it| it.metadata.clone()).unwrap_or_default().into()))
                .with_error_code(error_code)
        });
        OffsetFetchResponseTopic::default().with_partitions(partitions.collect()).with_name(name)
    });
    OffsetFetchResponse::default().with_error_code(error_code).with_topics(topics.collect())
}

/// Deletes the offsets of topics to which no member of the group subscribes (KIP-496).
pub(in crate::kafka) async fn delete(
    connection: &Connection,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    let topics = delete_unused_offsets(connection, request).await.map_err(KafkaError::into_coordinator_error);
    OffsetDeleteResponse::default()
        .with_error_code(topics.error_code())
        .with_topics(topics.unwrap_or_default())
}

async fn delete_unused_offsets(
    connection: &Connection,
    request: OffsetDeleteRequest,
) -> Result<Vec<OffsetDeleteResponseTopic>> {
    let user = &connection.user;
    let coordinator = &connection.server.coordinator;
    let (id, permissions) = authorize_group(connection, &request.group_id).await?;
    let (members, revision) = coordinator.update_group(&id, |group| group.summary().members).await?;
    if members.is_empty() && !offset_store::has_offsets(&user.kv, &id).await? {
        return Err(ResponseError::GroupIdNotFound.into());
    }
    let mut named = BTreeSet::new();
    for topic in &request.topics {
        named.extend(
            topic.partitions.iter().filter_map(|it| partition_name(&topic.name, it.partition_index).ok()),
        );
    }
    let mut committed = offset_store::read_named_offsets(&user.kv, &id, &named).await?;
    let mut subscribed = BTreeSet::new();
    for member in members {
        subscribed.extend(decode_subscription(&member.metadata).ok_or(ResponseError::NonEmptyGroup)?.topics);
        subscribed.extend(member.owned_partitions);
    }

    let mut ops = Vec::new();
    let mut results = Vec::new();
    for topic in request.topics {
        let name = topic.name.as_str();
        let existing = match permissions.require(&AclRule::Topic(TopicAccess::Read, name.into())) {
            Ok(()) => fetch_topic_info(&user.client, name).await.map(|it| 0..=it.subtopic_count as i32),
            Err(denied) => Err(denied),
        };
        let mut delete = |index| -> Result<()> {
            if !existing.clone()?.contains(&index) {
                return Err(ResponseError::UnknownTopicOrPartition.into());
            }
            let partition = partition_name(name, index)?;
            if subscribed.contains(name) || subscribed.contains(&partition) {
                return Err(ResponseError::GroupSubscribedToTopic.into());
            }
            if committed.remove(&partition).is_some() {
                ops.extend(offset_store::delete_ops(&id, &partition));
            }
            Ok(())
        };
        let partitions = topic.partitions.iter().map(|it| it.partition_index).map(|index| {
            OffsetDeleteResponsePartition::default()
                .with_partition_index(index)
                .with_error_code(delete(index).error_code())
        });
        results.push(
            OffsetDeleteResponseTopic::default().with_partitions(partitions.collect()).with_name(topic.name),
        );
    }

    let fenced = Transaction::new().when(group_unchanged_compare(&id, revision));
    if !ops.is_empty()
        && user.kv.transact(ops.into_iter().fold(fenced, Transaction::then)).await?.failed_compare.is_some()
    {
        coordinator.invalidate_cached_group(&id, revision).await;
        return Err(ResponseError::CoordinatorLoadInProgress.into());
    }
    Ok(results)
}
