//! Fuzzes the backup file reader.

use bytes::Bytes;

use crate::protocol::{
    ClusterId, LogBounds, Offset, Revision, Timeline,
    backup::{BackupFilePart, BackupFileReader, BackupMetadata, encode_backup_file},
};

const HEADER_BYTES: usize = 13;
const PART_HEADER_BYTES: usize = 12;

/// Reads the input as a backup file, first unchanged and then with valid lengths and checksums.
pub fn backup(data: &[u8]) {
    check_round_trip(data);
    let mut sealed = data.to_vec();
    fix_lengths_and_checksums(&mut sealed);
    check_round_trip(&sealed);
}

/// Checks that a file that can be read survives a round trip.
fn check_round_trip(data: &[u8]) {
    let mut parts = Vec::new();
    let mut read = || {
        let mut reader = BackupFileReader::open(data)?;
        while let Some(part) = reader.next()? {
            parts.push(part);
        }
        Ok::<_, crate::backup::BackupFileError>(*reader.metadata())
    };

    match read() {
        Ok(metadata) => {
            let again = encode_backup_file(&metadata, &parts);
            // The re-encoded file can be shorter, because postcard also accepts overlong integer encodings.
            assert!(again.len() <= data.len());
            let reader = BackupFileReader::open(&again[..]).expect("it was just written");
            assert_eq!(*reader.metadata(), metadata);
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Fixes up a file so that its last part ends with the file and all checksums are valid.
fn fix_lengths_and_checksums(file: &mut [u8]) {
    if file.len() < HEADER_BYTES {
        return;
    }

    let (header, mut rest) = file.split_at_mut(HEADER_BYTES);
    header.copy_from_slice(b"sqBK\x03\0\x05\x000.1.0");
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

/// Returns a small, valid backup file for the corpus.
#[must_use]
pub fn backup_seed() -> Vec<u8> {
    let first = Offset(10);
    let end = Offset(908);
    let revision = Revision(9);
    let metadata = BackupMetadata {
        cluster: ClusterId([7; 16]),
        started_ms: 1_800_000_000_000,
        extent: LogBounds {
            first,
            end,
            revision,
            timeline: Timeline([0x11; 16]),
            topic_id: None,
            last_removal: Default::default(),
        },
        log_time_ms: 60_000,
        log_bytes: 1000,
        state_bytes: 5,
        prev_entry: (900, 3, 0x1234_5678),
        last_index: 1100,
    };

    let parts = [b"state", b"log 1", b"log 2"].map(|bytes| Bytes::from_static(bytes));
    let [state, one, two] = parts;
    encode_backup_file(
        &metadata,
        &[BackupFilePart::State(state), BackupFilePart::Log(one), BackupFilePart::Log(two)],
    )
}
