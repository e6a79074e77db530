//! Turns the state of a cluster into the initial state of a new cluster, as in a restore from a backup.
//!
//! The old cluster may have kept running after the backup, and what it did is unknown:
//!
//! | in the old cluster | in the new cluster |
//! |---|---|
//! | sessions of writers and locks | have ended, and their keys are deleted |
//! | other leases, such as those of keys with a TTL | keep their remaining time, and cannot be renewed |
//! | members of groups, and unconfirmed ranges of ids | are deleted |
//! | open staged transactions | have failed |
//! | fencing tokens (which are revisions), session and producer ids | continue at [`first_revision_at`] |
//! | id sequences and tasks | are paused: see [`RecoveryState`] |
//!
//! A running cluster that has lost committed entries pauses its ids and tasks in the same way.

use std::collections::BTreeSet;

use bytes::Bytes;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    BrokerId, KeyRange, ProducerId, Revision, SessionPurpose, Token, any_kind,
    stored::{Counter, KeyKind, Namespace, RecoveryState, ReservedKey, StoredValue, TaskRecovery, kinds},
};

use super::initial_state::{ClusterWideSettings, InitialClusterConfig, InitialConfigError, Member};
use crate::{
    keys::kv::{KeyWrite, version_encoding::StoredValueRef},
    ops::{Commit, EntryEffect, LoggedOp},
    state_machine::StateMachine,
};

/// No cluster creates this many revisions in a millisecond.
const REVISIONS_PER_MS: u64 = 1 << 13;
/// 2020-01-01, in milliseconds since the Unix epoch. Counting from then, revisions and ids stay below 2^53, the limit
/// of exact JSON numbers, for 34 years.
const REVISION_EPOCH_MS: u64 = 1_577_836_800_000;
/// The reserved keys that are only valid in the cluster that wrote them.
const DELETED_KINDS: [KeyKind; 5] = [
    kinds::GROUP_MEMBER,
    kinds::GROUP_COORDINATOR,
    kinds::ID_RESERVATION,
    kinds::ID_RESUMED,
    kinds::LAST_BACKUP,
];

/// Returns the first revision of a cluster that is restored at this time, in milliseconds since the Unix epoch.
///
/// It depends on nothing else, and grows faster than any cluster's revision. It is therefore above every fencing token
/// that was issued until then, whichever backup each cluster came from.
#[must_use]
pub fn first_revision_at(now_ms: u64) -> Revision {
    Revision(now_ms.saturating_sub(REVISION_EPOCH_MS).saturating_mul(REVISIONS_PER_MS))
}

/// The result of [`StateMachine::end_process_sessions`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EndedSessions {
    /// Number of sessions that have ended.
    pub count: usize,
    /// Number of the users' keys that were attached to them.
    pub deleted_key_count: usize,
}

impl StateMachine {
    /// Returns the current keys of one kind, in ascending order.
    pub fn keys_of_kind(&self, kind: KeyKind) -> impl Iterator<Item = Bytes> {
        self.kv.iter_live_of_kind(kind).map(|(key, _)| key)
    }

    /// Returns the revision that created a current key.
    #[must_use]
    pub fn create_revision(&self, key: &[u8]) -> Option<Revision> {
        self.kv.get(key, self.kv.revision()).map(|version| version.create_revision)
    }

    /// Returns the value of a key, if it is in memory and is a `T`.
    #[must_use]
    pub fn inline_value<T: StoredValue>(&self, key: &[u8]) -> Option<T> {
        let StoredValueRef::Inline(value) = self.kv.get(key, self.kv.revision())?.value else { return None };
        T::from_bytes(value).ok()
    }

