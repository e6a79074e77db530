//! The exit codes for the errors of the broker and the WAL. `sequor-cli-common` does not depend on those crates.

use std::error::Error;

use sequor_broker::{
    io::ServeError,
    setup::{AddressError, RemainsError, RestoreError, SetupError, SurvivorError},
    testing::ClusterError,
};
use sequor_cli_common::exit::{Exit, Failure, causes};
use sequor_wal::disk::mmap::OpenDirError;

/// An error of the broker or the WAL that has an exit code.
pub trait BrokerError: Error + 'static {
    /// Returns the code with which a command exits after this error.
    fn exit(&self) -> Exit;
}

/// Converts an error into the failure of a command, with its exit code and its causes.
#[expect(clippy::needless_pass_by_value, reason = "it is the argument of `map_err`")]
pub fn to_failure(error: impl BrokerError) -> Failure {
    Failure::Told { exit: error.exit(), text: error.to_string(), causes: causes(&error) }
}

impl BrokerError for ClusterError {
    fn exit(&self) -> Exit {
        match self {
            Self::Other { .. } => Exit::Precondition,
            Self::Setup(error) => error.exit(),
            Self::Addresses(error) => error.exit(),
            Self::Deadline { .. } => Exit::Unreachable,
            Self::Broker { source, .. }
                if matches!(**source, ServeError::Directory(OpenDirError::InUse { .. })) =>
            {
                Exit::Precondition
            }
            _ => Exit::Error,
        }
    }
}

impl BrokerError for AddressError {
    fn exit(&self) -> Exit {
        Exit::Usage
    }
}

impl BrokerError for SetupError {
    fn exit(&self) -> Exit {
        match self {
            Self::NotEmpty { .. }
            | Self::Unfinished { .. }
            | Self::Busy { .. }
            | Self::Foreign { .. }
            | Self::HasRun { .. }
            | Self::NoCluster { .. }
            | Self::NotThere { .. }
            | Self::NoChange { .. }
            | Self::OtherRound { .. } => Exit::Precondition,
            Self::Unknown { .. } | Self::ClientName { .. } => Exit::Usage,
            _ => Exit::Error,
        }
    }
}

impl BrokerError for RestoreError {
    fn exit(&self) -> Exit {
        match self {
            Self::Setup(error) => error.exit(),
            Self::Remains(error) => error.exit(),
            Self::TooEarly { .. } => Exit::Precondition,
            _ => Exit::Error,
        }
    }
}

impl BrokerError for RemainsError {
    fn exit(&self) -> Exit {
        match self {
            Self::Survivor { source, .. }
                if matches!(**source, SurvivorError::InUse | SurvivorError::Pending) =>
            {
                Exit::Precondition
            }
            _ => Exit::Error,
        }
    }
}

impl BrokerError for OpenDirError {
    fn exit(&self) -> Exit {
        match self {
            // As for `serve`: its lock is held, and nothing failed.
            Self::InUse { .. } => Exit::Precondition,
            _ => Exit::Error,
        }
    }
}
