//! `OffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    time::Instant,
};

use kafka_protocol::{
    ResponseError,
    messages::{
        OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
        OffsetFetchRequest, OffsetFetchResponse, TopicName,
        offset_commit_request::OffsetCommitRequestPartition,
        offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic},
        offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic},
        offset_fetch_response::{
            OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
            OffsetFetchResponseTopic, OffsetFetchResponseTopics,
        },
    },
};
use sequor_client::{
    Transaction,
    protocol::{AclRule, TopicAccess},
};

use super::{
    authorize_group, coordinator::group_unchanged_compare, group::Group, group_id::GroupId, member::Caller,
    offset_store,
};
use crate::kafka::{
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result},
    topics::{fetch_topic_info, partition_name, topic_uuid},
    wire::consumer_protocol::{decode_subscription, group_by_topic},
};

/// Maximum length in bytes of the text that is committed with an offset. Kafka's default is the same.
const METADATA_BYTES_MAX: usize = 4096;
/// Maximum number of attempts to commit while the group keeps changing.
const ATTEMPTS_MAX: usize = 4;

pub(in crate::kafka) async fn commit(
    connection: &Connection,
    request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    let partitions =
        request.topics.iter().flat_map(|topic| topic.partitions.iter().map(|it| (topic.name.as_str(), it)));
    let partitions: Vec<_> = partitions.collect();
    let results = commit_allowed_offsets(connection, &request, &partitions)
        .await
        .map_err(KafkaError::into_coordinator_error);
    let mut codes =
        (0..).map(|index| results.as_ref().map_or(results.error_code(), |each| each[index].error_code()));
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
    partitions: &[(&str, &OffsetCommitRequestPartition)],
) -> Result<Vec<Result<()>>> {
    let user = &connection.user;
    let coordinator = &connection.server.coordinator;
    let (id, permissions) = authorize_group(connection, &request.group_id).await?;
    let member_id = request.member_id.as_str();
    let instance_id = request.group_instance_id.as_deref();
    let caller = Caller { member_id, instance_id, generation: request.generation_id_or_member_epoch };

    let before = offset_store::read_offsets_with_metadata(&user.kv, &id).await?;
    let mut topics = BTreeMap::new();
    let mut validated = Vec::new();
    for &(topic, partition) in partitions {
        let metadata = partition.committed_metadata.as_deref().unwrap_or_default();
        let validate = async {
            permissions.require(&AclRule::Topic(TopicAccess::Read, topic.into()))?;
            let name = partition_name(topic, partition.partition_index)?;
            if metadata.len() > METADATA_BYTES_MAX {
                return Err(ResponseError::OffsetMetadataTooLarge.into());
            }
            // A topic cannot be deleted while it has a committed offset.
            if !before.contains_key(&name) {
                let info = match topics.entry(topic) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => {
                        let found = fetch_topic_info(&user.client, topic).await;
                        new.insert(found.map_err(KafkaError::into_coordinator_error)?)
                    }
                };
                let topic_id = topic_uuid(connection.server.timeline_hash, info.id).as_u128();
                let is_outdated = |group: &mut Group| {
                    group
                        .as_consumer_group()
                        .is_some_and(|it| it.owns_deleted_partition(member_id, &name, topic_id))
                };
                if partition.partition_index > info.subtopic_count as i32
                    || coordinator.update_group(&id, is_outdated).await?.0
                {
                    return Err(ResponseError::UnknownTopicOrPartition.into());
                }
            }
            let commit = (partition.committed_offset, metadata);
            let ops =
                offset_store::commit_ops(&id, &name, commit, before.get(&name), user.client.wall_clock_ms());
            Ok((name, ops))
        };
        validated.push(validate.await);
    }

    for _ in 0..ATTEMPTS_MAX {
        let mut ops_by_partition = BTreeMap::new();
        let (results, revision) = coordinator
            .update_group(&id, |group| {
                let check = |commit: &Result<(String, Vec<_>)>| {
                    let (name, ops) = commit.clone()?;
                    group.validate_offset_commit(caller, &name, Instant::now())?;
                    ops_by_partition.insert(name, ops);
                    Ok(())
                };
                validated.iter().map(check).collect()
            })
            .await?;
        if ops_by_partition.values().all(Vec::is_empty) {
            return Ok(results);
        }

        let fenced = Transaction::new().when(group_unchanged_compare(&id, revision));
        let done = user
            .kv
            .transact(ops_by_partition.into_values().flatten().fold(fenced, Transaction::then))
            .await?;
        if done.failed_compare.is_none() {
            return Ok(results);
        }
        coordinator.invalidate_cached_group(&id, revision).await;
    }
    Err(ResponseError::CoordinatorLoadInProgress.into())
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
        return fetch_group(connection, &request.group_id, topics).await;
    }

    let mut groups = Vec::new();
    for group in request.groups {
        let topics =
            group.topics.map(|topics| topics.into_iter().map(|it| (it.name, it.partition_indexes)).collect());
        groups.push(
            to_batched_response(fetch_group(connection, &group.group_id, topics).await)
                .with_group_id(group.group_id),
        );
    }
    OffsetFetchResponse::default().with_groups(groups)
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

/// Returns the offsets of the `wanted` partitions, or all offsets of the group.
async fn fetch_group(
    connection: &Connection,
    group: &str,
    wanted: Option<Vec<(TopicName, Vec<i32>)>>,
) -> OffsetFetchResponse {
    let committed = async {
        let id = GroupId::new(group)?;
        let permissions = connection.fetch_permissions().await?;
        let kv = &connection.user.kv;
        if permissions.allows(&AclRule::ReadState) && !permissions.allows(&id.required_acl_rule()) {
            return offset_store::read_offsets(kv, &id).await;
        }
        permissions.require(&id.required_acl_rule())?;
        offset_store::read_offsets_with_metadata(kv, &id).await
    };

    let committed = committed.await.map_err(KafkaError::into_coordinator_error);
    let error_code = committed.error_code();
    let committed = committed.unwrap_or_default();
    let wanted = wanted.unwrap_or_else(|| Vec::from_iter(group_by_topic(committed.keys())));
    let topics = wanted.into_iter().map(|(name, indexes)| {
        let partitions = indexes.into_iter().map(|index| {
            let found = partition_name(&name, index).ok().and_then(|name| committed.get(&name));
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
    let mut committed = offset_store::read_offsets(&user.kv, &id).await?;
    if members.is_empty() && committed.is_empty() {
        return Err(ResponseError::GroupIdNotFound.into());
    }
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
