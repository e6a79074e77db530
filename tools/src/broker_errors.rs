//! The exit codes for the errors of the broker and the WAL. `sequor-cli-common` does not depend on those crates.

use std::error::Error;

use sequor_broker::{
    io::{ReaddressError, ServeError},
    setup::{
        AddressError, RestoreError, RestoreFailure, RestoreSourceError, SetupError, SurvivingDataDirError,
    },
    testing::ClusterError,
};
use sequor_cli_common::exit_codes::{CliError, CliExitCode, cause_messages};
use sequor_wal::disk::mmap::OpenDirError;

/// An error of the broker or the WAL that has an exit code.
pub trait BrokerError: Error + 'static {
    /// Returns the code with which a command exits after this error.
    fn exit_code(&self) -> CliExitCode;
}

/// Converts an error into the failure of a command, with its exit code and its causes.
#[expect(clippy::needless_pass_by_value, reason = "it is the argument of `map_err`")]
pub fn to_failure(error: impl BrokerError) -> CliError {
    CliError::Message {
        exit: error.exit_code(),
        text: error.to_string(),
        causes: cause_messages(&error),
        source: None,
    }
}

impl BrokerError for ClusterError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::SettingsMismatch { .. } => CliExitCode::Precondition,
            Self::Setup(error) => error.exit_code(),
            Self::Addresses(error) => error.exit_code(),
            Self::Timeout { .. } => CliExitCode::Unreachable,
            Self::Broker { source, .. }
                if matches!(**source, ServeError::Directory(OpenDirError::InUse { .. })) =>
            {
                CliExitCode::Precondition
            }
            _ => CliExitCode::Error,
        }
    }
}

impl BrokerError for AddressError {
    fn exit_code(&self) -> CliExitCode {
        CliExitCode::Usage
    }
}

impl BrokerError for ReaddressError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Directory(error) => error.exit_code(),
            Self::Repeated(..) | Self::Missing(_) => CliExitCode::Usage,
            _ => CliExitCode::Error,
        }
    }
}

impl BrokerError for SetupError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::NotEmpty { .. }
            | Self::Unfinished { .. }
            | Self::RestorePending { .. }
            | Self::Busy { .. }
            | Self::UnrelatedFile { .. }
            | Self::AlreadyUsed { .. }
            | Self::NoCluster { .. }
            | Self::NotFound { .. }
            | Self::NoRotation { .. }
            | Self::WrongRound { .. } => CliExitCode::Precondition,
            Self::UnknownName { .. } | Self::InvalidClientName { .. } => CliExitCode::Usage,
            _ => CliExitCode::Error,
        }
    }
}

impl BrokerError for RestoreError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Setup(error) => error.exit_code(),
            Self::Source(error) => error.exit_code(),
            Self::NoPlan { .. }
            | Self::PlanMismatch
            | Self::Chain(_)
            | Self::Restore(
                RestoreFailure::TooEarly { .. }
                | RestoreFailure::TooLate { .. }
                | RestoreFailure::AmbiguousTime { .. }
                | RestoreFailure::ClockBehind { .. },
            ) => CliExitCode::Precondition,
            _ => CliExitCode::Error,
        }
    }
}

impl BrokerError for RestoreSourceError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::DataDir { source, .. }
                if matches!(
                    **source,
                    SurvivingDataDirError::InUse | SurvivingDataDirError::SnapshotInstallPending
                ) =>
            {
                CliExitCode::Precondition
            }
            _ => CliExitCode::Error,
        }
    }
}

impl BrokerError for OpenDirError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            // Another process holds the directory lock, which is not a broker failure. `serve` uses the same exit code.
            Self::InUse { .. } => CliExitCode::Precondition,
            _ => CliExitCode::Error,
        }
    }
}
