//! The history of keys: replaced and deleted versions, in the order in which they were added.
//!
//! ```text
//!   version of `a`  <----------------  version of `a`  <---  `a`, current version
//!                       version of `b`  <--------------------------------------  `b`, deleted
//!   id 1                2              3
//! ```
//!
//! Each version links to its predecessor, which forms the key's version chain ([`VersionChain`]). Storing a version is
//! therefore an append, however many keys there are, and compaction trims the front. A read at an old revision follows
//! the chain. Each version also has a jump pointer to a much older one, so any of a million versions is about 50 hops
//! away: see E. W. Myers, "An applicative random-access stack" (1983).

use bytes::Bytes;
use sequor_protocol::Revision;
use serde::{Deserialize, Serialize};

use super::{
    append_only_list::PackedList,
    version_encoding::{ENCODED_BYTES, INLINE_BYTES_MAX, KeyVersion, ValueLocation, VersionChain},
};
use crate::{
    cluster::ownership::{PrincipalId, UsageByOwner},
    packed_map::PackedMap,
    shared_block::CheckpointBlocks,
    state_hash::StateHash,
};

/// Every `STRIDE`-th version of a key, starting with the first, is a *milestone*: a node of the skip list over the
/// key's versions. Only milestones are targets of jump pointers, because computing their own jump pointers is more
/// expensive.
const STRIDE: u64 = 4;

/// Returns how many milestones (targets of jump pointers) a new jump pointer skips, given `older` older milestones. The
/// milestones form groups of 1, 3, 7, 15, … from the oldest on, as in a skew-binary list, and each jump skips one
/// group.
fn jump_distance(older: u64) -> u64 {
    let mut left = older + 1;
    loop {
        let group = (1 << (left + 1).ilog2()) - 1;
        if group == left {
            return group;
        }
        left -= group;
    }
}

/// A version of a key that was replaced or deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OldVersion<'a> {
    pub(super) version: KeyVersion<'a>,
    /// The revision that replaced or deleted the version.
    pub(super) end_revision: Revision,
    end_reason: VersionEndReason<'a>,
}

/// Whether a version of a key was replaced or deleted. Also identifies the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum VersionEndReason<'a> {
    /// A newer version replaced it. Holds the hash of the key.
    Replaced([u8; 8]),
    /// The key was deleted.
    Deleted(#[serde(borrow)] &'a [u8]),
}

impl<'a> OldVersion<'a> {
    fn encode(&self) -> Vec<u8> {
        let out = Vec::with_capacity(ENCODED_BYTES + 16);
        let out = postcard::to_extend(&(self.end_revision.0, self.end_reason), out);
        self.version.encode_into(out.expect("the version is serializable"))
    }

    fn decode(content: &'a [u8]) -> Self {
        let ((until, end_reason), version) =
            postcard::take_from_bytes(content).expect("the history holds only encoded versions");
        Self { version: KeyVersion::decode(version), end_revision: Revision(until), end_reason }
    }

    /// Returns whether the version ended because its key was deleted.
    pub(super) fn is_deleted(&self) -> bool {
        matches!(self.end_reason, VersionEndReason::Deleted(_))
    }

    /// Returns the bytes that the version counts towards the size limit. Like the state hash, this estimate of its
    /// memory does not depend on the location of the value.
    fn size_bytes(&self) -> u64 {
        let key_bytes = match self.end_reason {
            VersionEndReason::Replaced(_) => 0,
            // The index of the deleted keys has a second copy.
            VersionEndReason::Deleted(key) => 2 * key.len(),
        };
        (ENCODED_BYTES + self.version.value.value_bytes().min(INLINE_BYTES_MAX) + key_bytes) as u64
    }

    fn value_bytes(&self) -> u64 {
        self.version.value.value_bytes() as u64
    }

    fn state_hash(&self) -> StateHash {
        let key = match self.end_reason {
            VersionEndReason::Replaced(hash) => StateHash(u64::from_le_bytes(hash)),
            VersionEndReason::Deleted(key) => StateHash::of_bytes(key),
        };
        StateHash::of_numbers([
            self.version.state_hash_with_key(key).0,
            self.end_revision.0,
            self.is_deleted().into(),
        ])
    }
}

