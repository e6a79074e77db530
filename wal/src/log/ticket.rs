//! Tickets: disk operations as values.
//!
//! The log decides what to write and where. A ticket holds that decision, and everything needed to carry it
//! out. So any thread can run it. A test can just read it. A simulator can run half of it and then cut the
//! power. The log hands out one ticket at a time. When it gets the [`Done`] back, it knows what became
//! durable.

use std::sync::Arc;

use bytes::Bytes;

use crate::format::block::{self, Salt};
use crate::log::cache::Stale;
use crate::format::segment::{self, Header};
use crate::format::vote::{self, VoteWrite};
use crate::{Disk, Entry, Haste, Index, Position, Region, Resource, SyncError};

/// Something to make durable: a vote, a block, or one of each.
#[derive(Debug)]
pub struct Ticket {
    pub(crate) number: u64,
    pub(crate) vote: Option<VoteWrite>,
    pub(crate) block: Option<BlockWrite>,
}

/// A block, and the position to write it to. It shares the data of its entries and copies none.
#[derive(Debug)]
pub(crate) struct BlockWrite {
    pub(crate) region: Arc<dyn Region>,
    pub(crate) salt: Salt,
    pub(crate) alignment: u32,
    pub(crate) header: block::Header,
    /// Each entry with its chain.
    pub(crate) entries: Vec<(Entry, u32)>,
    /// Pages to release from the page cache first, to make room for this block.
    pub(crate) stale: Option<Stale>,
}

/// Proof that a ticket was run: everything in it is durable.
#[derive(Debug)]
pub struct Done {
    number: u64,
}

/// An order to make a spare segment.
#[derive(Debug)]
pub struct SpareOrder {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) header: Header,
    pub(crate) haste: Haste,
}

/// A new segment: a header, then zeros, all synced.
#[derive(Debug)]
pub struct Spare {
    pub(crate) region: Arc<dyn Region>,
    pub(crate) header: Header,
}

/// The result of a [`SpareOrder`].
#[derive(Debug)]
pub enum Prepared {
    /// The segment is ready.
    Spare(Spare),
    /// A resource is lacking, so no segment was made. The caller should try again after a while.
    NoRoom {
        /// The lacking resource.
        lacking: Resource,
        /// The file that would have been made.
        file: String,
        /// Its length in bytes.
        bytes: u64,
    },
}

impl Ticket {
    /// Writes and syncs everything in the ticket. Blocks for as long as the disk takes.
    ///
    /// # Errors
    /// The first error of the disk.
    pub fn run(&self) -> Result<Done, SyncError> {
        self.write()?;
        self.sync()
    }

    /// Writes everything in the ticket. If a vote comes with a block, this also syncs the vote before it
    /// writes the block. So no crash can leave entries of a term that the vote file does not know.
    ///
    /// # Errors
    /// The first error of the disk.
    pub fn write(&self) -> Result<(), SyncError> {
        if let Some(vote) = &self.vote {
            vote.write().map_err(|source| SyncError::new("write", vote::NAME, source))?;
            if self.block.is_some() {
                vote.sync().map_err(|source| SyncError::new("sync", vote::NAME, source))?;
            }
        }
        self.block.as_ref().map_or(Ok(()), BlockWrite::write)
    }

    /// Syncs everything that [`Self::write`] wrote. Call that first.
    ///
    /// # Errors
    /// The first error of the disk.
    pub fn sync(&self) -> Result<Done, SyncError> {
        if let Some(BlockWrite { region, .. }) = &self.block {
            region.sync().map_err(|source| SyncError::new("sync", region.name(), source))?;
        } else if let Some(vote) = &self.vote {
            vote.sync().map_err(|source| SyncError::new("sync", vote::NAME, source))?;
        }
        Ok(Done { number: self.number })
    }

    /// Number of the ticket. Tickets are numbered from 1 in the order in which they were made.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Size of the block, padding included; 0 for a ticket with only a vote. Bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.block
            .as_ref()
            .map_or(0, |block| usize::try_from(block.padded_bytes()).expect("a block fits into memory"))
    }

    /// First and last index of the entries in the block, if it has any.
    #[must_use]
    pub fn range(&self) -> Option<(Index, Index)> {
        let entries = &self.block.as_ref()?.entries;
        Some((entries.first()?.0.index, entries.last()?.0.index))
    }

    /// Whether the ticket holds a vote.
    #[must_use]
    pub fn has_vote(&self) -> bool {
        self.vote.is_some()
    }
}

impl BlockWrite {
    pub(crate) fn padded_bytes(&self) -> u64 {
        block::align_up(self.header.bytes(), self.alignment)
    }

    /// The last entry of the block. In a sync marker, the entry that the block builds on.
    pub(crate) fn last(&self) -> Position {
        let last = self.entries.last();
        last.map_or(self.header.predecessor(), |(Entry { index, term, .. }, chain)| Position {
            index: *index,
            term: *term,
            chain: *chain,
        })
    }

    fn write(&self) -> Result<(), SyncError> {
        if let Some(stale) = &self.stale {
            stale.forget();
        }
        let chunks = block::encode(&self.header, &self.salt, &self.entries, self.alignment);
        let written = self.region.append_at(self.salt.position, &chunks);
        written.map_err(|source| SyncError::new("write", self.region.name(), source))
    }
}

impl Done {
    /// Number of the ticket.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }
}

impl SpareOrder {
    /// Makes the segment: fills it with zeros, writes its header, and syncs both. This takes as long as the
    /// disk needs to write the whole segment, and about four times as long without haste. A lacking
    /// [`Resource`] is not an error, but a result.
    ///
    /// # Errors
    /// The first error of the disk.
    pub fn run(&self) -> Result<Prepared, SyncError> {
        let name = segment::file_name(self.header.segment);
        let region = match self.disk.create(&name, self.header.bytes, &self.haste) {
            Ok(region) => region,
            Err(source) => match Resource::lacked_by(&source) {
                Some(lacking) => {
                    return Ok(Prepared::NoRoom { lacking, file: name, bytes: self.header.bytes });
                }
                None => return Err(SyncError::new("create", &name, source)),
            },
        };
        let head: [Bytes; 1] = [self.header.encode()];
        region.append_at(0, &head).map_err(|source| SyncError::new("write", &name, source))?;
        region.sync().map_err(|source| SyncError::new("sync", &name, source))?;
        Ok(Prepared::Spare(Spare { region, header: self.header }))
    }
}
