//! `EndSession` is the end of a session: nobody kept it alive, or somebody revoked it. No client sends it. The leader
//! makes it from a `Revoke`, or when a session is due.
//!
//! The same entry deletes the keys that clients put with the session. It lists them, so that the broker can tell
//! watchers of the deletions from the log alone.

use sequor_protocol::{Keys, ProducerId, Refusal, Response, Revision, Revoke};
use serde::{Deserialize, Serialize};

use super::{Change, Decision, Operation, Verdict};
use crate::keys::kv::Written;
use crate::machine::Machine;

/// See the file's header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndSession {
    /// The id of the session.
    pub session: ProducerId,
    /// True if somebody has revoked the session. Then it may end before it is due.
    pub revoked: bool,
    /// The revision at which the leader looked for the session's keys.
    pub at: Revision,
    /// The session's keys, which this entry deletes.
    pub deleted: Vec<Written>,
}

impl EndSession {
    /// Its number in the log. The numbers of operations that no client sends start at 0x4000.
    pub(super) const NUMBER: u16 = 0x4000;

    /// The end of a session that is due and has no keys.
    #[must_use]
    pub fn of(session: ProducerId) -> Self {
        Self { session, revoked: false, at: Revision(0), deleted: Vec::new() }
    }
}

impl Machine {
    /// The operation that ends a session in this state.
    pub fn end_of(&self, session: ProducerId, revoked: bool) -> EndSession {
        let keys = self.kv.attached_to(session, &[]);
        let deleted = keys.map(|key| Written::Delete { keys: Keys::One(key), count: 1 }).collect();
        EndSession { session, revoked, at: self.kv.revision(), deleted }
    }

    /// Decides a client's wish to end a session. The client may safely repeat it.
    pub(super) fn revoke(&self, Revoke { session }: Revoke) -> Verdict {
        match self.decide(&Operation::EndSession(self.end_of(session, true))) {
            Verdict::Refuse(_) if self.was_granted(session) => Verdict::Known(Response::Revoked(())),
            Verdict::Refuse(_) => Verdict::Refuse(Refusal::NoSuchLease { lease: session }),
            verdict => verdict,
        }
    }
}

impl Change for EndSession {
    type Stamp = ();

    fn decide(&self, state: &Machine) -> Result<Decision<()>, Refusal> {
        let ends = match self.revoked {
            true => state.sessions.lives(self.session),
            false if sequor_wal::bugs::is_planted("stale-expiry") => state.sessions.lives(self.session),
            false => state.sessions.is_due(self.session, state.log_time_ms),
        };
        match ends && (self.deleted.is_empty() || self.at == state.kv.revision()) {
            true => Ok(Decision::Write(())),
            false => Err(Refusal::UnknownProducer),
        }
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        state.end_session(self.session);
        state.kv.absorb(&self.deleted, &[], state.index, 0);
        Response::Revoked(())
    }
}
