//! The keys of a task.
//!
//! ```text
//!   \0task\0once/NAME\0          -> TaskRecord
//!   \0task-open\0once/NAME\0     -> the same record, while the task is running or its outcome is unknown
//!   \0task-result\0once/NAME\0   -> the result (see `chunked_value.rs`), written together with the record
//!   \0task-expiry\0once/NAME\0   -> when the result or the task can be deleted
//!   lock run/once/NAME/1            held by the current caller
//! ```
//!
//! Every write is a compare-and-set on the record. Only the start of an attempt also requires the lock, so a worker
//! that has lost its lock can still record its outcome, unless another attempt has started.
//!
//! An expired task or result counts as absent at once. Its keys are deleted later: after finishing a task, a client
//! looks at a few tasks with the same name prefix. The cost of this does not depend on the number of tasks.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use sequor_client::{
    Compare, CompareOp, KeyRange, KeyValue, Kv, KvError, Op, RangeQuery, Transaction, protocol::Revision,
    reserved_keys::reserved_prefix,
};
use serde::{Deserialize, Serialize};

use crate::chunked_value;

/// The prefix of task names in keys, lock names and ACL rules.
const ONCE_PREFIX: &str = "once/";
pub(super) const RECORD_KIND: &str = "task";
pub(super) const OPEN_KIND: &str = "task-open";
const RESULT_KIND: &str = "task-result";
const EXPIRY_KIND: &str = "task-expiry";
/// Number of tasks that one sweep checks for expiry in each of its two key ranges.
const TASKS_PER_SWEEP_MAX: u32 = 4;
/// How long a client skips the sweeps of a name prefix in which nothing had expired, in milliseconds.
const SWEEP_PAUSE_MS: i64 = 1000;
/// The maximum number of name prefixes whose sweeps a client skips.
const PAUSED_PREFIXES_MAX: usize = 64;

/// The name prefixes that a client need not sweep yet, each with the cluster time at which that ends.
#[derive(Debug, Default)]
struct SweepSchedule(Mutex<Vec<(String, i64)>>);

impl SweepSchedule {
    fn paused(&self) -> MutexGuard<'_, Vec<(String, i64)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_due(&self, prefix: &str, now_ms: i64) -> bool {
        !self.paused().iter().any(|(paused, until_ms)| paused == prefix && now_ms < *until_ms)
    }

    fn finish(&self, prefix: &str, now_ms: i64, next_expiry_ms: i64) {
        let mut paused = self.paused();
        paused.retain(|(other, until_ms)| other != prefix && now_ms < *until_ms);
        if paused.len() < PAUSED_PREFIXES_MAX {
            paused.push((prefix.to_owned(), next_expiry_ms.min(now_ms + SWEEP_PAUSE_MS)));
        }
    }
}

/// What the cluster stores about a task and its last attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TaskRecord {
    pub(super) state: StoredState,
    /// When the task entered its state, in milliseconds since the Unix epoch. This is cluster time, except for
    /// `Running`, whose time is informational only.
    pub(super) at_ms: i64,
    pub(super) work: String,
    /// The digest of the work and its arguments.
    pub(super) fingerprint: u128,
    pub(super) worker: String,
    /// The fencing token of the last attempt, which identifies that attempt. It is stored as 0 by the transaction that
    /// also acquires the lock, because the token is the revision of that transaction.
    pub(super) token: u64,
    pub(super) retention: Duration,
    pub(super) expire_after: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StoredState {
    /// The work has started. If its worker no longer holds the lock, the outcome is unknown.
    Running,
    /// The work has ended for this reason, and its outcome is unknown.
    Unknown(String),
    /// The work has failed safely for this reason.
    Failed(String),
    /// An operator has decided that the work may run again.
    Reset,
    Done(StoredResult),
}

/// What became of a task's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StoredResult {
    Absent,
    /// The result needs no key, and therefore never expires.
    Empty,
    /// The result was written to its key, which may have expired since.
    Stored,
    Discarded,
}

impl StoredResult {
    pub(super) fn of(result: &[u8]) -> Self {
        if result.is_empty() { Self::Empty } else { Self::Stored }
    }
}

