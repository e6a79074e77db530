//! Sessions: identities that expire unless a client sends keep-alives.
//!
//! A client that needs no durable name writes under a session: an anonymous producer that is bound to a lease. Session
//! ids come from the id counter, which never decreases. An id that is at most the counter and not in the table
//! therefore belongs to an ended session. The broker can reject late writes under that id forever, without storing
//! anything about the session. Only a lease can have a client-chosen id.
//!
//! ```text
//!   OpenSession(ttl) ── entry ──► deadline = the entry's log time + ttl
//!   first KeepAlive  ── entry ──► the same, and the session is tracked
//!   later KeepAlives ── no entry: the leader keeps the deadline in its memory
//!   a new leader     ── entry ──► a tracked session gets one more ttl, and is no longer tracked
//!   deadline <= log time, and nothing is queued ── entry ──► expired
//! ```
//!
//! A session is *tracked* while a leader may have confirmed renewals that are not in the log. The deadline in this
//! table is then only a lower bound. `broker/src/core/leader/tracked_deadlines.rs` has the leader's part.
//!
//! Only a log entry can end a session, so a deposed leader cannot. A new leader continues from the current log time.
//! Time in which no broker was running does not count.
//!
//! A session can outlive its TTL, but never expires early. `kv/` handles the keys that are attached to a session.
//!
//! Each session purpose has its own limit, so sessions leaked for one purpose do not exhaust the others.

use imbl::{OrdMap, OrdSet};
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{Instance, ProducerId, SessionPurpose, limits::SESSION_TTL_MS_MAX};
use serde::{Deserialize, Serialize};

use crate::{
    cluster::ownership::{PrincipalId, UsageByOwner},
    cpu_cost,
    ops::OpenSession,
    state_hash::{StateHash, split_u128},
};

/// Maximum TTL of a tracked session, in milliseconds. Each renewal of a longer lease is logged: such renewals are rare,
/// and an election must not extend the lease by days.
const TRACKED_TTL_MS_MAX: u64 = SESSION_TTL_MS_MAX;

/// The TTL, deadline and purpose of one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    instance: Instance,
    pub(crate) owner: PrincipalId,
    /// Time to live without a keep-alive, in milliseconds.
    pub ttl_ms: u64,
    /// The log time at which the session may expire. A lower bound if the session is tracked.
    deadline_ms: u64,
    pub(crate) purpose: SessionPurpose,
    /// Whether a leader may have confirmed renewals that are not in the log.
    is_tracked: bool,
    /// False after [`SessionTable::end_renewals`].
    is_renewable: bool,
}

impl Session {
    /// Returns the remaining time to live at the given log time, in milliseconds. For a tracked session that is the
    /// full TTL, unless the leader knows a deadline.
    pub(crate) fn remaining_ms(&self, log_time_ms: u64) -> u64 {
        if self.is_tracked { self.ttl_ms } else { self.deadline_ms.saturating_sub(log_time_ms) }
    }

    fn state_hash(&self, id: ProducerId) -> StateHash {
        let [low, high] = split_u128(self.instance.0);
        StateHash::of_numbers([
            id.0,
            low,
            high,
            self.owner.0,
            self.ttl_ms,
            self.deadline_ms,
            self.purpose as u64,
            self.is_tracked.into(),
            self.is_renewable.into(),
        ])
    }
}

/// All live sessions. A clone is O(1).
///
/// Invariants: `by_instance` holds exactly the sessions of `by_id`. `tracked_ids` holds the tracked ones, and
/// `by_deadline` all others. `usage_by_purpose` has their number for each purpose. `hash` is the sum of their hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionTable {
    by_id: OrdMap<ProducerId, Session>,
    by_instance: OrdMap<Instance, ProducerId>,
    by_deadline: OrdSet<(u64, ProducerId)>,
    tracked_ids: OrdSet<ProducerId>,
    usage_by_purpose: [UsageByOwner; SessionPurpose::ALL.len()],
    hash: StateHash,
}

impl SessionTable {
    /// Returns the session that this instance has opened, if it is alive.
    pub(crate) fn id_of_instance(&self, instance: Instance) -> Option<ProducerId> {
        self.by_instance.get(&instance).copied()
    }

    /// Returns the number of live sessions with this purpose.
    pub(crate) fn usage(&self, purpose: SessionPurpose) -> &UsageByOwner {
        &self.usage_by_purpose[purpose as usize]
    }

