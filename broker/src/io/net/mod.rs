//! The broker's UDP socket, and the listener that accepts or rejects QUIC connections on it.

pub(super) mod listener;
pub(super) mod door;
pub(super) mod socket;
pub(super) mod counted_socket;
pub(super) mod reset;
