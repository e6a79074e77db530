//! Lists, resolves and deletes tasks. None of this needs the work, so it applies to the tasks of every front end.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::try_join_all;
use sequor_client::{
    Client, KeyValue, KvError, RangeQuery, protocol::Revision, reserved_keys::is_valid_name,
};

use super::{
    RunOnceBuilder, TaskUpdateError,
    attempt::WORKER_LOST_REASON,
    task_store::{
        OPEN_KIND, RECORD_KIND, StoredResult, StoredState, TaskRecord, TaskStore, keys_with_prefix,
        lock_prefix, task_name,
    },
};
use crate::CHUNKED_VALUE_BYTES_MAX;

/// Number of tasks that [`delete_tasks`] deletes concurrently.
const DELETES_IN_FLIGHT_MAX: u32 = 256;

/// An operator's decision about a task whose outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskResolution {
    /// The work took effect. Later calls return this result, if any.
    Done(Option<Bytes>),
    /// The work did not take effect. The next call runs its work without a check, even with other arguments.
    Again,
}

/// The state of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskState {
    /// A worker is running the work.
    Running,
    /// The work ended for this reason, and may or may not have taken effect.
    Unknown(String),
    /// The work failed for this reason, and may run again.
    Failed(String),
    /// The work took effect.
    Done,
}

/// The summary of a task, as returned by [`list_tasks`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskSummary {
    /// The name of the task.
    pub name: String,
    /// The state of the task.
    pub state: TaskState,
    /// When the task's state was last recorded, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The worker that started the last attempt.
    pub worker: String,
    /// When the name expires, in milliseconds since the Unix epoch.
    pub expires_ms: Option<i64>,
}

/// The result of [`delete_tasks`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeletedTasks {
    /// Number of tasks that were deleted.
    pub deleted: u64,
    /// Number of tasks that were kept, because they are running or their outcome is unknown.
    pub kept: u64,
}

impl RunOnceBuilder {
    /// Records an operator's decision about a task that is not done. It uses only the name of this builder, and runs
    /// nothing. Resolving a done task as done changes nothing, except that it supplies a result if none was recorded.
    ///
    /// # Errors
    ///
    /// - [`TaskUpdateError::NotFound`] if the task does not exist.
    /// - [`TaskUpdateError::Running`] if the work is running, or the task changes during the call.
    /// - [`TaskUpdateError::AlreadyDone`] if the task is done.
    /// - [`TaskUpdateError::ResultTooLarge`] if the result exceeds [`CHUNKED_VALUE_BYTES_MAX`].
    /// - [`TaskUpdateError::Kv`] if a request fails.
    pub async fn resolve(&self, resolution: TaskResolution) -> Result<(), TaskUpdateError> {
        let (record, revision) = self.read_idle().await?;
        let (state, result) = match (&record.state, resolution) {
            (StoredState::Done(_), TaskResolution::Done(None)) => return Ok(()),
            (StoredState::Done(StoredResult::Stored | StoredResult::Empty), _)
            | (StoredState::Done(_), TaskResolution::Again) => {
                return Err(TaskUpdateError::AlreadyDone(self.name.clone()));
            }
            (_, TaskResolution::Done(Some(result))) if result.len() > CHUNKED_VALUE_BYTES_MAX => {
                return Err(TaskUpdateError::ResultTooLarge);
            }
            (_, TaskResolution::Done(Some(result))) => (StoredState::Done(StoredResult::of(&result)), result),
            (_, TaskResolution::Done(None)) => (StoredState::Done(StoredResult::Absent), Bytes::new()),
            (_, TaskResolution::Again) => (StoredState::Reset, Bytes::new()),
        };
        let record = TaskRecord { state, at_ms: self.client.time_ms().await?, ..record };
        self.replace_idle(revision, Some(&record), &result).await
    }

    /// Deletes the task and its result, so that the next call runs its work as a new task. It uses only the name of
    /// this builder.
    ///
    /// # Errors
    ///
    /// - [`TaskUpdateError::NotFound`] if the task does not exist.
    /// - [`TaskUpdateError::Running`] if the work is running, or the task changes during the call.
    /// - [`TaskUpdateError::Unknown`] if the task's outcome is unknown. Resolve it first.
    /// - [`TaskUpdateError::Kv`] if a request fails.
    pub async fn delete(&self) -> Result<(), TaskUpdateError> {
        let (record, revision) = self.read_idle().await?;
        if record.is_open() {
            return Err(TaskUpdateError::Unknown(Box::new(record.unknown_outcome(&self.name))));
        }
        self.replace_idle(revision, None, &[]).await
    }

    /// Reads a task whose work is not running.
    async fn read_idle(&self) -> Result<(TaskRecord, Revision), TaskUpdateError> {
        let (store, not_found) = (self.store(), || TaskUpdateError::NotFound(self.name.clone()));
        if !is_valid_name(&self.name) {
            return Err(not_found());
        }
        let task = store.read().await?;
        let record = task.record.ok_or_else(not_found)?;
        let holders = self.client.holders(&store.lock_name()).await?;
        let has_worker = holders.iter().any(|holder| holder.token.is_some_and(|it| it.0 == record.token));
        if record.state == StoredState::Running && has_worker {
            return Err(TaskUpdateError::Running(self.name.clone()));
        }
        Ok((record, task.revision))
    }

