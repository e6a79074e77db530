//! Sends keep-alives for the sessions of anonymous producers, at intervals of a third of the TTL.
//!
//! With three keep-alives per TTL, two can be lost before a session expires. They use the control stream, so large
//! appends cannot delay them. One request renews all sessions that are due soon. When a broker reports that a session
//! has ended, the client stops renewing it. The producer finds out when its next append is rejected.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{CallId, LocalProducerId, MonotonicInstant};
use crate::protocol::{KeepAliveRequest, ProducerId, limits::RENEWALS_MAX};

/// Number of keep-alives per TTL.
const RENEWALS_PER_TTL: u32 = 3;
/// A session that is due within `1 / COALESCE_DIVISOR` of its keep-alive interval joins a renewal that is due now.
const COALESCE_DIVISOR: u32 = 4;

/// The keep-alive schedule of all sessions.
///
/// Invariant: each session is either in `by_due_time` or in one renewal of `in_flight_renewals`, as its `state` says.
#[derive(Debug, Default)]
pub(super) struct KeepAliveSchedule {
    sessions_by_producer: BTreeMap<LocalProducerId, RenewedSession>,
    by_due_time: BTreeSet<(MonotonicInstant, LocalProducerId)>,
    in_flight_renewals: BTreeMap<CallId, Renewal>,
}

#[derive(Debug)]
struct RenewedSession {
    session: ProducerId,
    ttl: Duration,
    state: RenewalState,
}

#[derive(Debug)]
enum RenewalState {
    Due(MonotonicInstant),
    InFlight(CallId),
}

#[derive(Debug)]
struct Renewal {
    /// The producers whose sessions this request renews, in request order.
    producers: Vec<LocalProducerId>,
    /// Number of these producers that are still open.
    open_producer_count: usize,
}

impl KeepAliveSchedule {
    /// Schedules the next keep-alive of a session that was just opened or renewed.
    pub(super) fn insert(
        &mut self,
        now: MonotonicInstant,
        producer: LocalProducerId,
        session: ProducerId,
        ttl: Duration,
    ) {
        let due = now.after(ttl / RENEWALS_PER_TTL);
        self.sessions_by_producer
            .insert(producer, RenewedSession { session, ttl, state: RenewalState::Due(due) });
        self.by_due_time.insert((due, producer));
    }

    /// Stops renewing a session. Returns the keep-alive call in flight if it renews no other session and can be
    /// cancelled.
    pub(super) fn remove(&mut self, producer: LocalProducerId) -> Option<CallId> {
        match self.sessions_by_producer.remove(&producer)?.state {
            RenewalState::Due(due) => _ = self.by_due_time.remove(&(due, producer)),
            RenewalState::InFlight(call) => {
                let renewal = self.in_flight_renewals.get_mut(&call)?;
                renewal.open_producer_count -= 1;
                if renewal.open_producer_count == 0 {
                    return self.in_flight_renewals.remove(&call).map(|_| call);
                }
            }
        }
        None
    }

    /// Returns the time at which the next renewal is due.
    pub(super) fn next_renewal_at(&self) -> MonotonicInstant {
        self.by_due_time.first().map_or(MonotonicInstant::NEVER, |(due, _)| *due)
    }

    /// Starts a renewal of the sessions that are due soon. Returns the request and the longest of their TTLs.
    pub(super) fn start_renewal(
        &mut self,
        now: MonotonicInstant,
        call: CallId,
    ) -> (KeepAliveRequest, Duration) {
        let mut producers = Vec::new();
        let mut sessions = Vec::new();
        let mut ttl = Duration::ZERO;
        while sessions.len() < RENEWALS_MAX
            && let Some(&(due, producer)) = self.by_due_time.first()
            && let Some(entry) = self.sessions_by_producer.get_mut(&producer)
            && due <= now.after(entry.ttl / RENEWALS_PER_TTL / COALESCE_DIVISOR)
        {
            self.by_due_time.pop_first();
            entry.state = RenewalState::InFlight(call);
            producers.push(producer);
            sessions.push(entry.session);
            ttl = ttl.max(entry.ttl);
        }

        self.in_flight_renewals.insert(call, Renewal { open_producer_count: producers.len(), producers });
        (KeepAliveRequest { sessions }, ttl)
    }

    /// Finishes a renewal with the TTLs from its response. A session without a TTL is not renewed again.
    pub(super) fn finish_renewal(&mut self, now: MonotonicInstant, call: CallId, ttls_ms: &[u64]) {
        let Some(renewal) = self.in_flight_renewals.remove(&call) else { return };
        for (at, producer) in renewal.producers.into_iter().enumerate() {
            if let Some(RenewedSession { session, ttl, .. }) = self.sessions_by_producer.remove(&producer)
                && ttls_ms.get(at).is_some_and(|ttl_ms| *ttl_ms != 0)
            {
                self.insert(now, producer, session, ttl);
            }
        }
    }
}
