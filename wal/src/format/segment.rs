//! One segment: a file of fixed length. It is made of zeros and synced before its first use. Then blocks are
//! written into it.
//!
//! ```text
//!    0       4        6      8           12     16        24      32        48            64    68
//!    | magic | format | zero | alignment | zero | segment | bytes | cluster | incarnation | crc | zeros …
//!    | u32   | u16    | u16  | u32       | u32  | u64     | u64   | 16      | 16          | u32 |
//!
//!    | header | block | block | … | zeros                          each on a multiple of the alignment
//! ```
//!
//! All numbers are little endian. `crc` is the CRC32 of the 64 bytes before it. The header says which broker
//! the file belongs to. It does not say where the segment is in the log: the first block says that, because
//! nobody knows it earlier. A segment without a block is a spare. Segments are used in the order of their
//! ids, so a block in a segment is younger than all blocks in segments with lower ids.

use std::io;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::format::block::{self, ALIGNMENT_MAX, Block, Salt, Unlike};
use crate::disk::SECTOR_BYTES_MIN;
use crate::format::entry::{FORMAT_AT, u32_at, u64_at};
use crate::{Damage, Index, Region};

const MAGIC: u32 = u32::from_le_bytes(*b"sqSG");
pub(crate) const FORMAT: u16 = 1;
/// Positions of the cluster id and of the incarnation in the header. Bytes.
pub(crate) const CLUSTER_AT: usize = 32;
pub(crate) const INCARNATION_AT: usize = 48;
const CRC_AT: usize = 64;
pub(crate) const HEADER_BYTES: usize = 68;
const PREFIX: &str = "segment-";

/// Smallest alignment of blocks: the sector. Bytes.
pub(crate) const ALIGNMENT_MIN: u32 = SECTOR_BYTES_MIN;
/// Largest segment. Recovery holds one whole segment in memory. Bytes.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// The segment that takes the next block if the block fits.
#[derive(Debug)]
pub(crate) struct Active {
    pub(crate) region: Arc<dyn Region>,
    pub(crate) header: Header,
    /// Where the next block begins.
    pub(crate) position: u64,
}

/// The first bytes of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// Blocks begin on multiples of this. Bytes, a power of two.
    pub(crate) alignment: u32,
    /// Id of the segment. The name of the file has the same id.
    pub(crate) segment: u64,
    /// Length of the file.
    pub(crate) bytes: u64,
    pub(crate) cluster: [u8; 16],
    pub(crate) incarnation: [u8; 16],
}

/// What recovery finds at the start of a file whose name is that of a segment.
#[derive(Debug)]
pub(crate) enum Found {
    /// A header of this format. The caller must still check which broker it belongs to.
    Header(Header),
    /// The header of another format.
    Format(u16),
    /// Zeros or an invalid header: the segment was never finished, or it is damaged.
    Nothing(Unlike),
}

/// The contents of one segment.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) segment: u64,
    /// All good blocks, and the places where a good block is missing, in the order of the file.
    pub(crate) pieces: Vec<Piece>,
    /// Where the last good block ends.
    end: u64,
}

/// A part of a segment.
#[derive(Debug)]
pub(crate) enum Piece {
    /// A good block at this position.
    Block(u64, Block),
    /// A place where a block should begin, but no good block does.
    Fault(Fault),
}

/// A place in a segment where the chain of blocks breaks before the end of the data.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) damage: Damage,
    /// A good block follows in the same segment. So the missing bytes were durable.
    pub(crate) proven: bool,
}

impl Header {
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES);
        bytes.put_u32_le(MAGIC);
        bytes.put_u16_le(FORMAT);
        bytes.put_u16_le(0);
        bytes.put_u32_le(self.alignment);
        bytes.put_u32_le(0);
        bytes.put_u64_le(self.segment);
        bytes.put_u64_le(self.bytes);
        bytes.put_slice(&self.cluster);
        bytes.put_slice(&self.incarnation);
        let crc = crc32fast::hash(&bytes);
        bytes.put_u32_le(crc);
        bytes.freeze()
    }

    /// Checks the start of a file that has the name of segment `id` and a length of `file_bytes` bytes.
    pub(crate) fn read(from: &[u8], id: u64, file_bytes: u64) -> Found {
        let nothing = |expected: String, found: String| Found::Nothing(Unlike { expected, found });
        let Some(from) = from.first_chunk::<HEADER_BYTES>() else {
            return nothing("the header of a segment".into(), format!("{} bytes", from.len()));
        };
        let magic = u32_at(from, 0);
        if magic != MAGIC {
            return nothing(
                format!("the header of a segment (magic {MAGIC:#010x})"),
                format!("{magic:#010x}"),
            );
        }
        let (stored, computed) = (u32_at(from, CRC_AT), crc32fast::hash(&from[..CRC_AT]));
        let format = u16::from_le_bytes([from[FORMAT_AT], from[FORMAT_AT + 1]]);
        // Every later format has its number and the checksum in the same places.
        if format > FORMAT && stored == computed {
            return Found::Format(format);
        }
        if stored != computed {
            return nothing(
                format!("a header with checksum {stored:#010x}"),
                format!("checksum {computed:#010x}"),
            );
        }
        let header = Self {
            alignment: u32_at(from, 8),
            segment: u64_at(from, 16),
            bytes: u64_at(from, 24),
            cluster: from[CLUSTER_AT..][..16].try_into().expect("a slice of sixteen"),
            incarnation: from[INCARNATION_AT..][..16].try_into().expect("a slice of sixteen"),
        };
        if header.segment != id || header.bytes != file_bytes {
            let found = format!("segment {} in a file of {file_bytes} bytes", header.segment);
            return nothing(format!("segment {id} in a file of {} bytes", header.bytes), found);
        }
        if !is_alignment(header.alignment) || !header.bytes.is_multiple_of(header.alignment.into()) {
            let found = format!("an alignment of {}", header.alignment);
            return nothing(format!("an alignment that {} bytes are a multiple of", header.bytes), found);
        }
        Found::Header(header)
    }

    /// Where the first block begins.
    pub(crate) fn first_position(&self) -> u64 {
        u64::from(self.alignment)
    }
}

