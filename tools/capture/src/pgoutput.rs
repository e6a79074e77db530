//! What a stream of changes says: version 1 of the format `pgoutput`, in the pieces of the replication protocol.
//!
//! The sources are "Streaming Replication Protocol" and "Logical Replication Message Formats" in PostgreSQL's manual.
//! A transaction comes after its commit, in one run: begin, changes, commit. Values are text.

use std::{fmt, str::FromStr};

use bytes::{Buf as _, BufMut as _, Bytes};
use serde::{Deserialize, Serialize};

/// PostgreSQL counts time from the year 2000. Microseconds since 1970.
const EPOCH_US: i64 = 946_684_800_000_000;

/// A place in the WAL, as PostgreSQL writes it: `0/15286E8`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Lsn(pub(super) u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 as u32)
    }
}

impl FromStr for Lsn {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let half = |text| u32::from_str_radix(text, 16).map(u64::from).map_err(drop);
        let (high, low) = text.split_once('/').ok_or(())?;
        Ok(Self(half(high)? << 32 | half(low)?))
    }
}

/// A table, with the columns that it has from here on in the stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Table {
    pub(super) id: u32,
    /// With its schema: `public.orders`.
    pub(super) name: String,
    pub(super) columns: Vec<Column>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    /// The object id of its type.
    pub(super) kind: u32,
    pub(super) is_key: bool,
}

/// The value of a column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cell {
    Null,
    /// A long value that an UPDATE has not touched. The stream does not have it.
    Unchanged,
    Text(Bytes),
}

/// A change of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Insert(Vec<Cell>),
    /// The old row is there if its key has changed, or if the table has REPLICA IDENTITY FULL. Else than with that, it
    /// has only the key.
    Update {
        old: Option<Vec<Cell>>,
        new: Vec<Cell>,
    },
    Delete(Vec<Cell>),
}

/// One piece of the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    /// The server has sent all transactions that commit before `end`.
    Keepalive {
        end: u64,
        wants_answer: bool,
    },
    Begin {
        commit: u64,
        time_us: i64,
        xid: u32,
        waited_us: i64,
    },
    Commit {
        end: u64,
    },
    /// `has_key` is false if the stream does not say which columns are the key.
    Table {
        table: Table,
        has_key: bool,
    },
    Change {
        table: u32,
        change: Change,
    },
    Truncate {
        tables: Vec<u32>,
    },
    Message {
        is_transactional: bool,
        prefix: Bytes,
        content: Bytes,
    },
    /// A type, or an origin.
    Other,
}

impl Piece {
    /// None if it is not of this format.
    pub(super) fn read(mut piece: Bytes) -> Option<Self> {
        let data = &mut piece;
        if data.try_get_u8().ok()? == b'k' {
            let (end, _sent) = (number(data)?, number(data)?);
            return Some(Self::Keepalive { end, wants_answer: data.try_get_u8().ok()? == 1 });
        }
        let (_begin, _end, sent) = (number(data)?, number(data)?, number(data)?.cast_signed());
        Some(match data.try_get_u8().ok()? {
            b'B' => {
                let (commit, time, xid) = (number(data)?, number(data)?.cast_signed(), id(data)?);
                Self::Begin {
                    commit,
                    time_us: time.checked_add(EPOCH_US)?,
                    xid,
                    waited_us: sent.checked_sub(time)?,
                }
            }
            b'C' => {
                let (_flags, _commit) = (data.try_get_u8().ok()?, number(data)?);
                Self::Commit { end: number(data)? }
            }
            b'R' => {
                let (table, name) = (id(data)?, format!("{}.{}", name(data)?, name(data)?));
                // With FULL, each column is marked as a key.
                let has_key = matches!(data.try_get_u8().ok()?, b'd' | b'i');
                let count = data.try_get_u16().ok()?;
                let column = |_| {
                    let is_key = data.try_get_u8().ok()? == 1 && has_key;
                    let (name, kind, _modifier) = (self::name(data)?, id(data)?, id(data)?);
                    Some(Column { name, kind, is_key })
                };
                Self::Table {
                    table: Table { id: table, name, columns: (0..count).map(column).collect::<Option<_>>()? },
                    has_key,
                }
            }
            b'I' => Self::Change { table: id(data)?, change: Change::Insert(row(data)?) },
            b'D' => Self::Change { table: id(data)?, change: Change::Delete(row(data)?) },
            b'U' => {
                let table = id(data)?;
                let old = if data.first() == Some(&b'N') { None } else { Some(row(data)?) };
                Self::Change { table, change: Change::Update { old, new: row(data)? } }
            }
            b'T' => {
                let (count, _options) = (id(data)?, data.try_get_u8().ok()?);
                Self::Truncate { tables: (0..count).map(|_| id(data)).collect::<Option<_>>()? }
            }
            b'M' => {
                let (flags, _place, prefix) = (data.try_get_u8().ok()?, number(data)?, until_zero(data)?);
                Self::Message { is_transactional: flags & 1 == 1, prefix, content: counted(data)? }
            }
            b'Y' | b'O' => Self::Other,
            _ => return None,
        })
    }
}

/// What a reader tells the server: up to where it has received, and up to where the WAL may go. 0 confirms nothing.
pub(super) fn status(received: u64, confirmed: u64, wants_answer: bool) -> Vec<u8> {
    let mut status = vec![b'r'];
    // Written, flushed, applied, and a time that is only shown.
    [received, confirmed, confirmed, 0].into_iter().for_each(|number| status.put_u64(number));
    status.put_u8(wants_answer.into());
    status
}

fn number(data: &mut Bytes) -> Option<u64> {
    data.try_get_u64().ok()
}

fn id(data: &mut Bytes) -> Option<u32> {
    data.try_get_u32().ok()
}

fn until_zero(data: &mut Bytes) -> Option<Bytes> {
    let text = data.split_to(data.iter().position(|byte| *byte == 0)?);
    data.advance(1);
    Some(text)
}

fn name(data: &mut Bytes) -> Option<String> {
    String::from_utf8(until_zero(data)?.into()).ok()
}

fn counted(data: &mut Bytes) -> Option<Bytes> {
    let length = id(data)? as usize;
    (length <= data.len()).then(|| data.split_to(length))
}

fn row(data: &mut Bytes) -> Option<Vec<Cell>> {
    let (_which, count) = (data.try_get_u8().ok()?, data.try_get_u16().ok()?);
    let mut cells = Vec::with_capacity(count.into());
    for _ in 0..count {
        cells.push(match data.try_get_u8().ok()? {
            b'n' => Cell::Null,
            b'u' => Cell::Unchanged,
            b't' => Cell::Text(counted(data)?),
            _ => return None,
        });
    }
    Some(cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_that_is_cut_is_none() {
        let update = [&b"w"[..], &[0; 24], b"U\0\0\0\x07K\0\x01t\0\0\0\x011N\0\x02nu"].concat();
        let (old, new) = (Some(vec![Cell::Text("1".into())]), vec![Cell::Null, Cell::Unchanged]);
        assert_eq!(
            Piece::read(update.clone().into()),
            Some(Piece::Change { table: 7, change: Change::Update { old, new } })
        );
        for length in 0..update.len() {
            assert_eq!(Piece::read(update[..length].to_vec().into()), None, "{length}");
        }
    }

    #[test]
    fn an_lsn_is_written_as_postgresql_does() {
        assert_eq!("1A/15286E8".parse(), Ok(Lsn(0x1A_0152_86E8)));
        assert_eq!(Lsn(0x1A_0152_86E8).to_string(), "1A/15286E8");
    }
}
