//! The deterministic simulator: runs a whole cluster in one thread, in virtual time. One seed determines all faults,
//! and independent checkers verify the cluster.
//!
//! [`run`] simulates a cluster with the built-in clients and faults. `simulate` (feature `virtual`) runs your own async
//! program against a simulated cluster.
//!
//! | module | contents |
//! |---|---|
//! | `world.rs` | the event queue, and a run from start to quiescence |
//! | `shrink.rs` | minimizing the fault schedule of a failing seed |
//! | `brokers/` | the brokers, each on a simulated machine with a clock and a disk |
//! | `client/` | clients that write and read with the real client core, and record their results |
//! | `network/` | connections, and bandwidth, delay, loss, duplication, reordering, full queues and partitions |
//! | `faults/` | the fault schedule, bit rot, and lost files |
//! | `checks/` | checkers for Raft's invariants, responses, sessions, topics, transactions, and flow control |
//! | `consistency_check/` | the checker for a history of client results and broker logs, also from real processes |
//! | `boundary_values/`, `fuzz/` | requests at the documented limits, and the fuzz target that sends them |
//! | `virtual_cluster/` | `simulate`: connects a program on tokio's paused clock to an embedded cluster |
//! | `membership_change_workload.rs` | adds, removes and replaces brokers |
//! | `coverage.rs` | which states were reached, and how often |
//! | `embedded_cluster.rs` | a simulated cluster without built-in clients, for external programs |
//! | `skip_idle_time.rs` | skips periods with only heartbeats, in an embedded cluster |
//! | `random.rs` | random draws from the seed |
//!
//! The brokers and the clients are the real ones: [`core`](sequor_broker::core) and `sequor_client::core`. They
//! exchange the same bytes as on a real network, and use the real log on an in-memory disk. The simulator does not test
//! the I/O layer: sockets, threads and files.
//!
//! A failed run prints its seed. The same seed reproduces the run, event by event, which
//! [`SimulationSummary::trace_checksum`] verifies.

mod boundary_values;
mod brokers;
mod checks;
mod client;
pub mod consistency_check;
mod coverage;
#[cfg(feature = "virtual")]
mod embedded_cluster;
mod faults;
pub mod fuzz;
mod membership_change_workload;
mod network;
mod random;
mod shrink;
#[cfg(feature = "virtual")]
mod skip_idle_time;
#[cfg(feature = "virtual")]
pub mod virtual_cluster;
mod world;

pub use checks::invariants::InvariantViolation;
pub use coverage::StateCoverageCounters;
pub use faults::{FaultProfile, FaultSchedule};
pub use shrink::shrink_fault_schedule;
#[cfg(feature = "virtual")]
pub use virtual_cluster::{NetworkProfile, SimulatedCluster, SimulatedProcess, SimulationBuilder, simulate};
pub use world::{SimulationSummary, fault_schedule, replay, run};
