//! Maps Kafka's producer ids, epochs and sequence numbers to sequor's producers.
//!
//! Each Kafka producer id has one sequor producer per partition. Kafka's sequence numbers start again in each epoch and
//! wrap at 2^31, but sequor's continue across epochs. So the instance id of sequor's epoch holds an [`EpochStart`]. All
//! gateways derive the same mapping from it, and therefore share that epoch. Only a newer Kafka epoch opens the
//! producer again, which fences the older ones.
//!
//! Invariant: a batch is written only in an epoch whose base is the sequence number at which the epoch started.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

use kafka_protocol::ResponseError;
use sequor_client::{
    CallError, Client,
    protocol::{
        AppendRequest, Epoch, Instance, OpenProducerRequest, ProducerId, ProducerInfo, Rejection, Sequence,
        batch::Batch, limits::NAME_BYTES_MAX,
    },
};
use xxhash_rust::xxh3::xxh3_64;

use super::{append_request, expiry::to_open_error};
use crate::kafka::{
    error::{KafkaError, Result},
    wire::record_batch::ProducerSequence,
};

/// The prefix of the names of the producers.
pub(super) const NAME_PREFIX: &str = "kafka/";
/// The highest bits of an instance id that a gateway has chosen.
const INSTANCE_TAG: u128 = 0x6b_666b;
/// Number of bits for the base in an instance id.
const BASE_BITS: u32 = 56;
/// Number of Kafka's sequence numbers.
const SEQUENCE_PERIOD: u64 = 1 << 31;
/// Number of a producer's newest batches whose retries get their original offsets. Kafka keeps as many.
const RETRIED_BATCHES_MAX: usize = 5;
/// Maximum number of times that one batch reads its producer's state.
pub(super) const ATTEMPTS_MAX: usize = 8;
/// Maximum number of producers whose state a connection caches.
const CACHED_MAX: usize = 10_000;

/// Returns the start of the names of a user's producers.
pub(in crate::kafka) fn user_prefix(user: Option<&str>) -> String {
    format!("{NAME_PREFIX}{}/", user.unwrap_or("local"))
}

/// Returns the name of the producer: `kafka/USER/ID/TOPIC`. A name that would be too long ends with a hash.
pub(super) fn producer_name(user: Option<&str>, producer_id: i64, topic: &str) -> String {
    let name = format!("{}{producer_id}/{topic}", user_prefix(user));
    if name.len() <= NAME_BYTES_MAX {
        return name;
    }
    format!("{}{:016x}", &name[..name.floor_char_boundary(NAME_BYTES_MAX - 16)], xxh3_64(name.as_bytes()))
}

/// Where an epoch of a Kafka producer starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EpochStart {
    kafka_epoch: i16,
    /// Kafka's first sequence number. It is 0, unless the producer had expired.
    first_kafka_sequence: i32,
    /// The sequence number that stands for `first_kafka_sequence`.
    first_native_sequence: Sequence,
}

impl EpochStart {
    /// Returns `None` if no gateway opened the producer.
    pub(super) fn from_producer_info(producer: &ProducerInfo) -> Option<Self> {
        let bits = u128::from_le_bytes(producer.instance.0);
        let fields = bits >> BASE_BITS;
        let first_native_sequence = Sequence(bits as u64 % (1 << BASE_BITS));
        (fields >> 48 == INSTANCE_TAG).then_some(Self {
            kafka_epoch: (fields >> 32) as i16,
            first_kafka_sequence: fields as i32,
            first_native_sequence,
        })
    }

    fn encode_as_instance(self) -> Instance {
        let fields = INSTANCE_TAG << 48
            | u128::from(self.kafka_epoch as u16) << 32
            | u128::from(self.first_kafka_sequence as u32);
        Instance((fields << BASE_BITS | u128::from(self.first_native_sequence.0)).to_le_bytes())
    }
}

/// What a gateway needs to know to append for a producer. It may be outdated: the brokers then reject the batch.
#[derive(Clone, Debug)]
pub(super) struct ProducerState {
    pub(super) id: ProducerId,
    epoch: Epoch,
    epoch_start: EpochStart,
    /// The first sequence numbers of the newest written batches, oldest first.
    recent_batch_sequences: VecDeque<Sequence>,
}

impl ProducerState {
    /// Returns the sequence number that Kafka's stands for: of those that it can, the closest to the newest batch.
    fn to_native_sequence(&self, kafka_sequence: i32) -> Sequence {
        let lowest = self
            .epoch_start
            .first_native_sequence
            .plus((kafka_sequence.wrapping_sub(self.epoch_start.first_kafka_sequence) & i32::MAX) as u64);
        let newest = self.recent_batch_sequences.back().unwrap_or(&self.epoch_start.first_native_sequence);
        let wraps = (newest.0 + SEQUENCE_PERIOD / 2).saturating_sub(lowest.0) / SEQUENCE_PERIOD;
        lowest.plus(wraps * SEQUENCE_PERIOD)
    }

    /// Gives a batch its producer and its sequence numbers.
    pub(super) fn number_batch(&self, batch: Batch, kafka_sequence: i32) -> (Batch, AppendRequest) {
        let first_unacked = *self
            .recent_batch_sequences
            .iter()
            .rev()
            .nth(RETRIED_BATCHES_MAX - 1)
            .unwrap_or(&self.epoch_start.first_native_sequence);
        let batch = batch.with_producer(self.id, self.epoch, self.to_native_sequence(kafka_sequence));
        let request = append_request(&batch, first_unacked);
        (batch, request)
    }

