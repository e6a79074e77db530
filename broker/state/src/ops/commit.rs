//! Every broker checks and applies a `Commit`: what a transaction did (`keys/commit.rs`).

use bytes::Bytes;
use sequor_protocol::{Epoch, ProducerId, Refusal, Response};

use super::{Change, Decision};
use crate::keys::{commit::Commit, kv::Written};
use crate::machine::Machine;

impl Change for Commit {
    type Stamp = ();

    fn epoch(&self) -> Option<Epoch> {
        Some(self.epoch)
    }

    fn decide(&self, state: &Machine) -> Result<Decision<()>, Refusal> {
        let follows = match self.once {
            Some(once) => state.once.expects(once, state.log_time_ms),
            None if self.is_note() => true,
            None => state.producers.expects(self.producer, self.epoch, self.first),
        };
        let lives = |lease: &Option<ProducerId>| lease.is_none_or(|lease| state.sessions.lives(lease));
        let fits = |written: &Written| match written {
            Written::Put { key, created, version, lease, .. } => {
                lives(lease) && state.kv.next_version(key) == (*created, *version)
            }
            Written::Delete { .. } => true,
        };
        let holders_live = self.guards.iter().all(|(_, lease)| lives(lease));
        if follows && holders_live && self.at == state.kv.revision() && self.written.iter().all(fits) {
            return Ok(Decision::Write(()));
        }
        Err(Refusal::OutcomeUnknown)
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        state.absorb_commit(self);
        state.kv.absorb(&self.written, &self.values, state.index, self.values_at);
        // Nobody uses this answer. `transact.rs` has already made the one for the client.
        Response::Refused(Refusal::OutcomeUnknown)
    }

    fn tail(&self) -> &[u8] {
        &self.values
    }

    fn put_tail(&mut self, tail: Bytes, at: usize) -> bool {
        let bytes = self.written.iter().map(|written| match written {
            Written::Put { bytes, .. } => u64::from(*bytes),
            Written::Delete { .. } => 0,
        });
        let fits = bytes.sum::<u64>() == tail.len() as u64;
        (self.values, self.values_at) = (tail, at);
        fits
    }
}