/// The old versions of all keys, and an index of the deleted keys. A clone is O(1).
///
/// Invariants: `deleted_keys` has the version chain of each deleted key whose last version is still stored.
/// `state_hash` is the sum of the hashes of the items in `versions` and `deleted_keys`.
#[derive(Clone, Debug, Default)]
pub(super) struct VersionHistory {
    versions: PackedList,
    deleted_keys: PackedMap,
    state_hash: StateHash,
    /// The sum of the sizes of `versions`.
    size_bytes: u64,
    /// The size of their values in bytes.
    value_bytes: UsageByOwner,
}

/// The metadata of a history in a checkpoint. The vectors hold the lengths of its blocks in bytes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HistoryCheckpoint {
    version_block_lengths: Vec<usize>,
    /// The ids of the first old version and of the next one.
    id_range: [u64; 2],
    deleted_key_block_lengths: Vec<usize>,
}

impl VersionHistory {
    /// Returns the bytes that count towards the size limit.
    pub(super) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns the size in bytes of the values that a principal wrote.
    pub(super) fn value_bytes_of(&self, owner: PrincipalId) -> u64 {
        self.value_bytes.held_by(owner)
    }

    /// Returns the oldest revision that may stay readable, for the history to shrink to `bytes_max` bytes or by
    /// `max_versions` versions. Returns 0 if the history is within the limit.
    pub(super) fn oldest_revision_within(&self, bytes_max: u64, max_versions: usize) -> Revision {
        let mut oldest = Revision(0);
        let mut size_bytes = self.size_bytes;
        let mut versions = self.iter().take(max_versions);
        while size_bytes > bytes_max
            && let Some(old) = versions.next()
        {
            size_bytes -= old.size_bytes();
            oldest = oldest.max(old.end_revision.plus(1));
        }
        oldest
    }

    /// Returns the number of versions.
    pub(super) fn len(&self) -> usize {
        self.versions.len()
    }

    pub(super) fn state_hash(&self) -> StateHash {
        StateHash::of_numbers([self.state_hash.0, self.versions.next_id()])
    }

    /// Adds the last version of a deleted key.
    pub(super) fn push_deleted(&mut self, (key, version): (&[u8], KeyVersion<'_>), until: Revision) {
        let chain = self.push((key, version), until, true);
        self.state_hash += hash_deleted_key(key, chain);
        self.deleted_keys.insert(key, &chain.encode_into(Vec::new()));
    }

    /// Adds a version that has ended, and returns the version chain for the key's next version. `is_deleted` is set if
    /// the version ended with a deletion.
    pub(super) fn push(
        &mut self,
        (key, version): (&[u8], KeyVersion<'_>),
        until: Revision,
        is_deleted: bool,
    ) -> VersionChain {
        let end_reason = if is_deleted {
            VersionEndReason::Deleted(key)
        } else {
            VersionEndReason::Replaced(StateHash::of_bytes(key).0.to_le_bytes())
        };
        let old = OldVersion { version, end_revision: until, end_reason };
        self.state_hash += old.state_hash();
        self.size_bytes += old.size_bytes();
        self.value_bytes.add(version.owner, old.value_bytes());

        let len = version.older_versions.len + 1;
        let newest_id = self.versions.push(&old.encode());
        let milestone = if version.older_versions.len.is_multiple_of(STRIDE) {
            newest_id
        } else {
            version.older_versions.jump_target_id
        };
        let jump_of = |id| {
            self.get(id)
                .map(|older| older.version.older_versions.jump_target_id)
                .filter(|jump_target_id| *jump_target_id > 0)
        };
        let jump_target_id = if len.is_multiple_of(STRIDE) && jump_distance(len / STRIDE) > 1 {
            // Two milestone groups of the same size merge, so the new jump pointer skips both.
            jump_of(milestone).and_then(jump_of).unwrap_or(milestone)
        } else {
            milestone
        };
        VersionChain { len, newest_id, jump_target_id }
    }

    /// Removes a key from the deleted keys because it is being re-created, and returns its version chain.
    pub(super) fn take_deleted_key_chain(&mut self, key: &[u8]) -> VersionChain {
        let Some(chain) = self.deleted_key_chain(key) else { return VersionChain::default() };
        self.state_hash -= hash_deleted_key(key, chain);
        self.deleted_keys.remove(key);
        chain
    }

    /// Returns the version chain of a deleted key.
    pub(super) fn deleted_key_chain(&self, key: &[u8]) -> Option<VersionChain> {
        self.deleted_keys.get(key).map(|chain| VersionChain::decode(chain).0)
    }

    /// Iterates over the deleted keys from `from` up to, but not including, `until`, in ascending order.
    pub(super) fn deleted_keys<'a>(
        &'a self,
        from: &[u8],
        until: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (Vec<u8>, VersionChain)> + use<'a> {
        self.deleted_keys.range(from, until).map(|entry| (entry.key(), VersionChain::decode(entry.content).0))
    }

    fn get(&self, id: u64) -> Option<OldVersion<'_>> {
        self.versions.get(id).map(OldVersion::decode)
    }

