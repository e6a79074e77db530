//! The simulator: runs a whole cluster in one thread, in virtual time. One seed decides all faults, and
//! independent judges check the cluster.
//!
//! | file | what it holds |
//! |---|---|
//! | `world.rs` | the queue of events, and the run from start to rest |
//! | `machine.rs` | a clock, a disk, and the broker on them |
//! | `clock.rs` | clocks that drift and jump |
//! | `files.rs`, `lost.rs` | the files of a broker, and how one can be lost |
//! | `rot.rs` | damage to bytes that a disk had confirmed |
//! | `behind.rs` | a broker that is too far behind gets a new log |
//! | `recall.rs` | a broker that has lost its vote asks the others for their terms |
//! | `loss.rs` | files that are lost or replaced by older ones, and who must notice |
//! | `cluster.rs` | the brokers: when each works, which messages reach it, which faults hit it |
//! | `client.rs` | a client that writes and reads, with the library's own decisions |
//! | `questions.rs` | the questions that a client asks beside its work |
//! | `crowd.rs` | the clients: when each works, and which messages reach it |
//! | `connection.rs` | the connections between clients and brokers |
//! | `network.rs` | the network: delays, losses, doubled and reordered messages, full queues, cuts |
//! | `faults.rs` | what goes wrong, and when |
//! | `operator.rs` | lets brokers join, leave and replace others |
//! | `roll.rs` | who belongs to the cluster, according to the log |
//! | `judge.rs` | the promises among brokers, checked after each step |
//! | `recorder.rs` | what clients are told, recorded for the checker of histories |
//! | `answers.rs` | checks the answers of brokers against the log |
//! | `lifetimes.rs` | checks the lifetimes of sessions against the time of the world |
//! | `coverage.rs` | which states were reached, and how often |
//! | `embedded.rs` | a world without clients of its own, for programs outside of the simulator |
//! | `quiet.rs` | skips periods in which only heartbeats happen, in an embedded world |
//! | `chance.rs` | random draws from the seed |
//!
//! The brokers and the clients are the real ones: [`core`](crate::core) and `sequor_client::core`. They
//! exchange the same bytes as on a real network, and use the real log on a disk in memory. The simulator does
//! not test the code that moves bytes: sockets, threads and files.
//!
//! A failed run prints its seed. The same seed gives the same run, event by event; [`Summary::trace`] proves
//! it.

mod checks;
mod brokers;
mod chance;
mod client;
mod coverage;
#[cfg(feature = "virtual")]
pub(crate) mod embedded;
mod faults;
mod network;
mod operator;
#[cfg(feature = "virtual")]
mod quiet;
mod world;

pub use coverage::Reached;
pub use faults::{Profile, Script};
pub use self::checks::judge::Violation;
pub use world::{Summary, replay, run, script, shrink};
