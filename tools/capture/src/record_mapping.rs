//! Maps row changes to records. `docs/capture-reference.md` documents the mapping for users.

use bytes::Bytes;
use sequor_capture_state::{CdcColumn, CdcSchema};
use sequor_client::Record;
use serde_json::{Map, Value, json};

use super::{
    log_writer::describe_exceeded_limit,
    pgoutput::{BOOL_OID, BYTEA_OID, ColumnValue, JSON_OIDS, NUMBER_OIDS, OldRow, RowChange},
};

/// The maximum size in bytes of one value in an `unfit` record, and of all values of a row together.
const UNFIT_VALUE_BYTES_MAX: usize = 4 << 10;
const UNFIT_ROW_BYTES_MAX: usize = 32 << 10;

/// Selects the columns that become the record's key and value.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct RecordMapping {
    /// The column that becomes the key of a record. Default: table and primary key, as in public.orders/7.
    #[arg(long, value_name = "COLUMN", conflicts_with = "messages")]
    pub(super) key: Option<String>,

    /// The column that becomes the value of a record. Default: the row, as JSON.
    #[arg(long, value_name = "COLUMN", conflicts_with = "messages")]
    pub(super) value: Option<String>,

    /// Keep this column out of the log, even after it is renamed: COLUMN for all tables, or TABLE.COLUMN. Can be
    /// repeated.
    #[arg(long, value_name = "COLUMN", conflicts_with = "messages")]
    pub(super) exclude_column: Vec<String>,
}

/// The reason why a change cannot be mapped to a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MappingError {
    /// The table has no column with this name at this point of the replication stream.
    NoColumn(String),
    /// The column with this name is excluded, but has become part of the key, which every record needs.
    ExcludedKey(String),
    /// No record can represent the change, for this reason.
    Unfit(String),
}

/// Returns whether records omit a column. They need it if it has become part of the key.
pub(super) fn is_excluded(column: &CdcColumn) -> bool {
    column.excluded_by.is_some() && !column.is_key
}

/// The columns of a row with their values.
type Cells<'a> = Vec<(&'a CdcColumn, &'a ColumnValue)>;

/// The old and the new row of a change, without the columns that records omit.
struct ChangedRow<'a> {
    op: &'static str,
    /// The new row, or the old row of a DELETE.
    row: Cells<'a>,
    old_row: Option<Cells<'a>>,
    /// The part of `old_row` for the `old` header, which does not repeat the large values that an UPDATE left
    /// unchanged.
    old_row_header_cells: Option<Cells<'a>>,
}

impl RecordMapping {
    fn includes_column(&self, column: &CdcColumn) -> bool {
        let is_named = [&self.key, &self.value].into_iter().flatten().any(|name| *name == column.name);
        is_named || column.is_key || self.value.is_none() && !is_excluded(column)
    }

    fn select_cells<'a>(&self, table: &'a CdcSchema, change: &'a RowChange) -> ChangedRow<'a> {
        let cells = |row: &'a [ColumnValue]| -> Cells<'a> {
            table.columns.iter().zip(row).filter(|(column, _)| self.includes_column(column)).collect()
        };
        // An old row that is not whole has NULL in every column outside the replica identity.
        let old_cells = |old: &'a OldRow| {
            let mut known = cells(&old.values);
            known.retain(|(_, value)| old.has_all_columns || **value != ColumnValue::Null);
            known
        };

