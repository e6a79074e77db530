//! The key-value view: a multi-version store with the current version of each key, and its older versions for a limited
//! time and up to a limited size (`history_limits.rs`).
//!
//! ```text
//!   live_keys        key -> the current version, with a link to its predecessor
//!   history          id  -> an older version, and the revision that ended it
//!   bulk_deletions   key -> the last version of a deleted key, not yet moved to `history`
//! ```
//!
//! A client can attach a key to a lease. The entry that ends the lease's session then deletes the key.
//!
//! Values stay in the log (`version_encoding.rs`). Everything else is stored in packed blocks
//! (`packed_map/`). A clone of the view is O(1), and serves as a consistent read snapshot.
//!
//! By default, clients can read old versions for one hour of log time. A client can change that retention, and can
//! compact the view up to a revision. A compacted version is unreadable at once, but its memory is freed incrementally:
//! each log entry frees a small batch, and each new version frees two old ones. All brokers therefore hold the same
//! versions after the same entry, no request waits for the cleanup, and the cleanup keeps up with any load.

mod append_only_list;
mod bulk_deletion;
mod history_limits;
mod invariants;
mod key_usage;
mod key_write;
pub(crate) mod merge_iter;
#[cfg(test)]
mod tests;
pub mod version_encoding;
mod version_history;

use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, Vector};
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    KeyRange, KeyRanges, ProducerId, Rejection, Revision,
    limits::BULK_DELETION_KEYS,
    stored::{KeyKind, kinds},
};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

pub(crate) use self::history_limits::is_progress_key;
pub use self::key_write::KeyWrite;
use self::{
    bulk_deletion::BulkDeletion,
    history_limits::HISTORY_BYTES,
    key_usage::KeyUsage,
    merge_iter::{KeyIter, MergeIter},
    version_encoding::{KeyVersion, StoredValueRef, ValueLocation, VersionChain},
    version_history::{HistoryCheckpoint, VersionHistory},
};
use crate::{
    cluster::{acl::AclTable, ownership::PrincipalId},
    packed_map::PackedMap,
    shared_block::CheckpointBlocks,
    state_hash::StateHash,
};

/// Default retention of old versions, in milliseconds of log time.
const HISTORY_MS: u64 = 3_600_000;
/// The age of old versions is tracked with a resolution of the retention divided by this number.
const AGE_BUCKETS: u64 = 60;

/// The multi-version key-value store that results from applying the log. A clone is O(1).
///
/// Invariants:
/// 1. `revision` starts at 1, and increases by 1 with each transaction or session end that writes keys.
/// 2. `live_keys` holds the last version of each key that has not been deleted since.
/// 3. `history` and `bulk_deletions` hold each version that was replaced or deleted at or after `oldest_revision`.
///    For a progress key, `progress_history` and [`KvView::oldest_progress_revision`] take their place.
/// 4. A key is in at most one of `live_keys`, an element of `bulk_deletions`, and the deleted keys of `history`.
/// 5. `state_hash` is the sum of the hashes of the items in `live_keys` and `bulk_deletions`.
#[derive(Clone, Debug)]
pub struct KvView {
    live_keys: PackedMap,
    history: VersionHistory,
    /// The old versions of the progress keys, which are not in `history`.
    progress_history: VersionHistory,
    /// The revision up to which the size limit has compacted `progress_history`, or 0.
    progress_compaction_revision: Revision,
    /// The size limit of `history` in bytes.
    history_bytes_max: u64,
    /// Bulk deletions whose keys have not yet moved to `history`, oldest first.
    bulk_deletions: Vector<BulkDeletion>,
    /// An index of (lease, key) for each key with a lease. It may still include keys in `bulk_deletions`.
    keys_by_lease: PackedMap,
    /// For each lease, the number of bytes that deleting its keys would write to the log.
    deletion_bytes_by_lease: OrdMap<ProducerId, usize>,
    revision: Revision,
    /// The oldest revision that clients can read.
    oldest_revision: Revision,
    /// Retention of old versions, in milliseconds of log time.
    history_retention_ms: u64,
    /// Samples of the newest revision at past log times, for time-based compaction.
    revisions_by_log_time: OrdMap<u64, Revision>,
    /// The ACL table, derived from the rule keys.
    acl: Arc<AclTable>,
    /// The size of the keys in `live_keys` and `bulk_deletions`.
    usage: KeyUsage,
    state_hash: StateHash,
}

/// The key ranges that a transaction deletes.
#[derive(Debug, Default)]
pub(crate) struct DeletedRanges<'a> {
    /// The union of the ranges with few keys, so that a key in several of them is copied only once.
    pub(crate) deleted_per_key: KeyRanges,
    /// The start and end of each range that is deleted in bulk: see `bulk_deletion.rs`.
    pub(crate) deleted_in_bulk: Vec<(&'a [u8], Option<&'a [u8]>)>,
}

