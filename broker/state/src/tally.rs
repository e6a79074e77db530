//! The running hash of a state: the sum of the hashes of its items.
//!
//! When an item changes, the state subtracts the item's old hash from the sum and adds the new one. So a change costs
//! the same however large the state is. The sum depends neither on the order in which the items came, nor on how they
//! lie in memory. Brokers that have applied the same entries have the same sum.

use std::ops::{AddAssign, SubAssign};

use xxhash_rust::xxh3::xxh3_64;

/// See the file's header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally(pub(crate) u64);

impl Tally {
    /// The hash of one item. The numbers must tell the item from all others.
    pub(crate) fn of<const N: usize>(numbers: [u64; N]) -> Self {
        Self(xxh3_64(numbers.map(u64::to_le_bytes).as_flattened()))
    }

    /// The hash of some bytes.
    pub(crate) fn of_bytes(bytes: &[u8]) -> Self {
        Self(xxh3_64(bytes))
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.0 = self.0.wrapping_add(other.0);
    }
}

impl SubAssign for Tally {
    fn sub_assign(&mut self, other: Self) {
        self.0 = self.0.wrapping_sub(other.0);
    }
}

/// Sixteen bytes as two numbers.
pub(crate) fn halves(bytes: [u8; 16]) -> [u64; 2] {
    let whole = u128::from_le_bytes(bytes);
    [whole as u64, (whole >> 64) as u64]
}
