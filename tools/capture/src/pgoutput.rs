//! Parses the logical replication stream: version 1 of the `pgoutput` format, inside replication protocol messages.
//!
//! See "Streaming Replication Protocol" and "Logical Replication Message Formats" in the PostgreSQL manual. A
//! transaction is sent contiguously after it commits: begin, changes, commit. Values are text.

use std::{fmt, str::FromStr};

use bytes::{Buf as _, BufMut as _, Bytes};
use serde::{Deserialize, Serialize};

/// PostgreSQL's epoch, the year 2000, as Unix time in microseconds.
const EPOCH_US: i64 = 946_684_800_000_000;

/// A log sequence number: a position in the WAL, formatted as PostgreSQL does (`0/15286E8`).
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

/// A table and its columns, valid from this point of the stream onward.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Table {
    pub(super) id: u32,
    /// The schema-qualified name, such as `public.orders`.
    pub(super) name: String,
    pub(super) columns: Vec<Column>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    /// The OID of the column's type.
    pub(super) kind: u32,
    pub(super) is_key: bool,
}

/// The value of a column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ColumnValue {
    Null,
    /// A TOASTed (out-of-line) value that an UPDATE did not change. The replication stream omits it.
    Unchanged,
    Text(Bytes),
}

/// A change of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RowChange {
    Insert(Vec<ColumnValue>),
    /// An UPDATE. The old row is present if the key changed, or if the table has REPLICA IDENTITY FULL. Without FULL,
    /// the old row contains only the key.
    Update {
        old: Option<Vec<ColumnValue>>,
        new: Vec<ColumnValue>,
    },
    Delete(Vec<ColumnValue>),
}

/// One message of the logical replication stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StreamMessage {
    /// The server has sent all transactions that commit before `end`.
    Keepalive {
        end: u64,
        reply_requested: bool,
    },
    Begin {
        commit: u64,
        time_us: i64,
        xid: u32,
        delay_us: i64,
    },
    Commit {
        end: u64,
    },
    /// A table description. `has_key` is false if the stream does not identify the key columns.
    Table {
        table: Table,
        has_key: bool,
    },
    Change {
        table: u32,
        change: RowChange,
    },
    Truncate {
        tables: Vec<u32>,
    },
    Message {
        is_transactional: bool,
        prefix: Bytes,
        content: Bytes,
    },
    /// A Type or Origin message, which is ignored.
    Other,
}

impl StreamMessage {
    /// Parses one message. Returns `None` if it is malformed.
    pub(super) fn parse(mut message: Bytes) -> Option<Self> {
        let data = &mut message;
        if data.try_get_u8().ok()? == b'k' {
            let (end, _sent) = (read_u64(data)?, read_u64(data)?);
            return Some(Self::Keepalive { end, reply_requested: data.try_get_u8().ok()? == 1 });
        }
        let (_begin, _end, sent) = (read_u64(data)?, read_u64(data)?, read_u64(data)?.cast_signed());
        Some(match data.try_get_u8().ok()? {
            b'B' => {
                let (commit, time, xid) = (read_u64(data)?, read_u64(data)?.cast_signed(), read_u32(data)?);
                Self::Begin {
                    commit,
                    time_us: time.checked_add(EPOCH_US)?,
                    xid,
                    delay_us: sent.checked_sub(time)?,
                }
            }
            b'C' => {
                let (_flags, _commit) = (data.try_get_u8().ok()?, read_u64(data)?);
                Self::Commit { end: read_u64(data)? }
            }
            b'R' => {
                let (table, name) = (read_u32(data)?, format!("{}.{}", read_name(data)?, read_name(data)?));
                // With REPLICA IDENTITY FULL, every column is marked as a key, so the real key columns are unknown.
                let has_key = matches!(data.try_get_u8().ok()?, b'd' | b'i');
                let count = data.try_get_u16().ok()?;
                let column = |_| {
                    let is_key = data.try_get_u8().ok()? == 1 && has_key;
                    let (name, kind, _modifier) = (self::read_name(data)?, read_u32(data)?, read_u32(data)?);
                    Some(Column { name, kind, is_key })
                };
                Self::Table {
                    table: Table { id: table, name, columns: (0..count).map(column).collect::<Option<_>>()? },
                    has_key,
                }
            }
            b'I' => Self::Change { table: read_u32(data)?, change: RowChange::Insert(read_row(data)?) },
            b'D' => Self::Change { table: read_u32(data)?, change: RowChange::Delete(read_row(data)?) },
            b'U' => {
                let table = read_u32(data)?;
                let old = if data.first() == Some(&b'N') { None } else { Some(read_row(data)?) };
                Self::Change { table, change: RowChange::Update { old, new: read_row(data)? } }
            }
            b'T' => {
                let (count, _options) = (read_u32(data)?, data.try_get_u8().ok()?);
                Self::Truncate { tables: (0..count).map(|_| read_u32(data)).collect::<Option<_>>()? }
            }
            b'M' => {
                let (flags, _lsn, prefix) = (data.try_get_u8().ok()?, read_u64(data)?, read_cstr(data)?);
                Self::Message {
                    is_transactional: flags & 1 == 1,
                    prefix,
                    content: read_length_prefixed(data)?,
                }
            }
            b'Y' | b'O' => Self::Other,
            _ => return None,
        })
    }
}

