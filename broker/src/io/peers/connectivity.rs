//! Checks whether the other brokers can reach this broker, and whether it can reach them.
//!
//! A broker listens on the address in its configuration. Its peers connect to its advertised address, which is stored
//! in the membership and changed with `sequor member move`. The two may differ on purpose, behind a port mapping or a
//! proxy. Otherwise the difference is a mistake, which goes unnoticed while the other brokers form a quorum.

use std::{net::SocketAddr, rc::Rc};

use sequor_transport::address::{Address, canonical};
use tokio::time::sleep;

use super::PeerConnections;
use crate::io::limits::NO_LEADER_ADVICE_DELAY;

/// Returns whether a socket bound to `local_address` receives packets sent to `target`. A socket on `0.0.0.0` or `[::]`
/// matches every IP address; this does not check which ones the machine has.
fn receives_packets_for(local_address: SocketAddr, target: SocketAddr) -> bool {
    let same = |a: SocketAddr, b: SocketAddr| a.ip().to_canonical() == b.ip().to_canonical();
    local_address.port() == target.port()
        && (local_address.ip().is_unspecified() || same(local_address, target))
}

/// Returns whether a broker that listens on `local_address` is reachable at `advertised`, which this machine resolves
/// to `resolved`.
fn is_reachable(local_address: SocketAddr, advertised: &Address, mut resolved: Vec<SocketAddr>) -> bool {
    let is_remote_name = matches!(advertised, Address::Name(name, _) if name != "localhost");
    if is_remote_name {
        // Ignore loopback addresses: many machines resolve their own name to 127.0.1.1, where other machines cannot
        // reach them.
        resolved.retain(|target| !target.ip().is_loopback());
    }

    match resolved[..] {
        // This machine cannot resolve the name, but other machines may. Compare only the port.
        [] => {
            advertised.port() == local_address.port() && !(is_remote_name && local_address.ip().is_loopback())
        }
        _ => resolved.into_iter().any(|target| receives_packets_for(local_address, target)),
    }
}

/// Logs a warning if this broker is reachable at its advertised address only through a proxy or a port mapping.
pub(in crate::io) async fn warn_on_address_mismatch(local_address: SocketAddr, advertised: Address) {
    let resolved = advertised.resolve().await.unwrap_or_default();
    if !is_reachable(local_address, &advertised, resolved) {
        tracing::warn!(%local_address, %advertised,
            "the advertised address of this broker differs from the address that it listens on: without a port \
             mapping, the other brokers reject it. If it is a copy of another broker, stop it. Otherwise set `listen` \
             to the advertised address or to [::] with its port, or update the advertised address with `sequor \
             member move`. If the cluster has no leader, use `sequor member readdress`");
    }
}

/// Logs the unreachable peers, and how to change their addresses, once for each long period without a leader.
pub(in crate::io) async fn advise_without_leader(peers: Rc<PeerConnections>) {
    let mut had_leader = false;
    let mut has_logged = false;
    loop {
        sleep(NO_LEADER_ADVICE_DELAY).await;
        let has_leader = peers.broker.core().leader().is_some();
        if std::mem::replace(&mut had_leader, has_leader) || has_leader {
            has_logged = false;
            continue;
        }

        let links = peers.links.borrow();
        let unreachable = links.iter().filter(|(_, link)| !link.is_connected());
        let unreachable: Vec<_> =
            unreachable.map(|(peer, link)| format!("{peer}={}", link.address())).collect();
        if !unreachable.is_empty() && !std::mem::replace(&mut has_logged, true) {
            tracing::warn!(
                unreachable = unreachable.join(" "),
                "this broker has no leader, and no connection to some members. If it is a copy of a running broker, \
                 stop it. Otherwise start them, or check the network. If their addresses have changed, stop all \
                 brokers and run `sequor member readdress`: see docs/operations.md#change-all-addresses"
            );
        }
    }
}

