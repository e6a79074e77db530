//! Subscribing to the log from an offset.

use std::{iter, num::NonZeroU32};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    InvalidRequestPart, Offset, ProducerId, Rejection, RemovalId, SUBTOPIC_SEPARATOR, StoredBatch,
    StreamKind, TopicId, TopicPrefix,
    batch::Batch,
    check_topic_name,
    limits::{KEY_PREFIX_BYTES_MAX, check_limit, check_producer_name},
    partition,
};

/// Subscribes to the log from an offset. It must be the first frame of its own stream.
///
/// If the filter names a topic, all offsets of the subscription and of its deliveries are that topic's. A topic that
/// does not exist yet is read like an empty one.
///
/// The broker skips batches in which no record matches the filter. A delivery may therefore have gaps or no batches,
/// and its `next` says how far the broker has scanned. Batches are delivered whole, so the client applies the filter
/// again. Once a subscription has caught up, the broker reports skipped batches only about once per second.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribeRequest {
    /// The first offset to deliver.
    pub from: Offset,
    /// Selects the records to deliver.
    pub filter: RecordFilter,
    /// An offset that the reader waits for. The broker reports its progress as soon as the log has reached it.
    pub progress_at: Option<Offset>,
    /// The id of the filter's topic, if the reader knows it. The subscription fails if that topic was deleted.
    pub topic_id: Option<TopicId>,
}

impl SubscribeRequest {
    /// Subscribes to all records from the given offset.
    #[must_use]
    pub fn all(from: Offset) -> Self {
        Self::filtered(from, RecordFilter::default())
    }

    /// Subscribes to the records that match a filter, from the given offset.
    #[must_use]
    pub fn filtered(from: Offset, filter: RecordFilter) -> Self {
        Self { from, filter, progress_at: None, topic_id: None }
    }
}

/// One hash partition of the log. All records with the same key are in the same partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HashPartition {
    /// The partition number, from 0 to `of` - 1.
    pub number: u32,
    /// The total number of partitions.
    pub of: NonZeroU32,
}

impl HashPartition {
    /// Returns whether a record is in this partition: whether the CRC-32 of its key modulo `of` equals `number`. A
    /// record without a key uses its offset instead of the CRC-32.
    #[must_use]
    pub fn contains(&self, key: Option<&[u8]>, offset: Offset) -> bool {
        Self::number_for_record(key, offset, self.of) == self.number
    }

    /// Returns the partition number of a record, given `of` partitions.
    #[must_use]
    #[doc(hidden)]
    pub fn number_for_record(key: Option<&[u8]>, offset: Offset, of: NonZeroU32) -> u32 {
        if of == NonZeroU32::MIN {
            return 0;
        }
        let dividend = key.map_or(offset.0, |key| crc32fast::hash(key).into());
        (dividend % u64::from(of.get())) as u32
    }
}

/// Selects the records that match all of the conditions that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordFilter {
    /// Matches the records of this producer. A trailing `*` matches a name prefix. A session is written as `#` and its
    /// id.
    pub producer: Option<String>,
    /// Matches the records whose key has this prefix.
    pub keys: Option<Bytes>,
    /// Matches the records of this partition.
    pub partition: Option<HashPartition>,
    /// Reads this topic instead of the whole log. The reader's offsets are then the topic's own.
    pub topic: Option<String>,
    /// Whether the reader wants `topic` alone although it has subtopics. The subscription fails otherwise.
    pub omits_subtopics: bool,
    /// Reads the topics with this prefix instead of the whole log. It excludes `topic`.
    pub topic_prefix: Option<TopicPrefix>,
    /// A reader of several topics skips the records of the removals up to this one. It fails if a later removal may
    /// have taken a record that it has not read. A reader of one topic skips nothing.
    pub last_skipped_removal: RemovalId,
}

impl RecordFilter {
    /// Returns the filter for all records of one or several topics.
    ///
    /// | name | selects | offsets |
    /// |---|---|---|
    /// | `orders` | this topic. The read fails if it has several partitions | the topic's |
    /// | `orders#0`, `orders#1` | one partition | the partition's |
    /// | `orders#*` | all partitions | the log's |
    /// | `account/*` | all topics with this [prefix](TopicPrefix) | the log's |
    #[must_use]
    pub fn topic(name: impl Into<String>) -> Self {
        let name = name.into();
        if let Some(prefix) = name.strip_suffix('*') {
            let prefix = TopicPrefix { prefix: prefix.to_owned() };
            return Self { topic_prefix: Some(prefix), ..Self::default() };
        }
        let stored = partition::stored_name(&name);
        Self { topic: Some(stored.to_owned()), omits_subtopics: stored != name, ..Self::default() }
    }

