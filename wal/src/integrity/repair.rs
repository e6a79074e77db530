//! The repair of one damaged segment, with entries from somebody else.
//!
//! Every entry is tied to all entries before it by its chain (`entry.rs`). So whoever knows the chain of the entry that
//! follows a gap can verify what fills the gap, whoever sends it. The repair finds the last entry before the damaged
//! segment and the last visible one inside it, keeps all entries between them that verify, and names the gaps:
//!
//! ```text
//!   segment 6 ── 40 │ segment 7   41 42 43 ▒▒ ▒▒ 46 47 ▒▒ │ segment 8   builds on 48, chain …
//!                   │               held    gap   held gap│
//! ```
//!
//! [`Repair::write`] takes the missing entries from a [`Source`]. It writes a new file with the same segment id, syncs
//! it, reads it back, and only then puts it in the place of the damaged one. A crash leaves the old file or the new
//! one. Blocks may be larger than before, and the file always is.
//!
//! Entries that a later segment hides are left out, for nobody else may have them. Whole segments between the two that
//! hold nothing else are emptied first. Otherwise only that later segment would tell why they do not follow, and it
//! may be the next one to be damaged.
//!
//! The new file says as much as the old one did: each block how far the log is committed, and an empty one at its end
//! that all before it are on the disk. Otherwise the next flipped bit could pass for a write that a crash tore, and
//! all behind it would be cut.
//!
//! The new file begins with a cut, whatever the old one began with. It hides no entry, for it follows the last one that
//! is visible before it. But the end of the previous segment may be torn, and only a cut may follow that.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::format::block::{self, HEADER_BYTES as BLOCK_HEADER_BYTES, Reason, Salt};
use crate::disk::Region;
use crate::recovery::end::check_end;
use crate::error::{OpenError, io_error};
use crate::integrity::held::{Held, entries_of, held};
use crate::format::segment::{self, Found, Header, Piece};
use crate::recovery::survey::segments_of;
use crate::{Disk, Entry, Haste, Identity, Index, Position, SyncError};

/// Suffix of the new file until it is whole. A disk does not list such files.
const UNFINISHED: &str = ".new";
/// Largest block in the new file, unless a single entry is larger. Bytes.
const BLOCK_BYTES_MAX: usize = 64 << 10;

/// Entries that are missing: those after one entry, up to and including another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The entry before the gap.
    pub after: Position,
    /// The last missing entry.
    pub until: Position,
}

/// Somebody who has the log too.
pub trait Source {
    /// Entries of the gap, from the first one on: at least one, and as many as are at hand. Nobody has to verify them.
    ///
    /// # Errors
    /// If the source does not have the first entry, or does not answer.
    fn entries(&mut self, gap: Gap) -> io::Result<Vec<Entry>>;
}

/// What is left of a damaged segment, and what is missing.
#[derive(Debug)]
pub struct Repair {
    header: Header,
    /// The highest commit index that anything here tells of.
    commit: Index,
    before: Position,
    last: Position,
    parts: Vec<Part>,
    /// The segments behind this one that hold only hidden entries.
    hidden: Vec<Header>,
    /// Nothing was ever written after the header.
    is_spare: bool,
    /// Nothing can have followed the last entry.
    knows_end: bool,
}

#[derive(Debug)]
enum Part {
    Held(Entry, Position),
    Missing(Gap),
}

