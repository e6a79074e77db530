//! Where a broker is reached: a host and a port.
//!
//! A host is an IP address or a name. A name is looked up anew at each try to connect, because it may lead elsewhere by
//! then. It may have several addresses of which only one answers, as `localhost` does: they are tried one after the
//! other, each with a head start, and the first that answers wins.
//!
//! To look a name up can take longer than a try to connect: where the first of two DNS servers is dead, the system
//! waits five seconds for it. So a lookup outlives the try that began it, and the next try takes its result
//! ([`Resolver`]).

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

use serde::Deserialize;
use thiserror::Error;
use tokio::{net::lookup_host, sync, task::JoinHandle, time::timeout};

/// How long one address of a name is tried alone, before the next one is tried besides.
const HEAD_START: Duration = Duration::from_millis(100);
/// Longest name that DNS knows. Bytes.
const NAME_BYTES_MAX: usize = 253;

/// A host and a port: `10.0.0.1:7400`, `[::1]:7400` or `db1.example:7400`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(try_from = "String")]
pub enum Address {
    /// By its IP address.
    Ip(SocketAddr),
    /// By its name.
    Name(String, u16),
}

/// A text that is no [`Address`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "{text:?} is not an address: write HOST:PORT, such as 10.0.0.1:7400, [::1]:7400 or db1.example:7400{}",
    if .text.contains('%') { ". Give an interface by its number, which `ip link` shows: [fe80::1%2]:7400" } else { "" }
)]
pub struct NotAnAddress {
    text: String,
}

impl Address {
    /// The IP address with its port, if the host is given by one.
    #[must_use]
    pub fn ip(&self) -> Option<SocketAddr> {
        match self {
            Self::Ip(address) => Some(*address),
            Self::Name(..) => None,
        }
    }

    /// The port.
    #[must_use]
    pub fn port(&self) -> u16 {
        match self {
            Self::Ip(address) => address.port(),
            Self::Name(_, port) => *port,
        }
    }

    /// The same host with another port.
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

    /// Where it leads now: at least one address.
    ///
    /// # Errors
    ///
    /// The system knows no address for the name, or cannot find out.
    pub async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        match self {
            Self::Ip(address) => Ok(vec![*address]),
            Self::Name(name, port) => some(lookup_host((name.as_str(), *port)).await?),
        }
    }
}

/// The one spelling of a place: an IPv4 address as such, also if an IPv6 socket has told it. An IPv6 address keeps its
/// interface.
#[must_use]
pub fn canonical(place: SocketAddr) -> SocketAddr {
    let ip = place.ip().to_canonical();
    if ip.is_ipv4() { SocketAddr::new(ip, place.port()) } else { place }
}

/// A lookup that is under way, or whose result nobody has taken.
type Lookup = JoinHandle<io::Result<Vec<SocketAddr>>>;

/// Finds out where addresses lead, and forgets no lookup that somebody had no time to wait for.
#[derive(Debug, Default)]
pub struct Resolver {
    lookups: Mutex<BTreeMap<Address, Arc<sync::Mutex<Option<Lookup>>>>>,
}

