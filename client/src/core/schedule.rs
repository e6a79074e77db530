//! Which calls, producers and subscriptions need attention, and when.
//!
//! A client that holds 10,000 locks has as many idle producers and watches. The session visits only the items that are
//! *ready*, so an idle item costs nothing per request. An item becomes ready when something happens to it, when its
//! timer expires, and when the routing changes. A visit to an item that has nothing to send is harmless.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use super::{Time, Whom};

/// A queue of items. Each lane has its own limit of requests in flight, so a full lane does not block the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    /// Calls that renew leases and sessions.
    Renewals,
    /// All other calls.
    Calls(Whom),
    Producers,
    Subscriptions,
}

/// Items are identified by the session's keys, which are unique across lanes.
///
/// Invariant: `ready` and `timers` refer only to keys of `items`, with the lane and the time that are stored there.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    items: BTreeMap<u64, (Lane, Time)>,
    ready: BTreeSet<(Lane, u64)>,
    timers: BTreeSet<(Time, u64)>,
}

impl Schedule {
    /// Adds an item that is ready, with a timer.
    pub(super) fn insert(&mut self, key: u64, lane: Lane, timer: Time) {
        self.items.insert(key, (lane, Time::NEVER));
        self.ready.insert((lane, key));
        self.set_timer(key, timer);
    }

    pub(super) fn remove(&mut self, key: u64) {
        if let Some((lane, timer)) = self.items.remove(&key) {
            self.ready.remove(&(lane, key));
            self.timers.remove(&(timer, key));
        }
    }

    pub(super) fn lane(&self, key: u64) -> Option<Lane> {
        self.items.get(&key).map(|(lane, _)| *lane)
    }

    pub(super) fn keys(&self) -> Vec<u64> {
        self.items.keys().copied().collect()
    }

    pub(super) fn set_ready(&mut self, key: u64, lane: Lane, is_ready: bool) {
        if is_ready {
            self.ready.insert((lane, key));
        } else {
            self.ready.remove(&(lane, key));
        }
    }

    /// Replaces the timer of an item. [`Time::NEVER`] clears it.
    pub(super) fn set_timer(&mut self, key: u64, at: Time) {
        let Some((_, timer)) = self.items.get_mut(&key).filter(|(_, timer)| *timer != at) else { return };
        self.timers.remove(&(std::mem::replace(timer, at), key));
        if at != Time::NEVER {
            self.timers.insert((at, key));
        }
    }

    /// The first ready item of a lane, from this key on.
    pub(super) fn first_ready(&self, lane: Lane, from: u64) -> Option<u64> {
        self.ready.range((lane, from)..=(lane, u64::MAX)).next().map(|(_, key)| *key)
    }

    /// The next lane after this one that has ready items.
    pub(super) fn ready_lane_after(&self, lane: Lane) -> Option<Lane> {
        self.ready.range((Excluded((lane, u64::MAX)), Unbounded)).next().map(|(lane, _)| *lane)
    }

    /// The items whose timers have expired. The timers stay set.
    pub(super) fn expired(&self, now: Time) -> Vec<u64> {
        self.timers.range(..=(now, u64::MAX)).map(|(_, key)| *key).collect()
    }

    pub(super) fn next_timer(&self) -> Time {
        self.timers.first().map_or(Time::NEVER, |(at, _)| *at)
    }
}
