//! `ListOffsets`: the first offset of a partition, its end offset, or the first record at or after a timestamp
//! (KIP-79).

use std::ops::Range;

use futures_util::future::join_all;
use kafka_protocol::{
    ResponseError,
    messages::{
        ListOffsetsRequest, ListOffsetsResponse,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
    },
};
use sequor_client::{
    Client, Offset, RecordFilter,
    protocol::{GetEndRequest, OffsetSpec},
};
use tokio::{sync::Semaphore, time::timeout};

use super::{
    REQUEST_TIMEOUT,
    connection::Connection,
    error::{ErrorFields as _, Result},
    topics::{fetch_topic_bounds, partition_name},
};

/// The timestamp that requests the end offset.
const LATEST: i64 = -1;
/// The timestamp that requests the first offset.
const EARLIEST: i64 = -2;
/// The timestamp that requests the record with the highest timestamp (KIP-734).
const MAX_TIMESTAMP: i64 = -3;
/// The timestamps that request the first local offset and the last one in tiered storage (KIP-405, KIP-1005).
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
/// The offset or timestamp of a record that does not exist.
const NONE: i64 = -1;
/// Maximum number of topics that one request looks up concurrently.
const CONCURRENCY: usize = 16;

pub(super) async fn list_offsets(
    connection: &Connection,
    request: ListOffsetsRequest,
    version: i16,
) -> ListOffsetsResponse {
    let permits = &Semaphore::new(CONCURRENCY);
    let topics = request.topics.into_iter().map(|ListOffsetsTopic { name, partitions, .. }| async move {
        let _permit = permits.acquire().await;
        let mut responses = Vec::new();
        for partition in partitions {
            let found = find_offset_and_timestamp(&connection.user.client, &name, &partition, version).await;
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
    version: i16,
) -> Result<(i64, i64)> {
    let name = &partition_name(topic, partition.partition_index)?;
    let bounds = fetch_topic_bounds(client, name).await?;
    let found = match (partition.timestamp, version) {
        (LATEST, _) => Some((bounds.end, NONE)),
        (EARLIEST, _) | (EARLIEST_LOCAL, 8..) => Some((bounds.first, NONE)),
        (MAX_TIMESTAMP, 7..) => find_max_timestamp(client, name, bounds.first..bounds.end).await?,
        (LATEST_TIERED, 9..) => None,
        (..0, _) => return Err(ResponseError::UnsupportedVersion.into()),
        (wanted, _) => find_timestamp(client, name, wanted, bounds.first..bounds.end).await?,
    };
    Ok(found.map_or((NONE, NONE), |(offset, timestamp)| (offset.0 as i64, timestamp)))
}

/// Returns the offset and the timestamp of the first record in a range with at least this timestamp. The brokers find
/// its batch in their index.
async fn find_timestamp(
    client: &Client,
    name: &str,
    timestamp: i64,
    offsets: Range<Offset>,
) -> Result<Option<(Offset, i64)>> {
    let mut from = offsets.start;
    loop {
        let at = OffsetSpec::RecordTimestamp { timestamp, from };
        let candidate = client.call(GetEndRequest { at, topic: Some(name.to_owned()) }).await?.end;
        if !(from..offsets.end).contains(&candidate) {
            return Ok(None);
        }

        let read = async {
            let mut tail =
                client.tail_from_earliest(candidate..offsets.end, RecordFilter::stored_topic(name)).await?;
            tail.next_raw_batch_before(offsets.end).await
        };
        let read = timeout(REQUEST_TIMEOUT, read).await.map_err(|_| ResponseError::RequestTimedOut)?;
        let Some(batch) = read? else { return Ok(None) };
        let mut records = (batch.first_offset.0..).zip(batch.borrowed_records());
        if let Some((offset, record)) = records.find(|(_, record)| record.timestamp >= timestamp) {
            return Ok(Some((Offset(offset), record.timestamp)));
        }
        from = batch.end_offset();
    }
}

/// Finds the first record with the highest timestamp, by a binary search over the timestamps.
async fn find_max_timestamp(
    client: &Client,
    name: &str,
    mut offsets: Range<Offset>,
) -> Result<Option<(Offset, i64)>> {
    let mut highest = None;
    // A record without a timestamp has -1. Kafka returns it if no record has a higher one.
    let mut untested = NONE..i64::MAX;
    while !untested.is_empty() {
        let middle = untested.start.midpoint(untested.end - 1);
        match find_timestamp(client, name, middle, offsets.clone()).await? {
            Some((offset, timestamp)) => {
                highest = Some((offset, timestamp));
                untested.start = timestamp.saturating_add(1);
                offsets.start = offset;
            }
            None => untested.end = middle,
        }
    }
    Ok(highest)
}
