//! `ListOffsets`: the first offset of a partition, its end offset, or the first record at or after a timestamp
//! (KIP-79).

use std::{collections::BTreeSet, ops::Range, time::Duration};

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
    Client, Kv, Offset, RecordFilter,
    protocol::{GetEndRequest, OffsetSpec},
};
use tokio::{sync::Semaphore, time::timeout};

use super::{
    REQUEST_TIMEOUT,
    connection::Connection,
    error::{ErrorFields as _, Result},
    topics::{config::TopicConfig, fetch_topic_bounds, partition_name},
    transactions::barrier::wait_for_open_transactions,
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
/// The isolation level whose end offset includes open transactions in Kafka. It is the default.
const READ_UNCOMMITTED: i8 = 0;
/// Maximum number of partitions that one request looks up concurrently.
const CONCURRENCY: usize = 16;
/// The first version whose clients retry `OFFSET_NOT_AVAILABLE` (KIP-207). Streams and Connect use a later one.
const BARRIER_VERSION_MIN: i16 = 5;
/// Maximum time that a request without a timeout waits for open transactions. Some clients give up after 10 s.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that any request waits for them. By default, Java's clients disconnect after 30 s.
const BARRIER_TIMEOUT_MAX: Duration = Duration::from_secs(25);

pub(super) async fn list_offsets(
    connection: &Connection,
    request: ListOffsetsRequest,
    version: i16,
) -> ListOffsetsResponse {
    let permits = &Semaphore::new(CONCURRENCY);
    let blocked = &wait_for_barrier(connection, &request, version, permits).await;
    let find = async |topic: &str, partition: &ListOffsetsPartition| {
        let _permit = permits.acquire().await;
        let name = partition_name(topic, partition.partition_index)?;
        let found = find_offset_and_timestamp(&connection.user.client, &name, partition, version).await?;
        if partition.timestamp == LATEST && blocked.contains(&name) {
            return Err(ResponseError::OffsetNotAvailable.into());
        }
        Ok(found)
    };

    let mut topics = Vec::new();
    for topic in &request.topics {
        let lookups: Vec<_> = topic.partitions.iter().map(|partition| find(&topic.name, partition)).collect();
        topics.push(join_all(lookups));
    }
    let found = join_all(topics).await;
    ListOffsetsResponse::default().with_topics(request.topics.iter().zip(found).map(to_response).collect())
}

fn to_response((topic, found): (&ListOffsetsTopic, Vec<Result<(i64, i64)>>)) -> ListOffsetsTopicResponse {
    let partitions = topic.partitions.iter().zip(found).map(|(partition, found)| {
        let (offset, timestamp) = *found.as_ref().unwrap_or(&(NONE, NONE));
        ListOffsetsPartitionResponse::default()
            .with_partition_index(partition.partition_index)
            .with_error_code(found.error_code())
            .with_offset(offset)
            .with_timestamp(timestamp)
    });
    ListOffsetsTopicResponse::default().with_name(topic.name.clone()).with_partitions(partitions.collect())
}

/// Waits for the open transactions on the compacted partitions whose `read_uncommitted` end offset is requested.
/// Returns the partitions for which that takes too long, or fails.
async fn wait_for_barrier(
    connection: &Connection,
    request: &ListOffsetsRequest,
    version: i16,
    permits: &Semaphore,
) -> BTreeSet<String> {
    if request.isolation_level != READ_UNCOMMITTED || version < BARRIER_VERSION_MIN {
        return BTreeSet::new();
    }
    let kv = &connection.server.users.gateway_user.kv;
    let lookups: Vec<_> =
        request.topics.iter().map(|topic| compacted_partitions(kv, topic, permits)).collect();
    let mut partitions: BTreeSet<_> = join_all(lookups).await.into_iter().flatten().collect();
    if partitions.is_empty() {
        return partitions;
    }

    // From version 10 on, the request has the client's timeout (KIP-1075).
    let client_timeout_ms = u64::try_from(request.timeout_ms).ok().filter(|ms| version >= 10 && *ms > 0);
    let wait = client_timeout_ms
        .map_or(BARRIER_TIMEOUT, |ms| BARRIER_TIMEOUT_MAX.min(Duration::from_millis(ms / 2)));
    let Ok(permissions) = connection.fetch_permissions().await else { return partitions };
    // The brokers reject the lookup of the others.
    partitions.retain(|partition| permissions.can_describe(partition));
    let blocked = tokio::select! {
        biased;
        blocked = wait_for_open_transactions(kv, &partitions, wait) => blocked.ok(),
        () = connection.liveness.closed() => None,
    };
    blocked.unwrap_or(partitions)
}

/// Returns the partitions whose end offset is requested, unless the topic is known not to be compacted.
async fn compacted_partitions(kv: &Kv, topic: &ListOffsetsTopic, permits: &Semaphore) -> Vec<String> {
    let _permit = permits.acquire().await;
    let ends = topic.partitions.iter().filter(|it| it.timestamp == LATEST);
    let names: Vec<_> = ends.filter_map(|it| partition_name(&topic.name, it.partition_index).ok()).collect();
    let is_compacted =
        !names.is_empty() && TopicConfig::may_be_compacted(kv, &topic.name).await.unwrap_or(true);
    if is_compacted { names } else { Vec::new() }
}

/// Returns an offset and the timestamp of its record.
async fn find_offset_and_timestamp(
    client: &Client,
    name: &str,
    partition: &ListOffsetsPartition,
    version: i16,
) -> Result<(i64, i64)> {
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

/// Finds the first record with the highest timestamp. The search starts at the timestamp of the last record, which is
/// usually the highest. It then alternates between the next higher timestamp and a binary search.
async fn find_max_timestamp(
    client: &Client,
    name: &str,
    mut offsets: Range<Offset>,
) -> Result<Option<(Offset, i64)>> {
    if offsets.is_empty() {
        return Ok(None);
    }
    let last = find_timestamp(client, name, i64::MIN, Offset(offsets.end.0 - 1)..offsets.end).await?;
    let mut highest = None;
    // A record without a timestamp has -1. Kafka returns it if no record has a higher one.
    let mut untested = last.map_or(NONE, |(_, timestamp)| timestamp.clamp(NONE, i64::MAX - 1))..i64::MAX;
    for step in 0.. {
        if untested.is_empty() {
            break;
        }
        let bisects = step > 1 && step % 2 == 0;
        let probe = if bisects { untested.start.midpoint(untested.end - 1) } else { untested.start };
        match find_timestamp(client, name, probe, offsets.clone()).await? {
            Some((offset, timestamp)) => {
                highest = Some((offset, timestamp));
                untested.start = timestamp.saturating_add(1);
                offsets.start = offset;
            }
            None => untested.end = probe,
        }
    }
    Ok(highest)
}