    /// Follows a version chain backwards while `is_later` holds. Returns the oldest such version, and the rest of the
    /// chain.
    pub(super) fn seek_back_while(
        &self,
        mut chain: VersionChain,
        is_later: impl Fn(&OldVersion<'_>) -> bool,
    ) -> (Option<OldVersion<'_>>, VersionChain) {
        let mut last = None;
        let next = |chain: VersionChain| {
            let mut nearer =
                [chain.jump_target_id, chain.newest_id].into_iter().filter_map(|id| self.get(id));
            nearer.find(|old| is_later(old))
        };
        while let Some(old) = next(chain) {
            chain = old.version.older_versions;
            last = Some(old);
        }
        (last, chain)
    }

    /// Points the version of a chain that the revision `modified` wrote at a copy of its value, unless it is freed.
    pub(super) fn relocate_value(&mut self, chain: VersionChain, modified: Revision, copy: ValueLocation) {
        let (_, rest) = self.seek_back_while(chain, |old| old.version.mod_revision > modified);
        if let Some(old) = self.get(rest.newest_id)
            && let Some(version) = old.version.with_relocated_value(modified, copy)
        {
            let encoded = OldVersion { version, ..old }.encode();
            self.versions.replace(rest.newest_id, &encoded);
        }
    }

    /// Iterates over all versions of a chain, newest first.
    pub(super) fn iter_chain(&self, chain: VersionChain) -> impl Iterator<Item = OldVersion<'_>> {
        std::iter::successors(self.get(chain.newest_id), |old| self.get(old.version.older_versions.newest_id))
    }

