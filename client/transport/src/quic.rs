//! The QUIC settings: the socket, and the flow-control windows and timeouts of each kind of connection.
//!
//! The client library and the brokers share these settings, because many of them work only if both ends agree. For
//! example, a path carries packets larger than 1472 bytes only if the *receiver* accepts them.
//!
//! | profile | stream receive window | connection receive window | send window | streams that the peer may open |
//! |---|---|---|---|---|
//! | [`QuicEndpointRole::Client`] | 4 MiB | the sum of its streams | 64 MiB | none |
//! | [`QuicEndpointRole::Broker`] | 16 MiB | 48 MiB | 64 MiB | 32 initially |
//! | [`QuicEndpointRole::Peer`] | 16 MiB | 64 MiB | 64 MiB | none |
//!
//! The window of a stream is always smaller than that of its connection, so an unread tail or a backlog of appends
//! cannot block the control stream. Streams with a higher priority are sent first, and streams with the same priority
//! take turns.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket},
    sync::Arc,
    time::Duration,
};

use quinn::{AckFrequencyConfig, EndpointConfig, MtuDiscoveryConfig, TransportConfig, VarInt};
use socket2::{Domain, Protocol, Socket, Type};

pub use crate::platform::known_path_mtu;
use crate::{congestion::CongestionControl, platform};

/// The default upper bound for path MTU discovery, as a UDP payload size in bytes.
///
/// The ten segments of one GSO (generic segmentation offload) send must fit in a UDP send of 65,507 bytes. With an MTU
/// above 6,550 bytes, the segments are dropped silently.
pub const MTU: u16 = 6500;
/// The valid range of the MTU setting in bytes.
pub const MTU_RANGE: std::ops::RangeInclusive<u16> = 1200..=6550;
/// The idle time after which a connection is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The idle time after which a keep-alive packet is sent.
pub const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// The requested size of a socket's send and receive buffers in bytes. The kernel may grant less.
pub const SOCKET_BUFFER_BYTES: usize = 8 << 20;

const CLIENT_STREAM_WINDOW_BYTES: u32 = 4 << 20;
const BROKER_STREAM_WINDOW_BYTES: u32 = 16 << 20;
const BROKER_CONNECTION_WINDOW_BYTES: u32 = 48 << 20;
const PEER_CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
const SEND_WINDOW_BYTES: u64 = 64 << 20;
/// Number of streams that a client may open initially. A broker raises the limit as streams are opened (see
/// `broker/src/io/clients/connection.rs`), because quinn allocates memory for every permitted stream, used or not.
pub const CLIENT_STREAMS: u32 = 32;

/// The initial congestion window, in packets of the maximum size. If the window were sized for smaller packets, one MTU
/// probe would fill it and block all other packets, even the close frame.
const INITIAL_WINDOW_PACKETS: u64 = 10;
/// The round-trip time assumed before the first measurement. A lost first packet is retransmitted after three such
/// round trips.
const INITIAL_RTT: Duration = Duration::from_millis(20);

/// Number of packets that one ACK-only packet acknowledges. QUIC's default of two is meant for the internet, and nearly
/// doubles the packet count of request-response traffic.
const PACKETS_PER_ACK: u32 = 10;

/// A packet counts as lost once this many later packets are acknowledged. With QUIC's default of three, a path that
/// reorders packets looks congested, and carries a tenth of its capacity or less.
const REORDERING_PACKETS_MAX: u32 = 1000;
/// A packet also counts as lost once a later one is acknowledged, and this many round trips have passed. QUIC's default
/// is 9/8. With delayed ACKs, raising only one of the two thresholds has almost no effect.
const REORDERING_ROUND_TRIPS_MAX: f32 = 1.5;

/// The kind of connection and endpoint that the QUIC settings are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuicEndpointRole {
    /// A client's end of a connection to a broker.
    Client,
    /// A broker's end of an incoming connection.
    Broker,
    /// A broker's end of a connection that it opened to a peer.
    Peer,
}

/// The QUIC settings that a user can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuicSettings {
    /// The largest UDP payload that path MTU discovery may probe, in bytes. It is clamped to [`MTU_RANGE`].
    pub mtu: u16,
    /// The congestion control for the data that this end sends.
    pub congestion_control: CongestionControl,
}

impl Default for QuicSettings {
    fn default() -> Self {
        Self { mtu: MTU, congestion_control: CongestionControl::default() }
    }
}

/// Binds a non-blocking, unconnected UDP socket with large buffers. If `listen` resolves to several addresses, it uses
/// the first that can be bound. `[::]` is dual-stack, and falls back to IPv4 if the machine has no IPv6.
///
/// # Errors
///
/// Returns an error if the address is in use, or does not belong to this machine.
pub fn bind_socket(listen: impl ToSocketAddrs) -> io::Result<UdpSocket> {
    let mut bound = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in listen.to_socket_addrs()? {
        bound = bind_socket_at(address);
        if bound.is_ok() {
            break;
        }
    }
    bound
}

