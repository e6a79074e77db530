//! The definition of an id sequence. The leader reads it for its metrics.

use serde::{Deserialize, Serialize};

use super::StoredValue;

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
