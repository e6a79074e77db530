//! A consumer group, as the values of two keys. Clients write them. Brokers read them, too, and count for each group
//! the records that it still has to process.
//!
//! ```text
//!   \0position\0GROUP\0   -> Group
//!   \0counted\0GROUP\0    -> Counted
//!
//!   the log   ───────┬──────────────────────────┬──────────────────────────┬──
//!                 position                    since                       end
//!                    │ earlier records:         │ later records:           │
//!                    │ a client counts them     │ the brokers count them   │
//! ```
//!
//! `since` is where the log ended when the group began, or was moved.

use std::num::NonZeroU32;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Filter, Offset, Partition, Revision};

/// The beginning of the keys that hold a [`Group`].
pub const POSITIONS: &[u8] = b"\0position\0";
/// The beginning of the keys that hold a [`Counted`].
pub const COUNTED: &[u8] = b"\0counted\0";
/// Name of the headers that say which groups a record came through. Each of these groups skips the record.
pub const GROUP_HEADER: &[u8] = b"sequor-group";

/// A group and its position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// Its name.
    pub name: String,
    /// The offset of the first record that it has not processed.
    pub position: Offset,
    /// Which records it processes. It passes all others.
    pub filter: Filter,
    /// Whether it was put at this position, and has not read its way there. The brokers then count anew.
    pub is_placed: bool,
    /// How many records it has processed or set aside since it was put at a position.
    pub passed: Passed,
    /// How many partitions share its work, if it is divided. Each partition is a group of its own then, called
    /// `GROUP/0`, `GROUP/1` and so on, and the position of this one means nothing.
    pub partitions: Option<NonZeroU32>,
    /// How often its first record has failed. Count.
    pub failures: u32,
    /// How many records it has set aside since it has last processed one. Count.
    pub aside_in_a_row: u32,
    /// What went wrong, if a member has failed and the group has processed no record since.
    pub fault: Option<String>,
    /// When this was written. Milliseconds since 1970.
    pub moved_ms: i64,
}

/// Records that a group has left behind. The file's header says which are earlier and later ones. Counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Passed {
    /// Those that were in the log when the group was put at a position.
    pub earlier: u64,
    /// Those that were written since.
    pub later: u64,
}

/// What a client has found among the records that were in the log when a group was put at a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counted {
    /// The revision that put the group there.
    pub placed: Revision,
    /// How many of them are for the group, with those that it has passed. Count.
    pub records: u64,
    /// None of them that the group has not passed lies before this offset.
    pub open: Offset,
}

impl Group {
    /// The key that has it as its value.
    #[must_use]
    pub fn key(&self) -> Bytes {
        [POSITIONS, self.name.as_bytes(), b"\0"].concat().into()
    }

    /// The group of which this is a partition, or else its own name.
    #[must_use]
    pub fn family(&self) -> &str {
        let of_partition = |partition: Partition| self.name.strip_suffix(&format!("/{}", partition.number));
        self.filter.partition.and_then(of_partition).unwrap_or(&self.name)
    }

    /// The name under which it writes its results. Its lock has the same one, and the active member holds it.
    #[must_use]
    pub fn own(&self) -> String {
        format!("consumer/{}", self.name)
    }
}
