//! Locks and inspects one data directory.
//!
//! `sequor-wal` validates the files that it owns: the identity, the vote, the segments and the checksums of
//! checkpoints. The contents of the checkpoints and of the peer incarnations belong to the broker, so this module
//! validates them by loading them with the broker's code.

use std::path::{Path, PathBuf};

use sequor_broker::{
    core::CoreStartupState,
    io::{IncarnationPinError, PINS_FILE, read_pins},
};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::sanitize::sanitize_path,
};
use sequor_wal::{
    Checkpoint, CorruptionDetails, CorruptionFindings, InspectionReport, disk::read_only::ReadOnlyDisk,
    inspect,
};

use crate::broker_errors::to_failure;

/// A data directory that is locked but not yet inspected.
#[derive(Debug)]
pub(super) struct LockedDir {
    path: PathBuf,
    disk: ReadOnlyDisk,
}

/// An inspected data directory. It stays locked, so no broker can start on it.
#[derive(Debug)]
pub(super) struct InspectedDir {
    pub(super) path: PathBuf,
    pub(super) inspection: InspectionReport,
    /// The corruption found so far, excluding the contents of entries.
    pub(super) findings: CorruptionFindings,
    /// The state from which a broker would start: that of the newest checkpoint that loads.
    pub(super) startup_state: Option<CoreStartupState>,
    _disk: ReadOnlyDisk,
}

impl LockedDir {
    /// Locks a directory, so that no broker can open it.
    ///
    /// # Errors
    /// Fails if the directory does not exist, or if a broker has it open.
    pub(super) fn open(path: &Path) -> Result<Self, CliError> {
        if path.is_file() {
            return Err(CliExitCode::Error.with_message(format!(
                "{} is a file, not a data directory: pass the path that `data` has in the broker's configuration",
                sanitize_path(path)
            )));
        }
        Ok(Self { path: path.to_path_buf(), disk: ReadOnlyDisk::open(path).map_err(to_failure)? })
    }

    /// Inspects all files in the directory.
    ///
    /// # Errors
    /// Fails if the directory is not a broker's data directory.
    pub(super) fn inspect(self) -> Result<InspectedDir, CliError> {
        let Self { path, disk } = self;
        let inspection = inspect(&disk).map_err(|error| {
            CliExitCode::Error
                .with_message(format!("cannot inspect {}", sanitize_path(&path)))
                .caused_by(&error)
        })?;
        let mut findings = inspection.findings().clone();
        let start = verify_and_load_checkpoints(&disk, &mut findings);
        check_peer_incarnations(&disk, &mut findings);
        Ok(InspectedDir { path, inspection, findings, startup_state: start, _disk: disk })
    }
}

impl InspectedDir {
    /// Returns the id of the broker that owns the directory, if its identity file is readable.
    pub(super) fn broker_id(&self) -> Option<u64> {
        self.inspection.identity().map(|identity| identity.broker_id)
    }
}

/// Loads the state of each checkpoint, as a broker does at startup, and returns the newest one. Skips corrupt files,
/// which the inspection has already reported.
fn verify_and_load_checkpoints(
    disk: &ReadOnlyDisk,
    findings: &mut CorruptionFindings,
) -> Option<CoreStartupState> {
    let mut newest = None;
    for index in Checkpoint::list_indexes(disk).unwrap_or_default() {
        let Ok(Some(checkpoint)) = Checkpoint::load(disk, index) else { continue };
        match CoreStartupState::from_checkpoint(&checkpoint) {
            Ok(start) => _ = newest.get_or_insert(start),
            Err(error) => findings.push(CorruptionDetails {
                file: format!("checkpoint-{index:020}"),
                offset: 0,
                expected: if index == 0 { "the initial state of a cluster" } else { "a state that loads" }
                    .into(),
                found: error.to_string(),
            }),
        }
    }
    newest
}

fn check_peer_incarnations(disk: &ReadOnlyDisk, findings: &mut CorruptionFindings) {
    match read_pins(disk) {
        Ok(_) => {}
        Err(IncarnationPinError::File(error)) => findings.push(error.into_corruption(PINS_FILE)),
        Err(error) => findings.push(CorruptionDetails {
            file: PINS_FILE.into(),
            offset: 0,
            expected: "the incarnation of each peer".into(),
            found: error.to_string(),
        }),
    }
}