fn bind_socket_at(address: SocketAddr) -> io::Result<UdpSocket> {
    let new = |address| Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP));
    let (socket, address) = match new(address) {
        Err(_) if address.ip() == Ipv6Addr::UNSPECIFIED => {
            let address = (Ipv4Addr::UNSPECIFIED, address.port()).into();
            (new(address)?, address)
        }
        socket => (socket?, address),
    };
    if address.is_ipv6() && address.ip().is_unspecified() {
        // Some systems default to IPv6 only.
        socket.set_only_v6(false)?;
    }

    // Smaller buffers are not fatal, because dropped packets are retransmitted.
    platform::request_buffer(SOCKET_BUFFER_BYTES, |bytes| socket.set_recv_buffer_size(bytes));
    platform::request_buffer(SOCKET_BUFFER_BYTES, |bytes| socket.set_send_buffer_size(bytes));
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// Returns the settings of an endpoint that accepts packets of up to `mtu` bytes. The value is clamped to
/// [`MTU_RANGE`].
#[must_use]
pub fn endpoint_config(mtu: u16) -> EndpointConfig {
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(clamp_mtu(mtu)).expect("every value of MTU_RANGE is allowed");
    config
}

/// Returns the configuration of a direct connection to `other`.
#[must_use]
pub fn direct_transport_config(
    profile: QuicEndpointRole,
    settings: QuicSettings,
    other: SocketAddr,
) -> Arc<TransportConfig> {
    let mtu = clamp_mtu(settings.mtu);
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(mtu);
    if other.ip().is_loopback() {
        // On loopback, probe the largest MTU first, which nearly always works. Probing eight smaller sizes first would
        // make up half the cost of a short connection. If that probe fails, the search ends at 1,200 bytes, so the
        // probe must fit the interface.
        let largest = path_payload_bytes(other).map_or(mtu, |bytes| clamp_mtu(bytes.min(mtu)));
        discovery.upper_bound(largest).minimum_change((largest - MTU_RANGE.start()) / 2 + 1);
    }

    let (stream, connection, streams) = match profile {
        QuicEndpointRole::Client => (CLIENT_STREAM_WINDOW_BYTES, VarInt::MAX, 0),
        QuicEndpointRole::Broker => {
            (BROKER_STREAM_WINDOW_BYTES, BROKER_CONNECTION_WINDOW_BYTES.into(), CLIENT_STREAMS)
        }
        QuicEndpointRole::Peer => (BROKER_STREAM_WINDOW_BYTES, PEER_CONNECTION_WINDOW_BYTES.into(), 0),
    };

    let congestion =
        settings.congestion_control.direct_controller_factory(INITIAL_WINDOW_PACKETS * u64::from(mtu));
    let idle = IDLE_TIMEOUT.try_into().expect("five seconds fit QUIC's milliseconds");
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(PACKETS_PER_ACK.into());

    let mut config = TransportConfig::default();
    config
        .stream_receive_window(stream.into())
        .receive_window(connection)
        .send_window(SEND_WINDOW_BYTES)
        // Without fairness, quinn lets a stream that has started keep its turn, whatever the priorities are.
        .send_fairness(true)
        .packet_threshold(REORDERING_PACKETS_MAX)
        .time_threshold(REORDERING_ROUND_TRIPS_MAX)
        .max_concurrent_bidi_streams(streams.into())
        .max_concurrent_uni_streams(0_u32.into())
        .datagram_receive_buffer_size(None)
        .initial_rtt(INITIAL_RTT)
        .ack_frequency_config(Some(acks))
        .mtu_discovery_config(Some(discovery))
        .congestion_controller_factory(congestion)
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(KEEP_ALIVE));
    Arc::new(config)
}

/// Returns the size in bytes of the IP and UDP headers of a datagram to `to`.
#[must_use]
pub fn header_bytes(to: IpAddr) -> u32 {
    if to.is_ipv4() { 28 } else { 48 }
}

/// Returns the largest UDP payload in bytes that fits the kernel's path MTU for `to`.
fn path_payload_bytes(to: SocketAddr) -> Option<u16> {
    let bytes = known_path_mtu(to)?.saturating_sub(header_bytes(to.ip()));
    Some(u16::try_from(bytes).unwrap_or(u16::MAX))
}

fn clamp_mtu(mtu: u16) -> u16 {
    mtu.clamp(*MTU_RANGE.start(), *MTU_RANGE.end())
}