impl TaskRecord {
    pub(super) fn decode(item: &KeyValue) -> Result<Self, KvError> {
        let record = item.value.as_ref().and_then(|value| postcard::from_bytes::<Self>(value).ok());
        let record =
            record.map(|it| Self { token: if it.token == 0 { item.modified.0 } else { it.token }, ..it });
        // An undecodable record is an error, because ignoring it could run the task twice.
        record.ok_or_else(|| KvError::Unreadable { key: item.key.clone() })
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, StoredState::Running | StoredState::Unknown(_))
    }

    pub(super) fn expires_ms(&self) -> Option<i64> {
        self.expire_after.filter(|_| !self.is_open()).map(|time| self.after(time))
    }

    fn after(&self, time: Duration) -> i64 {
        self.at_ms.saturating_add(time.as_millis().try_into().unwrap_or(i64::MAX))
    }
}

/// A task as it was read.
#[derive(Clone, Debug, Default)]
pub(super) struct StoredTask {
    /// `None` if the task does not exist or has expired.
    pub(super) record: Option<TaskRecord>,
    /// The revision that wrote the record, or 0 if it has no key.
    pub(super) revision: Revision,
}

/// Returns the keys of one kind of all tasks whose names start with `prefix`.
pub(super) fn keys_with_prefix(kind: &str, prefix: &str) -> KeyRange {
    KeyRange::prefix(format!("\0{kind}\0{ONCE_PREFIX}{prefix}"))
}

/// Returns the name of the task that a key belongs to.
pub(super) fn task_name(key: &[u8]) -> String {
    let name = key.split(|byte| *byte == 0).nth(2).and_then(|name| name.get(ONCE_PREFIX.len()..));
    String::from_utf8_lossy(name.unwrap_or_default()).into_owned()
}

/// Returns the common prefix of the lock names of all tasks whose names start with `prefix`.
pub(super) fn lock_prefix(prefix: &str) -> String {
    format!("run/{ONCE_PREFIX}{prefix}")
}

/// Reads and writes the keys of one task.
#[derive(Clone, Debug)]
pub(super) struct TaskStore {
    kv: Kv,
    name: String,
}

impl TaskStore {
    pub(super) fn new(kv: Kv, name: &str) -> Self {
        Self { kv, name: name.to_owned() }
    }

    pub(super) fn lock_name(&self) -> String {
        lock_prefix(&self.name) + "/1"
    }

    fn key(&self, kind: &str) -> Bytes {
        reserved_prefix(kind, &format!("{ONCE_PREFIX}{}", self.name))
    }

    pub(super) async fn read(&self) -> Result<StoredTask, KvError> {
        let Some(item) = self.kv.get(self.key(RECORD_KIND)).await? else { return Ok(StoredTask::default()) };
        let record = TaskRecord::decode(&item)?;
        let is_expired = match record.expires_ms() {
            Some(expires_ms) => expires_ms <= self.kv.client().time_ms().await?,
            None => false,
        };
        Ok(StoredTask { record: (!is_expired).then_some(record), revision: item.modified })
    }

    /// Returns the result that was written with `record` at `revision`, unless it has expired.
    pub(super) async fn read_result(
        &self,
        record: &TaskRecord,
        revision: Revision,
    ) -> Result<Option<Bytes>, KvError> {
        let (read, now_ms) = tokio::join!(
            self.kv.all(RangeQuery::new(KeyRange::prefix(self.key(RESULT_KIND)))),
            self.kv.client().time_ms()
        );
        let is_kept = now_ms? < record.after(record.retention);
        let result = chunked_value::reassemble(read?.page.items)?.pop();
        Ok(result.filter(|(item, _)| is_kept && item.modified == revision).map(|(_, result)| result))
    }

    /// Returns the compare that holds while the task's record is the one that was written at `revision`.
    pub(super) fn is_unchanged(&self, revision: Revision) -> Compare {
        Compare::Modified(KeyRange::One(self.key(RECORD_KIND)), CompareOp::Equal, revision)
    }

    /// Replaces the task, or deletes it if `record` is `None`. `result` is stored if the record says so, and
    /// `release` joins the last transaction. Returns the new revision, or `None` if a compare of `conditions` failed.
    pub(super) async fn write(
        &self,
        conditions: Transaction,
        record: Option<&TaskRecord>,
        result: &[u8],
        release: Option<Op>,
    ) -> Result<Option<Revision>, KvError> {
        let has_result = record.is_some_and(|record| record.state == StoredState::Done(StoredResult::Stored));
        let mut ops = if has_result {
            let ops = chunked_value::put(&self.kv, &conditions, &self.key(RESULT_KIND), result).await?;
            let Some(ops) = ops else { return Ok(None) };
            ops
        } else {
            vec![self.delete_result()]
        };
        let sweep_ms = record.and_then(|record| {
            has_result.then(|| record.after(record.retention)).into_iter().chain(record.expires_ms()).min()
        });
        ops.extend(
            self.record_ops(record).into_iter().chain([self.set(EXPIRY_KIND, sweep_ms)]).chain(release),
        );
        let done = self.kv.transact(ops.into_iter().fold(conditions, Transaction::then)).await?;
        Ok(done.failed_compare.is_none().then_some(done.revision))
    }