    async fn replace_idle(
        &self,
        revision: Revision,
        record: Option<&TaskRecord>,
        result: &[u8],
    ) -> Result<(), TaskUpdateError> {
        let written = self.store().replace(revision, record, result).await?;
        written.map(drop).ok_or_else(|| TaskUpdateError::Running(self.name.clone()))
    }
}

/// Returns the tasks whose names start with `prefix`, ordered by name.
///
/// # Errors
///
/// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
/// [`KvError::Unreadable`] if a task cannot be decoded.
pub async fn list_tasks(client: &Client, prefix: &str) -> Result<Vec<TaskSummary>, KvError> {
    let mut tasks = summaries(client, RECORD_KIND, prefix).await?;
    let now_ms = client.time_ms().await?;
    tasks.retain(|task| task.expires_ms.is_none_or(|expires_ms| now_ms < expires_ms));
    Ok(tasks)
}

/// Returns the tasks with an unknown outcome whose names start with `prefix`, ordered by name. The cost does not depend
/// on the number of tasks that are done.
///
/// # Errors
///
/// Fails under the same conditions as [`list_tasks`].
pub async fn unknown_tasks(client: &Client, prefix: &str) -> Result<Vec<TaskSummary>, KvError> {
    let mut tasks = summaries(client, OPEN_KIND, prefix).await?;
    tasks.retain(|task| matches!(task.state, TaskState::Unknown(_)));
    Ok(tasks)
}

async fn summaries(client: &Client, kind: &str, prefix: &str) -> Result<Vec<TaskSummary>, KvError> {
    let kv = client.kv();
    let items = kv.all(RangeQuery::new(keys_with_prefix(kind, prefix))).await?.page.items;
    if items.is_empty() {
        return Ok(Vec::new());
    }
    let holders = client.held_locks(&lock_prefix(prefix)).await?;
    let tokens: BTreeSet<_> = holders.iter().filter_map(|(_, holder)| Some(holder.token?.0)).collect();
    // A task that has ended between the two reads has no lock either, but its worker is not lost.
    let open = kv.all(RangeQuery::new(keys_with_prefix(OPEN_KIND, prefix)).keys_only()).await?.page.items;
    let still_open: BTreeSet<_> = open.iter().map(|item| item.modified).collect();
    let summary = |item: &KeyValue| {
        let record = TaskRecord::decode(item)?;
        let (expires_ms, at_ms) = (record.expires_ms(), record.at_ms);
        let state = match record.state {
            StoredState::Running
                if !tokens.contains(&record.token) && still_open.contains(&item.modified) =>
            {
                TaskState::Unknown(WORKER_LOST_REASON.to_owned())
            }
            StoredState::Running => TaskState::Running,
            StoredState::Unknown(reason) => TaskState::Unknown(reason),
            StoredState::Failed(reason) => TaskState::Failed(reason),
            StoredState::Reset => TaskState::Failed("an operator resolved it as not done".to_owned()),
            StoredState::Done(_) => TaskState::Done,
        };
        Ok(TaskSummary { name: task_name(&item.key), state, at_ms, worker: record.worker, expires_ms })
    };
    items.iter().map(summary).collect()
}

/// Deletes the tasks whose names start with `prefix`, except those that are running or have an unknown outcome. The
/// next call with a deleted name runs its work as a new task.
///
/// # Errors
///
/// Returns [`TaskUpdateError::EmptyPrefix`] if `prefix` is empty, and [`TaskUpdateError::Kv`] if a request fails. Some
/// tasks may then have been deleted.
pub async fn delete_tasks(client: &Client, prefix: &str) -> Result<DeletedTasks, TaskUpdateError> {
    if prefix.is_empty() {
        return Err(TaskUpdateError::EmptyPrefix);
    }
    let (kv, mut counts) = (client.kv(), DeletedTasks::default());
    let mut keys = keys_with_prefix(RECORD_KIND, prefix);
    loop {
        let items = kv.range(RangeQuery::new(keys.clone()).limit(DELETES_IN_FLIGHT_MAX)).await?.page.items;
        let Some(last) = items.last() else { return Ok(counts) };
        keys = keys.remaining_from(&[&last.key[..], b"\0"].concat().into(), false);
        let deletes: Vec<_> = items
            .into_iter()
            .map(|item| delete_if_closed(TaskStore::new(kv.clone(), &task_name(&item.key)), item))
            .collect();
        for is_deleted in try_join_all(deletes).await? {
            *(if is_deleted { &mut counts.deleted } else { &mut counts.kept }) += 1;
        }
    }
}

async fn delete_if_closed(store: TaskStore, item: KeyValue) -> Result<bool, KvError> {
    Ok(!TaskRecord::decode(&item)?.is_open() && store.replace(item.modified, None, &[]).await?.is_some())
}
