//! The keys of a task, in the namespace of its owner: `once`, `job` or `cron`.
//!
//! ```text
//!   \0NAMESPACE\0task\0NAME\0SUFFIX     -> TaskRecord
//!   \0NAMESPACE\0result\0NAME\0SUFFIX   -> the result (see `chunked_value.rs`), written together with the record
//! ```
//!
//! Every write is a compare-and-set on the record. Only the start of an attempt also requires the lock, so a worker
//! that has lost its lock can still record its outcome, unless another attempt has started.

use bytes::Bytes;
use sequor_client::{
    Compare, CompareOp, KeyRange, Kv, KvError, Op, RangeQuery, Transaction,
    protocol::{Revision, Token},
    stored::{KeyKind, Namespace},
};

use super::{
    RetainedResult, StoredResult, StoredState, StoredTask, TaskOptions, TaskRecord, TaskResolution,
    TaskUpdateError,
};
use crate::{CHUNKED_VALUE_BYTES_MAX, chunked_value, stored_types::put_or_delete_op};

/// Returns the operations that update an owner's indexes when a record replaces the one of the given revision.
type IndexOps = fn(&TaskStore, Revision, Option<&TaskRecord>) -> Vec<Op>;

/// The kinds of keys that hold the tasks of one namespace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TaskKinds {
    pub(crate) record_kind: KeyKind,
    pub(crate) result_kind: KeyKind,
    index_update_ops: IndexOps,
}

impl TaskKinds {
    pub(crate) const fn new(namespace: Namespace, index_update_ops: IndexOps) -> Self {
        Self { record_kind: namespace.kind("task"), result_kind: namespace.kind("result"), index_update_ops }
    }
}

/// Reads and writes the keys of one task.
#[derive(Clone, Debug)]
pub(crate) struct TaskStore {
    pub(crate) kv: Kv,
    key_kinds: TaskKinds,
    /// The name in the keys, to which ACL rules apply.
    pub(crate) key_name: String,
    /// Distinguishes the tasks of one job or schedule.
    pub(crate) key_suffix: String,
}

impl TaskStore {
    pub(crate) fn new(kv: Kv, key_kinds: TaskKinds, name: &str, key_suffix: String) -> Self {
        Self { kv, key_kinds, key_name: name.to_owned(), key_suffix }
    }

    pub(crate) fn key(&self, kind: KeyKind) -> Bytes {
        kind.key_with_suffix(&self.key_name, &self.key_suffix)
    }

    pub(crate) async fn read(&self) -> Result<StoredTask, KvError> {
        let Some(item) = self.kv.get(self.key(self.key_kinds.record_kind)).await? else {
            return Ok(StoredTask::default());
        };
        let record = TaskRecord::from_item(&item)?;
        let is_expired = self.has_deadline_passed(record.expires_at_ms()).await?;
        Ok(StoredTask { record: (!is_expired).then_some(record), revision: item.modified })
    }

    /// Returns what is left of the result of `task`, or `None` if the task is not done.
    pub(crate) async fn read_result(&self, task: &StoredTask) -> Result<Option<RetainedResult>, KvError> {
        let Some(record @ TaskRecord { state: StoredState::Done(result), .. }) = &task.record else {
            return Ok(None);
        };
        let StoredResult::Sized(total_bytes @ 1..) = *result else {
            let is_complete = *result != StoredResult::Discarded;
            return Ok(Some(RetainedResult { is_complete, ..RetainedResult::default() }));
        };

        let (read, is_expired) = tokio::try_join!(
            self.kv.all(RangeQuery::new(self.result_keys())),
            self.has_deadline_passed(record.result_expires_at_ms())
        )?;
        let bytes = match chunked_value::reassemble(read.page.items)?.pop() {
            Some((item, bytes)) if !is_expired && item.modified == task.revision => bytes,
            _ => Bytes::new(),
        };
        let truncated_bytes = total_bytes.saturating_sub(bytes.len() as u64);
        Ok(Some(RetainedResult { bytes, truncated_bytes, is_complete: truncated_bytes == 0 }))
    }

    async fn has_deadline_passed(&self, time_ms: Option<i64>) -> Result<bool, KvError> {
        let Some(time_ms) = time_ms else { return Ok(false) };
        Ok(time_ms <= self.kv.client().time_ms().await?)
    }

    /// Returns the compare that holds while the task's record is the one that was written at `revision`.
    pub(crate) fn unchanged_compare(&self, revision: Revision) -> Compare {
        Compare::Modified(KeyRange::One(self.key(self.key_kinds.record_kind)), CompareOp::Equal, revision)
    }

