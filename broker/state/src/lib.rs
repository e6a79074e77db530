//! The replicated state machine, which defines the meaning of log entries. It is deterministic and independent of Raft,
//! files and clocks.
//!
//! ```text
//!   request ──► StateMachine::evaluate ──► effect ──► log ──► StateMachine::apply ──► response
//! ```
//!
//! | module | content |
//! |---|---|
//! | [`state_machine`] | the state, with evaluation and apply |
//! | [`ops`] | the list of operations, and one file for each |
//! | [`entry_effects`] | the encoding of an entry |
//! | [`checkpoint`], [`sections`] | the encoding of the state, and its hash |
//! | [`feature_level`] | the version of all of the above |
//! | [`append`] | sequence numbers of producers, and the lag of consumer groups |
//! | [`topics`] | the offsets, index and retention of each topic |
//! | [`staging`] | transactions whose batches are logged before their commit |
//! | [`keys`] | versioned keys, transactions, fences |
//! | [`leases`] | state that expires: sessions and idempotency keys |
//! | [`cluster`] | members, settings, ACLs and quotas |
//! | [`cpu_cost`] | counts the CPU cost of these modules |
//! | [`catch_panic`] | converts a panic into an error |
//!
//! Every broker runs this state machine. A tool that reads a log needs only this crate to interpret it.

pub mod append;
pub mod catch_panic;
pub mod checkpoint;
pub mod cluster;
pub mod cpu_cost;
pub mod entry_effects;
pub mod feature_level;
mod invariants;
pub mod keys;
pub mod leases;
pub mod ops;
mod packed_map;
mod pagination;
pub mod sections;
mod shared_block;
pub mod staging;
mod state_hash;
pub mod state_machine;
pub mod topics;