    /// Ends the sessions that stand for a live process. That process may have given up their locks and keys after the
    /// backup, and must not keep them alive again. A user's lease can stand for a process or for expiring data, so it
    /// keeps its keys until it expires.
    pub fn end_process_sessions(&mut self, point_log_time_ms: u64) -> EndedSessions {
        let fence_holders: BTreeSet<_> = self.fences.holder_leases().collect();
        let mut ended = EndedSessions::default();
        for (id, session) in self.sessions.clone().iter_from(ProducerId(0)) {
            let op = self.build_end_session_op(id, true);
            let user_key_count = self.kv.lease_keys(id, b"\x01").count();
            let is_expiring_data = session.purpose == SessionPurpose::Lease
                && !fence_holders.contains(&id)
                && user_key_count == op.key_deletions.len();
            inject_bug!(RestoreKeepsSessions, continue);
            if is_expiring_data {
                self.sessions.end_renewals(id, point_log_time_ms);
            } else {
                ended.count += 1;
                ended.deleted_key_count += user_key_count;
                self.apply_unchecked(&EntryEffect::EndSession(LoggedOp { op, leader_assignment: () }));
            }
        }
        ended
    }

    /// Returns what a point-in-time restore keeps of a later transaction, because it records effects outside the
    /// cluster: allocated ids, the sequences that were created after `point`, and the writes in `namespaces`. A
    /// transaction that only deletes such keys records nothing, and may be the mistake.
    #[must_use]
    pub fn irreversible_writes(&self, point: &Self, later: &Commit, namespaces: &[String]) -> Option<Commit> {
        let mut unread = &later.concatenated_values[..];
        let mut writes = Vec::new();
        let mut values = Vec::new();
        for write in &later.key_writes {
            let value = unread.split_off(..write.value_bytes())?;
            if self.is_irreversible(point, write, value, namespaces) {
                writes.push(write.clone());
                values.extend_from_slice(value);
            }
        }

        let has_put = writes.iter().any(|write| matches!(write, KeyWrite::Put { .. }));
        has_put.then(|| Commit::new_internal(later.base_revision, writes, values.into()))
    }

    fn is_irreversible(&self, point: &Self, write: &KeyWrite, value: &[u8], namespaces: &[String]) -> bool {
        let is_kept = |key: &[u8]| namespaces.iter().any(|namespace| is_in_namespace(key, namespace));
        match write {
            KeyWrite::Put { lease: Some(_), .. } => false,
            KeyWrite::Put { key, .. } if kinds::ID_COUNTER.contains(key) => {
                let current = self.inline_value(key).map(|Counter(next)| next);
                Counter::from_bytes(value).is_ok_and(|Counter(next)| Some(next) > current)
            }
            KeyWrite::Put { key, .. } if is_in_namespace(key, Namespace::IDS.as_str()) => {
                let is_new =
                    |key: ReservedKey<'_>| point.kv.mod_revision(&kinds::ID_COUNTER.key(key.name)).is_none();
                kinds::ID_ALLOCATION.contains(key) || ReservedKey::parse(key).is_some_and(is_new)
            }
            KeyWrite::Put { key, .. } | KeyWrite::Delete { keys: KeyRange::One(key), .. } => is_kept(key),
            KeyWrite::Delete { keys: keys @ KeyRange::Between { from, .. }, .. } => {
                is_kept(from) && any_kind::range_without_kind(keys).is_some()
            }
        }
    }

    /// Returns the state of the unfinished recovery, if there is one.
    #[must_use]
    pub fn recovery_state(&self) -> Option<RecoveryState> {
        self.inline_value(&kinds::RECOVERY_STATE.key(kinds::CLUSTER))
    }

    /// Returns the recovery state of a cluster that is restored from this one, whose log is known up to this time.
    #[must_use]
    pub fn next_recovery_state(&self, known_until_ms: u64) -> RecoveryState {
        let earlier = self.recovery_state();
        RecoveryState {
            known_until_ms: earlier
                .filter(RecoveryState::is_paused)
                .map_or(known_until_ms, |it| it.known_until_ms),
            are_ids_paused: true,
            skipped_ids: earlier.map_or(0, |earlier| earlier.skipped_ids),
            tasks: TaskRecovery::Paused,
            lost_commits_holder: None,
        }
    }

    /// Returns the transaction that starts the recovery, and deletes the reserved keys that are no longer valid.
    #[must_use]
    pub fn build_recovery_commit(&self, recovery: RecoveryState) -> Commit {
        recovery_commit(self.kv.revision(), self.deletions_of(&DELETED_KINDS), recovery)
    }

