//! The survey: reads all segments of a directory once, in the order of their ids, and changes nothing.
//!
//! Recovery stops at the first file that cannot be part of the log; the inspection goes on to the next file.
//! So each of them has its own loop over the files, and the survey handles one file per step.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::format::block::Unlike;
use crate::error::{OpenError, io_error};
use crate::recovery::fold::Fold;
use crate::format::segment::{self, Found, Header};
use crate::{Damage, Disk, Index, Position, Region, Settings, Spare};

/// The cluster and the incarnation that all segments must have.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Owner {
    pub(crate) cluster: [u8; 16],
    pub(crate) incarnation: [u8; 16],
}

/// What the segments read so far hold.
#[derive(Debug)]
pub(crate) struct Survey {
    owner: Owner,
    pub(crate) fold: Fold,
    /// Segments that hold only a header.
    pub(crate) blank: Vec<Spare>,
    /// A segment without a header: a crash interrupted the making of it.
    unfinished: Option<u64>,
    /// The id that the first segment must have, if that is fixed.
    first: Option<u64>,
    /// One above the highest id.
    pub(crate) next_segment: u64,
    /// The whole content of the last segment read.
    bytes: Vec<u8>,
}

/// A segment in which something was written.
#[derive(Debug)]
pub(crate) struct Used {
    pub(crate) region: Arc<dyn Region>,
    pub(crate) header: Header,
    /// The highest index in the segment, hidden or not. `None` if the segment has no good block.
    pub(crate) last: Option<Index>,
}

/// The segments among the file names of a directory, in ascending order, with their ids.
pub(crate) fn segments_of(names: &[String]) -> impl Iterator<Item = (&str, u64)> {
    // Ids have a fixed number of digits in the names, so ascending names are ascending ids.
    names.iter().filter_map(|name| Some((name.as_str(), segment::file_segment(name)?)))
}

impl Survey {
    /// Begins a survey of the segments of `owner`. Segments may be missing up to the entry `gone`.
    pub(crate) fn new(owner: Owner, gone: Position) -> Self {
        let first = (gone.index == 0).then_some(1);
        Self {
            owner,
            fold: Fold::new(gone),
            blank: Vec::new(),
            unfinished: None,
            first,
            next_segment: 1,
            bytes: Vec::new(),
        }
    }

    /// Notes that the next existing segment has this id.
    ///
    /// # Errors
    /// If a segment before it must exist, but does not.
    pub(crate) fn expect_no_gap(&mut self, id: u64) -> Result<(), Damage> {
        let next = std::mem::replace(&mut self.next_segment, id.saturating_add(1));
        let due = if next == 1 { self.first.unwrap_or(id) } else { next };
        if id == due {
            return Ok(());
        }
        let (expected, found) = ("a segment: their ids have no gap".into(), "no file".into());
        Err(Damage { file: segment::file_name(due), offset: 0, expected, found })
    }

    /// Notes that a later segment exists.
    ///
    /// # Errors
    /// If the last segment read has no header. Segments are made one after the other, so only the last one
    /// may be unfinished.
    pub(crate) fn expect_finished(&mut self) -> Result<(), Damage> {
        let Some(unfinished) = self.unfinished.take() else { return Ok(()) };
        let (expected, found) = ("a header: there is a later segment".into(), "zeros".into());
        Err(Damage { file: segment::file_name(unfinished), offset: 0, expected, found })
    }

    /// Reads a segment. Returns what was written in it; `None` if nothing was.
    ///
    /// # Errors
    /// If the segment belongs to another broker, or could not be read. Its blocks are then not part of the
    /// log.
    pub(crate) fn add(&mut self, disk: &dyn Disk, name: &str, id: u64) -> Result<Option<Used>, OpenError> {
        let region = disk.open(name).map_err(|source| io_error("open", name, source))?;
        self.add_open(region, id)
    }

    /// Like [`Self::add`], for a file that is open.
    pub(crate) fn add_open(&mut self, region: Arc<dyn Region>, id: u64) -> Result<Option<Used>, OpenError> {
        let name = region.name();
        segment::read_whole(&*region, &mut self.bytes).map_err(|source| io_error("read", name, source))?;
        let header = match Header::read(&self.bytes, id, region.bytes()) {
            Found::Format(found) => {
                return Err(OpenError::WrongFormat { file: name.into(), found, supported: segment::FORMAT });
            }
            Found::Header(header) if header.cluster != self.owner.cluster => {
                return Err(OpenError::WrongCluster { file: name.into() });
            }
            Found::Header(header) if header.incarnation != self.owner.incarnation => {
                return Err(OpenError::WrongIncarnation { file: name.into() });
            }
            Found::Header(header) => header,
            Found::Nothing(_)
                if segment::is_zero(&self.bytes[self.bytes.len().min(segment::HEADER_BYTES)..]) =>
            {
                self.unfinished = Some(id);
                return Ok(None);
            }
            Found::Nothing(Unlike { expected, found }) => {
                self.fold.add_unreadable(Damage { file: name.into(), offset: 0, expected, found });
                return Ok(None);
            }
        };
        let scan = segment::scan(&header, &self.bytes);
        if scan.is_blank() {
            self.blank.push(Spare { region, header });
            return Ok(None);
        }
        let last = scan.last_index();
        self.fold.add(&region, &header, scan)?;
        Ok(Some(Used { region, header, last }))
    }

    /// Notes that something was written in the segment `in_use`, or in a later one.
    ///
    /// # Errors
    /// If all of it is zeros now.
    pub(crate) fn expect_header(&self, in_use: u64) -> Result<(), OpenError> {
        let Some(zeroed) = self.unfinished.filter(|unfinished| *unfinished <= in_use) else { return Ok(()) };
        let (expected, found) = ("a segment that was in use".into(), "zeros".into());
        Err(OpenError::EndLost(Damage { file: segment::file_name(zeroed), offset: 0, expected, found }))
    }

    /// Whether the last segment has no header.
    pub(crate) fn has_unfinished(&self) -> bool {
        self.unfinished.is_some()
    }

    /// The lowest segment above the active one that recovery cannot use: it is torn or unfinished, or its
    /// sizes differ from the current settings.
    pub(crate) fn first_leftover(&self, torn: &[u64], settings: &Settings) -> Option<u64> {
        let in_use = self.fold.active.as_ref().map_or(0, |active| active.header.segment);
        let other = |header: &Header| {
            header.bytes != settings.segment_bytes || header.alignment != settings.alignment
        };
        let misfits = self.blank.iter().map(|spare| &spare.header).filter(|header| other(header));
        let leftovers =
            misfits.map(|header| header.segment).chain(torn.iter().copied()).chain(self.unfinished);
        leftovers.filter(|segment| *segment > in_use).min()
    }

    /// The blank segments between the active one and `end`. They can serve as spares.
    pub(crate) fn spares(&self, end: u64) -> VecDeque<Spare> {
        let in_use = self.fold.active.as_ref().map_or(0, |active| active.header.segment);
        let usable = self.blank.iter().filter(|spare| (in_use + 1..end).contains(&spare.header.segment));
        usable.map(|spare| Spare { region: Arc::clone(&spare.region), header: spare.header }).collect()
    }
}
