//! The sections file format: a small, checksummed file of numbered sections that is always replaced atomically. The
//! identity, the checkpoints and other broker metadata use this format.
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
//! All integers are little endian. The last field is the CRC32 of everything before it. Each section also has its own
//! checksum, which identifies a corrupt section. Sections keep their order, and each id may occur only once.
//!
//! All future formats keep the magic number, the format version and the final checksum in the same positions, so a
//! corrupt file cannot be mistaken for a newer format.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};

use crate::{
    CorruptionDetails, Disk, IoPriority,
    disk::unreadable::is_media_error,
    format::entry::{FORMAT_OFFSET, u32_at},
};

const MAGIC: u32 = u32::from_le_bytes(*b"sqFS");
const FORMAT: u16 = 1;
const HEADER_BYTES: usize = 16;
const SECTION_HEADER_BYTES: usize = 12;
const CRC_BYTES: usize = 4;
/// Chunks of at least this many bytes are written without being copied.
const COPIED_BYTES_MAX: usize = 512;

/// Maximum number of sections in one file.
pub const SECTIONS_MAX: usize = 1024;
/// Maximum file size in bytes, including the header and checksums.
pub const FILE_BYTES_MAX: usize = 2 << 30;

/// One numbered part of a sections file. The caller defines its meaning.
#[derive(Clone, Debug)]
pub struct FileSection {
    /// Identifies the section within its file.
    pub id: u32,
    /// The content as consecutive chunks, so that a large section need not be concatenated before it is written. A
    /// section that was read from a file has a single chunk.
    pub chunks: Vec<Bytes>,
}

impl FileSection {
    /// Creates a section with a single chunk.
    pub fn new(id: u32, content: impl Into<Bytes>) -> Self {
        Self { id, chunks: vec![content.into()] }
    }

    /// Returns the size of the content in bytes.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "no caller needs `is_empty`")]
    pub fn len(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }

    /// Returns the content. Copies it if the section has several chunks.
    #[must_use]
    pub fn content(&self) -> Bytes {
        match &self.chunks[..] {
            [content] => content.clone(),
            chunks => chunks.concat().into(),
        }
    }
}

impl PartialEq for FileSection {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.content() == other.content()
    }
}

impl Eq for FileSection {}

/// The content of one sections file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MultiSectionFile {
    /// The sections, in file order.
    pub sections: Vec<FileSection>,
}

/// An error from reading or writing a sections file.
#[derive(Debug, thiserror::Error)]
pub enum MultiSectionFileError {
    /// The file differs from what was written, or the device cannot read it.
    #[error(
        "{0}; this file cannot be repaired automatically: leave the directory unchanged and do not start a broker on it"
    )]
    Corrupt(#[from] CorruptionDetails),
    /// The file was written by a newer version of sequor.
    #[error(
        "{name} has format {found}, but this version reads formats up to {FORMAT}: run the version that wrote it"
    )]
    NewerFormat {
        /// Name of the file.
        name: String,
        /// Format version of the file.
        found: u16,
    },
    /// The file was not written, because it has more than [`SECTIONS_MAX`] sections, more than [`FILE_BYTES_MAX`]
    /// bytes, or a duplicate section id.
    #[error("{name} was not written: {reason}")]
    Rejected {
        /// Name of the file.
        name: String,
        /// The limit that was violated.
        reason: String,
    },
    /// Reading or writing the file failed with an I/O error.
    #[error("could not {operation} {name}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// Name of the file.
        name: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl MultiSectionFileError {
    /// Converts the error of a read. An unreadable sector counts as corruption.
    pub(crate) fn from_read(name: &str, source: io::Error) -> Self {
        if is_media_error(&source) {
            CorruptionDetails::unreadable(name, 0, &source).into()
        } else {
            Self::Io { operation: "read", name: name.into(), source }
        }
    }

    /// Converts the error to a [`CorruptionDetails`] of the file `name`.
    #[must_use]
    pub fn into_corruption(self, name: &str) -> CorruptionDetails {
        let (offset, expected, found) = match self {
            Self::Corrupt(corruption) => return corruption,
            Self::NewerFormat { found, .. } => {
                (FORMAT_OFFSET, format!("a format up to {FORMAT}"), format!("format {found}"))
            }
            Self::Rejected { reason, .. } => (0, "a sections file within the limits".into(), reason),
            Self::Io { source, .. } => (0, "readable data".into(), source.to_string()),
        };
        CorruptionDetails { file: name.into(), offset: offset as u64, expected, found }
    }
}

