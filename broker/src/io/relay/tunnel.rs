//! Admits tunnels within their limits, and forwards their datagrams.
//!
//! The only queue of a tunnel is the receive buffer of its UDP socket. If the client reads too slowly, the kernel drops
//! the member's datagrams, and the relayed connection slows down as on any congested path.
//!
//! A tunnel ends if its carrier ends, if either end is silent or stops reading for [`TUNNEL_IDLE_TIMEOUT`], if the
//! member's port is closed, or if this broker no longer trusts the client's certificate.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    convert::Infallible,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    rc::Rc,
    sync::atomic::Ordering,
};

use rustls::pki_types::{CertificateDer, UnixTime};
use sequor_protocol::{
    ALPN_CLIENT,
    limits::principal_share,
    relay::{RelayRejection, RelayRequest, RelayResponse},
};
use sequor_transport::{
    address::canonical,
    quic,
    relay::{
        DATAGRAM_BYTES_MAX,
        framing::{CarrierReader, CarrierWriter, FrameBatch},
    },
};
use tokio::{net::UdpSocket, sync::oneshot, task::spawn_local, time::timeout};

use super::{RelayContext, Route, RouteRequest, carriers::AuthenticatedCarrier};
use crate::io::{
    error_chain::format_error_chain,
    limits::{REJECTION_TIMEOUT, TUNNEL_IDLE_TIMEOUT},
    tls::certificate::common_name,
};

/// The open tunnels of the relay.
#[derive(Debug)]
pub(super) struct Tunnels {
    pub(super) context: RelayContext,
    /// The number of tunnels of each principal that has any.
    count_by_principal: RefCell<BTreeMap<String, usize>>,
}

/// An admitted tunnel. It counts towards the limits until it is dropped.
struct Tunnel {
    tunnels: Rc<Tunnels>,
    principal: String,
    /// The socket that is connected to the member.
    socket: UdpSocket,
}

impl Tunnels {
    pub(super) fn new(context: RelayContext) -> Self {
        Self { context, count_by_principal: RefCell::default() }
    }

    /// Responds to the request on a carrier from `client`, and starts a task that forwards its datagrams.
    ///
    /// # Errors
    ///
    /// Fails if the carrier fails, or if the request is invalid or rejected.
    pub(super) async fn open(
        self: &Rc<Self>,
        AuthenticatedCarrier { mut carrier, cert_chain, local_ip }: AuthenticatedCarrier,
        client: SocketAddr,
    ) -> io::Result<()> {
        let since = self.context.tls.borrow().time_provider().now();
        let RelayRequest { broker: target } = carrier.reader.read_message().await?;
        let principal = cert_chain.first().and_then(common_name).unwrap_or_default();
        let (reply, route) = oneshot::channel();
        let request = RouteRequest { target, principal: principal.clone(), reply };
        self.context.route_requests.send(request).await.map_err(io::Error::other)?;
        let mut route = route.await.map_err(io::Error::other)?;

        // This broker listens on all addresses. A firewall that admits only brokers would drop packets from 127.0.0.1.
        if let Ok(own) = &mut route.destination
            && own.ip().is_unspecified()
        {
            own.set_ip(local_ip.unwrap_or(Ipv4Addr::LOCALHOST.into()));
        }

        let tunnel = self.admit(principal, &route);
        let rejection = tunnel.as_ref().err().copied();
        carrier
            .writer
            .write_message(&RelayResponse { relay: self.context.id, members: route.members, rejection })
            .await?;

        let tunnel = match tunnel {
            Ok(tunnel) => tunnel,
            Err(rejection) => {
                // Closing a QUIC carrier would discard the response, so let the client close it.
                let _closed = timeout(REJECTION_TIMEOUT, carrier.reader.read_datagram()).await;
                return Err(io::Error::other(format!("cannot relay to broker {target}: {rejection}")));
            }
        };

        tracing::debug!(%client, principal = tunnel.principal, %target, "opened a tunnel");
        spawn_local(async move {
            let Err(error) = tokio::select! {
                result = tunnel.forward_to_member(carrier.reader) => result,
                result = tunnel.forward_to_client(carrier.writer) => result,
                result = tunnel.fail_when_cert_untrusted(&cert_chain, since) => result,
            };
            tracing::debug!(%client, %target, error = format_error_chain(&error), "closed a tunnel");
        });
        Ok(())
    }

