//! Checkpoint files. A checkpoint stores the state machine at one index in a sections file, so that a broker can
//! rebuild its state without the log before that index.
//!
//! The checkpoint at index 0 is the initial checkpoint, which lists the initial members. Every data directory has it
//! from the start. The broker defines the meaning of the sections; this module only adds the position of the last
//! included entry.

use bytes::{BufMut, Bytes, BytesMut};

use crate::{
    Disk, EntryId, Index, IoPriority, SyncError, Term,
    format::{
        entry::{u32_at, u64_at},
        sections_file::{FileSection, MultiSectionFile, MultiSectionFileError},
    },
};

pub(crate) const PREFIX: &str = "checkpoint-";

/// Id of the section that holds the checkpoint's log position. No other section may have this id.
const POSITION_SECTION: u32 = u32::MAX;
const POSITION_BYTES: usize = 20;

/// The serialized state machine, with the position of the last entry applied to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Index of the last entry that the state includes; 0 for the initial checkpoint.
    pub index: Index,
    /// Term of the last included entry.
    pub term: Term,
    /// Chained checksum of the last included entry.
    pub chained_crc: u32,
    /// The serialized state machine. No section may have the id `u32::MAX`, which is reserved for the log position.
    pub sections: Vec<FileSection>,
}

/// An error from reading or writing a checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The file has no valid position section, or the index in that section differs from the index in the file name.
    #[error(
        "{name} does not record a valid log position: leave the directory unchanged and do not start a broker on it"
    )]
    NoPosition {
        /// Name of the checkpoint file.
        name: String,
    },
    /// The checkpoint file could not be read or written.
    #[error(transparent)]
    File(#[from] MultiSectionFileError),
}

impl Checkpoint {
    /// Returns the name of the file that holds the checkpoint at `index`.
    #[must_use]
    pub fn file_name(index: Index) -> String {
        file_name(index)
    }

    /// Returns the position of the last entry that the state includes.
    #[must_use]
    pub fn last_entry(&self) -> EntryId {
        EntryId { index: self.index, term: self.term, chained_crc: self.chained_crc }
    }

    /// Returns the total size of the sections in bytes.
    #[must_use]
    pub fn total_section_bytes(&self) -> u64 {
        self.sections.iter().map(|section| section.len() as u64).sum()
    }

    /// Returns the content of the section `id`, if it exists.
    #[must_use]
    pub fn section(&self, id: u32) -> Option<Bytes> {
        self.sections.iter().find(|section| section.id == id).map(FileSection::content)
    }

    /// Atomically writes and syncs the checkpoint file. Older checkpoints are kept. At low priority, the write is
    /// throttled to leave most of the disk bandwidth to other writers.
    ///
    /// # Errors
    /// Returns [`CheckpointError::File`] if the write fails, if the sections exceed the limits of a sections file, or
    /// if a section has a duplicate id or the reserved id `u32::MAX`.
    pub fn save(&self, disk: &dyn Disk, priority: &IoPriority) -> Result<(), CheckpointError> {
        let mut position = BytesMut::with_capacity(POSITION_BYTES);
        position.put_u64_le(self.index);
        position.put_u64_le(self.term);
        position.put_u32_le(self.chained_crc);
        let mut sections = vec![FileSection::new(POSITION_SECTION, position)];
        sections.extend(self.sections.iter().cloned());
        Ok(MultiSectionFile { sections }.save(disk, &file_name(self.index), priority)?)
    }

    /// Returns the raw, unverified content of the checkpoint file at `index`, or `None` if the file does not exist.
    /// A large file is [mapped](Disk::read_mapped), and not copied.
    ///
    /// # Errors
    /// Returns [`CheckpointError::File`] if the file cannot be read.
    pub fn read_raw(disk: &dyn Disk, index: Index) -> Result<Option<Bytes>, CheckpointError> {
        let name = file_name(index);
        disk.read_mapped(&name).map_err(|source| MultiSectionFileError::from_read(&name, source).into())
    }

