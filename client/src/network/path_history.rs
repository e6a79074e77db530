//! The outcomes of a client's earlier connection attempts, which determine the order and the delays of its paths.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use sequor_transport::address::Address;
use tokio::time::Instant;

use crate::{
    network::{
        connector::{Destination, Path},
        credentials::LoadedCredentials,
        tunnel::{CarrierKind, RelayRoute},
    },
    protocol::BrokerId,
};

/// How long a direct attempt may go unanswered before relays are tried too.
pub(super) const RELAY_DELAY: Duration = Duration::from_millis(300);
/// The same for a loopback address, where silence nearly always means that the broker is busy.
const RELAY_DELAY_ON_LOOPBACK: Duration = Duration::from_secs(1);
/// How long relays are not tried after the port of a directly connected broker has closed. That broker has probably
/// stopped, and the handshakes of all its clients would burden the others during the election.
const CLOSED_PORT_RELAY_DELAY: Duration = Duration::from_secs(1);
/// The interval at which a client that reaches other brokers directly tries relays for a broker whose port is closed.
const CLOSED_PORT_RELAY_INTERVAL: Duration = Duration::from_secs(5);

/// What earlier attempts have shown.
#[derive(Debug, Default)]
pub(super) struct PathHistory {
    last_path_by_broker: BTreeMap<BrokerId, LastPath>,
    /// Whether any direct connection has succeeded.
    pub(super) has_connected_directly: bool,
    /// The route of the latest relayed connection.
    pub(super) last_relay_route: Option<RelayRoute>,
    /// The brokers whose connection was replaced because it fell silent, until the next probes start.
    pub(super) silent_brokers: BTreeSet<BrokerId>,
    /// The paths that replace a connection, and their credentials. The next attempt takes such a path, because a load
    /// balancer may route a new one to another broker.
    pub(super) replacement_paths: BTreeMap<BrokerId, (Path, Arc<LoadedCredentials>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastPath {
    Direct,
    Relayed,
    /// The broker's port is closed, and relays are not tried before this time.
    Closed {
        relay_at: Instant,
    },
}

impl PathHistory {
    /// Returns the head start of a direct attempt.
    pub(super) fn relay_fallback_delay(&self, destination: &Destination) -> Duration {
        let was_relayed = self.last_path_by_broker.get(&destination.broker) == Some(&LastPath::Relayed);
        if was_relayed || self.last_relay_route.is_some() && !self.has_connected_directly {
            Duration::ZERO
        } else if is_loopback(&destination.address) {
            RELAY_DELAY_ON_LOOPBACK
        } else {
            RELAY_DELAY
        }
    }

    /// Records that the broker's port is closed, and returns whether to try relays now.
    pub(super) fn on_closed_port(&mut self, broker: BrokerId, now: Instant) -> bool {
        let (should_relay, pause) = match self.last_path_by_broker.get(&broker) {
            _ if !self.has_connected_directly => return true,
            Some(LastPath::Relayed) => return true,
            Some(LastPath::Closed { relay_at }) if now < *relay_at => return false,
            Some(LastPath::Direct) => (false, CLOSED_PORT_RELAY_DELAY),
            Some(LastPath::Closed { .. }) | None => (true, CLOSED_PORT_RELAY_INTERVAL),
        };
        self.last_path_by_broker.insert(broker, LastPath::Closed { relay_at: now + pause });
        should_relay
    }

    pub(super) fn on_connected(&mut self, broker: BrokerId, is_direct: bool) {
        self.has_connected_directly |= is_direct;
        self.last_path_by_broker.insert(broker, if is_direct { LastPath::Direct } else { LastPath::Relayed });
    }

    /// Returns the routes to try, in order. The last route is forgotten until it succeeds again, so that a relay that
    /// accepts requests but delivers nothing does not always come first.
    pub(super) fn take_relay_routes_to_try(
        &mut self,
        destination: &Destination,
        carriers: &[CarrierKind],
    ) -> Vec<RelayRoute> {
        let mut routes =
            Vec::from_iter(self.last_relay_route.take_if(|route| carriers.contains(&route.carrier)));
        for address in [&destination.address].into_iter().chain(&destination.relay_addresses) {
            for &carrier in carriers {
                let route = RelayRoute { address: address.clone(), carrier };
                if !routes.contains(&route) {
                    routes.push(route);
                }
            }
        }
        routes
    }
}

fn is_loopback(address: &str) -> bool {
    match address.parse() {
        Ok(Address::Ip(address)) => address.ip().is_loopback(),
        Ok(Address::Name(name, _)) => name == "localhost",
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: BrokerId = BrokerId(1);

    #[test]
    fn stopped_broker_causes_few_relay_attempts_unless_the_client_needs_relays() {
        let mut history = PathHistory::default();
        let start = Instant::now();
        let relays_at = |history: &mut PathHistory| {
            [0, 900, 1000, 5900, 6000]
                .map(|ms| history.on_closed_port(ONE, start + Duration::from_millis(ms)))
        };
        assert_eq!(relays_at(&mut history), [true; 5], "UDP may be blocked");

        history.on_connected(ONE, true);
        assert_eq!(relays_at(&mut history), [false, false, true, false, true]);
        history.on_connected(ONE, false);
        assert_eq!(relays_at(&mut history), [true; 5]);
    }
}
