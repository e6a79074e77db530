//! Additive digests of record contents.
//!
//! The digest of a batch is the sum of the digests of its records. The digest of a record also covers the producer's
//! name and the record's sequence number. Therefore:
//!
//! - The same records have the same digest, however they are split into batches.
//! - The digest of a part is the difference of two sums.
//! - The digest changes if two records are swapped.

use std::{
    fmt,
    iter::Sum,
    ops::{Add, Sub},
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use xxhash_rust::xxh3::Xxh3;

/// An additive hash of record contents: the digest of a batch is the sum of the digests of its records. It is
/// serialized as 16 hexadecimal digits, because many JSON parsers round 64-bit numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RecordDigest(pub u64);

impl RecordDigest {
    /// Computes the digest of one record. An absent key or value has a different digest than an empty one.
    #[must_use]
    pub fn of_record(producer: &str, sequence: u64, key: Option<&[u8]>, value: Option<&[u8]>) -> Self {
        let mut hash = Xxh3::with_seed(sequence);
        for part in [Some(producer.as_bytes()), key, value] {
            // Hash each part's length first, so that parts cannot run together. An absent part gets a length that no
            // real part can have.
            hash.update(&part.map_or(u64::MAX, |part| part.len() as u64).to_le_bytes());
            hash.update(part.unwrap_or_default());
        }
        Self(hash.digest())
    }
}

impl Add for RecordDigest {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0.wrapping_add(other.0))
    }
}

impl Sub for RecordDigest {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0.wrapping_sub(other.0))
    }
}

impl Sum for RecordDigest {
    fn sum<I: Iterator<Item = Self>>(digests: I) -> Self {
        digests.fold(Self::default(), Add::add)
    }
}

impl fmt::Display for RecordDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Serialize for RecordDigest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for RecordDigest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <std::borrow::Cow<'de, str>>::deserialize(deserializer)?;
        u64::from_str_radix(&text, 16).map(Self).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest_of(sequence: u64, value: &str) -> RecordDigest {
        RecordDigest::of_record("p", sequence, None, Some(value.as_bytes()))
    }

    #[test]
    fn digest_is_independent_of_batching_but_depends_on_order() {
        let whole: RecordDigest = [digest_of(0, "a"), digest_of(1, "b"), digest_of(2, "c")].into_iter().sum();
        assert_eq!(whole - digest_of(0, "a"), digest_of(1, "b") + digest_of(2, "c"));
        assert_ne!(whole, [digest_of(0, "b"), digest_of(1, "a"), digest_of(2, "c")].into_iter().sum());
    }

    #[test]
    fn digest_distinguishes_absent_from_empty_and_field_boundaries() {
        let digest = |key, value| RecordDigest::of_record("p", 0, key, value);
        assert_ne!(digest(None, Some(&b""[..])), digest(Some(&b""[..]), None));
        assert_ne!(digest(Some(&b"ab"[..]), Some(&b"c"[..])), digest(Some(&b"a"[..]), Some(&b"bc"[..])));
        assert_ne!(digest(None, None), digest(None, Some(&b""[..])));
    }
}
