//! The exit codes for the errors of locks, consumer groups, ids, jobs and backups. `remote.rs` has those of plain requests.

use sequor_client::{ConsumerError, IdsError, LockError, RebootLockError, backup::BackupError, steps::OnceError};
use sequor_jobs::{CalendarError, MigratorError, ScheduleError};

use crate::exit::{Exit, Verdict};

impl Verdict for ConsumerError {
    fn exit(&self) -> Exit {
        match self {
            Self::Superseded | Self::Changed | Self::OtherFilter(_) | Self::Divided(_) | Self::Taken(_) => {
                Exit::Precondition
            }
            Self::TooMany => Exit::Usage,
            Self::Lock(error) => error.exit(),
            Self::Open(error) => error.exit(),
            Self::Kv(error) => error.exit(),
            Self::Call(error) => error.exit(),
            Self::Tail(error) => error.exit(),
            Self::Write(error) => error.exit(),
            Self::TooLarge { .. } | Self::Record(_) | Self::Trimmed { .. } => Exit::Error,
        }
    }
}

impl Verdict for CalendarError {
    fn exit(&self) -> Exit {
        Exit::Usage
    }
}

impl Verdict for ScheduleError {
    fn exit(&self) -> Exit {
        match self {
            Self::Name | Self::Calendar(_) | Self::TooLong => Exit::Usage,
            Self::NoSuch(_) | Self::Exists(_) | Self::Runs { .. } => Exit::Precondition,
            Self::Undecided(_) => Exit::Unreachable,
            Self::Lock(error) => error.exit(),
            Self::Kv(error) => error.exit(),
        }
    }
}

impl Verdict for IdsError {
    fn exit(&self) -> Exit {
        match self {
            Self::Gone => Exit::Precondition,
            Self::GivenTwice { .. } => Exit::Error,
            Self::Range => Exit::Usage,
            Self::Call(error) => error.exit(),
            Self::Kv(error) => error.exit(),
        }
    }
}

impl Verdict for MigratorError {
    fn exit(&self) -> Exit {
        match self {
            Self::Name | Self::TooLong { .. } => Exit::Usage,
            Self::Changed { .. } | Self::OldVersion { .. } | Self::TooOld { .. } | Self::Republished => {
                Exit::Precondition
            }
            Self::Lock(error) => error.exit(),
            Self::Call(error) => error.exit(),
            Self::Kv(error) => error.exit(),
        }
    }
}

impl Verdict for OnceError {
    fn exit(&self) -> Exit {
        match self {
            Self::Name => Exit::Usage,
            Self::Other(_) | Self::BrokenOff(_) => Exit::Precondition,
            Self::Failed(never) => match *never {},
            Self::Lock(error) => error.exit(),
        }
    }
}

impl Verdict for LockError {
    fn exit(&self) -> Exit {
        match self {
            Self::Held { .. } | Self::Lost | Self::TooLate => Exit::Precondition,
            Self::Name | Self::Slots { .. } => Exit::Usage,
            Self::Call(error) => error.exit(),
            Self::Kv(error) => error.exit(),
            Self::Watch(error) => error.exit(),
        }
    }
}

impl Verdict for RebootLockError {
    fn exit(&self) -> Exit {
        match self {
            Self::Full { .. } | Self::Namesake { .. } => Exit::Precondition,
            Self::Lock(error) => error.exit(),
            Self::Call(error) => error.exit(),
            Self::Kv(error) => error.exit(),
            Self::Watch(error) => error.exit(),
        }
    }
}

impl Verdict for BackupError {
    fn exit(&self) -> Exit {
        match self {
            Self::Call(error) => error.exit(),
            Self::Outrun => Exit::Error,
        }
    }
}
