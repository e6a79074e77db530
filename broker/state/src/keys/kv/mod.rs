//! The key-value view: the current version of each key, and its older versions for a while.
//!
//! ```text
//!   live     key      -> the current version, which says where the one before it is
//!   past     number   -> an older version, and the revision that ended it
//!   erased   key      -> the last version of a deleted key, on its way to `past`
//! ```
//!
//! A client can put a key with a session. The entry that ends the session then deletes the key.
//!
//! Values stay in the log (`version.rs`). Everything else lies in packed blocks (`packed.rs`). A clone of the view is
//! O(1), and its holder reads from it as from a snapshot.
//!
//! Clients can read old versions for one hour of log time. A client can change that time, and can compact the view up
//! to a revision. Nobody can read a compacted version. Its memory is freed a little later: each entry of the log
//! frees a small slice, and each new version two old ones. So all brokers hold the same versions after the same entry,
//! no request waits for the cleaning, and it keeps up with any load.

mod block;
mod erased;
mod list;
pub(crate) mod merged;
mod packed;
mod past;
mod sizes;
#[cfg(test)]
mod tests;
pub mod version;

use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, Vector};
use sequor_protocol::limits::BULK_DELETION_KEYS;
use sequor_protocol::{Keys, ProducerId, RULES, Refusal, Revision};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use self::erased::Erased;
use self::list::List;
use self::merged::{Merged, Source};
use self::packed::Packed;
use self::past::Past;
use self::sizes::Sizes;
use self::version::{Place, Trail, Value, Version};
use super::key_ranges::KeyRanges;
use crate::cluster::rules::Access;
use crate::tally::Tally;

/// How long clients can read an old version, unless a client sets another time. Milliseconds of log time.
const HISTORY_MS: u64 = 3_600_000;
/// The view knows the age of old versions to this fraction of the time for which it keeps them.
const HISTORY_SHARE: u64 = 60;
/// Old versions that each entry of the log forgets, if they are compacted. Count.
const SLICE: usize = 128;

/// A write to keys by a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Written {
    /// A key gets a new value.
    Put {
        /// The key.
        key: Bytes,
        /// Length of the value. Bytes.
        bytes: u32,
        /// The revision that created the key.
        created: Revision,
        /// Number of writes to the key since then, including the first one.
        version: u64,
        /// The session whose end deletes the key.
        lease: Option<ProducerId>,
    },
    /// Keys are deleted.
    Delete {
        /// The keys to delete.
        keys: Keys,
        /// How many of these keys existed.
        count: u64,
    },
}

impl Written {
    /// How many keys it changes one by one. A deletion of very many keys is one write.
    pub(crate) fn writes(&self) -> usize {
        match self {
            Self::Put { .. } => 1,
            Self::Delete { count, .. } => {
                usize::try_from(*count).ok().filter(|count| *count <= BULK_DELETION_KEYS).unwrap_or(1)
            }
        }
    }

    fn changes_rules(&self) -> bool {
        match self {
            Self::Put { key, .. } | Self::Delete { keys: Keys::One(key), .. } => key.starts_with(RULES),
            Self::Delete { keys, .. } => Keys::prefix(RULES).common(keys).is_some(),
        }
    }
}

/// See the file's header. A clone is O(1).
///
/// Invariants:
/// 1. `revision` starts at 1. It rises by 1 with each transaction, and each end of a session, that writes keys.
/// 2. `live` holds each key as it was last written, unless it was deleted since.
/// 3. `past` and `erased` hold each version that ended at or after `oldest`.
/// 4. A key is in `live`, or in one of `erased`, or among the deleted ones in `past`, and never in two of these.
/// 5. `tally` is the sum of the items in `live` and `erased`.
#[derive(Clone, Debug)]
pub struct Kv {
    live: Packed,
    past: Past,
    /// Keys that are deleted, and wait to be moved to `past`. The oldest deletion comes first.
    erased: Vector<Erased>,
    /// Session and key, for each key that was put with a session. Keys in `erased` may still be here.
    attached: Packed,
    /// For each of these sessions, how much its end would write for these keys. Bytes.
    loads: OrdMap<ProducerId, usize>,
    revision: Revision,
    /// The oldest revision that clients can read.
    oldest: Revision,
    /// How long clients can read an old version. Milliseconds of log time.
    history_ms: u64,
    /// For some past log times, the newest revision at that time.
    ages: OrdMap<u64, Revision>,
    /// What the rules among the keys allow.
    access: Arc<Access>,
    /// What the keys take that clients with a limit may write.
    sizes: Sizes,
    tally: Tally,
}

