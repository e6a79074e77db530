//! Sessions: identities that live as long as a client keeps them alive.
//!
//! A client that needs no durable name writes under a session. A session is a producer with an id and without a name,
//! bound to a lease. Its id comes from the token counter, which never falls. So an id that is not above the counter,
//! and not in the table, belonged to a session that has ended. The broker refuses late writes under that id for ever,
//! and needs to remember nothing about the session. Only a lease can have a number that its client has chosen.
//!
//! ```text
//!   OpenSession(ttl) ── entry ──► deadline = the entry's log time + ttl
//!   KeepAlive        ── entry ──► deadline = the entry's log time + ttl
//!   deadline <= log time, and nothing is queued ── entry ──► gone
//! ```
//!
//! Only an entry can move a deadline, and the end of a session is an entry, too. Therefore:
//!
//! - A deposed leader can neither prolong nor end a session.
//! - A new leader counts on from the current log time.
//! - Time in which no broker ran does not count.
//!
//! So a session can live longer than its ttl, but never shorter. `kv/` handles the keys that end with a session.
//!
//! Sessions have different purposes, and a limit for each: what one client forgets takes no room from the others.

use imbl::{OrdMap, OrdSet};
use sequor_protocol::{Instance, OpenSession, ProducerId, Purpose, Refusal};
use serde::{Deserialize, Serialize};

use crate::tally::{Tally, halves};
use crate::work;

/// One session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    instance: Instance,
    /// How long the session lives without a keep-alive. Milliseconds.
    pub ttl_ms: u64,
    /// The log time from which on the session may be ended.
    deadline_ms: u64,
    pub(crate) purpose: Purpose,
}

impl Session {
    /// How long the session lives without a keep-alive from this log time on. Milliseconds.
    pub(crate) fn left_ms(&self, log_time_ms: u64) -> u64 {
        self.deadline_ms.saturating_sub(log_time_ms)
    }

    fn tally(&self, id: ProducerId) -> Tally {
        let [low, high] = halves(self.instance.0);
        Tally::of([id.0, low, high, self.ttl_ms, self.deadline_ms, self.purpose as u64])
    }
}

/// All sessions. A clone is O(1).
///
/// Invariants: `by_deadline` and `by_instance` hold exactly the sessions of `by_id`. `counts` has their number for each
/// purpose. `tally` is the sum of these sessions.
#[derive(Clone, Debug, Default)]
pub struct Sessions {
    by_id: OrdMap<ProducerId, Session>,
    by_instance: OrdMap<Instance, ProducerId>,
    by_deadline: OrdSet<(u64, ProducerId)>,
    counts: [usize; Purpose::ALL.len()],
    tally: Tally,
}

impl Sessions {
    /// Judges the opening of a session: `Some` if this instance already has one.
    ///
    /// # Errors
    /// [`Refusal::TooMany`].
    pub(crate) fn judge_open(
        &self,
        instance: Instance,
        purpose: Purpose,
    ) -> Result<Option<ProducerId>, Refusal> {
        match self.by_instance.get(&instance) {
            Some(id) => Ok(Some(*id)),
            None if self.count(purpose) >= purpose.limit() => {
                Err(Refusal::TooMany { of: purpose.limited(), limit: purpose.limit() as u64 })
            }
            None => Ok(None),
        }
    }

    /// The living sessions whose instances begin like this.
    pub fn begun_by(&self, digest: [u8; 8]) -> impl Iterator<Item = ProducerId> {
        let bound = |rest: u8| {
            let mut instance = [rest; 16];
            instance[..8].copy_from_slice(&digest);
            Instance(instance)
        };
        self.by_instance.range(bound(0)..=bound(u8::MAX)).map(|(_, id)| *id)
    }

    /// Number of living sessions with this purpose.
    pub(crate) fn count(&self, purpose: Purpose) -> usize {
        self.counts[purpose as usize]
    }

    /// How long a session lives without a keep-alive, in milliseconds. `None` if the session has ended.
    pub(crate) fn ttl_ms(&self, id: ProducerId) -> Option<u64> {
        self.by_id.get(&id).map(|session| session.ttl_ms)
    }

    /// Who has opened a session. `None` if it has ended.
    pub(crate) fn instance(&self, id: ProducerId) -> Option<Instance> {
        self.by_id.get(&id).map(|session| session.instance)
    }

    /// The sessions that are alive, from this id on.
    pub fn from(&self, first: ProducerId) -> impl Iterator<Item = (ProducerId, &Session)> {
        self.by_id.range(first..).map(|(id, session)| (*id, session))
    }

    /// Whether a session may be ended at this log time.
    #[must_use]
    pub fn is_due(&self, id: ProducerId, log_time_ms: u64) -> bool {
        self.by_id.get(&id).is_some_and(|session| session.deadline_ms <= log_time_ms)
    }

    /// The sessions that may end at this log time. The one that is overdue for longest comes first.
    pub(crate) fn due(&self, log_time_ms: u64) -> impl Iterator<Item = ProducerId> {
        self.by_deadline.iter().take_while(move |(deadline, _)| *deadline <= log_time_ms).map(|(_, id)| *id)
    }

    /// The earliest deadline of all sessions, in log time. `None` if there is no session.
    pub fn first_deadline_ms(&self) -> Option<u64> {
        self.by_deadline.get_min().map(|(deadline, _)| *deadline)
    }

