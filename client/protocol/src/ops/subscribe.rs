//! Following the log from an offset on.

use std::{iter, num::NonZeroU32};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Field, Offset, Placed, ProducerId, Refusal, StreamKind, batch::Batch, limits::{KEY_BYTES_MAX, check_name, within}};

/// Send me the log from an offset on. Only as the first frame of a stream of its own.
///
/// The broker leaves out batches without a record that the filter takes. A delivery may then have gaps, or no batch at
/// all: its `next` says how far the broker has looked. A batch that it has is whole, so the client filters once more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscribe {
    /// First offset wanted.
    pub from: Offset,
    /// What is wanted from there on.
    pub filter: Filter,
}

impl Subscribe {
    /// All records from an offset on.
    #[must_use]
    pub fn all(from: Offset) -> Self {
        Self { from, filter: Filter::default() }
    }
}

/// One of several parts of the log. All records with the same key are in the same partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Partition {
    /// Its number: 0 to `of` - 1.
    pub number: u32,
    /// How many partitions there are.
    pub of: NonZeroU32,
}

impl Partition {
    /// Whether a record is in this partition: if `number` is left when the CRC-32 of the key is divided by `of`. For a
    /// record without a key, its offset takes the place of the CRC-32.
    #[must_use]
    pub fn takes(&self, key: Option<&[u8]>, offset: Offset) -> bool {
        Self::number_of(key, offset, self.of) == self.number
    }

    /// The number of the partition that has a record, if there are so many.
    pub(crate) fn number_of(key: Option<&[u8]>, offset: Offset, of: NonZeroU32) -> u32 {
        if of == NonZeroU32::MIN {
            return 0;
        }
        let dividend = key.map_or(offset.0, |key| crc32fast::hash(key).into());
        (dividend % u64::from(of.get())) as u32
    }
}

/// Takes records that meet every condition that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Filter {
    /// Only records of this producer, or of all whose names have this beginning if it ends with `*`. A session is `#`
    /// and its number.
    pub producer: Option<String>,
    /// Only records whose key begins with this.
    pub keys: Option<Bytes>,
    /// Only records of this partition.
    pub partition: Option<Partition>,
}

impl Filter {
    /// Whether it takes every record.
    #[must_use]
    pub fn takes_all(&self) -> bool {
        *self == Self::default()
    }

    /// Whether it takes a record with this producer and key, at this offset.
    #[must_use]
    pub fn takes(&self, producer: &str, key: Option<&[u8]>, offset: Offset) -> bool {
        self.takes_producer(producer) && self.takes_key(key, offset)
    }

    fn takes_key(&self, key: Option<&[u8]>, offset: Offset) -> bool {
        self.keys.as_ref().is_none_or(|prefix| key.is_some_and(|key| key.starts_with(prefix)))
            && self.partition.is_none_or(|partition| partition.takes(key, offset))
    }

    /// The producer whose records it takes, if that is one with a name.
    #[must_use]
    pub fn one_producer(&self) -> Option<&str> {
        self.producer.as_deref().filter(|name| !name.starts_with('#') && !name.ends_with('*'))
    }

    /// Whether it takes records of this producer.
    #[must_use]
    pub fn takes_producer(&self, producer: &str) -> bool {
        self.producer.as_ref().is_none_or(|wanted| match wanted.strip_suffix('*') {
            Some(beginning) => producer.starts_with(beginning),
            None => wanted == producer,
        })
    }

    /// Whether a batch that begins at this offset may hold a record that it takes. A batch that cannot be read may.
    #[must_use]
    pub fn may_take(&self, producer: &str, batch: &Batch, first: Offset) -> bool {
        if !self.takes_producer(producer) {
            return false;
        }
        if self.keys.is_none() && self.partition.is_none() {
            return true;
        }
        let is_taken = |place: u32, key: Option<&[u8]>| self.takes_key(key, first.plus(place.into()));
        batch.unpacked().and_then(|batch| batch.has_key(is_taken)).unwrap_or(true)
    }
}

impl Op for Subscribe {
    const STREAM: StreamKind = StreamKind::Subscription;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        let Filter { producer, keys, partition: _ } = &self.filter;
        producer.as_deref().map_or(Ok(()), check_name)?;
        within(Field::Key, keys.as_ref().map_or(0, Bytes::len), KEY_BYTES_MAX)
    }
}

/// The next records of a subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// Offset after the last record in `chunks`.
    pub next: Offset,
    /// End offset of the log as the broker knows it.
    pub end: Offset,
    /// Names of producers that this subscription has not been told yet.
    pub names: Vec<(ProducerId, String)>,
    /// Whole batches in order, each in its place, in chunks of the log; where one stretch ends and the next begins
    /// says nothing. The first batch may begin before the offset that was asked for: it is delivered as its producer
    /// made it. They travel as the payload of the frame.
    #[serde(skip)]
    pub chunks: Vec<Bytes>,
}

impl Delivery {
    /// Its batches, one after the other. It ends with the first that is none.
    ///
    /// # Errors
    /// As [`Placed::take`].
    pub fn placed(&self) -> impl Iterator<Item = Result<Placed, Refusal>> {
        let mut chunks = self.chunks.iter().cloned();
        let mut stretch = Bytes::new();
        iter::from_fn(move || {
            while stretch.is_empty() {
                stretch = chunks.next()?;
            }
            let placed = Placed::take(&mut stretch);
            if placed.is_err() {
                chunks = [].iter().cloned();
            }
            Some(placed)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Codec, Epoch, ProducerId, Sequence, batch::{BatchBuilder, Record}};

    #[test]
    fn a_batch_is_left_out_if_none_of_its_records_is_wanted() {
        let batch = |keys: &[&str], codec| {
            let mut builder = BatchBuilder::new().packed(codec);
            keys.iter()
                .for_each(|key| builder.push(&Record::new("value").with_key((*key).to_owned())).unwrap());
            Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(0))).unwrap()
        };
        let filter = |producer: Option<&str>, keys: Option<&'static str>| Filter {
            producer: producer.map(str::to_owned),
            keys: keys.map(Bytes::from),
            partition: None,
        };
        for codec in [Codec::None, Codec::Lz4] {
            let batch = batch(&["a/1", "b/1"], codec);
            let takes = |filter: Filter| filter.may_take("p", &batch, Offset(0));
            assert!(
                takes(filter(None, None))
                    && takes(filter(Some("p"), None))
                    && takes(filter(None, Some("b/")))
            );
            assert!(!takes(filter(Some("q"), None)) && !takes(filter(None, Some("c"))));
            assert!(!takes(filter(Some("q"), Some("a/"))));
        }
        let keyless = Filter { keys: Some(Bytes::new()), ..Filter::default() };
        let takes = |key| keyless.takes("p", key, Offset(0));
        assert!(!takes(None) && takes(Some(b"")), "no key has no beginning");
    }

    #[test]
    fn a_name_with_a_star_stands_for_all_that_begin_like_it() {
        let takes = |wanted: &str, producer| {
            let filter = Filter { producer: Some(wanted.to_owned()), ..Filter::default() };
            filter.takes(producer, None, Offset(0))
        };
        assert!(takes("import/*", "import/1") && takes("*", "import/1") && takes("import", "import"));
        assert!(!takes("import/*", "import") && !takes("import", "import/1"));
    }

    #[test]
    fn each_record_is_in_one_partition_and_a_key_keeps_its_own() {
        let of = NonZeroU32::new(4).unwrap();
        let partitions = |key: Option<&[u8]>, offset| {
            let all = (0..4).filter(|number| Partition { number: *number, of }.takes(key, Offset(offset)));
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
