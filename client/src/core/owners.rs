//! The attempts that wait for a response, and the limits on their number.
//!
//! At a limit, further requests wait in the client until a response arrives or their deadline passes. This backpressure
//! keeps a burst from overflowing the connection's queue, and from delaying lease renewals in the broker. An attempt
//! that has timed out still counts, so retries do not pile up at a slow broker.

use std::collections::BTreeMap;

use super::{Call, ProducerKey, SubscriptionKey, Time, schedule::Lane};
use crate::protocol::{BrokerId, RequestId, Sequence, limits::IN_FLIGHT_BATCHES_MAX};

/// Maximum number of calls in flight from one client to one broker. Lease renewals, and reads that need not go to the
/// leader, are counted separately.
pub const CALLS_IN_FLIGHT_MAX: usize = 1024;
/// Maximum number of batches and transactions in flight from all producers of one client to one broker.
pub const WRITES_IN_FLIGHT_MAX: usize = 2 * IN_FLIGHT_BATCHES_MAX;

/// Whose attempt a request is.
#[derive(Clone, Copy, Debug)]
pub(super) enum Owner {
    Call(Call),
    Batch(ProducerKey, Sequence),
    Subscription(SubscriptionKey),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Owned {
    pub(super) owner: Owner,
    pub(super) lane: Lane,
    pub(super) broker: BrokerId,
    /// 0 for what was not sent to the target of the routing.
    pub(super) turn: u64,
    pub(super) sent_at: Time,
}

/// Invariant: `counts` has the number of entries of `by_id` for each broker and lane.
#[derive(Debug, Default)]
pub(super) struct Owners {
    by_id: BTreeMap<RequestId, Owned>,
    counts: BTreeMap<(BrokerId, Lane), usize>,
}

impl Owners {
    pub(super) fn get(&self, id: RequestId) -> Option<Owned> {
        self.by_id.get(&id).copied()
    }

    pub(super) fn insert(&mut self, id: RequestId, owned: Owned) {
        *self.counts.entry((owned.broker, owned.lane)).or_default() += 1;
        self.by_id.insert(id, owned);
    }

    pub(super) fn remove(&mut self, id: RequestId) {
        if let Some(owned) = self.by_id.remove(&id) {
            self.counts.entry((owned.broker, owned.lane)).and_modify(|count| *count -= 1);
        }
    }

    /// Removes all attempts that were sent to a broker. Returns whether there were any.
    pub(super) fn remove_broker(&mut self, broker: BrokerId) -> bool {
        let before = self.by_id.len();
        self.by_id.retain(|_, owned| owned.broker != broker);
        self.counts.retain(|(at, _), _| *at != broker);
        self.by_id.len() < before
    }

    /// Whether the lane has reached its limit at this broker.
    pub(super) fn is_full(&self, broker: BrokerId, lane: Lane) -> bool {
        let limit = match lane {
            Lane::Renewals | Lane::Calls(_) => CALLS_IN_FLIGHT_MAX,
            Lane::Producers => WRITES_IN_FLIGHT_MAX,
            Lane::Subscriptions => usize::MAX,
        };
        self.counts.get(&(broker, lane)).is_some_and(|count| *count >= limit)
    }
}
