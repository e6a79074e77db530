//! Boundary-value generators: requests whose sizes and counts are at, just below and just above the documented limits.
//!
//! A single limit is easy to check. Faults hide in the product of two allowed things, such as many keys times a long
//! key. So the generator draws one factor freely, and the other one so that the product is near a limit.
//!
//! | file | contents |
//! |---|---|
//! | `source.rs` | draws numbers and sizes from bytes |
//! | `key_set.rs` | sets of keys: short, long with a common prefix, long without one, or nested |
//! | `transactions.rs` | transactions on such sets |
//! | `generator.rs` | all other requests, and what the generator learns from responses |
//!
//! The fuzz target `broker_limits`, its property test, and the simulator's profile `limits` share this generator.

mod generator;
mod key_set;
mod source;
mod transactions;

pub(crate) use generator::Generator;
#[cfg(feature = "sim")]
pub(crate) use generator::Input;
pub(crate) use source::Source;
