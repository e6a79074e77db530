//! How a change of a row becomes a record. `docs/capture.md` has the table for users.

use bytes::Bytes;
use sequor_client::Record;

use super::pgoutput::{Cell, Change, Table};

/// Object ids of types, which are the same in each PostgreSQL.
const BOOL: u32 = 16;
const BYTEA: u32 = 17;
/// `int8`, `int2`, `int4`, `oid`, `float4`, `float8`, `numeric`.
const NUMBERS: [u32; 7] = [20, 21, 23, 26, 700, 701, 1700];
/// `json`, `jsonb`.
const JSON: [u32; 2] = [114, 3802];

/// Which columns become key and value.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Shape {
    /// The column that becomes the key of a record. Default: table and primary key, as in public.orders/7.
    #[arg(long, value_name = "COLUMN", conflicts_with = "messages")]
    pub(super) key: Option<String>,

    /// The column that becomes the value of a record. Default: the row, as JSON.
    #[arg(long, value_name = "COLUMN", conflicts_with = "messages")]
    pub(super) value: Option<String>,
}

/// Why a change has no record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Unfit {
    /// The table has no column of this name, at this place in the stream.
    NoColumn(String),
    /// The stream lacks the value of this column.
    NoValue(String),
}

impl Shape {
    /// The record of a change. If the row gets another key, a tombstone for the old one comes before it.
    pub(super) fn records(&self, table: &Table, change: Change) -> Result<(Option<Record>, Record), Unfit> {
        let gone = |key| told(Record { key, ..Record::default() }, "d", table);
        Ok(match change {
            Change::Insert(new) => (None, self.record("i", table, &new)?),
            Change::Delete(old) => (None, gone(self.old_key(table, &old)?)),
            Change::Update { old: None, new } => (None, self.record("u", table, &new)?),
            Change::Update { old: Some(old), mut new } => {
                for (new, old) in new.iter_mut().zip(&old) {
                    if *new == Cell::Unchanged && *old != Cell::Null {
                        *new = old.clone();
                    }
                }
                let (before, record) = (self.old_key(table, &old)?, self.record("u", table, &new)?);
                ((before != record.key).then(|| gone(before)), record)
            }
        })
    }

    fn record(&self, op: &'static str, table: &Table, row: &[Cell]) -> Result<Record, Unfit> {
        let key = self.key(table, row)?;
        if let Some(name) = &self.value {
            return Ok(told(Record { key, value: bytes(table, row, name)?, ..Record::default() }, op, table));
        }
        let record = told(Record { key, ..Record::new(json(table, row)) }, op, table);
        let unchanged = table.columns.iter().zip(row).filter(|(_, cell)| **cell == Cell::Unchanged);
        Ok(unchanged.fold(record, |record, (column, _)| record.with_header("unchanged", column.name.clone())))
    }

    /// An old row has NULL in each column that is no part of the replica identity.
    fn old_key(&self, table: &Table, old: &[Cell]) -> Result<Option<Bytes>, Unfit> {
        match (self.key(table, old)?, &self.key) {
            (None, Some(name)) => Err(Unfit::NoValue(name.clone())),
            (key, _) => Ok(key),
        }
    }

    fn key(&self, table: &Table, row: &[Cell]) -> Result<Option<Bytes>, Unfit> {
        if let Some(name) = &self.key {
            return bytes(table, row, name);
        }
        let parts = || table.columns.iter().zip(row).filter(|(column, _)| column.is_key);
        let (mut key, count) = (table.name.clone().into_bytes(), parts().count());
        for (column, cell) in parts() {
            let Cell::Text(text) = cell else { return Err(Unfit::NoValue(column.name.clone())) };
            key.push(b'/');
            for byte in text {
                // Else two keys of several columns could look the same.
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

/// Adds the headers that say what has happened, and where.
pub(super) fn told(record: Record, op: &'static str, table: &Table) -> Record {
    record.with_header("op", op).with_header("table", table.name.clone())
}

/// The value of one column: its text, or the bytes of a `bytea`. None for NULL.
fn bytes(table: &Table, row: &[Cell], name: &str) -> Result<Option<Bytes>, Unfit> {
    match table.columns.iter().zip(row).find(|(column, _)| column.name == name) {
        None => Err(Unfit::NoColumn(name.to_owned())),
        Some((_, Cell::Unchanged)) => Err(Unfit::NoValue(name.to_owned())),
        Some((_, Cell::Null)) => Ok(None),
        Some((column, Cell::Text(text))) => Ok(Some(match text.strip_prefix(b"\\x") {
            Some(hex) if column.kind == BYTEA => {
                let digit = |digit: u8| char::from(digit).to_digit(16).unwrap_or(0) as u8;
                hex.as_chunks().0.iter().map(|[high, low]| digit(*high) << 4 | digit(*low)).collect()
            }
            _ => text.clone(),
        })),
    }
}

/// A row as an object, on one line. What the stream lacks is left out.
fn json(table: &Table, row: &[Cell]) -> Vec<u8> {
    let quoted = |out: &mut Vec<u8>, text: &str| serde_json::to_writer(out, text).expect("it goes to memory");
    let mut out = Vec::with_capacity(256);
    out.push(b'{');
    for (column, cell) in table.columns.iter().zip(row).filter(|(_, cell)| **cell != Cell::Unchanged) {
        if out.len() > 1 {
            out.push(b',');
        }
        quoted(&mut out, &column.name);
        out.push(b':');
        match cell {
            Cell::Null | Cell::Unchanged => out.extend(b"null"),
            Cell::Text(text) if column.kind == BOOL => {
                out.extend(if **text == *b"t" { &b"true"[..] } else { b"false" });
            }
            // JSON has no NaN, and no Infinity.
            Cell::Text(text)
                if NUMBERS.contains(&column.kind) && text.last().is_some_and(u8::is_ascii_digit) =>
            {
                out.extend_from_slice(text);
            }
            // Only between its parts can JSON have the end of a line.
            Cell::Text(text) if JSON.contains(&column.kind) => {
                out.extend(text.iter().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { *byte }));
            }
            Cell::Text(text) => quoted(&mut out, &String::from_utf8_lossy(text)),
        }
    }
    out.push(b'}');
    out
}