    /// Whether a session is alive.
    #[must_use]
    pub fn lives(&self, id: ProducerId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Number of sessions that are alive.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// True if no session is alive.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(crate) fn absorb_open(&mut self, id: ProducerId, asked: &OpenSession, log_time_ms: u64) {
        let OpenSession { instance, ttl_ms, purpose, .. } = *asked;
        let deadline_ms = log_time_ms.saturating_add(ttl_ms);
        self.add(id, Session { instance, ttl_ms, deadline_ms, purpose });
    }

    pub(crate) fn absorb_renewal(&mut self, id: ProducerId, log_time_ms: u64) {
        work::spend(4);
        let Some(session) = self.by_id.get_mut(&id) else { return };
        self.by_deadline.remove(&(session.deadline_ms, id));
        self.tally -= session.tally(id);
        session.deadline_ms = log_time_ms.saturating_add(session.ttl_ms);
        self.tally += session.tally(id);
        self.by_deadline.insert((session.deadline_ms, id));
    }

    pub(crate) fn absorb_expiry(&mut self, id: ProducerId) {
        if let Some(session) = self.by_id.remove(&id) {
            self.tally -= session.tally(id);
            let Session { instance, deadline_ms, purpose, .. } = session;
            self.counts[purpose as usize] -= 1;
            self.by_instance.remove(&instance);
            self.by_deadline.remove(&(deadline_ms, id));
        }
    }

    /// The hash of all sessions.
    pub(crate) fn tally(&self) -> Tally {
        self.tally
    }

    /// All sessions, in the order of their ids, for a checkpoint.
    pub(crate) fn images(&self) -> Vec<(ProducerId, Session)> {
        self.by_id.iter().map(|(id, session)| (*id, *session)).collect()
    }

    /// Reads the sessions from a checkpoint.
    pub(crate) fn from_images(images: Vec<(ProducerId, Session)>) -> Self {
        let mut sessions = Self::default();
        images.into_iter().for_each(|(id, session)| sessions.add(id, session));
        sessions
    }

    fn add(&mut self, id: ProducerId, session: Session) {
        self.tally += session.tally(id);
        self.counts[session.purpose as usize] += 1;
        self.by_id.insert(id, session);
        self.by_instance.insert(session.instance, id);
        self.by_deadline.insert((session.deadline_ms, id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(sessions: &mut Sessions, id: u64, ttl_ms: u64, now: u64) {
        let instance = instance(id);
        sessions.absorb_open(
            ProducerId(id),
            &OpenSession { instance, ttl_ms, purpose: Purpose::Writer, chosen: None },
            now,
        );
    }

    fn instance(id: u64) -> Instance {
        Instance(u128::from(id).to_le_bytes())
    }

    fn due(sessions: &Sessions, now: u64) -> Vec<u64> {
        sessions.due(now).map(|id| id.0).collect()
    }

    #[test]
    fn a_session_is_due_when_nobody_kept_it_alive_for_its_ttl() {
        let mut sessions = Sessions::default();
        open(&mut sessions, 1, 100, 0);
        open(&mut sessions, 2, 50, 0);
        assert_eq!(due(&sessions, 49), []);
        assert_eq!(due(&sessions, 100), [2, 1], "those that are due longest first");
        sessions.absorb_renewal(ProducerId(2), 60);
        assert_eq!(due(&sessions, 109), [1]);
        assert_eq!(due(&sessions, 110), [1, 2]);
        assert!(sessions.is_due(ProducerId(2), 110) && !sessions.is_due(ProducerId(2), 109));
        sessions.absorb_expiry(ProducerId(1));
        assert_eq!((due(&sessions, 200), sessions.len()), (vec![2], 1));
        let judged = |id| sessions.judge_open(instance(id), Purpose::Writer);
        assert_eq!(judged(1), Ok(None), "its instance is forgotten with it");
        assert_eq!(judged(2), Ok(Some(ProducerId(2))));
    }

    #[test]
    fn whoever_uses_up_one_purpose_leaves_room_for_the_others() {
        for full in Purpose::ALL {
            let (mut sessions, limit) = (Sessions::default(), full.limit() as u64);
            for id in 1..=limit {
                let asked = OpenSession { instance: instance(id), ttl_ms: 500, purpose: full, chosen: None };
                assert_eq!(sessions.judge_open(asked.instance, full), Ok(None));
                sessions.absorb_open(ProducerId(id), &asked, 0);
            }
            for purpose in Purpose::ALL {
                let judged = sessions.judge_open(instance(0), purpose);
                let refused = Err(Refusal::TooMany { of: full.limited(), limit });
                assert_eq!(judged, if purpose == full { refused } else { Ok(None) }, "{purpose:?}");
            }
            assert_eq!(
                sessions.judge_open(instance(7), full),
                Ok(Some(ProducerId(7))),
                "it is there already"
            );
            sessions.absorb_expiry(ProducerId(7));
            assert_eq!(sessions.judge_open(instance(0), full), Ok(None), "there is room again");
            let read = Sessions::from_images(sessions.images());
            assert_eq!((read.count(full), read.tally()), (sessions.count(full), sessions.tally()));
        }
    }
}
