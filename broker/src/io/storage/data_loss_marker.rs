//! The do-not-start marker: flags a data directory on which no broker may run again, because it has lost acknowledged
//! data.
//!
//! A broker that detects such a loss stops immediately. But a service manager may restart it, and it could then vote
//! for a leader that is missing the same data. So the broker writes the marker before it exits.
//!
//! The marker is the file `barred` in the data directory: a section file (see [`sequor_wal::sections`]) with one
//! section, which holds the reason as text.

use sequor_wal::{
    Disk, IoPriority,
    sections_file::{FileSection, MultiSectionFile, MultiSectionFileError},
};

const MARKER_FILE: &str = "barred";

/// Writes the do-not-start marker with the given reason.
pub(in crate::io) fn write_do_not_start_marker(
    disk: &dyn Disk,
    reason: &str,
) -> Result<(), MultiSectionFileError> {
    let section = FileSection::new(1, reason.to_owned());
    MultiSectionFile { sections: vec![section] }.save(disk, MARKER_FILE, &IoPriority::high())
}

/// Returns the reason stored in the do-not-start marker, or `None` if there is no marker.
pub(in crate::io) fn read_do_not_start_marker(
    disk: &dyn Disk,
) -> Result<Option<String>, MultiSectionFileError> {
    let file = MultiSectionFile::load(disk, MARKER_FILE)?;
    Ok(file.map(|file| {
        let parts =
            file.sections.iter().map(|section| String::from_utf8_lossy(&section.content()).into_owned());
        parts.collect()
    }))
}
