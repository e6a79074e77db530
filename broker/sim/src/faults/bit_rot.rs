//! Injects bit rot: corruption of data that a disk has already synced. The disk flips a bit, zeroes a sector, or
//! returns another sector of the same or another file. It zeroes, garbles or cannot read a range of pages. It may also
//! return an older copy of a vote. (For a sector of the log, the only older content is zeros.)
//!
//! This module corrupts three things: log data that a later block proves to be synced, the vote, and the identity.
//! `tail_damage.rs` corrupts the last blocks.
//!
//! The simulator tracks every corrupted file in [`CorruptedFiles`]. A broker that fails to start must name one of these
//! files. A broker that starts must be able to read its whole log. It repairs corrupt segments from its peers
//! (`brokers/segment_repair.rs`).

use std::{fmt, ops::Range};

use rand_chacha::{ChaCha8Rng, rand_core::Rng};
use sequor_wal::{
    Disk,
    disk::memory::{MemoryDisk, SECTOR_BYTES},
};

use super::data_dir_file_names::{IDENTITY_FILE, VOTE_FILE, segment_file_name, segment_id};
use crate::random::{chance_per_mille, pick, random_in_range};

/// Number of segments at the end of the log that are never corrupted: the preallocated ones, the active one, and the
/// one before it, which may hold the last block.
const LAST_SEGMENTS: usize = 4;
const SEGMENT_PREFIX: &str = "segment-";
/// Distance between two copies of a vote, in bytes. The first sector of each copy holds all of its data.
const VOTE_COPY_BYTES: u64 = 4096;
/// Index of the last of the four copies of the vote in the vote file.
const VOTE_COPY_LAST: u64 = 3;
/// Probability, per mille, that the vote file is corrupted. The file is small, but its corruption is the most
/// dangerous.
const VOTES_PER_MILLE: u64 = 400;
/// Probability, per mille, that a vote corruption restores an older copy, if there is one. This is never combined with
/// other vote corruption: if both copies of the newer vote were gone, the loss would be undetectable.
const OLDER_VOTES_PER_MILLE: u64 = 200;
const OLDER_VOTE_LABEL: &str = "bit rot: older vote";
/// Probability, per mille, that a vote corruption destroys all copies.
const ALL_VOTE_COPIES_PER_MILLE: u64 = 300;
const ALL_VOTE_COPIES_LABEL: &str = "bit rot: all vote copies";
/// Probability, per mille, that the identity file is corrupted.
const IDENTITIES_PER_MILLE: u64 = 50;

pub(super) const PAGE_BYTES: u64 = 4096;
/// Probability, per mille, that the corruption of a segment covers whole pages instead of one sector.
const RANGES_PER_MILLE: u64 = 400;

/// What a disk returns for a damaged range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RangeDamage {
    Zeros,
    Garbage,
    Unreadable,
}

impl RangeDamage {
    pub(super) const ALL: [Self; 3] = [Self::Zeros, Self::Garbage, Self::Unreadable];

    pub(super) fn apply(self, disk: &MemoryDisk, name: &str, range: Range<u64>, random: &mut ChaCha8Rng) {
        let mut content = vec![0; (range.end - range.start) as usize];
        match self {
            Self::Zeros => {}
            Self::Garbage => random.fill_bytes(&mut content),
            Self::Unreadable => return disk.make_unreadable(name, range),
        }
        disk.overwrite_durably(name, range.start, &content);
    }

    fn coverage_label(self) -> &'static str {
        match self {
            Self::Zeros => "bit rot: zeroed pages",
            Self::Garbage => "bit rot: garbled pages",
            Self::Unreadable => "bit rot: unreadable pages",
        }
    }
}

/// The files whose synced data has been corrupted. A file is listed once per corruption, until the broker rewrites it.
#[derive(Clone, Debug, Default)]
pub(crate) struct CorruptedFiles {
    files: Vec<String>,
    /// A copy of the vote was replaced by an older one.
    has_stale_vote: bool,
}

