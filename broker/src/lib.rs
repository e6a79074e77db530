//! A sequor broker.
//!
//! ```text
//!            +------------------------------ core -------------------------------+
//!  requests  |  admission ──► draft of an entry ──► node (raft) ──► wal::Log     |  responses
//!  peers  ──►|                                          │                        |──► peers
//!  ticks     |      state machine ◄── committed entries ┘                        |  write tasks (I/O as a value)
//!            +-------------------------------------------------------------------+
//!                       ▲ the same object, two drivers ▲
//!            io: QUIC, timers, threads          sim: virtual time, network and disks from one seed
//! ```
//!
//! - [`core`] holds all of a broker's logic. It is sans-io: synchronous, without sockets, files, threads, clocks or
//!   unseeded randomness.
//! - `io` (feature `io`) runs the core on a real machine.
//! - `config` (feature `io`) loads the configuration of a broker process.
//! - `sim` (feature `sim`) is the deterministic simulator: it runs a whole cluster in one thread, and checks its
//!   invariants.
//! - `consistency_check` (feature `history`) checks a recorded history of client results and broker logs, from any
//!   source.
//! - `setup` (feature `setup`) creates the files that a broker needs before its first start.
//! - `testing` (feature `testing`) embeds a real cluster in a user's tests; with feature `virtual`, also an in-memory
//!   cluster in virtual time.
//! - `fuzz` (feature `fuzzing`) has the fuzz entry points. It shares the request generators in `boundary_values` with
//!   `sim`.

#[cfg(any(feature = "fuzzing", feature = "sim"))]
mod boundary_values;
#[cfg(feature = "io")]
pub mod config;
#[cfg(feature = "history")]
pub mod consistency_check;
pub mod core;
#[cfg(feature = "fuzzing")]
pub mod fuzz;
#[cfg(feature = "io")]
pub mod io;
#[cfg(feature = "setup")]
pub mod setup;
#[cfg(feature = "sim")]
pub mod sim;
#[cfg(feature = "testing")]
pub mod testing;

// Compiles the examples in the README and in `docs` as doctests.
#[cfg(all(doctest, feature = "virtual"))]
#[doc = include_str!("../../README.md")]
pub struct ReadmeDoctests;

#[cfg(all(doctest, feature = "virtual"))]
#[doc = include_str!("../../docs/library.md")]
pub struct LibraryDoctests;

#[cfg(all(doctest, feature = "virtual"))]
#[doc = include_str!("../../docs/keys.md")]
pub struct KeysDoctests;

#[cfg(all(doctest, feature = "virtual"))]
#[doc = include_str!("../../docs/locks.md")]
pub struct LocksDoctests;

#[cfg(all(doctest, feature = "virtual"))]
#[doc = include_str!("../../docs/groups.md")]
pub struct GroupsDoctests;

#[cfg(all(doctest, feature = "virtual"))]
#[doc = include_str!("../../docs/jobs.md")]
pub struct JobsDoctests;
