//! The broker's UDP socket, and the listener that accepts or rejects QUIC connections on it.

pub(super) mod listener;
pub(super) mod rejected_connections;
pub(super) mod socket_metrics;
pub(super) mod stateless_reset;
pub(super) mod udp_socket;
