//! `DescribeTopicPartitions` (KIP-966): the topics of `Metadata`, in pages.

use kafka_protocol::messages::{
    DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, MetadataRequest,
    describe_topic_partitions_response::{
        Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
    },
    metadata_request::MetadataRequestTopic,
    metadata_response::MetadataResponsePartition,
};

use super::metadata::metadata;
use crate::kafka::{connection::Connection, wire::request::ProtocolError};

/// In this version of `Metadata`, an empty list requests all topics, as it does here.
const METADATA_VERSION: i16 = 0;

pub(in crate::kafka) async fn describe_topic_partitions(
    connection: &Connection,
    request: DescribeTopicPartitionsRequest,
) -> Result<DescribeTopicPartitionsResponse, ProtocolError> {
    let wanted =
        request.topics.into_iter().map(|topic| MetadataRequestTopic::default().with_name(Some(topic.name)));
    let lookup = MetadataRequest::default()
        .with_topics(Some(wanted.collect()))
        .with_allow_auto_topic_creation(false)
        .with_include_topic_authorized_operations(true);
    let mut topics = metadata(connection, lookup, METADATA_VERSION).await?.topics;
    let start = request.cursor.unwrap_or_default();
    topics.retain(|topic| topic.name.as_ref() >= Some(&start.topic_name));
    topics.sort_by_cached_key(|topic| topic.name.clone());

    let mut response = DescribeTopicPartitionsResponse::default();
    let mut room = request.response_partition_limit.max(1) as usize;
    for mut topic in topics {
        let name = topic.name.unwrap_or_default();
        topic.partitions.retain(|it| name != start.topic_name || it.partition_index >= start.partition_index);
        response.next_cursor = topic.partitions.get(room).map(|next| {
            Cursor::default().with_topic_name(name.clone()).with_partition_index(next.partition_index)
        });
        topic.partitions.truncate(room);
        room -= topic.partitions.len();
        if topic.error_code != 0 || !topic.partitions.is_empty() {
            response.topics.push(
                DescribeTopicPartitionsResponseTopic::default()
                    .with_name(Some(name))
                    .with_topic_authorized_operations(topic.topic_authorized_operations)
                    .with_topic_id(topic.topic_id)
                    .with_error_code(topic.error_code)
                    .with_partitions(topic.partitions.into_iter().map(describe_partition).collect()),
            );
        }
        if response.next_cursor.is_some() {
            break;
        }
    }
    Ok(response)
}

fn describe_partition(partition: MetadataResponsePartition) -> DescribeTopicPartitionsResponsePartition {
    DescribeTopicPartitionsResponsePartition::default()
        .with_partition_index(partition.partition_index)
        .with_leader_id(partition.leader_id)
        .with_replica_nodes(partition.replica_nodes)
        .with_isr_nodes(partition.isr_nodes)
        .with_eligible_leader_replicas(Some(Vec::new()))
        .with_last_known_elr(Some(Vec::new()))
}
