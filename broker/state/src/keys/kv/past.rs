//! The past of keys: the versions that ended, in the order in which the view took them in.
//!
//! ```text
//!   version of `a`  <----------------  version of `a`  <---  `a`, as it is now
//!                       version of `b`  <--------------------------------------  `b`, deleted
//!   number 1            2              3
//! ```
//!
//! Each version says where the one before it is ([`Trail`]). So to remember a version is to add it at the end, however
//! many keys there are, and to forget the oldest ones is to cut the beginning off. Who reads a key at an old revision
//! follows its trail. Each version also says where a much older one is. So even among a million versions, the one that
//! somebody wants is about 50 steps away: see E. W. Myers, "An applicative random-access stack" (1983).

use sequor_protocol::Revision;
use serde::{Deserialize, Serialize};

use super::list::List;
use super::packed::Packed;
use super::version::{ENCODED_BYTES, Trail, Version};
use crate::tally::Tally;

/// Every so many versions of a key, one is a milestone. The first one is. To find the way for a milestone takes longer.
/// Count.
const STRIDE: u64 = 4;

/// How many milestones the jump of a milestone skips, if there are so many older ones. They form groups of 1, 3, 7,
/// 15 … from the oldest one on, and each jump leads out of a group.
fn skipped(older: u64) -> u64 {
    let mut left = older + 1;
    loop {
        let group = (1 << (left + 1).ilog2()) - 1;
        if group == left {
            return group;
        }
        left -= group;
    }
}

/// A version that ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ended<'a> {
    pub(super) version: Version<'a>,
    /// The revision that replaced or deleted it.
    pub(super) until: Revision,
    whose: Whose<'a>,
}

/// The key of a version that ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Whose<'a> {
    /// A newer version followed. This is the hash of the key.
    Replaced([u8; 8]),
    /// The key was deleted.
    Deleted(#[serde(borrow)] &'a [u8]),
}

impl<'a> Ended<'a> {
    fn encode(&self) -> Vec<u8> {
        let out = Vec::with_capacity(ENCODED_BYTES + 16);
        let out = postcard::to_extend(&(self.until.0, self.whose), out);
        self.version.put(out.expect("it has a postcard form"))
    }

    fn decode(content: &'a [u8]) -> Self {
        let ((until, whose), version) =
            postcard::take_from_bytes(content).expect("only what was encoded is remembered");
        Self { version: Version::decode(version), until: Revision(until), whose }
    }

    /// Whether its end was that of the key.
    pub(super) fn is_deleted(&self) -> bool {
        matches!(self.whose, Whose::Deleted(_))
    }

    fn tally(&self) -> Tally {
        let key = match self.whose {
            Whose::Replaced(hash) => Tally(u64::from_le_bytes(hash)),
            Whose::Deleted(key) => Tally::of_bytes(key),
        };
        Tally::of([self.version.tally_of(key).0, self.until.0, self.is_deleted().into()])
    }
}

/// See the file's header. A clone is O(1).
///
/// Invariants: `deleted` has the trail of each deleted key whose last version is still here. `tally` is the sum of the
/// items in both.
#[derive(Clone, Debug, Default)]
pub(super) struct Past {
    versions: List,
    deleted: Packed,
    tally: Tally,
}

impl Past {
    /// Number of versions.
    pub(super) fn len(&self) -> usize {
        self.versions.len()
    }

    pub(super) fn tally(&self) -> Tally {
        Tally::of([self.tally.0, self.versions.next()])
    }

    /// Takes the last version of a deleted key.
    pub(super) fn take_deleted(&mut self, (key, version): (&[u8], Version<'_>), until: Revision) {
        let trail = self.take((key, version), until, true);
        self.tally += tally_of_deleted(key, trail);
        self.deleted.insert(key, &trail.put(Vec::new()));
    }

    /// Takes a version that has ended, of a key that exists. `is_deleted` says whether the key did not exist for a
    /// while. The trail of the next version.
    pub(super) fn take(
        &mut self,
        (key, version): (&[u8], Version<'_>),
        until: Revision,
        is_deleted: bool,
    ) -> Trail {
        let whose = match is_deleted {
            true => Whose::Deleted(key),
            false => Whose::Replaced(Tally::of_bytes(key).0.to_le_bytes()),
        };
        let ended = Ended { version, until, whose };
        self.tally += ended.tally();
        let (len, last) = (version.trail.len + 1, self.versions.push(&ended.encode()));
        let milestone = if version.trail.len.is_multiple_of(STRIDE) { last } else { version.trail.jump };
        let jump_of =
            |number| self.get(number).map(|older| older.version.trail.jump).filter(|jump| *jump > 0);
        let jump = match len.is_multiple_of(STRIDE) && skipped(len / STRIDE) > 1 {
            // Two groups of the same size become one, and the jump leads over both.
            true => jump_of(milestone).and_then(jump_of).unwrap_or(milestone),
            false => milestone,
        };
        Trail { len, last, jump }
    }

    /// The trail of a deleted key, which exists again from now on.
    pub(super) fn revive(&mut self, key: &[u8]) -> Trail {
        let Some(trail) = self.trail(key) else { return Trail::default() };
        self.tally -= tally_of_deleted(key, trail);
        self.deleted.remove(key);
        trail
    }

    /// The trail of a deleted key.
    pub(super) fn trail(&self, key: &[u8]) -> Option<Trail> {
        self.deleted.get(key).map(|trail| Trail::take(trail).0)
    }

    /// The deleted keys from `from` up to, but not including, `until`, ascending.
    pub(super) fn deleted<'a>(
        &'a self,
        from: &[u8],
        until: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (Vec<u8>, Trail)> + use<'a> {
        self.deleted.range(from, until).map(|entry| (entry.key(), Trail::take(entry.content).0))
    }

    fn get(&self, number: u64) -> Option<Ended<'_>> {
        self.versions.get(number).map(Ended::decode)
    }

