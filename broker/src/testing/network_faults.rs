//! The fault rules of a test cluster's network: which datagrams are dropped.
//!
//! Every broker has one socket for both clients and peers, so the remote address classifies a datagram: any address
//! that is not a broker's belongs to a client.
//!
//! | rule | what is dropped |
//! |---|---|
//! | a partition | every datagram between a broker inside the partition and a broker outside it |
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
pub(super) struct TestClusterNetwork {
    brokers_by_address: BTreeMap<(IpAddr, u16), BrokerId>,
    rules: RwLock<PacketDropRules>,
}

#[derive(Debug, Default)]
struct PacketDropRules {
    partitioned: BTreeSet<BrokerId>,
    muted_to_clients: BTreeSet<BrokerId>,
}

impl TestClusterNetwork {
    /// Creates a network that drops nothing.
    pub(super) fn new(brokers: &[(BrokerId, Address)]) -> Self {
        let resolve = |(id, address): &(BrokerId, Address)| {
            let id = *id;
            let found = address.to_socket_addrs().into_iter().flatten();
            found.map(move |address| (canonical_address(address), id))
        };
        let brokers_by_address = brokers.iter().flat_map(resolve).collect();
        Self { brokers_by_address, rules: RwLock::default() }
    }

    /// Partitions these brokers from all others. Replaces the previous partition.
    pub(super) fn set_partition(&self, brokers: &[BrokerId]) {
        self.rules_mut().partitioned = brokers.iter().copied().collect();
    }

    /// Sets whether all datagrams from this broker to clients are dropped.
    pub(super) fn set_muted_to_clients(&self, broker: BrokerId, muted: bool) {
        let mut rules = self.rules_mut();
        if muted {
            rules.muted_to_clients.insert(broker);
        } else {
            rules.muted_to_clients.remove(&broker);
        }
    }

    /// Returns whether two brokers can reach each other.
    pub(super) fn are_connected(&self, one: BrokerId, other: BrokerId) -> bool {
        self.rules().are_connected(one, other)
    }

    /// Returns whether an outgoing datagram of a broker is sent.
    pub(super) fn allows_outgoing(&self, from: BrokerId, to: SocketAddr) -> bool {
        let rules = self.rules();
        match self.brokers_by_address.get(&canonical_address(to)) {
            Some(peer) => rules.are_connected(from, *peer),
            None => !rules.muted_to_clients.contains(&from),
        }
    }

    /// Returns whether a datagram that has reached a broker's socket is delivered.
    pub(super) fn allows_incoming(&self, to: BrokerId, from: SocketAddr) -> bool {
        self.brokers_by_address.get(&canonical_address(from)).is_none_or(|peer| self.are_connected(to, *peer))
    }

    fn rules(&self) -> RwLockReadGuard<'_, PacketDropRules> {
        self.rules.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn rules_mut(&self) -> RwLockWriteGuard<'_, PacketDropRules> {
        self.rules.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PacketDropRules {
    fn are_connected(&self, one: BrokerId, other: BrokerId) -> bool {
        self.partitioned.contains(&one) == self.partitioned.contains(&other)
    }
}

/// Normalizes `::ffff:127.0.0.1`, which a dual-stack socket reports, to `127.0.0.1`.
fn canonical_address(address: SocketAddr) -> (IpAddr, u16) {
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

    fn network() -> TestClusterNetwork {
        TestClusterNetwork::new(
            &[(ONE, 1), (TWO, 2), (THREE, 3)].map(|(id, port)| (id, address(port).into())),
        )
    }

    #[test]
    fn partition_blocks_only_traffic_between_its_sides() {
        let network = network();
        network.set_partition(&[ONE, TWO]);
        for (from, to, passes) in [(ONE, 2, true), (ONE, 3, false), (THREE, 1, false), (THREE, 9, true)] {
            assert_eq!(network.allows_outgoing(from, address(to)), passes, "from {from} to {to}");
            assert_eq!(network.allows_incoming(from, address(to)), passes, "from {to} to {from}");
        }
        assert!(!network.allows_incoming(ONE, "[::ffff:127.0.0.1]:3".parse().unwrap()));
        network.set_partition(&[]);
        assert!(network.allows_outgoing(ONE, address(3)));
    }

    #[test]
    fn muting_drops_only_datagrams_to_clients() {
        let network = network();
        network.set_muted_to_clients(ONE, true);
        assert!(!network.allows_outgoing(ONE, address(9)));
        assert!(network.allows_incoming(ONE, address(9)) && network.allows_outgoing(ONE, address(2)));
        assert!(network.allows_outgoing(TWO, address(9)), "the other brokers are not muted");
        network.set_muted_to_clients(ONE, false);
        assert!(network.allows_outgoing(ONE, address(9)));
    }
}