/// Why a segment was not repaired. It is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The file is no segment of this log.
    #[error("{file} is no segment of a log, so it cannot be repaired with entries")]
    NoSegment {
        /// The file.
        file: String,
    },
    /// The neighbours do not tell which entries the segment holds.
    #[error("nothing around {file} tells which entries it held: {why}")]
    Unknown {
        /// The segment.
        file: String,
        /// What is missing.
        why: String,
    },
    /// The source has no more good copy.
    #[error("entry {index} of {file} could not be fetched")]
    Source {
        /// The segment.
        file: String,
        /// The first entry that is missing.
        index: Index,
        /// What the source said.
        source: io::Error,
    },
    /// The source has other entries.
    #[error("what was fetched for {file} as entries {first} to {last} is not what this log held")]
    OtherEntries {
        /// The segment.
        file: String,
        /// First missing entry.
        first: Index,
        /// Last missing entry.
        last: Index,
    },
    /// The disk failed while the segments were read.
    #[error(transparent)]
    Read(#[from] OpenError),
    /// The disk failed while the new file was written.
    #[error(transparent)]
    Write(#[from] SyncError),
}

impl Repair {
    /// Looks at the damaged segment `file` and at its neighbours. Changes nothing. `start` is an entry after which the
    /// caller has the state. It counts only if the first segment of the cluster's log is gone.
    ///
    /// `file` may also be the segment [before](Self::segment_before) the first one. The log then begins after `start`.
    ///
    /// # Errors
    /// If nobody can tell which entries the segment held, or if the disk failed.
    pub fn plan(
        disk: &dyn Disk,
        identity: &Identity,
        start: Position,
        file: &str,
    ) -> Result<Self, RepairError> {
        let id = segment::file_segment(file).ok_or_else(|| RepairError::NoSegment { file: file.into() })?;
        let incarnation = identity.incarnation.ok_or(OpenError::NoIncarnation { broker: identity.broker })?;
        let names = disk.list().map_err(|source| io_error("list", "the data directory", source))?;
        let state = start.index;
        let is_complete = start.index == 0 || segments_of(&names).next().is_some_and(|(_, first)| first == 1);
        let start = if is_complete { Position::start(&identity.cluster) } else { start };
        let header = Header { cluster: identity.cluster, incarnation, ..sizes(disk, &names, id)? };
        let (bytes, is_whole) = read_salvageable(disk, file, header.bytes)?;
        let held = held(&header, &bytes);

        let known = Known::before(disk, &names, id, incarnation, start)?;
        let first = bytes.slice(usize::try_from(header.first_position()).expect("within the file")..);
        let claimed =
            first.first_chunk().and_then(|head| block::Header::decode(head, first.len() as u64).ok());
        let claimed = claimed.map(|block| block.predecessor()).filter(|before| *before == known.end);
        let before = match proven_predecessor(&header, &first).or(claimed) {
            Some(before) if before.index <= known.end.index || known.previous.is_none() => before,
            // Recovery complains of the first block after the lost end of the previous segment.
            Some(_) => return Self::plan(disk, identity, start, known.previous.unwrap_or(file)),
            // Whatever the first block hid, it hid nothing that was committed.
            None => known.committed,
        };
        let blocks = segment::scan(&header, &bytes).pieces.into_iter().filter_map(|piece| match piece {
            Piece::Block(_, block) => Some(block),
            Piece::Fault(_) => None,
        });
        let blocks: Vec<block::Block> = blocks.collect();
        let committed = blocks.iter().map(|block| block.header.commit).chain([known.committed.index, state]);
        let commit = committed.max().unwrap_or_default();
        let last = blocks.last().map(|block| block.last);
        let last = Self::last_visible(disk, &names, id, last, before)?;
        // A spare that lost its header. As recovery does, this trusts zeros, unless the vote says that it was in use.
        let in_use = check_end(disk, &names, incarnation).unwrap_or(0);
        let is_spare =
            last.is_none() && is_whole && id > in_use && segment::is_zero(&bytes[segment::HEADER_BYTES..]);
        let last = if is_spare { Some(before) } else { last.filter(|last| last.index >= before.index) };
        let last = last.ok_or_else(|| RepairError::Unknown {
            file: file.into(),
            why: "neither it nor a later segment has a good block".into(),
        })?;
        let parts = parts(before, last, &held);
        let knows_end = is_whole || Self::last_visible(disk, &names, id, None, before)?.is_some();
        let hidden = if is_spare { Vec::new() } else { Self::hidden_behind(disk, &names, &header, last)? };
        Ok(Self { header, knows_end, commit, before, last, parts, hidden, is_spare })
    }

    /// The last entry of the segment `id` that no later segment hides. `last` is the last one that can be read there.
    fn last_visible(
        disk: &dyn Disk,
        names: &[String],
        id: u64,
        mut last: Option<Position>,
        before: Position,
    ) -> Result<Option<Position>, OpenError> {
        let mut is_next = true;
        for (name, later) in segments_of(names).filter(|(_, later)| *later > id) {
            let Some((reason, builds_on)) = first_block(disk, name, later)? else {
                // A spare, or a segment that is damaged too. If both are lost, this one takes the entries of both.
                is_next &= last.is_none();
                continue;
            };
            let follows = is_next && reason == Reason::Roll;
            let hides = reason == Reason::Cut && last.is_none_or(|last| builds_on.index < last.index);
            if follows || (hides || is_next) && builds_on.index >= before.index {
                last = Some(builds_on);
            }
            is_next = false;
        }
        Ok(last)
    }

    /// The segments after this one, up to one that cuts at or before the entry `last`. Empty if no segment does that.
    fn hidden_behind(
        disk: &dyn Disk,
        names: &[String],
        header: &Header,
        last: Position,
    ) -> Result<Vec<Header>, OpenError> {
        let mut between = Vec::new();
        for (name, id) in segments_of(names).filter(|(_, id)| *id > header.segment) {
            match first_block(disk, name, id)? {
                Some((Reason::Cut, builds_on)) if builds_on.index <= last.index => return Ok(between),
                Some((_, builds_on)) if builds_on == last => break,
                Some(_) | None => between.push(Header { segment: id, ..*header }),
            }
        }
        Ok(Vec::new())
    }

    /// The name of the segment before the first one of a log that begins later than that of its cluster.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn segment_before(disk: &dyn Disk) -> io::Result<Option<String>> {
        let first = segments_of(&disk.list()?).next().map(|(_, first)| first);
        Ok(first.filter(|first| *first > 1).map(|first| segment::file_name(first - 1)))
    }

    /// Whether it is certain that the log had nothing behind the entries of this segment. Otherwise it was the newest
    /// one, and a part of the file is gone. The caller must then [lose the end](crate::lose_end) of the log.
    #[must_use]
    pub fn knows_end(&self) -> bool {
        self.knows_end
    }

    /// The entries that are missing.
    pub fn gaps(&self) -> impl Iterator<Item = Gap> {
        self.parts.iter().filter_map(|part| match part {
            Part::Missing(gap) => Some(*gap),
            Part::Held(..) => None,
        })
    }

    /// The good entries that are left, in order.
    pub fn held(&self) -> impl Iterator<Item = &Entry> {
        self.parts.iter().filter_map(|part| match part {
            Part::Held(entry, _) => Some(entry),
            Part::Missing(_) => None,
        })
    }

    /// The name of the segment.
    #[must_use]
    pub fn file(&self) -> String {
        segment::file_name(self.header.segment)
    }

    /// Fetches what is missing, writes the segment again, and puts it in the place of the damaged one. Returns how many
    /// entries were fetched.
    ///
    /// # Errors
    /// If entries could not be fetched or are not the right ones, or if the disk failed. The damaged file is then still
    /// there.
    pub fn write(mut self, disk: &dyn Disk, source: &mut dyn Source) -> Result<u64, RepairError> {
        let file = self.file();
        let (mut entries, mut fetched) = (Vec::new(), 0);
        for part in &self.parts {
            match part {
                Part::Held(entry, position) => entries.push((entry.clone(), position.chain)),
                Part::Missing(gap) => {
                    fetched += gap.until.index - gap.after.index;
                    fetch(&file, *gap, source, &mut entries)?;
                }
            }
        }
        self.make_room(&entries)?;
        for header in std::mem::take(&mut self.hidden).into_iter().rev() {
            let (parts, hidden) = (Vec::new(), Vec::new());
            Self { header, before: self.last, parts, hidden, ..self }.replace(disk, &[])?;
        }
        self.replace(disk, &entries)?;
        Ok(fetched)
    }

    /// Writes a new file, and puts it in the place of the old one.
    fn replace(&self, disk: &dyn Disk, entries: &[(Entry, u32)]) -> Result<(), RepairError> {
        let file = self.file();
        let unfinished = format!("{file}{UNFINISHED}");
        let failed = |operation| {
            let file = &file;
            move |source| SyncError::new(operation, file, source)
        };
        match disk.remove(&unfinished) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(failed("remove")(error).into());
            }
            // A crash had left it.
            Ok(()) | Err(_) => {}
        }
        let region =
            disk.create(&unfinished, self.header.bytes, &Haste::at_once()).map_err(failed("create"))?;
        region.append_at(0, &[self.header.encode()]).map_err(failed("write"))?;
        self.write_blocks(&*region, entries)?;
        region.sync().map_err(failed("sync"))?;
        self.compare(&*region)?;
        drop(region);
        Ok(disk.rename(&unfinished, &file).map_err(failed("replace"))?)
    }

    /// Makes the file as long as it has to be, if it takes the entries of several segments.
    fn make_room(&mut self, entries: &[(Entry, u32)]) -> Result<(), RepairError> {
        let alignment = self.header.alignment;
        let bytes: usize = entries.iter().map(|(entry, _)| entry.encoded_bytes()).sum();
        // A block is full when the next entry does not fit, so each two blocks have more than the size of one. The
        // last one is empty.
        let blocks = 2 + 2 * (bytes / BLOCK_BYTES_MAX) as u64;
        let around =
            self.header.first_position() + blocks * (BLOCK_HEADER_BYTES as u64 + u64::from(alignment));
        let needed = block::align_up(bytes as u64 + around, alignment);
        if needed > segment::SEGMENT_BYTES_MAX {
            let why = format!("its entries up to {} and those of later segments are lost", self.last.index);
            return Err(RepairError::Unknown { file: self.file(), why });
        }
        let bytes = self.header.bytes.max(needed);
        // A table with the places of the old blocks must not fit the new file: see `table.rs`.
        let more = bytes + u64::from(alignment);
        self.header.bytes = match more <= segment::SEGMENT_BYTES_MAX {
            _ if self.is_spare => bytes,
            true => more,
            false => bytes - u64::from(alignment),
        };
        Ok(())
    }

    fn write_blocks(&self, region: &dyn Region, entries: &[(Entry, u32)]) -> Result<(), RepairError> {
        let (file, alignment) = (self.file(), self.header.alignment);
        let (mut rest, mut position) = (entries, self.header.first_position());
        let (mut before, mut reason) = (self.before, Reason::Cut);
        let mut is_proven = self.is_spare;
        while !is_proven {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|(entry, _)| {
                bytes += entry.encoded_bytes();
                bytes <= BLOCK_BYTES_MAX
            });
            let (block, after) = rest.split_at(fitting.count().max(1).min(rest.len()));
            let length: usize = block.iter().map(|(entry, _)| entry.encoded_bytes()).sum();
            let header = block::Header {
                reason,
                entries: u32::try_from(block.len()).expect("a block is no larger than a segment"),
                length: u32::try_from(length).expect("a block is no larger than a segment"),
                segment: self.header.segment,
                first_index: before.index + 1,
                prev_term: before.term,
                prev_chain: before.chain,
                durable: before.index,
                commit: self.commit.min(before.index),
            };
            let salt = Salt { incarnation: self.header.incarnation, segment: header.segment, position };
            let end = block::align_up(position + header.bytes(), alignment);
            let chunks = block::encode(&header, &salt, block, alignment);
            region.append_at(position, &chunks).map_err(|source| SyncError::new("write", &file, source))?;
            match block.last() {
                Some((entry, chain)) => {
                    before = Position { index: entry.index, term: entry.term, chain: *chain };
                }
                None => is_proven = true,
            }
            (rest, position, reason) = (after, end, Reason::Follows);
        }
        Ok(())
    }

    /// Reads the new file back, as recovery will.
    fn compare(&self, region: &dyn Region) -> Result<(), RepairError> {
        let (file, mut bytes) = (self.file(), Vec::new());
        segment::read_whole(region, &mut bytes).map_err(|source| io_error("read", &file, source))?;
        let mut last = self.before;
        for piece in segment::scan(&self.header, &bytes).pieces {
            match piece {
                Piece::Block(_, block) if block.header.predecessor() == last => last = block.last,
                Piece::Block(position, _) => {
                    let why = format!("the new file is wrong at byte {position}");
                    return Err(RepairError::Unknown { file, why });
                }
                Piece::Fault(fault) => return Err(OpenError::Damaged(fault.damage).into()),
            }
        }
        let first = self.before.index + 1;
        if last == self.last {
            Ok(())
        } else {
            Err(RepairError::OtherEntries { file, first, last: self.last.index })
        }
    }
}