/// The latest state of a key: live or deleted.
#[derive(Clone, Copy, Debug)]
enum KeyState<'a> {
    /// The current version.
    Live(KeyVersion<'a>),
    /// The last version of a key in a pending bulk deletion, and the revision that deleted it.
    BulkDeleted(KeyVersion<'a>, Revision),
    /// The key is deleted, and all its versions are in `history`.
    Deleted(VersionChain),
}

impl Default for KvView {
    fn default() -> Self {
        Self {
            live_keys: PackedMap::default(),
            history: VersionHistory::default(),
            progress_history: VersionHistory::default(),
            progress_compaction_revision: Revision(0),
            history_bytes_max: HISTORY_BYTES,
            bulk_deletions: Vector::new(),
            keys_by_lease: PackedMap::default(),
            deletion_bytes_by_lease: OrdMap::new(),
            revision: Revision(1),
            oldest_revision: Revision(1),
            history_retention_ms: HISTORY_MS,
            revisions_by_log_time: OrdMap::new(),
            acl: Arc::default(),
            usage: KeyUsage::default(),
            state_hash: StateHash::default(),
        }
    }
}

impl KvView {
    /// Returns the newest revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the oldest revision that clients can read.
    #[must_use]
    pub fn oldest_revision(&self) -> Revision {
        self.oldest_revision
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.live_keys.len()
    }

    /// Returns whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.live_keys.len() == 0
    }

    /// Returns the number of old versions that the view still holds.
    #[must_use]
    pub fn old_version_count(&self) -> usize {
        self.history.len() + self.progress_history.len()
    }

    pub(crate) fn state_hash(&self) -> StateHash {
        let StateHash(items) = self.state_hash;
        StateHash::of_numbers([
            items,
            self.history.state_hash().0,
            self.progress_history.state_hash().0,
            self.progress_compaction_revision.0,
            self.history_bytes_max,
            self.revision.0,
            self.oldest_revision.0,
            self.history_retention_ms,
        ])
    }

    /// Returns the revision at which a request reads `keys`: the requested one, or else the newest.
    ///
    /// # Errors
    /// Returns [`Rejection::Compacted`] if the revision has been compacted, and [`Rejection::FutureRevision`] if it
    /// does not exist yet.
    pub(crate) fn resolve_read_revision(
        &self,
        keys: &KeyRange,
        requested: Option<Revision>,
    ) -> Result<Revision, Rejection> {
        match requested {
            Some(requested) if requested > self.revision => {
                Err(Rejection::FutureRevision { requested, newest: self.revision })
            }
            Some(requested) if requested < self.oldest_revision_of_range(keys) => {
                Err(Rejection::Compacted { requested, oldest: self.oldest_revision_of_range(keys) })
            }
            requested => Ok(requested.unwrap_or(self.revision)),
        }
    }

    /// Returns the version of a key at a revision, which must be readable.
    pub(crate) fn get(&self, key: &[u8], at: Revision) -> Option<KeyVersion<'_>> {
        if at == self.revision {
            return self.live_keys.get(key).map(KeyVersion::decode);
        }
        self.version_at(key, self.newest_key_state(key)?, at).map(|(version, _)| version)
    }

    /// Returns the revision that last wrote a key, or `None` if the key does not exist.
    #[must_use]
    pub fn mod_revision(&self, key: &[u8]) -> Option<Revision> {
        self.get(key, self.revision).map(|version| version.mod_revision)
    }

    fn newest_key_state(&self, key: &[u8]) -> Option<KeyState<'_>> {
        let live = || self.live_keys.get(key).map(|live| KeyState::Live(KeyVersion::decode(live)));
        let erased = || {
            let at_and_last = self
                .bulk_deletions
                .iter()
                .find_map(|deletion| Some((deletion.revision, deletion.encoded_last_version(key)?)));
            at_and_last.map(|(at, last)| KeyState::BulkDeleted(KeyVersion::decode(last), at))
        };
        live().or_else(erased).or_else(|| self.history_of(key).deleted_key_chain(key).map(KeyState::Deleted))
    }

    /// Returns the version that a key had at revision `at`. If that version ended with the key's deletion, also returns
    /// the deleting revision.
    fn version_at<'a>(
        &'a self,
        key: &[u8],
        newest: KeyState<'a>,
        at: Revision,
    ) -> Option<(KeyVersion<'a>, Option<Revision>)> {
        let chain = match newest {
            KeyState::Live(version) if version.mod_revision <= at => return Some((version, None)),
            KeyState::BulkDeleted(_, until) if until <= at => return None,
            KeyState::BulkDeleted(version, until) if version.mod_revision <= at => {
                return Some((version, Some(until)));
            }
            KeyState::Live(version) | KeyState::BulkDeleted(version, _) => version.older_versions,
            KeyState::Deleted(chain) => chain,
        };
        let (old, _) = self.history_of(key).seek_back_while(chain, |old| old.end_revision > at);
        let old = old.filter(|old| old.version.mod_revision <= at)?;
        Some((old.version, old.is_deleted().then_some(old.end_revision)))
    }

    /// Iterates in key order over the versions of `keys` at a revision, which must be readable.
    ///
    /// At an old revision, the iterator yields `None` for each scanned key that did not exist then, so that the caller
    /// can limit the cost of the scan.
    pub(crate) fn scan_at_revision<'a>(
        &'a self,
        keys: &KeyRange,
        at: Revision,
        descending: bool,
    ) -> KeyIter<'a, Option<KeyVersion<'a>>> {
        match keys {
            KeyRange::Between { from, until } if at == self.revision => {
                let live = self.live_keys.range(from, until.as_deref());
                let live = live.map(|entry| (entry.key().into(), Some(KeyVersion::decode(entry.content))));
                if descending { Box::new(live.rev()) } else { Box::new(live) }
            }
            KeyRange::One(key) => {
                Box::new(self.get(key, at).map(|version| (key.clone(), Some(version))).into_iter())
            }
            KeyRange::Between { .. } => self.scan_at_old_revisions(keys, descending, move |_| at),
        }
    }

    /// Like [`Self::scan_at_revision`], with a revision for each key.
    fn scan_at_old_revisions<'a>(
        &'a self,
        keys: &KeyRange,
        descending: bool,
        revision_of: impl Fn(&[u8]) -> Revision + 'a,
    ) -> KeyIter<'a, Option<KeyVersion<'a>>> {
        Box::new(self.scan_newest(keys, descending).map(move |(key, newest)| {
            let found = self.version_at(&key, newest, revision_of(&key));
            (key, found.map(|(version, _)| version))
        }))
    }

    /// Iterates in key order over the newest state of each of `remaining_keys`, including deleted ones.
    fn scan_newest<'a>(&'a self, remaining_keys: &KeyRange, descending: bool) -> KeyIter<'a, KeyState<'a>> {
        let (from, until) = match remaining_keys {
            KeyRange::One(key) => {
                return Box::new(self.newest_key_state(key).map(|newest| (key.clone(), newest)).into_iter());
            }
            KeyRange::Between { from, until } => (from, until.as_deref()),
        };

        fn directed<'a, T>(
            all: impl DoubleEndedIterator<Item = (Vec<u8>, T)> + 'a,
            descending: bool,
        ) -> KeyIter<'a, T> {
            let all = all.map(|(key, newest)| (Bytes::from(key), newest));
            if descending { Box::new(all.rev()) } else { Box::new(all) }
        }

        let live = self.live_keys.range(from, until);
        let live = live.map(|entry| (entry.key(), KeyState::Live(KeyVersion::decode(entry.content))));
        let deleted = self.histories().map(|(history, ..)| {
            let keys = history.deleted_keys(from, until);
            directed(keys.map(|(key, chain)| (key, KeyState::Deleted(chain))), descending)
        });
        let erased =
            self.bulk_deletions.iter().map(|BulkDeletion { revision: at, remaining_keys, .. }| {
                let last = |content| KeyState::BulkDeleted(KeyVersion::decode(content), *at);
                directed(
                    remaining_keys.range(from, until).map(move |entry| (entry.key(), last(entry.content))),
                    descending,
                )
            });
        Box::new(MergeIter::new(
            [directed(live, descending)].into_iter().chain(deleted).chain(erased),
            descending,
        ))
    }

    /// Returns the number of keys from `from` up to, but not including, `until`.
    pub(crate) fn count_between(&self, from: &[u8], until: Option<&[u8]>) -> usize {
        self.live_keys.count_in_range(from, until)
    }

    /// Returns at most `limit` versions of a key, newest first, and only those before the revision `before` if it is
    /// set. Each is paired with the revision that wrote it; `None` is a deletion.
    pub(crate) fn history<'a>(
        &'a self,
        key: &[u8],
        before: Option<Revision>,
        limit: usize,
    ) -> Vec<(Revision, Option<KeyVersion<'a>>)> {
        let before = before.unwrap_or(Revision(u64::MAX));
        let oldest = self.oldest_revision_of_key(key);
        let mut all = Vec::new();
        let mut visit = |version: KeyVersion<'a>, until: Revision, is_deleted: bool| {
            let deletion = (is_deleted && until >= oldest).then_some((until, None));
            let stored = (until > oldest).then_some((version.mod_revision, Some(version)));
            all.extend(deletion.into_iter().chain(stored).filter(|(revision, _)| *revision < before));
            all.len() < limit && until > oldest
        };

        let (chain, has_more) = match self.newest_key_state(key) {
            None => return all,
            Some(KeyState::Live(version)) => {
                (version.older_versions, visit(version, Revision(u64::MAX), false))
            }
            Some(KeyState::BulkDeleted(version, at)) => (version.older_versions, visit(version, at, true)),
            Some(KeyState::Deleted(chain)) => (chain, true),
        };

        if has_more {
            let (_, chain) =
                self.history_of(key).seek_back_while(chain, |old| old.version.mod_revision >= before);
            let mut older = self.history_of(key).iter_chain(chain);
            while older.next().is_some_and(|old| visit(old.version, old.end_revision, old.is_deleted())) {}
        }

        all.truncate(limit);
        all
    }

    /// Scans `keys`, and yields each scanned key with whether the revision `at` deleted it. Compacted deletions are not
    /// reported.
    pub fn scan_deleted_at(&self, keys: &KeyRange, at: Revision) -> KeyIter<'_, bool> {
        let before = Revision(at.0 - 1);
        Box::new(self.scan_newest(keys, false).map(move |(key, newest)| {
            let previous = self.version_at(&key, newest, before);
            (key, previous.is_some_and(|(_, deleted)| deleted == Some(at)))
        }))
    }

    /// Returns the creation revision and the version number that the next write to a key will get.
    pub(crate) fn next_version(&self, key: &[u8]) -> (Revision, u64) {
        let live = self.live_keys.get(key).map(KeyVersion::decode);
        live.map_or((self.revision.plus(1), 1), |live| (live.create_revision, live.version + 1))
    }

    /// Applies the writes of a transaction by `owner`. `values` holds the concatenated values, which start at byte `at`
    /// in the data of the entry `index`.
    pub(crate) fn apply(
        &mut self,
        written: &[KeyWrite],
        owner: PrincipalId,
        values: &[u8],
        index: Index,
        at: usize,
    ) {
        if written.is_empty() {
            return;
        }

        self.revision = self.revision.plus(1);
        let mut begin = 0;
        inject_bug!(HalfTransaction, let written = &written[..written.len().min(1)]);

        let mut changes = Vec::with_capacity(written.len());
        for written in written {
            match written {
                KeyWrite::Put { key, bytes, created, version, lease } => {
                    let end = begin + *bytes as usize;
                    let value = StoredValueRef::new(&values[begin..end], index, at + begin);
                    let mod_revision = self.revision;
                    let lease = *lease;
                    let version = KeyVersion {
                        create_revision: *created,
                        mod_revision,
                        version: *version,
                        value,
                        lease,
                        owner,
                        older_versions: VersionChain::default(),
                    };
                    changes.push((key.clone(), Some(version)));
                    begin = end;
                }
                KeyWrite::Delete { keys: KeyRange::One(key), .. } => changes.push((key.clone(), None)),
                KeyWrite::Delete { keys: KeyRange::Between { .. }, .. } => {}
            }
        }

        let DeletedRanges { deleted_per_key, deleted_in_bulk } = self.classify_range_deletions(written);
        changes.extend(self.keys_within(&deleted_per_key).map(|key| (key.into(), None)));
        self.apply_changes(changes);
        deleted_in_bulk.into_iter().for_each(|(from, until)| self.bulk_delete(from, until));
        if written.iter().any(KeyWrite::changes_acl) {
            self.rebuild_acl();
        }
    }

    /// Splits the range deletions among these writes into key-by-key and bulk deletions, as [`Self::apply`] applies
    /// them.
    pub(crate) fn classify_range_deletions<'a>(&self, written: &'a [KeyWrite]) -> DeletedRanges<'a> {
        let mut ranges = DeletedRanges::default();
        for written in written {
            let KeyWrite::Delete { keys: KeyRange::Between { from, until }, .. } = written else { continue };
            if self.live_keys.range_count_exceeds(BULK_DELETION_KEYS, from, until.as_deref()) {
                ranges.deleted_in_bulk.push((from, until.as_deref()));
            } else {
                ranges.deleted_per_key.add(from, until.as_ref());
            }
        }
        ranges
    }

    /// Iterates over the current keys in these ranges, in ascending order.
    pub(crate) fn keys_within(&self, ranges: &KeyRanges) -> impl Iterator<Item = Vec<u8>> {
        let entries =
            ranges.iter().flat_map(|(from, until)| self.live_keys.range(from, until.map(|until| &until[..])));
        entries.map(|entry| entry.key())
    }

    /// Returns the number of bulk deletions whose keys still have to move to the history. Each log entry moves some
    /// keys.
    #[must_use]
    pub fn bulk_deletion_count(&self) -> usize {
        self.bulk_deletions.len()
    }

    fn rebuild_acl(&mut self) {
        self.acl =
            Arc::new(AclTable::from_rule_keys(self.iter_live_of_kind(kinds::ACL_RULE).map(|(key, _)| key)));
    }

    /// Returns the size of the current keys, and of those whose bulk deletion is pending.
    pub(crate) fn usage(&self) -> &KeyUsage {
        &self.usage
    }

    /// Returns the size in bytes of a principal's keys with their values, including the old ones that are not freed.
    pub(crate) fn disk_bytes_of(&self, owner: PrincipalId) -> u64 {
        let old_values = self.histories().map(|(history, ..)| history.value_bytes_of(owner));
        self.usage.bytes.held_by(owner) + old_values.iter().sum::<u64>()
    }

    /// Returns the ACL table, which is derived from the rule keys.
    pub fn acl(&self) -> &AclTable {
        &self.acl
    }

    /// Sets the new versions of keys; `None` deletes a key. The replaced versions move to `history`.
    fn apply_changes(&mut self, mut changes: Vec<(Bytes, Option<KeyVersion<'_>>)>) {
        changes.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        // Two ops may have deleted the same key.
        changes.dedup_by(|(a, _), (b, _)| a == b);

        let revision = self.revision;
        let mut live = Vec::with_capacity(changes.len());
        for (key, version) in changes {
            let older_versions = match self.live_keys.get(&key).map(<[u8]>::to_vec) {
                Some(before) => {
                    let before = KeyVersion::decode(&before);
                    self.state_hash -= before.state_hash(&key);
                    self.usage.subtract(&key, &before);
                    self.detach_from_lease(&key, before.lease);
                    match version {
                        Some(_) => self.history_of_mut(&key).push((&key, before), revision, false),
                        None => {
                            self.history_of_mut(&key).push_deleted((&key, before), revision);
                            VersionChain::default()
                        }
                    }
                }
                None if version.is_none() => continue,
                None => self
                    .recreate_bulk_deleted(&key)
                    .unwrap_or_else(|| self.history_of_mut(&key).take_deleted_key_chain(&key)),
            };

            let version = version.map(|version| KeyVersion { older_versions, ..version });
            if let Some(version) = &version {
                self.state_hash += version.state_hash(&key);
                self.usage.add(&key, version);
                self.attach_to_lease(&key, version.lease);
            }
            live.push((key, version.map(|version| version.encode())));
        }

        self.free_old_versions(2 * live.len());
        self.live_keys.apply_batch(&live);
    }

    /// Deletes the keys from `from` up to, but not including, `until` in bulk, at the current revision.
    fn bulk_delete(&mut self, from: &[u8], until: Option<&[u8]>) {
        let keys = self.live_keys.take_range(from, until);
        if keys.len() > 0 {
            let deletion = BulkDeletion::new(self.revision, keys);
            self.state_hash += deletion.state_hash();
            self.bulk_deletions.push_back(deletion);
        }
    }

    /// Moves the next batch of bulk-deleted keys to `history`.
    fn advance_bulk_deletion(&mut self) {
        let Some(mut deletion) = self.bulk_deletions.pop_front() else { return };
        self.state_hash -= deletion.state_hash();
        for entry in deletion.take_next_keys(self.bulk_deletions.len()).range(&[], None) {
            let key = entry.key();
            let version = KeyVersion::decode(entry.content);
            self.release_bulk_deleted(&key, version);
            // Drop versions that are already compacted.
            if deletion.revision >= self.oldest_revision_of_key(&key) {
                self.history_of_mut(&key).push_deleted((&key, version), deletion.revision);
            }
        }

        if deletion.remaining_keys.len() > 0 {
            self.state_hash += deletion.state_hash();
            self.bulk_deletions.push_front(deletion);
        }
    }

    /// Handles the re-creation of a key in a pending bulk deletion: moves its last version to `history`, and returns
    /// its version chain. Returns `None` if the key is in no such deletion.
    fn recreate_bulk_deleted(&mut self, key: &[u8]) -> Option<VersionChain> {
        let found = self.bulk_deletions.iter().enumerate();
        let mut found =
            found.filter_map(|(at, deletion)| Some((at, deletion.encoded_last_version(key)?.to_vec())));
        let (at, version) = found.next()?;
        drop(found);
        let mut deletion = self.bulk_deletions.remove(at);
        let version = KeyVersion::decode(&version);
        self.state_hash -= deletion.state_hash();
        deletion.remaining_keys.remove(key);
        self.release_bulk_deleted(key, version);

        let is_readable = deletion.revision >= self.oldest_revision_of_key(key);
        let chain =
            is_readable.then(|| self.history_of_mut(key).push((key, version), deletion.revision, true));
        if deletion.remaining_keys.len() > 0 {
            self.state_hash += deletion.state_hash();
            self.bulk_deletions.insert(at, deletion);
        }
        Some(chain.unwrap_or_default())
    }

    fn release_bulk_deleted(&mut self, key: &[u8], version: KeyVersion<'_>) {
        self.state_hash -= version.state_hash(key);
        self.usage.subtract(key, &version);
        self.detach_from_lease(key, version.lease);
    }

    /// Records that the value that the revision `modified` wrote to a key now has a copy. Does nothing if that version
    /// is freed. The state hash does not depend on the location of a value.
    pub(crate) fn relocate_value(&mut self, key: &[u8], modified: Revision, copy: StoredValueRef<'_>) {
        let StoredValueRef::InLog(copy) = copy else { return };
        let (newest, deleted_at) = match self.newest_key_state(key) {
            None => return,
            Some(KeyState::Deleted(chain)) => {
                return self.history_of_mut(key).relocate_value(chain, modified, copy);
            }
            Some(KeyState::Live(version)) => (version, None),
            Some(KeyState::BulkDeleted(version, at)) => (version, Some(at)),
        };
        let chain = newest.older_versions;
        let Some(relocated) = newest.with_relocated_value(modified, copy).map(|version| version.encode())
        else {
            return self.history_of_mut(key).relocate_value(chain, modified, copy);
        };

        let deletion = deleted_at
            .and_then(|_| self.bulk_deletions.iter_mut().find(|it| it.encoded_last_version(key).is_some()));
        deletion.map_or(&mut self.live_keys, |deletion| &mut deletion.remaining_keys).insert(key, &relocated);
    }

    /// Scans the keys from `from` on in ascending order, and yields each with its version at its oldest readable
    /// revision, if it existed then. These versions and the later changes make up all readable versions.
    pub fn scan_at_oldest_revision(&self, from: Bytes) -> KeyIter<'_, Option<KeyVersion<'_>>> {
        self.scan_at_old_revisions(&KeyRange::Between { from, until: None }, false, |key| {
            self.oldest_revision_of_key(key)
        })
    }

    /// Iterates over the keys from `from` on in ascending order, with their current versions.
    pub(crate) fn iter_live_from<'a>(
        &'a self,
        from: &[u8],
    ) -> impl Iterator<Item = (Bytes, KeyVersion<'a>)> + use<'a> {
        self.live_keys.range(from, None).map(|entry| (entry.key().into(), KeyVersion::decode(entry.content)))
    }

    /// Returns the current keys of one kind, in ascending order.
    pub(crate) fn iter_live_of_kind(&self, kind: KeyKind) -> impl Iterator<Item = (Bytes, KeyVersion<'_>)> {
        let (KeyRange::One(from) | KeyRange::Between { from, .. }) = kind.all_keys();
        self.iter_live_from(&from).take_while(move |(key, _)| kind.contains(key))
    }

    /// Returns the number of current keys in a range.
    pub(crate) fn count_in_range(&self, keys: &KeyRange) -> usize {
        match keys {
            KeyRange::One(key) => self.live_keys.get(key).is_some().into(),
            KeyRange::Between { from, until } => self.count_between(from, until.as_deref()),
        }
    }

    /// Returns the log locations of all readable values: one iterator for current versions, and one for older versions.
    pub fn value_locations(
        &self,
    ) -> (impl Iterator<Item = ValueLocation>, impl Iterator<Item = ValueLocation>) {
        let location = |version: KeyVersion<'_>| version.value_location();
        let live = self
            .live_keys
            .range(&[], None)
            .filter_map(move |entry| location(KeyVersion::decode(entry.content)));
        let past = self.histories().into_iter();
        let past =
            past.flat_map(|(history, oldest, _)| history.iter().filter(move |old| old.end_revision > oldest));
        let past = past.filter_map(move |old| location(old.version));
        let erased = self.bulk_deletions.iter().flat_map(move |erased| {
            let entries = erased.remaining_keys.range(&[], None);
            entries.filter(move |entry| erased.revision > self.oldest_revision_of_key(&entry.key()))
        });
        let erased = erased.filter_map(move |entry| location(KeyVersion::decode(entry.content)));
        (live, past.chain(erased))
    }

    fn attach_to_lease(&mut self, key: &[u8], lease: Option<ProducerId>) {
        if let Some(lease) = lease {
            self.keys_by_lease.insert(&lease_index_key(lease, key), &[]);
            *self.deletion_bytes_by_lease.entry(lease).or_default() += encoded_deletion_bytes_max(key);
        }
    }

    fn detach_from_lease(&mut self, key: &[u8], lease: Option<ProducerId>) {
        let Some(lease) = lease else { return };
        let load = self
            .deletion_bytes_by_lease
            .remove(&lease)
            .unwrap_or_default()
            .saturating_sub(encoded_deletion_bytes_max(key));
        if load > 0 {
            self.deletion_bytes_by_lease.insert(lease, load);
        }
        self.keys_by_lease.remove(&lease_index_key(lease, key));
    }

    /// Iterates in order over the keys that are attached to a session, starting at the key `from`.
    pub(crate) fn lease_keys(
        &self,
        session: ProducerId,
        from: &[u8],
    ) -> impl Iterator<Item = Bytes> + use<'_> {
        let begin = lease_index_key(session, from);
        let end = lease_index_key(session.plus(1), &[]);
        let all = self.keys_by_lease.range(&begin, Some(&end));
        let all = all.map(|entry| Bytes::from(entry.key()).slice(size_of::<u64>()..));
        all.filter(move |key| {
            self.live_keys.get(key).map(KeyVersion::decode).is_some_and(|live| live.lease == Some(session))
        })
    }

    /// Returns an upper bound in bytes for the key deletions that are logged when this session ends. Keys in pending
    /// bulk deletions are included.
    pub(crate) fn lease_deletion_bytes_max(&self, session: ProducerId) -> usize {
        self.deletion_bytes_by_lease.get(&session).copied().unwrap_or_default()
    }

    /// Compacts the view up to a revision, which must exist.
    pub(crate) fn compact(&mut self, oldest: Revision) {
        self.oldest_revision = self.oldest_revision.max(oldest);
    }

    /// Sets the revision, and drops all old versions.
    pub(crate) fn set_initial_revision(&mut self, revision: Revision) {
        while !self.bulk_deletions.is_empty() {
            self.advance_bulk_deletion();
        }
        self.history.clear();
        self.progress_history.clear();
        self.progress_compaction_revision = self.progress_compaction_revision.min(revision);
        self.revisions_by_log_time = OrdMap::default();
        self.revision = revision;
        self.oldest_revision = self.revision;
    }

    /// Returns the retention of old versions, in milliseconds of log time.
    pub(crate) fn history_retention_ms(&self) -> u64 {
        self.history_retention_ms
    }

    /// Sets the retention of old versions, in milliseconds of log time.
    pub(crate) fn set_history_retention_ms(&mut self, history_ms: u64) {
        self.history_retention_ms = history_ms;
    }

    /// Returns whether an entry at this log time would compact versions that have exceeded the retention.
    pub fn is_compaction_due(&self, log_time_ms: u64) -> bool {
        self.revisions_by_log_time
            .get_min()
            .is_some_and(|(at, _)| at.saturating_add(self.history_retention_ms) <= log_time_ms)
    }

    /// Compacts the versions that have exceeded the retention, and frees a batch of compacted ones. Called at the start
    /// of each log entry.
    pub(crate) fn compact_expired_versions(&mut self, log_time_ms: u64) {
        while self.is_compaction_due(log_time_ms)
            && let Some(&(at, revision)) = self.revisions_by_log_time.get_min()
        {
            self.revisions_by_log_time.remove(&at);
            self.compact(revision);
        }

        let last = self.revisions_by_log_time.get_max().copied();
        if last.is_none_or(|(at, revision)| {
            revision < self.revision && at + self.history_retention_ms / AGE_BUCKETS <= log_time_ms
        }) {
            self.revisions_by_log_time.insert(log_time_ms, self.revision);
        }

        self.advance_bulk_deletion();
        self.free_old_versions(self.compaction_batch());
    }

    /// Returns the view's metadata and blocks for a checkpoint. The blocks are shared, not copied.
    pub(crate) fn to_checkpoint(&self) -> (KvCheckpoint, Vec<Bytes>) {
        let mut all = Vec::new();
        let mut lengths = |blocks: &mut dyn Iterator<Item = Bytes>| {
            let from = all.len();
            all.extend(blocks);
            all[from..].iter().map(Bytes::len).collect()
        };
        let checkpoint = KvCheckpoint {
            live_block_lengths: lengths(&mut self.live_keys.blocks()),
            history: self.history.to_checkpoint(&mut lengths),
            progress_history: self.progress_history.to_checkpoint(&mut lengths),
            progress_compaction_revision: self.progress_compaction_revision,
            history_bytes_max: self.history_bytes_max,
            bulk_deletions: self
                .bulk_deletions
                .iter()
                .map(|one| (one.revision, lengths(&mut one.remaining_keys.blocks())))
                .collect(),
            newest_and_oldest_revision: [self.revision, self.oldest_revision],
            history_retention_ms: self.history_retention_ms,
            revisions_by_log_time: self
                .revisions_by_log_time
                .iter()
                .map(|(&at, &revision)| (at, revision))
                .collect(),
        };
        (checkpoint, all)
    }

    /// Returns a copy of the view whose hash and sizes are recomputed from its keys.
    fn with_recomputed_hash_and_sizes(&self) -> Self {
        let mut state_hash = StateHash::default();
        self.bulk_deletions.iter().for_each(|deletion| state_hash += deletion.state_hash());

        let mut usage = KeyUsage::default();
        let all = self.bulk_deletions.iter().map(|it| &it.remaining_keys).chain([&self.live_keys]);
        for entry in all.flat_map(|keys| keys.range(&[], None)) {
            let key = entry.key();
            let version = KeyVersion::decode(entry.content);
            state_hash += version.state_hash(&key);
            usage.add(&key, &version);
        }
        Self { state_hash, usage, ..self.clone() }
    }

    /// Restores the view from a checkpoint. Returns `None` if the blocks do not have the recorded lengths.
    pub(crate) fn from_checkpoint(checkpoint: KvCheckpoint, mut blocks: CheckpointBlocks) -> Option<Self> {
        let KvCheckpoint {
            live_block_lengths: live,
            history,
            progress_history,
            progress_compaction_revision,
            history_bytes_max,
            bulk_deletions: erased,
            newest_and_oldest_revision,
            history_retention_ms,
            revisions_by_log_time,
        } = checkpoint;

        let live = PackedMap::from_checkpoint_blocks(&mut blocks, live)?;
        let history = VersionHistory::from_checkpoint(history, &mut blocks)?;
        let progress_history = VersionHistory::from_checkpoint(progress_history, &mut blocks)?;
        let erased = erased.into_iter().map(|(at, keys)| {
            Some(BulkDeletion::new(at, PackedMap::from_checkpoint_blocks(&mut blocks, keys)?))
        });
        let erased = erased.collect::<Option<_>>()?;
        if !blocks.is_empty() {
            return None;
        }

        let [revision, oldest_revision] = newest_and_oldest_revision;
        let revisions_by_log_time = revisions_by_log_time.into_iter().collect();
        let mut kv = Self {
            live_keys: live,
            history,
            progress_history,
            progress_compaction_revision,
            history_bytes_max,
            bulk_deletions: erased,
            revision,
            oldest_revision,
            ..Self::default()
        };

        let all: Vec<_> = kv
            .bulk_deletions
            .iter()
            .map(|erased| erased.remaining_keys.clone())
            .chain([kv.live_keys.clone()])
            .collect();
        for entry in all.iter().flat_map(|packed| packed.range(&[], None)) {
            kv.attach_to_lease(&entry.key(), KeyVersion::decode(entry.content).lease);
        }

        let access =
            Arc::new(AclTable::from_rule_keys(kv.iter_live_of_kind(kinds::ACL_RULE).map(|(key, _)| key)));
        Some(
            Self { history_retention_ms, revisions_by_log_time, acl: access, ..kv }
                .with_recomputed_hash_and_sizes(),
        )
    }
}

/// Returns the entry of the lease index that links a key to its session.
fn lease_index_key(session: ProducerId, key: &[u8]) -> Vec<u8> {
    [&session.0.to_be_bytes(), key].concat()
}

/// Returns the maximum size in bytes of a key's deletion in the log.
pub fn encoded_deletion_bytes_max(key: &[u8]) -> usize {
    key.len() + 8
}

/// The metadata of the view in a checkpoint. The vectors hold the lengths in bytes of the blocks, which follow in field
/// order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KvCheckpoint {
    live_block_lengths: Vec<usize>,
    history: HistoryCheckpoint,
    progress_history: HistoryCheckpoint,
    progress_compaction_revision: Revision,
    history_bytes_max: u64,
    bulk_deletions: Vec<(Revision, Vec<usize>)>,
    /// The newest revision, and the oldest revision that clients can read.
    newest_and_oldest_revision: [Revision; 2],
    history_retention_ms: u64,
    revisions_by_log_time: Vec<(u64, Revision)>,
}
