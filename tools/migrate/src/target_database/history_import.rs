//! Reads the migration histories of other tools, and of other migration sets of this tool. `migrate adopt` imports
//! them, and `migrate up` runs no script that they list.

use std::collections::BTreeMap;

use sequor_migrate_state::MigrationScript;

use super::{
    TargetDatabase,
    foreign_formats::{Column, HistoryFormat},
};
use crate::{
    database::{DatabaseConnection, DatabaseError},
    migration_files::{normalize_version, parse_version, script_version},
    sql_splitter::HISTORY_TABLE,
};

/// The migration history that another tool, or another migration set, has recorded in a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForeignMigrationHistory {
    /// The name of the tool.
    pub(crate) tool_name: String,
    /// The name of the history table.
    pub(crate) table: String,
    /// Whether that name is the tool's default. A renamed table often belongs to another application.
    pub(crate) has_default_name: bool,
    /// The version numbers or digests of the applied migrations. A number with the prefix `<=` covers all versions up
    /// to it.
    pub(crate) applied_versions: Vec<String>,
    /// The version numbers of the migrations that failed or were interrupted.
    pub(crate) failed_versions: Vec<String>,
}

impl ForeignMigrationHistory {
    /// Returns whether the history lists the script as applied.
    pub(crate) fn has_applied(&self, script: &MigrationScript) -> bool {
        versions_contain_script(&self.applied_versions, script)
    }

    /// Returns whether the history lists the script, as applied or as failed.
    pub(crate) fn lists_script(&self, script: &MigrationScript) -> bool {
        self.has_applied(script) || versions_contain_script(&self.failed_versions, script)
    }
}

fn versions_contain_script(numbers: &[String], script: &MigrationScript) -> bool {
    // A repeatable script may run again, so no history counts.
    if script.is_repeatable() {
        return false;
    }

    let version = script_version(&script.name).map(normalize_version);
    let parse = |text: &str| parse_version(text).map(normalize_version);
    let digest = script.digest();
    numbers.iter().any(|done| match done.strip_prefix("<=") {
        Some(last) => version.as_ref().zip(parse(last)).is_some_and(|(version, last)| *version <= last),
        None => {
            *done == digest
                || done.trim_end_matches(".sql") == script.name
                || (version.is_some() && version == parse(done))
        }
    })
}

/// The history table of another tool.
#[derive(Clone, Debug)]
pub(super) struct ForeignTable {
    name: String,
    quoted_name: String,
    format: &'static HistoryFormat,
}

impl TargetDatabase {
    /// Returns the name of an application's table or view, if this tool has started no script in the database.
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

