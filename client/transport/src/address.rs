//! The address of a broker, and its DNS resolution.
//!
//! A host is an IP address or a name. A name is resolved again for each connection attempt, because its addresses may
//! change. It may have several addresses of which only one works, as `localhost` often does. They are tried with
//! staggered starts, and the first to connect wins, as in Happy Eyeballs (RFC 8305).
//!
//! A lookup can take longer than a connection attempt: if the first of two DNS servers is down, the system waits five
//! seconds for it. So a lookup outlives the attempt that started it, and the next attempt uses its result
//! ([`DnsResolver`]).

use std::{
    collections::BTreeMap,
    fmt,
    future::poll_fn,
    io,
    net::{SocketAddr, ToSocketAddrs},
    str::FromStr,
    sync::{Arc, Mutex, PoisonError},
    task::Poll,
    time::Duration,
    vec,
};

use sequor_protocol::parse_host_name_and_port;
use serde::Deserialize;
use thiserror::Error;
use tokio::{net::lookup_host, sync, task::JoinHandle, time::timeout};

/// The delay before the next address of a name is tried in parallel.
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// A host and a port: `10.0.0.1:7400`, `[::1]:7400` or `db1.example:7400`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(try_from = "String")]
pub enum Address {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// A host name and a port.
    Name(String, u16),
}

/// The error when a string is not a valid [`Address`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "{text:?} is not a valid address: write HOST:PORT, such as 10.0.0.1:7400, [::1]:7400 or db1.example:7400{}",
    if .text.contains('%') { ". Specify an interface by its index, which `ip link` shows: [fe80::1%2]:7400" } else { "" }
)]
pub struct ParseAddressError {
    text: String,
}

impl Address {
    /// Returns the socket address if the host is an IP address.
    #[must_use]
    pub fn as_socket_addr(&self) -> Option<SocketAddr> {
        match self {
            Self::Ip(address) => Some(*address),
            Self::Name(..) => None,
        }
    }

    /// Returns the port.
    #[must_use]
    pub fn port(&self) -> u16 {
        match self {
            Self::Ip(address) => address.port(),
            Self::Name(_, port) => *port,
        }
    }

    /// Returns the same host with another port.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        match self {
            Self::Ip(address) => {
                let mut other = *address;
                other.set_port(port);
                Self::Ip(other)
            }
            Self::Name(name, _) => Self::Name(name.clone(), port),
        }
    }

    /// Resolves the address to at least one socket address.
    ///
    /// # Errors
    ///
    /// Returns an error if the lookup fails or finds no address.
    pub async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        match self {
            Self::Ip(address) => Ok(vec![*address]),
            Self::Name(name, port) => collect_non_empty(lookup_host((name.as_str(), *port)).await?),
        }
    }
}

/// Returns the canonical form of a socket address. An IPv4-mapped IPv6 address becomes an IPv4 address. An IPv6 address
/// keeps its scope id.
#[must_use]
pub fn canonical(addr: SocketAddr) -> SocketAddr {
    let ip = addr.ip().to_canonical();
    if ip.is_ipv4() { SocketAddr::new(ip, addr.port()) } else { addr }
}

/// A DNS lookup that is running, or whose result has not been taken yet.
type DnsLookup = JoinHandle<io::Result<Vec<SocketAddr>>>;

/// A DNS resolver whose lookups survive cancellation, so that the next caller gets the result of a slow lookup.
#[derive(Debug, Default)]
pub struct DnsResolver {
    lookups: Mutex<BTreeMap<Address, Arc<sync::Mutex<Option<DnsLookup>>>>>,
}

impl DnsResolver {
    /// Resolves an address to at least one socket address.
    ///
    /// # Errors
    ///
    /// Returns an error if the lookup fails or finds no address.
    pub async fn resolve(&self, address: &Address) -> io::Result<Vec<SocketAddr>> {
        if let Address::Ip(addr) = address {
            return Ok(vec![*addr]);
        }

        let lookup = {
            let mut lookups = self.lookups.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(lookups.entry(address.clone()).or_default())
        };
        let mut lookup = lookup.lock().await;
        let running = lookup.get_or_insert_with(|| {
            let address = address.clone();
            tokio::spawn(async move { address.resolve().await })
        });
        let found = running.await;
        *lookup = None;
        found.unwrap_or_else(|panicked| Err(io::Error::other(panicked)))
    }
}

/// Resolves the address with a blocking lookup.
impl ToSocketAddrs for Address {
    type Iter = vec::IntoIter<SocketAddr>;

    fn to_socket_addrs(&self) -> io::Result<Self::Iter> {
        let found = match self {
            Self::Ip(address) => vec![*address],
            Self::Name(name, port) => collect_non_empty((name.as_str(), *port).to_socket_addrs()?)?,
        };
        Ok(found.into_iter())
    }
}

