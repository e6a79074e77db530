//! The backup file format.
//!
//! ```text
//!   0       4        6        8
//!   | magic | format | length | release | part … part |
//!   | u32   | u16    | u16    | UTF-8   |             |
//!
//!   part
//!   | kind | length | crc | content … |
//!   | u32  | u32    | u32 |           |
//!
//!   kind  content
//!   1     backup metadata, encoded with postcard: the first part
//!   2     the next chunk of the checkpoints: a postcard list of indexes and files, oldest first
//!   3     the next log entries, as stored on the broker's disk
//!   4     empty: the last part. Nothing follows
//! ```
//!
//! Every format has this header. `release` is the first release that reads the format. The checkpoints precede the log,
//! so a restore needs only one pass.
//!
//! All integers are little endian. Checksums are chained: a part's checksum is the CRC32 of the previous checksum and
//! the part's kind, length and content. The chain starts with the CRC32 of the file header. The reader
//! therefore detects modified, missing and reordered parts, as well as a truncated file.

use std::io::{self, Read};

use bytes::{BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{
    ClusterId, LogBounds,
    limits::{BODY_BYTES_MAX, ENTRY_BYTES_MAX},
};

const MAGIC: u32 = u32::from_le_bytes(*b"sqBK");
const FORMAT: u16 = 3;
/// The first release that reads [`FORMAT`].
const FORMAT_RELEASE: &str = "0.1.0";
const HEADER_BYTES: usize = 8;
const PART_HEADER_BYTES: usize = 12;
/// Maximum size of a part in bytes: the most that one broker response can hold.
const PART_BYTES_MAX: usize = ENTRY_BYTES_MAX + BODY_BYTES_MAX;

const METADATA: u32 = 1;
const STATE: u32 = 2;
const LOG: u32 = 3;
const END: u32 = 4;

/// The metadata of a backup: its cluster, start time, offset range and checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMetadata {
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The backup has all writes up to this cluster time, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The log time at that moment, in milliseconds. TTLs are measured in log time.
    pub log_time_ms: u64,
    /// The range of offsets and the latest revision in the backup, and their timeline.
    pub extent: LogBounds,
    /// Approximate size of the log in bytes.
    pub log_bytes: u64,
    /// Size of the checkpoints in bytes.
    pub state_bytes: u64,
    /// The index, term and chained checksum of the entry that precedes the backed-up log.
    pub prev_entry: (u64, u64, u32),
    /// The index of the last entry of the backed-up log.
    pub last_index: u64,
}

impl BackupMetadata {
    /// Returns whether no entry is missing between this backup and an earlier one that ends at `last_index`.
    #[must_use]
    pub fn overlaps(&self, last_index: u64) -> bool {
        self.prev_entry.0 <= last_index
    }
}

/// A section of the backup file that follows the [`BackupMetadata`]: a checkpoint chunk or log entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupFilePart {
    /// The next chunk of the checkpoint.
    State(Bytes),
    /// The next entries of the log.
    Log(Bytes),
}

/// An error from reading a backup file.
#[derive(Debug, Error)]
pub enum BackupFileError {
    /// The file does not start with the backup header.
    #[error(
        "this is not a backup: the file header is missing. If the file is compressed, decompress it first"
    )]
    NotABackup,
    /// The file has a format version that this build does not support.
    #[error(
        "the backup has format {found}, but this version reads format {FORMAT}: use {}",
        .release.as_ref().map_or("a build before sequor 0.1.0".into(), |release| format!("sequor {release} or later"))
    )]
    UnknownFormat {
        /// The format version of the file.
        found: u16,
        /// The first release that reads the format, unless it was never released.
        release: Option<String>,
    },
    /// The file ends before its last part.
    #[error("the backup is truncated: it ends at byte {at}")]
    Truncated {
        /// Length of the file in bytes.
        at: u64,
    },
    /// A part is malformed or fails its checksum.
    #[error("the backup is corrupt: the part at byte {at} is invalid")]
    Corrupt {
        /// The byte position at which the part starts.
        at: u64,
    },
    /// An I/O error occurred.
    #[error("cannot read the backup at byte {at}")]
    Io {
        /// The byte position of the failed read.
        at: u64,
        /// The underlying error.
        source: io::Error,
    },
}

/// Encodes a backup file, one part at a time.
#[derive(Debug)]
pub struct BackupFileWriter {
    previous_crc: u32,
}

impl BackupFileWriter {
    /// Returns a writer and the start of the file: the header and the metadata part.
    pub fn start(metadata: &BackupMetadata) -> (Self, Bytes) {
        let mut file = BytesMut::new();
        file.put_u32_le(MAGIC);
        file.put_u16_le(FORMAT);
        file.put_u16_le(FORMAT_RELEASE.len() as u16);
        file.put_slice(FORMAT_RELEASE.as_bytes());
        let mut writer = Self { previous_crc: crc32fast::hash(&file) };
        let metadata = postcard::to_stdvec(metadata).expect("integers always serialize with postcard");
        file.extend_from_slice(&writer.encode_raw_part(METADATA, &metadata));
        (writer, file.freeze())
    }

