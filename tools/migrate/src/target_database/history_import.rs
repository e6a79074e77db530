//! Reads the migration histories of other tools, and of other migration sets of this tool, for `migrate adopt` to
//! import.

use std::collections::BTreeMap;

use sequor_migrate_state::MigrationScript;

use super::TargetDatabase;
use crate::{database::DatabaseError, migration_files};

/// The migration history that another tool, or another migration set, has recorded in a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForeignMigrationHistory {
    /// The name of the tool.
    pub(crate) tool_name: String,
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
    let version = migration_files::script_version(&script.name);
    let digest = script.digest();
    numbers.iter().any(|done| match done.strip_prefix("<=") {
        Some(last) => version
            .as_ref()
            .zip(migration_files::parse_version(last))
            .is_some_and(|(version, last)| *version <= last),
        None => {
            *done == digest
                || *done == script.name
                || (version.is_some() && version == migration_files::parse_version(done))
        }
    })
}

/// How to read the history of each supported tool:
///
/// 1. the tool's history table
/// 2. a column that distinguishes it from another tool's table with the same name
/// 3. the name of the tool
/// 4. a query for the applied migrations
/// 5. a query for the failed migrations, or an empty string if the tool does not record them
const KNOWN_TOOLS: &[(&str, &str, &str, &str, &str)] = &[
    (
        "schema_migrations",
        "dirty",
        "golang-migrate",
        "SELECT CONCAT('<=', version) FROM schema_migrations WHERE NOT dirty",
        "SELECT CONCAT(version) FROM schema_migrations WHERE dirty",
    ),
    ("schema_migrations", "version", "dbmate", "SELECT CONCAT(version) FROM schema_migrations", ""),
    (
        "_sqlx_migrations",
        "success",
        "sqlx",
        "SELECT CONCAT(version) FROM _sqlx_migrations WHERE success",
        "SELECT CONCAT(version) FROM _sqlx_migrations WHERE NOT success",
    ),
    (
        "goose_db_version",
        "is_applied",
        "goose",
        "SELECT CONCAT(version_id) FROM goose_db_version a WHERE version_id > 0 AND is_applied \
         AND id = (SELECT max(id) FROM goose_db_version b WHERE b.version_id = a.version_id)",
        "",
    ),
    (
        "flyway_schema_history",
        "installed_rank",
        "Flyway",
        // The newest row of each version counts. A baseline covers all earlier versions.
        "SELECT CASE WHEN type = 'BASELINE' THEN CONCAT('<=', version) ELSE version END FROM flyway_schema_history a \
         WHERE success AND version IS NOT NULL AND type <> 'DELETE' AND type NOT LIKE 'UNDO%' AND installed_rank = \
         (SELECT max(installed_rank) FROM flyway_schema_history b WHERE b.version = a.version)",
        "SELECT version FROM flyway_schema_history a WHERE NOT success AND version IS NOT NULL AND installed_rank = \
         (SELECT max(installed_rank) FROM flyway_schema_history b WHERE b.version = a.version)",
    ),
    (
        "refinery_schema_history",
        "version",
        "refinery",
        "SELECT CONCAT(version) FROM refinery_schema_history",
        "",
    ),
    (
        "__diesel_schema_migrations",
        "version",
        "Diesel",
        // A counter can follow the 14 digits of the date and time.
        "SELECT CASE WHEN length(version) > 14 THEN CONCAT(substr(version, 1, 14), '.', substr(version, 15)) \
         ELSE version END FROM __diesel_schema_migrations",
        "",
    ),
    (
        "_prisma_migrations",
        "migration_name",
        "Prisma",
        "SELECT migration_name FROM _prisma_migrations WHERE finished_at IS NOT NULL AND rolled_back_at IS NULL",
        "SELECT migration_name FROM _prisma_migrations WHERE finished_at IS NULL AND rolled_back_at IS NULL",
    ),
];

impl TargetDatabase {
    /// Returns the migration history that another tool has recorded in this database. If there are several, prefers the
    /// first that mentions one of `scripts`.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if a query fails.
    pub(crate) async fn find_foreign_history<'a>(
        &mut self,
        scripts: impl Iterator<Item = &'a MigrationScript> + Clone,
    ) -> Result<Option<ForeignMigrationHistory>, DatabaseError> {
        let mut all = self.read_foreign_histories().await?;
        let known = all.iter().position(|history| scripts.clone().any(|script| history.lists_script(script)));
        all.drain(..known.unwrap_or(0));
        Ok(all.into_iter().next())
    }

    async fn read_foreign_histories(&mut self) -> Result<Vec<ForeignMigrationHistory>, DatabaseError> {
        let mut all = Vec::new();
        let mut last = "";
        for (table, column, tool, done, failed_versions) in KNOWN_TOOLS {
            // Two tools have a table of the same name.
            if last == *table || !self.connection.column_names(table).await?.iter().any(|name| name == column)
            {
                continue;
            }

            last = table;
            let done = self.query_migration_versions(done).await?;
            let failed_versions = self.query_migration_versions(failed_versions).await?;
            all.push(ForeignMigrationHistory {
                tool_name: (*tool).to_owned(),
                applied_versions: done,
                failed_versions,
            });
        }

        if !self.history_table_columns().await?.is_empty() {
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
                applied_versions: done,
                failed_versions: Vec::new(),
            };
            all.extend(names.into_iter().map(named));
        }
        Ok(all)
    }

    async fn query_migration_versions(&mut self, sql: &str) -> Result<Vec<String>, DatabaseError> {
        let rows = if sql.is_empty() { Vec::new() } else { self.connection.run(sql).await?.rows };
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
                applied_versions: vec![done],
                failed_versions: Vec::new(),
            }
            .has_applied(&script)
        };
        assert!(is_in("7", "0007_a") && !is_in("7", "0006_a"));
        assert!(is_in("<=7", "0006_a") && !is_in("<=7", "0008_a"));
        assert!(is_in("1.2", "V1_2__a"));
        assert!(is_in("", "0009_a") && !is_in(&"0".repeat(32), "0009_a"));
    }
}