/// The intervals that a transaction deletes.
#[derive(Debug, Default)]
pub(crate) struct DeletedIntervals<'a> {
    /// The union of the intervals with few keys. So a key in several of them is copied only once.
    pub(crate) key_by_key: KeyRanges,
    /// The first key and the end of each interval that is deleted as a whole: see `erased.rs`.
    pub(crate) bulk: Vec<(&'a [u8], Option<&'a [u8]>)>,
}

/// The newest that the view has of a key.
#[derive(Clone, Copy, Debug)]
enum Newest<'a> {
    /// The current version.
    Live(Version<'a>),
    /// The last version, and the revision that deleted the key.
    Erased(Version<'a>, Revision),
    /// The key is deleted, and all its versions are in `past`.
    Deleted(Trail),
}

impl Default for Kv {
    fn default() -> Self {
        Self {
            live: Packed::default(),
            past: Past::default(),
            erased: Vector::new(),
            attached: Packed::default(),
            loads: OrdMap::new(),
            revision: Revision(1),
            oldest: Revision(1),
            history_ms: HISTORY_MS,
            ages: OrdMap::new(),
            access: Arc::default(),
            sizes: Sizes::default(),
            tally: Tally::default(),
        }
    }
}

impl Kv {
    /// The newest revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The oldest revision that clients can read.
    #[must_use]
    pub fn oldest(&self) -> Revision {
        self.oldest
    }

    /// Number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.live.len()
    }

    /// True if there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.live.len() == 0
    }

    /// Number of old versions that the view still holds.
    #[must_use]
    pub fn past_len(&self) -> usize {
        self.past.len()
    }

    pub(crate) fn tally(&self) -> Tally {
        let Tally(items) = self.tally;
        Tally::of([items, self.past.tally().0, self.revision.0, self.oldest.0, self.history_ms])
    }

    /// The revision at which a request reads: the one that it asks for, or the newest.
    ///
    /// # Errors
    /// [`Refusal::Compacted`], [`Refusal::FutureRevision`].
    pub(crate) fn readable(&self, asked: Option<Revision>) -> Result<Revision, Refusal> {
        match asked {
            Some(asked) if asked > self.revision => {
                Err(Refusal::FutureRevision { asked, newest: self.revision })
            }
            Some(asked) if asked < self.oldest => Err(Refusal::Compacted { asked, oldest: self.oldest }),
            asked => Ok(asked.unwrap_or(self.revision)),
        }
    }

    /// The version of a key at a revision, which must be readable.
    pub(crate) fn get(&self, key: &[u8], at: Revision) -> Option<Version<'_>> {
        if at == self.revision {
            return self.live.get(key).map(Version::decode);
        }
        self.had(self.newest(key)?, at).map(|(version, _)| version)
    }

    /// The revision that last wrote a key. `None` if the key does not exist.
    #[must_use]
    pub fn modified(&self, key: &[u8]) -> Option<Revision> {
        self.get(key, self.revision).map(|version| version.modified)
    }

    fn newest(&self, key: &[u8]) -> Option<Newest<'_>> {
        let live = || self.live.get(key).map(|live| Newest::Live(Version::decode(live)));
        let erased = || {
            let at_and_last = self.erased.iter().find_map(|erased| Some((erased.at, erased.get(key)?)));
            at_and_last.map(|(at, last)| Newest::Erased(Version::decode(last), at))
        };
        live().or_else(erased).or_else(|| self.past.trail(key).map(Newest::Deleted))
    }

    /// What a key had at a revision. If the key was deleted while it had that, also the revision that did it.
    fn had<'a>(&'a self, newest: Newest<'a>, at: Revision) -> Option<(Version<'a>, Option<Revision>)> {
        let trail = match newest {
            Newest::Live(version) if version.modified <= at => return Some((version, None)),
            Newest::Erased(_, until) if until <= at => return None,
            Newest::Erased(version, until) if version.modified <= at => return Some((version, Some(until))),
            Newest::Live(version) | Newest::Erased(version, _) => version.trail,
            Newest::Deleted(trail) => trail,
        };
        let (ended, _) = self.past.follow(trail, |ended| ended.until > at);
        let ended = ended.filter(|ended| ended.version.modified <= at)?;
        Some((ended.version, ended.is_deleted().then_some(ended.until)))
    }

    /// The versions of these keys at a revision, which must be readable. Ascending or descending by key.
    ///
    /// At an old revision, `None` stands for a key that the view had to look at and that did not exist. So the caller
    /// can stop before that becomes too much.
    pub(crate) fn select<'a>(
        &'a self,
        keys: &Keys,
        at: Revision,
        descending: bool,
    ) -> Source<'a, Option<Version<'a>>> {
        match keys {
            Keys::Between { from, until } if at == self.revision => {
                let live = self.live.range(from, until.as_deref());
                let live = live.map(|entry| (entry.key().into(), Some(Version::decode(entry.content))));
                if descending { Box::new(live.rev()) } else { Box::new(live) }
            }
            Keys::One(key) => {
                Box::new(self.get(key, at).map(|version| (key.clone(), Some(version))).into_iter())
            }
            Keys::Between { .. } => Box::new(
                self.known(keys, descending)
                    .map(move |(key, newest)| (key, self.had(newest, at).map(|(version, _)| version))),
            ),
        }
    }

    /// All that the view has of these keys, ascending or descending by key.
    fn known<'a>(&'a self, keys: &Keys, descending: bool) -> Source<'a, Newest<'a>> {
        let (from, until) = match keys {
            Keys::One(key) => {
                return Box::new(self.newest(key).map(|newest| (key.clone(), newest)).into_iter());
            }
            Keys::Between { from, until } => (from, until.as_deref()),
        };
        fn directed<'a, T>(
            all: impl DoubleEndedIterator<Item = (Vec<u8>, T)> + 'a,
            descending: bool,
        ) -> Source<'a, T> {
            let all = all.map(|(key, newest)| (Bytes::from(key), newest));
            if descending { Box::new(all.rev()) } else { Box::new(all) }
        }
        let live = self.live.range(from, until);
        let live = live.map(|entry| (entry.key(), Newest::Live(Version::decode(entry.content))));
        let deleted = self.past.deleted(from, until).map(|(key, trail)| (key, Newest::Deleted(trail)));
        let erased = self.erased.iter().map(|Erased { at, keys, .. }| {
            let last = |content| Newest::Erased(Version::decode(content), *at);
            directed(keys.range(from, until).map(move |entry| (entry.key(), last(entry.content))), descending)
        });
        let others = [directed(live, descending), directed(deleted, descending)];
        Box::new(Merged::new(others.into_iter().chain(erased), descending))
    }

    /// Number of keys from `from` up to, but not including, `until`.
    pub(crate) fn count(&self, from: &[u8], until: Option<&[u8]>) -> usize {
        self.live.count(from, until)
    }

    /// The newest versions of a key, at most `limit`, or only those from before a revision. The newest comes first.
    /// Each comes with the revision that wrote it; `None` stands for a deletion.
    pub(crate) fn history<'a>(
        &'a self,
        key: &[u8],
        before: Option<Revision>,
        limit: usize,
    ) -> Vec<(Revision, Option<Version<'a>>)> {
        let before = before.unwrap_or(Revision(u64::MAX));
        let mut all = Vec::new();
        let mut tell = |version: Version<'a>, until: Revision, is_deleted: bool| {
            let deletion = (is_deleted && until >= self.oldest).then_some((until, None));
            let had = (until > self.oldest).then_some((version.modified, Some(version)));
            all.extend(deletion.into_iter().chain(had).filter(|(revision, _)| *revision < before));
            all.len() < limit && until > self.oldest
        };
        let (trail, goes_on) = match self.newest(key) {
            None => return all,
            Some(Newest::Live(version)) => (version.trail, tell(version, Revision(u64::MAX), false)),
            Some(Newest::Erased(version, at)) => (version.trail, tell(version, at, true)),
            Some(Newest::Deleted(trail)) => (trail, true),
        };
        if goes_on {
            let (_, trail) = self.past.follow(trail, |ended| ended.version.modified >= before);
            let mut older = self.past.along(trail);
            while older.next().is_some_and(|ended| tell(ended.version, ended.until, ended.is_deleted())) {}
        }
        all.truncate(limit);
        all
    }

    /// The keys among these that a revision deleted, with `true`; and others that the view had to look at, with
    /// `false`. Has no deleted ones once the view has forgotten those deletions.
    pub fn deleted_at(&self, keys: &Keys, at: Revision) -> Source<'_, bool> {
        let before = Revision(at.0 - 1);
        Box::new(self.known(keys, false).map(move |(key, newest)| {
            let had = self.had(newest, before);
            (key, had.is_some_and(|(_, deleted)| deleted == Some(at)))
        }))
    }

    /// What the next write gives to a key: the revision that created the key, and the number of writes to it.
    pub(crate) fn next_version(&self, key: &[u8]) -> (Revision, u64) {
        let live = self.live.get(key).map(Version::decode);
        live.map_or((self.revision.plus(1), 1), |live| (live.created, live.version + 1))
    }

    /// Applies the writes of a transaction. `values` holds the values of the keys, one after the other. They begin at
    /// byte `at` in the data of the entry `index`.
    pub fn absorb(&mut self, written: &[Written], values: &[u8], index: Index, at: usize) {
        if written.is_empty() {
            return;
        }
        self.revision = self.revision.plus(1);
        let mut begin = 0;
        let most = if sequor_wal::bugs::is_planted("half-transaction") { 1 } else { usize::MAX };
        let written = &written[..written.len().min(most)];
        let mut changes = Vec::with_capacity(written.len());
        for written in written {
            match written {
                Written::Put { key, bytes, created, version, lease } => {
                    let end = begin + *bytes as usize;
                    let value = Value::new(&values[begin..end], index, at + begin);
                    let (modified, lease) = (self.revision, *lease);
                    let version = Version {
                        created: *created,
                        modified,
                        version: *version,
                        value,
                        lease,
                        trail: Trail::default(),
                    };
                    changes.push((key.clone(), Some(version)));
                    begin = end;
                }
                Written::Delete { keys: Keys::One(key), .. } => changes.push((key.clone(), None)),
                Written::Delete { keys: Keys::Between { .. }, .. } => {}
            }
        }
        let DeletedIntervals { key_by_key, bulk } = self.deleted_intervals(written);
        changes.extend(self.keys_within(&key_by_key).map(|key| (key.into(), None)));
        self.change(changes);
        bulk.into_iter().for_each(|(from, until)| self.erase(from, until));
        if written.iter().any(Written::changes_rules) {
            self.read_rules();
        }
    }

    /// How [`Self::absorb`] deletes the intervals among these writes.
    pub(crate) fn deleted_intervals<'a>(&self, written: &'a [Written]) -> DeletedIntervals<'a> {
        let mut intervals = DeletedIntervals::default();
        for written in written {
            let Written::Delete { keys: Keys::Between { from, until }, .. } = written else { continue };
            match self.live.has_more_than(BULK_DELETION_KEYS, from, until.as_deref()) {
                true => intervals.bulk.push((from, until.as_deref())),
                false => intervals.key_by_key.add(from, until.as_ref()),
            }
        }
        intervals
    }

    /// The current keys in these ranges, ascending.
    pub(crate) fn keys_within(&self, ranges: &KeyRanges) -> impl Iterator<Item = Vec<u8>> {
        let entries =
            ranges.iter().flat_map(|(from, until)| self.live.range(from, until.map(|until| &until[..])));
        entries.map(|entry| entry.key())
    }

    /// Number of bulk deletions whose keys still have to move to the history. Each entry of the log moves some keys.
    #[must_use]
    pub fn pending_bulk_deletions(&self) -> usize {
        self.erased.len()
    }

    fn read_rules(&mut self) {
        self.access = Arc::new(Access::read(self.live_from(RULES).map(|(key, _)| key)));
        self.sizes = Sizes::of(self.access.limited_keys().map(|(_, keys, _)| keys), &self.live, &self.sizes);
    }

    /// What these keys take, which must be all that a client with a limit may write. Bytes.
    pub fn size(&self, of_client: &KeyRanges) -> u64 {
        self.sizes.within(of_client)
    }

    /// What the rules among the keys allow.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Gives keys their new versions; `None` deletes a key. The replaced versions go to `past`.
    fn change(&mut self, mut changes: Vec<(Bytes, Option<Version<'_>>)>) {
        changes.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        // Two steps may have deleted the same key.
        changes.dedup_by(|(a, _), (b, _)| a == b);
        let mut live = Vec::with_capacity(changes.len());
        for (key, version) in changes {
            let trail = match self.live.get(&key).map(<[u8]>::to_vec) {
                Some(before) => {
                    let before = Version::decode(&before);
                    self.tally -= before.tally(&key);
                    self.sizes.subtract(&key, &before);
                    self.detach(&key, before.lease);
                    match version {
                        Some(_) => self.past.take((&key, before), self.revision, false),
                        None => {
                            self.past.take_deleted((&key, before), self.revision);
                            Trail::default()
                        }
                    }
                }
                None if version.is_none() => continue,
                None => self.revive_erased(&key).unwrap_or_else(|| self.past.revive(&key)),
            };
            let version = version.map(|version| Version { trail, ..version });
            if let Some(version) = &version {
                self.tally += version.tally(&key);
                self.sizes.add(&key, version);
                self.attach(&key, version.lease);
            }
            live.push((key, version.map(|version| version.encode())));
        }
        self.past.forget(self.oldest, 2 * live.len());
        self.live.change(&live);
    }

    /// Deletes the keys from `from` up to, but not including, `until`. The current revision does it.
    fn erase(&mut self, from: &[u8], until: Option<&[u8]>) {
        let keys = self.live.take(from, until);
        if keys.len() > 0 {
            self.sizes.subtract_all(&keys);
            let erased = Erased::new(self.revision, keys);
            self.tally += erased.tally();
            self.erased.push_back(erased);
        }
    }

    /// Moves a slice of the erased keys to `past`.
    fn bury_slice(&mut self) {
        let Some(mut erased) = self.erased.pop_front() else { return };
        self.tally -= erased.tally();
        for entry in erased.take_slice(self.erased.len()).range(&[], None) {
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
    fn revive_erased(&mut self, key: &[u8]) -> Option<Trail> {
        let found = self.erased.iter().enumerate();
        let mut found = found.filter_map(|(at, erased)| Some((at, erased.get(key)?.to_vec())));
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

    /// Whether the current value of a key is this one, was written by this revision, and lies in the log.
    pub(crate) fn has(&self, key: &[u8], modified: Revision, value: &[u8]) -> bool {
        let live = self.live.get(key).map(Version::decode).filter(|live| live.modified == modified);
        live.is_some_and(|live| match live.value {
            Value::There(place) => (place.bytes as usize, place.crc) == (value.len(), crc32fast::hash(value)),
            Value::Here(_) => false,
        })
    }

    /// Notes that the current value of a key now lies at byte `at` in the data of the entry `index`. The tally does not
    /// depend on that.
    pub(crate) fn carry(&mut self, key: &[u8], value: &[u8], index: Index, at: usize) {
        let Some(live) = self.live.get(key).map(<[u8]>::to_vec) else { return };
        let carried = Version { value: Value::new(value, index, at), ..Version::decode(&live) };
        self.live.insert(key, &carried.encode());
    }

    /// The keys from `from` on, ascending, with their current versions.
    pub fn live_from(&self, from: &[u8]) -> impl Iterator<Item = (Bytes, Version<'_>)> {
        self.live.range(from, None).map(|entry| (entry.key().into(), Version::decode(entry.content)))
    }

    /// The places of all values in the log that clients can read. First those of the current versions, then those of
    /// the older ones.
    pub fn places(&self) -> (impl Iterator<Item = Place>, impl Iterator<Item = Place>) {
        let place = |version: Version<'_>| match version.value {
            Value::There(place) => Some(place),
            Value::Here(_) => None,
        };
        let live = self.live.range(&[], None).filter_map(move |entry| place(Version::decode(entry.content)));
        let oldest = self.oldest;
        let past = self.past.iter().filter(move |ended| ended.until > oldest);
        let past = past.filter_map(move |ended| place(ended.version));
        let erased = self.erased.iter().filter(move |erased| erased.at > oldest);
        let erased = erased.flat_map(|erased| erased.keys.range(&[], None));
        let erased = erased.filter_map(move |entry| place(Version::decode(entry.content)));
        (live, past.chain(erased))
    }

    fn attach(&mut self, key: &[u8], lease: Option<ProducerId>) {
        if let Some(lease) = lease {
            self.attached.insert(&attachment(lease, key), &[]);
            *self.loads.entry(lease).or_default() += load_of(key);
        }
    }

    fn detach(&mut self, key: &[u8], lease: Option<ProducerId>) {
        let Some(lease) = lease else { return };
        let load = self.loads.remove(&lease).unwrap_or_default().saturating_sub(load_of(key));
        if load > 0 {
            self.loads.insert(lease, load);
        }
        self.attached.remove(&attachment(lease, key));
    }

    /// The keys that the end of a session deletes, in their order, from the key `from` on.
    pub(crate) fn attached_to(
        &self,
        session: ProducerId,
        from: &[u8],
    ) -> impl Iterator<Item = Bytes> + use<'_> {
        let (begin, end) = (attachment(session, from), attachment(session.plus(1), &[]));
        let all = self.attached.range(&begin, Some(&end));
        let all = all.map(|entry| Bytes::from(entry.key()).slice(size_of::<u64>()..));
        all.filter(move |key| {
            self.live.get(key).map(Version::decode).is_some_and(|live| live.lease == Some(session))
        })
    }

    /// The most that the end of a session will write for its keys, in bytes. It includes the keys of pending bulk
    /// deletions.
    pub(crate) fn load_max(&self, session: ProducerId) -> usize {
        self.loads.get(&session).copied().unwrap_or_default()
    }

    /// Compacts the view up to a revision, which must exist.
    pub(crate) fn compact(&mut self, oldest: Revision) {
        self.oldest = self.oldest.max(oldest);
    }

    /// Raises the revision by so much, and forgets all older versions.
    pub(crate) fn leap(&mut self, by: u64) {
        while !self.erased.is_empty() {
            self.bury_slice();
        }
        self.past.clear();
        self.ages = OrdMap::default();
        self.revision = self.revision.plus(by);
        self.oldest = self.revision;
    }

    /// Sets the revision of a view whose keys were each written once. No older one can be read.
    pub(crate) fn begin_at(&mut self, revision: Revision) {
        self.revision = revision;
        self.leap(0);
    }

    /// How long clients can read an old version. Milliseconds of log time.
    pub(crate) fn history_ms(&self) -> u64 {
        self.history_ms
    }

    /// Sets how long clients can read an old version. Milliseconds of log time.
    pub(crate) fn retain(&mut self, history_ms: u64) {
        self.history_ms = history_ms;
    }

    /// Whether the next entry would compact versions that are too old.
    pub fn is_past_due(&self, log_time_ms: u64) -> bool {
        self.ages.get_min().is_some_and(|(at, _)| at + self.history_ms <= log_time_ms)
    }

    /// Called at the beginning of each entry of the log. Compacts the versions that are too old, and frees a slice of
    /// those that are compacted.
    pub(crate) fn age(&mut self, log_time_ms: u64) {
        while self.is_past_due(log_time_ms)
            && let Some(&(at, revision)) = self.ages.get_min()
        {
            self.ages.remove(&at);
            self.compact(revision);
        }
        let last = self.ages.get_max().copied();
        if last.is_none_or(|(at, revision)| {
            revision < self.revision && at + self.history_ms / HISTORY_SHARE <= log_time_ms
        }) {
            self.ages.insert(log_time_ms, self.revision);
        }
        self.bury_slice();
        self.past.forget(self.oldest, SLICE);
    }

    /// The view and its blocks, for a checkpoint. The blocks still belong to the view.
    pub(crate) fn image(&self) -> (Image, Vec<Bytes>) {
        let mut all = Vec::new();
        let mut lengths = |blocks: &mut dyn Iterator<Item = Bytes>| {
            let from = all.len();
            all.extend(blocks);
            all[from..].iter().map(Bytes::len).collect()
        };
        let (past, deleted) = self.past.parts();
        let image = Image {
            live: lengths(&mut self.live.blocks()),
            past: lengths(&mut past.blocks()),
            past_numbers: past.numbers(),
            deleted: lengths(&mut deleted.blocks()),
            erased: self.erased.iter().map(|one| (one.at, lengths(&mut one.keys.blocks()))).collect(),
            revisions: [self.revision, self.oldest],
            history_ms: self.history_ms,
            ages: self.ages.iter().map(|(&at, &revision)| (at, revision)).collect(),
        };
        (image, all)
    }

    /// The same view, with a hash and sizes that are computed again from its keys.
    fn counted_again(&self) -> Self {
        let mut tally = Tally::default();
        for entry in self.live.range(&[], None) {
            tally += Version::decode(entry.content).tally(&entry.key());
        }
        for erased in &self.erased {
            tally += erased.tally();
            for entry in erased.keys.range(&[], None) {
                tally += Version::decode(entry.content).tally(&entry.key());
            }
        }
        let sizes =
            Sizes::of(self.access.limited_keys().map(|(_, keys, _)| keys), &self.live, &Sizes::default());
        Self { tally, sizes, ..self.clone() }
    }

    /// Reads the view from a checkpoint. `None` if the blocks have other lengths.
    pub(crate) fn from_image(image: Image, mut blocks: Bytes) -> Option<Self> {
        let Image { live, past, past_numbers, deleted, erased, revisions, history_ms, ages } = image;
        let mut take = |lengths: Vec<usize>| -> Option<Vec<Bytes>> {
            let fitting = |length| (length <= blocks.len()).then(|| blocks.split_to(length));
            lengths.into_iter().map(fitting).collect()
        };
        let live = Packed::from_blocks(take(live)?);
        let past = List::from_blocks(take(past)?, past_numbers);
        let past = Past::of_parts(past, Packed::from_blocks(take(deleted)?));
        let erased =
            erased.into_iter().map(|(at, keys)| Some(Erased::new(at, Packed::from_blocks(take(keys)?))));
        let erased = erased.collect::<Option<_>>()?;
        if !blocks.is_empty() {
            return None;
        }
        let ([revision, oldest], ages) = (revisions, ages.into_iter().collect());
        let mut kv = Self { live, past, erased, revision, oldest, ..Self::default() };
        let all: Vec<_> =
            kv.erased.iter().map(|erased| erased.keys.clone()).chain([kv.live.clone()]).collect();
        for entry in all.iter().flat_map(|packed| packed.range(&[], None)) {
            kv.attach(&entry.key(), Version::decode(entry.content).lease);
        }
        let access = Arc::new(Access::read(kv.live_from(RULES).map(|(key, _)| key)));
        Some(Self { history_ms, ages, access, ..kv }.counted_again())
    }
}

/// The key in `attached` that ties a key to its session.
fn attachment(session: ProducerId, key: &[u8]) -> Vec<u8> {
    [&session.0.to_be_bytes(), key].concat()
}

/// Maximum size of a key's deletion in the log. Bytes.
pub fn load_of(key: &[u8]) -> usize {
    key.len() + 8
}

/// The view in a checkpoint. Its blocks follow it, in the order of these fields. Here are their lengths, in bytes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Image {
    live: Vec<usize>,
    past: Vec<usize>,
    /// Number of the first old version, and of the next one.
    past_numbers: [u64; 2],
    deleted: Vec<usize>,
    erased: Vec<(Revision, Vec<usize>)>,
    /// The newest one, and the oldest one that clients can read.
    revisions: [Revision; 2],
    history_ms: u64,
    ages: Vec<(u64, Revision)>,
}