    /// Returns the filter for the one topic that the brokers list under this name, which may be a partition.
    #[must_use]
    pub fn stored_topic(name: &str) -> Self {
        Self {
            topic: Some(name.to_owned()),
            omits_subtopics: !name.contains(SUBTOPIC_SEPARATOR),
            ..Self::default()
        }
    }

    /// Returns the name that [`RecordFilter::topic`] takes for the same topics, or `None` for the whole log.
    #[must_use]
    pub fn topic_selector(&self) -> Option<String> {
        match (&self.topic, &self.topic_prefix) {
            (Some(name), _) if self.omits_subtopics => Some(format!("{name}#0")),
            (None, Some(TopicPrefix { prefix, .. })) => Some(format!("{prefix}*")),
            (name, _) => name.clone(),
        }
    }

    /// Returns the filter for all records of the same topics.
    #[must_use]
    pub fn without_record_conditions(&self) -> Self {
        Self { producer: None, keys: None, partition: None, ..self.clone() }
    }

    /// Sets [`RecordFilter::last_skipped_removal`]. With [`LogBounds::last_removal`](super::LogBounds::last_removal), a
    /// reader skips what was removed before it started. With [`RemovalId::ALL`], it skips all removed records.
    #[must_use]
    pub fn skipping_removals_up_to(self, last_skipped_removal: RemovalId) -> Self {
        Self { last_skipped_removal, ..self }
    }

    /// Returns whether the filter reads the topic with this stored name.
    #[must_use]
    pub fn selects_topic(&self, name: &str) -> bool {
        self.topic.as_deref().is_none_or(|topic| topic == name)
            && self.topic_prefix.as_ref().is_none_or(|topics| topics.matches(name))
    }

    /// Returns whether the filter names neither a topic nor a prefix.
    #[must_use]
    pub fn selects_all_topics(&self) -> bool {
        self.topic.is_none() && self.topic_prefix.is_none()
    }

    /// Returns whether both filters name the same topic or prefix, or neither names one.
    #[must_use]
    pub fn has_same_topics(&self, other: &Self) -> bool {
        self.topic == other.topic && self.topic_prefix == other.topic_prefix
    }

    /// Returns whether a reader with this filter gets consecutive offsets.
    #[must_use]
    pub fn is_gapless(&self) -> bool {
        self.matches_all() && (self.topic.is_some() || self.last_skipped_removal == RemovalId::NONE)
    }

    /// Returns whether the filter matches every record of its topic, or of the log if it names no topic.
    #[must_use]
    pub fn matches_all(&self) -> bool {
        self.producer.is_none()
            && self.keys.is_none()
            && self.partition.is_none()
            && self.topic_prefix.is_none()
    }

    /// Returns whether the filter matches a record of its topic, or of the log, with this producer, key and offset.
    #[must_use]
    pub fn matches(&self, producer: &str, key: Option<&[u8]>, offset: Offset) -> bool {
        self.matches_producer(producer) && self.matches_key(key, offset)
    }

    fn matches_key(&self, key: Option<&[u8]>, offset: Offset) -> bool {
        self.keys.as_ref().is_none_or(|prefix| key.is_some_and(|key| key.starts_with(prefix)))
            && self.partition.is_none_or(|partition| partition.contains(key, offset))
    }

    /// Returns the producer name if the filter selects exactly one named producer.
    #[must_use]
    pub fn single_producer_name(&self) -> Option<&str> {
        self.producer.as_deref().filter(|name| !name.starts_with('#') && !name.ends_with('*'))
    }

    /// Returns whether the filter matches records of this producer.
    #[must_use]
    pub fn matches_producer(&self, producer: &str) -> bool {
        self.producer.as_ref().is_none_or(|wanted| match wanted.strip_suffix('*') {
            Some(prefix) => producer.starts_with(prefix),
            None => wanted == producer,
        })
    }

    /// Returns whether a batch that starts at offset `first` may contain a matching record. Returns true for an
    /// unreadable batch.
    #[must_use]
    #[doc(hidden)]
    pub fn may_match_batch(&self, producer: &str, batch: &Batch, first: Offset) -> bool {
        if !self.matches_producer(producer) {
            return false;
        }
        if self.keys.is_none() && self.partition.is_none() {
            return true;
        }
        let is_match = |index: u32, key: Option<&[u8]>| self.matches_key(key, first.plus(index.into()));
        batch.decompressed().and_then(|batch| batch.any_key_matches(is_match)).unwrap_or(true)
    }
}

