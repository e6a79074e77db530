//! Matches the records of a batch against many filters at once.
//!
//! The filters are indexed by topic, producer name and record key, so a filter that matches nothing in a batch costs
//! nothing.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
    ops::Bound,
};

use super::{
    BatchPosition, ConsumerGroupState, GROUP_HEADER, HashPartition, Offset, RecordFilter, batch::Batch,
};

/// Terminates an exact name, so that it is not a prefix of another name. This byte never occurs in UTF-8.
const END_OF_NAME: &[u8] = &[0xff];

/// An index of filters that matches a batch against all of them at once. Each filter has a unique `Id`.
///
/// Invariant: no map or set within the index has an empty value.
#[derive(Debug, PartialEq, Eq)]
pub struct FilterSet<Id = usize> {
    /// The keys are those of [`topic_name_prefix`].
    by_topic: BTreeMap<Vec<u8>, FiltersByProducer<Id>>,
}

/// The filters with the same topic, indexed by producer pattern.
type FiltersByProducer<Id> = BTreeMap<Vec<u8>, FiltersByKeyPrefix<Id>>;

/// Filters that match the producer and the topic of a batch.
struct Candidate<'a, Id> {
    filters: &'a FiltersByKeyPrefix<Id>,
    /// Whether the filters name exactly one topic.
    has_topic: bool,
    /// The batch's first offset, as the filters count it.
    first: Offset,
}

/// The filters with the same producer pattern, indexed by key prefix.
#[derive(Debug, PartialEq, Eq)]
struct FiltersByKeyPrefix<Id> {
    without_key_prefix: FiltersByPartition<Id>,
    by_key_prefix: BTreeMap<Vec<u8>, FiltersByPartition<Id>>,
}

/// The filters with the same producer pattern and key prefix, indexed by partition count and partition number.
type FiltersByPartition<Id> = BTreeMap<NonZeroU32, BTreeMap<u32, BTreeSet<Id>>>;

/// Returns the entries of a map whose keys are prefixes of `text`, longest first.
pub fn entries_prefixing<'a, K: Borrow<[u8]> + Ord, V>(
    map: &'a BTreeMap<K, V>,
    text: &[u8],
) -> impl Iterator<Item = (&'a K, &'a V)> {
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        let (lowest, _) = map.first_key_value()?;
        while let Some(longest) = rest.take().filter(|longest| lowest.borrow() <= *longest) {
            let (key, value) =
                map.range::<[u8], _>((Bound::Unbounded, Bound::Included(longest))).next_back()?;
            let stored: &[u8] = key.borrow();
            let common = longest.iter().zip(stored).take_while(|(a, b)| a == b).count();
            if common == stored.len() {
                rest = common.checked_sub(1).map(|shorter| &longest[..shorter]);
                return Some((key, value));
            }
            // No stored prefix of the text is longer than the common part: it would sort after the entry that was
            // found.
            rest = Some(&longest[..common]);
        }
        None
    })
}

/// Returns the prefix that all terminated names of a filter's producers have.
fn producer_name_prefix(filter: &RecordFilter) -> Vec<u8> {
    let producer = filter.producer.as_deref().unwrap_or("*");
    match producer.strip_suffix('*') {
        Some(prefix) => prefix.into(),
        None => [producer.as_bytes(), END_OF_NAME].concat(),
    }
}

/// Returns a topic's name with delimiters. The first one tells a prefix of all topics from a filter without a topic,
/// and the separator lets the prefix `NAME#` match `NAME`.
fn terminated_topic_name(name: &str) -> Vec<u8> {
    [b"#", name.as_bytes(), b"#", END_OF_NAME].concat()
}

/// Returns the prefix that all terminated names of a filter's topics have. It is empty for the whole log.
fn topic_name_prefix(filter: &RecordFilter) -> Vec<u8> {
    match (&filter.topic, &filter.topic_prefix) {
        (Some(name), _) => terminated_topic_name(name),
        (None, Some(topics)) => [b"#", topics.prefix.as_bytes()].concat(),
        (None, None) => Vec::new(),
    }
}

fn partition_of(filter: &RecordFilter) -> HashPartition {
    filter.partition.unwrap_or(HashPartition { number: 0, of: NonZeroU32::MIN })
}

/// Removes an item from the value at `key` with `remove`, and then the whole entry if `remove` reports it as empty.
fn remove_nested_and_prune<K: Borrow<Q> + Ord, Q: Ord + ?Sized, V>(
    map: &mut BTreeMap<K, V>,
    key: &Q,
    remove: impl FnOnce(&mut V) -> bool,
) -> bool {
    if map.get_mut(key).is_some_and(remove) {
        map.remove(key);
    }
    map.is_empty()
}

/// The records of a batch that match one filter. Never empty.
#[derive(Debug, Default)]
pub struct MatchedRecordOffsets {
    /// The offsets of the matching records, in ascending order. They are topic offsets if the filter names a topic.
    pub offsets: Vec<Offset>,
    /// For each consumer group, the offsets of the matching records that were derived from that group's own output. A
    /// group without a topic skips them, so that it does not loop.
    pub own_output_by_group: BTreeMap<Vec<u8>, Vec<Offset>>,
}

