//! How much space the keys of each principal take. A key belongs to the principal that wrote it last.

use super::version_encoding::{ENCODED_BYTES, KeyVersion};
use crate::cluster::ownership::UsageByOwner;

/// The size of a set of keys, by owner. A clone is O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyUsage {
    /// The size of the keys and their values in bytes.
    pub(crate) bytes: UsageByOwner,
    /// An upper estimate of their size in a checkpoint, which has no long values and compresses common prefixes.
    pub(crate) checkpoint_bytes: UsageByOwner,
}

impl KeyUsage {
    pub(super) fn add(&mut self, key: &[u8], version: &KeyVersion<'_>) {
        self.bytes.add(version.owner, (key.len() + version.value.value_bytes()) as u64);
        self.checkpoint_bytes.add(version.owner, (key.len() + ENCODED_BYTES) as u64);
    }

    pub(super) fn subtract(&mut self, key: &[u8], version: &KeyVersion<'_>) {
        self.bytes.subtract(version.owner, (key.len() + version.value.value_bytes()) as u64);
        self.checkpoint_bytes.subtract(version.owner, (key.len() + ENCODED_BYTES) as u64);
    }
}
