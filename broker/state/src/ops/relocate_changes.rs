//! `RelocateChanges` copies a part of the key history to the end of the log. No client sends it. The leader proposes it
//! when changes that watchers can still request prevent the brokers from deleting the oldest segments.
//!
//! The copy creates no revision. Watchers find it instead of the original, and so do reads of its values.

use bytes::Bytes;
use sequor_protocol::{Rejection, Response, Revision};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::{KeyChanges, WriteOp};
use crate::{
    keys::kv::{KeyWrite, version_encoding::StoredValueRef},
    state_machine::StateMachine,
};

/// Rewrites the changes of consecutive revisions at the end of the log, except compacted changes of progress keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocateChanges {
    /// The revision before the first copied one.
    pub prev_revision: Revision,
    /// Number of revisions that the copy covers, including the omitted ones.
    pub revision_count: u64,
    /// The zero-based position among those revisions, and the writes, of each revision that is not omitted.
    pub writes_by_revision: Vec<(u64, Vec<KeyWrite>)>,
    /// Every change that an entry before this index made is now copied or compacted.
    pub relocated_before_index: Index,
    /// The written values, concatenated.
    #[serde(skip)]
    pub concatenated_values: Bytes,
    /// Byte offset of the values in the entry's data.
    #[serde(skip)]
    pub values_byte_offset: usize,
}

impl RelocateChanges {
    /// Iterates over the copied changes, oldest first.
    pub fn changes(&self) -> impl Iterator<Item = KeyChanges<'_>> {
        let mut rest = self.concatenated_values.clone();
        self.writes_by_revision.iter().map(move |(number, key_writes)| KeyChanges {
            prev_revision: self.prev_revision.plus(*number),
            key_writes,
            concatenated_values: rest.split_to(key_writes.iter().map(KeyWrite::value_bytes).sum()),
        })
    }
}

impl WriteOp for RelocateChanges {
    type Assignment = ();

    const OPCODE: u16 = 0x4007;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        let last = Revision(self.prev_revision.0.saturating_add(self.revision_count));
        let positions =
            self.writes_by_revision.iter().map(|(position, _)| *position).chain([self.revision_count]);
        last <= state.kv.revision()
            && self.relocated_before_index <= state.entry_index
            && positions.is_sorted_by(|a, b| a < b)
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        let mut start = 0;
        for change in self.changes() {
            for written in change.key_writes {
                let KeyWrite::Put { key, .. } = written else { continue };
                let value = &self.concatenated_values[start..start + written.value_bytes()];
                let copy = StoredValueRef::new(value, state.entry_index, self.values_byte_offset + start);
                state.kv.relocate_value(key, change.prev_revision.plus(1), copy);
                start += value.len();
            }
        }

        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }

    fn payload(&self) -> &[u8] {
        &self.concatenated_values
    }

    fn set_payload(&mut self, tail: Bytes, at: usize) -> bool {
        self.concatenated_values = tail;
        self.values_byte_offset = at;
        self.writes_by_revision
            .iter()
            .flat_map(|(_, writes)| writes)
            .map(KeyWrite::value_bytes)
            .sum::<usize>()
            == self.concatenated_values.len()
    }
}
