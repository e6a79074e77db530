//! The draft of the next log entry, which the leader builds by evaluating queued requests.

use bytes::Bytes;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{ProducerId, Response, limits::ENTRY_BYTES_MAX};
use sequor_state::{
    entry_effects::ENTRY_DATA_HEADER_BYTES,
    ops::{EntryEffect, EvaluationResult, Operation},
    state_machine::StateMachine,
};
use sequor_wal::Index;

use super::pending_responses::PendingResponse;
use crate::core::RequestOrigin;

/// The effects and responses of the next entry, and a copy of the speculative state with those effects applied.
///
/// Invariant: `state_machine` is the speculative state after `effects`, and `bytes` is the size of the entry that holds
/// them. A panic breaks the invariant, and [`EntryDraft::truncate_effects`] restores it.
pub(super) struct EntryDraft {
    pub(super) state_machine: StateMachine,
    pub(super) effects: Vec<EntryEffect>,
    pub(super) bytes: usize,
    /// The size of the batches after decompression, which bounds the work of applying the entry.
    pub(super) decompressed_bytes: usize,
    /// The values that the entry writes to keys, each with its byte position in the entry, in ascending order.
    pub(super) values_by_byte_offset: Vec<(usize, Bytes)>,
    pub(super) responses: Vec<(RequestOrigin, PendingResponse)>,
    /// Early acknowledgements, which are sent as soon as the entry is durable on the leader.
    pub(super) leader_only_acks: Vec<(RequestOrigin, Response)>,
    /// The sessions whose keep-alives `responses` confirm, with or without an effect.
    pub(super) renewed_sessions: Vec<ProducerId>,
}

impl EntryDraft {
    /// Starts a draft of the entry with this index, log time and wall-clock time.
    pub(super) fn new(head: &StateMachine, index: Index, log_time_ms: u64, wall_ms: u64) -> Self {
        let mut state_machine = head.clone();
        let follows = state_machine.begin_entry(index, log_time_ms, wall_ms);
        debug_assert!(follows, "a leader's clock continues from the log time of the last entry");

        Self {
            state_machine,
            effects: Vec::new(),
            bytes: ENTRY_DATA_HEADER_BYTES,
            decompressed_bytes: 0,
            values_by_byte_offset: Vec::new(),
            responses: Vec::new(),
            leader_only_acks: Vec::new(),
            renewed_sessions: Vec::new(),
        }
    }

    /// Adds an effect to the entry and applies it to the draft's state. Returns the response for the client.
    pub(super) fn add_effect(&mut self, mut effect: EntryEffect) -> Response {
        self.bytes += effect.encoded_bytes();
        self.decompressed_bytes += match &effect {
            EntryEffect::Append(append) => append.op.batch.decompressed_bytes(),
            EntryEffect::StageBatch(staged) => staged.op.batch().decompressed_bytes(),
            _ => 0,
        };
        assert!(self.bytes <= ENTRY_BYTES_MAX, "no follower accepts an entry of {} bytes", self.bytes);
        effect.set_end_byte_offset(self.bytes);
        if let EntryEffect::Commit(done) = &effect
            && !done.op.concatenated_values.is_empty()
        {
            self.values_by_byte_offset
                .push((done.op.values_byte_offset, done.op.concatenated_values.clone()));
        }

        let response = self.state_machine.apply_unchecked(&effect);
        inject_bug!(OperationPanics, inject_panic_on_test_keys(&effect));
        self.effects.push(effect);
        response
    }

    /// Evaluates an operation that the leader itself issues, and adds it to the entry if it changes the state.
    pub(super) fn add_internal_operation(&mut self, operation: &Operation) {
        if let EvaluationResult::Write(effect) = self.state_machine.evaluate(operation) {
            self.add_effect(effect);
        }
    }

    /// Keeps only the first `kept` effects, and rebuilds the state from `head`. The responses are kept.
    pub(super) fn truncate_effects(&mut self, kept: usize, head: &StateMachine) {
        let mut rebuilt = Self::new(
            head,
            self.state_machine.entry_index(),
            self.state_machine.log_time_ms(),
            self.state_machine.entry_wall_ms(),
        );
        self.effects.drain(..).take(kept).for_each(|effect| _ = rebuilt.add_effect(effect));
        inject_bug!(DraftNotRebuilt, rebuilt.state_machine = self.state_machine.clone());
        self.state_machine = rebuilt.state_machine;
        self.effects = rebuilt.effects;
        self.bytes = rebuilt.bytes;
        self.values_by_byte_offset = rebuilt.values_by_byte_offset;
    }
}

/// An injected bug for tests with real processes: a put of `panic/put` and a deletion of `panic/delete` panic.
#[cfg(sequor_bugs)]
fn inject_panic_on_test_keys(effect: &EntryEffect) {
    use sequor_protocol::KeyRange;
    use sequor_state::keys::kv::KeyWrite;

    for written in effect.key_changes().iter().flat_map(|change| change.key_writes) {
        match written {
            KeyWrite::Put { key, .. } => assert!(key != "panic/put", "an injected bug"),
            KeyWrite::Delete { keys, .. } => {
                assert!(*keys != KeyRange::one("panic/delete"), "an injected bug");
            }
        }
    }
}
