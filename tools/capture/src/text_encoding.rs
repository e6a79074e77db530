//! Converts text from the database's encoding to UTF-8, one value at a time.
//!
//! The server normally converts the whole stream, but it ends the stream at a byte that has no equivalent in UTF-8.
//! A capture then reads the stream unconverted until it has caught up, so that only the change with that
//! byte is affected. The existing rows of an outbox always arrive unconverted.

use bytes::Bytes;

use super::{
    connection::{Connection, PostgresError},
    pgoutput::{ColumnValue, Relation},
    record_mapping::hex,
};

/// Returns whether the server has failed to convert a text.
pub(super) fn is_conversion_error(error: &PostgresError) -> bool {
    error.has_sqlstate("22021") || error.has_sqlstate("22P05")
}

/// Returns the text in UTF-8, or `None` if it cannot be converted.
async fn convert_to_utf8(sql: &mut Connection, text: &Bytes) -> Result<Option<Bytes>, PostgresError> {
    if text.is_ascii() {
        return Ok(Some(text.clone()));
    }
    match sql.query_one(&format!("SELECT convert_from('\\x{}', getdatabaseencoding())", hex(text))).await {
        Ok([converted]) => Ok(Some(converted.into())),
        Err(error) if is_conversion_error(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Converts values that are in the database's encoding, and marks those that cannot be converted as invalid.
pub(super) async fn convert_values_to_utf8(
    sql: &mut Connection,
    values: impl Iterator<Item = &mut ColumnValue>,
) -> Result<(), PostgresError> {
    if !sql.needs_utf8_conversion() {
        return Ok(());
    }

    for value in values {
        if let ColumnValue::Text(text) | ColumnValue::Invalid(text) = value {
            *value = convert_to_utf8(sql, text)
                .await?
                .map_or_else(|| ColumnValue::Invalid(text.clone()), ColumnValue::Text);
        }
    }
    Ok(())
}

/// Converts the names in a table's description.
pub(super) async fn convert_names_to_utf8(
    sql: &mut Connection,
    relation: &mut Relation,
) -> Result<(), PostgresError> {
    let columns = relation.columns.iter_mut().map(|column| &mut column.name);
    for name in columns.chain([&mut relation.namespace, &mut relation.name]) {
        if let Some(converted) = convert_to_utf8(sql, name).await? {
            *name = converted;
        }
    }
    Ok(())
}
