//! Runs a script in SQLite with the foreign key setting that the script selects.
//!
//! Enforcement is initially off, as in SQLite's shell: with it, rebuilding a table would delete the rows that reference
//! the table. The author of a script that has no `PRAGMA foreign_keys` may rely on a cascade, so such a script must not
//! leave new violations.

use std::collections::BTreeSet;

use rusqlite::{Connection, config::DbConfig};

use super::{DatabaseError, quote_literal, sqlite::run};
use crate::sql_splitter::{
    Dialect, split_statements,
    sqlite::{RESET_FOREIGN_KEYS, depends_on_foreign_keys, dropped_table, foreign_keys_setting},
};

/// Executes statements of a script. `setting` is the value that the script has assigned to `PRAGMA foreign_keys` so
/// far. Returns the new value.
pub(super) fn run_script(
    connection: &Connection,
    sql: &str,
    mut setting: Option<bool>,
) -> Result<Option<bool>, DatabaseError> {
    let statements = split_statements(sql, Dialect::Sqlite)?;
    let mut missing_before = None;
    for (at, statement) in statements.iter().enumerate() {
        if let Some(is_on) = foreign_keys_setting(statement) {
            // Unlike the PRAGMA, this call also works in a transaction.
            connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, is_on)?;
            setting = (statement.text != RESET_FOREIGN_KEYS).then_some(is_on);
            continue;
        }

        if setting.is_none() && missing_before.is_none() && depends_on_foreign_keys(statement) {
            missing_before = Some(missing_parent_rows(connection)?);
        }
        // Consecutive drops are checked before the first one, whose cascade continues through the other tables.
        if setting == Some(true) && statements[..at].last().and_then(dropped_table).is_none() {
            let drops: Vec<_> = statements[at..].iter().map_while(dropped_table).collect();
            drops.iter().try_for_each(|table| check_drop_keeps_rows(connection, table, &drops))?;
        }
        run(connection, statement.text)?;
    }

    if let Some(before) = missing_before {
        let drops_table = statements.iter().any(|statement| dropped_table(statement).is_some());
        check_no_new_violations(&before, &missing_parent_rows(connection)?, drops_table)?;
    }
    Ok(setting)
}

/// A row that is referenced, but does not exist.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MissingRow {
    table: String,
    key: String,
}

fn check_no_new_violations(
    before: &BTreeSet<MissingRow>,
    after: &BTreeSet<MissingRow>,
    drops_table: bool,
) -> Result<(), DatabaseError> {
    // If a table was renamed, all its missing keys appear under the new name.
    let keys = |rows: &BTreeSet<MissingRow>, table: &str| -> Vec<String> {
        rows.iter().filter(|row| row.table == table).map(|row| row.key.clone()).collect()
    };
    let old_tables: BTreeSet<_> = before.iter().map(|row| &row.table).collect();
    let was_renamed = |new: &str| {
        old_tables.iter().any(|old| keys(after, old).is_empty() && keys(before, old) == keys(after, new))
    };

    let tables: BTreeSet<_> = after.difference(before).map(|row| &row.table).collect();
    let Some(table) = tables.into_iter().find(|table| !was_renamed(table)) else { return Ok(()) };
    // With foreign keys on, a DROP TABLE would delete all rows that reference the table.
    let advice = if drops_table {
        "A rename takes the references along, so rebuild a table by creating the new one under another name, dropping \
         the old one, and then renaming the new one. Delete the rows that reference removed ones explicitly"
    } else {
        "Add `PRAGMA foreign_keys = ON;` before the unapplied statements"
    };
    Err(DatabaseError::Rejected(format!(
        "the script leaves foreign key violations: references to missing rows of {table}. Foreign keys are initially \
         off, so nothing cascades. {advice} or, if the violations are intended, add `PRAGMA foreign_keys = OFF;`"
    )))
}

fn missing_parent_rows(connection: &Connection) -> Result<BTreeSet<MissingRow>, DatabaseError> {
    let tables = "SELECT name, wr FROM pragma_table_list WHERE schema = 'main' AND type = 'table'";
    let mut missing = BTreeSet::new();
    for row in run(connection, tables)?.rows {
        let [Some(table), Some(without_rowid)] = &row[..] else { continue };
        let name = quote_literal(table);
        let check = format!("pragma_foreign_key_check({name}, 'main') v");
        let violated = format!(
            "SELECT id, lower(\"table\"), group_concat(format('hex(c.\"%w\")', \"from\"), ' || '' '' || ') \
             FROM pragma_foreign_key_list({name}, 'main') WHERE id IN (SELECT fkid FROM {check}) GROUP BY id"
        );
        let violated = match run(connection, &violated) {
            // A parent key is not unique. With enforcement, SQLite would reject the writes that use it.
            Err(error) if error.to_string().contains("foreign key mismatch") => continue,
            result => result?.rows,
        };

        for constraint in violated {
            let [Some(id), Some(parent), Some(key)] = &constraint[..] else { continue };
            let query = if without_rowid == "1" {
                // SQLite does not identify the rows of such a table, so only their number is compared.
                format!("SELECT '#' || row_number() OVER () FROM {check} WHERE v.fkid = {id}")
            } else {
                format!(
                    "SELECT {key} FROM {check} CROSS JOIN main.{name} c ON c._rowid_ = v.rowid WHERE v.fkid = {id}"
                )
            };
            let keys = run(connection, &query)?.rows.into_iter().flatten().flatten();
            missing.extend(keys.map(|key| MissingRow { table: parent.clone(), key }));
        }
    }
    Ok(missing)
}

/// Fails if dropping `table` would delete or change rows of a table that is not among the `next_drops`.
fn check_drop_keeps_rows(
    connection: &Connection,
    table: &str,
    next_drops: &[&str],
) -> Result<(), DatabaseError> {
    let children = format!(
        "SELECT t.name, k.\"table\", format('SELECT 1 FROM \"%w\" WHERE \"%w\" NOT NULL LIMIT 1', t.name, k.\"from\") \
         FROM sqlite_schema t, pragma_foreign_key_list(t.name) k WHERE t.type = 'table' \
         AND upper(k.\"table\") = upper({0}) AND upper(t.name) <> upper({0}) \
         AND k.on_delete NOT IN ('NO ACTION', 'RESTRICT')",
        quote_literal(table)
    );
    for row in run(connection, &children)?.rows {
        if let [Some(child), Some(parent), Some(any_row)] = &row[..]
            && !next_drops.iter().any(|dropped| dropped.eq_ignore_ascii_case(child))
            && !run(connection, any_row)?.rows.is_empty()
        {
            return Err(DatabaseError::Rejected(format!(
                "the script drops {parent} while foreign keys are on, which would delete or change rows of {child}. \
                 Add `PRAGMA foreign_keys = OFF;` before the DROP TABLE or, if that is intended, delete its rows first"
            )));
        }
    }
    Ok(())
}
