//! Matches the records of a batch against many filters at once.
//!
//! The filters are indexed by producer name and record key, so a filter that matches nothing in a batch costs nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
};

use super::{GROUP_HEADER, HashPartition, Offset, RecordFilter, batch::Batch};

/// Terminates an exact name, so that it is not a prefix of another name. This byte never occurs in UTF-8.
const END_OF_NAME: &[u8] = &[0xff];

/// An index of filters that matches a batch against all of them at once. A filter is identified by its position in the
/// list passed to `new`.
#[derive(Debug, Default)]
pub struct FilterSet {
    producers: PrefixMap<FiltersByKeyPrefix>,
}

/// The filters with the same producer pattern, indexed by key prefix.
#[derive(Debug, Default)]
struct FiltersByKeyPrefix {
    without_key_prefix: FiltersByPartition,
    by_key_prefix: PrefixMap<FiltersByPartition>,
}

/// The filters with the same producer pattern and key prefix, indexed by partition count and partition number.
type FiltersByPartition = BTreeMap<NonZeroU32, BTreeMap<u32, Vec<usize>>>;

/// A map from prefixes to values, which finds all prefixes of a given string.
#[derive(Debug, Default)]
struct PrefixMap<T> {
    lengths: BTreeSet<usize>,
    values: BTreeMap<Vec<u8>, T>,
}

impl<T: Default> PrefixMap<T> {
    fn get_or_default(&mut self, prefix: Vec<u8>) -> &mut T {
        self.lengths.insert(prefix.len());
        self.values.entry(prefix).or_default()
    }

    fn matching<'a>(&'a self, text: &'a [u8]) -> impl Iterator<Item = &'a T> {
        let prefixes = self.lengths.iter().map_while(|length| text.get(..*length));
        prefixes.filter_map(|prefix| self.values.get(prefix))
    }
}

/// The records of a batch that match one filter. Never empty.
#[derive(Debug, Default)]
pub struct MatchedRecordOffsets {
    /// The offsets of the matching records, in ascending order.
    pub offsets: Vec<Offset>,
    /// For each consumer group, the offsets of the matching records that were derived from that group's own output. The
    /// group skips them, so that it does not loop.
    pub skipped: BTreeMap<Vec<u8>, Vec<Offset>>,
}

impl MatchedRecordOffsets {
    /// Returns the offsets of the matching records that the given group must process.
    pub fn offsets_for_group(&self, group_name: &str) -> impl Iterator<Item = Offset> {
        let skipped = self.skipped.get(group_name.as_bytes()).map_or(&[][..], Vec::as_slice);
        self.offsets.iter().copied().filter(|offset| skipped.binary_search(offset).is_err())
    }
}

impl FilterSet {
    /// Builds the index for these filters.
    pub fn new<'a>(filters: impl IntoIterator<Item = &'a RecordFilter>) -> Self {
        let mut set = Self::default();
        for (index, RecordFilter { producer, keys, partition }) in filters.into_iter().enumerate() {
            let producer = producer.as_deref().unwrap_or("*");
            let by_key = set.producers.get_or_default(match producer.strip_suffix('*') {
                Some(prefix) => prefix.into(),
                None => [producer.as_bytes(), END_OF_NAME].concat(),
            });
            let by_partition = match keys {
                Some(keys) => by_key.by_key_prefix.get_or_default(keys.to_vec()),
                None => &mut by_key.without_key_prefix,
            };
            let HashPartition { number, of } =
                partition.unwrap_or(HashPartition { number: 0, of: NonZeroU32::MIN });
            by_partition.entry(of).or_default().entry(number).or_default().push(index);
        }
        set
    }

    /// Returns the matches of each filter in a batch that starts at offset `first`. The batch must have been validated.
    #[must_use]
    pub fn match_batch(
        &self,
        producer: &str,
        batch: &Batch,
        first: Offset,
    ) -> BTreeMap<usize, MatchedRecordOffsets> {
        let mut all = BTreeMap::<_, MatchedRecordOffsets>::new();
        let name = [producer.as_bytes(), END_OF_NAME].concat();
        let by_keys: Vec<_> = self.producers.matching(&name).collect();
        let Some(Ok(batch)) = (!by_keys.is_empty()).then(|| batch.decompressed()) else { return all };
        for (offset, record) in (first.0..).map(Offset).zip(batch.records().borrowed().flatten()) {
            let mut take = |by_partition: &FiltersByPartition| {
                for (of, indexes) in by_partition {
                    for index in
                        indexes.get(&HashPartition::number_of(record.key, offset, *of)).into_iter().flatten()
                    {
                        let matches = all.entry(*index).or_default();
                        matches.offsets.push(offset);
                        for (_, group) in record.headers().filter(|(name, _)| *name == GROUP_HEADER) {
                            let skipped = matches.skipped.entry(group.to_vec()).or_default();
                            if skipped.last() != Some(&offset) {
                                skipped.push(offset);
                            }
                        }
                    }
                }
            };
            for FiltersByKeyPrefix { without_key_prefix: any, by_key_prefix: keys } in &by_keys {
                take(any);
                if let Some(key) = record.key {
                    keys.matching(key).for_each(&mut take);
                }
            }
        }
        all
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
                    });
                }
            }
        }
        let set = FilterSet::new(&filters);
        for producer in ["o", "or", "orders", "orders/1", "#7"] {
            let mut matches = set.match_batch(producer, &batch, Offset(10));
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
    }
}
