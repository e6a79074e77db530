//! Keeps the sessions of producers alive. The pause between two renewals is a third of a session's time to live.
//!
//! Two requests can be lost before the session ends. They travel on the control stream, so megabytes of appends cannot
//! delay them. One request renews all sessions that are due soon. When a broker says that a session has ended, the
//! client stops renewing it. The brokers refuse the next append of the session, and that tells its producer.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Call, ProducerKey, Time};
use crate::protocol::{KeepAlive, ProducerId, limits::RENEWALS_MAX};

/// Parts of a session's life between two keep-alives.
const SHARE: u32 = 3;
/// A session that is due within this fraction of its pause joins a renewal that is due now.
const ALONG: u32 = 4;

/// The sessions that are kept alive.
///
/// Invariant: each session is either in `due` or in one renewal of `in_flight`, as its `next` says.
#[derive(Debug, Default)]
pub(super) struct Keeping {
    sessions: BTreeMap<ProducerKey, Kept>,
    due: BTreeSet<(Time, ProducerKey)>,
    in_flight: BTreeMap<Call, Renewal>,
}

#[derive(Debug)]
struct Kept {
    session: ProducerId,
    ttl: Duration,
    next: Next,
}

#[derive(Debug)]
enum Next {
    Due(Time),
    InFlight(Call),
}

#[derive(Debug)]
struct Renewal {
    /// In the order of the request.
    producers: Vec<ProducerKey>,
    /// Number of them that are still open.
    open: usize,
}

impl Keeping {
    /// Keeps a session alive that was opened or renewed just now.
    pub(super) fn insert(&mut self, now: Time, producer: ProducerKey, session: ProducerId, ttl: Duration) {
        let due = now.after(ttl / SHARE);
        self.sessions.insert(producer, Kept { session, ttl, next: Next::Due(due) });
        self.due.insert((due, producer));
    }

    /// Stops renewing a session. Returns the call to cancel, if that renews no other session.
    pub(super) fn remove(&mut self, producer: ProducerKey) -> Option<Call> {
        match self.sessions.remove(&producer)?.next {
            Next::Due(due) => _ = self.due.remove(&(due, producer)),
            Next::InFlight(call) => {
                let renewal = self.in_flight.get_mut(&call)?;
                renewal.open -= 1;
                if renewal.open == 0 {
                    return self.in_flight.remove(&call).map(|_| call);
                }
            }
        }
        None
    }

    /// When the next renewal is due.
    pub(super) fn next_due(&self) -> Time {
        self.due.first().map_or(Time::NEVER, |(due, _)| *due)
    }

    /// Starts a renewal of the sessions that are due soon. Returns its request, and their longest time to live.
    pub(super) fn begin(&mut self, now: Time, call: Call) -> (KeepAlive, Duration) {
        let (mut producers, mut sessions, mut ttl) = (Vec::new(), Vec::new(), Duration::ZERO);
        while sessions.len() < RENEWALS_MAX
            && let Some(&(due, producer)) = self.due.first()
            && let Some(kept) = self.sessions.get_mut(&producer)
            && due <= now.after(kept.ttl / SHARE / ALONG)
        {
            self.due.pop_first();
            kept.next = Next::InFlight(call);
            producers.push(producer);
            sessions.push(kept.session);
            ttl = ttl.max(kept.ttl);
        }
        self.in_flight.insert(call, Renewal { open: producers.len(), producers });
        (KeepAlive { sessions }, ttl)
    }

    /// Ends a renewal with the times to live from its response. A session without one is not renewed again.
    pub(super) fn end(&mut self, now: Time, call: Call, ttls_ms: &[u64]) {
        let Some(renewal) = self.in_flight.remove(&call) else { return };
        for (at, producer) in renewal.producers.into_iter().enumerate() {
            if let Some(Kept { session, ttl, .. }) = self.sessions.remove(&producer)
                && ttls_ms.get(at).is_some_and(|ttl_ms| *ttl_ms != 0)
            {
                self.insert(now, producer, session, ttl);
            }
        }
    }
}
