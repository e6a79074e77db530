//! The vote file: Raft's persistent `currentTerm` and `votedFor` (Ongaro and Ousterhout 2014, figure 2).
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
//! Each checksum covers the incarnation, the page number (u64) and all preceding bytes. `newest` is the id of the
//! newest segment in use; if that segment is missing, the end of the log has been lost. `newest` and its checksum are 0
//! while the id is unknown, such as after a snapshot installation.
//!
//! An update overwrites both copies of the older generation, then syncs once. The broker may send its vote only after
//! that sync. A crash during the update leaves the newer generation untouched. The file is created atomically with
//! generations 0 and 1, so an empty page always means corruption.
//!
//! # Recovering the vote
//!
//! The vote is the highest generation that has a valid copy, unless *both* copies of the other generation are invalid.
//! Sector writes are atomic, so a torn update leaves each copy either old or new, never invalid. Two invalid copies
//! therefore mean corruption.
//!
//! If both copies of a generation are invalid, they may have held an obsolete vote, or a newer vote that was synced and
//! sent. The disk cannot distinguish these cases, and neither can another broker: it can show that a vote was sent, but
//! never that none was. A broker that lost its vote could help elect two leaders in one term. The state is therefore
//! [`RecoveredVote::Corrupt`], and the broker does not vote. It may vote again only in a term later than any in which
//! it may have voted. A caller that knows such a term writes it with [`Vote::create_vote_file`].
//!
//! We assume that a power failure never corrupts both sectors of one update, which are in different pages. If that does
//! happen, the broker stops voting, which is safe.
//!
//! After a process crash, the vote that was just read may exist only in the page cache. Recovery therefore rewrites and
//! syncs it as the next two generations, both copies of each, before it returns the vote. This also repairs a single
//! invalid copy.
//!
//! # Cross-check with the log
//!
//! A vote that is written together with a block is synced first. No entry in the segments, even a truncated one, can
//! therefore have a higher term than the vote. If one does, the vote file is stale, and the state is also
//! [`RecoveredVote::Corrupt`].

use std::{io, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};
use sequor_injected_bugs::inject_bug;

use crate::{
    CorruptionDetails, Disk, EntryId, FixedSizeFile, SyncError, Term,
    disk::{PAGE_BYTES, unreadable::read_lossy},
    format::{
        durable_end::DurableEndFile,
        entry::{u32_at, u64_at},
    },
};

pub(crate) const NAME: &str = "vote";
const MAGIC: u32 = u32::from_le_bytes(*b"sqVT");
const FORMAT: u32 = 1;
const PAGES: usize = 4;
const CRC_OFFSET: usize = 32;
const NEWEST_SEGMENT_OFFSET: usize = 36;
const NEWEST_SEGMENT_CRC_OFFSET: usize = 44;
const VOTE_BYTES: usize = 48;
/// Maximum valid generation, far above the number of updates that any disk will see.
const GENERATION_MAX: u64 = u64::MAX / 2;

/// The latest term that this broker has seen, and its vote in that term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// The current term.
    pub term: Term,
    /// Id of the broker that received the vote, or 0 if this broker has not voted.
    pub voted_for: u64,
}

impl Vote {
    /// Atomically writes and syncs a new vote file with this vote, replacing any existing or corrupt one. This call is
    /// unnecessary for a new data directory whose log starts at the first entry, because the broker's first start
    /// creates the file.
    ///
    /// The call also resets the recorded end of the log, so the log must have all entries that the broker needs.
    ///
    /// # Errors
    /// Returns [`SyncError`] if the write or the sync fails.
    pub fn create_vote_file(self, disk: &dyn Disk, incarnation: [u8; 16]) -> Result<(), SyncError> {
        DurableEndFile::create(disk, incarnation)?;
        let record = VoteRecord { vote: self, newest_segment_id: 0 };
        VoteFile::create(disk, incarnation, record).map_err(|source| SyncError::new("write", NAME, source))
    }
}

