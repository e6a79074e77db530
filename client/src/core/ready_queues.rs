//! The ready queues and timers of calls, producers and subscriptions.
//!
//! A client that holds 10,000 locks has as many idle producers and watches. The core visits only the items that are
//! *ready*, so an idle item costs nothing per request. An item becomes ready when its state changes, when its timer
//! expires, and when the routing changes. Visiting an item that has nothing to send is harmless.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use super::{MonotonicInstant, TargetBroker};

/// A class of requests with its own ready queue and its own in-flight limit, so that one full class does not block the
/// others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestLane {
    /// Calls that renew leases and sessions.
    Renewals,
    /// All other calls.
    Calls(TargetBroker),
    Producers,
    Subscriptions,
    /// The probes of `leader_probe.rs`, which are never queued.
    Probes,
}

/// The ready queues and timers. Items are identified by the core's handles, which are unique across lanes.
///
/// Invariant: `ready_handles` and `timers` refer only to keys of `lane_and_timer_by_handle`, with the lane and the time
/// that are stored there.
#[derive(Debug, Default)]
pub(super) struct RequestScheduler {
    lane_and_timer_by_handle: BTreeMap<u64, (RequestLane, MonotonicInstant)>,
    ready_handles: BTreeSet<(RequestLane, u64)>,
    timers: BTreeSet<(MonotonicInstant, u64)>,
}

impl RequestScheduler {
    /// Adds a call, producer or subscription to a ready queue, and sets its timer.
    pub(super) fn insert(&mut self, key: u64, lane: RequestLane, timer: MonotonicInstant) {
        self.lane_and_timer_by_handle.insert(key, (lane, MonotonicInstant::NEVER));
        self.ready_handles.insert((lane, key));
        self.set_timer(key, timer);
    }

    pub(super) fn remove(&mut self, key: u64) {
        if let Some((lane, timer)) = self.lane_and_timer_by_handle.remove(&key) {
            self.ready_handles.remove(&(lane, key));
            self.timers.remove(&(timer, key));
        }
    }

    pub(super) fn lane(&self, key: u64) -> Option<RequestLane> {
        self.lane_and_timer_by_handle.get(&key).map(|(lane, _)| *lane)
    }

    pub(super) fn handles(&self) -> Vec<u64> {
        self.lane_and_timer_by_handle.keys().copied().collect()
    }

    pub(super) fn set_ready(&mut self, key: u64, lane: RequestLane, is_ready: bool) {
        if is_ready {
            self.ready_handles.insert((lane, key));
        } else {
            self.ready_handles.remove(&(lane, key));
        }
    }

    /// Replaces the timer of an item. [`MonotonicInstant::NEVER`] clears it.
    pub(super) fn set_timer(&mut self, key: u64, at: MonotonicInstant) {
        let Some((_, timer)) = self.lane_and_timer_by_handle.get_mut(&key).filter(|(_, timer)| *timer != at)
        else {
            return;
        };
        self.timers.remove(&(std::mem::replace(timer, at), key));
        if at != MonotonicInstant::NEVER {
            self.timers.insert((at, key));
        }
    }

    /// Returns the first ready item of a lane whose handle is at least `from`.
    pub(super) fn first_ready_handle(&self, lane: RequestLane, from: u64) -> Option<u64> {
        self.ready_handles.range((lane, from)..=(lane, u64::MAX)).next().map(|(_, key)| *key)
    }

    /// Returns the next non-empty ready queue after `lane`.
    pub(super) fn ready_lane_after(&self, lane: RequestLane) -> Option<RequestLane> {
        self.ready_handles.range((Excluded((lane, u64::MAX)), Unbounded)).next().map(|(lane, _)| *lane)
    }

    /// Returns the handles of the calls, producers and subscriptions whose timers have expired. The timers stay set.
    pub(super) fn expired_handles(&self, now: MonotonicInstant) -> Vec<u64> {
        self.timers.range(..=(now, u64::MAX)).map(|(_, key)| *key).collect()
    }

    pub(super) fn next_timer(&self) -> MonotonicInstant {
        self.timers.first().map_or(MonotonicInstant::NEVER, |(at, _)| *at)
    }
}
