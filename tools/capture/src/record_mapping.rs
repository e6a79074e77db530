//! Maps row changes to records. `docs/capture.md` documents the mapping for users.

use bytes::Bytes;
use sequor_client::Record;

use super::pgoutput::{ColumnValue, RowChange, Table};

/// The type OID of `bool`. The OIDs of built-in types are the same in every PostgreSQL version.
const BOOL_OID: u32 = 16;
const BYTEA_OID: u32 = 17;
/// The type OIDs of `int8`, `int2`, `int4`, `oid`, `float4`, `float8` and `numeric`.
const NUMBER_OIDS: [u32; 7] = [20, 21, 23, 26, 700, 701, 1700];
/// The type OIDs of `json` and `jsonb`.
const JSON_OIDS: [u32; 2] = [114, 3802];

/// Selects the columns that become the record's key and value.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct RecordMapping {
    /// The column that becomes the key of a record. Default: table and primary key, as in public.orders/7.
    #[arg(long, value_name = "COLUMN", conflicts_with = "messages")]
    pub(super) key: Option<String>,

    /// The column that becomes the value of a record. Default: the row, as JSON.
    #[arg(long, value_name = "COLUMN", conflicts_with = "messages")]
    pub(super) value: Option<String>,
}

/// The reason why a change cannot be mapped to a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MappingError {
    /// The table has no column with this name at this point of the replication stream.
    NoColumn(String),
    /// The replication stream does not include the value of this column.
    NoValue(String),
}

impl RecordMapping {
    /// Maps a change to a record. If the row's key changed, also returns a tombstone for the old key, which precedes
    /// the record.
    pub(super) fn records(
        &self,
        table: &Table,
        change: RowChange,
    ) -> Result<(Option<Record>, Record), MappingError> {
        let tombstone = |key| with_change_headers(Record { key, ..Record::default() }, "d", table);
        Ok(match change {
            RowChange::Insert(new) => (None, self.record("i", table, &new)?),
            RowChange::Delete(old) => (None, tombstone(self.old_key(table, &old)?)),
            RowChange::Update { old: None, new } => (None, self.record("u", table, &new)?),
            RowChange::Update { old: Some(old), mut new } => {
                for (new, old) in new.iter_mut().zip(&old) {
                    if *new == ColumnValue::Unchanged && *old != ColumnValue::Null {
                        *new = old.clone();
                    }
                }
                let (before, record) = (self.old_key(table, &old)?, self.record("u", table, &new)?);
                ((before != record.key).then(|| tombstone(before)), record)
            }
        })
    }

    fn record(&self, op: &'static str, table: &Table, row: &[ColumnValue]) -> Result<Record, MappingError> {
        let key = self.key(table, row)?;
        if let Some(name) = &self.value {
            return Ok(with_change_headers(
                Record { key, value: column_bytes(table, row, name)?, ..Record::default() },
                op,
                table,
            ));
        }
        let record = with_change_headers(Record { key, ..Record::new(json(table, row)) }, op, table);
        let unchanged = table.columns.iter().zip(row).filter(|(_, cell)| **cell == ColumnValue::Unchanged);
        Ok(unchanged.fold(record, |record, (column, _)| record.with_header("unchanged", column.name.clone())))
    }

    /// Returns the key of an old row, which has NULL in every column outside the replica identity.
    fn old_key(&self, table: &Table, old: &[ColumnValue]) -> Result<Option<Bytes>, MappingError> {
        match (self.key(table, old)?, &self.key) {
            (None, Some(name)) => Err(MappingError::NoValue(name.clone())),
            (key, _) => Ok(key),
        }
    }

    fn key(&self, table: &Table, row: &[ColumnValue]) -> Result<Option<Bytes>, MappingError> {
        if let Some(name) = &self.key {
            return column_bytes(table, row, name);
        }
        let parts = || table.columns.iter().zip(row).filter(|(column, _)| column.is_key);
        let (mut key, count) = (table.name.clone().into_bytes(), parts().count());
        for (column, cell) in parts() {
            let ColumnValue::Text(text) = cell else {
                return Err(MappingError::NoValue(column.name.clone()));
            };
            key.push(b'/');
            for byte in text {
                // Escape the separator, so that composite keys are unambiguous.
                match byte {
                    b'/' if count > 1 => key.extend(b"%2F"),
                    b'%' if count > 1 => key.extend(b"%25"),
                    byte => key.push(*byte),
                }
            }
        }
        Ok((count > 0).then(|| key.into()))
    }
}

/// Adds the `op` and `table` headers.
pub(super) fn with_change_headers(record: Record, op: &'static str, table: &Table) -> Record {
    record.with_header("op", op).with_header("table", table.name.clone())
}

/// Returns the value of one column: its text, the decoded bytes of a `bytea`, or `None` for NULL.
fn column_bytes(table: &Table, row: &[ColumnValue], name: &str) -> Result<Option<Bytes>, MappingError> {
    match table.columns.iter().zip(row).find(|(column, _)| column.name == name) {
        None => Err(MappingError::NoColumn(name.to_owned())),
        Some((_, ColumnValue::Unchanged)) => Err(MappingError::NoValue(name.to_owned())),
        Some((_, ColumnValue::Null)) => Ok(None),
        Some((column, ColumnValue::Text(text))) => Ok(Some(match text.strip_prefix(b"\\x") {
            Some(hex) if column.kind == BYTEA_OID => {
                let digit = |digit: u8| char::from(digit).to_digit(16).unwrap_or(0) as u8;
                hex.as_chunks().0.iter().map(|[high, low]| digit(*high) << 4 | digit(*low)).collect()
            }
            _ => text.clone(),
        })),
    }
}

/// Serializes a row as a single-line JSON object. Columns that the stream omits are left out.
fn json(table: &Table, row: &[ColumnValue]) -> Vec<u8> {
    let quoted = |out: &mut Vec<u8>, text: &str| {
        serde_json::to_writer(out, text).expect("writing to a Vec cannot fail");
    };
    let mut out = Vec::with_capacity(256);
    out.push(b'{');
    for (column, cell) in table.columns.iter().zip(row).filter(|(_, cell)| **cell != ColumnValue::Unchanged) {
        if out.len() > 1 {
            out.push(b',');
        }
        quoted(&mut out, &column.name);
        out.push(b':');
        match cell {
            ColumnValue::Null | ColumnValue::Unchanged => out.extend(b"null"),
            ColumnValue::Text(text) if column.kind == BOOL_OID => {
                out.extend(if **text == *b"t" { &b"true"[..] } else { b"false" });
            }
            // Write a number without quotes, unless it is NaN or Infinity, which JSON cannot represent.
            ColumnValue::Text(text)
                if NUMBER_OIDS.contains(&column.kind) && text.last().is_some_and(u8::is_ascii_digit) =>
            {
                out.extend_from_slice(text);
            }
            // In JSON, a newline can only occur between tokens, so a space can replace it.
            ColumnValue::Text(text) if JSON_OIDS.contains(&column.kind) => {
                out.extend(text.iter().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { *byte }));
            }
            ColumnValue::Text(text) => quoted(&mut out, &String::from_utf8_lossy(text)),
        }
    }
    out.push(b'}');
    out
}
