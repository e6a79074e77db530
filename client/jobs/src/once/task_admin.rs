//! Lists, resolves and deletes tasks. None of this needs the work, so it applies to the tasks of every front end.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use sequor_client::{
    Client, KeyValue, Kv, KvError, Listing, RangeQuery, Transaction,
    stored::{DecodeError, KeyKind, is_valid_object_name},
};

use super::{
    RunOnceBuilder,
    keys::{NAMESPACE, OPEN_TASK, TASKS, task_store},
};
use crate::{
    stored_types::parse_name_and_suffix,
    task::{StoredState, StoredTask, TaskRecord, TaskResolution, TaskState, TaskSummary, TaskUpdateError},
};

/// Number of tasks that [`delete_tasks`] deletes concurrently.
const DELETES_IN_FLIGHT_MAX: u32 = 256;

/// The result of [`delete_tasks`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeletedTasks {
    /// Number of tasks that were deleted.
    pub deleted: u64,
    /// Number of tasks that were kept, because they are running, have an unknown outcome, or cannot be decoded.
    pub kept_count: u64,
}

impl RunOnceBuilder {
    /// Records an operator's decision about a task that is not done. It uses only the name of this builder, and runs
    /// nothing. Resolving a done task as done changes nothing, except that it supplies a result if none is stored.
    ///
    /// # Errors
    ///
    /// - [`TaskUpdateError::NotFound`] if the task does not exist.
    /// - [`TaskUpdateError::Running`] if the work is running, or the task changes during the call.
    /// - [`TaskUpdateError::AlreadyDone`] if the task is done.
    /// - [`TaskUpdateError::ResultTooLarge`] if the result exceeds 16 MiB.
    /// - [`TaskUpdateError::Kv`] if a request fails.
    pub async fn resolve(&self, resolution: TaskResolution) -> Result<(), TaskUpdateError> {
        let task = self.read_idle_task().await?;
        self.task_store()
            .resolve(
                &self.options.display_name,
                &task,
                resolution,
                "an operator",
                Transaction::new(),
                Vec::new(),
            )
            .await
    }

    /// Deletes the task and its result, so that the next call runs its work as a new task. It uses only the name of
    /// this builder. A task that cannot be decoded is deleted too, unless a client holds its lock.
    ///
    /// # Errors
    ///
    /// - [`TaskUpdateError::NotFound`] if the task does not exist.
    /// - [`TaskUpdateError::Running`] if the work is running, or the task changes during the call.
    /// - [`TaskUpdateError::Unknown`] if the task's outcome is unknown. Resolve it first.
    /// - [`TaskUpdateError::Kv`] if a request fails.
    pub async fn delete(&self) -> Result<(), TaskUpdateError> {
        let task = match self.read_idle_task().await {
            Err(TaskUpdateError::Kv(KvError::Decode(_))) => return self.delete_undecodable().await,
            task => task?,
        };
        let record =
            task.record.ok_or_else(|| TaskUpdateError::NotFound(self.options.display_name.clone()))?;
        if record.is_running_or_unknown() {
            return Err(TaskUpdateError::Unknown(Box::new(self.options.unknown_outcome(&record))));
        }

        let is_deleted = self.task_store().replace_if_unchanged(task.revision, None).await?;
        if is_deleted { Ok(()) } else { Err(TaskUpdateError::Running(self.options.display_name.clone())) }
    }

    async fn delete_undecodable(&self) -> Result<(), TaskUpdateError> {
        let store = self.task_store();
        let name = || self.options.display_name.clone();
        let item = store.kv.get(store.key(TASKS.record_kind)).await?;
        let item = item.ok_or_else(|| TaskUpdateError::NotFound(name()))?;
        let is_idle = self.client.locks().holders(&self.lock_name()).await?.is_empty();
        let is_deleted = is_idle && store.replace_if_unchanged(item.modified, None).await?;
        if is_deleted { Ok(()) } else { Err(TaskUpdateError::Running(name())) }
    }