/// Encodes a standby status update: the LSN received, and the LSN up to which the server may delete WAL. A `confirmed`
/// of 0 confirms nothing.
pub(super) fn status_update(received: u64, confirmed: u64, reply_requested: bool) -> Vec<u8> {
    let mut status = vec![b'r'];
    // The fields are the written, flushed and applied LSNs, and a timestamp that the server only displays.
    [received, confirmed, confirmed, 0].into_iter().for_each(|number| status.put_u64(number));
    status.put_u8(reply_requested.into());
    status
}

fn read_u64(data: &mut Bytes) -> Option<u64> {
    data.try_get_u64().ok()
}

fn read_u32(data: &mut Bytes) -> Option<u32> {
    data.try_get_u32().ok()
}

fn read_cstr(data: &mut Bytes) -> Option<Bytes> {
    let text = data.split_to(data.iter().position(|byte| *byte == 0)?);
    data.advance(1);
    Some(text)
}

fn read_name(data: &mut Bytes) -> Option<String> {
    String::from_utf8(read_cstr(data)?.into()).ok()
}

fn read_length_prefixed(data: &mut Bytes) -> Option<Bytes> {
    let length = read_u32(data)? as usize;
    (length <= data.len()).then(|| data.split_to(length))
}

fn read_row(data: &mut Bytes) -> Option<Vec<ColumnValue>> {
    let (_which, count) = (data.try_get_u8().ok()?, data.try_get_u16().ok()?);
    let mut cells = Vec::with_capacity(count.into());
    for _ in 0..count {
        cells.push(match data.try_get_u8().ok()? {
            b'n' => ColumnValue::Null,
            b'u' => ColumnValue::Unchanged,
            b't' => ColumnValue::Text(read_length_prefixed(data)?),
            _ => return None,
        });
    }
    Some(cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_message_fails_to_parse() {
        let update = [&b"w"[..], &[0; 24], b"U\0\0\0\x07K\0\x01t\0\0\0\x011N\0\x02nu"].concat();
        let (old, new) =
            (Some(vec![ColumnValue::Text("1".into())]), vec![ColumnValue::Null, ColumnValue::Unchanged]);
        assert_eq!(
            StreamMessage::parse(update.clone().into()),
            Some(StreamMessage::Change { table: 7, change: RowChange::Update { old, new } })
        );
        for length in 0..update.len() {
            assert_eq!(StreamMessage::parse(update[..length].to_vec().into()), None, "{length}");
        }
    }

    #[test]
    fn lsn_format_matches_postgresql() {
        assert_eq!("1A/15286E8".parse(), Ok(Lsn(0x1A_0152_86E8)));
        assert_eq!(Lsn(0x1A_0152_86E8).to_string(), "1A/15286E8");
    }
}
