//! Keys that a client has deleted together. The view moves them to `past` step by step.
//!
//! A small request can delete a million keys. To move each of them to `past` would take seconds, and meanwhile the
//! broker would send no heartbeat. So the view takes their blocks out of `live` as they are, and keeps them here. Each
//! entry of the log then moves a slice of them to `past`. Readers find the same versions and deletions, whichever of
//! the two holds them.

use sequor_client::protocol::Revision;

use super::Kv;
use super::packed::Packed;
use super::past::Trail;
use super::version::Version;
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
    /// The hash of the deletion. The hashes of the versions stay as they were in `live`.
    pub(super) fn tally(&self) -> Tally {
        Tally::of([self.at.0])
    }
}

impl Kv {
    /// Deletes the keys from `from` up to, but not including, `until`. The current revision does it.
    pub(super) fn erase(&mut self, from: &[u8], until: Option<&[u8]>) {
        let keys = self.live.take(from, until);
        if keys.len() > 0 {
            self.sizes.subtract_all(&keys);
            let erased = Erased { at: self.revision, keys };
            self.tally += erased.tally();
            self.erased.push_back(erased);
        }
    }

    /// Moves a slice of the erased keys to `past`.
    pub(super) fn bury_slice(&mut self) {
        let Some(mut erased) = self.erased.pop_front() else { return };
        self.tally -= erased.tally();
        let slice = (SLICE * (self.erased.len() + 1)).min(SLICE_MAX);
        let next = erased.keys.range(&[], None).nth(slice).map(|entry| entry.key());
        for entry in erased.keys.take(&[], next.as_deref()).range(&[], None) {
            let (key, version) = (entry.key(), Version::decode(entry.content));
            self.forget_erased(&key, version);
            // Clients cannot read older ones any more.
            if erased.at >= self.oldest {
                self.past.take_deleted((&key, version), erased.at);
            }
        }
        if erased.keys.len() > 0 {
            self.tally += erased.tally();
            self.erased.push_front(erased);
        }
    }

    /// The trail of a key that is erased, and exists again from now on. Its last version moves to `past`.
    pub(super) fn revive_erased(&mut self, key: &[u8]) -> Option<Trail> {
        let found = self.erased.iter().enumerate();
        let mut found = found.filter_map(|(at, erased)| Some((at, erased.keys.get(key)?.to_vec())));
        let (at, version) = found.next()?;
        drop(found);
        let (mut erased, version) = (self.erased.remove(at), Version::decode(&version));
        self.tally -= erased.tally();
        erased.keys.remove(key);
        self.forget_erased(key, version);
        let is_readable = erased.at >= self.oldest;
        let trail = is_readable.then(|| self.past.take((key, version), erased.at, true));
        if erased.keys.len() > 0 {
            self.tally += erased.tally();
            self.erased.insert(at, erased);
        }
        Some(trail.unwrap_or_default())
    }

    fn forget_erased(&mut self, key: &[u8], version: Version<'_>) {
        self.tally -= version.tally(key);
        self.detach(key, version.lease);
    }
}
