//! A cluster inside your own tests: real brokers, real QUIC with mutual TLS, real files, and faults on
//! demand.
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
//! Each broker has its own thread and its own runtime, and runs the same code as `sequor serve`. The brokers
//! talk over the network of the machine, on free ports of 127.0.0.1. The directory of a cluster is temporary,
//! its segments are small, and its timers are slower than by default (see [`Builder::settings`]). Two
//! clusters share nothing, so tests with one cluster each can run at the same time. Three brokers take 72 MiB
//! of disk, and have a leader within about a second.
//!
//! | method | like | effect |
//! |---|---|---|
//! | [`kill`], [`restart`] | SIGKILL | the broker stops at once; after the restart it recovers what it had written |
//! | [`terminate`] | SIGTERM | the broker hands leadership over |
//! | [`pause`], [`resume`] | SIGSTOP | the broker wakes up after the other brokers have gone on without it |
//! | [`partition`], [`heal`] | a broken switch | both sides run on alone; only a side with a majority can write |
//! | [`drop_replies`] | a bad network | the broker writes the record, but its answer is lost |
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
//! # What it cannot do
//!
//! A thread cannot lose its power. So the files keep data that was written but not yet synced, as after the
//! death of a process. A run also takes real time, and no two runs are the same. For power failures and
//! repeatable runs, use `simulate` (feature `virtual`): a cluster in memory, in virtual time, from a seed.
//!
//! | file | what it holds |
//! |---|---|
//! | `builder.rs` | the settings of a cluster |
//! | `cluster.rs` | the running cluster |
//! | `seat.rs` | one broker in its thread |
//! | `board.rs` | the states of the brokers |
//! | `network.rs`, `socket.rs` | which datagrams are lost |
//! | `error.rs` | the errors |
//! | `simulation/` | the simulated cluster: in memory, in virtual time |

mod board;
mod builder;
mod cluster;
mod error;
mod network;
mod seat;
#[cfg(feature = "virtual")]
pub mod simulation;
mod socket;

#[cfg(feature = "virtual")]
pub use self::simulation::{SimulatedCluster, SimulatedProcess, Simulation, Weather, simulate};
pub use self::{builder::Builder, cluster::Cluster, error::ClusterError};
