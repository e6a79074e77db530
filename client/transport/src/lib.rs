//! Transport code shared by sequor's clients and brokers: addresses, QUIC and TLS settings, close codes, tunnels and
//! the context file.
//!
//! This crate is internal. Applications use `sequor-client`, which re-exports the types that they need.

pub mod address;
pub mod cert_error;
#[cfg(feature = "certificate")]
pub mod certificate;
#[cfg(feature = "certificate")]
pub mod client_certificates;
pub mod close_codes;
pub mod congestion;
pub mod context_file;
pub mod crypto;
mod platform;
pub mod quic;
pub mod relay;
pub mod small_buffer_socket;
