//! Validates and applies a `Commit`, the result of a transaction (`keys/evaluated_txn.rs`), on every broker.

use bytes::Bytes;
use sequor_protocol::{ProducerId, Rejection, Response};

use super::WriteOp;
use crate::{
    cluster::ownership::PrincipalId,
    keys::{evaluated_txn::Commit, kv::KeyWrite},
    state_machine::StateMachine,
};

impl WriteOp for Commit {
    type Assignment = ();

    const OPCODE: u16 = 0x4002;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        let is_in_sequence = match self.idempotency_key {
            Some(once) => state.idempotency_keys.is_unused(once, state.log_time_ms),
            None if self.is_internal() => true,
            None => state.producers.is_next_sequence(self.producer, self.epoch, self.first_sequence),
        };
        let is_alive = |lease: &Option<ProducerId>| lease.is_none_or(|lease| state.sessions.is_alive(lease));
        let is_valid = |written: &KeyWrite| match written {
            KeyWrite::Put { key, created, version, lease, .. } => {
                is_alive(lease) && state.kv.next_version(key) == (*created, *version)
            }
            KeyWrite::Delete { .. } => true,
        };

        let holders_live = self.fence_changes.iter().all(|(_, lease)| is_alive(lease));
        is_in_sequence
            && holders_live
            && self.base_revision == state.kv.revision()
            && self.key_writes.iter().all(is_valid)
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.apply_commit_except_keys(self);
        // An audit record does not count towards the quota of the principal that it names.
        let owner = if self.is_internal() { PrincipalId::ADMINISTRATOR } else { state.entry_principal };
        state.kv.apply(
            &self.key_writes,
            owner,
            &self.concatenated_values,
            state.entry_index,
            self.values_byte_offset,
        );
        // This response is unused. `txn.rs` has already built the response for the client.
        Response::Rejected(Rejection::OutcomeUnknown)
    }

    fn payload(&self) -> &[u8] {
        &self.concatenated_values
    }

    fn set_payload(&mut self, tail: Bytes, at: usize) -> bool {
        let is_valid = self.key_writes.iter().map(KeyWrite::value_bytes).sum::<usize>() == tail.len();
        self.concatenated_values = tail;
        self.values_byte_offset = at;
        is_valid
    }
}
