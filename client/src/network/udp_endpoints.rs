//! The UDP sockets of a client, and their QUIC endpoints.
//!
//! Connections to different addresses share one socket. But a socket dials each address only once. NAT devices and load
//! balancers choose a route for each pair of addresses, and keep it for as long as packets use it. So retries from the
//! same port would keep a stale route alive for ever. A new socket has a new source port, and gets a new route.
//!
//! The connections of a replaced socket are not affected. The socket is closed after the last of them.

use std::{
    collections::BTreeSet,
    future::pending,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use quinn::{ClientConfig, Connection, Endpoint};
use sequor_transport::{quic, small_buffer_socket::open_endpoint};
use tokio::net::UdpSocket;

use crate::network::connection_error::BrokerConnectionError;

/// The QUIC endpoints of a client, which are opened on demand.
#[derive(Debug)]
pub(crate) struct UdpEndpoints {
    mtu: u16,
    state: Mutex<EndpointSet>,
}

#[derive(Debug, Default)]
struct EndpointSet {
    v4: Option<CurrentEndpoint>,
    v6: Option<CurrentEndpoint>,
    /// The endpoints that get no new connections, but may still have some. A task owns each until it is idle.
    draining_endpoints: Vec<Weak<Endpoint>>,
}

/// The endpoint for new connections of one address family.
#[derive(Debug)]
struct CurrentEndpoint {
    endpoint: Endpoint,
    dialled_addresses: BTreeSet<SocketAddr>,
}

impl UdpEndpoints {
    /// Creates the set. Its endpoints accept packets of up to `mtu` bytes.
    pub(crate) fn new(mtu: u16) -> Self {
        Self { mtu, state: Mutex::default() }
    }

    /// Opens a QUIC connection to the server `name`, from a socket that has not dialled `address` before.
    pub(crate) async fn connect(
        &self,
        config: ClientConfig,
        address: SocketAddr,
        name: &str,
    ) -> Result<Connection, BrokerConnectionError> {
        let endpoint = self.endpoint_for(address).map_err(BrokerConnectionError::Socket)?;
        let connecting = endpoint.connect_with(config, address, name);
        let connecting = connecting.map_err(|source| BrokerConnectionError::Connect { address, source })?;
        tokio::select! {
            connected = connecting => Ok(connected?),
            source = probe_until_unreachable(address) => {
                // The probe had a new source port, so a new socket would not help.
                if let Some(current) = self.state().current_for_family(address) {
                    current.dialled_addresses.remove(&address);
                }
                Err(BrokerConnectionError::Unreachable { address, source })
            }
        }
    }

    /// Returns all endpoints that may have connections.
    pub(crate) fn live_endpoints(&self) -> Vec<Endpoint> {
        let state = self.state();
        let current = state.v4.iter().chain(&state.v6).map(|current| &current.endpoint);
        let retired = state.draining_endpoints.iter().filter_map(Weak::upgrade).map(Arc::unwrap_or_clone);
        current.cloned().chain(retired).collect()
    }

    /// Adds an endpoint that gets no new connections to those that [`Self::live_endpoints`] returns.
    pub(crate) fn add_draining_endpoint(&self, endpoint: Endpoint) {
        self.state().add_draining_endpoint(endpoint);
    }

    fn endpoint_for(&self, address: SocketAddr) -> io::Result<Endpoint> {
        let mut state = self.state();
        if let Some(current) = state.current_for_family(address)
            && current.dialled_addresses.insert(address)
        {
            return Ok(current.endpoint.clone());
        }

        let socket = quic::bind_socket(wildcard_address_for(address))?;
        let endpoint = open_endpoint(quic::endpoint_config(self.mtu), socket)?;
        let new =
            CurrentEndpoint { endpoint: endpoint.clone(), dialled_addresses: BTreeSet::from([address]) };
        if let Some(old) = state.current_for_family(address).replace(new) {
            state.add_draining_endpoint(old.endpoint);
        }
        Ok(endpoint)
    }

    fn state(&self) -> MutexGuard<'_, EndpointSet> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EndpointSet {
    fn current_for_family(&mut self, address: SocketAddr) -> &mut Option<CurrentEndpoint> {
        if address.is_ipv4() { &mut self.v4 } else { &mut self.v6 }
    }

    fn add_draining_endpoint(&mut self, endpoint: Endpoint) {
        self.draining_endpoints.retain(|endpoint| endpoint.strong_count() > 0);
        if endpoint.open_connections() > 0 {
            let endpoint = Arc::new(endpoint);
            self.draining_endpoints.push(Arc::downgrade(&endpoint));
            tokio::spawn(async move { endpoint.wait_idle().await });
        }
    }
}

/// Returns the wildcard address of the same family as `address`, with port 0.
fn wildcard_address_for(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// Completes when the OS or the remote host reports that `address` is unreachable. Only a connected UDP socket receives
/// such ICMP errors. QUIC's shared socket does not, and would keep retrying for seconds.
async fn probe_until_unreachable(address: SocketAddr) -> io::Error {
    let probe = async {
        let socket = UdpSocket::bind(wildcard_address_for(address)).await?;
        socket.connect(address).await?;
        // Send one byte. No QUIC packet is this short, so a broker ignores it.
        socket.send(&[0]).await?;
        socket.recv(&mut [0]).await
    };
    match probe.await {
        Err(error) if is_unreachable(&error) => error,
        _ => pending().await,
    }
}

/// Returns whether the error says that nothing listens at an address, or that no route leads to it.
pub(crate) fn is_unreachable(error: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable};
    // `AddrNotAvailable` means that this machine has no address of that family, for example if IPv6 is disabled.
    matches!(error.kind(), AddrNotAvailable | ConnectionRefused | HostUnreachable | NetworkUnreachable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_is_shared_between_addresses_and_replaced_for_a_second_attempt() {
        let endpoints = UdpEndpoints::new(quic::MTU);
        let dial = |port| endpoints.endpoint_for((Ipv4Addr::LOCALHOST, port).into()).unwrap();
        let dialled = [1, 2, 1, 2].map(dial);
        let [first, other, retry, other_retry] = dialled.each_ref().map(|used| used.local_addr().unwrap());
        assert_eq!((first, retry), (other, other_retry));
        assert_ne!(first, retry);
        assert_eq!(endpoints.live_endpoints().len(), 1, "a replaced socket without connections is released");
    }
}
