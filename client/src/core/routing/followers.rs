//! Selects the follower that serves a client's subscriptions.
//!
//! A client keeps its follower as long as it works, because a move discards the deliveries in flight. It avoids a
//! follower that has ended a subscription, or that the leader has announced as unreachable. Without a usable follower,
//! the leader serves the subscriptions.

use std::time::Duration;

use super::{BrokerRouter, BrokerState, HEDGE_ROUND_TRIPS, LinkState};
use crate::{
    core::{IoAction, MonotonicInstant},
    protocol::BrokerId,
};

/// How long a follower that has failed is avoided, unless it announces a new leader.
const AVOID_DURATION: Duration = Duration::from_secs(30);
/// Maximum amount by which the round trip to a follower may exceed that to the leader.
const EXTRA_ROUND_TRIP_MAX: Duration = Duration::from_millis(50);
/// How long a new client waits for its first connection to a follower, in addition to [`HEDGE_ROUND_TRIPS`].
const CONNECT_WAIT: Duration = Duration::from_millis(50);

impl BrokerRouter {
    /// Returns the connected follower for subscriptions, if there is one.
    pub(in crate::core) fn subscription_follower(&mut self, now: MonotonicInstant) -> Option<BrokerId> {
        let is_usable =
            |id: &BrokerId| self.is_connected(*id) && self.is_usable_follower(now, *id, &self.brokers[id]);
        self.follower_for_subscriptions = self
            .follower_for_subscriptions
            .filter(is_usable)
            .or_else(|| self.preferred_follower(now).filter(is_usable));
        self.follower_for_subscriptions
    }

    /// Opens the standby connections without the usual delay. Returns whether a subscription should wait for the
    /// connection to a follower, instead of starting at the leader.
    pub(in crate::core) fn start_or_check_follower_wait(
        &mut self,
        now: MonotonicInstant,
        out: &mut impl Extend<IoAction>,
    ) -> bool {
        if self.is_leader_confirmed
            && self.follower_for_subscriptions.is_none()
            && !self.keeps_standby_connections(now)
        {
            self.standby_connect_at = Some(now);
            self.follower_wait_until =
                now.after(CONNECT_WAIT + self.round_trip(self.presumed_leader) * HEDGE_ROUND_TRIPS);
            self.connect_standbys(now, out);
        }
        self.follower_for_subscriptions.is_none() && self.preferred_follower(now).is_some()
    }

    /// Returns the preferred follower that is connected, or whose connection is worth waiting for. Different clients
    /// prefer different followers.
    fn preferred_follower(&self, now: MonotonicInstant) -> Option<BrokerId> {
        let followers = self
            .brokers
            .iter()
            .filter(|(id, broker)| self.is_leader_confirmed && self.is_usable_follower(now, **id, broker));
        let count = followers.clone().count();
        let round_trip_max = self.round_trip(self.presumed_leader) + EXTRA_ROUND_TRIP_MAX;
        let mut by_preference =
            followers.cycle().skip(self.read_balancing_seed.checked_rem(count)?).take(count);
        let found = by_preference.find(|(id, broker)| match broker.link {
            LinkState::Up => self.round_trip(**id) <= round_trip_max,
            LinkState::Connecting { .. } => now < self.follower_wait_until,
            LinkState::Down { .. } => false,
        });
        found.map(|(id, _)| *id)
    }

    /// Returns whether a broker is presumably a working follower.
    fn is_usable_follower(&self, now: MonotonicInstant, id: BrokerId, broker: &BrokerState) -> bool {
        let is_leader = self.is_leader_confirmed && id == self.presumed_leader;
        !is_leader && broker.is_member && !broker.is_unresponsive && now >= broker.avoid_as_follower_until
    }

    /// Keeps subscriptions away from a follower for a while.
    pub(in crate::core) fn avoid_follower(&mut self, now: MonotonicInstant, id: BrokerId) {
        self.brokers
            .entry(id)
            .and_modify(|broker| broker.avoid_as_follower_until = now.after(AVOID_DURATION));
    }
}