    /// Replaces the record that was written at `replaced` and its result, or deletes them if `record` is `None`.
    /// `other_ops` join the last transaction. Returns the new revision, or `None` if the task has changed or a compare
    /// of `conditions` has failed.
    pub(crate) async fn write_if_unchanged(
        &self,
        conditions: Transaction,
        replaced: Revision,
        record: Option<&TaskRecord>,
        result: &[u8],
        other_ops: Vec<Op>,
    ) -> Result<Option<Revision>, KvError> {
        let conditions = conditions.when(self.unchanged_compare(replaced));
        let result_ops = if result.is_empty() {
            Some(vec![self.delete_result_op()])
        } else {
            chunked_value::write_chunks(&self.kv, &conditions, &self.key(self.key_kinds.result_kind), result)
                .await?
        };
        let Some(result_ops) = result_ops else { return Ok(None) };

        let ops = result_ops.into_iter().chain(self.record_update_ops(replaced, record)).chain(other_ops);
        let done = self.kv.transact(ops.fold(conditions, Transaction::then)).await?;
        Ok(done.failed_compare.is_none().then_some(done.revision))
    }

    /// Like [`TaskStore::write_if_unchanged`], without further conditions and without a result. Returns whether it was
    /// written.
    pub(crate) async fn replace_if_unchanged(
        &self,
        replaced: Revision,
        record: Option<&TaskRecord>,
    ) -> Result<bool, KvError> {
        Ok(self.write_if_unchanged(Transaction::new(), replaced, record, &[], Vec::new()).await?.is_some())
    }

    /// Records an operator's decision about `task`, which errors call `task_name`. The caller ensures that its work is
    /// not running. `conditions` and `other_ops` are those of [`TaskStore::write_if_unchanged`].
    pub(crate) async fn resolve(
        &self,
        task_name: &str,
        task: &StoredTask,
        resolution: TaskResolution,
        operator: &str,
        conditions: Transaction,
        other_ops: Vec<Op>,
    ) -> Result<(), TaskUpdateError> {
        let record = match task.record.clone() {
            Some(record) => record,
            // The task may have run after the backup. The new record is not bound to any work.
            None if self.kv.client().recovery().status().await?.is_some() => {
                TaskOptions::default().new_lost_record(Token(0), 0)
            }
            None => return Err(TaskUpdateError::NotFound(task_name.to_owned())),
        };
        let already_done = || Err(TaskUpdateError::AlreadyDone(task_name.to_owned()));
        let (state, result) = match resolution {
            TaskResolution::Again if record.is_done() => return already_done(),
            TaskResolution::Again => (StoredState::Reset(operator.to_owned()), Bytes::new()),
            TaskResolution::Done(None) if record.is_done() => return Ok(()),
            TaskResolution::Done(None) => (StoredState::Done(StoredResult::Absent), Bytes::new()),
            TaskResolution::Done(Some(result)) => {
                let is_complete = self.read_result(task).await?.is_some_and(|stored| stored.is_complete);
                if is_complete && record.state != StoredState::Done(StoredResult::Absent) {
                    return already_done();
                }
                if result.len() > CHUNKED_VALUE_BYTES_MAX {
                    return Err(TaskUpdateError::ResultTooLarge);
                }
                (StoredState::Done(StoredResult::Sized(result.len() as u64)), result)
            }
        };

        let record = TaskRecord { state, at_ms: self.kv.client().time_ms().await?, ..record };
        let written =
            self.write_if_unchanged(conditions, task.revision, Some(&record), &result, other_ops).await?;
        written.map(drop).ok_or_else(|| TaskUpdateError::Running(task_name.to_owned()))
    }

    /// Returns the operations that replace the record of the revision `replaced`, or that delete it.
    pub(crate) fn record_update_ops(&self, replaced: Revision, record: Option<&TaskRecord>) -> Vec<Op> {
        let mut ops = (self.key_kinds.index_update_ops)(self, replaced, record);
        ops.push(put_or_delete_op(self.key(self.key_kinds.record_kind), record));
        ops
    }

    pub(crate) fn delete_result_op(&self) -> Op {
        Op::delete(self.result_keys())
    }

    /// Returns the key of the result and those of its chunks, but not those of a task with a longer suffix.
    fn result_keys(&self) -> KeyRange {
        let key = self.key(self.key_kinds.result_kind);
        KeyRange::between(key.clone(), [&key[..], b"\x01"].concat())
    }
}
