//! What a cluster stores about its restore and its backups. Both values are short enough for the brokers to keep in
//! memory, because the leader reads them for its metrics.

use serde::{Deserialize, Serialize};

use super::StoredValue;
use crate::BrokerId;

/// The precautions of a restored cluster, which does not know what the old cluster did after the backup. A restore
/// writes this value, and so does a leader that learns of lost commits. An operator deletes it to finish the
/// recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryState {
    /// Ids and tasks are known up to this time, in milliseconds since the Unix epoch.
    pub known_until_ms: u64,
    /// Whether the id sequences are paused, apart from those that an operator has resumed by name.
    pub are_ids_paused: bool,
    /// Number of ids that a new sequence skips after its start value, because the old cluster may have used its name.
    pub skipped_ids: u64,
    /// Whether the work of tasks may start.
    pub tasks: TaskRecovery,
    /// The broker that has proved that the cluster has lost committed entries, or `None` after a restore. With such a
    /// broker, `known_until_ms` is the time of that proof.
    pub lost_commits_holder: Option<BrokerId>,
}

impl StoredValue for RecoveryState {
    const FORMAT: u8 = 1;
}

impl RecoveryState {
    /// Returns whether ids or tasks wait for an operator.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.are_ids_paused || self.tasks == TaskRecovery::Paused
    }
}

/// How a restored cluster treats a task that is not recorded as done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskRecovery {
    /// The task does not start.
    Paused,
    /// The task runs its check first, if it has one.
    CheckFirst,
    /// The task runs as in any other cluster.
    Unchecked,
}

/// The newest backup that a client has reported as complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    /// The backup has all writes up to this cluster time, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The index of its last log entry.
    pub last_index: u64,
}

impl StoredValue for LastBackup {
    const FORMAT: u8 = 1;
}
