//! Bulk deletions: large key ranges that are deleted at once, and then moved to the history incrementally.
//!
//! A small request can delete a million keys. Moving each of them to the history would take seconds, during which the
//! broker would send no heartbeat. The key-value view therefore only detaches their blocks from `live`, as a pending
//! bulk deletion. Each log entry then moves a batch of these keys to the history. Reads return the same results before
//! and after the move.

use bytes::Bytes;
use sequor_protocol::Revision;

use crate::{packed_map::PackedMap, state_hash::StateHash};

/// Number of keys that each log entry moves to the history, per pending bulk deletion. The total is capped at
/// `BATCH_KEYS_MAX`.
const BATCH_KEYS: usize = 256;
const BATCH_KEYS_MAX: usize = 16 * BATCH_KEYS;

/// A deleted key range whose keys have not all moved to the history yet.
#[derive(Clone, Debug)]
pub(super) struct BulkDeletion {
    /// The revision that deleted the keys.
    pub(super) revision: Revision,
    /// The keys that are not in the history yet, with their last versions.
    pub(super) remaining_keys: PackedMap,
    /// The first and the last key of the deletion.
    key_bounds: [Bytes; 2],
}

impl BulkDeletion {
    pub(super) fn new(at: Revision, remaining_keys: PackedMap) -> Self {
        let ends = [remaining_keys.range(&[], None).next(), remaining_keys.range(&[], None).next_back()];
        let key_bounds = ends.map(|entry| entry.map(|entry| entry.key().into()).unwrap_or_default());
        Self { revision: at, remaining_keys, key_bounds }
    }

    /// Returns the encoded last version of a key. Checks the bounds first, because every write of a new key searches
    /// all pending deletions.
    pub(super) fn encoded_last_version(&self, key: &[u8]) -> Option<&[u8]> {
        let [first, last] = &self.key_bounds;
        (&first[..]..=&last[..]).contains(&key).then(|| self.remaining_keys.get(key))?
    }

    /// Removes and returns the next batch of keys for the history. The batch grows with `others`, the number of other
    /// pending deletions.
    pub(super) fn take_next_keys(&mut self, others: usize) -> PackedMap {
        let batch = (BATCH_KEYS * (others + 1)).min(BATCH_KEYS_MAX);
        let next = self.remaining_keys.range(&[], None).nth(batch).map(|entry| entry.key());
        self.remaining_keys.take_range(&[], next.as_deref())
    }

    /// Returns the hash of the deletion itself. The hashes of its versions stay as they were in `live`.
    pub(super) fn state_hash(&self) -> StateHash {
        StateHash::of_numbers([self.revision.0])
    }
}