    /// Returns the TTL that a keep-alive restarts, or `None` if the session has ended or cannot be renewed.
    pub(crate) fn renewable_ttl_ms(&self, id: ProducerId) -> Option<u64> {
        self.by_id.get(&id).filter(|session| session.is_renewable).map(|session| session.ttl_ms)
    }

    /// Returns the principal that opened a session, or `None` if the session has ended.
    pub(crate) fn owner(&self, id: ProducerId) -> Option<PrincipalId> {
        self.by_id.get(&id).map(|session| session.owner)
    }

    /// Returns the live sessions in id order, starting at `first`.
    pub fn iter_from(&self, first: ProducerId) -> impl Iterator<Item = (ProducerId, &Session)> {
        self.by_id.range(first..).map(|(id, session)| (*id, session))
    }

    /// Returns the TTL of a tracked session in milliseconds, or `None` if the session is not tracked or has ended.
    #[must_use]
    pub fn tracked_ttl_ms(&self, id: ProducerId) -> Option<u64> {
        self.by_id.get(&id).filter(|session| session.is_tracked).map(|session| session.ttl_ms)
    }

    /// Returns the tracked sessions in id order, starting at `first`.
    pub fn tracked_ids_from(&self, first: ProducerId) -> impl Iterator<Item = ProducerId> {
        self.tracked_ids.range(first..).copied()
    }

    /// Returns whether the session's logged deadline has passed at the given log time.
    #[must_use]
    pub fn is_expired(&self, id: ProducerId, log_time_ms: u64) -> bool {
        self.by_id.get(&id).is_some_and(|session| session.deadline_ms <= log_time_ms)
    }

    /// Returns the untracked sessions whose deadlines have passed at the given log time, earliest deadline first.
    pub(crate) fn expired_ids(&self, log_time_ms: u64) -> impl Iterator<Item = ProducerId> {
        self.by_deadline.iter().take_while(move |(deadline, _)| *deadline <= log_time_ms).map(|(_, id)| *id)
    }

    /// Returns the earliest deadline of the untracked sessions, in log time, or `None` if there is none.
    pub fn earliest_deadline_ms(&self) -> Option<u64> {
        self.by_deadline.get_min().map(|(deadline, _)| *deadline)
    }

