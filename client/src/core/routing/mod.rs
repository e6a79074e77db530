//! Leader discovery, failover and reconnection.
//!
//! Requests go to the leader. The router has one *target* broker at a time: the presumed leader. It switches to another
//! broker if the target responds that it is not the leader, if the connection breaks, or if it responds neither to
//! requests nor to a probe (`leader_probe.rs`). If the target names the leader, the router switches to that broker.
//! Each switch starts a new *generation*, in which the client sends the requests that the new target does not have yet.
//!
//! The router measures the round-trip time to each broker, and its timeouts grow with it.
//!
//! The first two switches are immediate, so that a client finds a new leader quickly. Further switches without a
//! success have an exponential backoff, with jitter from the seed.
//!
//! After a leader change, the handshakes and subscriptions of a thousand clients could hit the new leader at once (a
//! thundering herd) and delay its first heartbeats. So lost connections and subscriptions are restored at a random time
//! within [`RECONNECT_JITTER`]. Requests on an established connection are not delayed.
//!
//! Hundreds of new clients can saturate a broker's CPUs. If each cancelled its handshake and started another, none
//! would complete. So a client in *cold start*, before its first success, waits longer for a connection, backs off for
//! longer after each failure, and expects responses to be as slow as its first handshake. An established client has
//! leases to renew, and keeps the short timeouts.
//!
//! A generation is *confirmed* when the target has done something that only a leader does, or has declared itself the
//! leader in its hello or its response to a probe. Until then, a producer sends a single batch instead of its window.
//!
//! A broker whose response timed out is *suspect* for a while. The client ignores other brokers that still name it as
//! the leader, because their information is older. Any message from the broker clears the suspicion.
//!
//! Brokers notify their clients of a new leader. So an active client keeps standby connections to all brokers, and
//! switches as soon as the first of them reports the new leader. Each notification has a term, and only a higher term
//! counts.
//!
//! When a leader is killed, the client may keep a half-open connection to the dead process. If that broker restarts and
//! is elected again, QUIC would take seconds to notice that the connection is dead, because its probes back off. So the
//! client closes the connection and reconnects when it is notified of that election.

mod followers;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::{IoAction, MonotonicInstant};
use crate::protocol::{BrokerId, LeaderChanged, Member};

/// Number of unsuccessful switches that have no backoff.
const SWITCHES_WITHOUT_BACKOFF: u32 = 2;
/// The response timeout as a multiple of the average latency, or of the round-trip time if that is longer.
const TIMEOUT_LATENCY_FACTOR: u32 = 4;
/// The jitter window in which a lost connection and its subscriptions are restored.
const RECONNECT_JITTER: Duration = Duration::from_millis(100);
/// Minimum time that a connection attempt may take before another broker is tried in parallel.
const HEDGE_DELAY: Duration = Duration::from_millis(250);
/// Number of round trips that a connection attempt needs: one for QUIC's handshake, and one for the hellos.
const CONNECT_ROUND_TRIPS: u32 = 2;
/// Number of round trips after which a connection attempt is hedged.
const HEDGE_ROUND_TRIPS: u32 = CONNECT_ROUND_TRIPS + 1;
/// Number of round trips after which a connection attempt times out. A relayed attempt takes three to open its tunnel,
/// and each later one crosses two hops. The rest allows for a QUIC Retry and for lost packets.
pub const CONNECT_TIMEOUT_ROUND_TRIPS: u32 = 12;
/// The factor by which the connect timeout is longer during cold start.
const COLD_START_TIMEOUT_FACTOR: u32 = 2;
/// Maximum backoff between connection attempts to one broker during cold start.
const COLD_START_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How long an unresponsive broker is avoided while there are others. It covers a few elections.
const SUSPECT_DURATION: Duration = Duration::from_secs(1);
/// Minimum delay between a client's first success and opening its standby connections, which a short-lived client does
/// not need. The delay is longer if the latency is high.
const STANDBY_DELAY: Duration = Duration::from_millis(100);

/// Number of consecutive failures after which a standby connection is only retried every [`STANDBY_SLOW_INTERVAL`]. The
/// fast retries span over ten seconds, so that the client reconnects to a restarted broker before the next broker
/// fails.
const STANDBY_FAST_RETRIES: u32 = 40;
/// The retry interval for a standby connection to a broker that has been down for long.
const STANDBY_SLOW_INTERVAL: Duration = Duration::from_secs(5);

