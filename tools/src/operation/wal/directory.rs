//! One data directory: opened to be looked at, locked as long as it is, its small files judged.
//!
//! `sequor-wal` judges what it owns: identity, vote, segments, and that each checkpoint is whole. What the checkpoints
//! and the pins mean is a broker's business, and is judged here by what a broker makes of it.

use std::path::{Path, PathBuf};

use sequor_broker::core::Start;
use sequor_broker::io::{PINS, PinError, read_pins};
use sequor_wal::{
    Checkpoint, Damage, Findings, Inspection,
    disk::read_only::ReadOnlyDisk,
    inspect,
};

use crate::broker_errors::to_failure;
use sequor_cli_common::{exit::{Exit, Failure}, terminal::visible::visible_path};

/// A data directory that is locked and was not looked at yet.
#[derive(Debug)]
pub(super) struct Locked {
    path: PathBuf,
    disk: ReadOnlyDisk,
}

/// A data directory that was looked at. No broker can start on it.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) inspection: Inspection,
    /// What is wrong with it, the entries' content not counted.
    pub(super) findings: Findings,
    /// The state from which a broker would start: that of the newest checkpoint that it can load.
    pub(super) start: Option<Start>,
    _disk: ReadOnlyDisk,
}

impl Locked {
    /// Locks a directory against brokers.
    ///
    /// # Errors
    /// If it is not there, or a broker has it open.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        if path.is_file() {
            return Err(Exit::Error.because(format!(
                "{} is a file, and no data directory: name those that `data` names in the brokers' configurations",
                visible_path(path)
            )));
        }
        Ok(Self { path: path.to_path_buf(), disk: ReadOnlyDisk::open(path).map_err(to_failure)? })
    }

    /// Looks at everything in it.
    ///
    /// # Errors
    /// If it is no data directory.
    pub(super) fn inspect(self) -> Result<Directory, Failure> {
        let Self { path, disk } = self;
        let inspection = inspect(&disk).map_err(|error| {
            Exit::Error.because(format!("cannot look at {}", visible_path(&path))).caused_by(&error)
        })?;
        let mut findings = inspection.findings().clone();
        let start = load_checkpoints(&disk, &mut findings);
        look_at_pins(&disk, &mut findings);
        Ok(Directory { path, inspection, findings, start, _disk: disk })
    }
}

impl Directory {
    /// The broker whose directory it is, if that can be read.
    pub(super) fn broker(&self) -> Option<u64> {
        self.inspection.identity().map(|identity| identity.broker)
    }
}

/// Loads the state of each checkpoint, as a broker does at its start. Returns the newest one. The inspection has
/// already reported the files that are not whole.
fn load_checkpoints(disk: &ReadOnlyDisk, findings: &mut Findings) -> Option<Start> {
    let mut newest = None;
    for index in Checkpoint::list(disk).unwrap_or_default() {
        let Ok(Some(checkpoint)) = Checkpoint::load(disk, index) else { continue };
        match Start::read(&checkpoint) {
            Ok(start) => _ = newest.get_or_insert(start),
            Err(error) => findings.push(Damage {
                file: format!("checkpoint-{index:020}"),
                offset: 0,
                expected: if index == 0 { "the first state of a cluster" } else { "a state that loads" }
                    .into(),
                found: error.to_string(),
            }),
        }
    }
    newest
}

fn look_at_pins(disk: &ReadOnlyDisk, findings: &mut Findings) {
    match read_pins(disk) {
        Ok(_) => {}
        Err(PinError::File(error)) => findings.push(error.into_damage(PINS)),
        Err(error) => findings.push(Damage {
            file: PINS.into(),
            offset: 0,
            expected: "which data directory each peer is known by".into(),
            found: error.to_string(),
        }),
    }
}
