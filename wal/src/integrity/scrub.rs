//! The scrub: reads what a start has not read, and what nobody has read for long, to find damage while there are still
//! good copies elsewhere.
//!
//! It verifies the sealed segments of a table (`table.rs`): the checksum of each block, and that each block continues
//! the chain of the previous one. It reads one piece at a time, so that the caller can pause between two pieces. The
//! pages that it brings into the page cache leave it again at once. Pages that somebody else uses are read from the
//! cache; the next scrub may find them on the disk.

use std::io;
use std::sync::Arc;

use crate::format::block::{self, Block, HEADER_BYTES, Salt, Unlike};
use crate::disk::Region;
use crate::integrity::inspection::look_beside_the_log;
use crate::format::segment::{self, Found, Header};
use crate::recovery::survey::segments_of;
use crate::format::table::Row;
use crate::{Damage, Disk, Position, Table};

/// A piece has this size, unless a single block is larger. Bytes.
const PIECE_BYTES: u64 = 1 << 20;
/// Pages leave the page cache in multiples of this. Bytes.
const PAGE_BYTES: u64 = 4096;

/// A scrub under way.
#[derive(Debug)]
pub struct Scrub {
    disk: Arc<dyn Disk>,
    table: Table,
    /// Number of the row that is read.
    row: usize,
    /// The last entry verified, visible or not.
    reached: Position,
    place: Option<Place>,
    /// Damage that was found before the scrub began.
    found: Option<Damage>,
}

/// Where the next piece begins.
#[derive(Debug)]
struct Place {
    region: Arc<dyn Region>,
    position: u64,
    /// Size of the next block, if it did not fit into a piece. Bytes.
    needs: u64,
}

impl Scrub {
    /// Begins a scrub of all segments in the table.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, table: Table) -> Self {
        Self::begin(disk, table, None)
    }

    pub(crate) fn begin(disk: Arc<dyn Disk>, table: Table, found: Option<Damage>) -> Self {
        let reached = table.start;
        Self { disk, table, row: 0, reached, place: None, found }
    }

    /// Bytes that all segments of the table have together.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.table.rows.iter().map(|row| row.bytes).sum()
    }

    /// The damage in the files beside the log: the checkpoints and the vote.
    ///
    /// While the vote is being written, one copy of it may look damaged.
    #[must_use]
    pub fn look_beside_the_log(&self) -> Vec<Damage> {
        look_beside_the_log(&*self.disk, self.table.incarnation)
    }

    /// Reads and verifies the next piece. Returns its size, and `None` once everything is verified.
    ///
    /// # Errors
    /// The first place in a segment where the bytes are not what was once made durable, or cannot be read. The next
    /// step goes on with the next segment.
    pub fn step(&mut self) -> Result<Option<u64>, Damage> {
        let row = self.row;
        self.read_piece().inspect_err(|_| {
            if let Some(damaged) = self.table.rows.get(row) {
                (self.row, self.reached, self.place) = (row + 1, damaged.last, None);
            }
        })
    }

    fn read_piece(&mut self) -> Result<Option<u64>, Damage> {
        let Some(row) = self.table.rows.get(self.row) else { return self.found.take().map_or(Ok(None), Err) };
        let place = match self.place.take() {
            Some(place) => Some(place),
            None => row.find(&*self.disk)?,
        };
        // The log has left the segment out meanwhile.
        let Some(mut place) = place else {
            (self.row, self.reached) = (self.row + 1, row.last);
            return Ok(Some(0));
        };
        let read = place.read(row, self.table.incarnation, &mut self.reached)?;
        if self.reached.index < row.last.index {
            self.place = Some(place);
        } else {
            // Entries that a later segment hides may follow.
            (self.row, self.reached) = (self.row + 1, row.last);
        }
        Ok(Some(read))
    }
}

