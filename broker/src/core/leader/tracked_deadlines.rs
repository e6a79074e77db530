//! The deadlines of tracked sessions, which the leader keeps in memory so that renewals need no log entry.
//!
//! The first keep-alive of a session is logged, and makes the session *tracked* (`sequor_state::leases::sessions`).
//! Later keep-alives only move its deadline here. The leader confirms them as it confirms a read: once its speculative
//! state is committed, and a quorum has confirmed its leadership (`pending_responses.rs`).
//!
//! * **A session never ends early.** Each later leader is elected after such a keep-alive has arrived, and finds the
//!   session tracked. It does not know the deadline of this *inherited* session, so it grants a full TTL.
//! * **Elections keep no session alive for ever.** The entry that grants this TTL makes the session untracked. Only a
//!   keep-alive makes it tracked again.

use std::collections::{BTreeMap, BTreeSet};

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{ListLeasesResponse, ProducerId};
use sequor_state::leases::sessions::SessionTable;

/// Maximum number of tracked sessions that one event-loop iteration examines, and that one entry extends.
const EXTENSIONS_PER_ENTRY_MAX: usize = 1024;

/// The deadline, in log time, of each tracked session that was renewed in this leader's term.
///
/// Invariants:
/// 1. `sessions_by_deadline` holds exactly the sessions of `deadline_ms_by_session`. They are tracked in the
///    speculative state.
/// 2. Every other tracked session is inherited. Its id is at least `next_session_to_extend`.
#[derive(Debug)]
pub(super) struct TrackedDeadlines {
    deadline_ms_by_session: BTreeMap<ProducerId, u64>,
    sessions_by_deadline: BTreeSet<(u64, ProducerId)>,
    /// `None` once no inherited session is left.
    next_session_to_extend: Option<ProducerId>,
}

impl TrackedDeadlines {
    pub(super) fn new() -> Self {
        Self {
            deadline_ms_by_session: BTreeMap::new(),
            sessions_by_deadline: BTreeSet::new(),
            next_session_to_extend: Some(ProducerId(0)),
        }
    }

    /// Records keep-alives at this log time. Ignores the sessions that are not tracked in `sessions`.
    pub(super) fn renew(&mut self, renewed: &[ProducerId], sessions: &SessionTable, log_time_ms: u64) {
        for &id in renewed {
            let Some(ttl_ms) = sessions.tracked_ttl_ms(id) else { continue };
            inject_bug!(StaleExpiry if self.deadline_ms_by_session.contains_key(&id), continue);
            let deadline_ms = log_time_ms.saturating_add(ttl_ms);
            if let Some(earlier_ms) = self.deadline_ms_by_session.insert(id, deadline_ms) {
                self.sessions_by_deadline.remove(&(earlier_ms, id));
            }
            self.sessions_by_deadline.insert((deadline_ms, id));
        }
    }

    /// Forgets a session that has ended.
    pub(super) fn remove(&mut self, id: ProducerId) {
        if let Some(deadline_ms) = self.deadline_ms_by_session.remove(&id) {
            self.sessions_by_deadline.remove(&(deadline_ms, id));
        }
    }

    /// Returns the sessions whose deadlines have passed at this log time, earliest deadline first.
    pub(super) fn expired_sessions(&self, log_time_ms: u64) -> impl Iterator<Item = ProducerId> {
        self.sessions_by_deadline
            .iter()
            .take_while(move |(deadline, _)| *deadline <= log_time_ms)
            .map(|(_, id)| *id)
    }

    /// Returns the log time at which a tracked session next needs an entry, to expire it or to extend it.
    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        self.next_session_to_extend
            .map(|_| 0)
            .or_else(|| self.sessions_by_deadline.first().map(|(deadline, _)| *deadline))
    }

    /// Returns the next inherited sessions. It returns them again until `sessions` shows that they are extended,
    /// because Raft may drop a proposal.
    pub(super) fn next_sessions_to_extend(&mut self, sessions: &SessionTable) -> Vec<ProducerId> {
        let Some(from) = self.next_session_to_extend else { return Vec::new() };
        inject_bug!(TtlRestartedAtElection, {
            self.next_session_to_extend = None;
            return sessions
                .iter_from(from)
                .map(|(id, _)| id)
                .filter(|id| !self.deadline_ms_by_session.contains_key(id))
                .collect();
        });

        let mut tracked = sessions.tracked_ids_from(from);
        let examined = tracked.by_ref().take(EXTENSIONS_PER_ENTRY_MAX);
        let inherited: Vec<_> = examined.filter(|id| !self.deadline_ms_by_session.contains_key(id)).collect();
        self.next_session_to_extend = inherited.first().copied().or_else(|| tracked.next());
        inherited
    }

    /// Corrects the remaining TTLs in a listing of the applied state. `sessions` are those of the speculative state.
    pub(super) fn update_remaining_ttls(
        &self,
        listing: &mut ListLeasesResponse,
        sessions: &SessionTable,
        log_time_ms: u64,
    ) {
        for lease in &mut listing.leases {
            if let Some(deadline_ms) = self.deadline_ms_by_session.get(&lease.session) {
                lease.remaining_ms = deadline_ms.saturating_sub(log_time_ms);
            } else if !sessions.is_alive(lease.session) {
                lease.remaining_ms = 0;
            }
        }
    }

    /// Recomputes the index, and asserts that each tracked session has a deadline or will be extended.
    pub(super) fn check_invariants(&self, sessions: &SessionTable) {
        let by_deadline: BTreeSet<_> =
            self.deadline_ms_by_session.iter().map(|(id, ms)| (*ms, *id)).collect();
        assert_eq!(self.sessions_by_deadline, by_deadline, "the index of session deadlines");
        for id in self.deadline_ms_by_session.keys() {
            assert!(
                sessions.tracked_ttl_ms(*id).is_some(),
                "session {id} has a deadline, but is not tracked"
            );
        }
        for id in sessions.tracked_ids_from(ProducerId(0)) {
            let is_inherited = self.next_session_to_extend.is_some_and(|next| next <= id);
            assert!(
                is_inherited || self.deadline_ms_by_session.contains_key(&id),
                "session {id} never expires"
            );
        }
    }
}
