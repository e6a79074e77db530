//! The attempts that wait for a response, and the limits on their number.
//!
//! At a limit, further requests wait in the client until a response arrives or their deadline passes. This backpressure
//! keeps a burst from overflowing the connection's queue, and from delaying lease renewals in the broker.

use std::collections::BTreeMap;

use super::{
    CallId, LocalProducerId, LocalSubscriptionId, MonotonicInstant, TargetBroker, ready_queues::RequestLane,
};
use crate::protocol::{BrokerId, RequestId, Sequence, limits::IN_FLIGHT_BATCHES_MAX};

/// Maximum number of calls in flight from one client to one broker. Lease renewals, and reads that need not go to the
/// leader, are counted separately.
pub const CALLS_IN_FLIGHT_MAX: usize = 1024;
/// Maximum number of batches and transactions in flight from all producers of one client to one broker.
pub const WRITES_IN_FLIGHT_MAX: usize = 2 * IN_FLIGHT_BATCHES_MAX;

/// The call, batch, subscription or probe that an attempt belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequestOwner {
    Call(CallId),
    Batch(LocalProducerId, Sequence),
    Subscription(LocalSubscriptionId),
    Probe,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SentRequest {
    pub(super) owner: RequestOwner,
    pub(super) lane: RequestLane,
    pub(super) broker: BrokerId,
    /// The routing generation, or 0 if the request was sent directly to a broker instead of being routed to the leader.
    pub(super) routing_generation: u64,
    pub(super) sent_at: MonotonicInstant,
}

impl SentRequest {
    /// Returns whether the request was sent directly to a broker, instead of being routed to the leader.
    pub(super) fn bypasses_leader_routing(&self) -> bool {
        self.routing_generation == 0
    }
}

/// The attempts that await a response, by request id.
///
/// Invariant: `counts_by_lane` has the number of entries of `by_id` for each broker and lane.
#[derive(Debug, Default)]
pub(super) struct InFlightRequests {
    by_id: BTreeMap<RequestId, SentRequest>,
    counts_by_lane: BTreeMap<(BrokerId, RequestLane), usize>,
}

impl InFlightRequests {
    pub(super) fn get(&self, id: RequestId) -> Option<SentRequest> {
        self.by_id.get(&id).copied()
    }

    pub(super) fn insert(&mut self, id: RequestId, request: SentRequest) {
        *self.counts_by_lane.entry((request.broker, request.lane)).or_default() += 1;
        self.by_id.insert(id, request);
    }

    pub(super) fn remove(&mut self, id: RequestId) {
        if let Some(request) = self.by_id.remove(&id) {
            self.counts_by_lane.entry((request.broker, request.lane)).and_modify(|count| *count -= 1);
        }
    }

    /// Removes all attempts that were sent to a broker. Returns whether there were any.
    pub(super) fn remove_all_sent_to(&mut self, broker: BrokerId) -> bool {
        let before = self.by_id.len();
        self.by_id.retain(|_, request| request.broker != broker);
        self.counts_by_lane.retain(|(at, _), _| *at != broker);
        self.by_id.len() < before
    }

    /// Returns whether a call or batch for the leader awaits a response from a broker that `is_included` selects.
    pub(super) fn awaits_leader_response(&self, is_included: impl Fn(BrokerId) -> bool) -> bool {
        use RequestLane::{Calls, Producers, Renewals};
        self.counts_by_lane.iter().any(|((broker, lane), count)| {
            *count > 0
                && matches!(lane, Renewals | Calls(TargetBroker::Leader) | Producers)
                && is_included(*broker)
        })
    }

    /// Returns whether this class of requests has reached its in-flight limit at this broker.
    pub(super) fn is_lane_full(&self, broker: BrokerId, lane: RequestLane) -> bool {
        let limit = match lane {
            RequestLane::Renewals | RequestLane::Calls(_) => CALLS_IN_FLIGHT_MAX,
            RequestLane::Producers => WRITES_IN_FLIGHT_MAX,
            RequestLane::Subscriptions => usize::MAX,
            RequestLane::Probes => 1,
        };
        self.counts_by_lane.get(&(broker, lane)).is_some_and(|count| *count >= limit)
    }
}
