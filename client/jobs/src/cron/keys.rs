//! The keys of schedules and their runs. `stored-values.md` specifies them. Every key has the name of its schedule,
//! and the keys of a run have its fire time as their suffix.
//!
//! Only users change a definition, and `sequor access history` lists those changes. Runs take their commands from the
//! definition, so no client can execute a command that is missing from the audit log. Each change also writes the next
//! fire time, so a compare on the revision of that key proves that the schedule is unchanged.

use std::ops::Range;

use bytes::Bytes;
use sequor_client::{
    Compare, CompareOp, KeyRange, KeyValue, Kv, Op, Transaction,
    protocol::{ClusterId, Revision, any_kind},
    stored::{DecodeError, KeyKind, Namespace},
};

use crate::{
    stored_types::parse_name_and_suffix,
    task::{TaskKinds, TaskStore},
};

pub(super) const NAMESPACE: Namespace = Namespace::new("cron");
pub(crate) const TASKS: TaskKinds = TaskKinds::new(NAMESPACE, |_, _, _| Vec::new());
pub(crate) const DEFINITION: KeyKind = NAMESPACE.kind("definition");
pub(crate) const NEXT_FIRE_TIME: KeyKind = NAMESPACE.kind("next-fire-time");
pub(crate) const PENDING_RUN: KeyKind = NAMESPACE.kind("pending-run");
/// The lock of a run's task. It is attached to the worker's lease.
pub(super) const CLAIM: KeyKind = NAMESPACE.kind("claim");
pub(super) const CANCELLATION: KeyKind = NAMESPACE.kind("cancellation");
pub(crate) const REJECTION: KeyKind = NAMESPACE.kind("rejection");
pub(crate) const HISTORY: KeyKind = NAMESPACE.kind("history");
pub(crate) const LAST_SUCCESS: KeyKind = NAMESPACE.kind("last-success");
/// Marks the newest run that failed or was skipped since the last success, so that a health check need not read every
/// schedule.
pub(super) const LAST_FAILURE: KeyKind = NAMESPACE.kind("last-failure");
/// Starts the keys that mark the schedules which no user has paused. Their kind ends with the cluster that stored the
/// schedule, so that a health check can count the restored schedules without reading them.
pub(super) const ACTIVE_PREFIX: &str = "\0cron\0active.";

pub(super) fn active_schedule_key(cluster: ClusterId, name: &str) -> Bytes {
    format!("{ACTIVE_PREFIX}{cluster}\0{name}\0").into()
}

pub(super) fn task_store(kv: &Kv, name: &str, fire_time_ms: i64) -> TaskStore {
    TaskStore::new(kv.clone(), TASKS, name, format!("{fire_time_ms:016x}"))
}

pub(super) fn run_key(kind: KeyKind, name: &str, fire_time_ms: i64) -> Bytes {
    kind.key_with_suffix(name, format!("{fire_time_ms:016x}"))
}

pub(super) fn run_key_range(kind: KeyKind, name: &str, fire_times_ms: Range<i64>) -> KeyRange {
    KeyRange::between(run_key(kind, name, fire_times_ms.start), run_key(kind, name, fire_times_ms.end))
}

/// Returns the keys of one schedule, or of all.
pub(super) fn schedule_key_range(kind: KeyKind, name: Option<&str>) -> KeyRange {
    name.map_or(kind.all_keys(), |name| kind.range_for_name(name))
}

/// Returns a key without its suffix, if it belongs to the schedule `name`. The kind need not be known or valid.
pub(super) fn prefix_through_name(key: &Bytes, name: &str) -> Option<Bytes> {
    let after_kind = &key[any_kind::kind_prefix(key)?.len()..];
    let suffix = after_kind.strip_prefix(name.as_bytes())?.strip_prefix(b"\0")?;
    Some(key.slice(..key.len() - suffix.len()))
}

/// Returns the schedule and the fire time of a run's key.
pub(super) fn parse_run_key(item: &KeyValue) -> Result<(&str, i64), DecodeError> {
    let (name, suffix) = parse_name_and_suffix(item)?;
    let digits =
        if REJECTION.parse(&item.key).is_some() { suffix.get(..16).unwrap_or_default() } else { suffix };
    let fire_time_ms = i64::from_str_radix(digits, 16).ok().filter(|ms| format!("{ms:016x}") == digits);
    Ok((name, fire_time_ms.ok_or_else(|| DecodeError::malformed(&item.key))?))
}

/// Returns a compare that succeeds if neither the schedule nor its next fire time has changed since `revision`.
pub(super) fn schedule_unchanged_compare(name: &str, revision: Revision) -> Compare {
    Compare::Modified(KeyRange::One(NEXT_FIRE_TIME.key(name)), CompareOp::Equal, revision)
}

/// Returns a compare that succeeds if none of the keys exists.
pub(super) fn keys_absent_compare(keys: KeyRange) -> Compare {
    Compare::Version(keys, CompareOp::Equal, 0)
}

/// Extends a transaction to record that a run has failed or was skipped.
pub(super) fn with_failure_marker(txn: Transaction, name: &str, fire_time_ms: i64) -> Transaction {
    txn.then(Op::delete(run_key_range(LAST_FAILURE, name, 0..fire_time_ms)))
        .then(Op::put(run_key(LAST_FAILURE, name, fire_time_ms), ""))
}
