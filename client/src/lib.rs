//! The sequor client library: append exactly once, and read the log without gaps.
//!
//! Begin with [`Client`]. It has an example, and the folder `examples/` has more.
//!
//! # Guarantees
//!
//! * A majority of the brokers has every acknowledged batch on stable storage. The batch is in the log once, at the
//!   offsets of its receipt.
//! * Every call ends by its deadline in one of three ways: done, definitely not done (with the reason), or *unknown*.
//!   The library never reports an unknown outcome as a failure.
//! * A change of leader loses, duplicates and reorders nothing. The program sees only a pause.
//! * A [`Tail`] delivers every record once and in order. It verifies the checksum that the record's producer computed.
//!
//! Each error of a write answers one question, [`Outcome`]: done, not done, partly done, or unknown.
//!
//! The library logs by `tracing`. It warns once if it has known no leader for a second, with the target
//! `sequor_client::outage`. [`Client::stats`] has counters.
//!
//! # The parts
//!
//! | module | |
//! |---|---|
//! | [`protocol`] | the bytes that clients and brokers exchange |
//! | [`core`] | what a client decides, without I/O: the simulator runs this very code |
//! | [`steps`] | work that is done once: [`Client::once`], and jobs of several steps |
//! | the rest (feature `driver`) | tokio and quinn around it: [`Client`], [`Producer`], [`Tail`], [`Kv`], [`Lock`] |

#[cfg(feature = "driver")]
pub mod backup;
mod bugs;
#[doc(hidden)]
pub mod core;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzz;
#[cfg(feature = "driver")]
mod groups;
#[cfg(feature = "driver")]
mod keys;
#[cfg(feature = "driver")]
mod locks;
#[cfg(feature = "driver")]
#[doc(hidden)]
pub mod network;
#[cfg(feature = "driver")]
#[doc(hidden)]
pub mod recipe;
#[cfg(feature = "driver")]
mod records;
#[cfg(feature = "driver")]
pub mod steps;

#[cfg(feature = "driver")]
mod access;
#[cfg(feature = "driver")]
mod client;
#[cfg(feature = "driver")]
mod config;
#[cfg(feature = "driver")]
mod context;
#[cfg(feature = "driver")]
mod error;
#[cfg(feature = "driver")]
mod health;
#[cfg(feature = "driver")]
mod ids;
#[cfg(feature = "driver")]
mod outcome;
#[cfg(feature = "driver")]
mod stats;
#[cfg(feature = "driver")]
mod stream;

#[cfg(feature = "driver")]
pub use self::{client::Client, config::{Config, ConfigError, ContextBroker, ContextFile, TlsFiles}, error::{AppendError, CallError, ConnectError, OpenError, TailError, TooManySubscriptions}, groups::{consumer::{Consumer, Joining}, error::ConsumerError, partitions::Partitions, set_aside::SetAside}, health::Health, ids::{Ids, IdsError, Reserved, Supply, Tally}, keys::{contention::Contention, kv::{Kv, KvError, Swap}, watch::{Watched, Watcher}}, locks::{lease::{Lease, Tenure}, lock::{Claimant, Lock, LockError, Locking}, lock_watcher::{LockChange, LockChangeKind, LockWatcher}, observer::Observer, reboot_lock::{Down, Machine, RebootLock, RebootLockError}, superseded::Superseded, token_guard::{Admission, TokenGuard, TokenGuardError}}, network::{tls::TlsError, trouble::LinkError}, outcome::Outcome, records::{once::{AppendOnceError, AppendedOnce}, producer::{Acknowledgement, OpenProducer, Producer}, receipt::{Lost, Receipt}, tail::{Tail, TailBatch, TailRecord}}, stats::Stats};
#[cfg(feature = "driver")]
pub use sequor_transport::address::Address;
pub use core::Transaction;
pub use sequor_protocol as protocol;
pub use self::protocol::{Compare, Group, KeyValue, Keys, Lag, Query, Relation, Step, Watch, batch::{Header, Record, RecordRef}};
