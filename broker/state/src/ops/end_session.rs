//! `EndSession` ends a session that expired or was revoked. No client sends it. The leader creates it from a
//! `RevokeRequest`, or when a session's deadline passes.
//!
//! The same entry deletes the keys that are attached to the session. It lists them, so that a broker can report the
//! deletions to watchers from the log alone.

use sequor_protocol::{KeyRange, ProducerId, Rejection, Response, Revision, RevokeRequest};
use serde::{Deserialize, Serialize};

use super::{EvaluationResult, Operation, WriteOp};
use crate::{keys::kv::KeyWrite, state_machine::StateMachine};

/// Ends an expired or revoked session, and deletes its keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndSession {
    /// The id of the session.
    pub session: ProducerId,
    /// Whether a client revoked the session. A revoked session may end before its deadline.
    pub is_revoked: bool,
    /// The revision at which the leader collected the session's keys.
    pub base_revision: Revision,
    /// The session's keys, which this entry deletes.
    pub key_deletions: Vec<KeyWrite>,
}

impl EndSession {
    /// Creates the operation that ends an expired session without keys.
    #[must_use]
    pub fn for_expiry(session: ProducerId) -> Self {
        Self { session, is_revoked: false, base_revision: Revision(0), key_deletions: Vec::new() }
    }
}

impl StateMachine {
    /// Builds the operation that ends a session and deletes its current keys.
    pub fn build_end_session_op(&self, session: ProducerId, is_revoked: bool) -> EndSession {
        let keys = self.kv.lease_keys(session, &[]);
        let key_deletions = keys.map(|key| KeyWrite::Delete { keys: KeyRange::One(key), count: 1 }).collect();
        EndSession { session, is_revoked, base_revision: self.kv.revision(), key_deletions }
    }

    /// Evaluates a request to revoke a session. The request is idempotent.
    pub(super) fn evaluate_revoke(&self, RevokeRequest { session }: RevokeRequest) -> EvaluationResult {
        match self.evaluate(&Operation::EndSession(self.build_end_session_op(session, true))) {
            EvaluationResult::Reject(_) if self.was_id_assigned(session) => {
                EvaluationResult::AlreadyApplied(Response::Revoke(()))
            }
            EvaluationResult::Reject(_) => {
                EvaluationResult::Reject(Rejection::NoSuchLease { lease: session.into() })
            }
            evaluation => evaluation,
        }
    }
}

impl WriteOp for EndSession {
    type Assignment = ();

    const OPCODE: u16 = 0x4000;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        let ends = if self.is_revoked {
            state.sessions.is_alive(self.session)
        } else {
            state.sessions.is_expired(self.session, state.log_time_ms)
        };
        ends && (self.key_deletions.is_empty() || self.base_revision == state.kv.revision())
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.end_session(self.session);
        state.kv.apply(&self.key_deletions, state.entry_principal, &[], state.entry_index, 0);
        Response::Revoke(())
    }
}
