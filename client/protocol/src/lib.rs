//! The wire protocol: what clients and brokers say to each other, and in which bytes.
//!
//! | file | noun |
//! |---|---|
//! | `ids.rs` | the integers: offset, sequence, epoch, token, … |
//! | `limits.rs` | every bound, with its unit |
//! | `record.rs` | one record: what a user says |
//! | `batch.rs` | a batch of records: what a producer says |
//! | `kv.rs` | keys, what they have, and how some of them are chosen |
//! | `scope.rs` | what a guard covers |
//! | `group.rs` | a consumer group |
//! | `capture.rs` | how far a capture of a database is behind |
//! | `sieve.rs` | which records of a batch many filters take |
//! | `rule.rs` | what a client may do |
//! | `audit.rs` | who has changed what others rely on |
//! | `limited.rs` | what the state can hold only so many of |
//! | `placed.rs` | a batch in its place in the log |
//! | `ops/` | the operations: one file each, and their list |
//! | `message.rs` | hellos, and what every request carries |
//! | `array.rs` | arrays of bytes in a message |
//! | `body.rs`, `encoding.rs` | the bytes of each message, and of any value |
//! | `frame.rs` | how they follow one another on a stream |
//! | `error.rs` | why a request was refused |
//!
//! This module imports nothing else of the library: a broker depends on it alone.

pub mod array;
mod audit;
pub mod backup;
pub mod batch;
mod body;
mod capture;
mod codec;
pub mod encoding;
mod error;
pub mod frame;
mod group;
mod ids;
mod kv;
mod limited;
pub mod limits;
mod message;
pub mod ops;
pub mod placed;
mod record;
mod rule;
mod scope;
mod sieve;

pub use audit::{AUDIT, AUDITED_MAX, Audited};
pub use capture::{CAPTURED, Captured};
pub use codec::Codec;
pub use error::*;
pub use group::{COUNTED, Counted, GROUP_HEADER, Group, POSITIONS, Passed};
pub use ids::*;
pub use kv::{KeyValue, Keys, Query, Selection};
pub use limited::{Limited, Usage};
pub use message::*;
pub use ops::*;
pub use placed::Placed;
pub use rule::{ADMINISTRATOR, Grant, Names, NoRule, Quota, RULES, Recipe, Rule, http_numbers};
pub use scope::Scope;
pub use sieve::{Sieve, Sifted};