/// Durably raises the broker's term to `term`, without a vote, before the broker receives entries of that term. Does
/// nothing if the stored term is not lower, or if the vote is lost.
///
/// # Errors
/// Returns [`SyncError`] if the vote file cannot be read or written.
pub fn raise_term(disk: &dyn Disk, incarnation: [u8; 16], term: Term) -> Result<(), SyncError> {
    let failed = |operation| move |source| SyncError::new(operation, NAME, source);
    let content = read_content(disk).map_err(failed("read"))?;
    match content.and_then(|content| recover_vote(&content, &incarnation).ok()) {
        Some((_, record)) if record.vote.term < term => {
            let record = VoteRecord { vote: Vote { term, voted_for: 0 }, ..record };
            VoteFile::create(disk, incarnation, record).map_err(failed("write"))
        }
        _ => Ok(()),
    }
}

/// The content of one copy in the vote file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct VoteRecord {
    pub(crate) vote: Vote,
    /// Id of the newest segment in use, or 0 if it is unknown.
    pub(crate) newest_segment_id: u64,
}

/// What recovery found in the vote file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveredVote {
    /// The recovered vote. It is at least as new as any vote that the broker has sent.
    Known(Vote),
    /// The last vote, or the record of the log's durable end, is lost. The broker must not vote or campaign until it
    /// has a new vote file ([`Vote::create_vote_file`]).
    Corrupt(CorruptionDetails),
}

/// An open vote file.
#[derive(Debug)]
pub(crate) struct VoteFile {
    handle: Arc<dyn FixedSizeFile>,
    incarnation: [u8; 16],
    /// The newest generation that was written.
    generation: u64,
}

/// Tracks the latest staged vote, and which votes are written and durable. Votes are numbered from 1 since the log was
/// opened.
///
/// Invariants:
/// - the term never decreases, and a vote never changes within its term;
/// - `durable_vote_number <= written_vote_number <= staged_vote_number`.
#[derive(Debug)]
pub(crate) struct VoteTracker {
    /// The open vote file. `None` if it was corrupt, in which case the broker must not vote.
    file: Option<VoteFile>,
    latest_vote: Vote,
    /// Id of the newest segment in use.
    newest_segment_id: u64,
    staged_vote_number: u64,
    written_vote_number: u64,
    durable_vote_number: u64,
    /// Number of updates still to be written even if the vote is unchanged.
    forced_writes_left: u8,
}

/// One update of the vote file.
#[derive(Debug)]
pub(crate) struct VoteWrite {
    handle: Arc<dyn FixedSizeFile>,
    /// Position and content of each of the two copies.
    copies_with_positions: [(u64, Bytes); 2],
}

impl VoteFile {
    /// Atomically creates and syncs the vote file.
    pub(crate) fn create(disk: &dyn Disk, incarnation: [u8; 16], record: VoteRecord) -> io::Result<()> {
        let mut content = vec![0; PAGES * PAGE_BYTES];
        for generation in [0, 1] {
            for page in pages_of_generation(generation) {
                let at = page * PAGE_BYTES;
                content[at..at + PAGE_BYTES].copy_from_slice(&encode(record, generation, page, &incarnation));
            }
        }
        disk.replace(NAME, &content)
    }

    /// Reads the vote file. The inner error describes the corruption if the vote cannot be recovered.
    pub(crate) fn load(
        handle: Arc<dyn FixedSizeFile>,
        incarnation: [u8; 16],
    ) -> io::Result<Result<(Self, VoteRecord), CorruptionDetails>> {
        let content = read_vote_file(&*handle)?;
        Ok(recover_vote(&content, &incarnation)
            .map(|(generation, record)| (Self { handle, incarnation, generation }, record)))
    }

    /// Reads the vote file for an inspection. Returns the vote, if it can be recovered, and all corruptions. A single
    /// invalid copy does not lose the vote, but counts as corruption, because a torn update never leaves a copy
    /// invalid.
    pub(crate) fn inspect(
        handle: &dyn FixedSizeFile,
        incarnation: [u8; 16],
    ) -> io::Result<(Option<VoteRecord>, Vec<CorruptionDetails>)> {
        let content = read_vote_file(handle)?;
        Ok(match recover_vote(&content, &incarnation) {
            Err(corruption) => (None, vec![corruption]),
            Ok((_, record)) => (Some(record), find_invalid_copies(&content, &incarnation)),
        })
    }

