//! A small file of numbered sections, which is always replaced as a whole. The identity, the checkpoints, and
//! other facts that a broker must keep are such files.
//!
//! ```text
//!   0       4        6      8       12       16
//!   | magic | format | zero | count | length | section … section | crc |
//!   | u32   | u16    | u16  | u32   | u32    |                   | u32 |   `length`: bytes of all sections
//!
//!   section
//!   | id  | bytes | crc | content … |
//!   | u32 | u32   | u32 |                                                     `crc` of the content
//! ```
//!
//! All numbers are little endian. The last field is the CRC32 of everything before it. Each section has a
//! checksum of its own, which shows which section is damaged. Sections keep their order. Each id may occur
//! only once.
//!
//! Every later format has the magic, its number and the last checksum in the same places. So a damaged file does not
//! pass for one of a later format.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};

use crate::format::entry::{FORMAT_AT, u32_at};
use crate::{Damage, Disk, Haste};

const MAGIC: u32 = u32::from_le_bytes(*b"sqFS");
const FORMAT: u16 = 1;
const HEADER_BYTES: usize = 16;
const SECTION_HEADER_BYTES: usize = 12;
const CRC_BYTES: usize = 4;
/// From this size on, a piece of a section is written from where it is. Bytes.
const COPIED_BYTES_MAX: usize = 512;

/// Most sections in one file.
pub const SECTIONS_MAX: usize = 1024;
/// Largest file, header and checksums included. Bytes.
pub const FILE_BYTES_MAX: usize = 512 << 20;

/// One numbered part of a file. The user of the file defines what it means.
#[derive(Clone, Debug)]
pub struct Section {
    /// The number by which it is found.
    pub id: u32,
    /// Its bytes, one piece after the other. So a large section need not be copied together before it is written. What
    /// was read from a file is one piece.
    pub pieces: Vec<Bytes>,
}

impl Section {
    /// A section of one piece.
    pub fn new(id: u32, content: impl Into<Bytes>) -> Self {
        Self { id, pieces: vec![content.into()] }
    }

    /// Number of bytes.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "nobody asks whether a section is empty")]
    pub fn len(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    /// All bytes. Copies them if there are several pieces.
    #[must_use]
    pub fn content(&self) -> Bytes {
        match &self.pieces[..] {
            [content] => content.clone(),
            pieces => pieces.concat().into(),
        }
    }
}

impl PartialEq for Section {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.content() == other.content()
    }
}

impl Eq for Section {}

/// The content of one sections file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct File {
    /// In the order of the file.
    pub sections: Vec<Section>,
}

/// Why a sections file could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file differs from what was written.
    #[error(
        "{0}; it is never repaired by guessing: keep the directory as it is and do not run a broker on it"
    )]
    Damaged(#[from] Damage),
    /// A later version of the program wrote it.
    #[error(
        "{name} has format {found}, and this version reads up to {FORMAT}: run the version that wrote it"
    )]
    NewerFormat {
        /// The file.
        name: String,
        /// Its format.
        found: u16,
    },
    /// More than [`SECTIONS_MAX`] sections, more than [`FILE_BYTES_MAX`] bytes, or the same id twice.
    #[error("{name} was not written: {why}")]
    Refused {
        /// The file.
        name: String,
        /// Which bound it breaks.
        why: String,
    },
    /// The disk failed.
    #[error("could not {operation} {name}")]
    Io {
        /// What was tried.
        operation: &'static str,
        /// On which file.
        name: String,
        /// What the disk said.
        source: io::Error,
    },
}

impl FileError {
    /// Converts the error to a [`Damage`] of the file `name`.
    #[must_use]
    pub fn into_damage(self, name: &str) -> Damage {
        let (offset, expected, found) = match self {
            Self::Damaged(damage) => return damage,
            Self::NewerFormat { found, .. } => {
                (FORMAT_AT, format!("a format up to {FORMAT}"), format!("format {found}"))
            }
            Self::Refused { why, .. } => (0, "a sections file within its bounds".into(), why),
            Self::Io { source, .. } => (0, "bytes that can be read".into(), source.to_string()),
        };
        Damage { file: name.into(), offset: offset as u64, expected, found }
    }
}

impl File {
    /// The content of the section `id`.
    #[must_use]
    pub fn section(&self, id: u32) -> Option<Bytes> {
        self.sections.iter().find(|section| section.id == id).map(Section::content)
    }

    /// Reads the file `name`; `None` if it does not exist.
    ///
    /// # Errors
    /// The file is damaged or has a newer format, or the disk failed.
    pub fn load(disk: &dyn Disk, name: &str) -> Result<Option<Self>, FileError> {
        let bytes = disk.read(name).map_err(|source| FileError::Io {
            operation: "read",
            name: name.into(),
            source,
        })?;
        bytes.map(|bytes| Self::decode(name, &bytes)).transpose()
    }

    /// Replaces the file `name` with these sections. The file is whole and synced before this returns.
    ///
    /// # Errors
    /// A limit is exceeded, or the disk failed. The file then holds either the old or the new content.
    pub fn save(&self, disk: &dyn Disk, name: &str, haste: &Haste) -> Result<(), FileError> {
        let pieces = self.encode(name)?;
        let pieces: Vec<_> = pieces.iter().map(|piece| &piece[..]).collect();
        disk.replace_with(name, &pieces, haste).map_err(|source| FileError::Io {
            operation: "write",
            name: name.into(),
            source,
        })
    }

