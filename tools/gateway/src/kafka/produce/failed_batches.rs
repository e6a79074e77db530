//! The batches that have failed on a connection. They decide how an unknown producer is treated.
//!
//! A batch of an unknown producer has a sequence number other than 0 in three cases:
//!
//! | case | how the gateway recognises it | response |
//! |---|---|---|
//! | an earlier batch has failed | that batch failed on this connection | `UNKNOWN_PRODUCER_ID`. The client resends both |
//! | the producer has expired | otherwise, its id is older than a day | the batch is stored |
//! | an earlier batch is at another gateway, or the producer was deleted | otherwise | `UNKNOWN_PRODUCER_ID` |
//!
//! Kafka stores the batch in all cases, and thereby loses the earlier batch. An error would not do for an expired
//! producer: aiokafka and KafkaJS never recover from it.
//!
//! After the error, the Java client starts a new epoch if the response has a log start offset, and otherwise retries. A
//! new epoch renumbers an earlier batch, which may then be stored twice. The client retries a batch only when no earlier
//! one is outstanding, so only the response to a retry has that offset.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use crate::kafka::wire::record_batch::ProducerSequence;

/// How long a failure is remembered. A client may have sent the retry to another gateway.
const MEMORY: Duration = Duration::from_secs(60);
/// Maximum number of producers and topics whose failures a connection remembers.
const ENTRIES_MAX: usize = 10_000;

/// The topic, the producer id and the epoch.
type Key = (String, i64, i16);

/// For each producer and topic, the sequence number and the time of the earliest batch that has failed.
#[derive(Debug, Default)]
pub(in crate::kafka) struct FailedBatches(Mutex<HashMap<Key, (i32, Instant)>>);

fn key(topic: &str, batch: ProducerSequence) -> Key {
    (topic.to_owned(), batch.producer_id, batch.epoch)
}

impl FailedBatches {
    fn lock(&self) -> MutexGuard<'_, HashMap<Key, (i32, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns by how many records a failed batch precedes this one, or 0 if this one has failed before.
    pub(super) fn distance(&self, topic: &str, batch: ProducerSequence) -> Option<i32> {
        let (failed, at) = *self.lock().get(&key(topic, batch))?;
        // Sequence numbers wrap at 2^31.
        let distance = batch.sequence.wrapping_sub(failed) & i32::MAX;
        (distance <= i32::MAX / 2 && at.elapsed() < MEMORY).then_some(distance)
    }

    /// Records whether a batch was stored.
    pub(super) fn record(&self, topic: &str, batch: ProducerSequence, is_stored: bool) {
        if is_stored {
            let mut entries = self.lock();
            if !entries.is_empty() {
                entries.remove(&key(topic, batch));
            }
        } else if self.distance(topic, batch).is_none_or(|distance| distance == 0) {
            let mut entries = self.lock();
            if entries.len() == ENTRIES_MAX {
                entries.clear();
            }
            entries.insert(key(topic, batch), (batch.sequence, Instant::now()));
        }
    }
}
