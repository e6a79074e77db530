//! The audit log: records which client changed ACL rules, members or schedules, or permanently deleted something.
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
    ACL_PREFIX, AUDIT_ENTRIES_MAX, AUDIT_PREFIX, AuditEntry, ChangeMemberRequest, ChangeTopicRequest,
    KeyRange, MemberChange, Op, TopicChange,
};

use super::authorization::{Principal, is_owned_by};
use crate::{
    keys::kv::KeyWrite,
    ops::{Commit, EntryEffect, LoggedOp, Operation},
    state_machine::StateMachine,
};

/// Maximum number of changes of one request that are recorded individually.
const CHANGES_MAX: usize = 50;
/// Maximum length in bytes of a name in an audit record.
const NAME_BYTES_MAX: usize = 255;
/// Maximum size in bytes of the audit records of one request in an entry.
const AUDIT_BYTES_MAX: usize = 3 * (CHANGES_MAX + 1) * (NAME_BYTES_MAX + 64);

/// A key prefix whose changes are audited.
struct AuditedPrefix {
    prefix: &'static [u8],
    /// Number of name components after the prefix.
    names: usize,
    /// The audit action for when a key is added, changed or removed.
    actions: [Option<&'static str>; 3],
}

const AUDITED_PREFIXES: [AuditedPrefix; 3] = [
    AuditedPrefix { prefix: ACL_PREFIX, names: 2, actions: [Some("rule given"), None, Some("rule taken")] },
    AuditedPrefix {
        prefix: b"\0cron\0\0schedule\0",
        names: 1,
        actions: [Some("schedule added"), Some("schedule changed"), Some("schedule removed")],
    },
    AuditedPrefix { prefix: b"\0position\0", names: 1, actions: [None, None, Some("group removed")] },
];

/// An audited action and the name of its target.
type AuditedChange = (&'static str, String);

/// The auditable changes of one request. Changes beyond a limit are only counted.
#[derive(Debug, Default)]
pub struct AuditedChangeList {
    listed: Vec<AuditedChange>,
    omitted_count: usize,
}

impl Extend<AuditedChange> for AuditedChangeList {
    fn extend<I: IntoIterator<Item = AuditedChange>>(&mut self, changes: I) {
        let mut changes = changes.into_iter();
        self.listed.extend(changes.by_ref().take(CHANGES_MAX - self.listed.len()));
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
                    Op::Unfence(_) => true,
                    Op::Get(_) | Op::Fence { .. } => false,
                })
            }
            Self::Append(_) | Self::KeepAlive(_) => false,
            _ => true,
        };
        if may_be_audited { AUDIT_BYTES_MAX } else { 0 }
    }
}

impl StateMachine {
    /// Returns the auditable changes in `effects`. Call this before the effects are applied.
    pub fn audit_changes(&self, principal: &Principal, effects: &[EntryEffect]) -> AuditedChangeList {
        let mut changes = AuditedChangeList::default();
        for effect in effects {
            let change = match effect {
                EntryEffect::Commit(done) => {
                    done.op
                        .written
                        .iter()
                        .for_each(|written| self.collect_key_changes(written, &mut changes));
                    let unfenced = done.op.fences.iter().filter(|(_, lease)| lease.is_none());
                    changes.extend(unfenced.map(|(scope, _)| ("guard removed", scope.to_string())));
                    continue;
                }
                EntryEffect::Trim(LoggedOp { op, .. }) if op.before > self.trim_target => {
                    Some(("log trimmed", format!("before offset {}", op.before)))
                }
                EntryEffect::ChangeMember(LoggedOp {
                    op: ChangeMemberRequest { member, change }, ..
                }) => {
                    match change {
                        MemberChange::Add { address, .. } => {
                            Some(("broker added", format!("{member} at {address}")))
                        }
                        MemberChange::Promote => Some(("broker made a voter", member.to_string())),
                        MemberChange::Remove => Some(("broker removed", member.to_string())),
                        MemberChange::SetAddress { address } => {
                            Some(("broker moved", format!("{member} to {address}")))
                        }
                        // A leadership transfer is not written to the log.
                        MemberChange::TransferLeadership => None,
                    }
                }
                EntryEffect::ChangeTopic(LoggedOp { op: ChangeTopicRequest { name, change }, .. }) => {
                    match change {
                        TopicChange::Create(_) => None,
                        TopicChange::SetRetention(..) => Some(("topic altered", name.clone())),
                        TopicChange::Trim(_, before) => {
                            Some(("topic trimmed", format!("{name} before offset {before}")))
                        }
                        TopicChange::Delete(_) => Some(("topic deleted", name.clone())),
                    }
                }
                EntryEffect::Retire(LoggedOp { op, .. }) => {
                    let name = self.producers.name(op.producer).map(ToString::to_string);
                    let change = if op.delete { "producer removed" } else { "producer retired" };
                    name.map(|name| (change, name))
                }
                EntryEffect::EndSession(LoggedOp { op, .. }) => {
                    let instance = self.sessions.instance(op.session);
                    let is_foreign = instance.is_some_and(|instance| !is_owned_by(instance, principal));
                    is_foreign.then(|| ("lease revoked", op.session.to_string()))
                }
                _ => None,
            };
            changes.extend(change);
        }
        changes
    }

