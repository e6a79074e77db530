//! Parses the logical replication stream: version 1 of the `pgoutput` format, inside replication protocol messages.
//!
//! See "Streaming Replication Protocol" and "Logical Replication Message Formats" in the PostgreSQL manual. A
//! transaction is sent contiguously after it commits: begin, changes, commit. Values are text.

use std::{fmt, str::FromStr};

use bytes::{Buf as _, BufMut as _, Bytes};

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

/// The type OID of `bool`. The OIDs of built-in types are the same in every PostgreSQL version.
pub(super) const BOOL_OID: u32 = 16;
pub(super) const BYTEA_OID: u32 = 17;
/// The type OIDs of `int8`, `int2`, `int4`, `oid`, `float4`, `float8` and `numeric`.
pub(super) const NUMBER_OIDS: [u32; 7] = [20, 21, 23, 26, 700, 701, 1700];
/// The type OIDs of `json` and `jsonb`.
pub(super) const JSON_OIDS: [u32; 2] = [114, 3802];

/// Returns the OID of a built-in type whose values are not mapped to JSON strings, and 0 for any other name.
fn non_string_type_oid_by_name(name: &[u8]) -> u32 {
    let names =
        ["bool", "bytea", "int8", "int2", "int4", "oid", "float4", "float8", "numeric", "json", "jsonb"];
    let ids = [BOOL_OID, BYTEA_OID].into_iter().chain(NUMBER_OIDS).chain(JSON_OIDS);
    names.into_iter().zip(ids).find(|(it, _)| it.as_bytes() == name).map_or(0, |(_, id)| id)
}

/// Returns `id` if the type's values are not mapped to JSON strings, and 0 otherwise.
pub(super) fn non_string_type_oid_or_zero(id: u32) -> u32 {
    let is_mapped =
        [BOOL_OID, BYTEA_OID].contains(&id) || NUMBER_OIDS.contains(&id) || JSON_OIDS.contains(&id);
    if is_mapped { id } else { 0 }
}

/// The description of a table, valid from this point of the stream onward.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Relation {
    pub(super) id: u32,
    pub(super) namespace: Bytes,
    pub(super) name: Bytes,
    pub(super) columns: Vec<RelationColumn>,
    /// Whether the description identifies the key. With REPLICA IDENTITY FULL, it marks every column as a key.
    pub(super) has_key: bool,
}

impl Relation {
    /// Returns the schema-qualified name, such as `public.orders`.
    pub(super) fn qualified_name(&self) -> String {
        format!("{}.{}", String::from_utf8_lossy(&self.namespace), String::from_utf8_lossy(&self.name))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RelationColumn {
    pub(super) name: Bytes,
    pub(super) type_id: u32,
    pub(super) type_modifier: i32,
    /// The [`non_string_type_oid_or_zero`] of the type. For a domain, the reader sets it from the preceding Type
    /// message.
    pub(super) base_type_id: u32,
    pub(super) is_key: bool,
}

/// The value of a column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ColumnValue {
    Null,
    /// A TOASTed (out-of-line) value that an UPDATE did not change. The replication stream omits it.
    Unchanged,
    Text(Bytes),
    /// Text that is not UTF-8, and cannot be converted to it.
    Invalid(Bytes),
}

/// The row before an UPDATE or a DELETE.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OldRow {
    pub(super) values: Vec<ColumnValue>,
    /// Whether the table has REPLICA IDENTITY FULL. Otherwise, only the values of the key are present.
    pub(super) has_all_columns: bool,
}

/// A change of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RowChange {
    Insert(Vec<ColumnValue>),
    /// An UPDATE. The old row is present if the key changed, or if the table has REPLICA IDENTITY FULL.
    Update {
        old: Option<OldRow>,
        new: Vec<ColumnValue>,
    },
    Delete(OldRow),
}