    /// Encodes the next part.
    pub fn encode_part(&mut self, part: &BackupFilePart) -> Bytes {
        match part {
            BackupFilePart::State(chunk) => self.encode_raw_part(STATE, chunk),
            BackupFilePart::Log(entries) => self.encode_raw_part(LOG, entries),
        }
    }

    /// Returns the part that ends the file.
    pub fn encode_end_part(&mut self) -> Bytes {
        self.encode_raw_part(END, &[])
    }

    fn encode_raw_part(&mut self, kind: u32, content: &[u8]) -> Bytes {
        assert!(content.len() <= PART_BYTES_MAX, "a part never exceeds the size of a broker response");
        let length = content.len() as u32;
        self.previous_crc = checksum(self.previous_crc, kind, length, content);
        let mut part = BytesMut::with_capacity(PART_HEADER_BYTES + content.len());
        part.put_u32_le(kind);
        part.put_u32_le(length);
        part.put_u32_le(self.previous_crc);
        part.put_slice(content);
        part.freeze()
    }
}

fn checksum(prev_crc: u32, kind: u32, length: u32, content: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    [prev_crc, kind, length].iter().for_each(|number| crc.update(&number.to_le_bytes()));
    crc.update(content);
    crc.finalize()
}

/// Encodes a complete backup file.
#[must_use]
pub fn encode_backup_file(metadata: &BackupMetadata, parts: &[BackupFilePart]) -> Vec<u8> {
    let (mut writer, begin) = BackupFileWriter::start(metadata);
    let parts: Vec<Bytes> = parts.iter().map(|part| writer.encode_part(part)).collect();
    [vec![begin], parts, vec![writer.encode_end_part()]].concat().concat()
}

/// Reads a backup file one part at a time, and verifies each checksum.
#[derive(Debug)]
pub struct BackupFileReader<R> {
    parts: BackupPartReader<R>,
    metadata: BackupMetadata,
    is_finished: bool,
}

#[derive(Debug)]
struct BackupPartReader<R> {
    reader: R,
    position: u64,
    /// The checksum of the previous part.
    previous_crc: u32,
}

impl<R: Read> BackupFileReader<R> {
    /// Reads the file header and the backup metadata.
    ///
    /// # Errors
    ///
    /// - [`BackupFileError::NotABackup`] if the file does not start with the backup header.
    /// - [`BackupFileError::UnknownFormat`] if this build does not support the file's format version.
    /// - [`BackupFileError::Truncated`] or [`BackupFileError::Corrupt`] if the metadata is truncated or corrupt.
    /// - [`BackupFileError::Io`] if reading from `from` fails.
    pub fn open(mut from: R) -> Result<Self, BackupFileError> {
        let mut header = [0; HEADER_BYTES];
        let read =
            read_up_to(&mut from, &mut header).map_err(|source| BackupFileError::Io { at: 0, source })?;
        if read < HEADER_BYTES || u32_at(&header, 0) != MAGIC {
            return Err(BackupFileError::NotABackup);
        }

        let mut parts = BackupPartReader { reader: from, position: HEADER_BYTES as u64, previous_crc: 0 };
        let mut release = vec![0; u16::from_le_bytes([header[6], header[7]]).into()];
        parts.read_exact(&mut release)?;
        let found = u16::from_le_bytes([header[4], header[5]]);
        if found != FORMAT {
            let release = (found > FORMAT).then(|| release.escape_ascii().to_string());
            return Err(BackupFileError::UnknownFormat { found, release });
        }

        parts.previous_crc = crc32fast::hash(&[&header[..], &release].concat());
        let at = parts.position;
        let (kind, content) = parts.next_part()?;
        match postcard::take_from_bytes(&content) {
            Ok((metadata, [])) if kind == METADATA => Ok(Self { parts, metadata, is_finished: false }),
            _ => Err(BackupFileError::Corrupt { at }),
        }
    }

    /// Returns the backup's metadata.
    pub fn metadata(&self) -> &BackupMetadata {
        &self.metadata
    }

    /// Returns the number of bytes read so far.
    pub fn position(&self) -> u64 {
        self.parts.position
    }

    /// Returns the next part, or `None` at the end of the file.
    ///
    /// # Errors
    ///
    /// - [`BackupFileError::Truncated`] if the file ends before its last part.
    /// - [`BackupFileError::Corrupt`] if a part is malformed or fails its checksum, or if bytes follow the last part.
    /// - [`BackupFileError::Io`] if the underlying reader fails.
    #[allow(clippy::should_implement_trait, reason = "an iterator has no errors of its own")]
    pub fn next(&mut self) -> Result<Option<BackupFilePart>, BackupFileError> {
        if self.is_finished {
            return Ok(None);
        }

        let at = self.parts.position;
        match self.parts.next_part()? {
            (STATE, content) => Ok(Some(BackupFilePart::State(content))),
            (LOG, content) => Ok(Some(BackupFilePart::Log(content))),
            (END, content) if content.is_empty() => {
                self.is_finished = true;
                let at = self.parts.position;
                match read_up_to(&mut self.parts.reader, &mut [0]) {
                    Ok(0) => Ok(None),
                    Ok(_) => Err(BackupFileError::Corrupt { at }),
                    Err(source) => Err(BackupFileError::Io { at, source }),
                }
            }
            _ => Err(BackupFileError::Corrupt { at }),
        }
    }
}

