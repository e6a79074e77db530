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
pub mod address;
#[cfg(feature = "driver")]
pub mod backup;
mod bugs;
#[cfg(feature = "carrier")]
#[doc(hidden)]
pub mod carrier;
#[cfg(feature = "driver")]
pub mod close;
pub mod core;
#[cfg(feature = "driver")]
pub mod crypto;
#[cfg(feature = "driver")]
pub mod flaw;
#[cfg(feature = "fuzzing")]
pub mod fuzz;
pub mod protocol;
#[cfg(feature = "driver")]
pub mod recipe;
#[cfg(feature = "driver")]
pub mod steps;
#[cfg(feature = "driver")]
pub mod transport;

#[cfg(feature = "driver")]
mod access;
#[cfg(feature = "driver")]
mod callers;
#[cfg(feature = "driver")]
mod client;
#[cfg(feature = "driver")]
mod command;
#[cfg(feature = "driver")]
mod config;
#[cfg(feature = "driver")]
mod connection;
#[cfg(feature = "driver")]
mod consumer;
#[cfg(feature = "driver")]
mod contention;
#[cfg(feature = "driver")]
mod context;
#[cfg(feature = "driver")]
mod credentials;
#[cfg(feature = "driver")]
mod descent;
#[cfg(feature = "driver")]
mod driver;
#[cfg(feature = "driver")]
mod error;
#[cfg(feature = "driver")]
mod group;
#[cfg(feature = "driver")]
mod guard;
#[cfg(feature = "driver")]
mod health;
#[cfg(feature = "driver")]
mod ids;
#[cfg(feature = "driver")]
mod keeper;
#[cfg(feature = "driver")]
mod kv;
#[cfg(feature = "driver")]
mod lag;
#[cfg(feature = "driver")]
mod lease;
#[cfg(feature = "driver")]
mod lock;
#[cfg(feature = "driver")]
mod lock_watcher;
#[cfg(feature = "driver")]
mod observer;
#[cfg(feature = "driver")]
mod once;
#[cfg(feature = "driver")]
mod outcome;
#[cfg(feature = "driver")]
mod partitions;
#[cfg(feature = "driver")]
mod pipeline;
#[cfg(feature = "driver")]
mod producer;
#[cfg(feature = "driver")]
mod reboot_lock;
#[cfg(feature = "driver")]
mod set_aside;
#[cfg(feature = "driver")]
mod stats;
#[cfg(feature = "driver")]
mod stopwatch;
#[cfg(feature = "driver")]
mod stream;
#[cfg(feature = "driver")]
mod superseded;
#[cfg(feature = "driver")]
mod tail;
#[cfg(feature = "driver")]
mod tls;
#[cfg(feature = "driver")]
mod token_guard;
#[cfg(feature = "driver")]
mod trouble;
#[cfg(feature = "driver")]
mod watch;

#[cfg(feature = "driver")]
pub use self::{
    address::Address,
    client::Client,
    config::{Config, ConfigError, ContextBroker, ContextFile, TlsFiles},
    consumer::{Consumer, ConsumerError, Joining},
    contention::Contention,
    error::{AppendError, CallError, ConnectError, OpenError, TailError},
    health::Health,
    ids::{Ids, IdsError, Reserved, Supply, Tally},
    kv::{Kv, KvError, Swap},
    lease::{Lease, Tenure},
    lock::{Claimant, Lock, LockError, Locking},
    lock_watcher::{LockChange, LockChangeKind, LockWatcher},
    observer::Observer,
    once::{AppendOnceError, AppendedOnce},
    outcome::Outcome,
    partitions::Partitions,
    producer::{Acknowledgement, Lost, OpenProducer, Producer, Receipt},
    reboot_lock::{Down, Machine, RebootLock, RebootLockError},
    set_aside::SetAside,
    stats::Stats,
    superseded::Superseded,
    tail::{Tail, TailBatch, TailRecord},
    tls::TlsError,
    token_guard::{Admission, TokenGuard, TokenGuardError},
    trouble::LinkError,
    watch::{Watched, Watcher},
};
pub use core::Transaction;
pub use protocol::{
    Compare, Group, KeyValue, Keys, Lag, Query, Relation, Step, Watch,
    batch::{Header, Record, RecordRef},
};
