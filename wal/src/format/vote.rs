//! The vote file: the term and the vote that a broker must never forget.
//!
//! ```text
//!   page 0        page 1        page 2        page 3       4 KiB each: one sector, then zeros
//!   | copy a of   | copy a of   | copy b of   | copy b of   |
//!   | even        | odd         | even        | odd         |   generations
//!
//!   0       4        8            16     24          32    36       44    48
//!   | magic | format | generation | term | voted_for | crc | newest | crc |
//!   | u32   | u32    | u64        | u64  | u64       | u32 | u64    | u32 |
//! ```
//!
//! Each checksum is of the incarnation, the page number (u64) and all bytes before it. `newest` is the newest segment
//! in which a block was begun; a log that ends earlier has lost its end. It and its checksum are 0 while that is not
//! known, such as after an exchange of the log.
//!
//! An update writes both copies of the older generation, then syncs once. Only then may the broker answer.
//! Whatever a crash does to the update, the newer generation is untouched. The file is created whole, with
//! generations 0 and 1, so an empty page always means damage.
//!
//! # What the pages prove
//!
//! The vote is the highest generation that has one good copy, unless *both* copies of the other generation
//! are bad. The disk writes a sector whole or not at all. So an update that a crash tore leaves each copy old
//! or new, but never bad. Two bad copies are therefore rot.
//!
//! The two bad copies may have been the older generation, which nobody needs. But they may also have been a
//! newer one, which was synced and answered. Nothing on this disk tells which. No other broker can tell
//! either: it can show that a vote was answered, but never that it was not. A broker that forgot its vote
//! could help to elect two leaders in one term. So the state is [`VoteState::Damaged`], and the broker does
//! not vote. It may vote again in terms that are later than all in which it can have voted. Whoever knows such
//! a term writes it by [`Vote::create`].
//!
//! We trust that a power cut never damages both sectors of one update, which are in two pages. If it does, the
//! broker refuses to vote too, which is safe.
//!
//! After a kill, a vote that was just read may exist only in the page cache. So recovery writes the vote
//! again as the next two generations, both copies of each, and syncs them before it shows the vote to anyone.
//! This also repairs a single bad copy.
//!
//! # What the log proves
//!
//! A vote that comes with a block is synced before the block is written. So no entry in the segments has a
//! term above the term of the vote, even if a later cut hides the entry. If an entry has a higher term, the
//! vote file is an older copy of itself, and the vote is [`VoteState::Damaged`] too.

use std::io;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::format::entry::{u32_at, u64_at};
use crate::{Damage, Disk, Position, Region, SyncError, Term};

pub(crate) const NAME: &str = "vote";
const MAGIC: u32 = u32::from_le_bytes(*b"sqVT");
const FORMAT: u32 = 1;
const PAGE_BYTES: usize = 4096;
const PAGES: usize = 4;
const CRC_AT: usize = 32;
const NEWEST_AT: usize = 36;
const NEWEST_CRC_AT: usize = 44;
const VOTE_BYTES: usize = 48;
/// Highest generation. It leaves room for more updates than any disk will ever see. Count.
const GENERATION_MAX: u64 = u64::MAX / 2;
/// The part of a page that is written: one sector. Bytes.
const SECTOR_BYTES: usize = 512;

/// The latest term this broker knows, and whom it voted for in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// The term.
    pub term: Term,
    /// Number of the broker that got the vote; 0 if none did.
    pub voted_for: u64,
}

impl Vote {
    /// Writes a new vote file with this vote, also in the place of a damaged one. The file is whole and synced. A new
    /// data directory whose log begins with the first entry needs none: it gets it from its first start.
    ///
    /// # Errors
    /// The error of the disk.
    pub fn create(self, disk: &dyn Disk, incarnation: [u8; 16]) -> Result<(), SyncError> {
        let record = Record { vote: self, newest: 0 };
        VoteFile::create(disk, incarnation, record).map_err(|source| SyncError::new("write", NAME, source))
    }
}

