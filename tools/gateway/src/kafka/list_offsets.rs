//! `ListOffsets`: the first offset of a topic, its end offset, or the first record at or after a timestamp (KIP-79).

use std::time::Duration;

use futures_util::future::join_all;
use kafka_protocol::{
    ResponseError,
    messages::{
        ListOffsetsRequest, ListOffsetsResponse,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
    },
};
use sequor_client::{Client, Offset, RecordFilter};
use tokio::{sync::Semaphore, time::timeout};

use super::{
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result, check_partition_exists},
    topics::fetch_topic_bounds,
    wire::record_batch::TIMESTAMP_AHEAD_MS_MAX,
};

/// The timestamp that requests the end offset.
const LATEST: i64 = -1;
/// The timestamp that requests the first offset.
const EARLIEST: i64 = -2;
/// The offset or timestamp of a record that does not exist.
const NONE: i64 = -1;
/// Timeout of a search by timestamp. Clients wait 30 s by default.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum number of topics that one request looks up concurrently.
const CONCURRENCY: usize = 16;

pub(super) async fn list_offsets(
    connection: &Connection,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    let permits = &Semaphore::new(CONCURRENCY);
    let topics = request.topics.into_iter().map(|ListOffsetsTopic { name, partitions, .. }| async move {
        let _permit = permits.acquire().await;
        let mut responses = Vec::new();
        for partition in partitions {
            let found = find_offset_and_timestamp(&connection.user.client, &name, &partition).await;
            let (offset, timestamp) = *found.as_ref().unwrap_or(&(NONE, NONE));
            let response =
                ListOffsetsPartitionResponse::default().with_partition_index(partition.partition_index);
            responses.push(
                response.with_error_code(found.error_code()).with_offset(offset).with_timestamp(timestamp),
            );
        }
        ListOffsetsTopicResponse::default().with_name(name).with_partitions(responses)
    });
    ListOffsetsResponse::default().with_topics(join_all(topics).await)
}

/// Returns an offset and the timestamp of its record.
async fn find_offset_and_timestamp(
    client: &Client,
    topic: &str,
    partition: &ListOffsetsPartition,
) -> Result<(i64, i64)> {
    check_partition_exists(partition.partition_index)?;
    let bounds = fetch_topic_bounds(client, topic).await?;
    match partition.timestamp {
        LATEST => Ok((bounds.end.0 as i64, NONE)),
        EARLIEST => Ok((bounds.first.0 as i64, NONE)),
        ..0 => Err(ResponseError::UnsupportedVersion.into()),
        wanted => timeout(SEARCH_TIMEOUT, search_by_timestamp(client, topic, wanted, bounds.end))
            .await
            .unwrap_or_else(|_| {
                let text =
                    format!("the search by timestamp in topic {topic} timed out: seek to an offset instead");
                Err(KafkaError::new_logged(ResponseError::RequestTimedOut, text))
            }),
    }
}

/// Finds the first record before `end` whose timestamp is at least `wanted`. Timestamps are not sorted, but none is far
/// ahead of the time of its append, and the brokers have an index of those times.
async fn search_by_timestamp(client: &Client, topic: &str, wanted: i64, end: Offset) -> Result<(i64, i64)> {
    let from = client.offset_at_in(Some(topic), wanted - TIMESTAMP_AHEAD_MS_MAX).await?;
    let mut tail = client.tail_from_earliest(from..end, RecordFilter::topic(topic)).await?;
    while let Some(batch) = tail.next_batch_before(end).await? {
        let mut records = (batch.first_offset.0..).zip(batch.borrowed_records());
        if let Some((offset, record)) = records.find(|(_, record)| record.timestamp >= wanted) {
            return Ok((offset as i64, record.timestamp));
        }
    }
    Ok((NONE, NONE))
}