    /// The file in pieces. Large ones are not copied.
    fn encode(&self, name: &str) -> Result<Vec<Bytes>, FileError> {
        let refused = |why: String| FileError::Refused { name: name.into(), why };
        if self.sections.len() > SECTIONS_MAX {
            return Err(refused(format!("{} sections are more than {SECTIONS_MAX}", self.sections.len())));
        }
        let length: usize = self.sections.iter().map(|s| SECTION_HEADER_BYTES + s.len()).sum();
        if HEADER_BYTES + length + CRC_BYTES > FILE_BYTES_MAX {
            return Err(refused(format!("{length} bytes of sections do not fit into {FILE_BYTES_MAX}")));
        }
        if let Some(twice) = self.first_repeated_id() {
            return Err(refused(format!("section {twice} is there twice")));
        }
        let fits = "bounded by FILE_BYTES_MAX";
        let (mut pieces, mut bytes) = (Vec::new(), BytesMut::new());
        bytes.put_u32_le(MAGIC);
        bytes.put_u16_le(FORMAT);
        bytes.put_u16_le(0);
        bytes.put_u32_le(u32::try_from(self.sections.len()).expect(fits));
        bytes.put_u32_le(u32::try_from(length).expect(fits));
        for section in &self.sections {
            bytes.put_u32_le(section.id);
            bytes.put_u32_le(u32::try_from(section.len()).expect(fits));
            let mut crc = crc32fast::Hasher::new();
            section.pieces.iter().for_each(|piece| crc.update(piece));
            bytes.put_u32_le(crc.finalize());
            for piece in &section.pieces {
                if piece.len() < COPIED_BYTES_MAX {
                    bytes.put_slice(piece);
                } else {
                    pieces.extend([bytes.split().freeze(), piece.clone()]);
                }
            }
        }
        let mut crc = crc32fast::Hasher::new();
        pieces.iter().for_each(|piece| crc.update(piece));
        crc.update(&bytes);
        bytes.put_u32_le(crc.finalize());
        pieces.push(bytes.freeze());
        Ok(pieces)
    }

    fn first_repeated_id(&self) -> Option<u32> {
        let mut ids: Vec<u32> = self.sections.iter().map(|section| section.id).collect();
        ids.sort_unstable();
        ids.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0])
    }

    pub(crate) fn decode(name: &str, bytes: &Bytes) -> Result<Self, FileError> {
        let damage = |offset: usize, expected: String, found: String| {
            FileError::Damaged(Damage { file: name.into(), offset: offset as u64, expected, found })
        };
        if bytes.len() < HEADER_BYTES + CRC_BYTES {
            return Err(damage(0, "a sections file".into(), format!("{} bytes", bytes.len())));
        }
        let magic = u32_at(bytes, 0);
        if magic != MAGIC {
            return Err(damage(0, format!("the magic {MAGIC:#010x}"), format!("{magic:#010x}")));
        }
        let format = u16::from_le_bytes([bytes[4], bytes[5]]);
        let crc_at = bytes.len() - CRC_BYTES;
        let stored = u32_at(bytes, crc_at);
        let computed = crc32fast::hash(&bytes[..crc_at]);
        if format > FORMAT && stored == computed {
            return Err(FileError::NewerFormat { name: name.into(), found: format });
        }
        if format != FORMAT || bytes[6..8] != [0, 0] {
            let found = format!("format {format}, {:?}", &bytes[6..8]);
            return Err(damage(FORMAT_AT, format!("format {FORMAT} and two zeros"), found));
        }
        let length = u32_at(bytes, 12) as usize;
        if length != bytes.len() - HEADER_BYTES - CRC_BYTES {
            let expected = format!("a file of {length} bytes of sections");
            return Err(damage(12, expected, format!("{} bytes", bytes.len() - HEADER_BYTES - CRC_BYTES)));
        }
        let file = Self::decode_sections(name, bytes, HEADER_BYTES + length)?;
        if stored != computed {
            return Err(damage(crc_at, format!("checksum {stored:#010x}"), format!("{computed:#010x}")));
        }
        if file.sections.len() != u32_at(bytes, 8) as usize || file.first_repeated_id().is_some() {
            let expected = format!("{} different sections", u32_at(bytes, 8));
            return Err(damage(8, expected, format!("{}", file.sections.len())));
        }
        Ok(file)
    }

    fn decode_sections(name: &str, bytes: &Bytes, end: usize) -> Result<Self, FileError> {
        let mut file = Self::default();
        let mut at = HEADER_BYTES;
        while at < end {
            let damage = |expected: String, found: String| {
                FileError::Damaged(Damage { file: name.into(), offset: at as u64, expected, found })
            };
            let room = (end - at).checked_sub(SECTION_HEADER_BYTES);
            let length = room.map(|_| u32_at(bytes, at + 4) as usize);
            let (Some(room), Some(length)) = (room, length) else {
                return Err(damage("the header of a section".into(), format!("{} bytes", end - at)));
            };
            if length > room || file.sections.len() == SECTIONS_MAX {
                return Err(damage(format!("a section of at most {room} bytes"), format!("{length} bytes")));
            }
            let from = at + SECTION_HEADER_BYTES;
            let content = bytes.slice(from..from + length);
            let (stored, computed) = (u32_at(bytes, at + 8), crc32fast::hash(&content));
            if stored != computed {
                let id = u32_at(bytes, at);
                return Err(damage(
                    format!("section {id} with checksum {stored:#010x}"),
                    format!("{computed:#010x}"),
                ));
            }
            file.sections.push(Section::new(u32_at(bytes, at), content));
            at = from + length;
        }
        Ok(file)
    }
}