/// Raises the term of the broker, because it is about to get entries of that term. It has voted for nobody in it.
/// Changes nothing if the broker knows a later term, or has lost its vote.
///
/// # Errors
/// The error of the disk.
pub fn raise_term(disk: &dyn Disk, incarnation: [u8; 16], term: Term) -> Result<(), SyncError> {
    let failed = |operation| move |source| SyncError::new(operation, NAME, source);
    let content = disk.read(NAME).map_err(failed("read"))?;
    match content.and_then(|content| judge(&content, &incarnation).ok()) {
        Some((_, record)) if record.vote.term < term => {
            let record = Record { vote: Vote { term, voted_for: 0 }, ..record };
            VoteFile::create(disk, incarnation, record).map_err(failed("write"))
        }
        _ => Ok(()),
    }
}

/// What one copy in the vote file holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) vote: Vote,
    /// The newest segment in which a block was begun; 0 if that is not known.
    pub(crate) newest: u64,
}

/// What recovery found in the vote file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VoteState {
    /// The last vote that the broker may have answered, or a later one.
    Known(Vote),
    /// The last vote is lost: this broker must not vote or campaign until it has another one ([`Vote::create`]).
    Damaged(Damage),
}

/// The vote file, between its updates.
#[derive(Debug)]
pub(crate) struct VoteFile {
    region: Arc<dyn Region>,
    incarnation: [u8; 16],
    /// The newest generation that was written.
    generation: u64,
}

/// The last vote that was set, and how much of it is durable. Votes are numbered from 1 since the log was
/// opened.
///
/// Invariants:
/// - the term never falls, and a vote given in a term is not changed within that term;
/// - `durable <= written <= set`.
#[derive(Debug)]
pub(crate) struct Votes {
    /// `None` if the vote file was damaged: this broker never votes again.
    file: Option<VoteFile>,
    latest: Vote,
    /// The newest segment in which a block is begun.
    newest: u64,
    set: u64,
    written: u64,
    durable: u64,
    /// So many updates are written although the vote is the same. Count.
    renewals: u8,
}

/// One update of the vote file.
#[derive(Debug)]
pub(crate) struct VoteWrite {
    region: Arc<dyn Region>,
    /// Position and content of each of the two copies.
    copies: [(u64, Bytes); 2],
}

impl VoteFile {
    /// Makes the vote file. The file is whole and synced.
    pub(crate) fn create(disk: &dyn Disk, incarnation: [u8; 16], record: Record) -> io::Result<()> {
        let mut content = vec![0; PAGES * PAGE_BYTES];
        for generation in [0, 1] {
            for page in pages_of(generation) {
                let at = page * PAGE_BYTES;
                content[at..at + SECTOR_BYTES].copy_from_slice(&encode(
                    record,
                    generation,
                    page,
                    &incarnation,
                ));
            }
        }
        disk.replace(NAME, &content)
    }

    /// Reads the file. Returns the damage if the vote cannot be known.
    pub(crate) fn load(
        region: Arc<dyn Region>,
        incarnation: [u8; 16],
    ) -> io::Result<Result<(Self, Record), Damage>> {
        let content = read(&*region)?;
        Ok(judge(&content, &incarnation)
            .map(|(generation, record)| (Self { region, incarnation, generation }, record)))
    }

    /// Reads the file for an inspection. Returns the vote if it can be known, and all damages. One bad copy
    /// does not hide the vote, but it is still damage: an update that a crash tore leaves each copy old or
    /// new.
    pub(crate) fn inspect(
        region: &dyn Region,
        incarnation: [u8; 16],
    ) -> io::Result<(Option<Record>, Vec<Damage>)> {
        let content = read(region)?;
        Ok(match judge(&content, &incarnation) {
            Err(damage) => (None, vec![damage]),
            Ok((_, record)) => (Some(record), bad_copies(&content, &incarnation)),
        })
    }

    /// Begins an update with the next generation.
    pub(crate) fn update(&mut self, record: Record) -> VoteWrite {
        self.generation += 1;
        let copy =
            |page| ((page * PAGE_BYTES) as u64, encode(record, self.generation, page, &self.incarnation));
        VoteWrite { region: Arc::clone(&self.region), copies: pages_of(self.generation).map(copy) }
    }
}

impl Votes {
    /// Starts with the vote that recovery found; `None` if the file is damaged.
    pub(crate) fn new(found: Option<(VoteFile, Record)>) -> Self {
        let Record { vote: latest, newest } =
            found.as_ref().map_or_else(Record::default, |(_, record)| *record);
        Self {
            file: found.map(|(file, _)| file),
            latest,
            newest,
            set: 0,
            written: 0,
            durable: 0,
            renewals: 0,
        }
    }

    pub(crate) fn latest(&self) -> Vote {
        self.latest
    }