    fn collect_key_changes(&self, written: &KeyWrite, changes: &mut AuditedChangeList) {
        let is_audited =
            |key: &[u8]| AUDITED_PREFIXES.iter().any(|audited_prefix| key.starts_with(audited_prefix.prefix));
        let (keys, [added, changed, removed]) = match written {
            KeyWrite::Put { key, .. } | KeyWrite::Delete { keys: KeyRange::One(key), .. }
                if !is_audited(key) =>
            {
                return;
            }
            KeyWrite::Put { key, version, .. } => {
                (&KeyRange::One(key.clone()), [*version == 1, *version > 1, false])
            }
            KeyWrite::Delete { keys, .. } => (keys, [false, false, true]),
        };
        for AuditedPrefix { prefix, names, actions } in AUDITED_PREFIXES {
            let Some(common) = KeyRange::prefix(prefix).intersection(keys) else { continue };
            let action = actions
                .into_iter()
                .zip([added, changed, removed])
                .find_map(|(action, is)| action.filter(|_| is));
            let Some(action) = action else { continue };
            let affected = match common {
                KeyRange::One(key) => vec![key],
                KeyRange::Between { ref from, ref until } => {
                    let keys = self.kv.select(&common, self.kv.revision(), false).map(|(key, _)| key);
                    let listed: Vec<_> = keys.take(CHANGES_MAX - changes.listed.len()).collect();
                    changes.omitted_count += self.kv.count(from, until.as_deref()) - listed.len();
                    listed
                }
            };
            for key in affected {
                let rest = String::from_utf8_lossy(&key[prefix.len()..]);
                let found: Vec<_> = rest.trim_end_matches('\0').split('\0').collect();
                changes.extend((found.len() == names).then(|| (action, found.join(": "))));
            }
        }
    }

    /// Returns the effect that writes the audit records for `changes`, or `None` if there are no changes. The effect
    /// also deletes the oldest records beyond the limit.
    #[must_use]
    pub fn audit_effect(
        &self,
        principal: &Principal,
        at_ms: i64,
        changes: AuditedChangeList,
    ) -> Option<EntryEffect> {
        let AuditedChangeList { listed: mut changes, omitted_count: others } = changes;
        changes.extend((others > 0).then(|| ("and others", format!("{others} more"))));
        if changes.is_empty() {
            return None;
        }
        let kv = &self.kv;
        let (at, audit_keys) = (kv.revision(), KeyRange::prefix(AUDIT_PREFIX));
        let (mut written, mut values) = (Vec::new(), Vec::new());
        for (number, (change, of)) in (0..).zip(&changes) {
            let (client, change, of) =
                (truncate_name(&principal.name), (*change).to_owned(), truncate_name(of));
            let audited = AuditEntry {
                at_ms,
                client,
                change,
                target: of,
                gateway: principal.gateway().map(truncate_name),
            };
            let value = postcard::to_stdvec(&audited).expect("an audit record is serializable");
            let bytes = u32::try_from(value.len()).expect("the names in an audit record are bounded");
            let key = AuditEntry::key(at.plus(1), number);
            written.push(KeyWrite::Put { key, bytes, created: at.plus(1), version: 1, lease: None });
            values.extend(value);
        }
        let KeyRange::Between { from, until } = &audit_keys else { unreachable!("a prefix is an interval") };
        let surplus = (kv.count(from, until.as_deref()) + changes.len()).saturating_sub(AUDIT_ENTRIES_MAX);
        let oldest = kv.iter_live_from(AUDIT_PREFIX).take(surplus).map(|(key, _)| key);
        written.extend(oldest.map(|key| KeyWrite::Delete { keys: KeyRange::One(key), count: 1 }));
        let commit = Commit::internal(at, written, values.into());
        let effect = EntryEffect::Commit(LoggedOp { op: commit, assignment: () });
        debug_assert!(effect.bytes() <= AUDIT_BYTES_MAX, "space was reserved for the audit records");
        Some(effect)
    }
}

fn truncate_name(name: &str) -> String {
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned()
}
