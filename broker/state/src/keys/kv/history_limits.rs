//! The size limits of the key history.
//!
//! *Progress keys* are the counters of id sequences and the offsets of consumer groups. They can change thousands of
//! times per second, and clients need their old versions only to finish a read. They therefore have a separate, smaller
//! history, and never displace the versions of other keys.
//!
//! ```text
//!   revisions   … compacted … | oldest_revision … only other keys are readable … | oldest_progress_revision … newest
//! ```
//!
//! A history that exceeds its limit is compacted from its oldest version on, as if that had reached the retention time.

use sequor_protocol::{
    KeyRange, Revision,
    stored::{KeyKind, kinds},
};

use super::{KvView, version_encoding::ENCODED_BYTES, version_history::VersionHistory};

/// Default size limit of the history in bytes: about a million versions.
pub(super) const HISTORY_BYTES: u64 = 64 << 20;
/// The history of the progress keys may take the size limit divided by this number, in addition to that limit.
const PROGRESS_HISTORY_DIVISOR: u64 = 16;
/// Number of compacted versions that each log entry frees.
const COMPACTION_BATCH: u64 = 128;
/// The batch grows up to this many versions while a history exceeds its limit.
const COMPACTION_BATCH_MAX: u64 = 8192;

const PROGRESS_KINDS: [KeyKind; 2] = [kinds::ID_COUNTER, kinds::GROUP_OFFSET];

pub(crate) fn is_progress_key(key: &[u8]) -> bool {
    PROGRESS_KINDS.iter().any(|kind| kind.contains(key))
}

fn has_progress_keys(keys: &KeyRange) -> bool {
    match keys {
        KeyRange::One(key) => is_progress_key(key),
        KeyRange::Between { .. } => {
            PROGRESS_KINDS.iter().any(|kind| kind.all_keys().intersection(keys).is_some())
        }
    }
}

impl KvView {
    /// Returns the oldest revision at which clients can read the progress keys.
    #[must_use]
    pub fn oldest_progress_revision(&self) -> Revision {
        self.oldest_revision.max(self.progress_compaction_revision)
    }

    /// Returns the oldest revision at which clients can read all of these keys.
    pub(crate) fn oldest_revision_of_range(&self, keys: &KeyRange) -> Revision {
        if has_progress_keys(keys) { self.oldest_progress_revision() } else { self.oldest_revision }
    }

    pub(crate) fn oldest_revision_of_key(&self, key: &[u8]) -> Revision {
        if is_progress_key(key) { self.oldest_progress_revision() } else { self.oldest_revision }
    }

    /// Returns whether a relocation may have omitted a change of these keys, from the revision `from` on.
    #[must_use]
    pub fn may_lack_progress_changes(&self, keys: &KeyRange, from: Revision) -> bool {
        from.max(Revision(1)) <= self.progress_compaction_revision && has_progress_keys(keys)
    }

    pub(super) fn history_of(&self, key: &[u8]) -> &VersionHistory {
        if is_progress_key(key) { &self.progress_history } else { &self.history }
    }

    pub(super) fn history_of_mut(&mut self, key: &[u8]) -> &mut VersionHistory {
        if is_progress_key(key) { &mut self.progress_history } else { &mut self.history }
    }

    /// Returns both histories, each with its oldest readable revision and its size limit in bytes.
    pub(super) fn histories(&self) -> [(&VersionHistory, Revision, u64); 2] {
        [
            (&self.history, self.oldest_revision, self.history_bytes_max),
            (
                &self.progress_history,
                self.oldest_progress_revision(),
                self.history_bytes_max / PROGRESS_HISTORY_DIVISOR,
            ),
        ]
    }

    pub(crate) fn history_bytes_max(&self) -> u64 {
        self.history_bytes_max
    }

    /// Sets the size limit. The following entries compact the history until it fits.
    pub(crate) fn set_history_bytes_max(&mut self, bytes: u64) {
        self.history_bytes_max = bytes;
    }

    /// Returns whether further entries would free old versions, even if they write no key.
    #[must_use]
    pub fn has_unfreed_versions(&self) -> bool {
        !self.bulk_deletions.is_empty()
            || self.histories().into_iter().any(|(history, oldest, bytes_max)| {
                let oldest = if history.size_bytes() > bytes_max { self.revision } else { oldest };
                history.iter().next().is_some_and(|old| old.end_revision < oldest)
            })
    }

    /// Returns how many versions of each history the next entry may free.
    pub(super) fn compaction_batch(&self) -> usize {
        let excess =
            self.histories().map(|(history, _, bytes_max)| history.size_bytes().saturating_sub(bytes_max));
        (COMPACTION_BATCH + excess.iter().sum::<u64>() / ENCODED_BYTES as u64).min(COMPACTION_BATCH_MAX)
            as usize
    }

    /// Frees up to `max_versions` versions of each history that are compacted, or exceed its size limit.
    pub(super) fn free_old_versions(&mut self, max_versions: usize) {
        let [oldest, oldest_progress] = self.histories().map(|(history, _, bytes_max)| {
            history.oldest_revision_within(bytes_max, max_versions).min(self.revision)
        });
        self.compact(oldest);
        self.progress_compaction_revision = self.progress_compaction_revision.max(oldest_progress);

        self.history.compact(self.oldest_revision, max_versions);
        self.progress_history.compact(self.oldest_progress_revision(), max_versions);
    }
}