        match change {
            RowChange::Insert(new) => {
                ChangedRow { op: "i", row: cells(new), old_row: None, old_row_header_cells: None }
            }
            RowChange::Delete(old) => ChangedRow {
                op: "d",
                row: old_cells(old),
                old_row: None,
                old_row_header_cells: Some(old_cells(old)),
            },
            RowChange::Update { old, new } => {
                let mut row = cells(new);
                let old = old.as_ref().map(old_cells);
                let mut old_row_header_cells = old.clone();
                for (column, value) in row.iter_mut().filter(|(_, value)| **value == ColumnValue::Unchanged) {
                    // An unchanged value is never NULL. A partition without the table's replica identity sends one.
                    let mut known = old.iter().flatten().filter(|(_, before)| **before != ColumnValue::Null);
                    if let Some((_, before)) = known.find(|(it, _)| it.id == column.id) {
                        *value = before;
                        old_row_header_cells
                            .iter_mut()
                            .for_each(|old| old.retain(|(it, _)| it.is_key || it.id != column.id));
                    }
                }
                ChangedRow { op: "u", row, old_row: old, old_row_header_cells }
            }
        }
    }

    /// Maps a change to a record that fits into the log. If the record's key changed, also returns a tombstone for the
    /// old key, which precedes the record.
    pub(super) fn map_to_records(
        &self,
        table: &CdcSchema,
        change: &RowChange,
    ) -> Result<(Option<Record>, Record), MappingError> {
        let mut named = self.key.iter().chain(&self.value);
        if let Some(name) = named.find(|name| table.columns.iter().all(|column| column.name != **name)) {
            return Err(MappingError::NoColumn(name.clone()));
        }
        if let Some(column) = table.columns.iter().find(|it| it.is_key && it.excluded_by.is_some()) {
            return Err(MappingError::ExcludedKey(column.name.clone()));
        }

        let ChangedRow { op, row, old_row, old_row_header_cells } = self.select_cells(table, change);
        let mut all = row.iter().chain(old_row.iter().flatten());
        if let Some((column, _)) = all.find(|(_, value)| matches!(value, ColumnValue::Invalid(_))) {
            return Err(MappingError::Unfit(format!(
                "the text in {} is invalid in its encoding",
                column.name
            )));
        }

        let mut record = record_with_pk_header(op, table, self.record_key(table, &row)?, &row);
        if let Some(old_row) = &old_row_header_cells {
            record = record.with_header("old", json_object(old_row.iter().copied()));
        }

        match &self.value {
            _ if op == "d" => {}
            Some(name) => record.value = column_bytes(&row, name)?,
            None => {
                record.value = Some(json_object(row.iter().copied()).into());
                for (column, _) in row.iter().filter(|(_, value)| **value == ColumnValue::Unchanged) {
                    record = record.with_header("unchanged", column.name.clone());
                }
            }
        }

        let mut tombstone = None;
        if let Some(old_row) = &old_row {
            let key = self.record_key(table, old_row)?;
            tombstone = (key != record.key)
                .then(|| record_with_pk_header("d", table, key, old_row).with_header("moved", "true"));
        }

        match describe_exceeded_limit(&record).or_else(|| describe_exceeded_limit(tombstone.as_ref()?)) {
            Some(reason) => Err(MappingError::Unfit(reason)),
            None => Ok((tombstone, record)),
        }
    }

    /// Returns the `unfit` record for a change that [`RecordMapping::map_to_records`] rejected. It has the small
    /// values.
    pub(super) fn placeholder_record(&self, table: &CdcSchema, change: &RowChange, reason: &str) -> Record {
        let ChangedRow { op, row, old_row, .. } = self.select_cells(table, change);
        let key =
            self.record_key(table, &row).ok().flatten().filter(|key| key.len() <= UNFIT_VALUE_BYTES_MAX);
        let small = placeholder_cells(&row);
        let omitted = row.iter().filter(|(column, _)| small.iter().all(|(it, _)| it.id != column.id));
        let omitted: Vec<_> = omitted.map(|(column, _)| &column.name).collect();
        let invalid = small.iter().filter_map(|(column, value)| match value {
            ColumnValue::Invalid(bytes) => Some((column.name.clone(), Value::from(hex(bytes)))),
            _ => None,
        });
        let value = format!(
            r#"{{"reason":{},"op":"{op}","row":{},"omitted":{},"invalid":{}}}"#,
            json!(reason),
            String::from_utf8_lossy(&json_object(small.iter().copied())),
            json!(omitted),
            Value::from(invalid.collect::<Map<_, _>>())
        );
        let record =
            Record { value: Some(value.into()), ..record_with_pk_header("unfit", table, key, &small) };
        old_row.iter().fold(record, |record, old_row| {
            record.with_header("old", json_object(placeholder_cells(old_row)))
        })
    }

    fn record_key(&self, table: &CdcSchema, row: &Cells<'_>) -> Result<Option<Bytes>, MappingError> {
        if let Some(name) = &self.key {
            return column_bytes(row, name);
        }

        let parts = || row.iter().filter(|(column, _)| column.is_key);
        let mut key = table.name.clone().into_bytes();
        let count = parts().count();
        for (column, value) in parts() {
            key.push(b'/');
            for byte in column_text(column, value)?.into_iter().flatten() {
                // Escape the separator, so that composite keys are unambiguous.
                match byte {
                    b'/' if count > 1 => key.extend(b"%2F"),
                    b'%' if count > 1 => key.extend(b"%25"),
                    byte => key.push(*byte),
                }
            }
        }
        Ok(Some(key.into()))
    }
}

