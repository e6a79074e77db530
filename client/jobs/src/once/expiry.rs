//! Deletes expired tasks and results.
//!
//! An expired task or result counts as absent at once. Its keys are deleted later: after finishing a task, a client
//! looks at a few tasks with the same name prefix. The cost of this does not depend on the number of tasks.

use std::sync::{Mutex, MutexGuard, PoisonError};

use sequor_client::{
    Compare, CompareOp, KeyRange, KeyValue, Kv, KvError, RangeQuery, Transaction, stored::StoredValue,
};

use super::keys::{EXPIRY, task_store};
use crate::stored_types::{Timestamp, parse_name_and_suffix, put_or_delete_op};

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
    fn lock_paused_prefixes(&self) -> MutexGuard<'_, Vec<(String, i64)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_due(&self, prefix: &str, now_ms: i64) -> bool {
        !self.lock_paused_prefixes().iter().any(|(paused, until_ms)| paused == prefix && now_ms < *until_ms)
    }

    fn schedule_next_sweep(&self, prefix: &str, now_ms: i64, next_expiry_ms: i64) {
        let mut paused = self.lock_paused_prefixes();
        paused.retain(|(other, until_ms)| other != prefix && now_ms < *until_ms);
        if paused.len() < PAUSED_PREFIXES_MAX {
            paused.push((prefix.to_owned(), next_expiry_ms.min(now_ms + SWEEP_PAUSE_MS)));
        }
    }
}

/// Deletes a few expired results and tasks with the same name prefix as the task `name`. It looks at the first names in
/// sort order, which are the oldest if names increase over time, and at the names from `name` on.
pub(super) async fn sweep_expired_tasks(kv: &Kv, name: &str, now_ms: i64) -> Result<(), KvError> {
    let prefix_until = |slash: Option<usize>| &name[..slash.map_or(0, |at| at + 1)];
    let top_level = prefix_until(name.find('/'));
    let schedule = kv.client().extension_state::<SweepSchedule>();
    if !schedule.is_due(top_level, now_ms) {
        return Ok(());
    }

    let next_expiry_ms = match sweep_prefix(kv, top_level, name, now_ms).await {
        // If an ACL denies the top-level prefix, try the narrowest one.
        Err(error) if error.rejection().is_some() => {
            sweep_prefix(kv, prefix_until(name.rfind('/')), name, now_ms).await
        }
        swept => swept,
    }?;
    schedule.schedule_next_sweep(top_level, now_ms, next_expiry_ms);
    Ok(())
}

/// Returns the earliest expiry that it has seen, including those that have passed.
async fn sweep_prefix(kv: &Kv, prefix: &str, name: &str, now_ms: i64) -> Result<i64, KvError> {
    let keys = EXPIRY.range_for_name_prefix(prefix);
    let read = |keys| kv.range(RangeQuery::new(keys).limit(TASKS_PER_SWEEP_MAX));
    let (behind, first) =
        tokio::try_join!(read(keys.remaining_from(&EXPIRY.key(name), false)), read(keys.clone()))?;
    let mut items = first.page.items;
    items.extend(behind.page.items);
    items.sort_unstable_by_key(|item| item.modified);
    items.dedup_by_key(|item| item.modified);

    let mut earliest_ms = i64::MAX;
    for item in items {
        // An undecodable task is kept, and `sequor check` reports it.
        let Ok(Timestamp(expiry_ms)) = Timestamp::decode(&item) else { continue };
        if expiry_ms <= now_ms {
            match delete_expired(kv, &item).await {
                Err(KvError::Decode(_)) => continue,
                deleted => deleted?,
            }
        }
        earliest_ms = earliest_ms.min(expiry_ms);
    }
    Ok(earliest_ms)
}

/// Deletes the task of an expiry key if it has expired, and otherwise its result.
async fn delete_expired(kv: &Kv, expiry: &KeyValue) -> Result<(), KvError> {
    let store = task_store(kv.clone(), parse_name_and_suffix(expiry)?.0);
    let task = store.read().await?;
    let is_due = Compare::Modified(KeyRange::One(expiry.key.clone()), CompareOp::Equal, expiry.modified);
    let ops = match task.record {
        Some(record) => {
            vec![put_or_delete_op(expiry.key.clone(), record.expires_at_ms().map(Timestamp).as_ref())]
        }
        None => store.record_update_ops(task.revision, None),
    };
    let txn = Transaction::new().when(is_due).then(store.delete_result_op());
    kv.transact(ops.into_iter().fold(txn, Transaction::then)).await.map(drop)
}
