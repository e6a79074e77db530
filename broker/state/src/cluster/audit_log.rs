//! The audit log: records which client changed ACL rules, members or definitions, or permanently deleted something.
//!
//! ```text
//!   entry   | the client's change | its audit record |      committed atomically
//! ```
//!
//! The leader writes the audit record directly after the change, as a separate transaction in the same entry. A
//! duplicate request, or a change that a new leader does not have, therefore needs no special handling. Audit records
//! are keys, so they are on all brokers and in backups.
//!
//! Actions that the leader takes by itself, such as a trim by age, are not audited.

use sequor_protocol::{
    AuditEntry, KeyRange, MemberChange, Op, StagedAction, TopicChange, TransactionError, any_kind,
    stored::{KeyKind, ReservedKey, StoredValue as _, kinds},
};

use super::{authorization::Principal, managed_changes::managed_kinds};
use crate::{
    keys::kv::KeyWrite,
    ops::{ChangeMember, ChangeStaged, ChangeTopic, Commit, EntryEffect, LoggedOp, Operation},
    state_machine::StateMachine,
    topics::retention_change::RetentionChange,
};

/// Maximum number of changes of one request that are recorded individually.
const CHANGES_MAX: usize = 50;
/// Maximum length in bytes of a name in an audit record.
const NAME_BYTES_MAX: usize = 255;
/// Maximum size in bytes of the audit records of one request in an entry.
const AUDIT_BYTES_MAX: usize = 3 * (CHANGES_MAX + 1) * (NAME_BYTES_MAX + 64);

/// What a write does to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyEvent {
    Created,
    Updated,
    Deleted,
}

