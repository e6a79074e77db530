//! Exit codes for the errors of ACLs, locks, consumer groups, id sequences, jobs and backups. The exit codes for other
//! request errors are in `connection.rs`.

use sequor_client::{AclError, ConsumerError, IdSequenceError, LockError, backup::BackupError};
use sequor_jobs::{CronExprError, RebootLockError, ScheduleError, TaskError, TaskUpdateError};
use sequor_migrate_state::MigratorError;

use crate::exit_codes::{CliExitCode, HasExitCode};

impl HasExitCode for AclError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Administrator
            | Self::InvalidClient
            | Self::InvalidRule(_)
            | Self::WildcardInKeyPrefix(_)
            | Self::ConflictingQuotas(..) => CliExitCode::Usage,
            Self::NoSuchRule { .. } => CliExitCode::Precondition,
            Self::Kv(error) => error.exit_code(),
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for ConsumerError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Superseded
            | Self::Deleted
            | Self::Reconfigured
            | Self::FilterMismatch(_)
            | Self::PartitionCountMismatch(_)
            | Self::NameTaken(_)
            | Self::DeadLetterIsOnlyCopy(_)
            | Self::Unprocessed(_) => CliExitCode::Precondition,
            Self::TooManyPartitions | Self::InvalidName => CliExitCode::Usage,
            Self::Lock(error) => error.exit_code(),
            Self::Open(error) => error.exit_code(),
            Self::Kv(error) => error.exit_code(),
            Self::Call(error) => error.exit_code(),
            Self::Tail(error) => error.exit_code(),
            Self::Write(error) => error.exit_code(),
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for CronExprError {
    fn exit_code(&self) -> CliExitCode {
        CliExitCode::Usage
    }
}

impl HasExitCode for ScheduleError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::InvalidName | Self::CronExpr(_) | Self::NoCommand | Self::TooLong | Self::Retries(_) => {
                CliExitCode::Usage
            }
            Self::NotFound(_) | Self::Exists(_) | Self::Paused(_) | Self::Running { .. } => {
                CliExitCode::Precondition
            }
            Self::Task(error) => error.exit_code(),
            Self::Lock(error) => error.exit_code(),
            Self::Kv(error) => error.exit_code(),
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for IdSequenceError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::NotReserved
            | Self::Exhausted { .. }
            | Self::Paused { .. }
            | Self::SkipExceedsMax { .. }
            | Self::IdempotencyKeyReused { .. }
            | Self::TooManyIdempotencyKeys { .. }
            | Self::InvalidMax { .. }
            | Self::NotFound { .. }
            | Self::Exists { .. }
            | Self::BelowHighWaterMark { .. }
            | Self::CorruptCounter { .. } => CliExitCode::Precondition,
            Self::InvalidName
            | Self::InvalidCount { .. }
            | Self::InvalidTtl { .. }
            | Self::InvalidIdempotencyKey
            | Self::InvalidReservation => CliExitCode::Usage,
            Self::Call(error) => error.exit_code(),
            Self::Kv(error) => error.exit_code(),
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for MigratorError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::InvalidName | Self::TooLong { .. } => CliExitCode::Usage,
            Self::Changed { .. }
            | Self::OldVersionRunning { .. }
            | Self::TooOld { .. }
            | Self::Republished => CliExitCode::Precondition,
            Self::Lock(error) => error.exit_code(),
            Self::Call(error) => error.exit_code(),
            Self::Kv(error) => error.exit_code(),
        }
    }
}

impl HasExitCode for TaskError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::InvalidName | Self::InvalidJobRun | Self::InvalidStep | Self::Nested(_) => {
                CliExitCode::Usage
            }
            Self::Conflict { .. }
            | Self::Busy(_)
            | Self::Paused(_)
            | Self::Unknown { .. }
            | Self::Superseded(_) => CliExitCode::Precondition,
            Self::ResultUnavailable(_) => CliExitCode::ResultUnavailable,
            Self::Unrecorded { source, .. } => source.exit_code(),
            Self::Lock(error) => error.exit_code(),
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for TaskUpdateError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::NotFound(_) | Self::Running(_) | Self::AlreadyDone(_) | Self::Unknown(_) => {
                CliExitCode::Precondition
            }
            Self::ResultTooLarge | Self::EmptyPrefix => CliExitCode::Usage,
            Self::Kv(error) => error.exit_code(),
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for LockError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Held { .. } | Self::Lost | Self::TimedOut => CliExitCode::Precondition,
            Self::InvalidName
            | Self::ReservedName(_)
            | Self::InvalidSlots
            | Self::FencedSemaphore
            | Self::EmptyFencePrefix
            | Self::SlotsMismatch { .. } => CliExitCode::Usage,
            Self::Call(error) => error.exit_code(),
            Self::Kv(error) => error.exit_code(),
            Self::Watch(error) => error.exit_code(),
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for RebootLockError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Full { .. } | Self::DuplicateName { .. } => CliExitCode::Precondition,
            Self::Lock(error) => error.exit_code(),
            Self::Call(error) => error.exit_code(),
            Self::Kv(error) => error.exit_code(),
            Self::Watch(error) => error.exit_code(),
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for BackupError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Call(error) => error.exit_code(),
            _ => CliExitCode::Error,
        }
    }
}
