//! The values of an id sequence apart from its counters.

use serde::{Deserialize, Serialize};

use super::StoredValue;
use crate::LeaseId;

/// The settings of an id sequence. A sequence without a stored definition has the default one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdSequenceDefinition {
    /// The highest id that may be allocated. Default: 2^63 - 1, the maximum of SQL's `bigint`.
    pub max: u64,
    /// Whether the sequence is deleted. Its counter remains as the high-water mark.
    pub is_deleted: bool,
}

impl Default for IdSequenceDefinition {
    fn default() -> Self {
        Self { max: i64::MAX.cast_unsigned(), is_deleted: false }
    }
}

impl StoredValue for IdSequenceDefinition {
    const FORMAT: u8 = 1;
}

impl IdSequenceDefinition {
    /// Returns the number of ids from `next` up to and including the maximum.
    #[must_use]
    pub fn remaining_ids(self, next: u64) -> u64 {
        self.max.saturating_add(1).saturating_sub(next)
    }
}

/// The range of ids that was allocated with an idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredAllocation {
    /// The first id.
    pub first: u64,
    /// The number of ids.
    pub count: u64,
}

impl StoredValue for StoredAllocation {
    const FORMAT: u8 = 1;
}

/// A range of ids that is reserved and not confirmed. Its key has the first id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredReservation {
    /// The first id after the range.
    pub end: u64,
    /// The reservation's lease. The range must be confirmed before the lease expires. 0 if the range was released.
    pub lease: LeaseId,
}

impl StoredValue for StoredReservation {
    const FORMAT: u8 = 1;
}
