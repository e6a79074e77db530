//! Reserved keys, and the versioned values that they hold. `docs/stored-values.md` is the specification.

mod audit_log;
mod consumer_group_state;
mod group_values;
mod id_sequence;
pub mod kinds;
mod lock_entry;
mod namespace;
mod recovery;
mod validated_types;
mod value;

pub use audit_log::{AUDIT_ENTRIES_MAX, AUDIT_ENTRIES_PER_CLIENT_MAX, AuditEntry, CLIENT_AUDIT_ENTRIES_MAX};
pub use consumer_group_state::{
    ConsumerGroupState, GROUP_HEADER, GROUP_PRODUCER_PREFIX, InitialBacklogCount, ProcessedRecordCounts,
};
pub use group_values::{ApplicationState, DeadLetterOverflow, StoredDeadLetter};
pub use id_sequence::{IdSequenceDefinition, StoredAllocation, StoredReservation};
pub use lock_entry::StoredLockEntry;
pub(crate) use namespace::is_valid_namespace_or_kind;
pub use namespace::{KeyKind, Namespace, ReservedKey, is_valid_object_name};
pub use recovery::{LastBackup, RecoveryState, TaskRecovery};
pub use validated_types::{VALIDATED_TYPES, parse_decimal_suffix};
pub use value::{Counter, DecodeError, DecodeErrorKind, StoredType, StoredValue};