impl<R: Read> BackupPartReader<R> {
    fn next_part(&mut self) -> Result<(u32, Bytes), BackupFileError> {
        let begin = self.position;
        let mut header = [0; PART_HEADER_BYTES];
        self.read_exact(&mut header)?;
        let kind = u32_at(&header, 0);
        let length = u32_at(&header, 4);
        let crc = u32_at(&header, 8);
        if length as usize > PART_BYTES_MAX {
            return Err(BackupFileError::Corrupt { at: begin });
        }

        let mut content = vec![0; length as usize];
        self.read_exact(&mut content)?;
        if checksum(self.previous_crc, kind, length, &content) != crc {
            return Err(BackupFileError::Corrupt { at: begin });
        }
        self.previous_crc = crc;
        Ok((kind, content.into()))
    }

    fn read_exact(&mut self, into: &mut [u8]) -> Result<(), BackupFileError> {
        let read = read_up_to(&mut self.reader, into)
            .map_err(|source| BackupFileError::Io { at: self.position, source })?;
        self.position += read as u64;
        if read < into.len() { Err(BackupFileError::Truncated { at: self.position }) } else { Ok(()) }
    }
}

fn u32_at(header: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
}

/// Reads until `into` is full or the input ends. Returns the number of bytes read.
fn read_up_to(from: &mut impl Read, into: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < into.len() {
        match from.read(&mut into[filled..]) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Offset, Revision, Timeline};

    fn sample_metadata() -> BackupMetadata {
        let first = Offset(10);
        let end = Offset(908);
        let revision = Revision(9);
        BackupMetadata {
            cluster: ClusterId([7; 16]),
            started_ms: 1_800_000_000_000,
            extent: LogBounds {
                first,
                end,
                revision,
                timeline: Timeline([0x11; 16]),
                topic_id: None,
                last_removal: crate::RemovalId::NONE,
            },
            log_time_ms: 60_000,
            log_bytes: 1000,
            state_bytes: 5,
            prev_entry: (900, 3, 0x1234_5678),
            last_index: 1100,
        }
    }

    fn sample_parts() -> Vec<BackupFilePart> {
        vec![
            BackupFilePart::State(Bytes::from_static(b"state")),
            BackupFilePart::Log(Bytes::from_static(b"some entries")),
            BackupFilePart::Log(Bytes::from_static(b"more")),
        ]
    }

    fn sample_file() -> Vec<u8> {
        encode_backup_file(&sample_metadata(), &sample_parts())
    }

    fn read(file: &[u8]) -> Result<(BackupMetadata, Vec<BackupFilePart>), BackupFileError> {
        let mut reader = BackupFileReader::open(file)?;
        let mut parts = Vec::new();
        while let Some(part) = reader.next()? {
            parts.push(part);
        }
        Ok((*reader.metadata(), parts))
    }

    #[test]
    fn backup_file_round_trips() {
        assert_eq!(read(&sample_file()).unwrap(), (sample_metadata(), sample_parts()));
    }

    /// Pins the backup file format. Backups are archived for years, so only a new format version may change these
    /// bytes.
    #[test]
    fn golden_bytes() {
        let file = sample_file();
        assert_eq!(&file[..13], b"sqBK\x03\x00\x05\x000.1.0");
        assert_eq!((file.len(), crc32fast::hash(&file)), (154, 0xe835_6bfa));
    }

    #[test]
    fn detects_every_modified_byte_and_every_truncation() {
        let file = sample_file();
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 0x10;
            assert!(read(&changed).is_err(), "byte {at}");
            assert!(read(&file[..at]).is_err(), "cut at {at}");
        }

        assert!(
            matches!(read(&file[..file.len() - 1]), Err(BackupFileError::Truncated { at }) if at == file.len() as u64 - 1)
        );
        assert!(matches!(read(&[&file[..], b"x"].concat()), Err(BackupFileError::Corrupt { .. })));
    }

    #[test]
    fn unknown_format_names_the_release_that_reads_it() {
        let error = read(b"sqBK\x09\x00\x05\x002.3.0 and anything").unwrap_err();
        assert!(error.to_string().ends_with("use sequor 2.3.0 or later"), "{error}");
        let error = read(b"sqBK\x01\x00\x00\x00").unwrap_err();
        assert!(error.to_string().ends_with("use a build before sequor 0.1.0"), "{error}");
    }

    #[test]
    fn detects_reordered_parts() {
        let (mut writer, begin) = BackupFileWriter::start(&sample_metadata());
        let [state, one, other] =
            [&sample_parts()[0], &sample_parts()[1], &sample_parts()[2]].map(|part| writer.encode_part(part));
        let swapped = [begin, state, other, one, writer.encode_end_part()].concat();
        assert!(matches!(read(&swapped), Err(BackupFileError::Corrupt { .. })));
    }
}
