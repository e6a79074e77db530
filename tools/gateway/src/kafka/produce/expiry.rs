//! Deletes the producers of idle Kafka clients. `sweeper.rs` decides when.
//!
//! The brokers cannot deduplicate the retries of a deleted producer. So a producer *expires* only after a day without a
//! batch, like Kafka's `producer.id.expiration.ms`. Near a limit of producer names, it may be *evicted* earlier, but
//! never within [`RETRY_WINDOW_MS`]. A client that still runs then continues as `failed_batches.rs` describes.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use kafka_protocol::ResponseError;
use sequor_client::{
    CallError, Client, Offset,
    protocol::{LimitedResourceKind, ProducerInfo, Rejection, ResourceUsage, RetireRequest, SequenceOutcome},
};

use super::producer_state::{EpochStart, NAME_PREFIX};
use crate::kafka::error::KafkaError;

/// Time after a producer's newest batch, in milliseconds, during which its retries are always deduplicated.
pub(in crate::kafka) const RETRY_WINDOW_MS: i64 = 15 * 60_000;
/// Number of producers that are deleted concurrently.
const CONCURRENT_DELETIONS: usize = 256;

/// Returns whether any Kafka client has a producer.
pub(in crate::kafka) async fn has_producers(client: &Client) -> Result<bool, CallError> {
    let first = client.producers().list(NAME_PREFIX, 2).await?.producers;
    Ok(first.iter().any(|producer| producer.name.starts_with(NAME_PREFIX)))
}

/// Returns how many producers to evict. Eviction starts when three quarters of the cluster's limit or of a principal's
/// share are in use, and ends at one half. The rest is for the producers that are opened in the meantime.
pub(in crate::kafka) fn excess_name_count(usage: &[ResourceUsage]) -> usize {
    let near_limit =
        usage.iter().filter(|it| it.of == LimitedResourceKind::Names && 4 * it.count >= 3 * it.limit);
    near_limit.map(|it| it.count - it.limit / 2).max().unwrap_or(0) as usize
}

/// Deletes up to `count_max` producers of Kafka clients that have no batch at or after the log offset `idle_before`,
/// starting with the one that has been idle longest. Returns their number.
pub(in crate::kafka) async fn delete_idle_producers(
    client: &Client,
    idle_before: Offset,
    count_max: usize,
) -> Result<usize, CallError> {
    let idle = list_idle_producers(client, idle_before).await?;
    let mut remaining = idle.into_iter();
    let mut deleted_count = 0;
    let mut blocking_groups = BTreeSet::new();
    loop {
        let chunk = remaining.by_ref().take(CONCURRENT_DELETIONS.min(count_max - deleted_count));
        let deletions: Vec<_> = chunk.map(|request| try_delete(client, request)).collect();
        if deletions.is_empty() {
            return Ok(deleted_count);
        }
        for rejection in try_join_all(deletions).await? {
            deleted_count += usize::from(rejection.is_none());
            if let Some(rejection @ Rejection::ProducerInUse { group, .. }) = &rejection
                && blocking_groups.insert(group.clone())
            {
                tracing::warn!("cannot delete idle producers of Kafka clients: {rejection}");
            }
        }
    }
}

/// Returns the requests that delete the idle producers unless they write again, in the order of their newest batches.
async fn list_idle_producers(client: &Client, idle_before: Offset) -> Result<Vec<RetireRequest>, CallError> {
    let is_idle = |producer: &&ProducerInfo| {
        producer.name.starts_with(NAME_PREFIX)
            && EpochStart::from_producer_info(producer).is_some()
            && producer.batches.last().is_none_or(|newest| {
                // An open transaction cannot commit without its producers.
                newest.offset < idle_before && !matches!(newest.outcome, SequenceOutcome::Staged { .. })
            })
    };

    let mut idle = Vec::new();
    let mut next = Some(NAME_PREFIX.to_owned());
    while let Some(from) = next.filter(|from| from.starts_with(NAME_PREFIX)) {
        let page = client.producers().list(from, u32::MAX).await?;
        idle.extend(page.producers.iter().filter(is_idle).map(|it| {
            // A producer without a batch has nothing to deduplicate, but its first batch may be in flight.
            let newest = it.batches.last().map_or(idle_before, |newest| newest.offset);
            (newest, RetireRequest { producer: it.id, epoch: it.epoch, delete: true, if_next: Some(it.next) })
        }));
        next = page.next;
    }
    idle.sort_unstable_by_key(|(newest, _)| *newest);
    Ok(idle.into_iter().map(|(_, request)| request).collect())
}