/// What the segments before the damaged one tell.
#[derive(Debug)]
struct Known<'a> {
    /// The name of the previous segment, if there is one.
    previous: Option<&'a str>,
    /// The last entry in its good blocks, visible or not.
    end: Position,
    /// The last entry that is known to be committed.
    committed: Position,
}

impl<'a> Known<'a> {
    fn before(
        disk: &dyn Disk,
        names: &'a [String],
        id: u64,
        incarnation: [u8; 16],
        start: Position,
    ) -> Result<Self, OpenError> {
        let mut before: Vec<(&str, u64)> = segments_of(names).take_while(|(_, other)| *other < id).collect();
        let previous = before.last().map(|(name, _)| *name);
        let (mut end, mut commit) = (None, None);
        while let Some((name, id)) = before.pop() {
            let (region, mut bytes) = (open(disk, name)?, Vec::new());
            segment::read_whole(&*region, &mut bytes).map_err(|source| io_error("read", name, source))?;
            let Found::Header(header) = Header::read(&bytes, id, region.bytes()) else { continue };
            let header = Header { incarnation, ..header };
            let blocks = segment::scan(&header, &bytes).pieces.into_iter().filter_map(|piece| match piece {
                Piece::Block(_, block) => Some(block),
                Piece::Fault(_) => None,
            });
            let blocks: Vec<block::Block> = blocks.collect();
            let (Some(first), Some(last)) = (blocks.first(), blocks.last()) else { continue };
            if previous == Some(name) {
                end = Some(last.last);
            }
            let commit = *commit.get_or_insert(last.header.commit);
            let ends = blocks.iter().flat_map(|block| [block.header.predecessor(), block.last]);
            let found = ends.into_iter().find(|position| position.index == commit);
            if first.header.first_index <= commit + 1 && commit <= last.last.index {
                let held = held(&header, &bytes.into());
                let committed = found.or_else(|| held.get(&commit).map(|held| held.position));
                if let Some(committed) = committed {
                    return Ok(Self { previous, end: end.unwrap_or(start), committed });
                }
            }
        }
        Ok(Self { previous, end: end.unwrap_or(start), committed: start })
    }
}