    /// Number of the last vote whose sync returned.
    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    /// Sets a vote and returns its number; `None` if the vote is the same as before.
    pub(crate) fn set(&mut self, vote: Vote) -> Option<u64> {
        if vote == self.latest {
            return None;
        }
        assert!(self.file.is_some(), "a broker whose vote file is damaged must not vote");
        let is_first_of_term = vote.term == self.latest.term && self.latest.voted_for == 0;
        assert!(vote.term > self.latest.term || is_first_of_term, "{vote:?} contradicts {:?}", self.latest);
        self.latest = vote;
        self.set += 1;
        Some(self.set)
    }

    /// Has both generations written again.
    pub(crate) fn renew(&mut self) {
        self.renewals = 2;
    }

    /// Notes that a block is begun in a new segment. The next update says so.
    pub(crate) fn begin_segment(&mut self, segment: u64) {
        self.newest = segment;
        self.renewals = self.renewals.max(1);
    }

    /// Begins to write the latest vote, unless it is already written. The previous update must be synced.
    pub(crate) fn write(&mut self) -> Option<VoteWrite> {
        assert_eq!(self.written, self.durable, "one update at a time");
        if self.written == self.set && self.renewals == 0 {
            return None;
        }
        self.renewals = self.renewals.saturating_sub(1);
        self.written = self.set;
        let record = Record { vote: self.latest, newest: self.newest };
        self.file.as_mut().map(|file| file.update(record))
    }

    /// Notes that the update in progress is synced.
    pub(crate) fn synced(&mut self) {
        self.durable = self.written;
    }
}

impl VoteWrite {
    pub(crate) fn write(&self) -> io::Result<()> {
        self.copies
            .iter()
            .try_for_each(|(position, copy)| self.region.write_at(*position, std::slice::from_ref(copy)))
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.region.sync()
    }
}

/// The newest segment in which a block was begun, as the content of this file says. `None` if it cannot be read.
pub(crate) fn newest_segment(content: &[u8], incarnation: [u8; 16]) -> Option<u64> {
    judge(content, &incarnation).ok().map(|(_, record)| record.newest)
}

/// Forgets which segment is the newest one, because the log is about to get others.
pub(crate) fn forget_newest(disk: &dyn Disk) -> io::Result<()> {
    let Some(content) = disk.read(NAME)?.filter(|content| content.len() == PAGES * PAGE_BYTES) else {
        return Ok(());
    };
    let mut content = content.to_vec();
    for page in content.chunks_mut(PAGE_BYTES) {
        page[NEWEST_AT..VOTE_BYTES].fill(0);
    }
    disk.replace(NAME, &content)
}

/// Puts an empty file in the place of the missing vote file. The first segment proves that the vote file is
/// missing. Recovery may remove that segment as a leftover, and the loss must not be forgotten then.
pub(crate) fn keep_missing(disk: &dyn Disk) -> io::Result<()> {
    disk.replace(NAME, &[])
}

/// The damage to report if the vote file does not exist although it must.
pub(crate) fn missing() -> Damage {
    let (expected, found) = ("the vote file".into(), "no file".into());
    Damage { file: NAME.into(), offset: 0, expected, found }
}

/// Checks that the vote is not older than `latest`, the last entry of the highest term in any good block. An
/// entry is written only after the vote of its term is synced.
pub(crate) fn check_age(vote: Vote, latest: Position) -> Result<(), Damage> {
    if vote.term >= latest.term {
        return Ok(());
    }
    let expected =
        format!("a vote of term {} or later, for entry {} has that term", latest.term, latest.index);
    Err(Damage { file: NAME.into(), offset: 0, expected, found: format!("one of term {}", vote.term) })
}

/// The two pages that hold the copies of a generation.
fn pages_of(generation: u64) -> [usize; 2] {
    if generation.is_multiple_of(2) { [0, 2] } else { [1, 3] }
}

fn encode(record: Record, generation: u64, page: usize, incarnation: &[u8; 16]) -> Bytes {
    let Record { vote, newest } = record;
    let mut bytes = BytesMut::with_capacity(SECTOR_BYTES);
    bytes.put_u32_le(MAGIC);
    bytes.put_u32_le(FORMAT);
    bytes.put_u64_le(generation);
    bytes.put_u64_le(vote.term);
    bytes.put_u64_le(vote.voted_for);
    let crc = checksum(&bytes, page, incarnation);
    bytes.put_u32_le(crc);
    bytes.put_u64_le(newest);
    let crc = checksum(&bytes, page, incarnation);
    bytes.put_u32_le(crc);
    bytes.resize(SECTOR_BYTES, 0);
    bytes.freeze()
}

