//! The table of old segments: what a start has to know of a segment in order not to read it.
//!
//! A segment is *sealed* once all its visible entries are committed and the next segment is in use. Nothing of it will
//! ever change, so a checkpoint keeps what recovery would find there. The table ends with the last sealed segment that
//! the next segment continues without a cut of it: from there, the fold (`fold.rs`) goes on as if it had read
//! everything before. What lies in the sealed segments is verified later, by the scrub (`scrub.rs`) and by each read.
//!
//! ```text
//!   | format | incarnation | start | latest | runs | run … run | rows | row … row |
//!   | u8     | 16 bytes    |
//!
//!   position   | index | term | chain |
//!   run        | first index | term |                          after the last run: one more or higher each
//!   row        | segment | alignment | bytes | last: position | marks | mark … mark |
//!   mark       | index | position / alignment |                from the mark before, or from the row's first entry
//! ```
//!
//! A repair (`repair.rs`) moves the blocks of a sealed segment, and gives the file another size. The next start notices
//! that, and reads this segment.
//!
//! Numbers without a size are written in groups of 7 bits, the lowest first. `latest` is the last entry of the highest
//! term that was ever durable: the vote must not be older.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use crate::disk::Region;
use crate::error::{OpenError, io_error};
use crate::log::extent::{Extent, Extents, Mark};
use crate::recovery::fold::Fold;
use crate::format::segment::{self, Active, Found, Header, Piece};
use crate::recovery::survey::{Owner, Survey};
use crate::log::terms::Terms;
use crate::{Checkpoint, Damage, Disk, Index, Position, Section};

const FORMAT: u8 = 1;
/// Least distance between two marks in the table. Bytes of log.
const MARK_SPACING_BYTES: u64 = 64 << 10;

/// What the sealed segments of a log hold.
///
/// Invariants:
/// - the entries of the rows follow `start`, and each other, without a gap;
/// - segments rise; the files between two rows hold only entries that later segments hide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    pub(crate) incarnation: [u8; 16],
    /// The entry before the first row.
    pub(crate) start: Position,
    latest: Position,
    terms: Terms,
    pub(crate) rows: Vec<Row>,
}

/// One sealed segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) segment: u64,
    pub(crate) alignment: u32,
    pub(crate) bytes: u64,
    /// The last entry that is visible there.
    pub(crate) last: Position,
    marks: Arc<Vec<Mark>>,
}

impl Table {
    /// Id of the section of a checkpoint that holds the table.
    pub const SECTION: u32 = u32::MAX - 1;

    /// The last entry before a segment of the table, which need not be there any more. `None` if the table does not
    /// have it.
    #[must_use]
    pub fn before(&self, file: &str) -> Option<Position> {
        let segment = segment::file_segment(file)?;
        let row = self.rows.iter().position(|row| row.segment == segment)?;
        Some(row.checked_sub(1).map_or(self.start, |before| self.rows[before].last))
    }

    /// The entry after which the log began.
    #[must_use]
    pub fn start(&self) -> Position {
        self.start
    }

    /// The table of the segments whose entries are all at or below `committed`.
    pub(crate) fn of(
        incarnation: [u8; 16],
        (start, latest): (Position, Position),
        terms: &Terms,
        extents: &Extents,
        committed: Index,
    ) -> Self {
        let mut rows: Vec<Row> = Vec::new();
        let mut sealed = 0;
        let mut next = extents.iter().skip(1);
        let may_change =
            |last: Index| last > committed && !crate::bugs::is_planted("table-holds-uncommitted");
        for extent in extents.iter().take_while(|extent| !may_change(extent.last.index)) {
            rows.push(Row::of(extent));
            // A segment in between would be one that a cut hides, and its first block follows hidden entries.
            if next.next().is_some_and(|next| next.segment == extent.segment + 1) {
                sealed = rows.len();
            }
        }
        rows.truncate(sealed);
        let terms = terms.up_to(rows.last().map_or(start.index, |row| row.last.index));
        Self { incarnation, start, latest, terms, rows }
    }

    /// The table of all segments, sealed or not.
    pub(crate) fn whole(
        incarnation: [u8; 16],
        (start, latest): (Position, Position),
        terms: &Terms,
        extents: &Extents,
    ) -> Self {
        Self { incarnation, start, latest, terms: terms.clone(), rows: extents.iter().map(Row::of).collect() }
    }

    /// Leaves out the entries after `last`, which is in the last segment, or before it.
    pub(crate) fn end_with(&mut self, last: Position) {
        let before = self.rows.iter().rev().nth(1).map_or(self.start, |row| row.last);
        match self.rows.last_mut() {
            Some(row) if last.index > before.index => row.last = last,
            _ => drop(self.rows.pop()),
        }
    }

    /// The last entry in the table; the entry before the log if there is none.
    #[must_use]
    pub fn last(&self) -> Position {
        self.rows.last().map_or(self.start, |row| row.last)
    }