impl Rpc for SubscribeRequest {
    const STREAM: StreamKind = StreamKind::Subscription;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        let RecordFilter { producer, keys, topic, topic_prefix, .. } = &self.filter;
        match topic_prefix {
            Some(_) if topic.is_some() => {
                return Err(Rejection::Malformed { what: InvalidRequestPart::Topic });
            }
            Some(TopicPrefix { prefix, .. }) if !prefix.is_empty() => check_topic_name(prefix)?,
            _ => {}
        }
        topic.as_deref().map_or(Ok(()), check_topic_name)?;
        producer.as_deref().map_or(Ok(()), check_producer_name)?;
        check_limit(InvalidRequestPart::Key, keys.as_ref().map_or(0, Bytes::len), KEY_PREFIX_BYTES_MAX)
    }
}

/// The next batches of a subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionBatches {
    /// The offset up to which the broker has scanned: the end of the last batch in `chunks`, or later if the filter
    /// skipped batches.
    pub next: Offset,
    /// End offset of the log or topic as the broker knows it.
    pub end: Offset,
    /// The id and name of each producer that this subscription has not reported before.
    pub names: Vec<(ProducerId, String)>,
    /// Whole stored batches in offset order, as chunks of the log. The chunk boundaries have no meaning. Batches are
    /// not split, so the first one may start before the requested offset. The chunks are sent as the payload of the
    /// frame.
    #[serde(skip)]
    pub chunks: Vec<Bytes>,
}

impl SubscriptionBatches {
    /// Iterates over the batches. The iterator ends after the first error.
    ///
    /// # Errors
    /// Yields an error if a batch has a malformed or corrupt prefix, or an unknown kind.
    pub fn batches(&self) -> impl Iterator<Item = Result<StoredBatch, Rejection>> {
        let mut chunks = self.chunks.iter().cloned();
        let mut chunk = Bytes::new();
        iter::from_fn(move || {
            while chunk.is_empty() {
                chunk = chunks.next()?;
            }
            let stored = StoredBatch::take_verified(&mut chunk);
            if stored.is_err() {
                chunk.clear();
                chunks = [].iter().cloned();
            }
            Some(stored)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        CompressionCodec, Epoch, ProducerId, Sequence,
        batch::{BatchBuilder, Record},
    };

    #[test]
    fn batch_without_a_matching_record_is_skipped() {
        let batch = |keys: &[&str], codec| {
            let mut builder = BatchBuilder::new().with_codec(codec);
            keys.iter()
                .for_each(|key| builder.push(&Record::new("value").with_key((*key).to_owned())).unwrap());
            Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(0))).unwrap()
        };

        let filter = |producer: Option<&str>, keys: Option<&'static str>| RecordFilter {
            producer: producer.map(str::to_owned),
            keys: keys.map(Bytes::from),
            ..RecordFilter::default()
        };

        for codec in [CompressionCodec::None, CompressionCodec::Lz4] {
            let batch = batch(&["a/1", "b/1"], codec);
            let matches = |filter: RecordFilter| filter.may_match_batch("p", &batch, Offset(0));
            assert!(
                matches(filter(None, None))
                    && matches(filter(Some("p"), None))
                    && matches(filter(None, Some("b/")))
            );
            assert!(!matches(filter(Some("q"), None)) && !matches(filter(None, Some("c"))));
            assert!(!matches(filter(Some("q"), Some("a/"))));
        }

        let keyless = RecordFilter { keys: Some(Bytes::new()), ..RecordFilter::default() };
        let matches = |key| keyless.matches("p", key, Offset(0));
        assert!(!matches(None) && matches(Some(b"")), "a record without a key matches no prefix");
    }

    #[test]
    fn trailing_star_matches_a_producer_name_prefix() {
        let matches = |wanted: &str, producer| {
            let filter = RecordFilter { producer: Some(wanted.to_owned()), ..RecordFilter::default() };
            filter.matches(producer, None, Offset(0))
        };
        assert!(matches("import/*", "import/1") && matches("*", "import/1") && matches("import", "import"));
        assert!(!matches("import/*", "import") && !matches("import", "import/1"));
    }

    #[test]
    fn each_record_is_in_one_partition_determined_by_its_key() {
        let of = NonZeroU32::new(4).unwrap();
        let partitions = |key: Option<&[u8]>, offset| {
            let all =
                (0..4).filter(|number| HashPartition { number: *number, of }.contains(key, Offset(offset)));
            all.collect::<Vec<_>>()
        };

        let mut sizes = [0; 4];
        for number in 0..1000 {
            let key = format!("order {number}");
            let [partition] = partitions(Some(key.as_bytes()), number)[..] else { panic!("{key}") };
            assert_eq!(partitions(Some(key.as_bytes()), number + 1), [partition]);
            assert_eq!(partitions(None, number), [number as u32 % 4]);
            sizes[partition as usize] += 1;
        }

        assert!(sizes.iter().all(|size| (200..300).contains(size)), "{sizes:?}");
        assert_eq!(partitions(Some(b"customer 7"), 0), [1], "programs in other languages rely on it");
    }
}
