//! The addresses of the brokers in a new cluster. The caller gives either one address for each broker, or only the
//! first address, in which case the other brokers use the ports that follow.
//!
//! The addresses go into the initial cluster configuration. Clients and other brokers connect to them for the whole
//! life of the cluster. So this module checks every address before anything is created.

use std::{
    collections::HashSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use sequor_transport::address::{self, Address};
use thiserror::Error;

/// The reason why the addresses for a new cluster cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AddressError {
    /// The number of addresses is neither 1 nor the number of brokers.
    #[error(
        "wrong number of addresses: for {brokers} broker{}, give one address{}; {found} were given",
        if *.brokers == 1 { "" } else { "s" },
        if *.brokers == 1 { String::new() } else { format!(", or {brokers}") }
    )]
    Count {
        /// The number of brokers.
        brokers: u64,
        /// The number of given addresses.
        found: usize,
    },
    /// The first port is 0, or there are not enough ports after it.
    #[error(
        "the base port in {first} is out of range for {brokers} broker{}: brokers use consecutive ports from the \
         base port, so choose a port from 1 to {}",
        if *.brokers == 1 { "" } else { "s" },
        65_536 - .brokers
    )]
    Ports {
        /// Address of the first broker.
        first: Address,
        /// The number of brokers.
        brokers: u64,
    },
    /// The address is unspecified, multicast or broadcast, so it cannot be connected to.
    #[error(
        "{address} is not an address that clients and other brokers can connect to: give one of the machine's own \
         addresses, such as 10.0.0.1:7400. `listen` in a broker's configuration may be 0.0.0.0 or [::]"
    )]
    NotUnicast {
        /// The invalid address.
        address: Address,
    },
    /// A link-local address has no interface index.
    #[error(
        "{address} is a link-local address without an interface: add the index that `ip link` shows, as in \
         [fe80::1%2]:7400"
    )]
    NoInterface {
        /// The link-local address.
        address: Address,
    },
    /// Two brokers have the same address.
    #[error("{address} is given twice: each broker needs an address of its own")]
    Duplicate {
        /// The duplicate address.
        address: Address,
    },
}

/// Returns one distinct, connectable address for each broker. If only one address is given, the other brokers use the
/// ports that follow.
///
/// # Errors
///
/// Returns an [`AddressError`] if an address is not unicast, is link-local without an interface, is given twice or has
/// no usable port, or if the number of addresses is neither 1 nor `brokers`.
pub fn broker_addresses(listen: &[Address], brokers: u64) -> Result<Vec<Address>, AddressError> {
    let is_not_unicast =
        |address: &&Address| address.as_socket_addr().is_some_and(|ip| !is_unicast(ip.ip().to_canonical()));
    if let Some(address) = listen.iter().find(is_not_unicast) {
        return Err(AddressError::NotUnicast { address: address.clone() });
    }

    let lacks_interface = |address: &&Address| match address.as_socket_addr() {
        Some(SocketAddr::V6(ip)) => ip.ip().is_unicast_link_local() && ip.scope_id() == 0,
        _ => false,
    };
    if let Some(address) = listen.iter().find(lacks_interface) {
        return Err(AddressError::NoInterface { address: address.clone() });
    }

    let addresses = address_per_broker(listen, brokers)?;
    let mut seen = HashSet::new();
    match addresses.iter().find(|address| !seen.insert(canonicalize(address))) {
        Some(address) => Err(AddressError::Duplicate { address: address.clone() }),
        None => Ok(addresses),
    }
}

/// Returns whether this is the address of a single machine.
fn is_unicast(ip: IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_multicast() && ip != Ipv4Addr::BROADCAST
}

/// Converts different spellings of an address to the same form.
fn canonicalize(address: &Address) -> Address {
    match address {
        Address::Ip(ip) => address::canonical(*ip).into(),
        Address::Name(name, port) => Address::Name(name.to_ascii_lowercase(), *port),
    }
}