fn checksum(vote: &[u8], page: usize, incarnation: &[u8; 16]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(incarnation);
    crc.update(&(page as u64).to_le_bytes());
    crc.update(vote);
    crc.finalize()
}

fn read(region: &dyn Region) -> io::Result<Vec<u8>> {
    let bytes = usize::try_from(region.bytes()).unwrap_or(usize::MAX).min(PAGES * PAGE_BYTES);
    let mut content = vec![0; bytes];
    region.scan(0, &mut content)?;
    Ok(content)
}

/// The bad copies in a file whose vote is known.
fn bad_copies(content: &[u8], incarnation: &[u8; 16]) -> Vec<Damage> {
    let parity = |page: usize| page as u64 % 2;
    let bad = (0..PAGES).filter(|page| decode(content, *page, parity(*page), incarnation).is_none());
    let damage = |page: usize| {
        let [a, b] = pages_of(parity(page));
        let other = if page == a { b } else { a } * PAGE_BYTES;
        Damage {
            file: NAME.into(),
            offset: (page * PAGE_BYTES) as u64,
            expected: format!("a good copy of the vote, as the one at byte {other}"),
            found: "other bytes; the next start of the broker writes both copies anew".into(),
        }
    };
    bad.map(damage).collect()
}

/// What the pages prove, and its generation.
fn judge(content: &[u8], incarnation: &[u8; 16]) -> Result<(u64, Record), Damage> {
    let damage = |offset: usize, expected: String, found: String| Damage {
        file: NAME.into(),
        offset: offset as u64,
        expected,
        found,
    };
    if content.len() < PAGES * PAGE_BYTES {
        let expected = format!("a file of {} bytes", PAGES * PAGE_BYTES);
        return Err(damage(0, expected, format!("{} bytes", content.len())));
    }
    let mut newest: Option<(u64, Record)> = None;
    for parity in [0, 1] {
        let [a, b] = pages_of(parity).map(|page| decode(content, page, parity, incarnation));
        let copies = if crate::bugs::is_planted("two-votes") { [a, None] } else { [a, b] };
        let best = copies.into_iter().flatten().max_by_key(|(generation, _)| *generation);
        if crate::bugs::is_planted("two-votes") && best.is_none() && (parity == 0 || newest.is_some()) {
            continue;
        }
        let Some(best) = best else {
            let at = pages_of(parity)[0] * PAGE_BYTES;
            let expected =
                format!("a good copy of the vote here or at byte {}", pages_of(parity)[1] * PAGE_BYTES);
            return Err(damage(at, expected, "none".into()));
        };
        newest = newest.filter(|newest| newest.0 > best.0).or(Some(best));
    }
    Ok(newest.expect("each parity gave one"))
}