impl MatchedRecordOffsets {
    /// Returns the offsets of the matching records that the given group must process.
    pub fn offsets_for_group(&self, group: &ConsumerGroupState) -> impl Iterator<Item = Offset> {
        let skipped = group.skipped_provenance().and_then(|name| self.own_output_by_group.get(name));
        let skipped = skipped.map_or(&[][..], Vec::as_slice);
        self.offsets.iter().copied().filter(|offset| skipped.binary_search(offset).is_err())
    }
}

impl<Id> Default for FilterSet<Id> {
    fn default() -> Self {
        Self { by_topic: BTreeMap::new() }
    }
}

impl FilterSet {
    /// Builds the index for these filters. The ID of a filter is its position in the list.
    pub fn new<'a>(filters: impl IntoIterator<Item = &'a RecordFilter>) -> Self {
        let mut set = Self::default();
        filters.into_iter().enumerate().for_each(|(index, filter)| set.insert(index, filter));
        set
    }
}

impl<Id: Copy + Ord> FilterSet<Id> {
    /// Returns whether the index has no filter.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_topic.is_empty()
    }

    /// Adds a filter.
    pub fn insert(&mut self, id: Id, filter: &RecordFilter) {
        let by_producer = self.by_topic.entry(topic_name_prefix(filter)).or_default();
        let by_key = by_producer.entry(producer_name_prefix(filter)).or_insert_with(|| FiltersByKeyPrefix {
            without_key_prefix: BTreeMap::new(),
            by_key_prefix: BTreeMap::new(),
        });
        let by_partition = match &filter.keys {
            Some(keys) => by_key.by_key_prefix.entry(keys.to_vec()).or_default(),
            None => &mut by_key.without_key_prefix,
        };
        let HashPartition { number, of } = partition_of(filter);
        by_partition.entry(of).or_default().entry(number).or_default().insert(id);
    }

    /// Removes a filter that was added with this ID. Does nothing if there is none.
    pub fn remove(&mut self, id: Id, filter: &RecordFilter) {
        let HashPartition { number, of } = partition_of(filter);
        let from_partitions = |by_partition: &mut FiltersByPartition<Id>| {
            remove_nested_and_prune(by_partition, &of, |by_number| {
                remove_nested_and_prune(by_number, &number, |ids| ids.remove(&id) && ids.is_empty())
            })
        };
        let from_keys = |by_key: &mut FiltersByKeyPrefix<Id>| {
            match &filter.keys {
                Some(keys) => remove_nested_and_prune(&mut by_key.by_key_prefix, &keys[..], from_partitions),
                None => from_partitions(&mut by_key.without_key_prefix),
            };
            by_key.by_key_prefix.is_empty() && by_key.without_key_prefix.is_empty()
        };

        remove_nested_and_prune(&mut self.by_topic, &topic_name_prefix(filter), |by_producer| {
            remove_nested_and_prune(by_producer, &producer_name_prefix(filter), from_keys)
        });
    }

    /// Returns the matches of each filter in a batch at this position. The batch must have been validated.
    #[must_use]
    pub fn match_batch(
        &self,
        producer: &str,
        batch: &Batch,
        position: &BatchPosition,
    ) -> BTreeMap<Id, MatchedRecordOffsets> {
        let mut all = BTreeMap::<_, MatchedRecordOffsets>::new();
        let mut candidates = self.candidate_filters(producer, batch.topic(), position);
        // A reader of a whole topic skips no record, so the batch need not be decompressed for it.
        for Candidate { filters, first, .. } in
            candidates.extract_if(.., |it| it.has_topic && !it.filters.needs_keys())
        {
            for id in filters.matching_filters(None, first).flatten() {
                all.entry(*id)
                    .or_default()
                    .offsets
                    .extend((0..batch.record_count()).map(|index| first.plus(index.into())));
            }
        }

        let Some(Ok(batch)) = (!candidates.is_empty()).then(|| batch.decompressed()) else { return all };
        for (index, record) in (0..).zip(batch.records().into_borrowed().flatten()) {
            for Candidate { filters, first, .. } in &candidates {
                let offset = first.plus(index);
                for id in filters.matching_filters(record.key, offset).flatten() {
                    let matches = all.entry(*id).or_default();
                    matches.offsets.push(offset);
                    for group in record
                        .headers()
                        .filter(|(name, _)| *name == GROUP_HEADER)
                        .flat_map(|(_, group)| group)
                    {
                        let skipped = matches.own_output_by_group.entry(group.to_vec()).or_default();
                        if skipped.last() != Some(&offset) {
                            skipped.push(offset);
                        }
                    }
                }
            }
        }
        all
    }

    /// Returns the filters that match any record of a batch at this position. The batch must have been validated. The
    /// cost is linear in the number of records plus matching filters, not in their product.
    #[must_use]
    pub fn matching_filters(&self, producer: &str, batch: &Batch, position: &BatchPosition) -> BTreeSet<Id> {
        let mut all = BTreeSet::new();
        let mut candidates = self.candidate_filters(producer, batch.topic(), position);
        for Candidate { filters, first, .. } in candidates.extract_if(.., |it| !it.filters.needs_keys()) {
            all.extend(filters.matching_filters(None, first).flatten());
        }

        let Some(Ok(batch)) = (!candidates.is_empty()).then(|| batch.decompressed()) else { return all };
        let _validated = batch.any_key_matches(|index, key| {
            for Candidate { filters, first, .. } in &candidates {
                filters.matching_filters(key, first.plus(index.into())).for_each(|ids| {
                    if ids.first().is_some_and(|id| !all.contains(id)) {
                        all.extend(ids);
                    }
                });
            }
            false
        });
        all
    }

    /// Returns the filters that match this producer and topic, whatever their conditions on single records are.
    #[must_use]
    pub fn filters_for_source(&self, producer: &str, topic: Option<&str>) -> Vec<Id> {
        let candidates = self.candidate_filters(producer, topic, &BatchPosition::default());
        let by_partition = candidates.iter().flat_map(|Candidate { filters, .. }| {
            filters.by_key_prefix.values().chain([&filters.without_key_prefix])
        });
        by_partition.flat_map(BTreeMap::values).flat_map(BTreeMap::values).flatten().copied().collect()
    }

    /// Returns the filters that match the producer and the topic of a batch.
    fn candidate_filters(
        &self,
        producer: &str,
        topic: Option<&str>,
        position: &BatchPosition,
    ) -> Vec<Candidate<'_, Id>> {
        let name = [producer.as_bytes(), END_OF_NAME].concat();
        let mut candidates = Vec::new();
        let topic = topic.map(terminated_topic_name).unwrap_or_default();
        for (prefix, by_producer) in entries_prefixing(&self.by_topic, &topic) {
            let has_topic = prefix.ends_with(END_OF_NAME);
            let first = position.topic_offset().filter(|_| has_topic).unwrap_or(position.offset);
            let matching = entries_prefixing(by_producer, &name);
            candidates.extend(matching.map(|(_, filters)| Candidate { filters, has_topic, first }));
        }
        candidates
    }
}

