//! Golden tests for on-disk format 1, and tests that no input makes `open` panic.

use std::{fmt::Write as _, sync::Arc};

use bytes::Bytes;
use proptest::prelude::*;
use sequor_wal::{
    BrokerIdentity, Checkpoint, Disk, Entry, EntryId, EntryKind, FileSection, IoPriority, OpenError,
    RecoveredVote, Vote,
    disk::memory::MemoryDisk,
    initial_chained_crc, open,
    sections_file::{MultiSectionFile, MultiSectionFileError},
};

use crate::harness::{CLUSTER, Harness, all_entries, entry, identity, segment_file_name, small_settings};

const GOLDEN: &str = include_str!("golden/format-1.txt");

fn sample_entries() -> Vec<Entry> {
    vec![
        entry(1, 1, ""),
        entry(2, 1, "second"),
        Entry { index: 3, term: 2, kind: EntryKind::ConfChange, data: Bytes::from_static(b"members") },
    ]
}

fn initial_checkpoint() -> Checkpoint {
    let section = |id, content: &'static [u8]| FileSection::new(id, content);
    let sections = vec![section(1, b"broker 1"), section(7, b"")];
    Checkpoint { index: 0, term: 0, chained_crc: initial_chained_crc(&CLUSTER), sections }
}

/// A directory with one file of each kind.
fn sample_directory() -> MemoryDisk {
    let disk = MemoryDisk::new();
    BrokerIdentity::create(&disk, &identity()).unwrap();
    initial_checkpoint().save(&disk, &IoPriority::high()).unwrap();
    let mut harness = Harness::open(disk, small_settings()).unwrap();
    harness.log.set_vote(Vote { term: 2, voted_for: 3 });

    let [one, two, three] = <[Entry; 3]>::try_from(sample_entries()).unwrap();
    harness.log.append(vec![one, two]).unwrap();
    harness.flush().unwrap();
    harness.log.set_commit_index(1);
    harness.log.append(vec![three]).unwrap();
    harness.flush().unwrap();
    harness.write_sync_marker();
    harness.disk
}

/// Returns a hex dump of all files, 16 bytes per line, omitting lines of zeros.
fn hex_dump(disk: &MemoryDisk) -> String {
    let mut text = String::new();
    for name in disk.list().unwrap() {
        let image = disk.file_content(&name).unwrap();
        writeln!(text, "{name} {}", image.len()).unwrap();
        for (line, bytes) in
            image.chunks(16).enumerate().filter(|(_, bytes)| bytes.iter().any(|&byte| byte != 0))
        {
            let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            writeln!(text, "  {:06x}  {}", line * 16, hex.join(" ")).unwrap();
        }
    }
    text
}

/// Rebuilds a directory from its hex dump.
fn disk_from_hex_dump(text: &str) -> MemoryDisk {
    let disk = MemoryDisk::new();
    let mut name = "";
    for line in text.lines() {
        match line.strip_prefix("  ") {
            Some(line) => {
                let (position, bytes) = line.split_once("  ").unwrap();
                let bytes: Vec<u8> =
                    bytes.split(' ').map(|hex| u8::from_str_radix(hex, 16).unwrap()).collect();
                disk.overwrite_durably(name, u64::from_str_radix(position, 16).unwrap(), &bytes);
            }
            None => {
                let (file, bytes) = line.split_once(' ').unwrap();
                name = file;
                disk.create(name, bytes.parse().unwrap()).unwrap();
            }
        }
    }
    disk
}

#[test]
fn written_bytes_match_the_format_1_golden_file() {
    let dump = hex_dump(&sample_directory());
    assert_eq!(dump, GOLDEN, "\nthis is what is written now:\n{dump}");
}

#[test]
fn format_1_stays_readable() {
    let disk = disk_from_hex_dump(GOLDEN);
    assert_eq!(BrokerIdentity::load(&disk).unwrap(), identity());
    assert_eq!(Checkpoint::load_latest(&disk).unwrap(), Some(initial_checkpoint()));
    let opened = open(Arc::new(disk), &identity(), small_settings()).unwrap();
    assert_eq!(all_entries(&opened.log), sample_entries());
    assert_eq!(opened.vote, RecoveredVote::Known(Vote { term: 2, voted_for: 3 }));
    assert_eq!(opened.commit_index, 1);
}

#[test]
fn chained_checksum_is_a_crc_over_the_entry_fields() {
    let bytes = |previous: u32, index: u64, term: u64, kind: u8, data: &[u8]| {
        let mut bytes = previous.to_le_bytes().to_vec();
        bytes.extend(index.to_le_bytes());
        bytes.extend(term.to_le_bytes());
        bytes.push(kind);
        bytes.extend(data);
        crc32fast::hash(&bytes)
    };
    let start = EntryId::before_first_entry(&CLUSTER);
    assert_eq!(start.chained_crc, crc32fast::hash(&CLUSTER));

    let [one, two, three] = <[Entry; 3]>::try_from(sample_entries()).unwrap();
    let first = bytes(start.chained_crc, 1, 1, 1, b"");
    let second = bytes(first, 2, 1, 1, b"second");
    let third = bytes(second, 3, 2, 2, b"members");
    assert_eq!(
        start.successor(&one).successor(&two).successor(&three),
        EntryId { index: 3, term: 2, chained_crc: third }
    );
}