/// Returns the rejection if the producer has been used since it was listed, or if a consumer group needs its name.
async fn try_delete(client: &Client, request: RetireRequest) -> Result<Option<Rejection>, CallError> {
    match client.call(request).await {
        Ok(_) => Ok(None),
        Err(error @ CallError::Rejected(Rejection::PermissionDenied { .. })) => Err(error),
        Err(CallError::Rejected(rejection)) => Ok(Some(rejection)),
        Err(error) => Err(error),
    }
}

/// Converts the error of opening a producer. If no name is free, only a new producer fails. One that `resumes` after
/// its deletion gets an error that clients retry.
pub(super) fn to_open_error(error: CallError, resumes: bool) -> KafkaError {
    let CallError::Rejected(
        full @ (Rejection::TooMany { of: LimitedResourceKind::Names, .. }
        | Rejection::ShareExceeded { of: LimitedResourceKind::Names, .. }),
    ) = &error
    else {
        return error.into();
    };

    let code = if resumes { ResponseError::NotEnoughReplicas } else { ResponseError::PolicyViolation };
    let text = format!(
        "{full}. An idempotent Kafka producer takes one name for each partition, so reuse producers. At this limit, \
         the gateways free such a name about 20 minutes after its last batch"
    );
    KafkaError::new_logged(code, text)
}

#[cfg(test)]
mod tests {
    use sequor_broker::testing::Cluster;
    use sequor_client::{ConsumerGroupState, RecordFilter, stored::StoredValue as _};

    use super::*;
    use crate::kafka::produce::test_producer::TestProducer;

    #[tokio::test]
    async fn a_batch_between_the_listing_and_the_deletion_keeps_its_producer() {
        let cluster = Cluster::start(1).await.unwrap();
        let client = &Client::connect(&cluster.client_config()).await.unwrap();
        let producer = TestProducer::new(client, 0);
        producer.send(None, 0).await.unwrap();

        let idle = list_idle_producers(client, Offset(1)).await.unwrap();
        assert_eq!(producer.send(None, 1).await, Ok(Offset(1)));
        assert!(try_delete(client, idle[0]).await.unwrap().is_some());
        assert_eq!(producer.send(None, 1).await, Ok(Offset(1)), "the retry is still deduplicated");
    }

    #[tokio::test]
    async fn a_group_that_needs_a_producer_is_named_and_keeps_only_that_producer() {
        let cluster = Cluster::start(1).await.unwrap();
        let client = &Client::connect(&cluster.client_config()).await.unwrap();
        let needed = TestProducer::new(client, 0);
        let filter = RecordFilter { producer: Some(needed.name(None)), ..RecordFilter::default() };
        let group = ConsumerGroupState { name: "audit".into(), filter, ..Default::default() };
        client.kv().put(group.storage_key(), group.encode()).await.unwrap();
        needed.send(None, 0).await.unwrap();
        TestProducer::new(client, 0).send(None, 0).await.unwrap();

        assert_eq!(delete_idle_producers(client, Offset(2), 1).await.unwrap(), 1);
        let idle = list_idle_producers(client, Offset(2)).await.unwrap();
        let rejection = try_delete(client, idle[0]).await.unwrap();
        assert!(matches!(rejection, Some(Rejection::ProducerInUse { group, .. }) if group == "audit"));
    }
}
