//! A checkpoint: the state of the state machine at one index, in one sections file. With it, a broker can
//! rebuild its state without the log before that index.
//!
//! The checkpoint at index 0 is the genesis: it names the first members. Every data directory has it from the
//! start. The broker defines what the sections mean; this file only adds the entry after which the state
//! holds.

use bytes::{BufMut, Bytes, BytesMut};

use crate::format::entry::{u32_at, u64_at};
use crate::format::sections::{File, FileError, Section};
use crate::{Disk, Haste, Index, Position, SyncError, Term};

const PREFIX: &str = "checkpoint-";

/// Id of the section that holds the position. No other section may have this id.
const POSITION: u32 = u32::MAX;
const POSITION_BYTES: usize = 20;

/// The state, and the last entry that it includes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Index of the last entry that the state includes; 0 for the genesis.
    pub index: Index,
    /// Term of that entry.
    pub term: Term,
    /// Chained checksum of that entry.
    pub chain: u32,
    /// The state. No section here may have the id `u32::MAX`, which holds the position.
    pub sections: Vec<Section>,
}

/// Why a checkpoint could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The file has no valid position, or its position has another index than its name.
    #[error(
        "{name} does not say after which entry it holds: keep the directory as it is and do not run a broker on it"
    )]
    NoPosition {
        /// The file.
        name: String,
    },
    /// The file could not be read or written.
    #[error(transparent)]
    File(#[from] FileError),
}

impl Checkpoint {
    /// The entry after which the state holds.
    #[must_use]
    pub fn position(&self) -> Position {
        Position { index: self.index, term: self.term, chain: self.chain }
    }

    /// The content of the section `id`.
    #[must_use]
    pub fn section(&self, id: u32) -> Option<Bytes> {
        self.sections.iter().find(|section| section.id == id).map(Section::content)
    }

    /// Writes the checkpoint to its file. The file is whole and synced before this returns. Older checkpoints
    /// stay. Without haste, this leaves most of the disk's time to others.
    ///
    /// # Errors
    /// An error of the file. Also if a section has the reserved id `u32::MAX`.
    pub fn save(&self, disk: &dyn Disk, haste: &Haste) -> Result<(), CheckpointError> {
        let mut position = BytesMut::with_capacity(POSITION_BYTES);
        position.put_u64_le(self.index);
        position.put_u64_le(self.term);
        position.put_u32_le(self.chain);
        let mut sections = vec![Section::new(POSITION, position)];
        sections.extend(self.sections.iter().cloned());
        Ok(File { sections }.save(disk, &file_name(self.index), haste)?)
    }

    /// The content of the file of the checkpoint at `index`, not verified; `None` if there is no such file.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn image(disk: &dyn Disk, index: Index) -> Result<Option<Bytes>, CheckpointError> {
        let name = file_name(index);
        disk.read(&name).map_err(|source| FileError::Io { operation: "read", name, source }.into())
    }

    /// Writes such a content. [`Self::load`] verifies it.
    ///
    /// # Errors
    /// The error of the disk.
    pub fn write_image(disk: &dyn Disk, index: Index, content: &[u8]) -> Result<(), SyncError> {
        let name = file_name(index);
        disk.replace(&name, content).map_err(|source| SyncError::new("write", &name, source))
    }

    /// The indexes of all checkpoints in the directory, the highest first.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn list(disk: &dyn Disk) -> Result<Vec<Index>, CheckpointError> {
        let names = disk.list().map_err(|source| FileError::Io {
            operation: "list",
            name: "the data directory".into(),
            source,
        })?;
        let mut all: Vec<Index> = indexes(&names).collect();
        all.sort_unstable_by(|one, other| other.cmp(one));
        Ok(all)
    }

    /// Removes all checkpoints but the newest ones and the genesis.
    ///
    /// # Errors
    /// If the directory cannot be read, or a file cannot be removed.
    pub fn prune(disk: &dyn Disk, kept: usize) -> Result<(), CheckpointError> {
        for index in Self::list(disk)?.into_iter().skip(kept).filter(|index| *index > 0) {
            Self::remove(disk, index)?;
        }
        Ok(())
    }

    /// Removes the checkpoint at `index`, because it is damaged and a later one is there.
    ///
    /// # Errors
    /// If the file cannot be removed.
    pub fn remove(disk: &dyn Disk, index: Index) -> Result<(), CheckpointError> {
        let name = file_name(index);
        disk.remove(&name).map_err(|source| FileError::Io { operation: "remove", name, source }.into())
    }

    /// Reads the checkpoint with the highest index; `None` if the directory has no checkpoint.
    ///
    /// # Errors
    /// Whatever is wrong with the checkpoint with the highest index. This never falls back to an older one.
    pub fn load_latest(disk: &dyn Disk) -> Result<Option<Self>, CheckpointError> {
        Self::list(disk)?.first().map_or(Ok(None), |index| Self::load(disk, *index))
    }

    /// Reads the checkpoint at `index`; `None` if the directory has no checkpoint there.
    ///
    /// # Errors
    /// Whatever is wrong with that checkpoint.
    pub fn load(disk: &dyn Disk, index: Index) -> Result<Option<Self>, CheckpointError> {
        Self::image(disk, index)?.map(|content| Self::decode(index, &content)).transpose()
    }

    /// Reads the content of the file of the checkpoint at `index`.
    ///
    /// # Errors
    /// Whatever is wrong with it.
    pub fn decode(index: Index, content: &Bytes) -> Result<Self, CheckpointError> {
        let name = file_name(index);
        let mut file = File::decode(&name, content)?;
        let position = file.section(POSITION).filter(|content| content.len() == POSITION_BYTES);
        let position = position.filter(|content| u64_at(content, 0) == index);
        let Some(position) = position else { return Err(CheckpointError::NoPosition { name }) };
        file.sections.retain(|section| section.id != POSITION);
        let (term, chain) = (u64_at(&position, 8), u32_at(&position, 16));
        Ok(Self { index, term, chain, sections: file.sections })
    }
}

/// The indexes of all checkpoints, taken from the names of their files.
pub(crate) fn indexes(names: &[String]) -> impl Iterator<Item = Index> {
    names.iter().filter_map(|name| file_index(name))
}

pub(crate) fn file_name(index: Index) -> String {
    format!("{PREFIX}{index:020}")
}

pub(crate) fn file_index(name: &str) -> Option<Index> {
    let digits = name.strip_prefix(PREFIX)?;
    (digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit())).then(|| digits.parse().ok())?
}
