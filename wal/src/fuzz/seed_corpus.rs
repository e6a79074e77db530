//! The seed corpus for the fuzzer, taken from real logs that were written to an in-memory disk.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    data_directory::{encode_file, encode_segment, file_contents, run_pending_io_tasks},
    sample_identity, small_segment_settings,
};
use crate::{BrokerIdentity, Checkpoint, FileSection, IoPriority, Vote, disk::memory::MemoryDisk, open};

/// Returns the seed inputs for this crate's fuzz targets, as `(target, name, bytes)`.
#[must_use]
pub fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let disk = sample_disk();
    let files = file_contents(&disk);
    let segment = |id: u64| &files[&crate::format::segment::file_name(id)];
    let vote = &files["vote"];
    let votes: Vec<u8> = (0..4).flat_map(|page| &vote[page * 4096..][..48]).copied().collect();
    let initial_checkpoint = "checkpoint-00000000000000000000";
    let mut directory = encode_file(7, 0, &files["identity"]);
    directory.extend(encode_file(8, 0, &files[initial_checkpoint]));
    directory.extend(encode_file(6, 0, &votes));

    let whole =
        (1..=4).fold(directory.clone(), |whole, id| [whole, encode_segment(id, segment(id))].concat());
    let sealed = (1..=2).fold(directory, |whole, id| {
        let mut file = encode_segment(id, segment(id));
        file[0] |= 0x80;
        [whole, file].concat()
    });

    let entry = segment(1)[512 + 64..][..64].to_vec();
    vec![
        ("wal_block", "block", segment(1)[512..1536].to_vec()),
        ("wal_block", "entry", entry),
        ("wal_segment", "first", segment(1).clone()),
        ("wal_segment", "cut", segment(3).clone()),
        ("wal_vote", "pages", votes),
        ("wal_sections", "identity", files["identity"].clone()),
        ("wal_sections", "checkpoint", files[initial_checkpoint].clone()),
        ("wal_directory", "whole", whole),
        ("wal_directory", "sealed", sealed),
        ("wal_mutations", "none", script_with_mutations(&[])),
        ("wal_mutations", "flip", script_with_mutations(&[0, 2, 2, 10])),
        ("wal_mutations", "zeroed", script_with_mutations(&[1, 3, 1, 0, 1, 2, 1, 0])),
        ("wal_mutations", "misdirected", script_with_mutations(&[3, 2, 1, 3])),
        ("wal_mutations", "stale", script_with_mutations(&[5, 2, 2, 1, 10, 3, 0, 4])),
        ("wal_mutations", "lost", script_with_mutations(&[8, 3, 0, 0])),
        ("wal_mutations", "resized", script_with_mutations(&[6, 2, 9, 1, 7, 3, 9, 1])),
    ]
}

/// Returns a script with appends, a new segment, a vote, a conflict, a commit and a sync marker, followed by
/// `mutations`.
fn script_with_mutations(mutations: &[u8]) -> Vec<u8> {
    let steps = [0, 0x23, 4, 1, 0, 0xF3, 1, 0xF1, 5, 0, 0, 0x41, 3 | 2 << 3, 0x42, 2, 9, 6, 0, 7, 0];
    [&[steps.len() as u8 / 2][..], &steps, mutations].concat()
}

/// Returns a disk with a log of several segments, one of which starts with a truncation.
fn sample_disk() -> MemoryDisk {
    const EXPECT_MESSAGE: &str = "this disk does not fail";

    let disk = MemoryDisk::new();
    BrokerIdentity::create(&disk, &sample_identity()).expect("the disk is empty");
    let sections = vec![
        FileSection::new(1, Bytes::from_static(b"members")),
        FileSection::new(2, Bytes::from_static(b"settings")),
    ];
    let chained_crc = crate::initial_chained_crc(&sample_identity().cluster_id);
    Checkpoint { index: 0, term: 0, chained_crc, sections }
        .save(&disk, &IoPriority::high())
        .expect(EXPECT_MESSAGE);
    let mut log = open(Arc::new(disk.clone()), &sample_identity(), small_segment_settings())
        .expect("the disk is empty")
        .log;

    let entries = |from: u64, count: u64, term, bytes: usize| {
        let entry = |index: u64| crate::Entry {
            index,
            term,
            kind: crate::EntryKind::Normal,
            data: vec![index as u8; bytes].into(),
        };
        (from..from + count).map(entry).collect::<Vec<_>>()
    };

    for (from, count, term, bytes) in
        [(1, 3, 1, 40), (4, 2, 1, 600), (6, 3, 1, 700), (7, 2, 2, 100), (9, 1, 3, 0)]
    {
        log.append(entries(from, count, term, bytes)).expect(EXPECT_MESSAGE);
        log.set_vote(Vote { term, voted_for: 2 });
        run_pending_io_tasks(&mut log, |_| ());
    }

    log.set_commit_index(8);
    log.request_sync_marker();
    run_pending_io_tasks(&mut log, |_| ());
    disk
}