    /// The table as a section of a checkpoint.
    #[must_use]
    pub fn section(&self) -> Section {
        let mut bytes = BytesMut::new();
        bytes.put_u8(FORMAT);
        bytes.put_slice(&self.incarnation);
        put_position(&mut bytes, self.start);
        put_position(&mut bytes, self.latest);
        let runs = self.terms.rises();
        put(&mut bytes, runs.len() as u64);
        for (index, term) in runs {
            put(&mut bytes, *index);
            put(&mut bytes, *term);
        }
        put(&mut bytes, self.rows.len() as u64);
        let mut first = self.start.index + 1;
        for row in &self.rows {
            row.put(&mut bytes, first);
            first = row.last.index + 1;
        }
        Section::new(Self::SECTION, bytes)
    }

    /// The table in a checkpoint. `None` if the checkpoint has none, or has one that this version cannot use.
    #[must_use]
    pub fn read(checkpoint: &Checkpoint) -> Option<Self> {
        let content = checkpoint.section(Self::SECTION)?;
        let mut content = Reader(&content);
        if content.take(1)? != [FORMAT] {
            return None;
        }
        let incarnation = content.take(16)?.try_into().ok()?;
        let (start, latest) = (content.position()?, content.position()?);
        let mut terms = Terms::new(start);
        for _ in 0..content.number()? {
            let (index, term) = (content.number()?, content.number()?);
            terms.try_push(index, term)?;
        }
        let mut rows: Vec<Row> = Vec::new();
        for _ in 0..content.number()? {
            let (segment, last) = rows.last().map_or((0, start), |row| (row.segment, row.last));
            let row = Row::read(&mut content, last.index + 1)?;
            if row.segment <= segment
                || row.last.index <= last.index
                || row.last.term != terms.at(row.last.index)
            {
                return None;
            }
            rows.push(row);
        }
        content.0.is_empty().then_some(Self { incarnation, start, latest, terms, rows })
    }

    /// Opens the segments of this table. The survey then goes on with the segments behind them.
    ///
    /// # Errors
    /// If a file is missing or does not fit. Whoever reads all segments learns what is wrong.
    pub(crate) fn open(
        &self,
        owner: Owner,
        gone: Position,
        disk: &dyn Disk,
        names: &[String],
    ) -> Result<Survey, OpenError> {
        let mut survey = Survey::new(owner, gone);
        let end = self.rows.last().map_or(0, |row| row.segment);
        let mut rows = self.rows.iter().peekable();
        let mut start = self.start;
        let mut opened = Vec::new();
        for (name, id) in crate::recovery::survey::segments_of(names).take_while(|(_, id)| *id <= end) {
            survey.expect_no_gap(id)?;
            // The first files may have been removed since.
            while let Some(row) = rows.next_if(|row| row.segment < id) {
                start = row.last;
            }
            if let Some(row) = rows.next_if(|row| row.segment == id) {
                let before = opened.last().map_or(start, |(row, _): &(Row, _)| row.last);
                let (region, header) = row.open(owner, disk, name)?;
                let row = match header.bytes == row.bytes {
                    true => row.clone(),
                    false => row.of_repaired(before, &region, &header)?,
                };
                opened.push((row, (region, header)));
            }
        }
        if self.incarnation != owner.incarnation || start.index > gone.index || rows.next().is_some() {
            let (expected, found) = ("the segments of the table".into(), "others".into());
            return Err(Damage { file: segment::file_name(end), offset: 0, expected, found }.into());
        }
        if let Some((last, (region, header))) = opened.last() {
            let active = Active { region: Arc::clone(region), header: *header, position: header.bytes };
            let mut extents = Extents::new(start.index);
            let mut first = start.index + 1;
            for (row, (region, _)) in &opened {
                extents.push_whole(row.extent(first, Arc::clone(region)));
                first = row.last.index + 1;
            }
            let mut terms = self.terms.clone();
            terms.begin_after(start.index);
            survey.fold = Fold::after(gone, (start, last.last, self.latest), terms, extents, active);
        }
        Ok(survey)
    }
}

impl Row {
    fn of(extent: &Extent) -> Self {
        Self {
            segment: extent.segment,
            alignment: extent.alignment,
            bytes: extent.region.bytes(),
            last: extent.last,
            marks: Arc::clone(&extent.marks),
        }
    }

    fn extent(&self, first: Index, region: Arc<dyn Region>) -> Extent {
        let Self { segment, alignment, last, .. } = *self;
        Extent { segment, region, alignment, first, last, marks: Arc::clone(&self.marks) }
    }

