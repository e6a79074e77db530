//! Checks session expiry against the true time of the simulation.
//!
//! *No early expiry.* Once a broker has acknowledged a request to open a session or to keep it alive, the session must
//! live for its full TTL, counted from the moment of the request. The client relies on that, whatever happens to the
//! brokers. The session may expire earlier only by the amount of clock drift and clock jumps.
//!
//! *No late expiry.* The log and the responses show when a session was last renewed. The session must expire one TTL
//! later. An election or a write stall may add its own duration. After a stall, the leader also expires no session for
//! as long as the stall lasted, and for at least one second. A new leader may restart the TTL, but only once after each
//! logged keep-alive.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use sequor_broker::core::{BrokerCore, OutgoingResponse, RequestOrigin, StreamId, time::MonotonicTime};
use sequor_protocol::{Instance, ProducerId, Request, RequestId, Response};
use sequor_state::entry_effects::{EntryEffect, EntryEffectIter};
use sequor_wal::{Index, Term};

use super::invariants::{InvariantViolation, violation_error};

/// Clocks drift by less than one part in this many.
const DRIFT_DIVISOR: u64 = 10;
/// Writes count as stalled if an entry takes longer than this to commit, in microseconds.
const STALL_US: u64 = 50_000;
/// Minimum time after a write stall during which no session expires, in microseconds.
const GRACE_US: u64 = 1_000_000;
/// Tolerance for late expiry, in microseconds. The leader adds a second after each slow sync, and the simulator does
/// not notice all of them.
const LATE_TOLERANCE_US: u64 = 1_300_000;

/// Checks that sessions expire neither early nor late.
#[derive(Debug, Default)]
pub(crate) struct SessionExpiryChecker {
    pending_requests: BTreeMap<(StreamId, RequestId), (Request, MonotonicTime)>,
    /// When a client first requested each session. A client that gets no response retries, but the session may already
    /// be open.
    session_first_requested_at: BTreeMap<Instance, MonotonicTime>,
    /// When each session was last renewed, and its TTL in microseconds.
    last_renewal_and_ttl_us: BTreeMap<ProducerId, (MonotonicTime, u64)>,
    /// When a broker last confirmed a keep-alive of each session. Most keep-alives are not in the log.
    last_keep_alive_ack_at: BTreeMap<ProducerId, MonotonicTime>,
    /// When each entry was first known to be committed.
    entry_commit_times: Vec<MonotonicTime>,
    /// When a clock jumped, and by how many microseconds.
    clock_jumps: Vec<(MonotonicTime, u64)>,
    /// The leader's last entry at a recent check, used to detect write stalls.
    write_stall_probe: Option<CommitProbe>,
    write_stalls: Vec<(MonotonicTime, MonotonicTime)>,
}

#[derive(Clone, Copy, Debug)]
struct CommitProbe {
    term: Term,
    last_index: Index,
    observed_at: MonotonicTime,
    /// The time of the previous probe. The entry at `last_index` may have been written at any time since then.
    previous_probe_at: MonotonicTime,
}

impl SessionExpiryChecker {
    /// Records a request that arrives at a broker.
    pub(crate) fn on_request(&mut self, caller: RequestOrigin, request: &Request, now: MonotonicTime) {
        if let Request::OpenSession(open) = request {
            self.session_first_requested_at.entry(open.instance).or_insert(now);
        }
        if matches!(request, Request::OpenSession(_) | Request::KeepAlive(_)) {
            self.pending_requests.insert((caller.stream, caller.id), (request.clone(), now));
        }
    }

    /// Records a broker's response.
    pub(crate) fn on_response(&mut self, reply: &OutgoingResponse, now: MonotonicTime) {
        let Some((request, at)) = self.pending_requests.remove(&(reply.caller.stream, reply.caller.id))
        else {
            return;
        };
        match (request, &reply.response) {
            (Request::OpenSession(open), Response::OpenSession(producer)) => {
                let first_requested = self
                    .session_first_requested_at
                    .get(&open.instance)
                    .map_or(at, |first_requested| *first_requested);
                self.last_renewal_and_ttl_us
                    .entry(producer.id)
                    .or_insert((first_requested, open.ttl_ms * 1000));
            }
            (Request::KeepAlive(keep_alive), Response::KeepAlive(alive)) => {
                for (session, ttl_ms) in keep_alive.sessions.iter().zip(&alive.ttls_ms) {
                    if *ttl_ms == 0 {
                        continue;
                    }
                    self.last_keep_alive_ack_at.insert(*session, now);
                    if let Some((renewed, _)) = self.last_renewal_and_ttl_us.get_mut(session) {
                        *renewed = at.max(*renewed);
                    }
                }
            }
            _ => {}
        }
    }