    fn admit(self: &Rc<Self>, principal: String, route: &Route) -> Result<Tunnel, RelayRejection> {
        let destination = route.destination?;
        let mut by_principal = self.count_by_principal.borrow_mut();
        let held = by_principal.get(&principal).copied().unwrap_or(0);
        let held_by_others = by_principal.values().sum::<usize>() - held;
        let limit = route.tunnels_max.min(self.context.sockets_max);
        let share = match route.admin_reserved_tunnel_count {
            0 => limit.saturating_sub(held_by_others),
            reserved => principal_share(limit as u64, (held_by_others + reserved) as u64) as usize,
        };
        if held >= share.min(route.principal_tunnels_max) {
            return Err(RelayRejection::Busy);
        }

        let socket = connect(self.context.local_address, destination).map_err(|error| {
            tracing::debug!(%destination, %error, "cannot open the socket of a tunnel");
            RelayRejection::Unreachable
        })?;
        *by_principal.entry(principal.clone()).or_default() += 1;
        self.context.metrics.open_tunnel_count.fetch_add(1, Ordering::Relaxed);
        Ok(Tunnel { tunnels: Rc::clone(self), principal, socket })
    }
}

impl Tunnel {
    async fn forward_to_member(&self, mut reader: CarrierReader) -> io::Result<Infallible> {
        loop {
            let datagram = timeout(TUNNEL_IDLE_TIMEOUT, reader.read_datagram()).await??;
            self.record_forwarded_bytes(self.socket.send(datagram).await?);
        }
    }

    async fn forward_to_client(&self, mut writer: CarrierWriter) -> io::Result<Infallible> {
        let mut datagram = [0; DATAGRAM_BYTES_MAX as usize];
        loop {
            let mut batch = FrameBatch::default();
            let mut length = timeout(TUNNEL_IDLE_TIMEOUT, self.socket.recv(&mut datagram)).await??;
            loop {
                batch.push(&datagram[..length]);
                self.record_forwarded_bytes(length);
                if batch.is_full() {
                    break;
                }
                length = match self.socket.try_recv(&mut datagram) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    received => received?,
                };
            }
            timeout(TUNNEL_IDLE_TIMEOUT, writer.write(batch)).await??;
        }
    }

    /// Fails as soon as the current CAs have not signed the client's certificate, which is validated as of `since`.
    async fn fail_when_cert_untrusted(
        &self,
        chain: &[CertificateDer<'_>],
        since: UnixTime,
    ) -> io::Result<Infallible> {
        let mut tls = self.tunnels.context.tls.clone();
        loop {
            // This also covers a reload during the handshake.
            tls.borrow_and_update()
                .connection_role(Some(ALPN_CLIENT), chain, since)
                .map_err(io::Error::other)?;
            tls.changed().await.map_err(io::Error::other)?;
        }
    }

    fn record_forwarded_bytes(&self, bytes: usize) {
        self.tunnels.context.metrics.forwarded_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        let mut by_principal = self.tunnels.count_by_principal.borrow_mut();
        match by_principal.get_mut(&self.principal) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = by_principal.remove(&self.principal),
        }
        self.tunnels.context.metrics.open_tunnel_count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Connects a UDP socket to a member. The socket has the broker's IP address, which firewalls admit, and a new port.
fn connect(local_address: SocketAddr, member: SocketAddr) -> io::Result<UdpSocket> {
    let mut source = canonical(local_address);
    let member = canonical(member);
    if source.ip().is_unspecified() {
        source.set_ip(if member.is_ipv4() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED)
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        });
    }

    source.set_port(0);
    let socket = quic::bind_socket(source)?;
    socket.connect(member)?;
    UdpSocket::from_std(socket)
}