/// A connected broker, and the routing generation in which it is the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) broker: BrokerId,
    pub(super) routing_generation: u64,
    /// Whether the broker is known to serve the request: it is confirmed as the leader, or need not be the leader.
    pub(super) is_broker_confirmed: bool,
}

impl Route {
    /// Returns the route of a request that goes to this broker whether or not it is the leader.
    pub(super) fn direct(broker: BrokerId) -> Self {
        Self { broker, routing_generation: 0, is_broker_confirmed: true }
    }
}

/// Exponential backoff with a maximum and jitter.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExponentialBackoff {
    pub(super) min: Duration,
    pub(super) max: Duration,
}

impl ExponentialBackoff {
    /// Returns the delay before retry number `retry`, counted from 0. It is between 50 and 100 % of the nominal delay.
    pub(super) fn delay(&self, retry: u32, rng: &mut ChaCha8Rng) -> Duration {
        let nominal = self.min.saturating_mul(1 << retry.min(16)).min(self.max);
        let nominal = u64::try_from(nominal.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(rng.random_range(nominal / 2..=nominal))
    }

    /// Returns a retry delay with extra jitter, for a failure that many clients see at the same time.
    fn reconnect_delay(&self, retry: u32, rng: &mut ChaCha8Rng) -> Duration {
        self.delay(retry, rng).max(RECONNECT_JITTER.mul_f64(rng.random()))
    }
}

#[derive(Debug)]
struct BrokerState {
    address: String,
    /// The address that the cluster advertises, if it differs from the configured one.
    advertised_address: Option<String>,
    /// Whether a handshake at `address` has ever succeeded.
    is_address_verified: bool,
    /// Whether the broker and its address come from the client's configuration.
    is_from_config: bool,
    /// Whether the broker is in the latest known membership.
    is_member: bool,
    /// Number of failed or broken connections since the broker's last successful response.
    failures_since_response: u32,
    /// Number of failed connection attempts since the last successful one.
    consecutive_dial_failures: u32,
    link: LinkState,
    /// Whether the client switched away from the broker without a response, and has received nothing from it since.
    is_unresponsive: bool,
    /// The shortest round trip of the latest connection, from its handshake and its responses.
    min_round_trip: Option<Duration>,
    /// The broker gets no subscriptions as a follower before this time.
    avoid_as_follower_until: MonotonicInstant,
}

impl BrokerState {
    /// Creates the state of a broker that has not been dialled yet.
    fn new(address: &str, is_from_config: bool) -> Self {
        let link = LinkState::Down { retry_at: MonotonicInstant(0) };
        let address = address.to_owned();
        let advertised_address = None;
        Self {
            address,
            advertised_address,
            is_address_verified: false,
            is_from_config,
            is_member: true,
            failures_since_response: 0,
            consecutive_dial_failures: 0,
            link,
            is_unresponsive: false,
            min_round_trip: None,
            avoid_as_follower_until: MonotonicInstant(0),
        }
    }

    /// Returns the address to dial. If the configured address has never worked, it alternates with the advertised one.
    fn address_to_dial(&self) -> &str {
        let other = self
            .advertised_address
            .as_ref()
            .filter(|_| !self.is_address_verified && self.consecutive_dial_failures % 2 == 1);
        other.unwrap_or(&self.address)
    }

