//! An in-process cluster for your tests, with fault injection. It uses real brokers, QUIC with mutual TLS, and files.
//!
//! ```
//! use sequor_broker::testing::Cluster;
//! use sequor_client::{Client, Record};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = Cluster::start(3).await?;
//! let client = Client::connect(&cluster.client_config()).await?;
//! let producer = client.producer("orders").open().await?;
//! producer.append(Record::new("first")).await?;
//!
//! let leader = cluster.leader().await?;
//! cluster.kill(leader).await?;
//! let receipt = producer.append(Record::new("second")).await?;            // another broker has taken over
//! assert_eq!(receipt.first_offset.0, 1);
//!
//! cluster.restart(leader).await?;
//! cluster.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! `examples/retry_test.rs` is a complete test of an application's retry code.
//!
//! In `Cargo.toml`, enable the feature only for tests. If your test calls the client library, add that crate
//! too:
//!
//! ```toml
//! [dev-dependencies]
//! sequor-broker = { version = "0.1", features = ["testing"] }
//! sequor-client = "0.1"
//! ```
//!
//! # How it works
//!
//! Each broker has its own thread and runtime, and runs the same code as `sequor serve`. The brokers communicate over
//! free ports of 127.0.0.1. The directory of a cluster is temporary, its segments are small, and its timeouts are
//! longer than the defaults (see [`ClusterBuilder::config_overrides`]). Clusters share nothing, so tests with one
//! cluster each can run in parallel. Three brokers need 72 MiB of disk space, and elect a leader within about a second.
//!
//! | method | like | effect |
//! |---|---|---|
//! | [`kill`], [`restart`] | SIGKILL | the broker stops at once; after the restart it recovers what it had written |
//! | [`terminate`] | SIGTERM | the broker transfers leadership and shuts down |
//! | [`pause`], [`resume`] | SIGSTOP | the broker freezes while the other brokers continue without it |
//! | [`partition`], [`heal`] | a broken switch | both sides keep running; only a side with a quorum can write |
//! | [`drop_replies`] | a bad network | the broker writes the record, but its response is lost |
//!
//! [`kill`]: Cluster::kill
//! [`restart`]: Cluster::restart
//! [`terminate`]: Cluster::terminate
//! [`pause`]: Cluster::pause
//! [`resume`]: Cluster::resume
//! [`partition`]: Cluster::partition
//! [`heal`]: Cluster::heal
//! [`drop_replies`]: Cluster::drop_replies
//!
//! # Limitations
//!
//! Power failures cannot be injected: the files keep data that was written but not synced, as after a process crash. A
//! run also takes real time, and is not reproducible. For power failures and reproducible runs, use the crate
//! `sequor-sim`, a deterministic simulation of a cluster in memory and in virtual time.
//!
//! | file | contents |
//! |---|---|
//! | `builder.rs` | the settings of a cluster |
//! | `cluster.rs` | the running cluster |
//! | `broker_thread.rs` | one broker in its thread |
//! | `broker_statuses.rs` | the status of each broker |
//! | `network_faults.rs`, `lossy_udp_socket.rs` | the rules for dropping datagrams |
//! | `error.rs` | the errors |

mod broker_statuses;
mod broker_thread;
mod builder;
mod cluster;
mod error;
mod lossy_udp_socket;
mod network_faults;

#[doc(hidden)]
pub use self::broker_statuses::{describe_status, majority_leader};
pub use self::{builder::ClusterBuilder, cluster::Cluster, error::ClusterError};