fn decode(content: &[u8], page: usize, parity: u64, incarnation: &[u8; 16]) -> Option<(u64, Record)> {
    let vote = &content[page * PAGE_BYTES..][..VOTE_BYTES];
    let good = u32_at(vote, 0) == MAGIC
        && u32_at(vote, 4) == FORMAT
        && u32_at(vote, CRC_AT) == checksum(&vote[..CRC_AT], page, incarnation)
        && u64_at(vote, 8) % 2 == parity
        && u64_at(vote, 8) <= GENERATION_MAX
        && (u32_at(vote, NEWEST_CRC_AT) == checksum(&vote[..NEWEST_CRC_AT], page, incarnation)
            || vote[NEWEST_AT..].iter().all(|byte| *byte == 0));
    good.then(|| {
        let found = Vote { term: u64_at(vote, 16), voted_for: u64_at(vote, 24) };
        (u64_at(vote, 8), Record { vote: found, newest: u64_at(vote, NEWEST_AT) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::memory::MemoryDisk;

    const INCARNATION: [u8; 16] = [9; 16];

    fn pages(copies: &[(usize, u64, Record)]) -> Vec<u8> {
        let mut content = vec![0; PAGES * PAGE_BYTES];
        for &(page, generation, record) in copies {
            let copy = encode(record, generation, page, &INCARNATION);
            content[page * PAGE_BYTES..][..SECTOR_BYTES].copy_from_slice(&copy);
        }
        content
    }

    const OLD: Record = Record { vote: Vote { term: 4, voted_for: 1 }, newest: 2 };
    const NEW: Record = Record { vote: Vote { term: 5, voted_for: 2 }, newest: 3 };

    #[test]
    fn the_newest_good_generation_is_the_vote() {
        let whole = pages(&[(0, 6, OLD), (2, 6, OLD), (1, 7, NEW), (3, 7, NEW)]);
        assert_eq!(judge(&whole, &INCARNATION), Ok((7, NEW)));
    }

    #[test]
    fn one_good_copy_suffices() {
        let mut content = pages(&[(0, 6, OLD), (2, 6, OLD), (1, 7, NEW), (3, 7, NEW)]);
        content[3 * PAGE_BYTES + 20] ^= 1;
        content[2 * PAGE_BYTES + 20] ^= 1;
        assert_eq!(judge(&content, &INCARNATION), Ok((7, NEW)));
    }

    #[test]
    fn a_torn_update_shows_the_old_or_the_new_vote() {
        let torn = pages(&[(0, 8, NEW), (2, 6, OLD), (1, 7, OLD), (3, 7, OLD)]);
        assert_eq!(judge(&torn, &INCARNATION), Ok((8, NEW)));
    }

    #[test]
    fn two_bad_copies_of_either_generation_are_damage() {
        let whole = pages(&[(0, 6, OLD), (2, 6, OLD), (1, 7, NEW), (3, 7, NEW)]);
        for (a, b) in [(0, 2), (1, 3)] {
            let mut content = whole.clone();
            content[a * PAGE_BYTES..][..SECTOR_BYTES].fill(0);
            content[b * PAGE_BYTES + 33] ^= 4;
            assert_eq!(judge(&content, &INCARNATION).unwrap_err().offset, (a * PAGE_BYTES) as u64);
        }
        assert!(judge(&whole[..100], &INCARNATION).is_err());
        assert!(judge(&whole, &[1; 16]).is_err());
    }

    #[test]
    fn a_generation_that_no_disk_reaches_is_not_a_copy() {
        let high = GENERATION_MAX + 1;
        let content = pages(&[(0, high, OLD), (2, high, OLD), (1, high + 1, NEW), (3, high + 1, NEW)]);
        assert!(judge(&content, &INCARNATION).is_err());
    }

    #[test]
    fn the_newest_segment_can_be_forgotten_without_damage() {
        let mut content = pages(&[(0, 6, OLD), (2, 6, OLD), (1, 7, NEW), (3, 7, NEW)]);
        for page in 0..PAGES {
            content[page * PAGE_BYTES..][NEWEST_AT..VOTE_BYTES].fill(0);
        }
        assert_eq!(judge(&content, &INCARNATION), Ok((7, Record { newest: 0, ..NEW })));
        content[PAGE_BYTES + NEWEST_AT] = 1;
        assert_eq!(bad_copies(&content, &INCARNATION).len(), 1, "a segment without its checksum");
    }

    #[test]
    fn a_copy_in_the_wrong_page_is_not_a_copy() {
        let mut content = pages(&[(0, 6, OLD), (2, 6, OLD), (1, 7, NEW), (3, 7, NEW)]);
        content.copy_within(PAGE_BYTES..2 * PAGE_BYTES, 0);
        content.copy_within(PAGE_BYTES..2 * PAGE_BYTES, 2 * PAGE_BYTES);
        assert!(judge(&content, &INCARNATION).is_err());
    }

    #[test]
    fn updates_alternate_and_are_found_again() {
        let disk = MemoryDisk::new();
        VoteFile::create(&disk, INCARNATION, Record::default()).unwrap();
        let (mut file, found) = VoteFile::load(disk.open(NAME).unwrap(), INCARNATION).unwrap().unwrap();
        assert_eq!(found, Record::default());
        for term in 1..10 {
            let record = Record { vote: Vote { term, voted_for: term % 3 }, newest: term / 2 };
            let update = file.update(record);
            update.write().unwrap();
            update.sync().unwrap();
            disk.crash(term);
            let (reopened, found) = VoteFile::load(disk.open(NAME).unwrap(), INCARNATION).unwrap().unwrap();
            assert_eq!(found, record);
            file = reopened;
        }
    }
}