impl<Id> FiltersByKeyPrefix<Id> {
    /// Returns whether any of the filters tells the records of a batch apart.
    fn needs_keys(&self) -> bool {
        !self.by_key_prefix.is_empty() || self.without_key_prefix.keys().any(|of| *of != NonZeroU32::MIN)
    }

    /// Returns the sets of equal filters that match a record with this key and offset.
    fn matching_filters(&self, key: Option<&[u8]>, offset: Offset) -> impl Iterator<Item = &BTreeSet<Id>> {
        let with_prefix = key.into_iter().flat_map(|key| entries_prefixing(&self.by_key_prefix, key));
        let by_partition = self.without_key_prefix.iter().chain(with_prefix.flat_map(|(_, filters)| filters));
        by_partition.filter_map(move |(of, by_number)| {
            by_number.get(&HashPartition::number_for_record(key, offset, *of))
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
    fn filter_set_agrees_with_matching_each_filter_separately() {
        let keys = [None, Some(""), Some("e"), Some("eu"), Some("eu/1"), Some("us")];
        let mut builder = BatchBuilder::new().with_codec(CompressionCodec::Lz4);
        for key in keys {
            builder.push(&Record { key: key.map(Into::into), ..Record::new("value") }).unwrap();
        }

        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(0))).unwrap();
        let of = NonZeroU32::new(2).unwrap();
        let mut filters = Vec::new();
        for producer in [None, Some("*"), Some("or"), Some("or*"), Some("orders"), Some("orders*")] {
            for keys in keys {
                for partition in
                    [None, Some(HashPartition { number: 0, of }), Some(HashPartition { number: 1, of })]
                {
                    filters.push(RecordFilter {
                        producer: producer.map(Into::into),
                        keys: keys.map(Into::into),
                        partition,
                        ..RecordFilter::default()
                    });
                }
            }
        }

        let mut set = FilterSet::new(&filters);
        for producer in ["o", "or", "orders", "orders/1", "#7"] {
            let mut matches = set.match_batch(producer, &batch, &Offset(10).into());
            assert!(set.matching_filters(producer, &batch, &Offset(10).into()).iter().eq(matches.keys()));
            for (index, filter) in filters.iter().enumerate() {
                let all = (10..).map(Offset).zip(keys);
                let expected =
                    all.filter(|(offset, key)| filter.matches(producer, key.map(str::as_bytes), *offset));
                let expected: Vec<_> = expected.map(|(offset, _)| offset).collect();
                assert_eq!(
                    matches.remove(&index).unwrap_or_default().offsets,
                    expected,
                    "{producer}, {filter:?}"
                );
            }
        }

        let mut left = set.matching_filters("orders", &batch, &Offset(10).into());
        for (index, filter) in filters.iter().enumerate() {
            set.remove(index, filter);
            left.remove(&index);
            assert_eq!(
                set.matching_filters("orders", &batch, &Offset(10).into()),
                left,
                "without {filter:?}"
            );
        }
        assert!(set.is_empty());
    }
}