/// Takes the entries of a gap from the source, and verifies them.
fn fetch(
    file: &str,
    gap: Gap,
    source: &mut dyn Source,
    entries: &mut Vec<(Entry, u32)>,
) -> Result<(), RepairError> {
    let mut after = gap.after;
    while after.index < gap.until.index {
        let index = after.index + 1;
        let failed = |source| RepairError::Source { file: file.into(), index, source };
        let fetched = source.entries(Gap { after, ..gap }).map_err(failed)?;
        if fetched.is_empty() {
            return Err(failed(io::Error::new(io::ErrorKind::NotFound, "the source has no such entry")));
        }
        for entry in fetched.into_iter().take_while(|entry| entry.index <= gap.until.index) {
            if entry.index != after.index + 1 || entry.term < after.term {
                break;
            }
            after = after.then(&entry);
            entries.push((entry, after.chain));
        }
        if after.index < index {
            break;
        }
    }
    if after == gap.until {
        return Ok(());
    }
    Err(RepairError::OtherEntries { file: file.into(), first: gap.after.index + 1, last: gap.until.index })
}

/// The header of a segment, or of the next one that has a readable header: all have the same sizes, unless the settings
/// were changed.
fn sizes(disk: &dyn Disk, names: &[String], id: u64) -> Result<Header, RepairError> {
    let mut others: Vec<(&str, u64)> = segments_of(names).collect();
    others.sort_by_key(|(_, other)| other.abs_diff(id));
    for (name, other) in others {
        let (region, mut head) = (open(disk, name)?, [0; segment::HEADER_BYTES]);
        if region.scan(0, &mut head).is_ok()
            && let Found::Header(header) = Header::read(&head, other, region.bytes())
        {
            return Ok(Header { segment: id, ..header });
        }
    }
    let why = "no segment has a readable header".into();
    Err(RepairError::Unknown { file: segment::file_name(id), why })
}

