//! The keys of jobs. `stored-values.md` specifies them.

use sequor_client::{
    KeyRange, Kv, Op,
    protocol::Revision,
    stored::{KeyKind, Namespace, StoredValue},
};

use super::{JobRunRecord, JobRunState};
use crate::task::{StoredState, TaskKinds, TaskRecord, TaskStore};

pub(crate) const NAMESPACE: Namespace = Namespace::new("job");
pub(crate) const TASKS: TaskKinds = TaskKinds::new(NAMESPACE, index_update_ops);
/// The summary of a run, so that a listing of runs reads no steps.
pub(crate) const RUN: KeyKind = NAMESPACE.kind("run");
/// A copy of each record of a step. No decision depends on these copies.
pub(crate) const HISTORY: KeyKind = NAMESPACE.kind("history");
/// Marks a run as cancelled.
pub(super) const CANCELLATION: KeyKind = NAMESPACE.kind("cancellation");

pub(super) fn task_store(kv: Kv, job: &str, run: &str, step: &str) -> TaskStore {
    TaskStore::new(kv, TASKS, job, format!("{run}\0{step}"))
}

/// Returns the keys of one kind of all steps of a run.
pub(super) fn step_keys(kind: KeyKind, job: &str, run: &str) -> KeyRange {
    KeyRange::prefix(kind.key_with_suffix(job, format!("{run}\0")))
}

/// Returns the name of a run's lock. The run id is percent-encoded, because a job name can also contain slashes.
pub(super) fn lock_name(job: &str, run: &str) -> String {
    let run = run.replace('%', "%25").replace('/', "%2F");
    NAMESPACE.lock_name(&format!("{job}/{run}"))
}

fn index_update_ops(store: &TaskStore, replaced: Revision, record: Option<&TaskRecord>) -> Vec<Op> {
    let Some(record) = record else { return Vec::new() };
    let (run, step) =
        store.key_suffix.split_once('\0').expect("`task_store` has joined the run and the step");
    let step = step.to_owned();
    let state = match &record.state {
        StoredState::Failed(reason) => JobRunState::Failed { step, reason: reason.clone() },
        StoredState::Unknown(reason) => {
            JobRunState::Failed { step, reason: format!("{reason}; its outcome is unknown") }
        }
        StoredState::Running | StoredState::Reset(_) | StoredState::Done(_) => {
            JobRunState::InProgress { step }
        }
    };

    let summary = JobRunRecord { at_ms: record.at_ms, state, worker: record.worker.clone() };
    let history_key =
        HISTORY.key_with_suffix(&store.key_name, format!("{}\0{:016x}", store.key_suffix, replaced.0));
    vec![
        Op::put(RUN.key_with_suffix(&store.key_name, run), summary.encode()),
        Op::put(history_key, record.encode()),
    ]
}
