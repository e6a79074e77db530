//! Rot: what a bad disk does to bytes that it had already confirmed. It flips a bit, loses a sector, or shows
//! another sector in its place, from the same file or another one. It may also show an older copy of a vote.
//! (For a sector of the log, the only older content is zeros.)
//!
//! The simulator damages only three things: bytes that a later block proves, one copy of a vote, and the
//! identity. It spares the last block. If that block is damaged, nobody can tell whether a crash tore it. The
//! copies on a majority of other disks protect against that.
//!
//! The simulator remembers every damaged file in [`Struck`]. If the broker refuses to start, it must name one
//! of these files. If it starts, it must be able to read everything that it shows.

use std::fmt;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng;
use sequor_wal::Disk;
use sequor_wal::disk::memory::{MemoryDisk, SECTOR_BYTES};

use crate::sim::chance::{chance, pick, within};
use super::files::{IDENTITY, VOTE, segment, segment_id};

/// Number of segments at the end of the log that are never damaged: the spares, the active one, and the one
/// before it, which may hold the last block.
const LAST_SEGMENTS: usize = 4;
const SEGMENT: &str = "segment-";
/// Distance between two copies of a vote. The first sector of each copy holds all of its data. Bytes.
const VOTE_COPY_BYTES: u64 = 4096;
/// Number of the last of the four copies.
const VOTE_COPY_LAST: u64 = 3;
/// How often the damage hits a vote. Per thousand. The file is small, but its damage is the most dangerous.
const VOTES_PER_MILLE: u64 = 400;
/// How often the damage of a vote is an older copy, if there is one. Per thousand. This is never combined
/// with other damage of the votes: if both copies of the newer vote were gone, nobody could know of it.
const OLDER_VOTES_PER_MILLE: u64 = 200;
const OLDER_VOTE: &str = "rot: an older vote";
/// How often the damage of a vote is the loss of all its copies. Per thousand.
const WHOLE_VOTES_PER_MILLE: u64 = 300;
const WHOLE_VOTE: &str = "rot: the whole vote";
/// How often the damage hits the identity. Per thousand.
const IDENTITIES_PER_MILLE: u64 = 50;

/// The files with damaged bytes that the disk had confirmed. A file is listed once for each damage, until the
/// broker writes it again.
#[derive(Clone, Debug, Default)]
pub(in crate::sim) struct Struck {
    files: Vec<String>,
    /// A copy of the vote was replaced by an older one.
    older_vote: bool,
}

impl Struck {
    pub(in crate::sim) fn add(&mut self, hit: Hit) {
        if hit.how == WHOLE_VOTE {
            self.files.push(hit.file.clone());
        }
        self.files.push(hit.file);
        self.older_vote |= hit.how == OLDER_VOTE;
    }

    pub(in crate::sim) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Forgets the damage of the votes, because a successful start writes all copies again.
    pub(in crate::sim) fn heal(&mut self) {
        self.files.retain(|file| file != VOTE);
        self.older_vote = false;
    }

    /// Whether the damage justifies that a broker refuses to start and blames this file. One bad copy of a
    /// vote does not. The blamed segment may also be a neighbour of the damaged one. The next segment misses
    /// the last block of a damaged one. If the end of the previous segment was torn, that segment misses the
    /// first block.
    pub(in crate::sim) fn excuses(&self, blamed: Option<&str>) -> bool {
        let Some(file) = blamed else { return false };
        match segment_id(file) {
            Some(id) => (id - 1..=id + 1).any(|id| self.times(&segment(id)) > 0),
            None if file == VOTE => self.times(file) > 1,
            None => self.times(file) > 0,
        }
    }

    fn times(&self, name: &str) -> usize {
        self.files.iter().filter(|struck| *struck == name).count()
    }
}

impl fmt::Display for Struck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.files.as_slice() {
            [] => f.write_str("no rot"),
            files => write!(f, "rot in {}", files.join(", ")),
        }
    }
}

/// One damage on a disk.
#[derive(Debug)]
pub(in crate::sim) struct Hit {
    /// The damaged file.
    pub(in crate::sim) file: String,
    /// The kind of damage, as a name for the counts.
    pub(in crate::sim) how: &'static str,
}

