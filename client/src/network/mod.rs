//! The network layer of the client: TLS, connections, and the task that drives them.
//!
//! | file | contents |
//! |---|---|
//! | `io_driver.rs`, `driver_commands.rs` | the client's background task, and the commands that handles send to it |
//! | `connection.rs`, `connection_error.rs` | a QUIC connection, and its errors |
//! | `subscription_task.rs`, `read_ahead.rs` | the stream of a tail or watch, and the limits on its unread deliveries |
//! | `connector.rs`, `path_history.rs` | the choice between the direct path and relays |
//! | `silent_path.rs` | replaces a connection whose packets no longer arrive |
//! | `attempt_errors.rs` | why all paths have failed |
//! | `udp_endpoints.rs`, `tunnel.rs` | the client's UDP sockets, and the socket of a relayed connection |
//! | `credentials.rs`, `tls.rs`, `dev_cluster_mismatch.rs` | the authentication of both ends |
//! | `test_transport.rs` | a transport that replaces QUIC for a simulated cluster |
//!
//! Addresses, close codes, and the QUIC and TLS settings that brokers also use are in `sequor-transport`.

pub(crate) mod attempt_errors;
pub(crate) mod connection;
pub(crate) mod connection_error;
pub(crate) mod connector;
pub(crate) mod credentials;
pub(crate) mod dev_cluster_mismatch;
pub(crate) mod driver_commands;
pub(crate) mod io_driver;
pub(crate) mod path_history;
pub(crate) mod read_ahead;
mod silent_path;
mod subscription_task;
#[cfg(feature = "test-transport")]
#[doc(hidden)]
pub mod test_transport;
pub(crate) mod tls;
pub(crate) mod tunnel;
pub(crate) mod udp_endpoints;
