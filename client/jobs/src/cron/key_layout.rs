//! The key layout of schedules and their runs. Values are encoded with postcard.
//!
//! ```text
//!   \0cron\0\0schedule\0NAME      -> Schedule
//!   \0cron\0\0schedule\0NAME\0next -> the next fire time
//!   \0cron\0\0open\0NAME\0TIME    -> PendingRunState   a pending run; TIME is its fire time
//!   \0cron\0\0done\0NAME\0TIME    -> ScheduledRunOutcome
//!   \0cron\0\0alive\0NAME\0TIME   ->               the run's worker is alive; attached to the worker's lease
//!   \0cron\0\0stop\0NAME\0TIME    ->               a client has requested cancellation
//!   \0cron\0\0refused\0NAME\0TIME\0WORKER -> time, reason   the worker is not allowed to run it, or is at capacity
//!   \0cron\0\0success\0NAME      -> the fire time of the last successful run
//!   \0cron\0\0trouble\0NAME\0TIME ->               the newest run that failed or was skipped since that success
//!   \0cron\0\0active\0CLUSTER\0NAME ->            no user has paused the schedule, and this cluster has stored it
//!   lock cron                       held by the worker that acts as the scheduler
//! ```
//!
//! The `trouble` and `active` keys are indexes, with which a health check need not read every schedule.
//!
//! Only users change the `schedule` key, and `sequor access history` lists those changes. Runs take their command from
//! that key, so no client can execute a command that is missing from the audit log. Each change also writes the `next`
//! key, so a compare on the revision of the `next` key proves that the schedule is unchanged.

use bytes::Bytes;
use sequor_client::{
    Compare, CompareOp, KeyRange, KeyValue, Op, Transaction,
    protocol::{ClusterId, Revision},
    reserved_keys::reserved_prefix,
};
use serde::{Serialize, de::DeserializeOwned};

pub(crate) fn key(kind: &str, rest: &str) -> Bytes {
    [&reserved_prefix("cron", "")[..], kind.as_bytes(), b"\0", rest.as_bytes()].concat().into()
}

/// Returns the key that stores the next fire time of a schedule.
pub(crate) fn next_fire_time_key(name: &str) -> Bytes {
    key("schedule", &format!("{name}\0next"))
}

/// Returns the range that covers both keys of a schedule: its definition and its next fire time.
pub(crate) fn schedule_keys(name: &str) -> KeyRange {
    KeyRange::between(key("schedule", name), key("schedule", &format!("{name}\0o")))
}

/// Returns a compare that succeeds if neither the schedule nor its next fire time has changed since `revision`.
pub(crate) fn unchanged(name: &str, revision: Revision) -> Compare {
    Compare::Modified(KeyRange::One(next_fire_time_key(name)), CompareOp::Equal, revision)
}

/// Returns the common prefix of the `kind` keys of a schedule's runs.
pub(crate) fn runs_prefix(kind: &str, name: &str) -> Bytes {
    key(kind, &format!("{name}\0"))
}

pub(crate) fn run_key(kind: &str, name: &str, fire_time_ms: i64) -> Bytes {
    key(kind, &format!("{name}\0{fire_time_ms:016x}"))
}

pub(crate) fn active_key(cluster: ClusterId, name: &str) -> Bytes {
    key("active", &format!("{cluster}\0{name}"))
}

/// Extends a transaction to delete the `trouble` keys of a schedule up to and including a fire time.
pub(crate) fn clear_trouble(txn: Transaction, name: &str, fire_time_ms: i64) -> Transaction {
    txn.then(Op::delete(KeyRange::between(
        runs_prefix("trouble", name),
        run_key("trouble", name, fire_time_ms + 1),
    )))
}

/// Extends a transaction to record that a run has failed or was skipped.
pub(crate) fn mark_trouble(txn: Transaction, name: &str, fire_time_ms: i64) -> Transaction {
    clear_trouble(txn, name, fire_time_ms - 1).then(Op::put(run_key("trouble", name, fire_time_ms), ""))
}

pub(crate) fn parse_fire_time(key: &[u8]) -> Option<i64> {
    i64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok()
}

pub(crate) fn encode(of: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(of).expect("the value is serializable")
}

pub(crate) fn decode<T: DeserializeOwned>(item: &KeyValue) -> Option<T> {
    postcard::from_bytes(item.value.as_ref()?).ok()
}
