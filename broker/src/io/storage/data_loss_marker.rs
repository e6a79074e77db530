//! Marker files, which keep a broker out of its cluster after a restart.
//!
//! A marker is a [sections file](sequor_wal::sections_file) with one section, which holds the reason as text.

use sequor_wal::{
    Disk, IoPriority,
    sections_file::{FileSection, MultiSectionFile, MultiSectionFileError},
};

const REASON_SECTION: u32 = 1;

/// The kinds of marker files.
#[derive(Clone, Copy, Debug)]
pub(in crate::io) enum Marker {
    /// The broker was removed from the cluster, and does not start.
    DoNotStart,
    /// The directory has committed entries that the cluster has lost (`core/replica/lost_commits.rs`). The leader may
    /// have trimmed the proof by the next start, and a snapshot would then replace the log.
    Quarantine,
}

impl Marker {
    fn file_name(self) -> &'static str {
        match self {
            Self::DoNotStart => "barred",
            Self::Quarantine => "quarantined",
        }
    }

    /// Writes and syncs the marker.
    pub(in crate::io) fn write(self, disk: &dyn Disk, reason: &str) -> Result<(), MultiSectionFileError> {
        let section = FileSection::new(REASON_SECTION, reason.to_owned());
        MultiSectionFile { sections: vec![section] }.save(disk, self.file_name(), &IoPriority::high())
    }

    /// Returns the stored reason, or `None` if the marker does not exist.
    pub(in crate::io) fn read(self, disk: &dyn Disk) -> Result<Option<String>, MultiSectionFileError> {
        let file = MultiSectionFile::load(disk, self.file_name())?;
        Ok(file.map(|file| {
            String::from_utf8_lossy(&file.section(REASON_SECTION).unwrap_or_default()).into_owned()
        }))
    }
}