impl CorruptedFiles {
    pub(crate) fn add(&mut self, corruption: Corruption) {
        if corruption.coverage_label == ALL_VOTE_COPIES_LABEL {
            self.files.push(corruption.file.clone());
        }
        self.files.push(corruption.file);
        self.has_stale_vote |= corruption.coverage_label == OLDER_VOTE_LABEL;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Clears the corruption of the vote file, because a successful start rewrites all copies.
    pub(crate) fn mark_vote_file_repaired(&mut self) {
        self.files.retain(|file| file != VOTE_FILE);
        self.has_stale_vote = false;
    }

    /// Clears the corruption of the segments that the broker has rewritten or deleted.
    pub(crate) fn mark_segments_repaired(&mut self, is_gone: impl Fn(&String) -> bool) {
        self.files.retain(|file| segment_id(file).is_none() || !is_gone(file));
    }

    /// Returns whether the injected corruption explains a startup error that names the file `blamed`. One corrupt copy
    /// of the vote is no explanation, because the broker must tolerate it. The error may also name a neighbour of the
    /// corrupt segment: recovery of the next segment needs the corrupt segment's last block, and recovery of a previous
    /// segment with a torn end needs its first block.
    pub(crate) fn explains_start_failure(&self, blamed: Option<&str>) -> bool {
        let Some(file) = blamed else { return false };
        match segment_id(file) {
            Some(id) => (id - 1..=id + 1).any(|id| self.corruption_count(&segment_file_name(id)) > 0),
            None if file == VOTE_FILE => self.corruption_count(file) > 1,
            None => self.corruption_count(file) > 0,
        }
    }

    fn corruption_count(&self, name: &str) -> usize {
        self.files.iter().filter(|corrupted| *corrupted == name).count()
    }
}

impl fmt::Display for CorruptedFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.files.as_slice() {
            [] => f.write_str("no bit rot"),
            files => write!(f, "bit rot in {}", files.join(", ")),
        }
    }
}

/// One injected corruption.
#[derive(Debug)]
pub(crate) struct Corruption {
    /// The corrupted file.
    pub(crate) file: String,
    /// The kind of corruption, as a coverage label.
    pub(crate) coverage_label: &'static str,
}

/// Corrupts a file on the disk of a stopped broker, if any file is eligible. `older_vote` is an earlier copy of the
/// vote file.
pub(crate) fn inject(
    disk: &MemoryDisk,
    corrupted: &CorruptedFiles,
    older_vote: &[u8],
    random: &mut ChaCha8Rng,
) -> Option<Corruption> {
    corruptible_segments(disk)?;
    if chance_per_mille(random, VOTES_PER_MILLE) {
        let copy = |random: &mut ChaCha8Rng| random_in_range(random, (0, VOTE_COPY_LAST)) * VOTE_COPY_BYTES;
        if chance_per_mille(random, OLDER_VOTES_PER_MILLE) {
            let at = copy(random);
            let alone = corrupted.corruption_count(VOTE_FILE) == 0;
            return alone
                .then(|| replace_sector(disk, VOTE_FILE, at, read_sector(older_vote, at), OLDER_VOTE_LABEL))
                .flatten();
        }

        if corrupted.has_stale_vote {
            return None;
        }
        if chance_per_mille(random, ALL_VOTE_COPIES_PER_MILLE) {
            let bytes = disk.file_content(VOTE_FILE)?.len();
            disk.overwrite_durably(VOTE_FILE, 0, &vec![0; bytes]);
            return Some(Corruption { file: VOTE_FILE.to_owned(), coverage_label: ALL_VOTE_COPIES_LABEL });
        }
        return corrupt_sector(disk, VOTE_FILE, copy, random);
    }

    if chance_per_mille(random, IDENTITIES_PER_MILLE) {
        return corrupt_sector(disk, IDENTITY_FILE, |_| 0, random);
    }
    inject_into_log(disk, random)
}

/// Returns the segments that may be corrupted, or `None` if there are none.
fn corruptible_segments(disk: &MemoryDisk) -> Option<Vec<String>> {
    let mut segments = disk.list().ok()?;
    segments.retain(|name| name.starts_with(SEGMENT_PREFIX));
    segments.truncate(segments.len().checked_sub(LAST_SEGMENTS).filter(|old| *old > 0)?);
    Some(segments)
}

/// Corrupts a segment on the disk of a stopped broker, if any segment is eligible.
pub(crate) fn inject_into_log(disk: &MemoryDisk, random: &mut ChaCha8Rng) -> Option<Corruption> {
    let segments = corruptible_segments(disk)?;
    let name: &String = pick(random, &segments);
    let sectors = disk.file_content(name).map_or(0, |image| image.len() / SECTOR_BYTES) as u64;
    if sectors == 0 {
        return None;
    }
    if chance_per_mille(random, RANGES_PER_MILLE) {
        let file_bytes = sectors * SECTOR_BYTES as u64;
        let start = random.next_u64() % file_bytes / PAGE_BYTES * PAGE_BYTES;
        let end = file_bytes.min(start + pick(random, &[1, 1, 2, 16]) * PAGE_BYTES);
        let damage = *pick(random, &RangeDamage::ALL);
        damage.apply(disk, name, start..end, random);
        return Some(Corruption { file: name.clone(), coverage_label: damage.coverage_label() });
    }
    corrupt_sector(disk, name, |random| random.next_u64() % sectors * SECTOR_BYTES as u64, random)
}