    /// Prepares the write of `record` as the next generation.
    pub(crate) fn prepare_write(&mut self, record: VoteRecord) -> VoteWrite {
        self.generation += 1;
        let copy =
            |page| ((page * PAGE_BYTES) as u64, encode(record, self.generation, page, &self.incarnation));
        VoteWrite {
            handle: Arc::clone(&self.handle),
            copies_with_positions: pages_of_generation(self.generation).map(copy),
        }
    }
}

impl VoteTracker {
    /// Creates a tracker from the recovered vote. `found` is `None` if the vote file is corrupt.
    pub(crate) fn new(found: Option<(VoteFile, VoteRecord)>) -> Self {
        let VoteRecord { vote: latest_vote, newest_segment_id } =
            found.as_ref().map_or_else(VoteRecord::default, |(_, record)| *record);
        Self {
            file: found.map(|(file, _)| file),
            latest_vote,
            newest_segment_id,
            staged_vote_number: 0,
            written_vote_number: 0,
            durable_vote_number: 0,
            forced_writes_left: 0,
        }
    }

    pub(crate) fn latest_vote(&self) -> Vote {
        self.latest_vote
    }

    /// Returns the sequence number of the last synced vote.
    pub(crate) fn durable_vote_number(&self) -> u64 {
        self.durable_vote_number
    }

    /// Stages a vote and returns its number, or `None` if the vote is unchanged.
    pub(crate) fn stage_vote(&mut self, vote: Vote) -> Option<u64> {
        if vote == self.latest_vote {
            return None;
        }

        assert!(self.file.is_some(), "a broker whose vote file is corrupt must not vote");
        let is_first_of_term = vote.term == self.latest_vote.term && self.latest_vote.voted_for == 0;
        assert!(
            vote.term > self.latest_vote.term || is_first_of_term,
            "{vote:?} contradicts {:?}",
            self.latest_vote
        );

        self.latest_vote = vote;
        self.staged_vote_number += 1;
        Some(self.staged_vote_number)
    }

    /// Schedules a rewrite of both generations in the vote file.
    pub(crate) fn schedule_rewrite(&mut self) {
        self.forced_writes_left = 2;
    }

    /// Records that a new segment is in use, and schedules an update that stores its id.
    pub(crate) fn set_newest_segment_id(&mut self, segment: u64) {
        self.newest_segment_id = segment;
        self.forced_writes_left = self.forced_writes_left.max(1);
    }

    /// Returns the next update to write, or `None` if the file is up to date. The previous update must be synced.
    pub(crate) fn next_write(&mut self) -> Option<VoteWrite> {
        assert_eq!(self.written_vote_number, self.durable_vote_number, "one update at a time");
        if self.written_vote_number == self.staged_vote_number && self.forced_writes_left == 0 {
            return None;
        }
        self.forced_writes_left = self.forced_writes_left.saturating_sub(1);
        self.written_vote_number = self.staged_vote_number;
        let record = VoteRecord { vote: self.latest_vote, newest_segment_id: self.newest_segment_id };
        self.file.as_mut().map(|file| file.prepare_write(record))
    }

    /// Records that the update in flight is synced.
    pub(crate) fn mark_synced(&mut self) {
        self.durable_vote_number = self.written_vote_number;
    }
}

impl VoteWrite {
    pub(crate) fn write(&self) -> io::Result<()> {
        self.copies_with_positions
            .iter()
            .try_for_each(|(position, copy)| self.handle.write_at(*position, std::slice::from_ref(copy)))
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.handle.sync()
    }
}

/// Reads the id of the newest segment in use from the content of a vote file. Returns `None` if the file is corrupt.
pub(crate) fn decode_newest_segment_id(content: &[u8], incarnation: [u8; 16]) -> Option<u64> {
    recover_vote(content, &incarnation).ok().map(|(_, record)| record.newest_segment_id)
}