fn address_per_broker(listen: &[Address], brokers: u64) -> Result<Vec<Address>, AddressError> {
    let count = usize::try_from(brokers).unwrap_or(usize::MAX);
    match listen {
        [first] => {
            let ports = (u64::from(first.port())..).map(u16::try_from).take(count);
            let ports = ports.collect::<Result<Vec<_>, _>>().ok().filter(|ports| !ports.contains(&0));
            let ports = ports.ok_or(AddressError::Ports { first: first.clone(), brokers })?;
            Ok(ports.into_iter().map(|port| first.with_port(port)).collect())
        }
        _ if listen.len() == count => match listen.iter().find(|address| address.port() == 0) {
            Some(address) => Err(AddressError::Ports { first: address.clone(), brokers: 1 }),
            None => Ok(listen.to_vec()),
        },
        _ => Err(AddressError::Count { brokers, found: listen.len() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_broker_addresses(list: &str, brokers: u64) -> Result<Vec<Address>, AddressError> {
        broker_addresses(&parse(list), brokers)
    }

    fn parse(list: &str) -> Vec<Address> {
        list.split(',').map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn ports_are_consecutive_unless_all_addresses_are_given() {
        assert_eq!(
            parse_broker_addresses("127.0.0.1:7400", 3).unwrap(),
            parse("127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402")
        );
        assert_eq!(
            parse_broker_addresses("db1.example:7400", 2).unwrap(),
            parse("db1.example:7400,db1.example:7401")
        );
        assert_eq!(parse_broker_addresses("[::1]:9,127.0.0.1:9", 2).unwrap(), parse("[::1]:9,127.0.0.1:9"));
        assert_eq!(
            parse_broker_addresses("[fe80::1%2]:7595", 2).unwrap(),
            parse("[fe80::1%2]:7595,[fe80::1%2]:7596")
        );
        assert!(matches!(parse_broker_addresses("[fe80::1]:7595", 2), Err(AddressError::NoInterface { .. })));
        assert_eq!(parse_broker_addresses("127.0.0.1:65535", 1).unwrap(), parse("127.0.0.1:65535"));
        assert!(matches!(parse_broker_addresses("127.0.0.1:65534", 3), Err(AddressError::Ports { .. })));
        assert!(matches!(parse_broker_addresses("127.0.0.1:0", 1), Err(AddressError::Ports { .. })));
        assert!(matches!(
            parse_broker_addresses("127.0.0.1:1,127.0.0.1:0", 2),
            Err(AddressError::Ports { brokers: 1, .. })
        ));
        assert!(matches!(
            parse_broker_addresses("127.0.0.1:1,127.0.0.1:2", 3),
            Err(AddressError::Count { found: 2, .. })
        ));
    }

    #[test]
    fn addresses_must_be_unicast_and_distinct() {
        for address in
            ["0.0.0.0:7400", "[::]:7400", "[::ffff:0.0.0.0]:7400", "224.0.0.1:7400", "255.255.255.255:7400"]
        {
            assert!(
                matches!(parse_broker_addresses(address, 3), Err(AddressError::NotUnicast { .. })),
                "{address}"
            );
        }
        for twice in
            ["10.0.0.1:7400,10.0.0.1:7400", "10.0.0.1:7400,[::ffff:10.0.0.1]:7400", "db1:7400,DB1:7400"]
        {
            let rejected = parse_broker_addresses(twice, 2).unwrap_err();
            assert!(matches!(rejected, AddressError::Duplicate { .. }), "{rejected}");
        }
    }

    #[test]
    fn count_error_message_uses_correct_plurals() {
        let message = |list, brokers| parse_broker_addresses(list, brokers).unwrap_err().to_string();
        assert_eq!(
            message("127.0.0.1:1,127.0.0.1:2", 3),
            "wrong number of addresses: for 3 brokers, give one address, or 3; 2 were given"
        );
        assert_eq!(
            message("127.0.0.1:1,127.0.0.1:2", 1),
            "wrong number of addresses: for 1 broker, give one address; 2 were given"
        );
    }
}
