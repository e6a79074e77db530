//! Opening a named producer.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::Rpc;
use crate::{
    Epoch, Instance, Offset, ProducerId, Rejection, Sequence, SequenceOutcome, StreamKind, byte_array_serde,
    limits::{COUNTED_TOPICS_MAX, check_producer_name},
};

/// Opens a named producer with a new epoch, which fences the previous writer (as in Kafka's KIP-98).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenProducerRequest {
    /// The producer's name: 1 to 255 bytes of UTF-8. Names that start with a zero byte are reserved.
    pub name: String,
    /// Identifies the opening client. A retry with the same instance is idempotent.
    pub instance: Instance,
    /// The epoch that the caller expects to be current, or 0 for a new name.
    pub expected_epoch: Epoch,
}

impl Rpc for OpenProducerRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        check_producer_name(&self.name)
    }
}

/// The state of a producer, as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerInfo {
    /// The name of the producer. Empty for a session.
    pub name: String,
    /// The id that identifies the producer in batches.
    pub id: ProducerId,
    /// The current epoch.
    pub epoch: Epoch,
    /// The instance that opened the current epoch.
    pub instance: Instance,
    /// The next sequence number.
    pub next: Sequence,
    /// The most recent batches, oldest first.
    pub batches: Vec<BatchMetadata>,
    /// The most recent half-open ranges of aborted sequence numbers, oldest first.
    pub aborted: Vec<(Sequence, Sequence)>,
    /// Total number of sequence numbers that are known to be aborted.
    pub aborted_count: u64,
    /// A half-open range that includes all sequence numbers that are [staged](SequenceOutcome::Staged) or
    /// [unknown](SequenceOutcome::Unknown), if there are any. Others in the range may be written or aborted.
    pub in_doubt: Option<(Sequence, Sequence)>,
    /// Whether the name is retired, so that it accepts no more writes.
    pub retired: bool,
    /// The annotation of the name. Empty if there is none.
    pub note: String,
    /// The number of committed records in each topic. Empty for a session.
    pub record_counts: TopicRecordCounts,
}

/// How many records a named producer has committed under each topic name, including those that were removed since.
///
/// Only its first [`COUNTED_TOPICS_MAX`] topics are counted. A name is stored as its 64-bit XXH3 hash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicRecordCounts(SmallVec<[(u64, u64); 1]>);

impl TopicRecordCounts {
    /// Returns the count of a topic or of [`UNNAMED_TOPIC`](crate::UNNAMED_TOPIC), or `None` if it is unknown.
    #[must_use]
    pub fn get(&self, topic: &str) -> Option<u64> {
        let wanted = xxh3_64(topic.as_bytes());
        let count = self.iter().find_map(|(hash, count)| (hash == wanted).then_some(count));
        count.or((self.0.len() < COUNTED_TOPICS_MAX).then_some(0))
    }

    /// Returns whether the producer has committed no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the hashes of the names, each with its count.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().copied()
    }

    /// Counts further records of a topic.
    pub fn add(&mut self, topic: &str, record_count: u64) {
        let wanted = xxh3_64(topic.as_bytes());
        if let Some((_, count)) = self.0.iter_mut().find(|(hash, _)| *hash == wanted) {
            *count += record_count;
        } else if self.0.len() < COUNTED_TOPICS_MAX {
            self.0.push((wanted, record_count));
        }
    }
}

/// The metadata that a broker keeps about a batch to deduplicate retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchMetadata {
    /// The sequence number of the first record.
    pub first: Sequence,
    /// Number of records.
    pub count: u32,
    /// The offset of the first record. For a staged batch, it is only a lower bound.
    pub offset: Offset,
    /// The epoch that wrote the batch.
    pub epoch: Epoch,
    /// The digest of the records.
    #[serde(with = "byte_array_serde")]
    pub digest: [u8; 16],
    /// The outcome of the first record, which the others share. Only a staged batch can be other than committed.
    pub outcome: SequenceOutcome,
}