#[test]
fn sections_file_reports_corruption_duplicates_and_newer_formats() {
    let disk = MemoryDisk::new();
    let section = |id, content: &'static [u8]| FileSection::new(id, content);
    let file = MultiSectionFile { sections: vec![section(1, b"one"), section(2, b"two")] };
    file.save(&disk, "pins", &IoPriority::high()).unwrap();
    assert_eq!(MultiSectionFile::load(&disk, "pins").unwrap(), Some(file));
    assert_eq!(MultiSectionFile::load(&disk, "absent").unwrap(), None);

    disk.flip_bit("pins", 16 + 12 + 3 + 12, 0);
    let error = MultiSectionFile::load(&disk, "pins").unwrap_err().to_string();
    assert!(error.contains("pins is corrupt at byte 31: expected section 2 with checksum"), "{error}");

    let twice = MultiSectionFile { sections: vec![section(1, b"one"), section(1, b"two")] };
    assert!(matches!(
        twice.save(&disk, "pins", &IoPriority::high()),
        Err(MultiSectionFileError::Rejected { .. })
    ));
    disk.flip_bit("pins", 16 + 12 + 3 + 12, 0);
    disk.overwrite_durably("pins", 4, &[2]);
    assert!(
        matches!(MultiSectionFile::load(&disk, "pins"), Err(MultiSectionFileError::Corrupt(corruption)) if corruption.offset == 4)
    );
    // Fix the checksum, as a newer version would have written it.
    let mut later = disk.file_content("pins").unwrap();
    let crc_at = later.len() - 4;
    let crc = crc32fast::hash(&later[..crc_at]);
    later[crc_at..].copy_from_slice(&crc.to_le_bytes());
    disk.overwrite_durably("pins", 0, &later);
    assert!(matches!(
        MultiSectionFile::load(&disk, "pins"),
        Err(MultiSectionFileError::NewerFormat { found: 2, .. })
    ));
}

/// Opens and reads the log. If it opens, it must return only entries that were appended.
fn open_and_read(disk: &MemoryDisk) -> Result<(), OpenError> {
    let opened = open(Arc::new(disk.clone()), &identity(), small_settings())?;
    let found = all_entries(&opened.log);
    let written = sample_entries();
    assert!(written.starts_with(&found), "{found:?}");
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn flipped_bits_are_never_served(flips in prop::collection::vec((0..4u64, 0..4096u64, 0..8u8), 1..4)) {
        let disk = disk_from_hex_dump(GOLDEN);
        for (target, position, bit) in flips {
            match target {
                0 => disk.flip_bit("vote", position * 4, bit),
                1 => disk.flip_bit(&segment_file_name(2), position, bit),
                // Hit the blocks more often than the zeros after them.
                2 => disk.flip_bit(&segment_file_name(1), position, bit),
                _ => disk.flip_bit(&segment_file_name(1), position % 2048, bit),
            }
        }
        let _result = open_and_read(&disk);
    }

    #[test]
    fn arbitrary_segment_bytes_are_rejected_or_read_correctly(
        id in 1..5u64,
        position in 0..4096u64,
        bytes in prop::collection::vec(any::<u8>(), 1..600),
        bytes_of_new_file in 0..5000u64,
    ) {
        let disk = disk_from_hex_dump(GOLDEN);
        let name = segment_file_name(id);
        if disk.file_content(&name).is_none() {
            disk.create(&name, bytes_of_new_file).unwrap();
        }
        let length = disk.file_content(&name).unwrap().len() as u64;
        let position = position.min(length);
        let bytes = &bytes[..bytes.len().min(usize::try_from(length - position).unwrap())];
        disk.overwrite_durably(&name, position, bytes);
        let _result = open_and_read(&disk);
    }

    #[test]
    fn arbitrary_sections_file_is_rejected_or_read_correctly(
        flips in prop::collection::vec((0..124u64, 0..8u8), 0..3),
        noise in prop::collection::vec(any::<u8>(), 0..64),
        at in 0..124u64,
    ) {
        let disk = disk_from_hex_dump(GOLDEN);
        disk.overwrite_durably("identity", at, &noise[..noise.len().min(124 - usize::try_from(at).unwrap())]);
        flips.iter().for_each(|&(position, bit)| disk.flip_bit("identity", position, bit));
        if let Ok(read) = BrokerIdentity::load(&disk) {
            prop_assert_eq!(read, identity());
        }
        disk.replace("pins", &noise).unwrap();
        prop_assert!(MultiSectionFile::load(&disk, "pins").is_err());
    }
}
