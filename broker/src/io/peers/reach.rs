//! Checks whether the other brokers can reach this one, and this one the others.
//!
//! A broker listens at the address in its configuration. The others call it at the address that the cluster knows,
//! which `sequor member move` changes. The two addresses may differ on purpose, behind a port mapping or a relay.
//! Otherwise the difference is a mistake, and nobody notices it while the other brokers are a majority.

use std::net::SocketAddr;

use sequor_transport::address::{Address, canonical};

/// Whether a broker that listens at `listens_on` answers at `place`. A broker on `0.0.0.0` or `[::]` listens
/// at all addresses of its machine; this does not look up which ones these are.
fn answers_at(listens_on: SocketAddr, place: SocketAddr) -> bool {
    let same = |a: SocketAddr, b: SocketAddr| a.ip().to_canonical() == b.ip().to_canonical();
    listens_on.port() == place.port() && (listens_on.ip().is_unspecified() || same(listens_on, place))
}

/// Whether a broker that listens at `listens_on` can be reached at `known_at`. This machine resolves
/// `known_at` to `places`.
fn is_reached(listens_on: SocketAddr, known_at: &Address, mut places: Vec<SocketAddr>) -> bool {
    let is_other = matches!(known_at, Address::Name(name, _) if name != "localhost");
    if is_other {
        // Many machines resolve their own name to 127.0.1.1. Other machines cannot reach them there.
        places.retain(|place| !place.ip().is_loopback());
    }
    match places[..] {
        // Other machines may resolve a name that this one cannot. The port can be compared in any case.
        [] => known_at.port() == listens_on.port() && !(is_other && listens_on.ip().is_loopback()),
        _ => places.into_iter().any(|place| answers_at(listens_on, place)),
    }
}

/// Warns if the others can reach this broker at its known address only through a relay or a port mapping.
pub(in crate::io) async fn warn_if_elsewhere(listens_on: SocketAddr, known_at: Address) {
    let places = known_at.resolve().await.unwrap_or_default();
    if !is_reached(listens_on, &known_at, places) {
        tracing::warn!(%listens_on, %known_at,
            "clients and the other brokers call this broker at another address than it listens on: unless a port mapping leads \
             there, clients do not reach it. Set `listen` back, to that address or to [::] with its port, or tell the \
             cluster the new address: `sequor member move`");
    }
}

/// Converts an address to the form that this socket needs, if the socket can reach it. An IPv4 socket reaches
/// only IPv4 addresses; a socket on `[::]` reaches all.
pub(in crate::io) fn from_here(listens_on: SocketAddr, place: SocketAddr) -> Option<SocketAddr> {
    let mut place = canonical(place);
    let ip = place.ip();
    let reaches = match listens_on.ip().to_canonical() {
        here if here.is_ipv4() => ip.is_ipv4(),
        here => here.is_unspecified() || ip.is_ipv6(),
    };
    // Each machine numbers its interfaces itself. A socket on a link reaches only that link.
    if let (SocketAddr::V6(here), SocketAddr::V6(there)) = (listens_on, &mut place)
        && here.scope_id() != 0
        && there.ip().is_unicast_link_local()
    {
        there.set_scope_id(here.scope_id());
    }
    reaches.then_some(place)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_socket_on_all_addresses_is_reached_at_each() {
        for (listen, known, is_there) in [
            ("127.0.0.1:7402", "127.0.0.1:7402", true),
            ("0.0.0.0:7402", "10.0.0.1:7402", true),
            ("[::]:7402", "10.0.0.1:7402", true),
            ("[::ffff:10.0.0.1]:7402", "10.0.0.1:7402", true),
            ("127.0.0.1:7499", "127.0.0.1:7402", false),
            ("[::]:7499", "10.0.0.1:7402", false),
            ("127.0.0.1:7402", "10.0.0.1:7402", false),
        ] {
            assert_eq!(answers_at(place(listen), place(known)), is_there, "{listen} for {known}");
        }
    }

    #[test]
    fn the_name_of_a_machine_leads_elsewhere_on_the_machine_itself() {
        for (listen, known, found, is_there) in [
            ("10.0.0.1:7400", "db1:7400", "127.0.1.1:7400", true),
            ("127.0.1.1:7400", "db1:7400", "127.0.1.1:7400", false),
            ("10.0.0.1:7400", "db1:7400", "10.0.0.1:7400", true),
            ("10.0.0.2:7400", "db1:7400", "10.0.0.1:7400", false),
            ("127.0.0.1:7400", "localhost:7400", "127.0.0.1:7400", true),
        ] {
            let known = known.parse().unwrap();
            assert_eq!(
                is_reached(place(listen), &known, vec![place(found)]),
                is_there,
                "{listen} for {known}"
            );
        }
        assert!(is_reached(place("10.0.0.1:7400"), &"db1:7400".parse().unwrap(), vec![]));
        assert!(!is_reached(place("10.0.0.1:7499"), &"db1:7400".parse().unwrap(), vec![]));
    }

    #[test]
    fn a_peer_on_a_link_is_called_through_an_interface() {
        let peer = place("[fe80::2%3]:7401");
        assert_eq!(from_here(place("[::]:7400"), peer), Some(peer));
        assert_eq!(from_here(place("[fe80::1%2]:7400"), peer), Some(place("[fe80::2%2]:7401")));
    }

    #[test]
    fn a_socket_for_both_kinds_of_address_reaches_both() {
        for (here, there, reaches) in [
            ("[::]:1", "127.0.0.1:7401", true),
            ("[::]:1", "[::1]:7401", true),
            ("0.0.0.0:1", "127.0.0.1:7401", true),
            ("0.0.0.0:1", "[::ffff:127.0.0.1]:7401", true),
            ("[::ffff:127.0.0.1]:1", "127.0.0.1:7401", true),
            ("0.0.0.0:1", "[::1]:7401", false),
            ("[::1]:1", "127.0.0.1:7401", false),
            ("[::1]:1", "[::1]:7401", true),
        ] {
            assert_eq!(from_here(place(here), place(there)).is_some(), reaches, "from {here} to {there}");
        }
    }
}
