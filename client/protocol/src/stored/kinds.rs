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
/// A dead letter of a group. The brokers count them.
pub const DEAD_LETTER: KeyKind = Namespace::GROUP.kind("dead-letter");

/// The [`Counter`](super::Counter) of an id sequence: its high-water mark. Only an administrator can lower it.
pub const ID_COUNTER: KeyKind = Namespace::IDS.kind("next");
/// An [`IdSequenceDefinition`](super::IdSequenceDefinition).
pub const ID_DEFINITION: KeyKind = Namespace::IDS.kind(DEFINITION);

/// The [`Heartbeat`](super::Heartbeat) of the object `@NAMESPACE/NAME`.
pub const HEARTBEAT: KeyKind = Namespace::HEALTH.kind("heartbeat");
/// A [`Gauge`](super::Gauge) of the object `@NAMESPACE/NAME`. The suffix is the gauge's name.
pub const GAUGE: KeyKind = Namespace::HEALTH.kind("gauge");

/// The kind whose changes are audited, in any namespace.
pub const DEFINITION: &str = "definition";