    /// Atomically writes `content` as the checkpoint file at `index`, without verifying it. [`Self::load`] verifies it.
    ///
    /// # Errors
    /// Returns [`SyncError`] if the write or the sync fails.
    pub fn write_raw(disk: &dyn Disk, index: Index, content: &[u8]) -> Result<(), SyncError> {
        let name = file_name(index);
        disk.replace(&name, content).map_err(|source| SyncError::new("write", &name, source))
    }

    /// Returns the indexes of all checkpoints in the directory, highest first.
    ///
    /// # Errors
    /// Returns [`CheckpointError::File`] if the directory cannot be listed.
    pub fn list_indexes(disk: &dyn Disk) -> Result<Vec<Index>, CheckpointError> {
        let names = disk.list().map_err(|source| MultiSectionFileError::Io {
            operation: "list",
            name: "the data directory".into(),
            source,
        })?;
        let mut all: Vec<Index> = indexes_in_file_names(&names).collect();
        all.sort_unstable_by(|one, other| other.cmp(one));
        Ok(all)
    }

    /// Deletes all checkpoints except the `kept` newest ones and the initial checkpoint at index 0.
    ///
    /// # Errors
    /// Returns [`CheckpointError::File`] if the directory cannot be listed or a file cannot be deleted.
    pub fn prune(disk: &dyn Disk, kept: usize) -> Result<(), CheckpointError> {
        for index in Self::list_indexes(disk)?.into_iter().skip(kept).filter(|index| *index > 0) {
            Self::remove(disk, index)?;
        }
        Ok(())
    }

    /// Deletes the checkpoint at `index`, for example because it is corrupt and a later checkpoint exists.
    ///
    /// # Errors
    /// Returns [`CheckpointError::File`] if the file cannot be deleted.
    pub fn remove(disk: &dyn Disk, index: Index) -> Result<(), CheckpointError> {
        let name = file_name(index);
        disk.remove(&name)
            .map_err(|source| MultiSectionFileError::Io { operation: "remove", name, source }.into())
    }

    /// Loads the checkpoint with the highest index. Returns `None` if the directory has no checkpoint.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed, or if [`Self::load`] fails for that checkpoint. Never falls back to an
    /// older checkpoint.
    pub fn load_latest(disk: &dyn Disk) -> Result<Option<Self>, CheckpointError> {
        Self::list_indexes(disk)?.first().map_or(Ok(None), |index| Self::load(disk, *index))
    }

    /// Loads and verifies the checkpoint at `index`. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`CheckpointError::File`] if the file cannot be read, and otherwise fails as [`Self::decode`] does.
    pub fn load(disk: &dyn Disk, index: Index) -> Result<Option<Self>, CheckpointError> {
        Self::read_raw(disk, index)?.map(|content| Self::decode(index, &content)).transpose()
    }

    /// Decodes and verifies the raw content of the checkpoint file at `index`.
    ///
    /// # Errors
    /// Returns [`CheckpointError::File`] if the content is corrupt or has a newer format, and
    /// [`CheckpointError::NoPosition`] if its position is missing or does not match `index`.
    pub fn decode(index: Index, content: &Bytes) -> Result<Self, CheckpointError> {
        let name = file_name(index);
        let mut file = MultiSectionFile::decode(&name, content)?;
        let position = file.section(POSITION_SECTION).filter(|content| content.len() == POSITION_BYTES);
        let position = position.filter(|content| u64_at(content, 0) == index);
        let Some(position) = position else { return Err(CheckpointError::NoPosition { name }) };
        file.sections.retain(|section| section.id != POSITION_SECTION);
        let term = u64_at(&position, 8);
        let chained_crc = u32_at(&position, 16);
        Ok(Self { index, term, chained_crc, sections: file.sections })
    }
}

/// Returns the checkpoint indexes that occur in these file names.
pub(crate) fn indexes_in_file_names(names: &[String]) -> impl Iterator<Item = Index> {
    names.iter().filter_map(|name| parse_file_name(name))
}

pub(crate) fn file_name(index: Index) -> String {
    format!("{PREFIX}{index:020}")
}

pub(crate) fn parse_file_name(name: &str) -> Option<Index> {
    let digits = name.strip_prefix(PREFIX)?;
    (digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit())).then(|| digits.parse().ok())?
}
