//! `RelocateValues` rewrites the values of some keys at the end of the log. No client sends it. The leader proposes it
//! when only a few live values prevent the brokers from deleting the oldest segments (`retention.rs`).
//!
//! Each key keeps its value, revision and version. The state machine only records the new location of the value.
//!
//! Without keys, the operation is a no-op entry. It advances the applied index, so that each broker can write another
//! checkpoint.

use bytes::Bytes;
use sequor_protocol::{Rejection, Response, Revision};
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::{keys::kv::version_encoding::StoredValueRef, state_machine::StateMachine};

/// A key whose value is rewritten at the end of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocatedKey {
    /// The key.
    pub key: Bytes,
    /// The revision that wrote the value.
    pub mod_revision: Revision,
    /// Length of the value in bytes.
    pub value_bytes: u32,
}

/// Rewrites live values at the end of the log, so that the brokers can delete the segments that held them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocateValues {
    /// The keys, in ascending order.
    pub keys: Vec<RelocatedKey>,
    /// Whether this operation ends a relocation, so that new checkpoints let the brokers delete segments.
    pub ends_relocation: bool,
    /// The concatenated values of the keys.
    #[serde(skip)]
    pub concatenated_values: Bytes,
    /// Byte offset of the values in the entry's data.
    #[serde(skip)]
    pub values_byte_offset: usize,
}

impl RelocateValues {
    /// Creates a relocation of no values: a no-op entry that only advances the applied index.
    pub fn empty(frees: bool) -> Self {
        Self {
            keys: Vec::new(),
            ends_relocation: frees,
            concatenated_values: Bytes::new(),
            values_byte_offset: 0,
        }
    }

    /// Requests that the trimmed segments be deleted, if `ends_relocation` is set.
    pub(crate) fn request_segment_reclaim(&self, state: &mut StateMachine) {
        if self.ends_relocation {
            state.last_reclaim_index = state.entry_index;
        }
    }

    /// Returns each key with its value and the byte offset of that value in the entry's data.
    fn keys_with_values(&self) -> impl Iterator<Item = (&RelocatedKey, &[u8], usize)> {
        let mut start = 0;
        self.keys.iter().map(move |relocated| {
            let value = start..start + relocated.value_bytes as usize;
            start = value.end;
            (relocated, &self.concatenated_values[value.clone()], self.values_byte_offset + value.start)
        })
    }
}

impl WriteOp for RelocateValues {
    type Assignment = ();

    const OPCODE: u16 = 0x4003;

    fn is_applicable(&self, (): (), _: &StateMachine) -> bool {
        true
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        for (RelocatedKey { key, mod_revision, .. }, value, at) in self.keys_with_values() {
            state.kv.relocate_value(key, *mod_revision, StoredValueRef::new(value, state.entry_index, at));
        }
        self.request_segment_reclaim(state);
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }

    fn payload(&self) -> &[u8] {
        &self.concatenated_values
    }

    fn set_payload(&mut self, tail: Bytes, at: usize) -> bool {
        let is_valid = self.keys.iter().map(|relocated| u64::from(relocated.value_bytes)).sum::<u64>()
            == tail.len() as u64;
        self.concatenated_values = tail;
        self.values_byte_offset = at;
        is_valid
    }
}