        let foreign = self.find_foreign_tables().await?;
        let is_history =
            |name: &String| name == HISTORY_TABLE || foreign.iter().any(|table| table.name == *name);
        Ok(tables.into_iter().filter(|name| !is_history(name)).min())
    }

    /// Returns the history tables of other tools. Searches the catalog only once per connection.
    async fn find_foreign_tables(&mut self) -> Result<Vec<ForeignTable>, DatabaseError> {
        if let Some(tables) = &self.foreign_tables {
            return Ok(tables.clone());
        }

        // Each row has a table's name, its name quoted for SQL, and the name and the type of one column.
        let query = match self.connection {
            // A history often has a schema of its own. One beside other tables belongs to that schema's tenant.
            DatabaseConnection::Postgres(_) => {
                "SELECT relname, format('%I.%I', nspname, relname), attname, atttypid::regtype FROM pg_class c \
                 JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_attribute ON attrelid = c.oid \
                 WHERE relkind = 'r' AND attnum > 0 AND NOT attisdropped AND nspname <> 'pg_catalog' \
                 AND (pg_table_is_visible(c.oid) OR current_schema() = 'public' AND n.oid IN (SELECT relnamespace \
                 FROM pg_class WHERE relkind IN ('r', 'p') GROUP BY relnamespace HAVING count(*) = 1))"
            }
            DatabaseConnection::Mariadb(_) => {
                "SELECT table_name, CONCAT('`', REPLACE(table_schema, '`', '``'), '`.`', \
                 REPLACE(table_name, '`', '``'), '`'), column_name, data_type FROM information_schema.columns \
                 WHERE table_schema = DATABASE()"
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
                columns_by_table.entry((table, quoted_name)).or_default().push(Column { name, is_integer });
            }
        }

        let tables = columns_by_table.into_iter().filter_map(|((name, quoted_name), columns)| {
            let format = HistoryFormat::identify(&name, &columns)?;
            Some(ForeignTable { name, quoted_name, format })
        });
        Ok(self.foreign_tables.insert(tables.collect()).clone())
    }

    /// Returns the histories that other tools and other migration sets have recorded in this database.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if a query fails.
    pub(crate) async fn read_foreign_histories(
        &mut self,
    ) -> Result<Vec<ForeignMigrationHistory>, DatabaseError> {
        let mut all = match self.read_foreign_tables().await {
            // A script may have dropped a table since the search.
            Err(DatabaseError::Rejected(_)) => {
                self.foreign_tables = None;
                self.read_foreign_tables().await?
            }
            result => result?,
        };

        if self.has_history_table().await? {
            let own = self.connection.quote_literal(&self.tag.migration_set);
            let done = format!(
                "SELECT name, digest FROM {} WHERE name <> {own} AND script <> '' AND done_at IS NOT NULL",
                self.quoted_history_table
            );
            let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
            for row in self.connection.run(&done).await?.rows {
                if let Ok([Some(name), Some(digest)]) = <[Option<String>; 2]>::try_from(row) {
                    names.entry(name).or_default().push(digest);
                }
            }

            let tool = |name: &str| format!("`sequor migrate` under the name {name}");
            let named = |(name, done): (String, _)| ForeignMigrationHistory {
                tool_name: tool(&name),
                table: HISTORY_TABLE.to_owned(),
                has_default_name: true,
                applied_versions: done,
                failed_versions: Vec::new(),
            };
            all.extend(names.into_iter().map(named));
        }
        Ok(all)
    }

    async fn read_foreign_tables(&mut self) -> Result<Vec<ForeignMigrationHistory>, DatabaseError> {
        let mut all = Vec::new();
        for ForeignTable { name, quoted_name, format } in self.find_foreign_tables().await? {
            let with_table = |query: &str| query.replace("{table}", &quoted_name);
            all.push(ForeignMigrationHistory {
                tool_name: format.tool.to_owned(),
                has_default_name: name == format.default_table,
                table: name,
                applied_versions: self.query_first_column(&with_table(format.applied_query)).await?,
                failed_versions: match format.failed_query {
                    Some(query) => self.query_first_column(&with_table(query)).await?,
                    None => Vec::new(),
                },
            });
        }
        Ok(all)
    }

    async fn query_first_column(&mut self, sql: &str) -> Result<Vec<String>, DatabaseError> {
        let rows = self.connection.run(sql).await?.rows;
        Ok(rows.into_iter().filter_map(|row| row.into_iter().next().flatten()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_history_matches_a_script_by_version_or_digest() {
        let is_in = |done: &str, name: &str| {
            let script = MigrationScript { name: name.to_owned(), up: "SELECT 1".to_owned(), down: None };
            let done = if done.is_empty() { script.digest() } else { done.to_owned() };
            ForeignMigrationHistory {
                tool_name: "it".to_owned(),
                table: "history".to_owned(),
                has_default_name: true,
                applied_versions: vec![done],
                failed_versions: Vec::new(),
            }
            .has_applied(&script)
        };
        assert!(is_in("7", "0007_a") && !is_in("7", "0006_a"));
        assert!(is_in("<=7", "0006_a") && !is_in("<=7", "0008_a"));
        assert!(is_in("1.2", "V1_2__a"));
        assert!(is_in("2", "V2.0__a") && is_in("<=2", "V2.0__a") && is_in("2.0", "V2__a"));
        assert!(is_in("", "0009_a") && !is_in(&"0".repeat(32), "0009_a"));
    }
}