fn open(disk: &dyn Disk, name: &str) -> Result<Arc<dyn Region>, OpenError> {
    disk.open(name).map_err(|source| io_error("open", name, source))
}

/// What can still be read of a damaged file, and whether that is all of it. Bad sectors read as zeros, as does a file
/// that is missing.
fn read_salvageable(disk: &dyn Disk, name: &str, bytes: u64) -> Result<(Bytes, bool), OpenError> {
    const PIECE_BYTES: usize = 4096;
    let mut content = vec![0; usize::try_from(bytes.min(segment::SEGMENT_BYTES_MAX)).expect("bounded")];
    let region = match disk.open(name) {
        Ok(region) => region,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((content.into(), false)),
        Err(source) => return Err(io_error("open", name, source)),
    };
    let there = content.len().min(usize::try_from(region.bytes()).unwrap_or(usize::MAX));
    let mut is_whole = region.bytes() == content.len() as u64;
    if region.scan(0, &mut content[..there]).is_err() {
        for (piece, at) in content[..there].chunks_mut(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)) {
            if region.scan(at, piece).is_err() {
                piece.fill(0);
                is_whole = false;
            }
        }
    }
    Ok((content.into(), is_whole))
}

/// The reason of the first block in a segment, and the entry that the block builds on. `None` if there is no good block
/// at the beginning.
pub(crate) fn first_block(
    disk: &dyn Disk,
    name: &str,
    id: u64,
) -> Result<Option<(Reason, Position)>, OpenError> {
    let region = disk.open_cached(name).map_err(|source| io_error("open", name, source))?;
    let failed = |source| io_error("read", name, source);
    let mut head = [0; segment::HEADER_BYTES];
    region.scan(0, &mut head).map_err(failed)?;
    let Found::Header(header) = Header::read(&head, id, region.bytes()) else { return Ok(None) };
    let (position, mut head) = (header.first_position(), [0; BLOCK_HEADER_BYTES]);
    region.scan(position, &mut head).map_err(failed)?;
    let Ok(first) = block::Header::decode(&head, region.bytes() - position) else { return Ok(None) };
    let mut bytes = vec![0; usize::try_from(first.bytes()).expect("a block fits into memory")];
    region.scan(position, &mut bytes).map_err(failed)?;
    let block = block::read(&bytes, &Salt { incarnation: header.incarnation, segment: id, position }).ok();
    // If only some entry of the block is bad, the others still prove what it builds on.
    let builds_on = block.map(|block| block.header.predecessor());
    Ok(builds_on.or_else(|| proven_predecessor(&header, &bytes.into())).map(|before| (first.reason, before)))
}

/// The entry that the block at the start of `from` builds on, if its first entry continues the chain from there.
fn proven_predecessor(header: &Header, from: &Bytes) -> Option<Position> {
    let first = block::Header::decode(from.first_chunk()?, from.len() as u64).ok()?;
    let before = first.predecessor();
    let is_own = first.segment == header.segment;
    (is_own && entries_of(&first, from).next().is_some_and(|held| held.before == before)).then_some(before)
}

/// The way from `before` to `last`: over the entries that are held, and the gaps between them.
fn parts(before: Position, last: Position, held: &BTreeMap<Index, Held>) -> Vec<Part> {
    let (mut parts, mut at) = (Vec::new(), before);
    while at.index < last.index {
        let mut rest = held.range(at.index + 1..=last.index).map(|(_, held)| held);
        match rest.clone().next().filter(|next| next.before == at) {
            Some(next) => {
                parts.push(Part::Held(next.entry.clone(), next.position));
                at = next.position;
            }
            None => {
                let until = rest.find(|next| next.before.index > at.index).map_or(last, |next| next.before);
                parts.push(Part::Missing(Gap { after: at, until }));
                at = until;
            }
        }
    }
    if at == last { parts } else { vec![Part::Missing(Gap { after: before, until: last })] }
}