    /// Opens the file and checks its header.
    fn open(
        &self,
        owner: Owner,
        disk: &dyn Disk,
        name: &str,
    ) -> Result<(Arc<dyn Region>, Header), OpenError> {
        let region = disk.open_cached(name).map_err(|source| io_error("open", name, source))?;
        let mut head = [0; segment::HEADER_BYTES];
        region.scan(0, &mut head).map_err(|source| io_error("read", name, source))?;
        let expected = Header {
            alignment: self.alignment,
            segment: self.segment,
            bytes: self.bytes,
            cluster: owner.cluster,
            incarnation: owner.incarnation,
        };
        match Header::read(&head, self.segment, region.bytes()) {
            // A repaired segment has another size.
            Found::Header(header) if Header { bytes: self.bytes, ..header } == expected => {
                Ok((region, header))
            }
            found => {
                let (expected, found) = (format!("{expected:?}"), format!("{found:?}"));
                Err(Damage { file: name.into(), offset: 0, expected, found }.into())
            }
        }
    }

    /// The row of a segment that was repaired since the table was made. Its blocks lie elsewhere, so it has to be read.
    fn of_repaired(
        &self,
        before: Position,
        region: &Arc<dyn Region>,
        header: &Header,
    ) -> Result<Self, OpenError> {
        let mut bytes = Vec::new();
        segment::read_whole(&**region, &mut bytes)
            .map_err(|source| io_error("read", region.name(), source))?;
        let (mut marks, mut last) = (Vec::new(), before);
        for piece in segment::scan(header, &bytes).pieces {
            match piece {
                Piece::Block(position, block) if block.header.predecessor() == last => {
                    if block.header.entries > 0 {
                        marks.push(Mark { first_index: last.index + 1, position });
                    }
                    last = block.last;
                }
                Piece::Block(offset, _) => {
                    let (expected, found) = (format!("a block after {last:?}"), "another one".into());
                    return Err(Damage { file: region.name().into(), offset, expected, found }.into());
                }
                Piece::Fault(fault) => return Err(fault.damage.into()),
            }
        }
        if last != self.last {
            let (expected, found) = (format!("entries up to {:?}", self.last), format!("up to {last:?}"));
            return Err(Damage { file: region.name().into(), offset: 0, expected, found }.into());
        }
        Ok(Self { bytes: header.bytes, marks: Arc::new(marks), ..self.clone() })
    }

    fn put(&self, bytes: &mut BytesMut, first: Index) {
        put(bytes, self.segment);
        put(bytes, self.alignment.into());
        put(bytes, self.bytes);
        put_position(bytes, self.last);
        let mut kept: Vec<Mark> = Vec::new();
        for mark in self.marks.iter() {
            if kept.last().is_none_or(|last| mark.position >= last.position + MARK_SPACING_BYTES) {
                kept.push(*mark);
            }
        }
        put(bytes, kept.len() as u64);
        let mut before = Mark { first_index: first, position: 0 };
        for mark in kept {
            put(bytes, mark.first_index - before.first_index);
            put(bytes, (mark.position - before.position) / u64::from(self.alignment));
            before = mark;
        }
    }

    fn read(content: &mut Reader<'_>, first: Index) -> Option<Self> {
        let (segment, alignment, bytes) = (content.number()?, content.number()?, content.number()?);
        let alignment =
            u32::try_from(alignment).ok().filter(|alignment| segment::is_alignment(*alignment))?;
        let last = content.position()?;
        let mut marks: Vec<Mark> = Vec::new();
        let mut before = Mark { first_index: first, position: 0 };
        for _ in 0..content.number()? {
            let first_index = before.first_index.checked_add(content.number()?)?;
            let distance = content.number()?.checked_mul(alignment.into())?;
            let mark = Mark { first_index, position: before.position.checked_add(distance)? };
            let rises = marks.is_empty() == (mark.first_index == before.first_index);
            if !rises || distance == 0 || mark.first_index > last.index || mark.position >= bytes {
                return None;
            }
            marks.push(mark);
            before = mark;
        }
        (!marks.is_empty()).then(|| Self { segment, alignment, bytes, last, marks: Arc::new(marks) })
    }
}

fn put(bytes: &mut BytesMut, mut number: u64) {
    while number >= 0x80 {
        bytes.put_u8(0x80 | (number & 0x7F) as u8);
        number >>= 7;
    }
    bytes.put_u8(number as u8);
}

fn put_position(bytes: &mut BytesMut, Position { index, term, chain }: Position) {
    [index, term, chain.into()].into_iter().for_each(|number| put(bytes, number));
}

/// Reads the content of a section from its start.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take(&mut self, count: usize) -> Option<&[u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = u64::from(self.take(1)?[0]);
            let group = byte & 0x7F;
            if group << shift >> shift != group {
                return None;
            }
            number |= group << shift;
            if byte == group {
                return Some(number);
            }
        }
        None
    }

    fn position(&mut self) -> Option<Position> {
        let (index, term, chain) = (self.number()?, self.number()?, self.number()?);
        Some(Position { index, term, chain: u32::try_from(chain).ok()? })
    }
}
