//! Work that must run once, with a record of each outcome: tasks, multi-step jobs, cron schedules and reboot locks.
//!
//! | to | use |
//! |---|---|
//! | run a named task once | [`JobsExt::once`] |
//! | run the steps of a job once each, and resume after a crash | [`JobRunHandle`] |
//! | run a command once per fire time (feature `cron`, on by default) | [`ScheduleClient`] |
//! | limit how many hosts reboot at the same time | [`JobsExt::reboot_lock`] |
//!
//! Everything is built on the keys, locks and leases of [`sequor_client`]. The brokers know nothing about jobs.

pub mod chunked_value;
mod client_ext;
#[cfg(feature = "cron")]
mod cron;
mod job;
mod once;
mod reboot_lock;
mod stored_types;
mod task;

pub use sequor_client::Listing;

#[cfg(feature = "cron")]
pub use self::cron::*;
pub use self::{
    chunked_value::CHUNKED_VALUE_BYTES_MAX, client_ext::JobsExt, job::*, once::*, reboot_lock::*,
    stored_types::STORED_TYPES, task::*,
};

/// The kinds of the task records in [`TASK_NAMESPACES`].
pub const TASK_RECORDS: [sequor_client::stored::KeyKind; 2] =
    [once::keys::TASKS.record_kind, job::keys::TASKS.record_kind];

/// The namespaces that record which tasks have run. A point-in-time restore keeps their later writes.
pub const TASK_NAMESPACES: [sequor_client::stored::Namespace; 2] =
    [once::keys::NAMESPACE, job::keys::NAMESPACE];
