//! Keys that a client has deleted together. The view moves them to `past` step by step.
//!
//! A small request can delete a million keys. To move each of them to `past` would take seconds, and meanwhile the
//! broker would send no heartbeat. So the view takes their blocks out of `live` as they are, and keeps them here. Each
//! entry of the log then moves a slice of them to `past`. Readers find the same versions and deletions, whichever of
//! the two holds them.

use sequor_client::protocol::Revision;

use super::packed::Packed;
use crate::tally::Tally;

/// If a deletion takes more keys than this, they go to `past` in slices. Count.
pub(super) const KEYS_AT_ONCE_MAX: usize = 1024;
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
}

impl Erased {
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
