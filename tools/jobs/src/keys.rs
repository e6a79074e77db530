//! The keys of schedules and of their due times. Values are in postcard form.
//!
//! ```text
//!   \0cron\0\0schedule\0NAME      -> Schedule
//!   \0cron\0\0schedule\0NAME\0next -> its next due time
//!   \0cron\0\0open\0NAME\0DUE     -> Progress      a due time that has no outcome yet
//!   \0cron\0\0done\0NAME\0DUE     -> Outcome
//!   \0cron\0\0alive\0NAME\0DUE    ->               its worker is alive; the key ends with the worker's lease
//!   \0cron\0\0stop\0NAME\0DUE     ->               somebody wants its command to end
//!   \0cron\0\0refused\0NAME\0DUE\0WORKER -> since when, why   this worker may not run its command, or has no room
//!   \0cron\0\0success\0NAME      -> the last due time whose command has ended well
//!   lock cron                       held by the worker that decides what is due
//! ```
//!
//! Only people change the first key: `sequor access history` lists them. It says what a command is, also for the due
//! times: so nobody can have a command run that is not in that list. Each change also writes the next due time. So who
//! compares the revision of the latter knows that the schedule is still the same.

use bytes::Bytes;
use sequor_client::{Compare, KeyValue, Keys, Relation, protocol::Revision, recipe::reserved};
use serde::{Serialize, de::DeserializeOwned};

pub(crate) fn key(kind: &str, rest: &str) -> Bytes {
    [&reserved("cron", "")[..], kind.as_bytes(), b"\0", rest.as_bytes()].concat().into()
}

/// The key with the next due time of a schedule.
pub(crate) fn next(name: &str) -> Bytes {
    key("schedule", &format!("{name}\0next"))
}

/// The two keys of a schedule.
pub(crate) fn both(name: &str) -> Keys {
    Keys::between(key("schedule", name), key("schedule", &format!("{name}\0o")))
}

/// Holds if nobody has changed a schedule or its next due time since this revision.
pub(crate) fn unchanged(name: &str, revision: Revision) -> Compare {
    Compare::Modified(Keys::One(next(name)), Relation::Equal, revision)
}

/// The beginning of the keys of a schedule's due times.
pub(crate) fn times(kind: &str, name: &str) -> Bytes {
    key(kind, &format!("{name}\0"))
}

pub(crate) fn time(kind: &str, name: &str, due_ms: i64) -> Bytes {
    key(kind, &format!("{name}\0{due_ms:016x}"))
}

pub(crate) fn due_of(key: &[u8]) -> Option<i64> {
    i64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok()
}

pub(crate) fn value(of: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(of).expect("it has a postcard form")
}

pub(crate) fn read<T: DeserializeOwned>(item: &KeyValue) -> Option<T> {
    postcard::from_bytes(item.value.as_ref()?).ok()
}
