//! Fuzz targets for the small files: the vote file and the sections files.

use bytes::Bytes;

use super::{INCARNATION, fix_checksums};
use crate::{
    BrokerIdentity, Checkpoint, Disk, IoPriority, Vote,
    disk::memory::MemoryDisk,
    format::{
        sections_file::MultiSectionFile,
        vote_file::{self, VoteFile, VoteRecord},
    },
};

const PAGE_BYTES: usize = 4096;
const PAGES: usize = 4;
const VOTE_BYTES: usize = 48;
/// Byte offsets of the two checksums in a copy of the vote.
const CRC_OFFSETS: [usize; 2] = [32, 44];

/// Decodes the input as a vote file in three ways: as the raw file, as the vote records of its four pages, and as pages
/// with corrected checksums.
pub fn vote(data: &[u8]) {
    check_vote(data);
    let mut file = vec![0; PAGES * PAGE_BYTES];
    for (page, copy) in data.chunks(VOTE_BYTES).take(PAGES).enumerate() {
        file[page * PAGE_BYTES..][..copy.len()].copy_from_slice(copy);
    }
    check_vote(&file);

    for page in 0..PAGES {
        let copy = &mut file[page * PAGE_BYTES..][..VOTE_BYTES];
        for at in CRC_OFFSETS {
            let mut crc = crc32fast::Hasher::new();
            crc.update(&INCARNATION);
            crc.update(&(page as u64).to_le_bytes());
            crc.update(&copy[..at]);
            copy[at..at + 4].copy_from_slice(&crc.finalize().to_le_bytes());
        }
    }
    check_vote(&file);
}

fn check_vote(content: &[u8]) {
    let disk = MemoryDisk::new();
    disk.replace(vote_file::NAME, content).expect("this disk does not fail");
    let open = || disk.open(vote_file::NAME).expect("it was just written");
    let (inspected, corruptions) = VoteFile::inspect(&*open(), INCARNATION).expect("this disk does not fail");
    match VoteFile::load(open(), INCARNATION).expect("this disk does not fail") {
        Err(corruption) => assert_eq!((inspected, corruptions), (None, vec![corruption])),
        Ok((mut file, found)) => {
            assert_eq!(inspected, Some(found), "the inspection reports the vote that recovery would use");
            // Two updates replace all older copies, and a new read finds the new vote.
            let vote = Vote { term: found.vote.term.saturating_add(1), voted_for: 2 };
            let next = VoteRecord { vote, newest_segment_id: 7 };
            for _ in 0..2 {
                let update = file.prepare_write(next);
                update.write().and_then(|()| update.sync()).expect("this disk does not fail");
            }
            let (inspected, corruptions) =
                VoteFile::inspect(&*open(), INCARNATION).expect("this disk does not fail");
            assert_eq!((inspected, corruptions), (Some(next), Vec::new()));
        }
    }
}

/// Reads the input as a plain sections file, as an identity, and as the checkpoint at index 0.
pub fn sections(data: &[u8]) {
    check_sections(data);
    let mut sealed = data.to_vec();
    fix_checksums::fix_sections(&mut sealed);
    check_sections(&sealed);
}

fn check_sections(content: &[u8]) {
    const AGAIN: &str = "again";

    let disk = MemoryDisk::new();
    let other = MemoryDisk::new();
    for name in ["file", "identity", "checkpoint-00000000000000000000"] {
        disk.replace(name, content).expect("this disk does not fail");
    }

    if let Ok(file) = MultiSectionFile::load(&disk, "file") {
        let file = file.expect("it was just written");
        file.save(&disk, AGAIN, &IoPriority::high()).expect("a file that was read can be written");
        assert_eq!(disk.read(AGAIN).expect("this disk does not fail"), Some(Bytes::copy_from_slice(content)));
    }

    if let Ok(identity) = BrokerIdentity::load(&disk) {
        BrokerIdentity::create(&other, &identity).expect("the disk has no identity yet");
        assert_eq!(BrokerIdentity::load(&other).expect("it was just written"), identity);
    }
    if let Ok(checkpoint) = Checkpoint::load_latest(&disk) {
        let checkpoint = checkpoint.expect("it was just written");
        checkpoint.save(&other, &IoPriority::high()).expect("a checkpoint that was read can be written");
        assert_eq!(Checkpoint::load_latest(&other).expect("it was just written"), Some(checkpoint));
    }
}