impl MultiSectionFile {
    /// Returns the content of the section `id`, if it exists.
    #[must_use]
    pub fn section(&self, id: u32) -> Option<Bytes> {
        self.sections.iter().find(|section| section.id == id).map(FileSection::content)
    }

    /// Reads and verifies the file `name`. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`MultiSectionFileError::Corrupt`] if the file is corrupt, [`MultiSectionFileError::NewerFormat`] if a
    /// newer version wrote it, and [`MultiSectionFileError::Io`] if the read fails.
    pub fn load(disk: &dyn Disk, name: &str) -> Result<Option<Self>, MultiSectionFileError> {
        let bytes = disk.read(name).map_err(|source| MultiSectionFileError::from_read(name, source))?;
        bytes.map(|bytes| Self::decode(name, &bytes)).transpose()
    }

    /// Atomically replaces the file `name` with these sections, and syncs it.
    ///
    /// # Errors
    /// Returns [`MultiSectionFileError::Rejected`] if a limit is exceeded or a section id occurs twice, and
    /// [`MultiSectionFileError::Io`] if the write fails. The file then holds either the old or the new content.
    pub fn save(
        &self,
        disk: &dyn Disk,
        name: &str,
        priority: &IoPriority,
    ) -> Result<(), MultiSectionFileError> {
        let chunks = self.encode(name)?;
        let chunks: Vec<_> = chunks.iter().map(|chunk| &chunk[..]).collect();
        disk.replace_with(name, &chunks, priority).map_err(|source| MultiSectionFileError::Io {
            operation: "write",
            name: name.into(),
            source,
        })
    }

    /// Encodes the file as chunks, without copying large ones.
    fn encode(&self, name: &str) -> Result<Vec<Bytes>, MultiSectionFileError> {
        let rejected = |reason: String| MultiSectionFileError::Rejected { name: name.into(), reason };
        if self.sections.len() > SECTIONS_MAX {
            return Err(rejected(format!(
                "{} sections exceed the limit of {SECTIONS_MAX}",
                self.sections.len()
            )));
        }

        let length: usize = self.sections.iter().map(|s| SECTION_HEADER_BYTES + s.len()).sum();
        if HEADER_BYTES + length + CRC_BYTES > FILE_BYTES_MAX {
            return Err(rejected(format!(
                "{length} bytes of sections exceed the file size limit of {FILE_BYTES_MAX} bytes"
            )));
        }
        if let Some(duplicate) = self.first_duplicate_id() {
            return Err(rejected(format!("duplicate section id {duplicate}")));
        }

        let fits = "bounded by FILE_BYTES_MAX";
        let mut chunks = Vec::new();
        let mut bytes = BytesMut::new();
        bytes.put_u32_le(MAGIC);
        bytes.put_u16_le(FORMAT);
        bytes.put_u16_le(0);
        bytes.put_u32_le(u32::try_from(self.sections.len()).expect(fits));
        bytes.put_u32_le(u32::try_from(length).expect(fits));

        for section in &self.sections {
            bytes.put_u32_le(section.id);
            bytes.put_u32_le(u32::try_from(section.len()).expect(fits));
            let mut crc = crc32fast::Hasher::new();
            section.chunks.iter().for_each(|chunk| crc.update(chunk));
            bytes.put_u32_le(crc.finalize());

            for chunk in &section.chunks {
                if chunk.len() < COPIED_BYTES_MAX {
                    bytes.put_slice(chunk);
                } else {
                    chunks.extend((!bytes.is_empty()).then(|| bytes.split().freeze()));
                    chunks.push(chunk.clone());
                }
            }
        }

        let mut crc = crc32fast::Hasher::new();
        chunks.iter().for_each(|chunk| crc.update(chunk));
        crc.update(&bytes);
        bytes.put_u32_le(crc.finalize());
        chunks.push(bytes.freeze());
        Ok(chunks)
    }

