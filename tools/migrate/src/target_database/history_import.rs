//! Finds and reads the histories of other tools and of other migration sets, and records their adoption.
//!
//! An adoption is a row of sequor's history table with an empty `script`. Its `name` is that of the migration set and
//! of the adopted table, `evidence` identifies the scripts that it covered, and `alone` is 1 if it was ignored.

use std::collections::BTreeMap;

use sequor_migrate_state::MigrationScript;
use xxhash_rust::xxh3::xxh3_128;

use super::{
    ApplyScriptError, TargetDatabase,
    foreign_formats::{CatalogTable, Column, HistoryFormat, OTHER_SET, USER_VERSION_TABLE, unqualified},
    foreign_history::{Adoption, ForeignHistory, HistoryRow, RowKind},
};
use crate::{
    database::{DatabaseConnection, DatabaseError},
    migration_files::mentions_script,
    sql_splitter::HISTORY_TABLE,
};

/// Rows are counted up to this number, because a table that looks like a history may be a large one of the application.
const COUNTED_ROWS_MAX: u32 = 20_000;
/// Number of rows of a table that are searched for the names of scripts.
const SAMPLED_ROWS: u32 = 10;

type Rows = Vec<Vec<Option<String>>>;

impl TargetDatabase {
    /// Returns the name of an application's table or view, if this tool has neither started a script in the database
    /// nor adopted a history.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if a query fails.
    pub(crate) async fn find_table_without_history(&mut self) -> Result<Option<String>, DatabaseError> {
        let query = match self.connection {
            // A schema other than `public` is a tenant's, so its neighbours do not count. Nor do extensions.
            DatabaseConnection::Postgres(_) => {
                "SELECT relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
                 WHERE relkind IN ('r', 'p', 'v', 'm') AND current_schema() IN (nspname, 'public') \
                 AND nspname !~ '^(pg_|information_schema$)' AND NOT EXISTS (SELECT FROM pg_depend \
                 WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')"
            }
            DatabaseConnection::Mariadb(_) => "SHOW TABLES",
            DatabaseConnection::Sqlite(_) => {
                "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT GLOB 'sqlite_*'"
            }
        };
        // Read the tables before the history, because a dry run can overlap with the first script of a runner.
        let tables = self.query_first_column(query).await?;

        let any_script = format!("SELECT 1 FROM {} WHERE script <> '' LIMIT 1", self.quoted_history_table);
        if self.has_history_table().await? && self.connection.query_value(&any_script).await?.is_some() {
            return Ok(None);
        }

        // A baseline accounts for the tables, even if it covers no script.
        let histories = self.read_foreign_histories(&[]).await?;
        if histories
            .iter()
            .any(|history| history.adoption.is_some() && !history.was_ignored() && !history.is_empty())
        {
            return Ok(None);
        }

        let mut foreign = self.list_tables().await?;
        foreign.retain(|table| table.format().is_some());
        let is_history = |name: &String| {
            name == HISTORY_TABLE || foreign.iter().any(|table| unqualified(&table.name) == name)
        };
        Ok(tables.into_iter().filter(|name| !is_history(name)).min())
    }

    /// Returns the tables in which another tool may keep its history. Reads the catalog only once per connection.
    async fn list_tables(&mut self) -> Result<Vec<CatalogTable>, DatabaseError> {
        if let Some(tables) = &self.foreign_tables {
            return Ok(tables.clone());
        }

        // Each row has a table's name, its name quoted for SQL, and the name and the type of one column.
        let query = match self.connection {
            // A history often has a schema of its own. One beside other tables belongs to that schema's tenant.
            DatabaseConnection::Postgres(_) => {
                "SELECT CASE WHEN pg_table_is_visible(c.oid) THEN '' ELSE nspname || '.' END || relname, \
                 format('%I.%I', nspname, relname), attname, atttypid::regtype FROM pg_class c \
                 JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_attribute ON attrelid = c.oid \
                 WHERE relkind = 'r' AND attnum > 0 AND NOT attisdropped AND nspname <> 'pg_catalog' \
                 AND NOT relispartition AND (pg_table_is_visible(c.oid) OR current_schema() = 'public' \
                 AND (nspname ~* '(^|_)migrat' OR n.oid IN (SELECT relnamespace FROM pg_class \
                 WHERE relkind IN ('r', 'p') GROUP BY relnamespace HAVING count(*) = 1)))"
            }
            DatabaseConnection::Mariadb(_) => {
                "SELECT table_name, CONCAT('`', REPLACE(table_schema, '`', '``'), '`.`', \
                 REPLACE(table_name, '`', '``'), '`'), column_name, data_type FROM information_schema.columns \
                 WHERE table_schema = DATABASE() AND table_name NOT IN \
                 (SELECT table_name FROM information_schema.views WHERE table_schema = DATABASE())"
            }
            // A virtual table has no root page, and its module may be missing.
            DatabaseConnection::Sqlite(_) => {
                "SELECT t.name, format('\"%w\"', t.name), c.name, c.type FROM sqlite_schema t, \
                 pragma_table_info(t.name) c WHERE t.type = 'table' AND t.rootpage > 0"
            }
        };

        let mut columns_by_table: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for row in self.connection.run(query).await?.rows {
            if let Ok([Some(table), Some(quoted_name), Some(name), kind]) = <[_; 4]>::try_from(row) {
                let is_integer = kind.is_some_and(|kind| kind.to_ascii_lowercase().contains("int"));
                columns_by_table
                    .entry((table, quoted_name))
                    .or_default()
                    .push(Column { name: name.to_lowercase(), is_integer });
            }
        }

        if let DatabaseConnection::Sqlite(_) = self.connection {
            let query = "(SELECT * FROM pragma_user_version WHERE user_version <> 0)";
            columns_by_table.insert((USER_VERSION_TABLE.to_owned(), query.to_owned()), Vec::new());
        }
        columns_by_table.retain(|(name, _), _| unqualified(name) != HISTORY_TABLE);
        let tables = columns_by_table.into_iter().map(|((name, quoted_name), columns)| CatalogTable {
            name,
            quoted_name,
            columns,
        });
        Ok(self.foreign_tables.insert(tables.collect()).clone())
    }

    /// Converts the names that a user has given to those of [`ForeignHistory::table`]. A name may have or lack the
    /// schema, but never stands for two tables.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the catalog cannot be read.
    pub(crate) async fn resolve_table_names(
        &mut self,
        names: &[String],
    ) -> Result<Vec<String>, DatabaseError> {
        let tables = self.list_tables().await?;
        let resolve = |name: &String| {
            let is_named = |table: &&CatalogTable| {
                unqualified(&table.name) == name || table.quoted_name.replace(['"', '`'], "") == *name
            };
            match tables.iter().filter(is_named).collect::<Vec<_>>()[..] {
                [only] => only.name.clone(),
                _ => name.clone(),
            }
        };
        Ok(names.iter().map(resolve).collect())
    }

    /// Returns the tables whose first rows have the name of a script, each with all scripts that it names. That reveals
    /// a history of any name and shape.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the catalog cannot be read, or the connection fails.
    pub(crate) async fn find_script_names<'a>(
        &mut self,
        scripts: &'a [MigrationScript],
    ) -> Result<BTreeMap<String, Vec<&'a str>>, DatabaseError> {
        let mut found = BTreeMap::new();
        for table in self.list_tables().await?.into_iter().filter(CatalogTable::may_be_history) {
            for limit in [SAMPLED_ROWS, COUNTED_ROWS_MAX] {
                let rows =
                    self.try_query(&format!("SELECT * FROM {} LIMIT {limit}", table.quoted_name)).await?;
                let text = join_cells(&rows.unwrap_or_default());
                let names = scripts.iter().map(|script| &*script.name);
                let names: Vec<_> = names.filter(|name| mentions_script(&text, name)).collect();
                if names.is_empty() {
                    break;
                }
                found.insert(table.name.clone(), names);
            }
        }
        Ok(found)
    }

    /// Returns the adopted tables whose names occur in `script`. Some teams' scripts write their own history row.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the query fails.
    pub(crate) async fn adopted_tables_in(
        &mut self,
        script: &MigrationScript,
    ) -> Result<Vec<String>, DatabaseError> {
        let tables = self.read_adoptions().await?.into_keys();
        Ok(tables
            .filter(|table| script.up.to_lowercase().contains(&unqualified(table).to_lowercase()))
            .collect())
    }

    /// Accepts what the last script has changed in these adopted tables. After a crash before this step, `up` asks for
    /// another adoption.
    ///
    /// # Errors
    /// Returns [`ApplyScriptError`] if a statement fails, or if this runner was superseded.
    pub(crate) async fn refresh_adoptions(&mut self, tables: &[String]) -> Result<(), ApplyScriptError> {
        if tables.is_empty() {
            return Ok(());
        }
        self.renew_session().await?;
        for ForeignHistory { table, digest, adoption, .. } in self.read_foreign_histories(&[]).await? {
            if let Some(adoption) = adoption.filter(|_| tables.contains(&table)) {
                self.run_fenced(&self.record_adoption_sql(&table, &Adoption { digest, ..adoption })).await?;
            }
        }
        Ok(())
    }

    /// Reads the histories of other tools and other migration sets, the tables that look like one or were adopted, and
    /// the `further_tables`.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the catalog or sequor's own table cannot be read, or the connection fails.
    pub(crate) async fn read_foreign_histories(
        &mut self,
        further_tables: &[String],
    ) -> Result<Vec<ForeignHistory>, DatabaseError> {
        let mut adoptions = self.read_adoptions().await?;
        let mut histories = self.read_other_sets().await?;
        for table in self.list_tables().await? {
            let is_named = adoptions.contains_key(&table.name) || further_tables.contains(&table.name);
            if is_named || table.format().is_some() || table.resembles_history() {
                histories.extend(self.read_foreign_table(table).await?);
            }
        }
        for history in &mut histories {
            history.adoption = adoptions.remove(&history.table);
        }
        Ok(histories)
    }

    /// Reads one history. Returns `None` if the table was dropped since the catalog was read.
    async fn read_foreign_table(
        &mut self,
        table: CatalogTable,
    ) -> Result<Option<ForeignHistory>, DatabaseError> {
        let quoted = &table.quoted_name;
        if let Some(format) = table.format() {
            let mut query = format.query.replace("{table}", quoted);
            if let DatabaseConnection::Postgres(_) = self.connection {
                query = query.replace("hex(checksum)", "encode(checksum, 'hex')");
            }
            if let Some(rows) = self.try_query(&query).await? {
                let history = new_history(table.name.clone(), Some(format), rows);
                // A table with several such rows only has the same columns.
                if history.rows.len() <= 1
                    || history.rows.iter().all(|row| row.kind != RowKind::HighWaterMark)
                {
                    return Ok(Some(history));
                }
            }
        }

        // An unknown tool either adds a row for each script, or updates its only row.
        let rows = match self.try_query(&format!("SELECT * FROM {quoted} LIMIT 2")).await? {
            Some(rows) if rows.len() < 2 => rows,
            Some(_) => {
                self.connection.run(&format!("SELECT 1 FROM {quoted} LIMIT {COUNTED_ROWS_MAX}")).await?.rows
            }
            None => {
                self.foreign_tables = None;
                if self.list_tables().await?.iter().all(|existing| existing.name != table.name) {
                    return Ok(None);
                }
                // The user may not read the table, which must not count as empty.
                vec![Vec::new()]
            }
        };
        Ok(Some(new_history(table.name, None, rows)))
    }

    async fn read_other_sets(&mut self) -> Result<Vec<ForeignHistory>, DatabaseError> {
        let mut histories = Vec::new();
        if self.has_history_table().await? {
            let table = self.quoted_history_table.clone();
            let own = self.connection.quote_literal(&self.tag.migration_set);
            let names = format!("SELECT DISTINCT name FROM {table} WHERE name <> {own} AND script <> ''");
            for name in self.query_first_column(&names).await? {
                let query =
                    OTHER_SET.query.replace("{table}", &table) + &self.connection.quote_literal(&name);
                histories.push(new_history(name, Some(&OTHER_SET), self.connection.run(&query).await?.rows));
            }
        }
        Ok(histories)
    }

    /// Returns the adoptions of this migration set, by table.
    pub(crate) async fn read_adoptions(&mut self) -> Result<BTreeMap<String, Adoption>, DatabaseError> {
        if !self.has_history_table().await? {
            return Ok(BTreeMap::new());
        }
        let prefix = self.adoption_row_name("");
        let query = format!(
            "SELECT name, digest, evidence, alone FROM {} WHERE script = ''",
            self.quoted_history_table
        );
        let adoptions = self.connection.run(&query).await?.rows.into_iter().filter_map(|row| {
            let [name, digest, hashes, alone] = <[Option<String>; 4]>::try_from(row).ok()?;
            let script_hashes = hashes?.split_whitespace().map(str::to_owned).collect();
            let adoption = Adoption { digest: digest?, script_hashes, is_ignored: alone? == "1" };
            Some((name?.strip_prefix(&prefix)?.to_owned(), adoption))
        });
        Ok(adoptions.collect())
    }

    /// Returns the statements that record the adoption of a table.
    pub(super) fn record_adoption_sql(&self, adopted_table: &str, adoption: &Adoption) -> String {
        let quote = |text: &str| self.connection.quote_literal(text);
        let table = &self.quoted_history_table;
        let name = quote(&self.adoption_row_name(adopted_table));
        format!(
            "DELETE FROM {table} WHERE name = {name} AND script = ''; \
             INSERT INTO {table} (name, script, digest, token, parts, alone, evidence) \
             VALUES ({name}, '', {}, {}, 0, {}, {})",
            quote(&adoption.digest),
            self.tag.fencing_token,
            u8::from(adoption.is_ignored),
            quote(&adoption.script_hashes.join(" "))
        )
    }

    fn adoption_row_name(&self, adopted_table: &str) -> String {
        format!("{} adopted {adopted_table}", self.tag.migration_set)
    }

    /// Runs a query. Returns `None` if the database rejects it.
    async fn try_query(&mut self, sql: &str) -> Result<Option<Rows>, DatabaseError> {
        match self.connection.run(sql).await {
            Err(DatabaseError::Rejected(_)) => Ok(None),
            result => Ok(Some(result?.rows)),
        }
    }

    async fn query_first_column(&mut self, sql: &str) -> Result<Vec<String>, DatabaseError> {
        let rows = self.connection.run(sql).await?.rows;
        Ok(rows.into_iter().filter_map(|row| row.into_iter().next().flatten()).collect())
    }
}

fn new_history(table: String, format: Option<&'static HistoryFormat>, mut rows: Rows) -> ForeignHistory {
    rows.sort();
    ForeignHistory {
        table,
        format,
        row_count: rows.len(),
        digest: format!("{:032x}", xxh3_128(join_cells(&rows).as_bytes())),
        rows: rows.iter().filter_map(|cells| Some(HistoryRow::parse(format?, cells))).collect(),
        adoption: None,
    }
}

fn join_cells(rows: &Rows) -> String {
    rows.iter().flatten().map(|cell| cell.as_deref().unwrap_or_default()).collect::<Vec<_>>().join("\0")
}