    /// Records commit times and write stalls after an event-loop iteration of a broker.
    pub(crate) fn record_commits_and_stalls(&mut self, core: &BrokerCore, now: MonotonicTime) {
        let last_commit = self.entry_commit_times.last().copied().unwrap_or_default();
        while (self.entry_commit_times.len() as Index) < core.commit_index() {
            self.entry_commit_times.push(now);
        }

        let mut next = CommitProbe {
            term: core.status().term,
            last_index: core.log().last_index(),
            observed_at: now,
            previous_probe_at: now,
        };
        if !core.is_leader() || self.write_stall_probe.is_some_and(|probe| probe.term > next.term) {
            return;
        }

        match &mut self.write_stall_probe {
            Some(CommitProbe { term, last_index: last, observed_at: at, previous_probe_at: before })
                if *term == next.term =>
            {
                // Trust the stall that the broker reports. A false report cannot hide a bug, because the broker's
                // clients would get no responses, which fails another check.
                if core.is_disk_stalled() || core.local_or_quorum_shortage().is_some() {
                    // The broker reports a stall with a delay, so backdate the start of the stall.
                    *before = (*before).min(MonotonicTime(now.0.saturating_sub(2 * STALL_US)));
                    return;
                }

                // Followers may commit the entry while the leader's own disk hangs. That also counts as a write stall.
                if core.commit_index().min(core.log().durable_index()) < *last {
                    return;
                }

                if now.micros_since(*before) > STALL_US {
                    self.write_stalls.push((*before, now));
                }
                next.previous_probe_at = *at;
            }
            probe => {
                let from = probe.map_or(last_commit, |probe| probe.observed_at.min(last_commit));
                self.write_stalls.push((from, now));
            }
        }
        self.write_stall_probe = Some(next);
    }

    /// Records a jump of a broker's clock. To a leader, a jump looks like a slow disk.
    pub(crate) fn on_clock_jump(&mut self, now: MonotonicTime, by_us: u64) {
        self.write_stalls.push((MonotonicTime(now.0.saturating_sub(by_us)), now));
        self.clock_jumps.push((now, by_us));
    }

    /// Checks the lifetime of every session in a log. `log` yields the entry payloads, starting at index 1.
    ///
    /// # Errors
    /// Returns a violation if a session expired before its TTL, or long after it.
    pub(crate) fn check_session_lifetimes(
        mut self,
        log: impl Iterator<Item = Result<Bytes, InvariantViolation>>,
        now: MonotonicTime,
    ) -> Result<(), InvariantViolation> {
        let is_stalled = |probe: &CommitProbe| now.micros_since(probe.previous_probe_at) > STALL_US;
        self.write_stalls
            .extend(self.write_stall_probe.filter(is_stalled).map(|probe| (probe.previous_probe_at, now)));
        self.write_stalls.sort_unstable();

        // For each live session: the time of its latest renewal so far, and its TTL.
        let mut live_sessions = BTreeMap::new();
        // The sessions that a new leader may extend.
        let mut extensible = BTreeSet::new();
        for (data, &at) in log.zip(&self.entry_commit_times) {
            let data = data?;
            let effects = (!data.is_empty()).then(|| EntryEffectIter::from_entry_data(data).ok()).flatten();
            for effect in effects.into_iter().flatten().flatten() {
                match effect {
                    EntryEffect::OpenSession(opened) => {
                        live_sessions.insert(opened.leader_assignment.id, (at, opened.op.ttl_ms * 1000));
                    }
                    EntryEffect::KeepAlive(keep_alive) => {
                        for session in keep_alive.op.sessions {
                            live_sessions.entry(session).and_modify(|(renewed, _)| *renewed = at);
                            extensible.insert(session);
                        }
                    }
                    EntryEffect::ExtendSessions(extend) => {
                        for session in extend.op.sessions.into_iter().filter(|id| extensible.remove(id)) {
                            if let Some(renewal) = live_sessions.get_mut(&session) {
                                self.check_expiry_not_late(session, *renewal, at)?;
                                renewal.0 = at;
                            }
                        }
                    }
                    EntryEffect::EndSession(end) => {
                        let session = end.op.session;
                        if !end.op.is_revoked {
                            self.check_expiry_not_early(session, at)?;
                        }
                        if let Some(renewal) = live_sessions.remove(&session) {
                            self.check_expiry_not_late(session, renewal, at)?;
                        }
                    }
                    _ => {}
                }
            }
        }

        live_sessions
            .into_iter()
            .try_for_each(|(session, renewal)| self.check_expiry_not_late(session, renewal, now))
    }

    fn check_expiry_not_early(
        &self,
        session: ProducerId,
        ended: MonotonicTime,
    ) -> Result<(), InvariantViolation> {
        let Some((renewed, ttl_us)) = self.last_renewal_and_ttl_us.get(&session) else { return Ok(()) };
        let jumps = self.clock_jumps.iter().filter(|(at, _)| (*renewed..=ended).contains(at));
        let lived = ended.micros_since(*renewed);
        if lived + jumps.map(|(_, by_us)| by_us).sum::<u64>() < ttl_us - ttl_us / DRIFT_DIVISOR {
            violation_error(format!(
                "EXPIRED TOO EARLY: session {session} has a TTL of {ttl_us} us, but ended {lived} us after its renewal"
            ))
        } else {
            Ok(())
        }
    }

