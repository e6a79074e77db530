//! What sequor's clients and brokers share below the wire protocol: addresses, QUIC and TLS settings, close codes and
//! the context file.
//!
//! This crate is internal. Applications use `sequor-client`, which re-exports the types that they need.

pub mod address;
pub mod close;
pub mod context_file;
pub mod crypto;
pub mod flaw;
pub mod transport;