/// Damages something on the disk of a stopped broker, if anything may be damaged. `older_vote` is an earlier
/// copy of the vote file.
pub(in crate::sim) fn strike(
    disk: &MemoryDisk,
    struck: &Struck,
    older_vote: &[u8],
    random: &mut ChaCha8Rng,
) -> Option<Hit> {
    let names = disk.list().unwrap_or_default();
    let segments: Vec<&String> = names.iter().filter(|name| name.starts_with(SEGMENT)).collect();
    let old = segments.len().checked_sub(LAST_SEGMENTS).filter(|old| *old > 0)?;
    if chance(random, VOTES_PER_MILLE) {
        let copy = |random: &mut ChaCha8Rng| within(random, (0, VOTE_COPY_LAST)) * VOTE_COPY_BYTES;
        if chance(random, OLDER_VOTES_PER_MILLE) {
            let at = copy(random);
            let alone = struck.times(VOTE) == 0;
            return alone.then(|| replace(disk, VOTE, at, sector(older_vote, at), OLDER_VOTE)).flatten();
        }
        if struck.older_vote {
            return None;
        }
        if chance(random, WHOLE_VOTES_PER_MILLE) {
            let bytes = disk.image(VOTE)?.len();
            disk.overwrite(VOTE, 0, &vec![0; bytes]);
            return Some(Hit { file: VOTE.to_owned(), how: WHOLE_VOTE });
        }
        return damage(disk, VOTE, copy, random);
    }
    if chance(random, IDENTITIES_PER_MILLE) {
        return damage(disk, IDENTITY, |_| 0, random);
    }
    let name = *pick(random, &segments[..old]);
    let sectors = disk.image(name).map_or(0, |image| image.len() / SECTOR_BYTES) as u64;
    if sectors == 0 {
        return None;
    }
    damage(disk, name, |random| random.next_u64() % sectors * SECTOR_BYTES as u64, random)
}

/// Damages a sector that `place` draws, if that changes anything.
fn damage(
    disk: &MemoryDisk,
    name: &str,
    place: impl Fn(&mut ChaCha8Rng) -> u64,
    random: &mut ChaCha8Rng,
) -> Option<Hit> {
    let image = disk.image(name).filter(|image| !image.is_empty())?;
    let at = place(random);
    match within(random, (0, 3)) {
        0 => {
            let byte = at + random.next_u64() % sector(&image, at).len() as u64;
            disk.flip(name, byte, u8::try_from(within(random, (0, 7))).expect("below eight"));
            Some(Hit { file: name.to_owned(), how: "rot: a bit" })
        }
        1 => replace(disk, name, at, Vec::new(), "rot: zeros"),
        2 => {
            let others = disk.list().unwrap_or_default();
            let other = disk.image(pick::<String>(random, &others)).unwrap_or_default();
            replace(disk, name, at, sector(&other, at), "rot: a sector of any file")
        }
        _ => replace(disk, name, at, sector(&image, place(random)), "rot: another sector"),
    }
}

fn sector(image: &[u8], at: u64) -> Vec<u8> {
    let at = usize::try_from(at).expect("within a file in memory");
    let mut sector = image.get(at..).unwrap_or_default().to_vec();
    sector.truncate(SECTOR_BYTES);
    sector
}

/// Replaces a sector by these bytes and zeros, if that changes anything.
fn replace(disk: &MemoryDisk, name: &str, at: u64, mut by: Vec<u8>, how: &'static str) -> Option<Hit> {
    let before = sector(&disk.image(name)?, at);
    by.resize(before.len(), 0);
    disk.overwrite(name, at, &by);
    (by != before).then(|| Hit { file: name.to_owned(), how })
}

#[cfg(test)]
mod tests {
    use rand_chacha::rand_core::SeedableRng as _;

    use super::*;

    fn struck(file: &str, how: &'static str) -> Struck {
        let mut struck = Struck::default();
        struck.add(Hit { file: file.into(), how });
        struck
    }

    #[test]
    fn who_refuses_to_start_has_to_blame_what_was_struck() {
        let third = struck(&segment(3), "rot: zeros");
        assert!(third.excuses(Some(&segment(3))));
        assert!(third.excuses(Some(&segment(4))), "what follows it does not follow any more");
        assert!(third.excuses(Some(&segment(2))), "it may have hidden a torn end");
        assert!(!third.excuses(Some(&segment(1))) && !third.excuses(Some(&segment(5))));
        assert!(!third.excuses(Some(IDENTITY)) && !third.excuses(None));
        assert!(!Struck::default().excuses(Some(&segment(1))));
        let mut one = struck(VOTE, "rot: zeros");
        assert!(!one.excuses(Some(VOTE)), "three copies are left");
        one.add(Hit { file: VOTE.into(), how: "rot: a bit" });
        assert!(one.excuses(Some(VOTE)));
        one.heal();
        assert!(one.is_empty());
    }

    #[test]
    fn an_older_copy_of_a_vote_is_the_only_damage_of_votes() {
        let disk = MemoryDisk::new();
        let file =
            |name: &str, byte: u8| disk.replace(name, &vec![byte; 4 * VOTE_COPY_BYTES as usize]).unwrap();
        (1..10).for_each(|id| file(&segment(id), 1));
        file(VOTE, 2);
        let older = vec![3; 4 * VOTE_COPY_BYTES as usize];
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let mut hits = |before: &Struck| -> Vec<_> {
            let hits = (0..1000).filter_map(|_| strike(&disk, before, &older, &mut random));
            hits.filter(|hit| hit.file == VOTE).map(|hit| hit.how == OLDER_VOTE).collect()
        };
        let first = hits(&Struck::default());
        assert!(first.contains(&true) && first.contains(&false));
        assert!(hits(&struck(VOTE, "rot: zeros")).iter().all(|is_older| !is_older));
        assert_eq!(hits(&struck(VOTE, OLDER_VOTE)), [false; 0]);
    }
}
