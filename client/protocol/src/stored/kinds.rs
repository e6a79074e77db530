//! The kinds of keys that the brokers read. All other reserved keys are opaque to them.

use super::{KeyKind, Namespace};

/// A rule of the named principal. The suffix is the rule's text, and the value is empty.
pub const ACL_RULE: KeyKind = Namespace::ACL.kind("rule");
/// An [`AuditEntry`](super::AuditEntry).
pub const AUDIT_ENTRY: KeyKind = Namespace::AUDIT.kind("entry");
/// A holder or a waiter of a lock. The brokers count those of a group's lock as its members.
pub const LOCK_ENTRY: KeyKind = Namespace::LOCK.kind("entry");

/// A [`ConsumerGroupState`](super::ConsumerGroupState).
pub const GROUP_OFFSET: KeyKind = Namespace::GROUP.kind("offset");
/// An [`InitialBacklogCount`](super::InitialBacklogCount).
pub const GROUP_BACKLOG: KeyKind = Namespace::GROUP.kind("backlog");
/// A member of a group that is coordinated without the group's lock. The value is empty.
pub const GROUP_MEMBER: KeyKind = Namespace::GROUP.kind("member");
/// The state of such a group's coordinator, which lists its members. A restore deletes both kinds.
pub const GROUP_COORDINATOR: KeyKind = Namespace::GROUP.kind("coordinator");
/// A dead letter of a group. The brokers count them.
pub const DEAD_LETTER: KeyKind = Namespace::GROUP.kind("dead-letter");

/// The [`Counter`](super::Counter) of an id sequence: its high-water mark. Only an administrator can lower it.
pub const ID_COUNTER: KeyKind = Namespace::IDS.kind("next");
/// An [`IdSequenceDefinition`](super::IdSequenceDefinition).
pub const ID_DEFINITION: KeyKind = Namespace::IDS.kind(DEFINITION);
/// The ids that were allocated for an idempotency key. A point-in-time restore keeps these keys.
pub const ID_ALLOCATION: KeyKind = Namespace::IDS.kind("allocation");
/// A range of ids that is reserved and not confirmed. The suffix is its first id. A restore deletes these keys.
pub const ID_RESERVATION: KeyKind = Namespace::IDS.kind("reservation");
/// A [`Counter`](super::Counter) with the ids that a sequence skipped when it was resumed after the last restore.
pub const ID_RESUMED: KeyKind = Namespace::IDS.kind("resumed");

/// The [`RecoveryState`](super::RecoveryState), under the name [`CLUSTER`].
pub const RECOVERY_STATE: KeyKind = Namespace::RECOVERY.kind("state");
/// The [`LastBackup`](super::LastBackup), under the name [`CLUSTER`].
pub const LAST_BACKUP: KeyKind = Namespace::BACKUP.kind("last");
/// The name in a key of which a cluster has only one.
pub const CLUSTER: &str = "cluster";

/// The kind whose changes are audited, in any namespace.
pub const DEFINITION: &str = "definition";