    /// Like [`TaskStore::write`], on the condition that the record is still the one that was written at `revision`.
    pub(super) async fn replace(
        &self,
        revision: Revision,
        record: Option<&TaskRecord>,
        result: &[u8],
    ) -> Result<Option<Revision>, KvError> {
        self.write(Transaction::new().when(self.is_unchanged(revision)), record, result, None).await
    }

    /// Returns the operations that store the record, or that delete it if it is `None`.
    pub(super) fn record_ops(&self, record: Option<&TaskRecord>) -> [Op; 2] {
        [self.set(RECORD_KIND, record), self.set(OPEN_KIND, record.filter(|record| record.is_open()))]
    }

    fn set(&self, kind: &str, value: Option<impl Serialize>) -> Op {
        match value {
            Some(value) => {
                Op::put(self.key(kind), postcard::to_stdvec(&value).expect("a task serializes with postcard"))
            }
            None => Op::delete(KeyRange::One(self.key(kind))),
        }
    }

    fn delete_result(&self) -> Op {
        Op::delete(KeyRange::prefix(self.key(RESULT_KIND)))
    }

    /// Deletes a few expired results and tasks with the same name prefix. It looks at the first names in sort order,
    /// which are the oldest if names increase over time, and at the names from this task's name on.
    pub(super) async fn sweep(&self, now_ms: i64) -> Result<(), KvError> {
        let family = |slash: Option<usize>| &self.name[..slash.map_or(0, |at| at + 1)];
        let (top_level, schedule) =
            (family(self.name.find('/')), self.kv.client().extension_state::<SweepSchedule>());
        if !schedule.is_due(top_level, now_ms) {
            return Ok(());
        }
        let next_expiry_ms = match self.sweep_prefix(top_level, now_ms).await {
            // If an ACL denies the top-level prefix, try the narrowest one.
            Err(error) if error.rejection().is_some() => {
                self.sweep_prefix(family(self.name.rfind('/')), now_ms).await
            }
            swept => swept,
        }?;
        schedule.finish(top_level, now_ms, next_expiry_ms);
        Ok(())
    }

    /// Returns the earliest expiry that it has seen, including those that have passed.
    async fn sweep_prefix(&self, prefix: &str, now_ms: i64) -> Result<i64, KvError> {
        let family = keys_with_prefix(EXPIRY_KIND, prefix);
        let read = |keys| self.kv.range(RangeQuery::new(keys).limit(TASKS_PER_SWEEP_MAX));
        let (behind, first) = tokio::try_join!(
            read(family.remaining_from(&self.key(EXPIRY_KIND), false)),
            read(family.clone())
        )?;
        let mut items = first.page.items;
        items.extend(behind.page.items);
        items.sort_unstable_by_key(|item| item.modified);
        items.dedup_by_key(|item| item.modified);
        let mut earliest_ms = i64::MAX;
        for item in items {
            let sweep_ms = item.value.and_then(|value| postcard::from_bytes::<i64>(&value).ok());
            earliest_ms = earliest_ms.min(sweep_ms.unwrap_or(i64::MAX));
            if sweep_ms.is_some_and(|sweep_ms| sweep_ms <= now_ms) {
                Self::new(self.kv.clone(), &task_name(&item.key)).delete_expired(item.modified).await?;
            }
        }
        Ok(earliest_ms)
    }

    /// Deletes the task if it has expired, and otherwise its result. `due` is the revision of its expiry key.
    async fn delete_expired(&self, due: Revision) -> Result<(), KvError> {
        let is_due = Compare::Modified(KeyRange::One(self.key(EXPIRY_KIND)), CompareOp::Equal, due);
        let conditions = Transaction::new().when(is_due);
        let Some(record) = self.read().await?.record else {
            return self.write(conditions, None, &[], None).await.map(drop);
        };
        let txn = conditions.then(self.delete_result()).then(self.set(EXPIRY_KIND, record.expires_ms()));
        self.kv.transact(txn).await.map(drop)
    }
}