    fn first_duplicate_id(&self) -> Option<u32> {
        let mut ids: Vec<u32> = self.sections.iter().map(|section| section.id).collect();
        ids.sort_unstable();
        ids.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0])
    }

    pub(crate) fn decode(name: &str, bytes: &Bytes) -> Result<Self, MultiSectionFileError> {
        let corruption = |offset: usize, expected: String, found: String| {
            MultiSectionFileError::Corrupt(CorruptionDetails {
                file: name.into(),
                offset: offset as u64,
                expected,
                found,
            })
        };
        if bytes.len() < HEADER_BYTES + CRC_BYTES {
            return Err(corruption(0, "a sections file".into(), format!("{} bytes", bytes.len())));
        }

        let magic = u32_at(bytes, 0);
        if magic != MAGIC {
            return Err(corruption(0, format!("the magic {MAGIC:#010x}"), format!("{magic:#010x}")));
        }

        let format = u16::from_le_bytes([bytes[4], bytes[5]]);
        let crc_at = bytes.len() - CRC_BYTES;
        let stored = u32_at(bytes, crc_at);
        let computed = crc32fast::hash(&bytes[..crc_at]);
        if format > FORMAT && stored == computed {
            return Err(MultiSectionFileError::NewerFormat { name: name.into(), found: format });
        }
        if format != FORMAT || bytes[6..8] != [0, 0] {
            let found = format!("format {format}, {:?}", &bytes[6..8]);
            return Err(corruption(FORMAT_OFFSET, format!("format {FORMAT} and two zeros"), found));
        }

        let length = u32_at(bytes, 12) as usize;
        if length != bytes.len() - HEADER_BYTES - CRC_BYTES {
            let expected = format!("a file of {length} bytes of sections");
            return Err(corruption(
                12,
                expected,
                format!("{} bytes", bytes.len() - HEADER_BYTES - CRC_BYTES),
            ));
        }

        let file = Self::decode_sections(name, bytes, HEADER_BYTES + length)?;
        if stored != computed {
            return Err(corruption(crc_at, format!("checksum {stored:#010x}"), format!("{computed:#010x}")));
        }
        if file.sections.len() != u32_at(bytes, 8) as usize || file.first_duplicate_id().is_some() {
            let expected = format!("{} different sections", u32_at(bytes, 8));
            return Err(corruption(8, expected, format!("{}", file.sections.len())));
        }
        Ok(file)
    }

    fn decode_sections(name: &str, bytes: &Bytes, end: usize) -> Result<Self, MultiSectionFileError> {
        let mut file = Self::default();
        let mut at = HEADER_BYTES;
        while at < end {
            let corruption = |expected: String, found: String| {
                MultiSectionFileError::Corrupt(CorruptionDetails {
                    file: name.into(),
                    offset: at as u64,
                    expected,
                    found,
                })
            };

            let remaining = (end - at).checked_sub(SECTION_HEADER_BYTES);
            let length = remaining.map(|_| u32_at(bytes, at + 4) as usize);
            let (Some(remaining), Some(length)) = (remaining, length) else {
                return Err(corruption("the header of a section".into(), format!("{} bytes", end - at)));
            };
            if length > remaining || file.sections.len() == SECTIONS_MAX {
                return Err(corruption(
                    format!("a section of at most {remaining} bytes"),
                    format!("{length} bytes"),
                ));
            }

            let from = at + SECTION_HEADER_BYTES;
            let content = bytes.slice(from..from + length);
            let stored = u32_at(bytes, at + 8);
            let computed = crc32fast::hash(&content);
            if stored != computed {
                let id = u32_at(bytes, at);
                return Err(corruption(
                    format!("section {id} with checksum {stored:#010x}"),
                    format!("{computed:#010x}"),
                ));
            }

            file.sections.push(FileSection::new(u32_at(bytes, at), content));
            at = from + length;
        }
        Ok(file)
    }
}