    /// Returns the sum of the clock jumps between two moments. A jump during a stall makes the stall look that much
    /// longer to the leader.
    fn clock_jump_total_us(&self, from: MonotonicTime, until: MonotonicTime) -> u64 {
        let within = self.clock_jumps.iter().filter(|(at, _)| from < *at && *at < until);
        within.map(|(_, by_us)| by_us).sum()
    }

    fn check_expiry_not_late(
        &self,
        session: ProducerId,
        (logged, ttl_us): (MonotonicTime, u64),
        ended: MonotonicTime,
    ) -> Result<(), InvariantViolation> {
        let renewed =
            self.last_keep_alive_ack_at.get(&session).map_or(logged, |confirmed| logged.max(*confirmed));
        let stalls = || {
            self.write_stalls.iter().filter(|(from, _)| *from <= ended).map(|(from, until)| {
                (*until, until.micros_since(*from) + self.clock_jump_total_us(*from, *until))
            })
        };

        let stalled_us: u64 =
            stalls().filter(|(until, _)| *until >= renewed).map(|(_, lasted_us)| lasted_us).sum();
        let due = renewed + ttl_us + ttl_us / DRIFT_DIVISOR + stalled_us;
        let due =
            stalls().map(|(until, lasted_us)| until + lasted_us.max(GRACE_US)).fold(due, MonotonicTime::max);
        if ended > due + LATE_TOLERANCE_US {
            violation_error(format!(
                "EXPIRED TOO LATE: session {session} has a TTL of {ttl_us} us, but was alive {} us after its renewal, \
                 {} us longer than allowed",
                ended.micros_since(renewed),
                ended.micros_since(due)
            ))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::SessionPurpose;
    use sequor_state::{
        entry_effects::{EntryDataHeader, encode_entry_data},
        ops::{AssignedSessionId, ExtendSessions, KeepAlive, LoggedOp, OpenSession},
    };

    use super::*;

    #[test]
    fn detects_early_and_late_session_expiry() {
        let session = ProducerId(1);
        let mut checker = SessionExpiryChecker::default();
        checker.last_renewal_and_ttl_us.insert(session, (MonotonicTime(0), 1_000_000));
        let is_valid_lifetime = |checker: &SessionExpiryChecker, us| {
            checker.check_expiry_not_early(session, MonotonicTime(us)).is_ok()
                && checker
                    .check_expiry_not_late(session, (MonotonicTime(0), 1_000_000), MonotonicTime(us))
                    .is_ok()
        };
        assert!(
            !is_valid_lifetime(&checker, 890_000)
                && is_valid_lifetime(&checker, 1_000_000)
                && !is_valid_lifetime(&checker, 2_500_000)
        );

        checker.clock_jumps.push((MonotonicTime(500_000), 200_000));
        assert!(
            is_valid_lifetime(&checker, 710_000) && !is_valid_lifetime(&checker, 690_000),
            "a clock jump allows an earlier expiry"
        );

        // For two seconds, no writes were possible.
        checker.write_stalls = vec![(MonotonicTime(1_200_000), MonotonicTime(3_200_000))];
        assert!(is_valid_lifetime(&checker, 5_400_000) && !is_valid_lifetime(&checker, 7_900_000));
        checker.clock_jumps.push((MonotonicTime(2_000_000), 1_500_000));
        assert!(is_valid_lifetime(&checker, 7_900_000), "the leader's clock has jumped meanwhile");
    }

    #[test]
    fn detects_a_second_extension_without_a_keep_alive() {
        let id = ProducerId(1);
        let instance = Instance([1; 16]);
        let purpose = SessionPurpose::Lock;
        let op = OpenSession { instance, ttl_ms: 10_000, purpose, requested_id: None };
        let open = EntryEffect::OpenSession(LoggedOp { op, leader_assignment: AssignedSessionId { id } });
        let renew =
            EntryEffect::KeepAlive(LoggedOp { op: KeepAlive { sessions: vec![id] }, leader_assignment: () });
        let extend = EntryEffect::ExtendSessions(LoggedOp {
            op: ExtendSessions { sessions: vec![id] },
            leader_assignment: (),
        });

        // The entries are 9 s apart, and the session is still alive 9 s after the last one.
        let is_valid = |effects: &[&EntryEffect]| {
            let at = |entry: usize| MonotonicTime::from_ms(9000 * entry as u64);
            let checker = SessionExpiryChecker {
                entry_commit_times: (0..effects.len()).map(at).collect(),
                ..Default::default()
            };
            let header = EntryDataHeader { feature_level: 1, log_time_ms: 0, wall_ms: 0 };
            let log =
                effects.iter().map(|effect| Ok(encode_entry_data(header, std::slice::from_ref(*effect))));
            checker.check_session_lifetimes(log, at(effects.len())).is_ok()
        };
        assert!(is_valid(&[&open, &renew, &extend, &renew, &extend]));
        assert!(!is_valid(&[&open, &renew, &extend, &extend]) && !is_valid(&[&open, &extend]));
    }
}
