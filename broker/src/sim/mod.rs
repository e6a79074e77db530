//! The deterministic simulator: runs a whole cluster in one thread, in virtual time. One seed determines all faults,
//! and independent checkers verify the cluster.
//!
//! | module | contents |
//! |---|---|
//! | `world.rs` | the event queue, and a run from start to quiescence |
//! | `brokers/` | the brokers, each on a simulated machine with a clock and a disk |
//! | `client/` | clients that write and read with the real client core, and record their results |
//! | `network/` | connections, and bandwidth, delay, loss, duplication, reordering, full queues and partitions |
//! | `faults/` | the fault schedule, bit rot, and lost files |
//! | `checks/` | checkers for the invariants among brokers, their responses, sessions, topics, and flow control |
//! | `membership_change_workload.rs` | adds, removes and replaces brokers |
//! | `coverage.rs` | which states were reached, and how often |
//! | `embedded_cluster.rs` | a simulated cluster without built-in clients, for external programs |
//! | `skip_idle_time.rs` | skips periods with only heartbeats, in an embedded cluster |
//! | `random.rs` | random draws from the seed |
//!
//! The brokers and the clients are the real ones: [`core`](crate::core) and `sequor_client::core`. They exchange the
//! same bytes as on a real network, and use the real log on an in-memory disk. The simulator does not test the I/O
//! layer: sockets, threads and files.
//!
//! A failed run prints its seed. The same seed reproduces the run, event by event, which [`SimulationSummary::trace`]
//! verifies.

mod brokers;
mod checks;
mod client;
mod coverage;
#[cfg(feature = "virtual")]
pub(crate) mod embedded_cluster;
mod faults;
mod membership_change_workload;
mod network;
mod random;
#[cfg(feature = "virtual")]
mod skip_idle_time;
mod world;

pub use coverage::StateCoverageCounters;
pub use faults::{FaultProfile, FaultSchedule};
pub use world::{SimulationSummary, fault_schedule, replay, run, shrink};

pub use self::checks::invariants::InvariantViolation;
