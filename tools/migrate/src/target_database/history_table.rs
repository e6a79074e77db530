//! Locates the history table.
//!
//! PostgreSQL resolves table names through `search_path`, which the address, the user or the database can set. A runner
//! that searched a different schema than last time would find no table, and run all scripts again.

use super::{ApplyScriptError, TargetDatabase};
use crate::{
    database::{DatabaseConnection, DatabaseError},
    sql_splitter::HISTORY_TABLE,
};

/// Returns the name of the history table, quoted for SQL. The table need not exist. If the address specifies a schema,
/// the table is in that schema, so that each tenant can have its own.
pub(super) async fn find_history_table(
    database: &mut DatabaseConnection,
    name: &str,
) -> Result<String, ApplyScriptError> {
    let has_schema = match database {
        DatabaseConnection::Mariadb(mariadb) => {
            return Ok(format!("{}.{HISTORY_TABLE}", mariadb.quoted_database_name()));
        }
        DatabaseConnection::Sqlite(_) => return Ok(HISTORY_TABLE.to_owned()),
        DatabaseConnection::Postgres(postgres) => postgres.url_sets_schema,
    };

    let tables = format!(
        "SELECT quote_ident(n.nspname), pg_table_is_visible(c.oid) FROM pg_class c \
         JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.relname = '{HISTORY_TABLE}' AND c.relkind IN ('r', 'p') AND has_schema_privilege(n.oid, 'USAGE') \
         AND has_table_privilege(c.oid, 'SELECT') ORDER BY 2 DESC"
    );

    let found = if has_schema { Vec::new() } else { database.run(&tables).await?.rows };
    for row in found {
        let [Some(schema), Some(is_visible)] = &row[..] else { continue };
        let table = format!("{schema}.{HISTORY_TABLE}");
        if is_visible == "t" {
            return Ok(table);
        }
        let of_these = format!("SELECT 1 FROM {table} WHERE name = {} LIMIT 1", database.quote_literal(name));
        if database.query_value(&of_these).await?.is_some() {
            return Err(ApplyScriptError::HistoryNotOnSearchPath { table, name: name.to_owned() });
        }
    }

    let schema = database.query_value("SELECT quote_ident(current_schema())").await?;
    schema.map(|schema| format!("{schema}.{HISTORY_TABLE}")).ok_or(ApplyScriptError::NoSchema)
}

impl TargetDatabase {
    /// Returns whether a runner has created the history table.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the query fails.
    pub(crate) async fn has_history_table(&mut self) -> Result<bool, DatabaseError> {
        let table = match self.connection {
            DatabaseConnection::Postgres(_) => &self.quoted_history_table,
            DatabaseConnection::Mariadb(_) | DatabaseConnection::Sqlite(_) => HISTORY_TABLE,
        };
        Ok(!self.connection.column_names(table).await?.is_empty())
    }
}