/// Clears the newest segment id in the vote file, because the segments are about to be replaced.
pub(crate) fn clear_newest_segment_id(disk: &dyn Disk) -> io::Result<()> {
    let Some(mut content) = read_content(disk)?.filter(|content| content.len() == PAGES * PAGE_BYTES) else {
        return Ok(());
    };
    for page in content.chunks_mut(PAGE_BYTES) {
        page[NEWEST_SEGMENT_OFFSET..VOTE_BYTES].fill(0);
    }
    disk.replace(NAME, &content)
}

/// Creates an empty, and thus corrupt, vote file in place of a missing one. Otherwise the only evidence of the lost
/// vote would be a segment, which recovery may delete as a leftover.
pub(crate) fn mark_vote_file_lost(disk: &dyn Disk) -> io::Result<()> {
    disk.replace(NAME, &[])
}

/// Returns the corruption to report when the vote file is missing.
pub(crate) fn missing_file_corruption() -> CorruptionDetails {
    let expected = "the vote file".into();
    let found = "no file".into();
    CorruptionDetails { file: NAME.into(), offset: 0, expected, found }
}

/// Checks that the vote's term is not below that of `latest`, the last entry of the highest term in any valid block. An
/// entry is written only after the vote of its term is synced.
pub(crate) fn check_vote_not_stale(vote: Vote, latest: EntryId) -> Result<(), CorruptionDetails> {
    if vote.term >= latest.term {
        return Ok(());
    }

    let expected =
        format!("a vote of term {} or later, because entry {} has that term", latest.term, latest.index);
    Err(CorruptionDetails {
        file: NAME.into(),
        offset: 0,
        expected,
        found: format!("one of term {}", vote.term),
    })
}

/// Returns the two pages that hold the copies of a generation.
fn pages_of_generation(generation: u64) -> [usize; 2] {
    if generation.is_multiple_of(2) { [0, 2] } else { [1, 3] }
}

fn encode(record: VoteRecord, generation: u64, page: usize, incarnation: &[u8; 16]) -> Bytes {
    let VoteRecord { vote, newest_segment_id } = record;
    let mut bytes = BytesMut::with_capacity(PAGE_BYTES);
    bytes.put_u32_le(MAGIC);
    bytes.put_u32_le(FORMAT);
    bytes.put_u64_le(generation);
    bytes.put_u64_le(vote.term);
    bytes.put_u64_le(vote.voted_for);

    let crc = checksum(&bytes, page, incarnation);
    bytes.put_u32_le(crc);
    bytes.put_u64_le(newest_segment_id);
    let crc = checksum(&bytes, page, incarnation);
    bytes.put_u32_le(crc);
    // The kernel would have to read the page for a shorter write, which fails if the page is unreadable.
    bytes.resize(PAGE_BYTES, 0);
    bytes.freeze()
}

fn checksum(vote: &[u8], page: usize, incarnation: &[u8; 16]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(incarnation);
    crc.update(&(page as u64).to_le_bytes());
    crc.update(vote);
    crc.finalize()
}

/// Returns the content of the vote file, or `None` if it does not exist. An unreadable page is an invalid copy.
pub(crate) fn read_content(disk: &dyn Disk) -> io::Result<Option<Vec<u8>>> {
    match disk.open_cached(NAME) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => read_vote_file(&*opened?).map(Some),
    }
}

fn read_vote_file(handle: &dyn FixedSizeFile) -> io::Result<Vec<u8>> {
    let bytes = usize::try_from(handle.bytes()).unwrap_or(usize::MAX).min(PAGES * PAGE_BYTES);
    let mut content = vec![0; bytes];
    read_lossy(handle, 0, &mut content)?;
    Ok(content)
}

