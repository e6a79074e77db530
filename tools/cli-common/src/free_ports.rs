//! Allocates free ports on 127.0.0.1 for brokers that are stopped and restarted.
//!
//! Ephemeral ports do not work for this: while a broker is down, the OS may give its port to a client. This module
//! picks ports below the ephemeral range. It reserves each one until the process exits, by binding a socket whose
//! address is derived from the port. Other processes that use this module see that socket and pick other ports.

use std::{
    io::{self, ErrorKind},
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    os::fd::OwnedFd,
    sync::Mutex,
};

use rand::RngExt as _;

use crate::{
    exit_codes::{CliError, ErrorContext as _},
    platform::{is_any_port_in_use, reserve_port},
};

/// The range from which ports are allocated. Linux's ephemeral range starts at 32768, and ports below 10000 are often
/// used by well-known services.
pub(crate) const PORTS: Range<u16> = 10_000..32_000;
/// Maximum number of ports in one allocation.
const PORTS_PER_CALL_MAX: u16 = 1000;
/// Number of random port ranges to try before giving up.
const ATTEMPTS: usize = 1000;

static RESERVED: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

/// Reserves `count` consecutive ports that are free for both UDP and TCP, and returns their addresses.
///
/// # Errors
/// Fails if no such range is found.
pub fn reserve_free_addresses(count: usize) -> Result<Vec<SocketAddr>, CliError> {
    reserve_consecutive_ports(count)
        .context(|| format!("cannot find {count} consecutive free ports on 127.0.0.1"))
}

fn reserve_consecutive_ports(count: usize) -> io::Result<Vec<SocketAddr>> {
    let count = u16::try_from(count)
        .ok()
        .filter(|count| *count <= PORTS_PER_CALL_MAX)
        .ok_or(ErrorKind::InvalidInput)?;
    for _ in 0..ATTEMPTS {
        let first = rand::rng().random_range(PORTS.start..PORTS.end - count);
        let ports = first..first + count;
        let reserved: io::Result<Vec<_>> = ports.clone().map(reserve_port).collect();
        match reserved {
            Ok(_) if is_any_port_in_use(ports.clone())? => {}
            Ok(reserved) => {
                RESERVED.lock().expect("the lock is not poisoned").extend(reserved);
                return Ok(ports.map(|port| (Ipv4Addr::LOCALHOST, port).into()).collect());
            }
            // Another process reserved the port first.
            Err(source) if source.kind() == ErrorKind::AddrInUse => {}
            Err(source) => return Err(source),
        }
    }
    Err(ErrorKind::AddrInUse.into())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn allocated_ports_are_unique_and_bindable() {
        let mut given: Vec<_> = (0..100).flat_map(|_| reserve_free_addresses(3).unwrap()).collect();
        for address in &given {
            // A broker with a host name listens on all addresses.
            let any = (Ipv4Addr::UNSPECIFIED, address.port());
            drop((UdpSocket::bind(any).unwrap(), TcpListener::bind(any).unwrap()));
        }
        given.sort_unstable();
        given.dedup();
        assert_eq!(given.len(), 300);
    }

    #[test]
    fn bound_ports_are_reported_as_in_use() {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        for port in [udp.local_addr().unwrap().port(), tcp.local_addr().unwrap().port()] {
            assert!(is_any_port_in_use(port..port + 1).unwrap());
        }
    }
}
