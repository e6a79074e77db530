//! The file of a backup.

use bytes::Bytes;

use crate::{
    protocol::{backup::{About, Part, Reader, write_parts}, ClusterId, End, Lineage, Offset, Revision},
};

const HEADER_BYTES: usize = 8;
const PART_HEADER_BYTES: usize = 12;

/// A file: the input itself, then the same with lengths and checksums that fit.
pub fn backup(data: &[u8]) {
    judge(data);
    let mut sealed = data.to_vec();
    seal(&mut sealed);
    judge(&sealed);
}

/// What was read, written again, is the same file.
fn judge(data: &[u8]) {
    let mut parts = Vec::new();
    let mut read = || {
        let mut reader = Reader::open(data)?;
        while let Some(part) = reader.next()? {
            parts.push(part);
        }
        Ok::<_, crate::backup::FileError>(*reader.about())
    };
    match read() {
        Ok(about) => {
            let again = write_parts(&about, &parts);
            // Postcard reads integers with superfluous bytes, too.
            assert!(again.len() <= data.len());
            let reader = Reader::open(&again[..]).expect("it was just written");
            assert_eq!(*reader.about(), about);
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Makes the parts of a file whole: the last one ends where the file does, and all checksums fit.
fn seal(file: &mut [u8]) {
    if file.len() < HEADER_BYTES {
        return;
    }
    let (header, mut rest) = file.split_at_mut(HEADER_BYTES);
    header.copy_from_slice(b"sqBK\x01\0\0\0");
    let mut crc = crc32fast::hash(header);
    while rest.len() >= PART_HEADER_BYTES {
        let claimed = u32::from_le_bytes([rest[4], rest[5], rest[6], rest[7]]) as usize;
        let length = claimed.min(rest.len() - PART_HEADER_BYTES);
        let (part, after) = rest.split_at_mut(PART_HEADER_BYTES + length);
        part[4..8].copy_from_slice(&(length as u32).to_le_bytes());
        let mut sum = crc32fast::Hasher::new();
        sum.update(&crc.to_le_bytes());
        sum.update(&part[..8]);
        sum.update(&part[PART_HEADER_BYTES..]);
        crc = sum.finalize();
        part[8..12].copy_from_slice(&crc.to_le_bytes());
        rest = after;
    }
}

/// A small whole file.
#[must_use]
pub fn backup_seed() -> Vec<u8> {
    let (first, end, revision) = (Offset(10), Offset(908), Revision(9));
    let about = About {
        cluster: ClusterId([7; 16]),
        begun_ms: 1_800_000_000_000,
        holds: End { first, end, revision, lineage: Lineage([0x11; 16]) },
        state: 1000,
        state_bytes: 5,
        before: (900, 3, 0x1234_5678),
        last: 1100,
    };
    let parts = [b"state", b"log 1", b"log 2"].map(|bytes| Bytes::from_static(bytes));
    let [state, one, two] = parts;
    write_parts(&about, &[Part::State(state), Part::Log(one), Part::Log(two)])
}