/// An audited action and the name of its target.
type AuditedChange = (&'static str, String);

/// The auditable changes of one request. Changes beyond a limit are only counted.
#[derive(Debug, Default)]
pub struct AuditedChangeList {
    changes: Vec<AuditedChange>,
    omitted_count: usize,
}

impl Extend<AuditedChange> for AuditedChangeList {
    fn extend<I: IntoIterator<Item = AuditedChange>>(&mut self, changes: I) {
        let mut changes = changes.into_iter();
        self.changes.extend(changes.by_ref().take(CHANGES_MAX - self.changes.len()));
        self.omitted_count += changes.count();
    }
}

impl Operation {
    /// Returns an upper bound in bytes for the audit records that this operation adds to an entry.
    pub fn audit_bytes_max(&self) -> usize {
        let may_be_audited = match self {
            Self::Txn(transaction) => {
                let branches = [&transaction.request.then, &transaction.request.otherwise];
                branches.into_iter().flat_map(|branch| &branch.ops).any(|step| match step {
                    Op::Put { key, .. } | Op::Add { key, .. } => key.starts_with(b"\0"),
                    Op::Delete { keys: KeyRange::One(key) | KeyRange::Between { from: key, .. }, .. } => {
                        key.first().is_none_or(|first| *first == 0)
                    }
                    Op::Unfence(_) | Op::Staged(_, StagedAction::Fail) => true,
                    Op::Get(_) | Op::Fence { .. } | Op::Staged(..) => false,
                })
            }
            Self::Append(_) | Self::Stage(_) | Self::KeepAlive(_) => false,
            _ => true,
        };
        if may_be_audited { AUDIT_BYTES_MAX } else { 0 }
    }
}

impl StateMachine {
    /// Returns the auditable changes in `effects`. Call this before the effects are applied.
    pub fn auditable_changes(&self, principal: &Principal, effects: &[EntryEffect]) -> AuditedChangeList {
        let mut changes = AuditedChangeList::default();
        for effect in effects {
            let change = match effect {
                EntryEffect::Commit(done) => {
                    self.collect_commit_changes(&done.op, &mut changes);
                    let unfenced = done.op.fence_changes.iter().filter(|(_, lease)| lease.is_none());
                    changes.extend(unfenced.map(|(scope, _)| ("fence removed", scope.to_string())));
                    continue;
                }
                EntryEffect::Trim(LoggedOp { op, .. }) if op.before > self.trim_target => {
                    Some(("log trimmed", format!("before offset {}", op.before)))
                }
                EntryEffect::ChangeMember(LoggedOp { op: ChangeMember { member, change }, .. }) => {
                    match change {
                        MemberChange::Add { address, .. } => {
                            Some(("broker added", format!("{member} at {address}")))
                        }
                        MemberChange::Promote => Some(("broker promoted", member.to_string())),
                        MemberChange::Remove => Some(("broker removed", member.to_string())),
                        MemberChange::SetAddress { address } => {
                            Some(("broker moved", format!("{member} to {address}")))
                        }
                        // A leadership transfer is not written to the log.
                        MemberChange::TransferLeadership => None,
                    }
                }
                EntryEffect::ChangeTopic(LoggedOp { op: ChangeTopic { name, change }, .. }) => match change {
                    TopicChange::Create(_) | TopicChange::CreateWithSubtopics(..) => None,
                    TopicChange::SetRetention(_, new) | TopicChange::ExtendRetention(_, new) => {
                        Some(audited_retention(name, &RetentionChange::of_topic(&self.topics, name, *new)))
                    }
                    TopicChange::AddSubtopics(..) => Some(("topic altered", name.clone())),
                    TopicChange::Trim(_, before) => {
                        Some(("topic trimmed", format!("{name} before offset {before}")))
                    }
                    TopicChange::Delete(_) => Some(("topic deleted", name.clone())),
                },
                EntryEffect::SetRetentionRule(LoggedOp { op, .. }) => {
                    let change = RetentionChange::of_rule(&self.topics, &op.prefix, op.retention);
                    Some(audited_retention(&format!("{}*", op.prefix), &change))
                }
                EntryEffect::ChangeStaged(LoggedOp {
                    op: ChangeStaged::Fail(id, TransactionError::AbortedByOperator),
                    ..
                }) => Some(("transaction aborted", id.to_string())),
                EntryEffect::RaiseFeatureLevel(LoggedOp { op, .. }) => {
                    Some(("feature level raised", op.required.level.to_string()))
                }
                EntryEffect::Retire(LoggedOp { op, .. }) => {
                    let name = self.producers.name(op.producer).map(ToString::to_string);
                    let change = if op.delete { "producer deleted" } else { "producer retired" };
                    name.map(|name| (change, name))
                }
                EntryEffect::EndSession(LoggedOp { op, .. }) => self
                    .is_foreign_session(op.session, principal)
                    .then(|| ("lease revoked", op.session.to_string())),
                // One record stands for all items of the page, which are the remaining effects.
                EntryEffect::Release(LoggedOp { op, .. }) => {
                    changes.extend([("resources released", op.principal.clone())]);
                    break;
                }
                _ => None,
            };
            changes.extend(change);
        }
        changes
    }

    fn collect_commit_changes(&self, commit: &Commit, changes: &mut AuditedChangeList) {
        let puts = |write: &KeyWrite, kind: KeyKind| matches!(write, KeyWrite::Put { key, .. } if kind.contains(key));
        // Altering a sequence, and resuming it after a restore, also write its start value.
        let rewrites_start =
            commit.key_writes.iter().any(|it| puts(it, kinds::ID_DEFINITION) || puts(it, kinds::ID_RESUMED));
        for written in commit.key_writes.iter().filter(|it| !(rewrites_start && puts(it, kinds::ID_START))) {
            self.collect_key_changes(written, changes);
        }
    }

    fn collect_key_changes(&self, written: &KeyWrite, changes: &mut AuditedChangeList) {
        match written {
            KeyWrite::Put { key, version, .. } => {
                let exists = self.redefined_object_exists(key).unwrap_or(*version > 1);
                changes
                    .extend(audited_change(key, if exists { KeyEvent::Updated } else { KeyEvent::Created }));
            }
            KeyWrite::Delete { keys: KeyRange::One(key), .. } => {
                changes.extend(audited_change(key, KeyEvent::Deleted));
            }
            KeyWrite::Delete { keys: keys @ KeyRange::Between { from, .. }, .. } => {
                if from.first().is_none_or(|first| *first == 0) {
                    self.collect_range_deletion(keys, from, changes);
                }
            }
        }
    }

    /// Collects the changes of deleting a range of reserved keys that starts at `from`.
    fn collect_range_deletion(&self, keys: &KeyRange, from: &[u8], changes: &mut AuditedChangeList) {
        let mut audited = vec![kinds::ACL_RULE.all_keys()];
        if let Some(namespace) = any_kind::range_without_kind(keys).and(any_kind::namespace_prefix(from)) {
            audited.extend(managed_kinds(namespace));
        } else {
            // Finding the definitions of several namespaces would need a scan.
            changes.extend([("reserved keys deleted", format!("from {}", from.escape_ascii()))]);
            audited.push(kinds::GROUP_OFFSET.all_keys());
        }

        for deleted in audited.iter().filter_map(|audited| audited.intersection(keys)) {
            let keys = self.kv.scan_at_revision(&deleted, self.kv.revision(), false).map(|(key, _)| key);
            let listed: Vec<_> = keys.take(CHANGES_MAX - changes.changes.len()).collect();
            changes.omitted_count += self.kv.count_in_range(&deleted) - listed.len();
            changes.extend(listed.iter().filter_map(|key| audited_change(key, KeyEvent::Deleted)));
        }
    }

    /// Returns the effect that writes the audit records for `changes`, or `None` if there are no changes. The effect
    /// also deletes the records beyond the limits: see `audit_retention.rs`.
    #[must_use]
    pub fn build_audit_effect(
        &self,
        principal: &Principal,
        at_ms: i64,
        changes: AuditedChangeList,
    ) -> Option<EntryEffect> {
        let AuditedChangeList { mut changes, omitted_count: others } = changes;
        changes.extend((others > 0).then(|| ("and others", format!("{others} more"))));
        if changes.is_empty() {
            return None;
        }

        let owner = self.audit_owner(&principal.name);
        let at = self.kv.revision();
        let mut written = Vec::new();
        let mut values = Vec::new();
        for (number, (change, of)) in (0..).zip(&changes) {
            let client = truncate_name(&principal.name);
            let change = (*change).to_owned();
            let of = truncate_name(of);
            let audited = AuditEntry {
                at_ms,
                client,
                change,
                target: of,
                impersonator: principal.impersonator().map(truncate_name),
            };
            let value = audited.encode();
            let bytes = u32::try_from(value.len()).expect("the names in an audit record are bounded");
            let key = owner.record_key(at.plus(1), number);
            written.push(KeyWrite::Put { key, bytes, created: at.plus(1), version: 1, lease: None });
            values.extend(value);
        }

        let oldest = self.displaced_audit_records(&owner, changes.len()).into_iter();
        written.extend(oldest.map(|key| KeyWrite::Delete { keys: KeyRange::One(key), count: 1 }));
        let commit = Commit::new_internal(at, written, values.into());
        let effect = EntryEffect::Commit(LoggedOp { op: commit, leader_assignment: () });
        debug_assert!(effect.encoded_bytes() <= AUDIT_BYTES_MAX, "space was reserved for the audit records");
        Some(effect)
    }
}

/// Returns the audit record for an event of a key, or `None` if the event is not audited.
fn audited_change(key: &[u8], event: KeyEvent) -> Option<AuditedChange> {
    let ReservedKey { namespace, kind, name, suffix } = ReservedKey::parse(key)?;
    if kinds::ACL_RULE.contains(key) {
        let action = match event {
            KeyEvent::Created => "rule granted",
            KeyEvent::Updated => return None,
            KeyEvent::Deleted => "rule revoked",
        };
        return Some((action, format!("{name}: {}", String::from_utf8_lossy(suffix))));
    }
    if kinds::RECOVERY_STATE.contains(key) {
        let action = if event == KeyEvent::Deleted { "recovery finished" } else { "resumed after restore" };
        return Some((action, name.to_owned()));
    }
    if kinds::GROUP_OFFSET.contains(key) {
        return (event == KeyEvent::Deleted).then(|| ("group deleted", name.to_owned()));
    }

    if kinds::MIGRATION_SCRIPT.contains(key) {
        let is_chunk = suffix.contains(&0);
        let action = match event {
            KeyEvent::Updated => "script replaced",
            KeyEvent::Deleted if !is_chunk => "script deleted",
            _ => return None,
        };
        let rank: u64 = str::from_utf8(suffix.split(|byte| *byte == 0).next()?).ok()?.parse().ok()?;
        return Some((action, format!("{name}: script {}", rank.saturating_add(1))));
    }
    if kinds::ID_START.contains(key) {
        return (event != KeyEvent::Created).then(|| ("definition changed", format!("{namespace} {name}")));
    }

    let action = match event {
        KeyEvent::Created => "definition created",
        KeyEvent::Updated => "definition changed",
        KeyEvent::Deleted => "definition deleted",
    };
    (kind == kinds::DEFINITION && suffix.is_empty()).then(|| (action, format!("{namespace} {name}")))
}

/// Returns the audit record for the retention of a topic or a pattern. A long name never displaces the values.
fn audited_retention(name: &str, change: &RetentionChange) -> AuditedChange {
    let values = format!(" from {} to {}", change.old, change.new);
    let name = if name.is_empty() { "records without a topic" } else { name };
    (
        "retention changed",
        name[..name.floor_char_boundary(NAME_BYTES_MAX - values.len())].to_owned() + &values,
    )
}

fn truncate_name(name: &str) -> String {
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned()
}
