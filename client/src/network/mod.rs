//! The way to the brokers: addresses, certificates, connections, and the task that drives them.
//!
//! | file | noun |
//! |---|---|
//! | `driver.rs`, `command.rs` | the task behind a client, and what handles say to it |
//! | `address.rs`, `transport.rs`, `connection.rs` | one connection of QUIC |
//! | `crypto.rs`, `credentials.rs`, `tls.rs`, `dev_dir.rs` | who is at each end |
//! | `close.rs`, `flaw.rs`, `trouble.rs` | why there is no connection |
//! | `carrier.rs` | another way than QUIC, into a cluster in virtual time |

#[cfg(feature = "carrier")]
#[doc(hidden)]
pub mod carrier;
pub(crate) mod command;
pub(crate) mod connection;
pub(crate) mod credentials;
pub(crate) mod dev_dir;
pub(crate) mod driver;
pub(crate) mod tls;
pub(crate) mod trouble;
