//! Compares the lifetimes of sessions with the time of the simulated world.
//!
//! *Not too short.* A client asks a broker to begin a session or to keep it alive, and the broker agrees. The
//! session must then live for its full time, counted from the moment of the request. Its holder relies on
//! that, whatever happens to the brokers. The session may end earlier only by as much as clocks run wrong or
//! have jumped.
//!
//! *Not too long.* The log shows when a session was last renewed. The session must end when its time has
//! passed since then. An election or a stall may add the time that it takes. After a stall, a leader also ends
//! no session for as long as the stall has lasted, and for a second at least.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::{Instance, ProducerId, Request, RequestId, Response};
use sequor_state::effect::{Effect, Effects};
use sequor_wal::{Index, Term};

use super::judge::{Violation, violated};
use crate::core::time::Time;
use crate::core::{Caller, Core, Reply, StreamId};

/// The error of a clock is less than one part in this number.
const DRIFT: u64 = 10;
/// If an entry waits longer than this for its commit, no writes were possible. Microseconds.
const STALL_US: u64 = 50_000;
/// After such a stall, no session ends for at least this long. Microseconds.
const GRACE_US: u64 = 1_000_000;
/// How much too long a session may live. A leader adds another second after each slow sync, and the simulator
/// does not notice all of these. Microseconds.
const PROMPT_US: u64 = 1_300_000;

/// The known sessions. See the file's header.
#[derive(Debug, Default)]
pub(in crate::sim) struct Lifetimes {
    asked: BTreeMap<(StreamId, RequestId), (Request, Time)>,
    /// When a client first asked for each session. A client without an answer asks again, but the session may
    /// already have begun.
    begun: BTreeMap<Instance, Time>,
    /// When each session was last renewed, and its lifetime in microseconds.
    renewed: BTreeMap<ProducerId, (Time, u64)>,
    /// When each entry was first known to be committed.
    committed: Vec<Time>,
    /// When a clock jumped, and by how much. Microseconds.
    jumps: Vec<(Time, u64)>,
    /// The leader, and the last entry that it had at a certain time.
    probe: Option<Probe>,
    stalls: Vec<(Time, Time)>,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    term: Term,
    last: Index,
    at: Time,
    /// The time of the previous check. The entry may have been written at any time since then.
    before: Time,
}

impl Lifetimes {
    /// Notes that a request reaches a broker.
    pub(in crate::sim) fn ask(&mut self, caller: Caller, request: &Request, now: Time) {
        if let Request::OpenSession(asked) = request {
            self.begun.entry(asked.instance).or_insert(now);
        }
        if matches!(request, Request::OpenSession(_) | Request::KeepAlive(_)) {
            self.asked.insert((caller.stream, caller.id), (request.clone(), now));
        }
    }

    /// Notes a broker's answer.
    pub(in crate::sim) fn give(&mut self, reply: &Reply) {
        let Some((request, at)) = self.asked.remove(&(reply.caller.stream, reply.caller.id)) else { return };
        match (request, &reply.response) {
            (Request::OpenSession(asked), Response::SessionOpened(producer)) => {
                let begun = self.begun.get(&asked.instance).map_or(at, |begun| *begun);
                self.renewed.entry(producer.id).or_insert((begun, asked.ttl_ms * 1000));
            }
            (Request::KeepAlive(asked), Response::Alive(alive)) => {
                for (session, ttl_ms) in asked.sessions.iter().zip(&alive.ttls_ms) {
                    if let Some((renewed, _)) = self.renewed.get_mut(session).filter(|_| *ttl_ms > 0) {
                        *renewed = at.max(*renewed);
                    }
                }
            }
            _ => {}
        }
    }

    /// Looks at a broker after a pass.
    pub(in crate::sim) fn watch(&mut self, core: &Core, now: Time) {
        let last_commit = self.committed.last().copied().unwrap_or_default();
        while (self.committed.len() as Index) < core.commit() {
            self.committed.push(now);
        }
        let mut next =
            Probe { term: core.status().term, last: core.log().last_index(), at: now, before: now };
        if !core.leads() || self.probe.is_some_and(|probe| probe.term > next.term) {
            return;
        }
        match &mut self.probe {
            Some(Probe { term, last, at, before }) if *term == next.term => {
                // A broker that reports a stall wrongly is caught elsewhere: its clients get no answers.
                if core.is_stalled() || core.lacking().is_some() {
                    // The broker reports the stall only after a while.
                    *before = (*before).min(Time(now.0.saturating_sub(2 * STALL_US)));
                    return;
                }
                // Other brokers may have the entry while the leader's own disk hangs. The leader writes
                // nothing then, too.
                if core.commit().min(core.log().durable()) < *last {
                    return;
                }
                if now.since(*before) > STALL_US {
                    self.stalls.push((*before, now));
                }
                next.before = *at;
            }
            probe => {
                let from = probe.map_or(last_commit, |probe| probe.at.min(last_commit));
                self.stalls.push((from, now));
            }
        }
        self.probe = Some(next);
    }