    /// Returns whether the session exists and has not ended.
    #[must_use]
    pub fn is_alive(&self, id: ProducerId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns the number of live sessions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether there are no live sessions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(crate) fn apply_open(
        &mut self,
        id: ProducerId,
        request: &OpenSession,
        owner: PrincipalId,
        log_time_ms: u64,
    ) {
        let OpenSession { instance, ttl_ms, purpose, .. } = *request;
        let deadline_ms = log_time_ms.saturating_add(ttl_ms);
        self.add(
            id,
            Session { instance, owner, ttl_ms, deadline_ms, purpose, is_tracked: false, is_renewable: true },
        );
    }

    /// Restarts the TTL of a session, and makes it tracked unless its TTL is too long for that.
    pub(crate) fn apply_keep_alive(&mut self, id: ProducerId, log_time_ms: u64) {
        self.update(id, |session| {
            if session.is_renewable {
                session.deadline_ms = log_time_ms.saturating_add(session.ttl_ms);
                session.is_tracked = session.ttl_ms <= TRACKED_TTL_MS_MAX;
            }
        });
    }

    /// Restarts the TTL of a session, and makes it untracked.
    pub(crate) fn apply_ttl_extension(&mut self, id: ProducerId, log_time_ms: u64) {
        self.update(id, |session| {
            let deadline_ms = log_time_ms.saturating_add(session.ttl_ms);
            inject_bug!(LeaseEarlyAfterElection, let deadline_ms = session.deadline_ms);
            session.deadline_ms = deadline_ms;
            session.is_tracked = false;
        });
    }

    /// Lets a session expire after its remaining time. A keep-alive finds it ended, and its instance can open another
    /// one.
    pub(crate) fn end_renewals(&mut self, id: ProducerId, log_time_ms: u64) {
        let Some(mut session) = self.by_id.get(&id).copied() else { return };
        self.apply_expiry(id);
        // The first half of the instance identifies the principal.
        session.instance.0[8..].copy_from_slice(&id.0.to_be_bytes());
        let deadline_ms = log_time_ms.saturating_add(session.remaining_ms(log_time_ms));
        self.add(id, Session { deadline_ms, is_tracked: false, is_renewable: false, ..session });
    }

    pub(crate) fn apply_expiry(&mut self, id: ProducerId) {
        if let Some(session) = self.by_id.remove(&id) {
            self.remove_from_indexes(id, &session);
            self.usage_by_purpose[session.purpose as usize].subtract(session.owner, 1);
            self.by_instance.remove(&session.instance);
        }
    }

    /// Returns the hash of all sessions.
    pub(crate) fn state_hash(&self) -> StateHash {
        self.hash
    }

    /// Returns all sessions in id order, for a checkpoint.
    pub(crate) fn to_checkpoint(&self) -> Vec<(ProducerId, Session)> {
        self.by_id.iter().map(|(id, session)| (*id, *session)).collect()
    }

    /// Reads the sessions from a checkpoint.
    pub(crate) fn from_checkpoint(images: Vec<(ProducerId, Session)>) -> Self {
        let mut sessions = Self::default();
        images.into_iter().for_each(|(id, session)| sessions.add(id, session));
        sessions
    }

    fn add(&mut self, id: ProducerId, session: Session) {
        self.add_to_indexes(id, &session);
        self.usage_by_purpose[session.purpose as usize].add(session.owner, 1);
        self.by_id.insert(id, session);
        self.by_instance.insert(session.instance, id);
    }

    /// Changes the deadline of a live session, or whether it is tracked.
    fn update(&mut self, id: ProducerId, change: impl FnOnce(&mut Session)) {
        cpu_cost::charge_units(4);
        let Some(session) = self.by_id.get_mut(&id) else { return };
        let before = *session;
        change(session);
        let after = *session;
        self.remove_from_indexes(id, &before);
        self.add_to_indexes(id, &after);
    }

    /// Adds a session to `hash`, and to `tracked_ids` or `by_deadline`.
    fn add_to_indexes(&mut self, id: ProducerId, session: &Session) {
        self.hash += session.state_hash(id);
        if session.is_tracked {
            _ = self.tracked_ids.insert(id);
        } else {
            _ = self.by_deadline.insert((session.deadline_ms, id));
        }
    }

    fn remove_from_indexes(&mut self, id: ProducerId, session: &Session) {
        self.hash -= session.state_hash(id);
        if session.is_tracked {
            _ = self.tracked_ids.remove(&id);
        } else {
            _ = self.by_deadline.remove(&(session.deadline_ms, id));
        }
    }

    /// Recomputes the indexes, the counts and the hash from the sessions.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(*self, Self::from_checkpoint(self.to_checkpoint()), "the indexes of the sessions");
        assert_eq!(self.by_instance.len(), self.by_id.len(), "each session has its own instance");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(sessions: &mut SessionTable, id: u64, ttl_ms: u64, now: u64) {
        let instance = instance(id);
        sessions.apply_open(
            ProducerId(id),
            &OpenSession { instance, ttl_ms, purpose: SessionPurpose::Writer, requested_id: None },
            PrincipalId::ADMINISTRATOR,
            now,
        );
    }

    fn instance(id: u64) -> Instance {
        Instance(u128::from(id).to_le_bytes())
    }

    fn expired(sessions: &SessionTable, now: u64) -> Vec<u64> {
        sessions.expired_ids(now).map(|id| id.0).collect()
    }

    #[test]
    fn session_expires_after_its_ttl_without_a_keep_alive() {
        let mut sessions = SessionTable::default();
        open(&mut sessions, 1, 100, 0);
        open(&mut sessions, 2, 50, 0);
        assert!(expired(&sessions, 49).is_empty());
        assert_eq!(expired(&sessions, 100), [2, 1], "earliest deadline first");

        sessions.apply_keep_alive(ProducerId(2), 55);
        let mut sessions = SessionTable::from_checkpoint(sessions.to_checkpoint());
        assert_eq!(expired(&sessions, 1000), [1], "only the leader knows the deadline of a tracked session");
        assert_eq!(Vec::from_iter(sessions.tracked_ids_from(ProducerId(0))), [ProducerId(2)]);

        sessions.apply_ttl_extension(ProducerId(2), 60);
        assert_eq!(expired(&sessions, 109), [1]);
        assert_eq!(expired(&sessions, 110), [1, 2]);
        assert!(sessions.is_expired(ProducerId(2), 110) && !sessions.is_expired(ProducerId(2), 109));

        sessions.apply_expiry(ProducerId(1));
        assert_eq!((expired(&sessions, 200), sessions.len()), (vec![2], 1));
        assert_eq!(sessions.id_of_instance(instance(1)), None, "the instance is removed with its session");
        assert_eq!(sessions.id_of_instance(instance(2)), Some(ProducerId(2)));
    }
}