/// Whether a segment may have this alignment.
pub(crate) fn is_alignment(alignment: u32) -> bool {
    alignment.is_power_of_two() && (ALIGNMENT_MIN..=ALIGNMENT_MAX).contains(&alignment)
}

/// The file name of a segment.
pub(crate) fn file_name(segment: u64) -> String {
    format!("{PREFIX}{segment:020}")
}

/// The segment id in a file name, if it is the name of a segment.
pub(crate) fn file_segment(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX)?;
    (digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit())).then(|| digits.parse().ok())?
}

impl Damage {
    /// Whether the damage is in a segment of the log, and not in one of the files beside it.
    #[must_use]
    pub fn is_in_log(&self) -> bool {
        file_segment(&self.file).is_some()
    }
}

/// Reads a whole file into `buffer`.
pub(crate) fn read_whole(region: &dyn Region, buffer: &mut Vec<u8>) -> io::Result<()> {
    if region.bytes() > SEGMENT_BYTES_MAX {
        let why =
            format!("{} has {} bytes, a segment at most {SEGMENT_BYTES_MAX}", region.name(), region.bytes());
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    let bytes = usize::try_from(region.bytes()).expect("bounded by SEGMENT_BYTES_MAX");
    if buffer.len() < bytes {
        // New memory is zero already. To lengthen what is there would write it once more.
        *buffer = vec![0; bytes];
    }
    buffer.truncate(bytes);
    region.scan(0, buffer)
}

/// Finds the blocks of a segment. `bytes` is the whole file. After a fault, the scan goes on from sector to
/// sector, to learn whether any good block follows.
pub(crate) fn scan(header: &Header, bytes: &[u8]) -> Scan {
    let mut scan = Scan { segment: header.segment, pieces: Vec::new(), end: header.first_position() };
    let mut gap: Option<Unlike> = None;
    let mut position = header.first_position();
    while position < header.bytes {
        let from = &bytes[usize::try_from(position).expect("the segment is in memory")..];
        if gap.is_some() && !block::may_begin(from) {
            position += u64::from(header.alignment);
            continue;
        }
        let salt = Salt { incarnation: header.incarnation, segment: header.segment, position };
        match block::read(from, &salt) {
            Ok(block) => {
                if let Some(unlike) = gap.take() {
                    scan.push_fault(unlike, true);
                }
                scan.end = block::align_up(position + block.header.bytes(), header.alignment);
                scan.pieces.push(Piece::Block(position, block));
                position = scan.end;
            }
            Err(unlike) => {
                gap.get_or_insert(unlike);
                position += u64::from(header.alignment);
            }
        }
    }
    let rest = &bytes[usize::try_from(scan.end).expect("the segment is in memory")..];
    if let Some(unlike) = gap.filter(|_| !is_zero(rest)) {
        scan.push_fault(unlike, false);
    }
    scan
}

impl Scan {
    /// Whether nothing was ever written after the header, as far as the bytes show.
    pub(crate) fn is_blank(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Whether the segment holds bytes after its header, but no good block.
    pub(crate) fn is_dirty(&self) -> bool {
        !self.is_blank() && !self.pieces.iter().any(|piece| matches!(piece, Piece::Block(..)))
    }

    /// The highest index of an entry in the segment. If the blocks have no entries, the index before them.
    pub(crate) fn last_index(&self) -> Option<Index> {
        let last = |piece: &Piece| match piece {
            Piece::Block(_, block) => Some(block.last.index),
            Piece::Fault(_) => None,
        };
        self.pieces.iter().filter_map(last).max()
    }

    fn push_fault(&mut self, unlike: Unlike, proven: bool) {
        let Unlike { expected, found } = unlike;
        let damage = Damage { file: file_name(self.segment), offset: self.end, expected, found };
        self.pieces.push(Piece::Fault(Fault { damage, proven }));
    }
}

/// Whether all bytes are zero.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}
