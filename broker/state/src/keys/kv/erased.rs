//! Keys that a client has deleted together. The view moves them to `past` step by step.
//!
//! A small request can delete a million keys. To move each of them to `past` would take seconds, and meanwhile the
//! broker would send no heartbeat. So the view takes their blocks out of `live` as they are, and keeps them here. Each
//! entry of the log then moves a slice of them to `past`. Readers find the same versions and deletions, whichever of
//! the two holds them.

use bytes::Bytes;
use sequor_protocol::Revision;

use super::packed::Packed;
use crate::tally::Tally;

/// Keys that each entry of the log moves to `past`. If several deletions wait, it moves more, up to the maximum.
/// Count.
const SLICE: usize = 256;
const SLICE_MAX: usize = 16 * SLICE;

/// See the file's header.
#[derive(Clone, Debug)]
pub(super) struct Erased {
    /// The revision that deleted the keys.
    pub(super) at: Revision,
    /// The keys that `past` does not hold yet, with their last versions.
    pub(super) keys: Packed,
    /// The first and the last key of the deletion.
    bounds: [Bytes; 2],
}

impl Erased {
    pub(super) fn new(at: Revision, keys: Packed) -> Self {
        let ends = [keys.range(&[], None).next(), keys.range(&[], None).next_back()];
        let bounds = ends.map(|entry| entry.map(|entry| entry.key().into()).unwrap_or_default());
        Self { at, keys, bounds }
    }

    /// The encoded last version of a key. Each write of a new key asks all deletions, so this checks the bounds first.
    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let [first, last] = &self.bounds;
        (&first[..]..=&last[..]).contains(&key).then(|| self.keys.get(key))?
    }

    /// Takes out the next keys that go to `past`, while so many other deletions wait.
    pub(super) fn take_slice(&mut self, others: usize) -> Packed {
        let slice = (SLICE * (others + 1)).min(SLICE_MAX);
        let next = self.keys.range(&[], None).nth(slice).map(|entry| entry.key());
        self.keys.take(&[], next.as_deref())
    }

    /// The hash of the deletion. The hashes of the versions stay as they were in `live`.
    pub(super) fn tally(&self) -> Tally {
        Tally::of([self.at.0])
    }
}