impl Resolver {
    /// Where an address leads: at least one place.
    ///
    /// # Errors
    ///
    /// As [`Address::resolve`].
    pub async fn resolve(&self, address: &Address) -> io::Result<Vec<SocketAddr>> {
        if let Address::Ip(place) = address {
            return Ok(vec![*place]);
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

/// The same for who may block.
impl ToSocketAddrs for Address {
    type Iter = vec::IntoIter<SocketAddr>;

    fn to_socket_addrs(&self) -> io::Result<Self::Iter> {
        let found = match self {
            Self::Ip(address) => vec![*address],
            Self::Name(name, port) => some((name.as_str(), *port).to_socket_addrs()?)?,
        };
        Ok(found.into_iter())
    }
}

fn some(found: impl Iterator<Item = SocketAddr>) -> io::Result<Vec<SocketAddr>> {
    let found: Vec<_> = found.collect();
    if found.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(found) }
}

impl FromStr for Address {
    type Err = NotAnAddress;

    fn from_str(text: &str) -> Result<Self, NotAnAddress> {
        let name = || {
            let (name, port) = text.rsplit_once(':')?;
            is_name(name).then_some(Self::Name(name.to_owned(), port.parse().ok()?))
        };
        let address = text.parse().ok().map(Self::Ip).or_else(name);
        address.ok_or_else(|| NotAnAddress { text: text.to_owned() })
    }
}

/// Whether it can be a host's name. One that ends with a number is an IP address with a slip.
fn is_name(text: &str) -> bool {
    let is_sound = |part: &str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let mut parts = text.strip_suffix('.').unwrap_or(text).split('.');
    text.len() <= NAME_BYTES_MAX
        && parts.clone().all(is_sound)
        && parts.next_back().is_some_and(|last| last.bytes().any(|byte| !byte.is_ascii_digit()))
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
    type Error = NotAnAddress;

    fn try_from(text: String) -> Result<Self, NotAnAddress> {
        text.parse()
    }
}

/// Begins these tries one after the other, each with a head start, and gives the first success, or all errors.
///
/// # Errors
///
/// What went wrong with each.
pub async fn first<T, E, F>(tries: impl IntoIterator<Item = F>) -> Result<T, Vec<E>>
where
    F: Future<Output = Result<T, E>>,
{
    let (mut tries, mut running, mut errors) = (tries.into_iter(), Vec::new(), Vec::new());
    loop {
        running.extend(tries.next().map(Box::pin));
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
        match timeout(HEAD_START, any).await {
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
    fn hosts_have_names_or_addresses_and_a_port() {
        for text in ["10.0.0.1:7400", "[::1]:7400", "localhost:1", "db1.example:7400", "db_1.ns.svc.:7400"] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
        let on_a_link = "[fe80::1%2]:7400".parse::<Address>().unwrap().with_port(7401);
        assert_eq!(canonical(on_a_link.ip().unwrap()).to_string(), "[fe80::1%2]:7401");
        assert!("10.0.0.1:7400".parse::<Address>().unwrap().ip().is_some());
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
            let refused = wrong.parse::<Address>().unwrap_err();
            assert!(refused.to_string().contains("write HOST:PORT"), "{wrong}");
        }
    }

    #[tokio::test]
    async fn who_comes_back_gets_the_result_of_a_lookup_that_took_too_long() {
        let (resolver, address) = (Resolver::default(), "db1.example:7400".parse::<Address>().unwrap());
        let (found, lookup) = sync::oneshot::channel();
        let slow = tokio::spawn(async { lookup.await.map_err(io::Error::other) });
        let place = Arc::new(sync::Mutex::new(Some(slow)));
        resolver.lookups.lock().unwrap().insert(address.clone(), Arc::clone(&place));
        assert!(timeout(Duration::from_millis(10), resolver.resolve(&address)).await.is_err());
        let places = vec!["10.0.0.1:7400".parse().unwrap()];
        found.send(places.clone()).unwrap();
        assert_eq!(resolver.resolve(&address).await.unwrap(), places);
        assert!(place.lock().await.is_none(), "the next one looks anew");
    }

    #[tokio::test]
    async fn the_first_success_wins_over_silence_and_errors() {
        type Try = std::pin::Pin<Box<dyn Future<Output = Result<u8, u8>>>>;
        let silence = || -> Try { Box::pin(pending()) };
        let result = |result| -> Try { Box::pin(ready(result)) };
        assert_eq!(first([silence(), result(Err(1)), result(Ok(2)), result(Ok(3))]).await, Ok(2));
        assert_eq!(first([result(Err(1)), result(Err(2))]).await, Err(vec![1, 2]));
        assert_eq!(first(Vec::<Try>::new()).await, Err(vec![]));
    }
}