/// Adds the `op` and `table` headers, and the table's topic.
pub(super) fn with_change_headers(record: Record, op: &'static str, table: &CdcSchema) -> Record {
    let record = Record { topic: table.topic.as_deref().map(Into::into), ..record };
    record.with_header("op", op).with_header("table", table.name.clone())
}

/// Returns a record without a value, whose `pk` header has the primary key of `row`.
fn record_with_pk_header(op: &'static str, table: &CdcSchema, key: Option<Bytes>, row: &Cells<'_>) -> Record {
    let primary_key = json_object(row.iter().copied().filter(|(column, _)| column.is_key));
    with_change_headers(Record { key, ..Record::default() }, op, table).with_header("pk", primary_key)
}

/// Returns the cells that fit into an `unfit` record.
fn placeholder_cells<'a>(row: &Cells<'a>) -> Cells<'a> {
    let mut total = 0;
    let fits = |(_, value): &(&CdcColumn, &ColumnValue)| match value {
        ColumnValue::Text(text) | ColumnValue::Invalid(text) => {
            let fits = text.len() <= UNFIT_VALUE_BYTES_MAX.min(UNFIT_ROW_BYTES_MAX - total);
            total += if fits { text.len() } else { 0 };
            fits
        }
        ColumnValue::Null => true,
        ColumnValue::Unchanged => false,
    };
    row.iter().copied().filter(fits).collect()
}

pub(super) fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

fn missing_value_error(column: &str) -> MappingError {
    MappingError::Unfit(format!("it lacks the value of {column}"))
}

/// Returns the text of a value, or `None` for NULL.
fn column_text<'a>(column: &CdcColumn, value: &'a ColumnValue) -> Result<Option<&'a Bytes>, MappingError> {
    match value {
        ColumnValue::Text(text) | ColumnValue::Invalid(text) => Ok(Some(text)),
        ColumnValue::Null => Ok(None),
        ColumnValue::Unchanged => Err(missing_value_error(&column.name)),
    }
}

/// Returns the value of one column: its text, the decoded bytes of a `bytea`, or `None` for NULL.
fn column_bytes(row: &Cells<'_>, name: &str) -> Result<Option<Bytes>, MappingError> {
    let (column, value) =
        row.iter().find(|(column, _)| column.name == name).ok_or_else(|| missing_value_error(name))?;
    Ok(column_text(column, value)?.map(|text| match text.strip_prefix(b"\\x") {
        Some(hex) if column.base_type_id == BYTEA_OID => {
            let digit = |digit: u8| char::from(digit).to_digit(16).unwrap_or(0) as u8;
            hex.as_chunks().0.iter().map(|[high, low]| digit(*high) << 4 | digit(*low)).collect()
        }
        _ => text.clone(),
    }))
}

fn write_json_string(out: &mut Vec<u8>, text: &str) {
    serde_json::to_writer(out, text).expect("writing to a Vec cannot fail");
}

fn write_json_value(out: &mut Vec<u8>, column: &CdcColumn, text: &[u8]) {
    let base_type = column.base_type_id;
    if base_type == BOOL_OID {
        out.extend(if text == b"t" { &b"true"[..] } else { b"false" });
    } else if NUMBER_OIDS.contains(&base_type) && text.last().is_some_and(u8::is_ascii_digit) {
        // A number has no quotes, unless it is NaN or Infinity, which JSON cannot represent.
        out.extend_from_slice(text);
    } else if JSON_OIDS.contains(&base_type) {
        // In JSON, a newline can only occur between tokens, so a space can replace it.
        out.extend(text.iter().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { *byte }));
    } else {
        write_json_string(out, &String::from_utf8_lossy(text));
    }
}

/// Returns the JSON for the text of a column's value.
pub(super) fn json_value(column: &CdcColumn, text: &str) -> String {
    let mut out = Vec::new();
    write_json_value(&mut out, column, text.as_bytes());
    String::from_utf8_lossy(&out).into_owned()
}

/// Serializes cells as a single-line JSON object. Values that are missing or invalid are left out.
fn json_object<'a>(cells: impl IntoIterator<Item = (&'a CdcColumn, &'a ColumnValue)>) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    out.push(b'{');
    for (column, value) in cells {
        let text = match value {
            ColumnValue::Text(text) => Some(text),
            ColumnValue::Null => None,
            ColumnValue::Unchanged | ColumnValue::Invalid(_) => continue,
        };
        if out.len() > 1 {
            out.push(b',');
        }

        write_json_string(&mut out, &column.name);
        out.push(b':');
        match text {
            Some(text) => write_json_value(&mut out, column, text),
            None => out.extend(b"null"),
        }
    }

    out.push(b'}');
    out
}
