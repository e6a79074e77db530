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

/// Rewrites the changes of consecutive revisions at the end of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocateChanges {
    /// The revision before the first copied one.
    pub prev_revision: Revision,
    /// The writes of each revision.
    pub writes_by_revision: Vec<Vec<KeyWrite>>,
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
        (0..).zip(&self.writes_by_revision).map(move |(number, key_writes)| KeyChanges {
            prev_revision: self.prev_revision.plus(number),
            key_writes,
            concatenated_values: rest.split_to(key_writes.iter().map(KeyWrite::value_bytes).sum()),
        })
    }
}

impl WriteOp for RelocateChanges {
    type Assignment = ();

    const OPCODE: u16 = 0x4007;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        let last = Revision(self.prev_revision.0.saturating_add(self.writes_by_revision.len() as u64));
        last <= state.kv.revision() && self.relocated_before_index <= state.entry_index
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
        self.writes_by_revision.iter().flatten().map(KeyWrite::value_bytes).sum::<usize>()
            == self.concatenated_values.len()
    }
}