impl RowChange {
    /// Returns the values of the old and the new row.
    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut ColumnValue> {
        let (old, new) = match self {
            Self::Insert(new) => (None, Some(new)),
            Self::Update { old, new } => (old.as_mut(), Some(new)),
            Self::Delete(old) => (Some(old), None),
        };
        old.map(|old| &mut old.values).into_iter().chain(new).flatten()
    }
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
    Relation(Relation),
    /// Precedes a relation for each type of its columns that is not built in. For a domain, it names the base type.
    Type {
        id: u32,
        base_type_id: u32,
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
    /// An Origin message, which is ignored.
    Other,
}

impl StreamMessage {
    /// Parses one message. Returns `None` if it is malformed.
    pub(super) fn parse(mut message: Bytes) -> Option<Self> {
        let data = &mut message;
        if data.try_get_u8().ok()? == b'k' {
            let end = read_u64(data)?;
            let _sent = read_u64(data)?;
            return Some(Self::Keepalive { end, reply_requested: data.try_get_u8().ok()? == 1 });
        }

        let _begin = read_u64(data)?;
        let _end = read_u64(data)?;
        let sent = read_u64(data)?.cast_signed();
        Some(match data.try_get_u8().ok()? {
            b'B' => {
                let commit = read_u64(data)?;
                let time = read_u64(data)?.cast_signed();
                let xid = read_u32(data)?;
                Self::Begin {
                    commit,
                    time_us: time.checked_add(EPOCH_US)?,
                    xid,
                    delay_us: sent.checked_sub(time)?,
                }
            }
            b'C' => {
                let _flags = data.try_get_u8().ok()?;
                let _commit = read_u64(data)?;
                Self::Commit { end: read_u64(data)? }
            }
            b'R' => {
                let id = read_u32(data)?;
                let namespace = read_cstr(data)?;
                let name = read_cstr(data)?;
                let has_key = matches!(data.try_get_u8().ok()?, b'd' | b'i');
                let count = data.try_get_u16().ok()?;

                let column = |_| {
                    let is_key = data.try_get_u8().ok()? == 1;
                    let name = read_cstr(data)?;
                    let type_id = read_u32(data)?;
                    let type_modifier = read_u32(data)?.cast_signed();
                    Some(RelationColumn {
                        name,
                        type_id,
                        type_modifier,
                        base_type_id: non_string_type_oid_or_zero(type_id),
                        is_key,
                    })
                };
                let columns = (0..count).map(column).collect::<Option<_>>()?;
                Self::Relation(Relation { id, namespace, name, columns, has_key })
            }
            b'Y' => {
                // The namespace of built-in types is empty.
                let id = read_u32(data)?;
                let namespace = read_cstr(data)?;
                let name = read_cstr(data)?;
                Self::Type {
                    id,
                    base_type_id: if namespace.is_empty() { non_string_type_oid_by_name(&name) } else { 0 },
                }
            }
            b'I' => Self::Change { table: read_u32(data)?, change: RowChange::Insert(read_row(data)?) },
            b'D' => Self::Change { table: read_u32(data)?, change: RowChange::Delete(read_old_row(data)?) },
            b'U' => {
                let table = read_u32(data)?;
                let old = if data.first() == Some(&b'N') { None } else { Some(read_old_row(data)?) };
                Self::Change { table, change: RowChange::Update { old, new: read_row(data)? } }
            }
            b'T' => {
                let count = read_u32(data)?;
                let _options = data.try_get_u8().ok()?;
                Self::Truncate { tables: (0..count).map(|_| read_u32(data)).collect::<Option<_>>()? }
            }
            b'M' => {
                let flags = data.try_get_u8().ok()?;
                let _lsn = read_u64(data)?;
                let prefix = read_cstr(data)?;
                Self::Message {
                    is_transactional: flags & 1 == 1,
                    prefix,
                    content: read_length_prefixed(data)?,
                }
            }
            b'O' => Self::Other,
            _ => return None,
        })
    }
}

/// Encodes a standby status update: the LSN received, and the LSN up to which the server may delete WAL. A `confirmed`
/// of 0 confirms nothing.
pub(super) fn encode_status_update(received: u64, confirmed: u64, reply_requested: bool) -> Vec<u8> {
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

fn read_length_prefixed(data: &mut Bytes) -> Option<Bytes> {
    let length = read_u32(data)? as usize;
    (length <= data.len()).then(|| data.split_to(length))
}

fn read_old_row(data: &mut Bytes) -> Option<OldRow> {
    Some(OldRow { has_all_columns: data.first() == Some(&b'O'), values: read_row(data)? })
}

/// Parses a row: a byte for its role, the number of its values, and the values.
pub(super) fn read_row(data: &mut Bytes) -> Option<Vec<ColumnValue>> {
    let _which = data.try_get_u8().ok()?;
    let count = data.try_get_u16().ok()?;
    let mut cells = Vec::with_capacity(count.into());
    for _ in 0..count {
        cells.push(match data.try_get_u8().ok()? {
            b'n' => ColumnValue::Null,
            b'u' => ColumnValue::Unchanged,
            b't' => match read_length_prefixed(data)? {
                text if str::from_utf8(&text).is_ok() => ColumnValue::Text(text),
                bytes => ColumnValue::Invalid(bytes),
            },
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
        let old = Some(OldRow { values: vec![ColumnValue::Text("1".into())], has_all_columns: false });
        let new = vec![ColumnValue::Null, ColumnValue::Unchanged];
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
