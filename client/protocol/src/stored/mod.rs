//! Reserved keys, and the versioned values that they hold. `docs/stored-values.md` is the specification.

mod audit_log;
mod consumer_group_state;
mod id_sequence;
pub mod kinds;
mod namespace;
mod recovery;
mod value;

pub use audit_log::{AUDIT_ENTRIES_MAX, AuditEntry};
pub use consumer_group_state::{
    ConsumerGroupState, GROUP_HEADER, GROUP_PRODUCER_PREFIX, InitialBacklogCount, ProcessedRecordCounts,
};
pub use id_sequence::IdSequenceDefinition;
pub(crate) use namespace::is_valid_namespace_or_kind;
pub use namespace::{KeyKind, Namespace, ReservedKey, is_valid_object_name};
pub use recovery::{LastBackup, RecoveryState, TaskRecovery};
pub use value::{Counter, DecodeError, DecodeErrorKind, StoredType, StoredValue};
