//! Reads the sources of routines and triggers from the server's catalog.

use super::{DatabaseConnection, DatabaseError, postgres_session::USER_ROUTINES};
use crate::sql_splitter::stored_code::{Invocation, StoredCode};

/// A view may call a function. The trigger of another database is listed under its table, which a script has to name.
const MARIADB_QUERY: &str = "\
    SELECT routine_name, routine_definition, 'name' FROM information_schema.routines WHERE routine_schema <> 'sys' \
    UNION ALL SELECT table_name, view_definition, 'name' FROM information_schema.views WHERE table_schema <> 'sys' \
    UNION ALL SELECT IF(trigger_schema = DATABASE(), trigger_name, CONCAT(trigger_schema, '.', event_object_table)), \
        action_statement, IF(trigger_schema = DATABASE(), 'write', 'name') FROM information_schema.triggers";

impl DatabaseConnection {
    /// Returns the stored code that could change a session. SQLite has none.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the query fails.
    pub(crate) async fn read_stored_code(&mut self) -> Result<Vec<StoredCode>, DatabaseError> {
        let query = match self {
            Self::Postgres(_) => format!(
                "SELECT proname, prosrc, (SELECT min(CASE classid WHEN 'pg_trigger'::regclass THEN 'write' \
                 ELSE 'always' END) FROM pg_depend WHERE refclassid = 'pg_proc'::regclass \
                 AND refobjid = routines.oid) FROM {USER_ROUTINES}"
            ),
            Self::Mariadb(_) => MARIADB_QUERY.to_owned(),
            Self::Sqlite(_) => return Ok(Vec::new()),
        };
        let parse = |row: Vec<Option<String>>| {
            let [name, source, invocation] = <[Option<String>; 3]>::try_from(row).ok()?;
            let invocation = match invocation.as_deref() {
                Some("always") => Invocation::Always,
                Some("write") => Invocation::OnWrite,
                _ => Invocation::ByName,
            };
            Some(StoredCode { name: name?.to_lowercase(), source, invocation })
        };
        Ok(self.run(&query).await?.rows.into_iter().filter_map(parse).collect())
    }
}
