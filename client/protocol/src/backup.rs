//! The file of a backup.
//!
//! ```text
//!   0       4        6      8
//!   | magic | format | zero | part … part |
//!   | u32   | u16    | u16  |             |
//!
//!   part
//!   | kind | length | crc | content … |
//!   | u32  | u32    | u32 |           |
//!
//!   kind  content
//!   1     About, as postcard: the first part
//!   2     the next piece of the state, as the broker has it on its disk
//!   3     the next entries of the log, as they lie there
//!   4     empty: the last part. Nothing follows
//! ```
//!
//! All numbers are little endian. The checksum of a part is the CRC32 of the checksum before it, of kind, length and
//! content; that of the first part begins with the eight bytes of the file's header. So a part that is changed, lost or
//! at another place is found, and so is a file that ends early.

use std::io::{self, Read};

use bytes::{BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{ClusterId, End, limits::{BODY_BYTES_MAX, ENTRY_BYTES_MAX}};

const MAGIC: u32 = u32::from_le_bytes(*b"sqBK");
const FORMAT: u16 = 1;
const HEADER_BYTES: usize = 8;
const PART_HEADER_BYTES: usize = 12;
/// Largest part: what one answer of a broker can hold. Bytes.
const PART_BYTES_MAX: usize = ENTRY_BYTES_MAX + BODY_BYTES_MAX;

const ABOUT: u32 = 1;
const STATE: u32 = 2;
const LOG: u32 = 3;
const END: u32 = 4;

/// What a backup holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// The cluster that it was made of.
    pub cluster: ClusterId,
    /// When it was begun. Milliseconds since 1970, by the clock of the client.
    pub begun_ms: u64,
    /// The records and the newest revision of the keys that it holds, and the history to which they belong.
    pub holds: End,
    /// The last entry that its state includes.
    pub state: u64,
    /// Size of that state. Bytes.
    pub state_bytes: u64,
    /// The entry before its log: index, term and chained checksum.
    pub before: (u64, u64, u32),
    /// The last entry of its log.
    pub last: u64,
}

/// A part of the file that follows [`About`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// The next piece of the state.
    State(Bytes),
    /// The next entries of the log.
    Log(Bytes),
}

/// Why a backup cannot be read.
#[derive(Debug, Error)]
pub enum FileError {
    /// It begins with other bytes.
    #[error("this is no backup: it does not begin as one. If it is compressed, unpack it first")]
    NoBackup,
    /// A later version wrote it.
    #[error("the backup has format {found}, and this version reads {FORMAT}: use the version that wrote it")]
    NewerFormat {
        /// Its format.
        found: u16,
    },
    /// It ends before its last part.
    #[error("the backup is not whole: it ends at byte {at}")]
    Torn {
        /// Its length.
        at: u64,
    },
    /// Bytes have changed.
    #[error("the backup is damaged: the part that begins at byte {at} is not as it was written")]
    Damaged {
        /// Where the part begins.
        at: u64,
    },
    /// The file system failed.
    #[error("cannot read the backup at byte {at}")]
    Io {
        /// The position.
        at: u64,
        /// What the system says.
        source: io::Error,
    },
}

/// Makes the bytes of the file, one part after the other.
#[derive(Debug)]
pub struct Writer {
    crc: u32,
}

impl Writer {
    /// The beginning of the file.
    pub fn begin(about: &About) -> (Self, Bytes) {
        let mut file = BytesMut::new();
        file.put_u32_le(MAGIC);
        file.put_u16_le(FORMAT);
        file.put_u16_le(0);
        let mut writer = Self { crc: crc32fast::hash(&file) };
        let about = postcard::to_stdvec(about).expect("numbers always have a postcard form");
        file.extend_from_slice(&writer.part(ABOUT, &about));
        (writer, file.freeze())
    }

    /// Encodes the next part.
    pub fn add(&mut self, part: &Part) -> Bytes {
        match part {
            Part::State(piece) => self.part(STATE, piece),
            Part::Log(entries) => self.part(LOG, entries),
        }
    }

    /// The end of the file.
    pub fn end(&mut self) -> Bytes {
        self.part(END, &[])
    }

    fn part(&mut self, kind: u32, content: &[u8]) -> Bytes {
        assert!(content.len() <= PART_BYTES_MAX, "no broker sends so much at once");
        let length = content.len() as u32;
        self.crc = checksum(self.crc, kind, length, content);
        let mut part = BytesMut::with_capacity(PART_HEADER_BYTES + content.len());
        part.put_u32_le(kind);
        part.put_u32_le(length);
        part.put_u32_le(self.crc);
        part.put_slice(content);
        part.freeze()
    }
}

fn checksum(before: u32, kind: u32, length: u32, content: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    [before, kind, length].iter().for_each(|number| crc.update(&number.to_le_bytes()));
    crc.update(content);
    crc.finalize()
}

/// A whole file.
#[must_use]
pub fn write_parts(about: &About, parts: &[Part]) -> Vec<u8> {
    let (mut writer, begin) = Writer::begin(about);
    let parts: Vec<Bytes> = parts.iter().map(|part| writer.add(part)).collect();
    [vec![begin], parts, vec![writer.end()]].concat().concat()
}

/// Reads the file, one part after the other, and verifies each.
#[derive(Debug)]
pub struct Reader<R> {
    parts: Parts<R>,
    about: About,
    is_over: bool,
}

#[derive(Debug)]
struct Parts<R> {
    from: R,
    at: u64,
    /// The checksum of the part before.
    crc: u32,
}