    /// Reads a task whose work is not running.
    async fn read_idle_task(&self) -> Result<StoredTask, TaskUpdateError> {
        if !is_valid_object_name(&self.options.display_name) {
            return Err(TaskUpdateError::NotFound(self.options.display_name.clone()));
        }

        let task = self.task_store().read().await?;
        let Some(record) = &task.record else { return Ok(task) };
        let holders = self.client.locks().holders(&self.lock_name()).await?;
        let has_worker = holders.iter().any(|holder| holder.token.is_some_and(|it| it.0 == record.token));
        if record.state == StoredState::Running && has_worker {
            return Err(TaskUpdateError::Running(self.options.display_name.clone()));
        }
        Ok(task)
    }
}

/// Returns the tasks whose names start with `prefix`, ordered by name.
///
/// # Errors
///
/// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
pub async fn list_tasks(client: &Client, prefix: &str) -> Result<Listing<TaskSummary>, KvError> {
    let mut tasks = read_task_summaries(client, TASKS.record_kind, prefix).await?;
    let now_ms = client.time_ms().await?;
    tasks.items.retain(|task| task.expires_ms.is_none_or(|expires_ms| now_ms < expires_ms));
    Ok(tasks)
}

/// Returns the tasks with an unknown outcome whose names start with `prefix`, ordered by name. The cost does not depend
/// on the number of tasks that are done.
///
/// # Errors
///
/// Fails under the same conditions as [`list_tasks`].
pub async fn unknown_tasks(client: &Client, prefix: &str) -> Result<Listing<TaskSummary>, KvError> {
    let mut tasks = read_task_summaries(client, OPEN_TASK, prefix).await?;
    tasks.items.retain(|task| matches!(task.state, TaskState::Unknown(_)));
    Ok(tasks)
}

async fn read_task_summaries(
    client: &Client,
    kind: KeyKind,
    prefix: &str,
) -> Result<Listing<TaskSummary>, KvError> {
    let kv = client.kv();
    let items = kv.all(RangeQuery::new(kind.range_for_name_prefix(prefix))).await?.page.items;
    if items.is_empty() {
        return Ok(Listing::default());
    }

    let holders = client.locks().holders_with_prefix(&NAMESPACE.lock_name(prefix)).await?;
    let tokens: BTreeSet<_> = holders.items.iter().filter_map(|(_, holder)| Some(holder.token?.0)).collect();
    // A task that has ended between the two reads has no lock either, but its worker is not lost.
    let open = kv.all(RangeQuery::new(OPEN_TASK.range_for_name_prefix(prefix)).keys_only()).await?.page.items;
    let still_open: BTreeSet<_> = open.iter().map(|item| item.modified).collect();
    let summary = |item: &KeyValue| -> Result<_, DecodeError> {
        let record = TaskRecord::from_item(item)?;
        let has_worker = tokens.contains(&record.token) || !still_open.contains(&item.modified);
        Ok(record.into_summary(parse_name_and_suffix(item)?.0, item.modified, has_worker))
    };
    let mut tasks: Listing<_> = items.iter().map(summary).collect();
    tasks.decode_errors.extend(holders.decode_errors);
    Ok(tasks)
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

    let kv = client.kv();
    let mut counts = DeletedTasks::default();
    let mut keys = TASKS.record_kind.range_for_name_prefix(prefix);
    loop {
        let items = kv.range(RangeQuery::new(keys.clone()).limit(DELETES_IN_FLIGHT_MAX)).await?.page.items;
        let Some(last) = items.last() else { return Ok(counts) };
        keys = keys.remaining_from(&[&last.key[..], b"\0"].concat().into(), false);
        let deletes: Vec<_> =
            items.into_iter().map(|item| delete_if_outcome_known(kv.clone(), item)).collect();
        for is_deleted in try_join_all(deletes).await? {
            if is_deleted {
                counts.deleted += 1;
            } else {
                counts.kept_count += 1;
            }
        }
    }
}

async fn delete_if_outcome_known(kv: Kv, item: KeyValue) -> Result<bool, KvError> {
    let (Ok((name, _)), Ok(record)) = (parse_name_and_suffix(&item), TaskRecord::from_item(&item)) else {
        return Ok(false);
    };
    let store = task_store(kv, name);
    Ok(!record.is_running_or_unknown() && store.replace_if_unchanged(item.modified, None).await?)
}
