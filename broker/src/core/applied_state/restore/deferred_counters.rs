//! Merges the allocations after the restore point, so that the new log has one write for each sequence.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::stored::{Counter, StoredValue as _, kinds};
use sequor_state::{entry_effects::Commit, keys::kv::KeyWrite};

use super::{LogWriter, RestoreFailure, synthetic_entries::SyntheticEntries};

/// The highest next id of each counter, and the transaction that has written it.
#[derive(Default)]
pub(super) struct DeferredCounters(BTreeMap<Bytes, (u64, Commit)>);

impl DeferredCounters {
    /// Takes a transaction that only writes a counter. Returns any other transaction.
    pub(super) fn defer(&mut self, commit: Commit) -> Option<Commit> {
        if let [KeyWrite::Put { key, .. }] = &commit.key_writes[..]
            && kinds::ID_COUNTER.contains(key)
            && let Ok(Counter(next)) = Counter::from_bytes(&commit.concatenated_values)
        {
            if self.0.get(key).is_none_or(|(highest, _)| next > *highest) {
                self.0.insert(key.clone(), (next, commit));
            }
            return None;
        }
        Some(commit)
    }

    /// Writes the counters that no other transaction has raised further.
    pub(super) fn write(
        self,
        new: &mut SyntheticEntries,
        writer: &mut LogWriter<'_>,
    ) -> Result<(), RestoreFailure> {
        for (key, (next, mut commit)) in self.0 {
            if new.state().inline_value(&key).is_none_or(|Counter(current)| next > current) {
                commit.base_revision = commit.base_revision.max(new.state().kv().revision());
                new.add_commit(commit, writer)?;
            }
        }
        Ok(())
    }
}