/// Returns the invalid copies in a file whose vote can be recovered.
fn find_invalid_copies(content: &[u8], incarnation: &[u8; 16]) -> Vec<CorruptionDetails> {
    let parity = |page: usize| page as u64 % 2;
    let invalid = (0..PAGES).filter(|page| decode(content, *page, parity(*page), incarnation).is_none());
    let corruption = |page: usize| {
        let [a, b] = pages_of_generation(parity(page));
        let other = if page == a { b } else { a } * PAGE_BYTES;
        CorruptionDetails {
            file: NAME.into(),
            offset: (page * PAGE_BYTES) as u64,
            expected: format!("a valid copy of the vote, like the one at byte {other}"),
            found: "other bytes; the broker rewrites both copies on its next start".into(),
        }
    };
    invalid.map(corruption).collect()
}

/// Determines the current generation and its record from the four pages.
fn recover_vote(content: &[u8], incarnation: &[u8; 16]) -> Result<(u64, VoteRecord), CorruptionDetails> {
    let corruption = |offset: usize, expected: String, found: String| CorruptionDetails {
        file: NAME.into(),
        offset: offset as u64,
        expected,
        found,
    };
    if content.len() < PAGES * PAGE_BYTES {
        let expected = format!("a file of {} bytes", PAGES * PAGE_BYTES);
        return Err(corruption(0, expected, format!("{} bytes", content.len())));
    }

    let mut newest: Option<(u64, VoteRecord)> = None;
    for parity in [0, 1] {
        let copies = pages_of_generation(parity).map(|page| decode(content, page, parity, incarnation));
        inject_bug!(TwoVotes, let copies = [copies[0], None]);
        let best = copies.into_iter().flatten().max_by_key(|(generation, _)| *generation);
        inject_bug!(TwoVotes if best.is_none() && (parity == 0 || newest.is_some()), continue);

        let Some(best) = best else {
            let at = pages_of_generation(parity)[0] * PAGE_BYTES;
            let expected = format!(
                "a valid copy of the vote here or at byte {}",
                pages_of_generation(parity)[1] * PAGE_BYTES
            );
            return Err(corruption(at, expected, "none".into()));
        };
        newest = newest.filter(|newest| newest.0 > best.0).or(Some(best));
    }
    Ok(newest.expect("each parity has a valid copy"))
}

