//! Refuses the data directory of an unreleased build. The check precedes opening the directory for writing, which
//! already deletes temporary files.

use std::{fs, path::Path};

use sequor_state::sections::{SectionError, SectionReader};
use sequor_wal::Checkpoint;

use crate::io::DataDirError;

/// Checks the feature level of the initial checkpoint in `dir`, which is the lowest level that its log can have.
///
/// # Errors
///
/// Returns [`DataDirError::State`] if that level is too old. A missing or corrupt checkpoint is left to recovery.
pub fn check_data_format(dir: &Path) -> Result<(), DataDirError> {
    let Ok(file) = fs::read(dir.join(Checkpoint::file_name(0))) else { return Ok(()) };
    let Ok(checkpoint) = Checkpoint::decode(0, &file.into()) else { return Ok(()) };
    match SectionReader::new(checkpoint.sections.iter().map(|section| (section.id, section.content()))) {
        Err(error @ SectionError::Unreleased) => Err(DataDirError::State(error.into())),
        _ => Ok(()),
    }
}
