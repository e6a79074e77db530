//! Free ports of 127.0.0.1, for brokers that other processes start, end and start again.
//!
//! A port that the system chooses is no use for them: while the broker is down, the system gives it to the next client.
//! This module chooses ports below those of the system. It reserves each until this process ends, with a socket on the
//! same port of 127.0.0.2. Other processes that use this module see that socket, and choose other ports.

use std::{
    fs,
    io::{self, ErrorKind},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    ops::Range,
    sync::Mutex,
};

use rand::RngExt as _;

use crate::exit::{Context as _, Failure};

/// Linux gives ports from 32768 on to whoever asks for any. Below 10000 are those that people know by heart.
const PORTS: Range<u16> = 10_000..32_000;
/// Where the reservations are.
const RESERVED_AT: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Most ports that are given at once. Count.
const MOST: u16 = 1000;
/// Places that are looked at before we give up. Count.
const ATTEMPTS: usize = 1000;

static RESERVED: Mutex<Vec<TcpListener>> = Mutex::new(Vec::new());

/// Addresses with ports in a row that nobody listens on, neither for datagrams nor for connections.
///
/// # Errors
/// If no place has so many.
pub fn free_addresses(count: usize) -> Result<Vec<SocketAddr>, Failure> {
    reserve(count).context(|| format!("cannot find {count} free ports in a row on 127.0.0.1"))
}

fn reserve(count: usize) -> io::Result<Vec<SocketAddr>> {
    let count = u16::try_from(count).ok().filter(|count| *count <= MOST).ok_or(ErrorKind::InvalidInput)?;
    for _ in 0..ATTEMPTS {
        let first = rand::rng().random_range(PORTS.start..PORTS.end - count);
        let ports = first..first + count;
        if in_use()?.iter().any(|port| ports.contains(port)) {
            continue;
        }
        let reserved: io::Result<Vec<_>> =
            ports.clone().map(|port| TcpListener::bind((RESERVED_AT, port))).collect();
        match reserved {
            Ok(reserved) => {
                RESERVED.lock().expect("nobody panics while holding it").extend(reserved);
                return Ok(ports.map(|port| (Ipv4Addr::LOCALHOST, port).into()).collect());
            }
            // Another process was faster.
            Err(source) if source.kind() == ErrorKind::AddrInUse => {}
            Err(source) => return Err(source),
        }
    }
    Err(ErrorKind::AddrInUse.into())
}

/// Ports that somebody has. We read them from the system, and do not try to bind them. A process that another thread
/// starts at that moment would inherit the socket, and keep the port for a moment after we have closed it.
fn in_use() -> io::Result<Vec<u16>> {
    let mut ports = Vec::new();
    for table in ["/proc/net/udp", "/proc/net/tcp"] {
        let table = fs::read_to_string(table)?;
        let addresses = table.lines().skip(1).filter_map(|line| line.split_whitespace().nth(1));
        ports.extend(
            addresses.filter_map(|address| u16::from_str_radix(address.rsplit(':').next()?, 16).ok()),
        );
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn a_port_is_given_once_and_can_be_bound() {
        let mut given: Vec<_> = (0..100).flat_map(|_| free_addresses(3).unwrap()).collect();
        for address in &given {
            drop((UdpSocket::bind(address).unwrap(), TcpListener::bind(address).unwrap()));
        }
        given.sort_unstable();
        given.dedup();
        assert_eq!(given.len(), 300);
    }

    #[test]
    fn a_port_that_somebody_has_is_known() {
        let (udp, tcp) = (UdpSocket::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
        let in_use = in_use().unwrap();
        assert!(in_use.contains(&udp.local_addr().unwrap().port()));
        assert!(in_use.contains(&tcp.local_addr().unwrap().port()));
    }
}