    /// Returns whether ids and tasks are both paused because of lost commits.
    #[must_use]
    pub fn is_paused_after_lost_commits(&self) -> bool {
        self.recovery_state().is_some_and(|state| {
            state.lost_commits_holder.is_some() && state.are_ids_paused && state.tasks == TaskRecovery::Paused
        })
    }

    /// Returns the effects of one entry that starts a recovery, because `holder` has committed entries that this state
    /// lacks. An earlier recovery's key is deleted first, because clients compare the revision that created it.
    #[must_use]
    pub fn build_lost_commits_effects(&self, holder: BrokerId) -> Vec<EntryEffect> {
        let recovery = RecoveryState {
            known_until_ms: self.entry_wall_ms(),
            lost_commits_holder: Some(holder),
            ..self.next_recovery_state(0)
        };
        let revision = self.kv.revision();
        let deletions = self.deletions_of(&[kinds::ID_RESUMED, kinds::RECOVERY_STATE]);
        let mut commits = Vec::new();
        if !deletions.is_empty() {
            commits.push(Commit::new_internal(revision, deletions, Bytes::new()));
        }
        // In a transaction of its own, the deletion of a reservation would count as its confirmation.
        let reservations = self.deletions_of(&[kinds::ID_RESERVATION]);
        commits.push(recovery_commit(revision.plus(commits.len() as u64), reservations, recovery));
        commits.into_iter().map(|op| EntryEffect::Commit(LoggedOp { op, leader_assignment: () })).collect()
    }

    /// Returns the writes that delete all existing keys of these kinds.
    fn deletions_of(&self, kinds: &[KeyKind]) -> Vec<KeyWrite> {
        let delete = |kind: &KeyKind| {
            let keys = kind.all_keys();
            let count = self.kv.count_in_range(&keys) as u64;
            (count > 0).then_some(KeyWrite::Delete { count, keys })
        };
        kinds.iter().filter_map(delete).collect()
    }

    /// Returns the last time at which [`first_revision_at`] would repeat a revision or a producer id of this cluster.
    #[must_use]
    pub fn highest_token_time_ms(&self) -> u64 {
        REVISION_EPOCH_MS + self.kv.revision().0.max(self.id_counter.0) / REVISIONS_PER_MS
    }

    /// Gives this state the members of a new cluster, fails its open transactions, and makes revisions and producer
    /// ids continue at `revision`.
    ///
    /// # Errors
    /// Returns [`InitialConfigError`] if [`InitialClusterConfig::new`] rejects the members.
    pub fn start_timeline(
        &mut self,
        members: Vec<Member>,
        revision: Revision,
    ) -> Result<(), InitialConfigError> {
        let settings =
            ClusterWideSettings { feature_level: self.feature_level, ..*self.initial_config.settings() };
        let first = Self::new(&InitialClusterConfig::new(members, settings)?);
        self.initial_config = first.initial_config;
        self.initial_config_hash = first.initial_config_hash;
        self.members = first.members;
        self.members_hash = first.members_hash;

        self.fail_open_transactions();
        self.id_counter = Token(revision.0);
        self.kv.set_initial_revision(revision);
        Ok(())
    }
}

/// Returns the transaction after `revision` that applies `writes`, and creates the key of the recovery.
fn recovery_commit(revision: Revision, mut writes: Vec<KeyWrite>, recovery: RecoveryState) -> Commit {
    let value = recovery.encode();
    writes.push(KeyWrite::Put {
        key: kinds::RECOVERY_STATE.key(kinds::CLUSTER),
        bytes: value.len() as u32,
        created: revision.plus(1),
        version: 1,
        lease: None,
    });
    Commit::new_internal(revision, writes, value)
}

fn is_in_namespace(key: &[u8], namespace: &str) -> bool {
    let rest = key.strip_prefix(b"\0").and_then(|rest| rest.strip_prefix(namespace.as_bytes()));
    rest.is_some_and(|rest| rest.starts_with(b"\0"))
}
