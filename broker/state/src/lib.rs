//! The state machine: what the entries of the log mean. It knows no raft, no file and no clock.
//!
//! ```text
//!   a request ──► Machine::decide ──► an effect ──► the log ──► Machine::apply ──► the answer
//! ```
//!
//! | | |
//! |---|---|
//! | [`machine`] | the state, and these two steps |
//! | [`ops`] | what each operation does: one file each, and their list |
//! | [`effect`] | the bytes of an entry |
//! | [`checkpoint`] | the bytes of the state, and its hash |
//! | [`append`] | the numbers of producers, and the lag of groups |
//! | [`keys`] | versions of keys, transactions, guards |
//! | [`leases`] | what ends with time: sessions, and idempotency keys |
//! | [`cluster`] | members, settings, and the rules of clients |
//! | [`work`] | counts the work that all of this takes |
//! | [`panics`] | turns a panic into an error |
//!
//! A broker runs it. A tool that reads a log needs nothing else to know what that means.

pub mod append;
pub mod checkpoint;
pub mod cluster;
pub mod effect;
pub mod keys;
pub mod leases;
pub mod machine;
pub mod ops;
mod page;
pub mod panics;
mod tally;
pub mod work;