    pub(super) fn record_write(&mut self, first: Sequence) {
        if self.recent_batch_sequences.back().is_none_or(|newest| *newest < first) {
            self.recent_batch_sequences.push_back(first);
            self.recent_batch_sequences
                .drain(..self.recent_batch_sequences.len().saturating_sub(RETRIED_BATCHES_MAX));
        }
    }
}

/// The states of the producers that use one connection, by name.
#[derive(Debug, Default)]
pub(in crate::kafka) struct ProducerCache(Mutex<HashMap<String, ProducerState>>);

impl ProducerCache {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, ProducerState>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the state of a producer if it belongs to this Kafka epoch.
    pub(super) fn get(&self, name: &str, kafka_epoch: i16) -> Option<ProducerState> {
        self.lock().get(name).filter(|state| state.epoch_start.kafka_epoch == kafka_epoch).cloned()
    }

    pub(super) fn remove(&self, name: &str) {
        self.lock().remove(name);
    }

    /// Records a written batch, unless the name now belongs to another producer.
    pub(super) fn record_write(&self, name: &str, id: ProducerId, first: Sequence) {
        if let Some(state) = self.lock().get_mut(name).filter(|state| state.id == id) {
            state.record_write(first);
        }
    }

    pub(super) fn insert(&self, name: String, state: ProducerState) {
        let mut states = self.lock();
        if states.len() == CACHED_MAX {
            states.clear();
        }
        states.insert(name, state);
    }
}

pub(super) fn contention_error() -> KafkaError {
    KafkaError::unavailable("other requests keep changing this producer")
}

/// Reads a producer's state, and opens the producer if this is the first batch of a Kafka epoch.
///
/// # Errors
/// Returns `InvalidProducerEpoch` for an old epoch. Returns `OutOfOrderSequenceNumber` if a new epoch does not start
/// at 0. For an unknown producer, returns the error in `may_start`, if any.
pub(super) async fn load_or_open_producer(
    client: &Client,
    name: &str,
    sequence: ProducerSequence,
    may_start: Result<()>,
) -> Result<ProducerState> {
    let mut current = client.producers().get(name).await?;
    for _ in 0..ATTEMPTS_MAX {
        let first_kafka_sequence = match current
            .as_ref()
            .and_then(|producer| Some((producer, EpochStart::from_producer_info(producer)?)))
        {
            Some((_, epoch_start)) if epoch_start.kafka_epoch > sequence.epoch => {
                return Err(ResponseError::InvalidProducerEpoch.into());
            }
            Some((producer, epoch_start)) if epoch_start.kafka_epoch == sequence.epoch => {
                let of_epoch = producer.batches.iter().filter(|batch| batch.epoch == producer.epoch);
                let recent_batch_sequences: VecDeque<_> = of_epoch.map(|batch| batch.first).collect();
                if producer.next == epoch_start.first_native_sequence || !recent_batch_sequences.is_empty() {
                    return Ok(ProducerState {
                        id: producer.id,
                        epoch: producer.epoch,
                        epoch_start,
                        recent_batch_sequences,
                    });
                }

                // The previous epoch wrote a batch just before it was fenced, so the base is too low.
                epoch_start.first_kafka_sequence
            }
            Some(_) if sequence.sequence != 0 => return Err(ResponseError::OutOfOrderSequenceNumber.into()),
            Some(_) => 0,
            None => may_start.clone().map(|()| sequence.sequence)?,
        };

        let (expected_epoch, first_native_sequence) =
            current.map_or((Epoch(0), Sequence(0)), |it| (it.epoch, it.next));
        let instance =
            EpochStart { kafka_epoch: sequence.epoch, first_kafka_sequence, first_native_sequence }
                .encode_as_instance();
        let open = OpenProducerRequest { name: name.into(), instance, expected_epoch };
        current = match client.call(open).await {
            Err(CallError::Rejected(Rejection::Fenced { .. })) => client.producers().get(name).await?,
            opened => Some(opened.map_err(|error| to_open_error(error, first_kafka_sequence != 0))?),
        };
    }
    Err(contention_error())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_numbers_continue_when_kafkas_wrap() {
        let epoch_start =
            EpochStart { kafka_epoch: 0, first_kafka_sequence: 0, first_native_sequence: Sequence(100) };
        let sequence = |newest: u64, kafka_sequence| {
            let id = ProducerId(1);
            let epoch = Epoch(1);
            let recent_batch_sequences = [Sequence(100 + newest)].into();
            ProducerState { id, epoch, epoch_start, recent_batch_sequences }
                .to_native_sequence(kafka_sequence)
                .0
                - 100
        };
        assert_eq!(sequence(5, 0), 0);
        assert_eq!(sequence(5, i32::MAX), SEQUENCE_PERIOD - 1, "a gap, and not a number before the base");
        assert_eq!(sequence(SEQUENCE_PERIOD - 2, 3), SEQUENCE_PERIOD + 3);
        assert_eq!(
            sequence(SEQUENCE_PERIOD + 3, i32::MAX),
            SEQUENCE_PERIOD - 1,
            "a retry from before the wrap"
        );
        assert_eq!(sequence(7 * SEQUENCE_PERIOD + 3, 9), 7 * SEQUENCE_PERIOD + 9);
    }

    #[test]
    fn long_topics_get_distinct_names_within_the_limit() {
        let [a, b] = ["a", "b"].map(|end| producer_name(Some("shop"), 7, &("x".repeat(248) + end)));
        assert!(a != b && a.len() == NAME_BYTES_MAX && a.starts_with("kafka/shop/7/xxx"));
    }
}