/// Corrupts the sector that `pick_offset` picks. Returns `None` if its contents did not change.
fn corrupt_sector(
    disk: &MemoryDisk,
    name: &str,
    pick_offset: impl Fn(&mut ChaCha8Rng) -> u64,
    random: &mut ChaCha8Rng,
) -> Option<Corruption> {
    let image = disk.file_content(name).filter(|image| !image.is_empty())?;
    let at = pick_offset(random);
    match random_in_range(random, (0, 4)) {
        0 => {
            let byte = at + random.next_u64() % read_sector(&image, at).len() as u64;
            disk.flip_bit(name, byte, u8::try_from(random_in_range(random, (0, 7))).expect("below eight"));
            Some(Corruption { file: name.to_owned(), coverage_label: "bit rot: flipped bit" })
        }
        1 => replace_sector(disk, name, at, Vec::new(), "bit rot: zeroed sector"),
        2 => {
            let others = disk.list().unwrap_or_default();
            let other = disk.file_content(pick::<String>(random, &others)).unwrap_or_default();
            replace_sector(disk, name, at, read_sector(&other, at), "bit rot: sector from any file")
        }
        3 => {
            disk.make_unreadable(name, at..at + 1);
            Some(Corruption { file: name.to_owned(), coverage_label: "bit rot: unreadable sector" })
        }
        _ => replace_sector(
            disk,
            name,
            at,
            read_sector(&image, pick_offset(random)),
            "bit rot: sector from the same file",
        ),
    }
}

fn read_sector(image: &[u8], at: u64) -> Vec<u8> {
    let at = usize::try_from(at).expect("within a file in memory");
    let mut sector = image.get(at..).unwrap_or_default().to_vec();
    sector.truncate(SECTOR_BYTES);
    sector
}

/// Replaces a sector with `by`, padded with zeros. Returns `None` if its contents did not change.
fn replace_sector(
    disk: &MemoryDisk,
    name: &str,
    at: u64,
    mut by: Vec<u8>,
    coverage_label: &'static str,
) -> Option<Corruption> {
    let before = read_sector(&disk.file_content(name)?, at);
    by.resize(before.len(), 0);
    disk.overwrite_durably(name, at, &by);
    (by != before).then(|| Corruption { file: name.to_owned(), coverage_label })
}

#[cfg(test)]
mod tests {
    use rand_chacha::rand_core::SeedableRng as _;

    use super::*;

    fn with_corruption(file: &str, coverage_label: &'static str) -> CorruptedFiles {
        let mut corrupted = CorruptedFiles::default();
        corrupted.add(Corruption { file: file.into(), coverage_label });
        corrupted
    }

    #[test]
    fn failed_start_must_blame_a_corrupted_file() {
        let third = with_corruption(&segment_file_name(3), "bit rot: zeroed sector");
        assert!(third.explains_start_failure(Some(&segment_file_name(3))));
        assert!(
            third.explains_start_failure(Some(&segment_file_name(4))),
            "the next segment no longer chains to the corrupt one"
        );
        assert!(
            third.explains_start_failure(Some(&segment_file_name(2))),
            "the corrupt segment may have hidden a torn end"
        );
        assert!(
            !third.explains_start_failure(Some(&segment_file_name(1)))
                && !third.explains_start_failure(Some(&segment_file_name(5)))
        );
        assert!(!third.explains_start_failure(Some(IDENTITY_FILE)) && !third.explains_start_failure(None));
        assert!(!CorruptedFiles::default().explains_start_failure(Some(&segment_file_name(1))));
        let mut one = with_corruption(VOTE_FILE, "bit rot: zeroed sector");
        assert!(!one.explains_start_failure(Some(VOTE_FILE)), "three copies are left");

        one.add(Corruption { file: VOTE_FILE.into(), coverage_label: "bit rot: flipped bit" });
        assert!(one.explains_start_failure(Some(VOTE_FILE)));
        one.mark_vote_file_repaired();
        assert!(one.is_empty());
    }

    #[test]
    fn stale_vote_copy_is_never_combined_with_other_vote_corruption() {
        let disk = MemoryDisk::new();
        let file =
            |name: &str, byte: u8| disk.replace(name, &vec![byte; 4 * VOTE_COPY_BYTES as usize]).unwrap();
        (1..10).for_each(|id| file(&segment_file_name(id), 1));
        file(VOTE_FILE, 2);

        let older = vec![3; 4 * VOTE_COPY_BYTES as usize];
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let mut corrupt_votes = |before: &CorruptedFiles| -> Vec<_> {
            let corrupt_votes = (0..1000).filter_map(|_| inject(&disk, before, &older, &mut random));
            corrupt_votes
                .filter(|corruption| corruption.file == VOTE_FILE)
                .map(|corruption| corruption.coverage_label == OLDER_VOTE_LABEL)
                .collect()
        };

        let first = corrupt_votes(&CorruptedFiles::default());
        assert!(first.contains(&true) && first.contains(&false));
        assert!(
            corrupt_votes(&with_corruption(VOTE_FILE, "bit rot: zeroed sector"))
                .iter()
                .all(|is_older| !is_older)
        );
        assert_eq!(corrupt_votes(&with_corruption(VOTE_FILE, OLDER_VOTE_LABEL)), [false; 0]);
    }
}
