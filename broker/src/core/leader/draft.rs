//! A draft: the decisions that go into the next entry, and a copy of the head state with their effects.

use bytes::Bytes;
use sequor_protocol::limits::ENTRY_BYTES_MAX;
use sequor_protocol::{Keys, Response};
use sequor_state::effect::ENVELOPE_BYTES;
use sequor_state::keys::kv::Written;
use sequor_state::machine::Machine;
use sequor_state::ops::{Effect, Operation, Verdict};
use sequor_wal::Index;

use super::waiting::Answer;
use crate::core::Caller;

/// See the file's header.
///
/// Invariant: `machine` is the head state after `effects`, and `bytes` is the size of the entry that holds them. A
/// panic breaks it, and [`Draft::roll_back`] restores it.
pub(super) struct Draft {
    pub(super) machine: Machine,
    pub(super) effects: Vec<Effect>,
    pub(super) bytes: usize,
    /// Values that the entry writes to keys, each with its position in the entry's data, ascending.
    pub(super) values: Vec<(usize, Bytes)>,
    pub(super) answers: Vec<(Caller, Answer)>,
    /// Early answers. They leave as soon as this broker's own disk has the entry.
    pub(super) early: Vec<(Caller, Response)>,
}

impl Draft {
    /// Begins the entry with this index and log time.
    pub(super) fn new(head: &Machine, index: Index, log_time_ms: u64) -> Self {
        let mut machine = head.clone();
        let follows = machine.begin(index, log_time_ms);
        debug_assert!(follows, "a leader's clock goes on from the time of the last entry");
        let (effects, values, answers, early) = Default::default();
        Self { machine, effects, bytes: ENVELOPE_BYTES, values, answers, early }
    }

    /// Adds an effect to the entry and applies it to the draft. Returns the answer for the client.
    pub(super) fn write(&mut self, mut effect: Effect) -> Response {
        self.bytes += effect.bytes();
        assert!(self.bytes <= ENTRY_BYTES_MAX, "no follower accepts an entry of {} bytes", self.bytes);
        effect.ends_at(self.bytes);
        if let Effect::Commit(done) = &effect
            && !done.op.values.is_empty()
        {
            self.values.push((done.op.values_at, done.op.values.clone()));
        }
        let response = self.machine.absorb(&effect);
        if sequor_wal::bugs::is_planted("operation-panics") {
            panic_at_marked_keys(&effect);
        }
        self.effects.push(effect);
        response
    }

    /// Adds an operation that no client has asked for, if the state allows it.
    pub(super) fn do_it(&mut self, operation: &Operation) {
        if let Verdict::Write(effect) = self.machine.decide(operation) {
            self.write(effect);
        }
    }

    /// Keeps only the first `kept` effects, and builds the state after them again from `head`. The answers stay.
    pub(super) fn roll_back(&mut self, kept: usize, head: &Machine) {
        let mut rebuilt = Self::new(head, self.machine.index(), self.machine.log_time_ms());
        self.effects.drain(..).take(kept).for_each(|effect| _ = rebuilt.write(effect));
        if !sequor_wal::bugs::is_planted("draft-not-rebuilt") {
            self.machine = rebuilt.machine;
        }
        (self.effects, self.bytes, self.values) = (rebuilt.effects, rebuilt.bytes, rebuilt.values);
    }
}

/// An injected bug for tests with real processes: a put of `panic/put` and a deletion of `panic/delete` panic.
fn panic_at_marked_keys(effect: &Effect) {
    for written in effect.change_of_keys().iter().flat_map(|change| change.written) {
        match written {
            Written::Put { key, .. } => assert!(key != "panic/put", "an injected bug"),
            Written::Delete { keys, .. } => assert!(*keys != Keys::one("panic/delete"), "an injected bug"),
        }
    }
}
