//! The kinds of keys that the brokers read. All other reserved keys are opaque to them.

use super::{KeyKind, Namespace};

/// A rule of the named principal. The suffix is the rule's text, and the value is empty.
pub const ACL_RULE: KeyKind = Namespace::ACL.kind("rule");
/// An [`AuditEntry`](super::AuditEntry) of an administrator.
pub const AUDIT_ENTRY: KeyKind = Namespace::AUDIT.kind("entry");
/// An [`AuditEntry`](super::AuditEntry) of any other principal.
pub const CLIENT_AUDIT_ENTRY: KeyKind = Namespace::AUDIT.kind("client-entry");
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
/// A [`DeadLetterOverflow`](super::DeadLetterOverflow). The suffix is the record's offset.
pub const DEAD_LETTER_OVERFLOW: KeyKind = Namespace::GROUP.kind("dead-letter-overflow");
/// Marks a dead letter as queued for retry. The suffix is the record's offset.
pub const DEAD_LETTER_RETRY: KeyKind = Namespace::GROUP.kind("dead-letter-retry");
/// An [`ApplicationState`](super::ApplicationState).
pub const GROUP_STATE: KeyKind = Namespace::GROUP.kind("state");

/// The [`Counter`](super::Counter) of an id sequence: its high-water mark. Only an administrator can lower it.
pub const ID_COUNTER: KeyKind = Namespace::IDS.kind("next");
/// An [`IdSequenceDefinition`](super::IdSequenceDefinition).
pub const ID_DEFINITION: KeyKind = Namespace::IDS.kind(DEFINITION);
/// The ids that were allocated for an idempotency key. A point-in-time restore keeps these keys.
pub const ID_ALLOCATION: KeyKind = Namespace::IDS.kind("allocation");
/// A range of ids that is reserved and not confirmed. The suffix is its first id. A restore deletes these keys.
pub const ID_RESERVATION: KeyKind = Namespace::IDS.kind("reservation");
/// An empty key that is attached to the lease of a reservation. The range is free once this key is gone.
pub const ID_RESERVATION_LEASE: KeyKind = Namespace::IDS.kind("reservation-lease");
/// A [`Counter`](super::Counter) with the size of one day's allocations in bytes. The suffix is the number of the day.
pub const ID_ALLOCATION_BYTES: KeyKind = Namespace::IDS.kind("allocation-bytes");
/// A [`Counter`](super::Counter) with the start value: no lower id is allocated any more.
pub const ID_START: KeyKind = Namespace::IDS.kind("start");
/// A [`Counter`](super::Counter) with the ids that a sequence skipped when it was resumed after the last restore.
pub const ID_RESUMED: KeyKind = Namespace::IDS.kind("resumed");

/// A published migration script, or one of its chunks. The suffix is the script's rank, and for a chunk also a zero
/// byte and the chunk's name.
pub const MIGRATION_SCRIPT: KeyKind = Namespace::new("migrate").kind("script");

/// The [`RecoveryState`](super::RecoveryState), under the name [`CLUSTER`].
pub const RECOVERY_STATE: KeyKind = Namespace::RECOVERY.kind("state");
/// The [`LastBackup`](super::LastBackup), under the name [`CLUSTER`].
pub const LAST_BACKUP: KeyKind = Namespace::BACKUP.kind("last");
/// The name in a key of which a cluster has only one.
pub const CLUSTER: &str = "cluster";

/// The kind whose changes need a `manage` rule and are audited, in any namespace.
pub const DEFINITION: &str = "definition";