    /// Iterates over all versions.
    pub(super) fn iter(&self) -> impl Iterator<Item = OldVersion<'_>> {
        self.versions.iter().map(|(_, content)| OldVersion::decode(content))
    }

    /// Frees at most `max_versions` of the versions that ended before the revision `oldest`.
    pub(super) fn compact(&mut self, oldest: Revision, max_versions: usize) {
        let versions = self.versions.iter().take(max_versions);
        let versions = versions.map(|(id, content)| (id, OldVersion::decode(content)));
        let compacted = versions.take_while(|(_, old)| old.end_revision < oldest).map(|(id, old)| {
            let key =
                if let VersionEndReason::Deleted(key) = old.end_reason { Some(key.to_vec()) } else { None };
            self.state_hash -= old.state_hash();
            self.size_bytes -= old.size_bytes();
            self.value_bytes.subtract(old.version.owner, old.value_bytes());
            (id, key)
        });

        for (id, key) in compacted.collect::<Vec<_>>() {
            self.versions.trim_before(id + 1);
            if let Some(key) =
                key.filter(|key| self.deleted_key_chain(key).is_some_and(|chain| chain.newest_id == id))
            {
                self.take_deleted_key_chain(&key);
            }
        }
    }

    /// Drops all versions. Ids are not reused.
    pub(super) fn clear(&mut self) {
        self.versions.trim_before(self.versions.next_id());
        *self = Self { versions: self.versions.clone(), ..Self::default() };
    }

    /// Returns a copy whose hash and sizes are recomputed from all items.
    pub(super) fn with_recomputed_hash(&self) -> Self {
        let mut state_hash = StateHash::default();
        let mut size_bytes = 0;
        let mut value_bytes = UsageByOwner::default();
        for old in self.iter() {
            state_hash += old.state_hash();
            size_bytes += old.size_bytes();
            value_bytes.add(old.version.owner, old.value_bytes());
        }
        self.deleted_keys(&[], None).for_each(|(key, chain)| state_hash += hash_deleted_key(&key, chain));
        Self { state_hash, size_bytes, value_bytes, ..self.clone() }
    }

    /// Returns the metadata for a checkpoint. `add_blocks` stores blocks, and returns their lengths.
    pub(super) fn to_checkpoint(
        &self,
        mut add_blocks: impl FnMut(&mut dyn Iterator<Item = Bytes>) -> Vec<usize>,
    ) -> HistoryCheckpoint {
        HistoryCheckpoint {
            version_block_lengths: add_blocks(&mut self.versions.blocks()),
            id_range: self.versions.id_range(),
            deleted_key_block_lengths: add_blocks(&mut self.deleted_keys.blocks()),
        }
    }

    /// Restores the history from the start of `blocks`. Returns `None` if that is too short.
    pub(super) fn from_checkpoint(
        checkpoint: HistoryCheckpoint,
        blocks: &mut CheckpointBlocks,
    ) -> Option<Self> {
        let versions =
            checkpoint.version_block_lengths.into_iter().map(|length| blocks.next_block::<Vec<u8>>(length));
        let versions = PackedList::from_blocks(versions.collect::<Option<_>>()?, checkpoint.id_range);
        let deleted_keys = PackedMap::from_checkpoint_blocks(blocks, checkpoint.deleted_key_block_lengths)?;
        Some(Self { versions, deleted_keys, ..Self::default() }.with_recomputed_hash())
    }

    /// Recomputes the length and the hash, and asserts that each deleted key leads to its last version.
    pub(super) fn check_invariants(&self) {
        self.deleted_keys.check_invariants();
        assert_eq!(self.len(), self.versions.iter().count(), "the number of old versions");
        let recomputed = self.with_recomputed_hash();
        assert_eq!(self.size_bytes, recomputed.size_bytes, "the size of the old versions");
        assert_eq!(self.value_bytes, recomputed.value_bytes, "the size of the old values by owner");
        assert_eq!(self.state_hash, recomputed.state_hash, "the hash of the old versions");
        for (key, chain) in self.deleted_keys(&[], None) {
            let reason = self.get(chain.newest_id).map(|last| last.end_reason);
            assert!(
                matches!(reason, Some(VersionEndReason::Deleted(it)) if it == key),
                "{key:?} has no deletion"
            );
        }
    }
}

fn hash_deleted_key(key: &[u8], chain: VersionChain) -> StateHash {
    StateHash::of_numbers([StateHash::of_bytes(key).0, chain.len, chain.newest_id, chain.jump_target_id])
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use sequor_protocol::Revision;

    use super::*;
    use crate::keys::kv::version_encoding::StoredValueRef;

    #[test]
    fn finding_an_old_version_takes_logarithmic_time() {
        let mut history = VersionHistory::default();
        let mut older_versions = VersionChain::default();
        let newest = 5000;
        for revision in 1..newest {
            let create_revision = Revision(1);
            let mod_revision = Revision(revision);
            let value = StoredValueRef::Inline(b"");
            let version = KeyVersion {
                create_revision,
                mod_revision,
                version: revision,
                value,
                lease: None,
                owner: PrincipalId::ADMINISTRATOR,
                older_versions,
            };
            older_versions = history.push((b"key", version), Revision(revision + 1), false);
        }

        for at in 1..newest {
            let visits = Cell::new(0);
            let is_later = |old: &OldVersion<'_>| {
                visits.set(visits.get() + 1);
                old.end_revision > Revision(at)
            };
            let (found, _) = history.seek_back_while(older_versions, is_later);
            assert_eq!(found.unwrap().version.mod_revision, Revision(at));
            assert!(visits.get() <= 60, "{} versions visited for revision {at}", visits.get());
        }
    }
}