    /// Returns when to retry a standby connection, or `None` if the broker is connected or being dialled.
    fn standby_retry_at(&self) -> Option<MonotonicInstant> {
        match self.link {
            LinkState::Down { .. } if !self.is_member => Some(MonotonicInstant::NEVER),
            LinkState::Down { retry_at: not_before }
                if self.consecutive_dial_failures >= STANDBY_FAST_RETRIES =>
            {
                Some(not_before.after(STANDBY_SLOW_INTERVAL))
            }
            LinkState::Down { retry_at: not_before } => Some(not_before),
            LinkState::Connecting { .. } | LinkState::Up => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    Down {
        retry_at: MonotonicInstant,
    },
    /// The attempt times out at `deadline`. Another broker is tried in parallel from `hedge_at` on.
    Connecting {
        started_at: MonotonicInstant,
        hedge_at: MonotonicInstant,
        deadline: MonotonicInstant,
    },
    Up,
}

/// The connection state of all brokers, and the current target.
///
/// Invariants: the target is one of the brokers, and there is at least one broker.
#[derive(Debug)]
pub(super) struct BrokerRouter {
    brokers: BTreeMap<BrokerId, BrokerState>,
    presumed_leader: BrokerId,
    generation: u64,
    is_leader_confirmed: bool,
    suspect_broker_until: Option<(BrokerId, MonotonicInstant)>,
    /// Number of switches since the last success or leader notification.
    switches_since_success: u32,
    /// Number of those switches that a timeout caused.
    timeout_switch_count: u32,
    /// The highest term of a leader notification.
    highest_leader_term: u64,
    /// The time from which standby connections are kept. `None` before the first success.
    standby_connect_at: Option<MonotonicInstant>,
    /// The moving average of the response latency.
    average_latency: Duration,
    backoff_until: MonotonicInstant,
    backoff: ExponentialBackoff,
    connect_timeout: Duration,
    /// A random number that spreads the reads of different clients over the brokers.
    read_balancing_seed: usize,
    /// The follower that serves the subscriptions: see `followers.rs`.
    follower_for_subscriptions: Option<BrokerId>,
    /// Until this time, a subscription may wait for the connection to a follower.
    follower_wait_until: MonotonicInstant,
    rng: ChaCha8Rng,
}

impl BrokerRouter {
    /// Creates the router for at least one member, and picks a random first target.
    pub(super) fn new(
        members: &[Member],
        backoff: ExponentialBackoff,
        connect_timeout: Duration,
        mut rng: ChaCha8Rng,
    ) -> Self {
        assert!(!members.is_empty(), "a client needs at least one broker to begin with");
        let presumed_leader = members[rng.random_range(0..members.len())].id;
        let brokers =
            members.iter().map(|member| (member.id, BrokerState::new(&member.address, true))).collect();
        Self {
            brokers,
            presumed_leader,
            generation: 1,
            is_leader_confirmed: false,
            suspect_broker_until: None,
            switches_since_success: 0,
            timeout_switch_count: 0,
            highest_leader_term: 0,
            standby_connect_at: None,
            average_latency: Duration::ZERO,
            backoff_until: MonotonicInstant(0),
            backoff,
            connect_timeout,
            read_balancing_seed: rng.random::<u16>().into(),
            follower_for_subscriptions: None,
            follower_wait_until: MonotonicInstant(0),
            rng,
        }
    }

    /// Returns the route to the target if it is usable now. Requests a connection if there is none.
    pub(super) fn try_route_to_leader(
        &mut self,
        now: MonotonicInstant,
        out: &mut impl Extend<IoAction>,
    ) -> Option<Route> {
        if now < self.backoff_until {
            return None;
        }
        self.ensure_connected(now, self.presumed_leader, out).then_some(Route {
            broker: self.presumed_leader,
            routing_generation: self.generation,
            is_broker_confirmed: self.is_leader_confirmed,
        })
    }

    /// Returns whether the broker is connected. Requests a connection if there is none.
    pub(super) fn ensure_connected(
        &mut self,
        now: MonotonicInstant,
        id: BrokerId,
        out: &mut impl Extend<IoAction>,
    ) -> bool {
        let round_trip = self.round_trip(id);
        let Some(broker) = self.brokers.get_mut(&id) else { return false };
        if let LinkState::Down { retry_at: not_before } = broker.link
            && not_before <= now
        {
            let times = if self.standby_connect_at.is_none() { COLD_START_TIMEOUT_FACTOR } else { 1 };
            let timeout = (self.connect_timeout * times).max(round_trip * CONNECT_TIMEOUT_ROUND_TRIPS);
            let hedge_at = now.after(HEDGE_DELAY.max(round_trip * HEDGE_ROUND_TRIPS));
            broker.link = LinkState::Connecting { started_at: now, hedge_at, deadline: now.after(timeout) };
            out.extend([IoAction::Connect { broker: id, address: broker.address_to_dial().to_owned() }]);
        }
        broker.link == LinkState::Up
    }

    /// Requests standby connections to the other brokers, once the client has been active for a while.
    pub(super) fn connect_standbys(&mut self, now: MonotonicInstant, out: &mut impl Extend<IoAction>) {
        if self.is_leader_confirmed && self.standby_connect_at.is_none() {
            self.standby_connect_at =
                Some(now.after(STANDBY_DELAY.max(self.average_latency * TIMEOUT_LATENCY_FACTOR)));
        }
        if self.keeps_standby_connections(now) {
            let due = |broker: &BrokerState| broker.standby_retry_at().is_none_or(|from| from <= now);
            let due: Vec<_> =
                self.brokers.iter().filter(|(_, broker)| due(broker)).map(|(id, _)| *id).collect();
            for id in due {
                self.ensure_connected(now, id, out);
            }
        }
    }

    fn keeps_standby_connections(&self, now: MonotonicInstant) -> bool {
        self.standby_connect_at.is_some_and(|from| from <= now)
    }

    /// Whether this broker is known.
    pub(super) fn is_known_broker(&self, id: BrokerId) -> bool {
        self.brokers.contains_key(&id)
    }

    /// Returns all known brokers, ordered by id.
    pub(super) fn members(&self) -> impl Iterator<Item = Member> {
        self.brokers.iter().map(|(id, broker)| Member { id: *id, address: broker.address.clone() })
    }

    /// Picks a connected broker for a read that any broker can serve. Prefers a follower, which has less load. The
    /// client sticks to one broker, and moves to the next with each of the read's `failed_attempts`. A broker that
    /// already has a copy of the read is picked only if all have one.
    pub(super) fn pick_read_broker(
        &self,
        failed_attempts: usize,
        has_copy: impl Fn(BrokerId) -> bool,
    ) -> Option<BrokerId> {
        let connected = self.brokers.iter().filter(|(_, broker)| broker.link == LinkState::Up);
        let (mut followers, leading): (Vec<_>, Vec<_>) = connected
            .map(|(id, _)| *id)
            .partition(|id| !self.is_leader_confirmed || *id != self.presumed_leader);
        if let Some(first) = self.read_balancing_seed.checked_rem(followers.len()) {
            followers.rotate_left(first);
        }
        followers.extend(leading);
        let first = failed_attempts.checked_rem(followers.len())?;
        followers.rotate_left(first);
        followers.into_iter().min_by_key(|id| has_copy(*id))
    }

    /// Returns the current routing generation.
    #[cfg(test)]
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Handles a completed handshake. Returns false if no connection to the broker was pending.
    pub(super) fn on_connected(
        &mut self,
        now: MonotonicInstant,
        id: BrokerId,
        members: &[Member],
        leader: Option<BrokerId>,
    ) -> bool {
        let Some(broker) = self.brokers.get_mut(&id) else { return false };
        let LinkState::Connecting { started_at: since, .. } = broker.link else { return false };

        broker.is_address_verified |= broker.address_to_dial() == broker.address;
        broker.link = LinkState::Up;
        broker.consecutive_dial_failures = 0;
        broker.min_round_trip = Some(since.until(now) / CONNECT_ROUND_TRIPS);
        if self.standby_connect_at.is_none() && since.until(now) > HEDGE_DELAY {
            self.average_latency = since.until(now) / TIMEOUT_LATENCY_FACTOR;
        }
        self.update_members(members);
        self.mark_alive(id);

        if id == self.presumed_leader {
            match leader.filter(|leader| self.is_usable_leader_hint(now, *leader)) {
                Some(leader) => self.switch_to(now, leader),
                None => {
                    self.generation += 1;
                    self.is_leader_confirmed = leader == Some(id);
                }
            }
        } else if leader == Some(id) && self.leader().is_none() {
            self.reset_backoff();
            self.switch_to(now, id);
            self.is_leader_confirmed = true;
        }
        true
    }

    fn is_connected(&self, id: BrokerId) -> bool {
        self.brokers.get(&id).is_some_and(|broker| broker.link == LinkState::Up)
    }

    fn is_usable_leader_hint(&self, now: MonotonicInstant, leader: BrokerId) -> bool {
        leader != self.presumed_leader && self.is_known_broker(leader) && !self.is_suspect(now, leader)
    }

    fn is_suspect(&self, now: MonotonicInstant, id: BrokerId) -> bool {
        self.suspect_broker_until.is_some_and(|(suspect, until)| suspect == id && now < until)
    }

    /// Records that a message arrived from the broker.
    pub(super) fn mark_alive(&mut self, id: BrokerId) {
        self.suspect_broker_until.take_if(|(suspect, _)| *suspect == id);
        if let Some(broker) = self.brokers.get_mut(&id) {
            broker.is_unresponsive = false;
        }
    }

    /// Returns the confirmed leader, if it is connected.
    pub(super) fn leader(&self) -> Option<BrokerId> {
        (self.is_leader_confirmed && self.is_connected(self.presumed_leader)).then_some(self.presumed_leader)
    }

    /// Returns whether the target is confirmed as the leader.
    pub(super) fn has_confirmed_leader(&self) -> bool {
        self.is_leader_confirmed
    }

    /// Confirms the target, because a request of generation `generation` got a response that only a leader sends.
    pub(super) fn confirm_presumed_leader(&mut self, generation: u64) {
        self.is_leader_confirmed |= generation == self.generation;
    }

    /// Handles a probe's response in which a broker declares itself the leader of `term`, and makes that broker the
    /// confirmed target. Returns false, and does nothing, if the client knows a later term or another leader.
    pub(super) fn confirm_leader_from_probe(
        &mut self,
        now: MonotonicInstant,
        id: BrokerId,
        term: u64,
    ) -> bool {
        if term < self.highest_leader_term || self.leader().is_some_and(|leader| leader != id) {
            return false;
        }

        if id != self.presumed_leader {
            self.switches_since_success = 0;
            self.switch_to(now, id);
        }
        self.is_leader_confirmed = true;
        self.backoff_until = now;
        true
    }

    /// Updates the membership from a broker's list. A configured address takes precedence, because the advertised one
    /// may be unreachable behind a port mapping or a tunnel.
    pub(super) fn update_members(&mut self, members: &[Member]) {
        if members.is_empty() {
            return;
        }

        for Member { id, address } in members {
            let broker = self.brokers.entry(*id).or_insert_with(|| BrokerState::new(address, false));
            if broker.is_from_config {
                broker.advertised_address = (*address != broker.address).then(|| address.clone());
            } else {
                broker.address.clone_from(address);
            }
        }

        let target = self.presumed_leader;
        self.brokers.retain(|id, broker| {
            broker.is_member = members.iter().any(|member| member.id == *id);
            let gone = matches!(broker.link, LinkState::Down { .. }) && *id != target;
            broker.is_from_config || !gone || broker.is_member
        });
    }

    /// Handles a broken connection or a failed connection attempt.
    pub(super) fn on_disconnected(&mut self, now: MonotonicInstant, id: BrokerId) {
        let Some(broker) = self.brokers.get_mut(&id) else { return };
        let pause = match broker.link {
            LinkState::Down { .. } => return,
            // During cold start, a slow failure suggests an overloaded broker, so back off for longer. If nothing
            // listens, the attempt fails immediately and the normal backoff applies.
            LinkState::Connecting { started_at: since, .. }
                if self.standby_connect_at.is_none() && since.until(now) > HEDGE_DELAY =>
            {
                ExponentialBackoff { min: self.backoff.max, max: COLD_START_BACKOFF_MAX }
                    .delay(broker.consecutive_dial_failures, &mut self.rng)
            }
            LinkState::Up => self.backoff.reconnect_delay(broker.failures_since_response, &mut self.rng),
            LinkState::Connecting { .. } => self.backoff.delay(broker.failures_since_response, &mut self.rng),
        };

        broker.failures_since_response = broker.failures_since_response.saturating_add(1);
        broker.consecutive_dial_failures =
            broker.consecutive_dial_failures.saturating_add(u32::from(broker.link != LinkState::Up));
        broker.link = LinkState::Down { retry_at: now.after(pause) };
        if id == self.presumed_leader {
            let next = self.next_broker_to_try(now);
            self.switch_to(now, next);
        }
    }

    /// Switches away from a target that is slow to connect.
    pub(super) fn switch_if_slow_to_connect(&mut self, now: MonotonicInstant) {
        let slow = |broker: &BrokerState| match broker.link {
            LinkState::Connecting { hedge_at, .. } => hedge_at <= now,
            LinkState::Down { .. } | LinkState::Up => false,
        };
        if self.brokers.get(&self.presumed_leader).is_some_and(slow) {
            let next = self.next_broker_to_try(now);
            self.switch_to(now, next);
        }
    }

    /// Returns the brokers whose connection attempts have timed out, and marks them as disconnected. Also calls
    /// [`Self::switch_if_slow_to_connect`].
    pub(super) fn expire_connect_attempts(&mut self, now: MonotonicInstant) -> Vec<BrokerId> {
        self.switch_if_slow_to_connect(now);
        let overdue = |broker: &BrokerState| matches!(broker.link, LinkState::Connecting { deadline: until, .. } if until <= now);
        let late: Vec<_> =
            self.brokers.iter().filter(|(_, broker)| overdue(broker)).map(|(id, _)| *id).collect();
        late.iter().for_each(|id| self.on_disconnected(now, *id));
        late
    }

    /// Records a successful response from a broker.
    pub(super) fn record_success(&mut self, id: BrokerId) {
        if id == self.presumed_leader {
            self.reset_backoff();
            self.is_leader_confirmed = true;
        }
        if let Some(broker) = self.brokers.get_mut(&id) {
            broker.failures_since_response = 0;
        }
    }

    /// Switches to another broker after a request of generation `generation` was not served. Follows the `leader` hint
    /// if it is usable. Only the first such report of a generation counts.
    pub(super) fn redirect(&mut self, now: MonotonicInstant, generation: u64, leader: Option<BrokerId>) {
        if generation != self.generation {
            return;
        }
        let named = leader.filter(|leader| self.is_usable_leader_hint(now, *leader));
        let next = named.unwrap_or_else(|| self.next_broker_to_try(now));
        self.switch_to(now, next);
    }

    /// Like [`Self::redirect`], for a request that was sent directly to `broker`. A client that only reads would
    /// otherwise never connect to another broker.
    pub(super) fn redirect_from(
        &mut self,
        now: MonotonicInstant,
        broker: BrokerId,
        leader: Option<BrokerId>,
    ) {
        if broker == self.presumed_leader {
            self.redirect(now, self.generation, leader);
        }
    }

    fn reset_backoff(&mut self) {
        self.switches_since_success = 0;
        self.timeout_switch_count = 0;
    }

    /// Handles a notification from broker `reporter` that there is a new leader. The leader is dialled immediately,
    /// replacing any pending connection attempt, which may be deep in QUIC's backoff. Returns true if the existing
    /// connection to the leader may be half-open. The caller must then close it.
    #[must_use]
    pub(super) fn on_leader_changed(
        &mut self,
        now: MonotonicInstant,
        reporter: BrokerId,
        LeaderChanged { term, leader }: LeaderChanged,
    ) -> bool {
        self.brokers.entry(reporter).and_modify(|broker| broker.avoid_as_follower_until = now);
        let Some(broker) = self.brokers.get_mut(&leader).filter(|_| term > self.highest_leader_term) else {
            return false;
        };

        let is_stale = broker.link == LinkState::Up && broker.is_unresponsive;
        if broker.link != LinkState::Up || is_stale {
            broker.link = LinkState::Down { retry_at: now };
        }

        self.highest_leader_term = term;
        self.mark_alive(leader);
        self.reset_backoff();
        if leader != self.presumed_leader && reporter != self.presumed_leader {
            self.mark_leader_unresponsive();
        }
        if leader != self.presumed_leader || !self.is_leader_confirmed || is_stale {
            self.switch_to(now, leader);
            self.is_leader_confirmed = true;
        }
        is_stale
    }

    /// Handles the response timeout of the target of generation `generation`.
    pub(super) fn on_response_timeout(&mut self, now: MonotonicInstant, generation: u64) {
        if generation == self.generation {
            self.timeout_switch_count = self.timeout_switch_count.saturating_add(1);
            self.suspect_broker_until = Some((self.presumed_leader, now.after(SUSPECT_DURATION)));
            self.mark_leader_unresponsive();
            self.redirect(now, generation, None);
        }
    }

    /// Marks the target as unresponsive, because the client is switching away without having had a response from it.
    fn mark_leader_unresponsive(&mut self) {
        if let Some(left) = self.brokers.get_mut(&self.presumed_leader) {
            left.is_unresponsive = true;
        }
    }

    /// Records the latency of a response from this broker.
    pub(super) fn record_latency(&mut self, id: BrokerId, sample: Duration) {
        self.average_latency = (self.average_latency * 7 + sample) / 8;
        self.record_round_trip(id, sample);
    }

    /// Records an upper bound for the round-trip time to a connected broker.
    pub(super) fn record_round_trip(&mut self, id: BrokerId, sample: Duration) {
        if let Some(broker) = self.brokers.get_mut(&id) {
            broker.min_round_trip = broker.min_round_trip.map(|shortest| shortest.min(sample));
        }
    }

    /// Returns the round-trip time to a broker. Assumes the longest known one if the broker was never connected.
    fn round_trip(&self, id: BrokerId) -> Duration {
        self.brokers
            .get(&id)
            .and_then(|broker| broker.min_round_trip)
            .unwrap_or_else(|| self.longest_round_trip())
    }

    /// Returns the round-trip time to the most distant broker that was ever connected.
    pub(super) fn longest_round_trip(&self) -> Duration {
        self.brokers.values().filter_map(|broker| broker.min_round_trip).max().unwrap_or_default()
    }

    /// Returns how long a broker may send nothing while a request waits for it. The timeout is at least `min`, and
    /// grows with the round-trip time, the average latency and each consecutive timeout.
    pub(super) fn response_timeout(&self, id: BrokerId, min: Duration) -> Duration {
        let latency = self.average_latency.max(self.round_trip(id));
        min.max(latency * TIMEOUT_LATENCY_FACTOR).saturating_mul(1 << self.timeout_switch_count.min(3))
    }

    /// Returns the next broker in round-robin order, preferring one that is connected or may be dialled now.
    fn next_broker_to_try(&self, now: MonotonicInstant) -> BrokerId {
        let after =
            self.brokers.range((std::ops::Bound::Excluded(self.presumed_leader), std::ops::Bound::Unbounded));
        let ring: Vec<_> = after.chain(self.brokers.range(..=self.presumed_leader)).collect();
        let usable = |(id, broker): &&(&BrokerId, &BrokerState)| match broker.link {
            _ if self.is_suspect(now, **id) => false,
            LinkState::Up => true,
            LinkState::Connecting { .. } => false,
            LinkState::Down { retry_at: not_before } => not_before <= now,
        };
        let best = ring.iter().find(usable).or(ring.first());
        best.map_or(self.presumed_leader, |(id, _)| **id)
    }

    fn switch_to(&mut self, now: MonotonicInstant, target: BrokerId) {
        self.presumed_leader = target;
        self.generation += 1;
        self.is_leader_confirmed = false;
        self.backoff_until = match self.switches_since_success.checked_sub(SWITCHES_WITHOUT_BACKOFF) {
            Some(retry) => now.after(self.backoff.delay(retry, &mut self.rng)),
            None => now,
        };
        self.switches_since_success = self.switches_since_success.saturating_add(1);
    }

    /// Returns the backoff for a request that was rejected temporarily.
    pub(super) fn retry_delay(&mut self, retry: u32) -> Duration {
        self.backoff.delay(retry, &mut self.rng)
    }

    /// Returns the backoff for a subscription whose stream has ended.
    pub(super) fn resubscribe_delay(&mut self, retry: u32) -> Duration {
        self.backoff.reconnect_delay(retry, &mut self.rng)
    }

    /// Returns the time of the router's next timer. `wanted` are the brokers, besides the target, that calls are
    /// waiting for.
    pub(super) fn next_wake(&self, now: MonotonicInstant, wanted: &[BrokerId]) -> MonotonicInstant {
        let keeps_standbys = self.keeps_standby_connections(now);
        let later = |at: MonotonicInstant| if at > now { at } else { MonotonicInstant::NEVER };
        let link = |(id, broker): (&BrokerId, &BrokerState)| match broker.link {
            LinkState::Connecting { hedge_at, deadline, .. }
                if *id == self.presumed_leader && hedge_at > now =>
            {
                hedge_at.min(deadline)
            }
            LinkState::Connecting { deadline: until, .. } => until,
            LinkState::Down { retry_at: not_before }
                if *id == self.presumed_leader || wanted.contains(id) =>
            {
                later(not_before)
            }
            LinkState::Down { .. } if keeps_standbys => {
                broker.standby_retry_at().map_or(MonotonicInstant::NEVER, later)
            }
            LinkState::Down { .. } | LinkState::Up => MonotonicInstant::NEVER,
        };

        let links = self.brokers.iter().map(link);
        let own = [
            self.backoff_until,
            self.follower_wait_until,
            self.standby_connect_at.unwrap_or(MonotonicInstant::NEVER),
        ]
        .map(later);
        links.chain(own).min().unwrap_or(MonotonicInstant::NEVER)
    }
}