    /// Follows a trail into the past while the versions are later than somebody wants. The last one of these, and the
    /// trail from there on.
    pub(super) fn follow(
        &self,
        mut trail: Trail,
        is_later: impl Fn(&Ended<'_>) -> bool,
    ) -> (Option<Ended<'_>>, Trail) {
        let mut last = None;
        let next = |trail: Trail| {
            let mut nearer = [trail.jump, trail.last].into_iter().filter_map(|number| self.get(number));
            nearer.find(|ended| is_later(ended))
        };
        while let Some(ended) = next(trail) {
            trail = ended.version.trail;
            last = Some(ended);
        }
        (last, trail)
    }

    /// All versions on a trail, the newest first.
    pub(super) fn along(&self, trail: Trail) -> impl Iterator<Item = Ended<'_>> {
        std::iter::successors(self.get(trail.last), |ended| self.get(ended.version.trail.last))
    }

    /// All versions.
    pub(super) fn iter(&self) -> impl Iterator<Item = Ended<'_>> {
        self.versions.iter().map(|(_, content)| Ended::decode(content))
    }

    /// Forgets at most `most` of the versions that ended before a revision.
    pub(super) fn forget(&mut self, oldest: Revision, most: usize) {
        let versions = self.versions.iter().take(most);
        let versions = versions.map(|(number, content)| (number, Ended::decode(content)));
        let over = versions.take_while(|(_, ended)| ended.until < oldest).map(|(number, ended)| {
            let key = if let Whose::Deleted(key) = ended.whose { Some(key.to_vec()) } else { None };
            (number, ended.tally(), key)
        });
        for (number, tally, key) in over.collect::<Vec<_>>() {
            self.tally -= tally;
            self.versions.forget(number + 1);
            if let Some(key) = key.filter(|key| self.trail(key).is_some_and(|trail| trail.last == number)) {
                self.revive(&key);
            }
        }
    }

    /// Forgets everything. The numbers go on.
    pub(super) fn clear(&mut self) {
        self.versions.forget(self.versions.next());
        *self = Self { versions: self.versions.clone(), ..Self::default() };
    }

    /// The same, with a hash that is computed again from all items.
    pub(super) fn counted_again(&self) -> Self {
        let mut tally = Tally::default();
        self.iter().for_each(|ended| tally += ended.tally());
        self.deleted(&[], None).for_each(|(key, trail)| tally += tally_of_deleted(&key, trail));
        Self { tally, ..self.clone() }
    }

    /// What a checkpoint holds of it.
    pub(super) fn parts(&self) -> (&List, &Packed) {
        (&self.versions, &self.deleted)
    }

    pub(super) fn of_parts(versions: List, deleted: Packed) -> Self {
        Self { versions, deleted, tally: Tally::default() }.counted_again()
    }
}

fn tally_of_deleted(key: &[u8], trail: Trail) -> Tally {
    Tally::of([Tally::of_bytes(key).0, trail.len, trail.last, trail.jump])
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use sequor_protocol::Revision;

    use super::*;
    use crate::keys::kv::version::Value;

    #[test]
    fn an_old_version_is_found_in_few_steps() {
        let (mut past, mut trail, newest) = (Past::default(), Trail::default(), 5000);
        for revision in 1..newest {
            let (created, modified, value) = (Revision(1), Revision(revision), Value::Here(b""));
            let version = Version { created, modified, version: revision, value, lease: None, trail };
            trail = past.take((b"key", version), Revision(revision + 1), false);
        }
        for at in 1..newest {
            let looks = Cell::new(0);
            let is_later = |ended: &Ended<'_>| {
                looks.set(looks.get() + 1);
                ended.until > Revision(at)
            };
            let (found, _) = past.follow(trail, is_later);
            assert_eq!(found.unwrap().version.modified, Revision(at));
            assert!(looks.get() <= 60, "{} looks for revision {at}", looks.get());
        }
    }
}