impl<R: Read> Reader<R> {
    /// Reads the beginning.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn open(mut from: R) -> Result<Self, FileError> {
        let mut header = [0; HEADER_BYTES];
        let read = read_up_to(&mut from, &mut header).map_err(|source| FileError::Io { at: 0, source })?;
        if read < HEADER_BYTES || u32_at(&header, 0) != MAGIC {
            return Err(FileError::NoBackup);
        }
        let found = u16::from_le_bytes([header[4], header[5]]);
        if found != FORMAT {
            return Err(FileError::NewerFormat { found });
        }
        let at = HEADER_BYTES as u64;
        let mut parts = Parts { from, at, crc: crc32fast::hash(&header) };
        let (kind, content) = parts.next()?;
        match postcard::take_from_bytes(&content) {
            Ok((about, [])) if kind == ABOUT => Ok(Self { parts, about, is_over: false }),
            _ => Err(FileError::Damaged { at }),
        }
    }

    /// What the backup holds.
    pub fn about(&self) -> &About {
        &self.about
    }

    /// How much was read. Bytes.
    pub fn at(&self) -> u64 {
        self.parts.at
    }

    /// The next part. None at the end of the file.
    ///
    /// # Errors
    /// [`FileError`].
    #[allow(clippy::should_implement_trait, reason = "an iterator has no errors of its own")]
    pub fn next(&mut self) -> Result<Option<Part>, FileError> {
        if self.is_over {
            return Ok(None);
        }
        let at = self.parts.at;
        match self.parts.next()? {
            (STATE, content) => Ok(Some(Part::State(content))),
            (LOG, content) => Ok(Some(Part::Log(content))),
            (END, content) if content.is_empty() => {
                self.is_over = true;
                let at = self.parts.at;
                match read_up_to(&mut self.parts.from, &mut [0]) {
                    Ok(0) => Ok(None),
                    Ok(_) => Err(FileError::Damaged { at }),
                    Err(source) => Err(FileError::Io { at, source }),
                }
            }
            _ => Err(FileError::Damaged { at }),
        }
    }
}

impl<R: Read> Parts<R> {
    fn next(&mut self) -> Result<(u32, Bytes), FileError> {
        let begin = self.at;
        let mut header = [0; PART_HEADER_BYTES];
        self.fill(&mut header)?;
        let (kind, length, crc) = (u32_at(&header, 0), u32_at(&header, 4), u32_at(&header, 8));
        if length as usize > PART_BYTES_MAX {
            return Err(FileError::Damaged { at: begin });
        }
        let mut content = vec![0; length as usize];
        self.fill(&mut content)?;
        if checksum(self.crc, kind, length, &content) != crc {
            return Err(FileError::Damaged { at: begin });
        }
        self.crc = crc;
        Ok((kind, content.into()))
    }

    fn fill(&mut self, into: &mut [u8]) -> Result<(), FileError> {
        let read =
            read_up_to(&mut self.from, into).map_err(|source| FileError::Io { at: self.at, source })?;
        self.at += read as u64;
        if read < into.len() { Err(FileError::Torn { at: self.at }) } else { Ok(()) }
    }
}

fn u32_at(header: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
}

/// Fills `into`, or as much of it as there is. Returns how many bytes that is.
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
    use crate::{Lineage, Offset, Revision};

    fn about() -> About {
        let (first, end, revision) = (Offset(10), Offset(908), Revision(9));
        About {
            cluster: ClusterId([7; 16]),
            begun_ms: 1_800_000_000_000,
            holds: End { first, end, revision, lineage: Lineage([0x11; 16]) },
            state: 1000,
            state_bytes: 5,
            before: (900, 3, 0x1234_5678),
            last: 1100,
        }
    }

    fn parts() -> Vec<Part> {
        vec![
            Part::State(Bytes::from_static(b"state")),
            Part::Log(Bytes::from_static(b"some entries")),
            Part::Log(Bytes::from_static(b"more")),
        ]
    }

    fn file() -> Vec<u8> {
        write_parts(&about(), &parts())
    }

    fn read(file: &[u8]) -> Result<(About, Vec<Part>), FileError> {
        let mut reader = Reader::open(file)?;
        let mut parts = Vec::new();
        while let Some(part) = reader.next()? {
            parts.push(part);
        }
        Ok((*reader.about(), parts))
    }

    #[test]
    fn what_was_written_is_read() {
        assert_eq!(read(&file()).unwrap(), (about(), parts()));
    }

    /// Backups lie in archives for years. A new format may change these bytes; a build must never do so by accident.
    #[test]
    fn golden_bytes() {
        let file = file();
        assert_eq!(&file[..8], b"sqBK\x01\x00\x00\x00");
        assert_eq!((file.len(), crc32fast::hash(&file)), (144, 0x89b8_3025));
    }

    #[test]
    fn each_changed_byte_is_found_and_so_is_a_lost_end() {
        let file = file();
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 0x10;
            assert!(read(&changed).is_err(), "byte {at}");
            assert!(read(&file[..at]).is_err(), "cut at {at}");
        }
        assert!(
            matches!(read(&file[..file.len() - 1]), Err(FileError::Torn { at }) if at == file.len() as u64 - 1)
        );
        assert!(matches!(read(&[&file[..], b"x"].concat()), Err(FileError::Damaged { .. })));
    }

    #[test]
    fn a_part_at_another_place_is_found() {
        let (mut writer, begin) = Writer::begin(&about());
        let [state, one, other] = [&parts()[0], &parts()[1], &parts()[2]].map(|part| writer.add(part));
        let swapped = [begin, state, other, one, writer.end()].concat();
        assert!(matches!(read(&swapped), Err(FileError::Damaged { .. })));
    }
}
