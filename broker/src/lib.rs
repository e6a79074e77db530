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
//! - `setup` (feature `setup`) creates the files that a broker needs before its first start.
//! - `testing` (feature `testing`) embeds a real cluster in a user's tests.
//! - `fuzz` (feature `fuzzing`) has the fuzz entry points.
//!
//! The simulator is the crate `sequor-sim`.

#[cfg(feature = "io")]
pub mod config;
pub mod core;
#[cfg(feature = "fuzzing")]
pub mod fuzz;
#[cfg(feature = "io")]
pub mod io;
#[cfg(feature = "io")]
mod platform;
#[cfg(feature = "setup")]
pub mod setup;
#[cfg(feature = "testing")]
pub mod testing;

// Compiles the examples in the README and in `docs` as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
#[doc = include_str!("../../client/README.md")]
pub struct ReadmeDoctests;

#[cfg(doctest)]
#[doc = include_str!("../../docs/transactions.md")]
pub struct TransactionsDoctests;

#[cfg(doctest)]
#[doc = include_str!("../../docs/topics.md")]
pub struct TopicsDoctests;

#[cfg(doctest)]
#[doc = include_str!("../../docs/library.md")]
pub struct LibraryDoctests;

#[cfg(doctest)]
#[doc = include_str!("../../docs/keys.md")]
pub struct KeysDoctests;

#[cfg(doctest)]
#[doc = include_str!("../../docs/locks.md")]
pub struct LocksDoctests;

#[cfg(doctest)]
#[doc = include_str!("../../docs/groups.md")]
pub struct GroupsDoctests;

#[cfg(doctest)]
#[doc = include_str!("../../docs/jobs.md")]
pub struct JobsDoctests;

#[cfg(doctest)]
#[doc = include_str!("../../docs/ids.md")]
pub struct IdsDoctests;

#[cfg(doctest)]
#[doc = include_str!("../../docs/tutorial.md")]
pub struct TutorialDoctests;
