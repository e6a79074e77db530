//! The batches that have failed on a connection. They decide how an unknown producer is treated.
//!
//! A batch of an unknown producer has a sequence number other than 0 if the producer has expired, or if an earlier
//! batch was refused, lost or delayed. Kafka stores such a batch, and thereby loses or reorders the earlier one. The
//! gateway rejects it, and relies on this: a client *retries* a batch only when it has no earlier one to send.
//!
//! | producer id | first attempt | retry |
//! |---|---|---|
//! | cannot have expired | `UNKNOWN_PRODUCER_ID` | the same, with a log start offset |
//! | may have expired | `NOT_ENOUGH_REPLICAS`, which all clients retry | the batch is stored |
//!
//! A log start offset makes the Java client start a new epoch. That would renumber an earlier batch, and could store it
//! twice. An expired producer never gets `UNKNOWN_PRODUCER_ID`, because aiokafka and KafkaJS do not recover from it.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kafka_protocol::ResponseError;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::producer_id::may_have_expired;
use crate::kafka::{
    error::{KafkaError, Result},
    wire::record_batch::ProducerSequence,
};

/// How long a failure is remembered. A client may have sent the retry to another gateway.
const FAILURE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of producers and partitions whose failures a connection remembers.
const ENTRIES_MAX: usize = 10_000;

/// The hash of the partition, whose name may be invalid and long, the producer id and the epoch.
type Key = (u64, i64, i16);

/// For each producer and partition, the sequence number and the time of the earliest batch that has failed.
#[derive(Debug, Default)]
pub(in crate::kafka) struct FailedBatches(Mutex<HashMap<Key, (i32, Instant)>>);

fn producer_partition_key(partition: &str, batch: ProducerSequence) -> Key {
    (xxh3_64(partition.as_bytes()), batch.producer_id, batch.epoch)
}

impl FailedBatches {
    fn lock(&self) -> MutexGuard<'_, HashMap<Key, (i32, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns by how many records a failed batch precedes this one, or 0 if this one has failed before.
    fn records_since_failure(&self, partition: &str, batch: ProducerSequence) -> Option<i32> {
        let (failed, at) = *self.lock().get(&producer_partition_key(partition, batch))?;
        // Sequence numbers wrap at 2^31.
        let distance = batch.sequence.wrapping_sub(failed) & i32::MAX;
        (distance <= i32::MAX / 2 && at.elapsed() < FAILURE_TTL).then_some(distance)
    }

    /// Returns whether this batch has failed before, and no earlier one has.
    pub(super) fn is_retry_of_first_failure(&self, partition: &str, batch: ProducerSequence) -> bool {
        self.records_since_failure(partition, batch) == Some(0)
    }

    /// Checks that an unknown producer may start with this batch.
    pub(super) fn check_producer_may_start(
        &self,
        partition: &str,
        batch: ProducerSequence,
        now_ms: i64,
    ) -> Result<()> {
        if batch.sequence == 0 {
            Ok(())
        } else if !may_have_expired(batch.producer_id, now_ms) {
            Err(ResponseError::UnknownProducerId.into())
        } else if self.is_retry_of_first_failure(partition, batch) {
            Ok(())
        } else {
            Err(KafkaError::new(
                ResponseError::NotEnoughReplicas,
                "the producer has expired: retry to resume it",
            ))
        }
    }

    /// Records whether a batch was stored.
    pub(super) fn record_outcome(&self, partition: &str, batch: ProducerSequence, is_stored: bool) {
        if is_stored {
            self.lock().remove(&producer_partition_key(partition, batch));
        } else if self.records_since_failure(partition, batch).is_none_or(|distance| distance == 0) {
            let mut entries = self.lock();
            if entries.len() == ENTRIES_MAX {
                entries.clear();
            }
            entries.insert(producer_partition_key(partition, batch), (batch.sequence, Instant::now()));
        }
    }
}
