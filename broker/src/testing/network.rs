//! The network rules of a test cluster: which datagrams are lost on purpose.
//!
//! Every broker has one socket, for both clients and peers. So the address at the other end of a datagram
//! shows who it is: either another broker, or else a client.
//!
//! | rule | what is lost |
//! |---|---|
//! | an island | every datagram between a broker on the island and a broker outside it |
//! | a muted broker | every datagram from this broker to a client; datagrams from clients still arrive |

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use sequor_client::Address;
use sequor_protocol::BrokerId;

/// The network of one cluster.
#[derive(Debug)]
pub(super) struct Network {
    places: BTreeMap<(IpAddr, u16), BrokerId>,
    rules: RwLock<Rules>,
}

#[derive(Debug, Default)]
struct Rules {
    island: BTreeSet<BrokerId>,
    muted: BTreeSet<BrokerId>,
}

impl Network {
    /// A network without losses.
    pub(super) fn new(brokers: &[(BrokerId, Address)]) -> Self {
        let places = |(id, address): &(BrokerId, Address)| {
            let (id, found) = (*id, address.to_socket_addrs().into_iter().flatten());
            found.map(move |address| (place(address), id))
        };
        let places = brokers.iter().flat_map(places).collect();
        Self { places, rules: RwLock::default() }
    }

    /// Cuts these brokers off from all others. Replaces the previous island.
    pub(super) fn set_island(&self, brokers: &[BrokerId]) {
        self.rules_to_change().island = brokers.iter().copied().collect();
    }

    /// Sets whether everything that this broker sends to clients is lost.
    pub(super) fn set_muted(&self, broker: BrokerId, muted: bool) {
        let mut rules = self.rules_to_change();
        if muted {
            rules.muted.insert(broker);
        } else {
            rules.muted.remove(&broker);
        }
    }

    /// Whether two brokers can reach each other.
    pub(super) fn connects(&self, one: BrokerId, other: BrokerId) -> bool {
        self.rules().connect(one, other)
    }

    /// Whether a datagram that a broker sends will arrive.
    pub(super) fn lets_out(&self, from: BrokerId, to: SocketAddr) -> bool {
        let rules = self.rules();
        match self.places.get(&place(to)) {
            Some(peer) => rules.connect(from, *peer),
            None => !rules.muted.contains(&from),
        }
    }

    /// Whether a broker gets a datagram that has reached its socket.
    pub(super) fn lets_in(&self, to: BrokerId, from: SocketAddr) -> bool {
        self.places.get(&place(from)).is_none_or(|peer| self.connects(to, *peer))
    }

    fn rules(&self) -> RwLockReadGuard<'_, Rules> {
        self.rules.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn rules_to_change(&self) -> RwLockWriteGuard<'_, Rules> {
        self.rules.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Rules {
    fn connect(&self, one: BrokerId, other: BrokerId) -> bool {
        self.island.contains(&one) == self.island.contains(&other)
    }
}

/// Makes `127.0.0.1` and `::ffff:127.0.0.1` equal. A socket for both IPv4 and IPv6 shows the second form.
fn place(address: SocketAddr) -> (IpAddr, u16) {
    (address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: BrokerId = BrokerId(1);
    const TWO: BrokerId = BrokerId(2);
    const THREE: BrokerId = BrokerId(3);

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn network() -> Network {
        Network::new(&[(ONE, 1), (TWO, 2), (THREE, 3)].map(|(id, port)| (id, address(port).into())))
    }

    #[test]
    fn an_island_hears_itself_and_clients_alone() {
        let network = network();
        network.set_island(&[ONE, TWO]);
        for (from, to, passes) in [(ONE, 2, true), (ONE, 3, false), (THREE, 1, false), (THREE, 9, true)] {
            assert_eq!(network.lets_out(from, address(to)), passes, "from {from} to {to}");
            assert_eq!(network.lets_in(from, address(to)), passes, "from {to} to {from}");
        }
        assert!(!network.lets_in(ONE, "[::ffff:127.0.0.1]:3".parse().unwrap()));
        network.set_island(&[]);
        assert!(network.lets_out(ONE, address(3)));
    }

    #[test]
    fn a_muted_broker_hears_clients_and_speaks_to_peers() {
        let network = network();
        network.set_muted(ONE, true);
        assert!(!network.lets_out(ONE, address(9)));
        assert!(network.lets_in(ONE, address(9)) && network.lets_out(ONE, address(2)));
        assert!(network.lets_out(TWO, address(9)), "another one is not muted");
        network.set_muted(ONE, false);
        assert!(network.lets_out(ONE, address(9)));
    }
}