fn collect_non_empty(found: impl Iterator<Item = SocketAddr>) -> io::Result<Vec<SocketAddr>> {
    let found: Vec<_> = found.collect();
    if found.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(found) }
}

impl FromStr for Address {
    type Err = ParseAddressError;

    fn from_str(text: &str) -> Result<Self, ParseAddressError> {
        let name = || parse_host_name_and_port(text).map(|(name, port)| Self::Name(name.to_owned(), port));
        let address = text.parse().ok().map(Self::Ip).or_else(name);
        address.ok_or_else(|| ParseAddressError { text: text.to_owned() })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self::Ip(address)
    }
}

impl TryFrom<String> for Address {
    type Error = ParseAddressError;

    fn try_from(text: String) -> Result<Self, ParseAddressError> {
        text.parse()
    }
}

/// Runs the attempts concurrently with staggered starts, and returns the first success.
///
/// # Errors
///
/// Returns the errors of all attempts if none succeeds.
pub async fn race_staggered_attempts<T, E, F>(attempts: impl IntoIterator<Item = F>) -> Result<T, Vec<E>>
where
    F: Future<Output = Result<T, E>>,
{
    let mut attempts = attempts.into_iter();
    let mut running = Vec::new();
    let mut errors = Vec::new();
    loop {
        running.extend(attempts.next().map(Box::pin));
        if running.is_empty() {
            return Err(errors);
        }

        let any = poll_fn(|context| {
            for at in 0..running.len() {
                if let Poll::Ready(result) = running[at].as_mut().poll(context) {
                    drop(running.swap_remove(at));
                    return Poll::Ready(result);
                }
            }
            Poll::Pending
        });

        match timeout(ATTEMPT_DELAY, any).await {
            Ok(Ok(first)) => return Ok(first),
            Ok(Err(error)) => errors.push(error),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[test]
    fn valid_addresses_round_trip_and_invalid_ones_are_rejected() {
        for text in ["10.0.0.1:7400", "[::1]:7400", "localhost:1", "db1.example:7400", "db_1.ns.svc.:7400"] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
        let link_local = "[fe80::1%2]:7400".parse::<Address>().unwrap().with_port(7401);
        assert_eq!(canonical(link_local.as_socket_addr().unwrap()).to_string(), "[fe80::1%2]:7401");
        assert!("10.0.0.1:7400".parse::<Address>().unwrap().as_socket_addr().is_some());

        let long = format!("{}a:1", "a.".repeat(127));
        for wrong in [
            "",
            "db1",
            ":7400",
            "db1:",
            "db1:70000",
            "10.0.0.300:7400",
            "10.0.0:7400",
            "::1:7400",
            "[::1]",
            "a b:1",
            "http://db1:7400",
            "a..b:1",
            &long,
        ] {
            let rejected = wrong.parse::<Address>().unwrap_err();
            assert!(rejected.to_string().contains("write HOST:PORT"), "{wrong}");
        }
    }

    #[tokio::test]
    async fn cancelled_lookup_is_reused_by_the_next_resolve() {
        let resolver = DnsResolver::default();
        let address = "db1.example:7400".parse::<Address>().unwrap();
        let (found, lookup) = sync::oneshot::channel();
        let slow = tokio::spawn(async { lookup.await.map_err(io::Error::other) });
        let slot = Arc::new(sync::Mutex::new(Some(slow)));
        resolver.lookups.lock().unwrap().insert(address.clone(), Arc::clone(&slot));
        assert!(timeout(Duration::from_millis(10), resolver.resolve(&address)).await.is_err());

        let addrs = vec!["10.0.0.1:7400".parse().unwrap()];
        found.send(addrs.clone()).unwrap();
        assert_eq!(resolver.resolve(&address).await.unwrap(), addrs);
        assert!(slot.lock().await.is_none(), "the next call starts a new lookup");
    }

    #[tokio::test]
    async fn first_success_wins_over_pending_and_failed_attempts() {
        type Try = std::pin::Pin<Box<dyn Future<Output = Result<u8, u8>>>>;
        let silence = || -> Try { Box::pin(pending()) };
        let result = |result| -> Try { Box::pin(ready(result)) };
        assert_eq!(
            race_staggered_attempts([silence(), result(Err(1)), result(Ok(2)), result(Ok(3))]).await,
            Ok(2)
        );
        assert_eq!(race_staggered_attempts([result(Err(1)), result(Err(2))]).await, Err(vec![1, 2]));
        assert_eq!(race_staggered_attempts(Vec::<Try>::new()).await, Err(vec![]));
    }
}
