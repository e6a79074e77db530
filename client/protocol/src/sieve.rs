//! A sieve finds the records of a batch for many filters at once.
//!
//! It looks the filters up by the producer's name and the record's key. So a filter that takes nothing of a batch costs
//! nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
};

use super::{Filter, GROUP_HEADER, Offset, Partition, batch::Batch};

/// Follows a whole name, so that it is the beginning of no other one. UTF-8 never has this byte.
const END_OF_NAME: &[u8] = &[0xff];

/// See the file's header. It knows each filter by its place in the list from which it was made.
#[derive(Debug, Default)]
pub struct Sieve {
    producers: Beginnings<ByKey>,
}

/// The filters for the same producers.
#[derive(Debug, Default)]
struct ByKey {
    any: ByPartition,
    keys: Beginnings<ByPartition>,
}

/// The filters for the same producers and keys: by the number of partitions, and by the number of their own one.
type ByPartition = BTreeMap<NonZeroU32, BTreeMap<u32, Vec<usize>>>;

/// Things that are found by any text that begins like their name.
#[derive(Debug, Default)]
struct Beginnings<T> {
    lengths: BTreeSet<usize>,
    all: BTreeMap<Vec<u8>, T>,
}

impl<T: Default> Beginnings<T> {
    fn at(&mut self, beginning: Vec<u8>) -> &mut T {
        self.lengths.insert(beginning.len());
        self.all.entry(beginning).or_default()
    }

    fn of<'a>(&'a self, text: &'a [u8]) -> impl Iterator<Item = &'a T> {
        let beginnings = self.lengths.iter().map_while(|length| text.get(..*length));
        beginnings.filter_map(|beginning| self.all.get(beginning))
    }
}

/// The records of a batch that one filter takes: at least one.
#[derive(Debug, Default)]
pub struct Sifted {
    /// Their offsets, ascending.
    pub offsets: Vec<Offset>,
    /// For each group that some of them came through, the offsets of those. The group skips them.
    pub skipped: BTreeMap<Vec<u8>, Vec<Offset>>,
}

impl Sifted {
    /// The offsets of those that a group has to process.
    pub fn open_for(&self, family: &str) -> impl Iterator<Item = Offset> {
        let skipped = self.skipped.get(family.as_bytes()).map_or(&[][..], Vec::as_slice);
        self.offsets.iter().copied().filter(|offset| skipped.binary_search(offset).is_err())
    }
}

impl Sieve {
    /// A sieve for these filters.
    pub fn new<'a>(filters: impl IntoIterator<Item = &'a Filter>) -> Self {
        let mut sieve = Self::default();
        for (place, Filter { producer, keys, partition }) in filters.into_iter().enumerate() {
            let producer = producer.as_deref().unwrap_or("*");
            let by_key = sieve.producers.at(match producer.strip_suffix('*') {
                Some(beginning) => beginning.into(),
                None => [producer.as_bytes(), END_OF_NAME].concat(),
            });
            let by_partition = match keys {
                Some(keys) => by_key.keys.at(keys.to_vec()),
                None => &mut by_key.any,
            };
            let Partition { number, of } = partition.unwrap_or(Partition { number: 0, of: NonZeroU32::MIN });
            by_partition.entry(of).or_default().entry(number).or_default().push(place);
        }
        sieve
    }

    /// What the filters take of a batch that begins at the offset `first`. The batch has to be a checked one.
    #[must_use]
    pub fn sift(&self, producer: &str, batch: &Batch, first: Offset) -> BTreeMap<usize, Sifted> {
        let mut all = BTreeMap::<_, Sifted>::new();
        let name = [producer.as_bytes(), END_OF_NAME].concat();
        let by_keys: Vec<_> = self.producers.of(&name).collect();
        let Some(Ok(batch)) = (!by_keys.is_empty()).then(|| batch.unpacked()) else { return all };
        for (offset, record) in (first.0..).map(Offset).zip(batch.records().borrowed().flatten()) {
            let mut take = |by_partition: &ByPartition| {
                for (of, places) in by_partition {
                    for place in
                        places.get(&Partition::number_of(record.key, offset, *of)).into_iter().flatten()
                    {
                        let sifted = all.entry(*place).or_default();
                        sifted.offsets.push(offset);
                        for (_, group) in record.headers().filter(|(name, _)| *name == GROUP_HEADER) {
                            let skipped = sifted.skipped.entry(group.to_vec()).or_default();
                            if skipped.last() != Some(&offset) {
                                skipped.push(offset);
                            }
                        }
                    }
                }
            };
            for ByKey { any, keys } in &by_keys {
                take(any);
                if let Some(key) = record.key {
                    keys.of(key).for_each(&mut take);
                }
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Codec, Epoch, ProducerId, Sequence, batch::{BatchBuilder, Record}};

    #[test]
    fn it_finds_what_each_filter_takes() {
        let keys = [None, Some(""), Some("e"), Some("eu"), Some("eu/1"), Some("us")];
        let mut builder = BatchBuilder::new().packed(Codec::Lz4);
        for key in keys {
            builder.push(&Record { key: key.map(Into::into), ..Record::new("value") }).unwrap();
        }
        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(0))).unwrap();
        let of = NonZeroU32::new(2).unwrap();
        let mut filters = Vec::new();
        for producer in [None, Some("*"), Some("or"), Some("or*"), Some("orders"), Some("orders*")] {
            for keys in keys {
                for partition in [None, Some(Partition { number: 0, of }), Some(Partition { number: 1, of })]
                {
                    filters.push(Filter {
                        producer: producer.map(Into::into),
                        keys: keys.map(Into::into),
                        partition,
                    });
                }
            }
        }
        let sieve = Sieve::new(&filters);
        for producer in ["o", "or", "orders", "orders/1", "#7"] {
            let mut sifted = sieve.sift(producer, &batch, Offset(10));
            for (place, filter) in filters.iter().enumerate() {
                let all = (10..).map(Offset).zip(keys);
                let taken =
                    all.filter(|(offset, key)| filter.takes(producer, key.map(str::as_bytes), *offset));
                let taken: Vec<_> = taken.map(|(offset, _)| offset).collect();
                assert_eq!(
                    sifted.remove(&place).unwrap_or_default().offsets,
                    taken,
                    "{producer}, {filter:?}"
                );
            }
        }
    }
}
