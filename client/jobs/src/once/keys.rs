//! The keys of `once`. `stored-values.md` specifies them.

use sequor_client::{
    Kv, Op,
    protocol::Revision,
    stored::{KeyKind, Namespace},
};

use crate::{
    stored_types::{Timestamp, put_or_delete_op},
    task::{TaskKinds, TaskRecord, TaskStore},
};

pub(crate) const NAMESPACE: Namespace = Namespace::new("once");
pub(crate) const TASKS: TaskKinds = TaskKinds::new(NAMESPACE, index_update_ops);
/// A copy of a task's record while the task is running or unknown, so that a health check scans no finished tasks.
pub(crate) const OPEN_TASK: KeyKind = NAMESPACE.kind("open-task");
/// When the result or the task can be deleted.
pub(crate) const EXPIRY: KeyKind = NAMESPACE.kind("expiry");

pub(super) fn task_store(kv: Kv, name: &str) -> TaskStore {
    TaskStore::new(kv, TASKS, name, String::new())
}

fn index_update_ops(store: &TaskStore, _replaced: Revision, record: Option<&TaskRecord>) -> Vec<Op> {
    let expiry_ms = record
        .and_then(|record| record.result_expires_at_ms().into_iter().chain(record.expires_at_ms()).min());
    vec![
        put_or_delete_op(store.key(OPEN_TASK), record.filter(|record| record.is_running_or_unknown())),
        put_or_delete_op(store.key(EXPIRY), expiry_ms.map(Timestamp).as_ref()),
    ]
}