/// Converts an address to the form that this socket needs, if the socket can reach it. An IPv4 socket reaches
/// only IPv4 addresses; a socket on `[::]` reaches all.
pub(in crate::io) fn match_address_family(
    local_address: SocketAddr,
    target: SocketAddr,
) -> Option<SocketAddr> {
    let mut target = canonical(target);
    let ip = target.ip();
    let reaches = match local_address.ip().to_canonical() {
        local if local.is_ipv4() => ip.is_ipv4(),
        local => local.is_unspecified() || ip.is_ipv6(),
    };

    // Interface indexes are local to each machine. A socket on a link-local address reaches only its own link.
    if let (SocketAddr::V6(local), SocketAddr::V6(remote)) = (local_address, &mut target)
        && local.scope_id() != 0
        && remote.ip().is_unicast_link_local()
    {
        remote.set_scope_id(local.scope_id());
    }
    reaches.then_some(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn socket_address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn wildcard_socket_receives_at_every_address_with_its_port() {
        for (listen, known, expected) in [
            ("127.0.0.1:7402", "127.0.0.1:7402", true),
            ("0.0.0.0:7402", "10.0.0.1:7402", true),
            ("[::]:7402", "10.0.0.1:7402", true),
            ("[::ffff:10.0.0.1]:7402", "10.0.0.1:7402", true),
            ("127.0.0.1:7499", "127.0.0.1:7402", false),
            ("[::]:7499", "10.0.0.1:7402", false),
            ("127.0.0.1:7402", "10.0.0.1:7402", false),
        ] {
            assert_eq!(
                receives_packets_for(socket_address(listen), socket_address(known)),
                expected,
                "{listen} for {known}"
            );
        }
    }

    #[test]
    fn own_host_name_resolving_to_loopback_is_ignored() {
        for (listen, known, found, expected) in [
            ("10.0.0.1:7400", "db1:7400", "127.0.1.1:7400", true),
            ("127.0.1.1:7400", "db1:7400", "127.0.1.1:7400", false),
            ("10.0.0.1:7400", "db1:7400", "10.0.0.1:7400", true),
            ("10.0.0.2:7400", "db1:7400", "10.0.0.1:7400", false),
            ("127.0.0.1:7400", "localhost:7400", "127.0.0.1:7400", true),
        ] {
            let known = known.parse().unwrap();
            assert_eq!(
                is_reachable(socket_address(listen), &known, vec![socket_address(found)]),
                expected,
                "{listen} for {known}"
            );
        }

        assert!(is_reachable(socket_address("10.0.0.1:7400"), &"db1:7400".parse().unwrap(), vec![]));
        assert!(!is_reachable(socket_address("10.0.0.1:7499"), &"db1:7400".parse().unwrap(), vec![]));
    }

    #[test]
    fn link_local_peer_is_reached_through_the_local_interface() {
        let peer = socket_address("[fe80::2%3]:7401");
        assert_eq!(match_address_family(socket_address("[::]:7400"), peer), Some(peer));
        assert_eq!(
            match_address_family(socket_address("[fe80::1%2]:7400"), peer),
            Some(socket_address("[fe80::2%2]:7401"))
        );
    }

    #[test]
    fn dual_stack_socket_reaches_ipv4_and_ipv6() {
        for (local, remote, reaches) in [
            ("[::]:1", "127.0.0.1:7401", true),
            ("[::]:1", "[::1]:7401", true),
            ("0.0.0.0:1", "127.0.0.1:7401", true),
            ("0.0.0.0:1", "[::ffff:127.0.0.1]:7401", true),
            ("[::ffff:127.0.0.1]:1", "127.0.0.1:7401", true),
            ("0.0.0.0:1", "[::1]:7401", false),
            ("[::1]:1", "127.0.0.1:7401", false),
            ("[::1]:1", "[::1]:7401", true),
        ] {
            assert_eq!(
                match_address_family(socket_address(local), socket_address(remote)).is_some(),
                reaches,
                "from {local} to {remote}"
            );
        }
    }
}
