//! An incremental hash of the state machine, used to detect divergence between brokers.

use std::{
    iter::Sum,
    ops::{AddAssign, SubAssign},
};

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

/// An order-independent hash: the wrapping sum of the hashes of a set of items.
///
/// When an item changes, its old hash is subtracted and its new hash is added, so an update is O(1). The sum depends on
/// neither insertion order nor memory layout. Brokers that have applied the same entries have the same sum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateHash(pub(crate) u64);

impl StateHash {
    /// Hashes one item, given as integers that must identify it uniquely.
    pub(crate) fn of_numbers<const N: usize>(numbers: [u64; N]) -> Self {
        Self(xxh3_64(numbers.map(u64::to_le_bytes).as_flattened()))
    }

    /// Hashes the postcard encoding of a value.
    pub(crate) fn of_value(value: &impl Serialize) -> Self {
        Self::of_bytes(&postcard::to_stdvec(value).expect("the value has a known length"))
    }

    /// Hashes a byte string.
    pub(crate) fn of_bytes(bytes: &[u8]) -> Self {
        Self(xxh3_64(bytes))
    }
}

impl AddAssign for StateHash {
    fn add_assign(&mut self, other: Self) {
        self.0 = self.0.wrapping_add(other.0);
    }
}

impl Sum for StateHash {
    fn sum<I: Iterator<Item = Self>>(hashes: I) -> Self {
        Self(hashes.fold(0, |sum, hash| sum.wrapping_add(hash.0)))
    }
}

impl SubAssign for StateHash {
    fn sub_assign(&mut self, other: Self) {
        self.0 = self.0.wrapping_sub(other.0);
    }
}

/// Splits 16 bytes into two little-endian integers.
pub(crate) fn split_u128(bytes: [u8; 16]) -> [u64; 2] {
    let whole = u128::from_le_bytes(bytes);
    [whole as u64, (whole >> 64) as u64]
}
