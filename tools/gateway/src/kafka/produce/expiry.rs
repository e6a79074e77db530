//! Deletes the producers of Kafka clients that have been idle for a day, like Kafka's `producer.id.expiration.ms`.
//!
//! A key holds the time and the end offset of the log at the last sweep. A day later, one gateway replaces it, and
//! deletes the producers without a batch since that offset. So a producer is deleted after one to two idle days.

use std::time::Duration;

use futures_util::future::try_join_all;
use sequor_client::{
    CallError, CasResult, Client, KvError, Offset,
    protocol::{ProducerInfo, Rejection},
    stored::StoredValue as _,
};
use tokio::time::sleep;

use super::idempotent::{EpochStart, NAME_PREFIX};
use crate::kafka::{
    stored::{PRODUCER_SWEEP, ProducerSweep},
    transactions,
};
use crate::server::error_response::format_error_chain;

/// Minimum time between two sweeps, in milliseconds.
const SWEEP_INTERVAL_MS: i64 = 24 * 3_600_000;
/// Interval between two checks whether a sweep is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Number of random bits in a producer id. The bits above them hold the hour in which it was assigned, and are never 0.
const RANDOM_BITS: u32 = 47;
const HOURS_PERIOD: i64 = (1 << (63 - RANDOM_BITS)) - 1;
const HOUR_MS: i64 = 3_600_000;

/// Returns a new producer id.
pub(in crate::kafka) fn new_producer_id(now_ms: i64) -> i64 {
    let hour = 1 + (now_ms / HOUR_MS).rem_euclid(HOURS_PERIOD);
    hour << RANDOM_BITS | rand::random_range(0..1_i64 << RANDOM_BITS)
}

/// Returns whether a producer id is old enough for a sweep to have deleted it. The clocks may differ by an hour.
pub(super) fn may_have_expired(producer_id: i64, now_ms: i64) -> bool {
    let hour = producer_id >> RANDOM_BITS;
    let age_hours = (1 + now_ms / HOUR_MS - hour).rem_euclid(HOURS_PERIOD);
    hour > 0 && (SWEEP_INTERVAL_MS / HOUR_MS - 1..HOURS_PERIOD - 1).contains(&age_hours)
}

/// Sweeps whenever it is due. Never returns.
pub(in crate::kafka) async fn run_expiry_sweeps(client: &Client) {
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Err(error) = async { sweep_if_due(client, client.time_ms().await?).await }.await {
            tracing::warn!(
                "cannot delete the producers of idle Kafka clients: {}",
                format_error_chain(&error)
            );
        }
    }
}

async fn sweep_if_due(client: &Client, now_ms: i64) -> Result<(), KvError> {
    let kv = client.kv();
    let has_transactional_ids = transactions::expiry::has_transactional_ids(&kv).await?;
    let first = client.producers().list(NAME_PREFIX, 2).await?.producers;
    if !has_transactional_ids && !first.iter().any(|producer| producer.name.starts_with(NAME_PREFIX)) {
        return Ok(());
    }

    let end = client.end().await?.end;
    let key = PRODUCER_SWEEP.key("last");
    let stored = kv.get(key.clone()).await?;
    let last = stored.as_ref().map(ProducerSweep::decode).transpose()?;
    if last.is_some_and(|last| now_ms - last.at_ms < SWEEP_INTERVAL_MS) {
        return Ok(());
    }

    let value = ProducerSweep { at_ms: now_ms, log_end: end }.encode();
    let replaced = match stored {
        Some(stored) => kv.update(key, value, stored.modified).await?,
        None => kv.create(key, value).await?,
    };
    if let (CasResult::Written { .. }, Some(last)) = (replaced, last) {
        delete_idle_producers(client, last.log_end).await?;
        if has_transactional_ids {
            transactions::expiry::sweep(&kv, now_ms).await?;
        }
    }
    Ok(())
}

/// Deletes the producers of Kafka clients that have no batch at or after the log offset `idle_before`.
async fn delete_idle_producers(client: &Client, idle_before: Offset) -> Result<(), CallError> {
    let is_idle = |producer: &ProducerInfo| {
        producer.name.starts_with(NAME_PREFIX)
            && EpochStart::from_producer_info(producer).is_some()
            && producer.batches.last().is_none_or(|newest| newest.offset < idle_before)
    };

    let mut next = Some(NAME_PREFIX.to_owned());
    while let Some(from) = next.filter(|from| from.starts_with(NAME_PREFIX)) {
        let page = client.producers().list(from, u32::MAX).await?;
        let deletions = page.producers.iter().filter(|it| is_idle(it)).map(async |producer| {
            match client.producers().delete(&producer.name).await {
                // A consumer group still needs the name.
                Err(CallError::Rejected(Rejection::ProducerInUse { .. })) => Ok(false),
                deleted => deleted,
            }
        });
        try_join_all(deletions.collect::<Vec<_>>()).await?;
        next = page.next;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sequor_broker::testing::Cluster;
    use sequor_client::{
        Record,
        protocol::{
            Epoch, ProducerId, Sequence,
            batch::{Batch, BatchBuilder},
        },
    };

    use super::*;
    use crate::kafka::{
        produce::idempotent::reload_producer_and_append, wire::record_batch::ProducerSequence,
    };

    #[test]
    fn a_producer_id_tells_whether_it_may_have_expired() {
        let assigned_ms = 1_800_000_000_000;
        let id = new_producer_id(assigned_ms);
        let after = [-1, 0, 22, 24, 20_000].map(|hours| may_have_expired(id, assigned_ms + hours * HOUR_MS));
        assert_eq!((id >= 0, after), (true, [false, false, false, true, true]));
        assert!(!may_have_expired(9, assigned_ms), "no gateway has assigned it");
    }

    #[tokio::test]
    async fn only_kafka_producers_that_were_idle_for_a_whole_interval_are_deleted() {
        let cluster = Cluster::start(1).await.unwrap();
        let client = &Client::connect(&cluster.client_config()).await.unwrap();
        let append = async |name, sequence| {
            let mut batch = BatchBuilder::new();
            let sequence = ProducerSequence { producer_id: 1, epoch: 0, sequence, is_transactional: false };
            batch.push(&Record::new("x")).unwrap();
            let batch = Batch::parse(batch.seal(ProducerId(0), Epoch(0), Sequence(0))).unwrap();
            reload_producer_and_append(client, name, sequence, batch, Ok(()), None).await.unwrap();
        };

        let names_after_sweep = async |now_ms| {
            sweep_if_due(client, now_ms).await.unwrap();
            Vec::from_iter(
                client.producers().list("", 10).await.unwrap().producers.into_iter().map(|it| it.name),
            )
        };

        client.producer("kafka/native").open().await.unwrap();
        append("kafka/busy", 0).await;
        append("kafka/idle", 0).await;
        assert_eq!(names_after_sweep(0).await.len(), 3);

        append("kafka/busy", 1).await;
        assert_eq!(names_after_sweep(SWEEP_INTERVAL_MS - 1).await.len(), 3);
        assert_eq!(names_after_sweep(SWEEP_INTERVAL_MS).await, ["kafka/busy", "kafka/native"]);
    }
}