impl Row {
    /// Opens the file. `None` if it was removed because the log begins later.
    fn find(&self, disk: &dyn Disk) -> Result<Option<Place>, Damage> {
        let name = segment::file_name(self.segment);
        match disk.open_cached(&name) {
            Ok(region) => {
                let mut head = [0; segment::HEADER_BYTES];
                region.scan(0, &mut head).map_err(|source| unreadable(&name, 0, &source))?;
                match Header::read(&head, self.segment, region.bytes()) {
                    Found::Header(_) => Ok(Some(Place { region, position: self.alignment.into(), needs: 0 })),
                    Found::Format(found) => {
                        let expected = format!("format {}", segment::FORMAT);
                        Err(Damage { file: name, offset: 0, expected, found: format!("format {found}") })
                    }
                    Found::Nothing(Unlike { expected, found }) => {
                        Err(Damage { file: name, offset: 0, expected, found })
                    }
                }
            }
            Err(source) if source.kind() == io::ErrorKind::NotFound => {
                let names = disk.list().map_err(|source| unreadable(&name, 0, &source))?;
                let first = segments_of(&names).next().map(|(_, segment)| segment);
                if first.is_some_and(|first| first > self.segment) {
                    return Ok(None);
                }
                Err(unreadable(&name, 0, &source))
            }
            Err(source) => Err(unreadable(&name, 0, &source)),
        }
    }
}

impl Place {
    /// Reads one piece and verifies the blocks in it, up to the last entry of the row.
    fn read(&mut self, row: &Row, incarnation: [u8; 16], reached: &mut Position) -> Result<u64, Damage> {
        let (from, name) = (self.position, self.region.name());
        // Up to where the next block would begin.
        let length =
            block::align_up(self.needs.max(PIECE_BYTES), row.alignment).min(self.region.bytes() - from);
        let mut bytes = vec![0; usize::try_from(length).expect("a piece fits into memory")];
        let was_cached = self.region.is_in_memory(from, length);
        self.region.scan(from, &mut bytes).map_err(|source| unreadable(name, from, &source))?;
        if !was_cached {
            let page = from / PAGE_BYTES * PAGE_BYTES;
            self.region.forget(page, from + length - page);
        }
        while reached.index < row.last.index {
            let rest = &bytes[usize::try_from(self.position - from).expect("within the piece")..];
            let damage = |Unlike { expected, found }| Damage {
                file: name.into(),
                offset: self.position,
                expected,
                found,
            };
            let is_last = self.position + rest.len() as u64 == self.region.bytes();
            if let Some(needs) = missing(rest, self.region.bytes() - self.position).filter(|_| !is_last) {
                self.needs = needs;
                break;
            }
            let salt = Salt { incarnation, segment: row.segment, position: self.position };
            let block = block::read(rest, &salt).map_err(damage)?;
            check(&block, *reached, row.last).map_err(damage)?;
            *reached = block.last;
            self.position = block::align_up(self.position + block.header.bytes(), row.alignment);
        }
        Ok(length)
    }
}

/// The size of the block that begins here, if it is not whole in these bytes.
fn missing(from: &[u8], room: u64) -> Option<u64> {
    match from.first_chunk::<HEADER_BYTES>() {
        None => Some(HEADER_BYTES as u64),
        Some(head) => {
            let header = block::Header::decode(head, room).ok()?;
            (header.bytes() > from.len() as u64).then(|| header.bytes())
        }
    }
}

/// Checks that the block follows what was read, and ends as the log remembers it.
fn check(block: &Block, reached: Position, last: Position) -> Result<(), Unlike> {
    let before = block.header.predecessor();
    if before != reached {
        return Err(Unlike {
            expected: format!("a block after {reached:?}"),
            found: format!("one after {before:?}"),
        });
    }
    if block.last.index == last.index && block.last != last {
        return Err(Unlike {
            expected: format!("a block that ends with {last:?}"),
            found: format!("{:?}", block.last),
        });
    }
    Ok(())
}

fn unreadable(file: &str, offset: u64, source: &io::Error) -> Damage {
    let expected = "bytes that can be read".into();
    Damage { file: file.into(), offset, expected, found: source.to_string() }
}
