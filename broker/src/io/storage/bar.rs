//! The bar: marks a data directory on which no broker may run again, because it lost data that its broker had
//! acknowledged.
//!
//! Such a broker stops at once. But a service manager may start it again. It could then vote for a leader
//! that lacks the same data. So before the broker ends, it writes into its own directory that it must not
//! start again.
//!
//! File `barred` in the data directory: a file of sections (see [`sequor_wal::sections`]) with one section,
//! which holds the reason as text.

use sequor_wal::{
    Disk, Haste,
    sections::{File, FileError, Section},
};

const BARRED: &str = "barred";

/// Bars the data directory.
pub(in crate::io) fn set(disk: &dyn Disk, why: &str) -> Result<(), FileError> {
    let section = Section::new(1, why.to_owned());
    File { sections: vec![section] }.save(disk, BARRED, &Haste::at_once())
}

/// Why the data directory is barred; `None` if it is not.
pub(in crate::io) fn get(disk: &dyn Disk) -> Result<Option<String>, FileError> {
    let file = File::load(disk, BARRED)?;
    Ok(file.map(|file| {
        let words =
            file.sections.iter().map(|section| String::from_utf8_lossy(&section.content()).into_owned());
        words.collect()
    }))
}
