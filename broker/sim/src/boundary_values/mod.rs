//! Boundary-value generators: requests whose sizes and counts are at, just below and just above the documented limits.
//!
//! A single limit is easy to check. Bugs are more likely when two allowed values multiply, such as many keys times a
//! long key. So the generator picks one factor at random, and the other one so that the product is near a limit.
//!
//! | file | contents |
//! |---|---|
//! | `random_source.rs` | draws numbers and sizes from bytes |
//! | `key_set_generator.rs` | sets of keys: short, long with a common prefix, long without one, or nested |
//! | `transactions.rs` | transactions on such sets |
//! | `request_generator.rs` | all other requests, and what the generator learns from responses |
//!
//! The fuzz target `broker_limits`, its property test, and the simulator's profile `limits` share this generator.

mod key_set_generator;
mod random_source;
mod request_generator;
mod transactions;

pub(crate) use random_source::RandomChoices;
pub(crate) use request_generator::{GeneratedRequest, RequestGenerator};