fn decode(content: &[u8], page: usize, parity: u64, incarnation: &[u8; 16]) -> Option<(u64, VoteRecord)> {
    let vote = &content[page * PAGE_BYTES..][..VOTE_BYTES];
    let is_valid = u32_at(vote, 0) == MAGIC
        && u32_at(vote, 4) == FORMAT
        && u32_at(vote, CRC_OFFSET) == checksum(&vote[..CRC_OFFSET], page, incarnation)
        && u64_at(vote, 8) % 2 == parity
        && u64_at(vote, 8) <= GENERATION_MAX
        && (u32_at(vote, NEWEST_SEGMENT_CRC_OFFSET)
            == checksum(&vote[..NEWEST_SEGMENT_CRC_OFFSET], page, incarnation)
            || vote[NEWEST_SEGMENT_OFFSET..].iter().all(|byte| *byte == 0));
    is_valid.then(|| {
        let found = Vote { term: u64_at(vote, 16), voted_for: u64_at(vote, 24) };
        (u64_at(vote, 8), VoteRecord { vote: found, newest_segment_id: u64_at(vote, NEWEST_SEGMENT_OFFSET) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::memory::MemoryDisk;

    const INCARNATION: [u8; 16] = [9; 16];

    fn file_with_copies(copies: &[(usize, u64, VoteRecord)]) -> Vec<u8> {
        let mut content = vec![0; PAGES * PAGE_BYTES];
        for &(page, generation, record) in copies {
            let copy = encode(record, generation, page, &INCARNATION);
            content[page * PAGE_BYTES..][..PAGE_BYTES].copy_from_slice(&copy);
        }
        content
    }

    const OLD: VoteRecord = VoteRecord { vote: Vote { term: 4, voted_for: 1 }, newest_segment_id: 2 };
    const NEW: VoteRecord = VoteRecord { vote: Vote { term: 5, voted_for: 2 }, newest_segment_id: 3 };

    #[test]
    fn newest_valid_generation_wins() {
        let whole = file_with_copies(&[(0, 6, OLD), (2, 6, OLD), (1, 7, NEW), (3, 7, NEW)]);
        assert_eq!(recover_vote(&whole, &INCARNATION), Ok((7, NEW)));
    }

    #[test]
    fn one_valid_copy_per_generation_suffices() {
        let mut content = file_with_copies(&[(0, 6, OLD), (2, 6, OLD), (1, 7, NEW), (3, 7, NEW)]);
        content[3 * PAGE_BYTES + 20] ^= 1;
        content[2 * PAGE_BYTES + 20] ^= 1;
        assert_eq!(recover_vote(&content, &INCARNATION), Ok((7, NEW)));
    }

    #[test]
    fn torn_update_recovers_the_old_or_the_new_vote() {
        let torn = file_with_copies(&[(0, 8, NEW), (2, 6, OLD), (1, 7, OLD), (3, 7, OLD)]);
        assert_eq!(recover_vote(&torn, &INCARNATION), Ok((8, NEW)));
    }

    #[test]
    fn two_invalid_copies_of_either_generation_are_corruption() {
        let whole = file_with_copies(&[(0, 6, OLD), (2, 6, OLD), (1, 7, NEW), (3, 7, NEW)]);
        for (a, b) in [(0, 2), (1, 3)] {
            let mut content = whole.clone();
            content[a * PAGE_BYTES..][..PAGE_BYTES].fill(0);
            content[b * PAGE_BYTES + 33] ^= 4;
            assert_eq!(recover_vote(&content, &INCARNATION).unwrap_err().offset, (a * PAGE_BYTES) as u64);
        }
        assert!(recover_vote(&whole[..100], &INCARNATION).is_err());
        assert!(recover_vote(&whole, &[1; 16]).is_err());
    }

    #[test]
    fn generation_above_the_maximum_is_invalid() {
        let high = GENERATION_MAX + 1;
        let content =
            file_with_copies(&[(0, high, OLD), (2, high, OLD), (1, high + 1, NEW), (3, high + 1, NEW)]);
        assert!(recover_vote(&content, &INCARNATION).is_err());
    }

    #[test]
    fn clearing_the_newest_segment_keeps_the_file_valid() {
        let mut content = file_with_copies(&[(0, 6, OLD), (2, 6, OLD), (1, 7, NEW), (3, 7, NEW)]);
        for page in 0..PAGES {
            content[page * PAGE_BYTES..][NEWEST_SEGMENT_OFFSET..VOTE_BYTES].fill(0);
        }
        assert_eq!(recover_vote(&content, &INCARNATION), Ok((7, VoteRecord { newest_segment_id: 0, ..NEW })));
        content[PAGE_BYTES + NEWEST_SEGMENT_OFFSET] = 1;
        assert_eq!(find_invalid_copies(&content, &INCARNATION).len(), 1, "a segment id without its checksum");
    }

    #[test]
    fn copy_in_the_wrong_page_is_invalid() {
        let mut content = file_with_copies(&[(0, 6, OLD), (2, 6, OLD), (1, 7, NEW), (3, 7, NEW)]);
        content.copy_within(PAGE_BYTES..2 * PAGE_BYTES, 0);
        content.copy_within(PAGE_BYTES..2 * PAGE_BYTES, 2 * PAGE_BYTES);
        assert!(recover_vote(&content, &INCARNATION).is_err());
    }

    #[test]
    fn alternating_updates_survive_crashes() {
        let disk = MemoryDisk::new();
        VoteFile::create(&disk, INCARNATION, VoteRecord::default()).unwrap();
        let (mut file, found) = VoteFile::load(disk.open(NAME).unwrap(), INCARNATION).unwrap().unwrap();
        assert_eq!(found, VoteRecord::default());

        for term in 1..10 {
            let record = VoteRecord { vote: Vote { term, voted_for: term % 3 }, newest_segment_id: term / 2 };
            let update = file.prepare_write(record);
            update.write().unwrap();
            update.sync().unwrap();
            disk.simulate_power_failure(term);
            let (reopened, found) = VoteFile::load(disk.open(NAME).unwrap(), INCARNATION).unwrap().unwrap();
            assert_eq!(found, record);
            file = reopened;
        }
    }
}