    /// Notes that a broker's clock jumps. For a leader, that looks like a slow disk.
    pub(in crate::sim) fn jump(&mut self, now: Time, by_us: u64) {
        self.stalls.push((Time(now.0.saturating_sub(by_us)), now));
        self.jumps.push((now, by_us));
    }

    /// Checks the life of each session in a log. The log is given as the data of its entries from index 1 on.
    ///
    /// # Errors
    /// If a session ended before its time, or long after it.
    pub(in crate::sim) fn judge(
        mut self,
        log: impl Iterator<Item = Result<Bytes, Violation>>,
        now: Time,
    ) -> Result<(), Violation> {
        let is_stalled = |probe: &Probe| now.since(probe.before) > STALL_US;
        self.stalls.extend(self.probe.filter(is_stalled).map(|probe| (probe.before, now)));
        self.stalls.sort_unstable();
        // For each session, the time of its latest renewal so far, and its lifetime.
        let mut living = BTreeMap::new();
        for (data, &at) in log.zip(&self.committed) {
            let data = data?;
            let effects = (!data.is_empty()).then(|| Effects::open(data).ok()).flatten();
            for effect in effects.into_iter().flatten().flatten() {
                match effect {
                    Effect::OpenSession(begun) => {
                        living.insert(begun.stamp.id, (at, begun.op.ttl_ms * 1000));
                    }
                    Effect::KeepAlive(kept) => {
                        for session in kept.op.sessions {
                            living.entry(session).and_modify(|(renewed, _)| *renewed = at);
                        }
                    }
                    Effect::EndSession(end) => {
                        let session = end.op.session;
                        if !end.op.revoked {
                            self.check_not_early(session, at)?;
                        }
                        if let Some(life) = living.remove(&session) {
                            self.check_not_late(session, life, at)?;
                        }
                    }
                    _ => {}
                }
            }
        }
        living.into_iter().try_for_each(|(session, life)| self.check_not_late(session, life, now))
    }

    fn check_not_early(&self, session: ProducerId, ended: Time) -> Result<(), Violation> {
        let Some((renewed, ttl_us)) = self.renewed.get(&session) else { return Ok(()) };
        let jumps = self.jumps.iter().filter(|(at, _)| (*renewed..=ended).contains(at));
        let lived = ended.since(*renewed);
        match lived + jumps.map(|(_, by_us)| by_us).sum::<u64>() < ttl_us - ttl_us / DRIFT {
            true => violated(format!(
                "ENDED TOO EARLY: session {session} lives for {ttl_us} us, and ended {lived} us after it was renewed"
            )),
            false => Ok(()),
        }
    }

    /// How far clocks jumped between two moments. If that is during a stall, the leader takes the stall for so much
    /// longer.
    fn jumped_us(&self, from: Time, until: Time) -> u64 {
        let within = self.jumps.iter().filter(|(at, _)| from < *at && *at < until);
        within.map(|(_, by_us)| by_us).sum()
    }

    fn check_not_late(
        &self,
        session: ProducerId,
        (renewed, ttl_us): (Time, u64),
        ended: Time,
    ) -> Result<(), Violation> {
        let stalls = || {
            self.stalls
                .iter()
                .filter(|(from, _)| *from <= ended)
                .map(|(from, until)| (*until, until.since(*from) + self.jumped_us(*from, *until)))
        };
        let stalled_us: u64 =
            stalls().filter(|(until, _)| *until >= renewed).map(|(_, lasted_us)| lasted_us).sum();
        let due = renewed + ttl_us + ttl_us / DRIFT + stalled_us;
        let due = stalls().map(|(until, lasted_us)| until + lasted_us.max(GRACE_US)).fold(due, Time::max);
        match ended > due + PROMPT_US {
            true => violated(format!(
                "ENDED TOO LATE: session {session} lives for {ttl_us} us, and was there {} us after it was renewed, and so \
                 {} us longer than it may",
                ended.since(renewed),
                ended.since(due)
            )),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_ends_neither_early_nor_late() {
        let session = ProducerId(1);
        let mut lifetimes = Lifetimes::default();
        lifetimes.renewed.insert(session, (Time(0), 1_000_000));
        let lasts = |lifetimes: &Lifetimes, us| {
            lifetimes.check_not_early(session, Time(us)).is_ok()
                && lifetimes.check_not_late(session, (Time(0), 1_000_000), Time(us)).is_ok()
        };
        assert!(!lasts(&lifetimes, 890_000) && lasts(&lifetimes, 1_000_000) && !lasts(&lifetimes, 2_500_000));
        lifetimes.jumps.push((Time(500_000), 200_000));
        assert!(lasts(&lifetimes, 710_000) && !lasts(&lifetimes, 690_000), "a clock has jumped by so much");
        // For two seconds, no writes were possible.
        lifetimes.stalls = vec![(Time(1_200_000), Time(3_200_000))];
        assert!(lasts(&lifetimes, 5_400_000) && !lasts(&lifetimes, 7_900_000));
        lifetimes.jumps.push((Time(2_000_000), 1_500_000));
        assert!(lasts(&lifetimes, 7_900_000), "the leader's clock has jumped meanwhile");
    }
}
