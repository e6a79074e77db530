//! What both ends of a tunnel share. A tunnel takes the QUIC datagrams of one *relayed* connection from a client to a
//! broker, the *relay*, which forwards them to a member. The tunnel runs on a *carrier*: a TLS connection over TCP, or
//! one stream of a QUIC connection.
//!
//! | file | contents |
//! |---|---|
//! | here | the settings of carriers and of relayed connections |
//! | `framing.rs` | the frames of a tunnel |

pub mod framing;

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    sync::Arc,
};

use quinn::{ClientConfig, ConnectionId, Incoming, TransportConfig};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream};

use crate::{
    crypto, platform,
    quic::{self, QuicEndpointRole, QuicSettings},
};

/// Maximum size of a relayed datagram in bytes. Every path that carries QUIC carries this size, so a relayed connection
/// needs no path MTU discovery.
pub const DATAGRAM_BYTES_MAX: u16 = 1200;
/// The address that stands for the other end of a tunnel. It is reserved for documentation (RFC 5737).
pub const TUNNEL_ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 1));

/// The send window and the receive window of a QUIC carrier, in bytes.
const CARRIER_WINDOW_BYTES: u32 = 4 << 20;
/// Maximum number of unsent bytes in the kernel's buffer of a TCP carrier. Urgent messages cannot overtake them.
const TCP_UNSENT_BYTES_MAX: u32 = 16 << 10;
/// Maximum number of TCP connections that wait to be accepted.
const TCP_BACKLOG: i32 = 1024;
/// Length of a marked connection ID in bytes, which is the maximum of QUIC. The bytes after the mark are random.
const MARKED_ID_BYTES: usize = 20;

/// The purpose of a QUIC connection that belongs to a tunnel.
///
/// A broker must choose the settings and the thread of a connection before the TLS handshake. So the client puts a mark
/// at the start of its first destination connection ID. A mark grants nothing, so it needs no authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TunnelLayer {
    /// The outer connection, from a client to the relay.
    Carrier,
    /// The inner connection, from a client through the tunnel to a member.
    Relayed,
}

impl TunnelLayer {
    /// Returns the purpose of an incoming connection, or `None` if it is a direct connection.
    #[must_use]
    pub fn from_incoming(incoming: &Incoming) -> Option<Self> {
        let id = incoming.orig_dst_cid();
        [Self::Carrier, Self::Relayed].into_iter().find(|layer| id.starts_with(layer.connection_id_prefix()))
    }

    /// Adds the mark and the transport settings of this layer to the configuration of a client.
    #[must_use]
    pub fn apply_to_client_config(self, mut config: ClientConfig, settings: QuicSettings) -> ClientConfig {
        config.transport_config(self.transport_config(QuicEndpointRole::Client, settings));
        config.initial_dst_cid_provider(Arc::new(move || {
            let mut id = [0; MARKED_ID_BYTES];
            crypto::random().fill(&mut id).expect("the operating system provides random bytes");
            id[..self.connection_id_prefix().len()].copy_from_slice(self.connection_id_prefix());
            ConnectionId::new(&id)
        }));
        config
    }

    /// Returns the transport settings for one end of a connection. The MTU setting applies only to a carrier.
    #[must_use]
    pub fn transport_config(self, role: QuicEndpointRole, settings: QuicSettings) -> Arc<TransportConfig> {
        let mut config = Arc::into_inner(quic::direct_transport_config(role, settings, TUNNEL_ADDRESS))
            .expect("new settings are not shared");
        match self {
            Self::Carrier => config
                .max_concurrent_bidi_streams(u32::from(role == QuicEndpointRole::Broker).into())
                .stream_receive_window(CARRIER_WINDOW_BYTES.into())
                .send_window(CARRIER_WINDOW_BYTES.into()),
            Self::Relayed => config
                .initial_mtu(DATAGRAM_BYTES_MAX)
                .mtu_discovery_config(None)
                .congestion_controller_factory(settings.congestion_control.capped_controller_factory()),
        };
        Arc::new(config)
    }

    fn connection_id_prefix(self) -> &'static [u8; 8] {
        match self {
            Self::Carrier => b"sqcarry1",
            Self::Relayed => b"sqrelay1",
        }
    }
}

/// Listens for TCP carriers. `[::]` is dual-stack, as for [`quic::bind_socket`]. Must be called within a tokio runtime.
///
/// # Errors
///
/// Returns an error if the address is in use, or does not belong to this machine.
pub fn tcp_listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() && address.ip().is_unspecified() {
        socket.set_only_v6(false)?;
    }

    // The connections of the previous process may still be in the state TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(TCP_BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Makes a TCP carrier send each datagram at once, and buffer little.
///
/// # Errors
///
/// Returns an error if the connection has already failed.
pub fn configure_low_latency_tcp(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    // Without this option, the window of the relayed connection still limits the buffer.
    let _optional = platform::limit_unsent_bytes(&socket, TCP_UNSENT_BYTES_MAX);
    socket.set_tcp_nodelay(true)
}
