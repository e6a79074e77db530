//! The prerequisites of a capture's tables and publication. A capture checks them before it publishes a table, because
//! publishing a table without a replica identity would make the application's own UPDATEs fail. It checks them again
//! with each heartbeat, because a migration can break them.

use sequor_capture_state::CdcSource;

use super::{
    catalog::{Catalog, CatalogTable, TablePart},
    column_exclusion::matches_column,
    database_setup::{CaptureConfig, NAME_PREFIX, SetupIssue, quote_identifier, setup_issue},
};

/// The first version of PostgreSQL that can publish stored generated columns. From this version on, UPDATE and DELETE
/// fail if the replica identity has a generated column that is not published.
const GENERATED_COLUMNS_VERSION: u32 = 18;

const WRITES_FAIL: &str = "While it is published, each UPDATE and DELETE of it fails";

impl CaptureConfig {
    pub(super) fn is_table_capture(&self) -> bool {
        matches!(self.source, CdcSource::Tables(_))
    }

    /// Returns the unmet prerequisites of `tables` and of the publication.
    pub(super) fn setup_issues(&self, catalog: &Catalog, tables: &[&CatalogTable]) -> Vec<SetupIssue> {
        let of_tables = tables.iter().flat_map(|table| self.table_setup_issues(catalog, table));
        of_tables.chain(self.publication_issues(catalog, tables)).collect()
    }

    /// Returns the privileges that are missing to read the existing rows of an outbox.
    pub(super) fn missing_backfill_privileges(
        &self,
        catalog: &Catalog,
        tables: &[&CatalogTable],
    ) -> Vec<SetupIssue> {
        let role = &catalog.role;
        let mut issues = Vec::new();
        for CatalogTable { quoted, may_read, hides_rows, .. } in
            tables.iter().filter(|_| self.backfills_outbox)
        {
            let what =
                format!("{role} may not read all existing rows of {quoted}. Pass --from-now to skip them");
            issues.extend(
                (!may_read).then(|| setup_issue(&what, format!("GRANT SELECT ON {quoted} TO {role}"))),
            );
            issues.extend(hides_rows.then(|| setup_issue(what, format!("ALTER ROLE {role} BYPASSRLS"))));
        }
        issues
    }

    /// Returns the issues of `--exclude-column` arguments other than those in `known`. A misspelled name would put the
    /// column into the log.
    pub(super) fn column_exclusion_issues(&self, catalog: &Catalog, known: &[String]) -> Vec<SetupIssue> {
        let issue = |pattern: &String| {
            let columns =
                catalog.tables.iter().flat_map(|table| table.columns.iter().map(move |it| (table, it)));
            let matched: Vec<_> = columns
                .filter(|(table, column)| matches_column(pattern, &table.name, &column.name))
                .collect();
            let is_needed = matched.iter().any(|(table, column)| {
                let mut needed =
                    table.root_partition().key.iter().chain(&self.mapping.key).chain(&self.mapping.value);
                needed.any(|name| *name == column.name)
            });
            let what = match (matched.is_empty(), is_needed) {
                (true, _) => "matches no column. Write COLUMN or TABLE.COLUMN, without quotes",
                (_, true) => "matches a column of a primary key, of --key or of --value, which records need",
                _ => return None,
            };
            Some(setup_issue(format!("--exclude-column {pattern} {what}"), ""))
        };
        self.mapping
            .exclude_column
            .iter()
            .filter(|pattern| !known.contains(pattern))
            .filter_map(issue)
            .collect()
    }

    /// Returns what works on this server, but will make the application fail after an upgrade.
    pub(super) fn postgres_upgrade_warnings(&self, catalog: &Catalog) -> Vec<String> {
        let is_affected = |table: &&CatalogTable| {
            (self.needs_replica_identity_full(table) || table.parts.iter().any(|part| part.identity == 'f'))
                && table.columns.iter().any(|column| !column.is_dropped && !column.generated.is_empty())
        };

        let warning = |table: &CatalogTable| {
            format!(
                "{} has a generated column. With REPLICA IDENTITY FULL, its UPDATEs fail after an upgrade to \
                 PostgreSQL 18, until you run: {};",
                table.quoted,
                self.publish_generated_columns_sql()
            )
        };
        let applies = self.is_table_capture() && catalog.server_version < GENERATED_COLUMNS_VERSION;
        catalog.tables.iter().filter(|_| applies).filter(is_affected).map(warning).collect()
    }

    fn publish_generated_columns_sql(&self) -> String {
        format!(
            "ALTER PUBLICATION {} SET (publish_generated_columns = stored)",
            quote_identifier(&self.publication_name)
        )
    }

    /// Returns the fix for the capture's own publication, if it dates from before an upgrade and so omits generated
    /// columns. Otherwise a later migration that adds such a column could make the application fail.
    pub(super) fn generated_columns_issue(&self, catalog: &Catalog) -> Option<SetupIssue> {
        let is_supported = self.is_table_capture() && catalog.server_version >= GENERATED_COLUMNS_VERSION;
        (is_supported && self.may_alter_publication(catalog) && !catalog.streams_generated_columns()).then(
            || SetupIssue {
                is_auto_fixed: true,
                ..setup_issue("the publication omits generated columns", self.publish_generated_columns_sql())
            },
        )
    }

    /// Returns whether the stream has stored generated columns, or will have them once the publication is created.
    fn publishes_generated_columns(&self, catalog: &Catalog) -> bool {
        match &catalog.publication {
            Some(publication) => publication.has_generated_columns,
            None => self.is_table_capture() && catalog.server_version >= GENERATED_COLUMNS_VERSION,
        }
    }

    /// Returns whether the capture may alter the existing publication.
    pub(super) fn may_alter_publication(&self, catalog: &Catalog) -> bool {
        self.publication_name.starts_with(NAME_PREFIX)
            && catalog.publication.as_ref().is_some_and(|it| it.is_owned)
    }

    fn table_setup_issues(&self, catalog: &Catalog, table: &CatalogTable) -> Vec<SetupIssue> {
        let name = &table.quoted;
        if table.parts.iter().any(|part| !part.is_logged) {
            let what = format!(
                "the WAL contains no changes of {name}: it is not a table, or it or one of its partitions is unlogged \
                 or foreign"
            );
            return vec![setup_issue(what, "")];
        }

        let mut issues = Vec::new();
        if table.parts.iter().any(|part| part.is_inheritance_child) {
            issues.push(setup_issue(
                format!("other tables inherit from {name}, and their rows would be missing"),
                "",
            ));
        }

        let published =
            table.columns.iter().filter(|it| it.is_published(self.publishes_generated_columns(catalog)));
        let published: Vec<_> = published.map(|column| &*column.name).collect();
        for column in self.mapping.key.iter().chain(&self.mapping.value) {
            if !published.contains(&&**column) {
                let what =
                    format!("the changes of {name} have no column {column}, only {}", published.join(", "));
                issues.push(setup_issue(what, ""));
            }
        }

        if self.is_table_capture() {
            // The root's replica identity determines what the stream says about the rows of all partitions.
            let parts = table.parts.iter().filter(|part| part.file != 0 || part.id == table.id);
            issues.extend(parts.filter_map(|part| self.replica_identity_issue(catalog, table, part)));
        } else {
            issues.extend(self.partitioned_outbox_issue(table));
        }
        issues
    }

    /// Checks that no row moves between partitions, because the stream has such a move as an INSERT.
    fn partitioned_outbox_issue(&self, table: &CatalogTable) -> Option<SetupIssue> {
        let name = &table.quoted;
        let default = table.parts.iter().find(|part| part.is_default_partition);
        let what = match default {
            Some(TablePart { quoted: default, .. }) => format!(
                "the outbox {name} has the default partition {default}. A row that maintenance moves out of it would \
                 be a second event. Move its rows to other partitions before the capture starts, and drop it"
            ),
            None if table.is_partitioned && !self.allows_partitioned_outbox => format!(
                "the outbox {name} is partitioned. A row that moves to another partition would be a second event. If \
                 nothing updates the partition key or moves rows, pass --allow-partitioned-outbox"
            ),
            None => return None,
        };
        Some(setup_issue(what, ""))
    }

    /// Returns whether `--key` or `--value` need REPLICA IDENTITY FULL. Without it, a DELETE carries only the key
    /// columns, and an UPDATE omits unchanged TOASTed values.
    fn needs_replica_identity_full(&self, table: &CatalogTable) -> bool {
        self.mapping.key.as_ref().is_some_and(|name| !table.root_partition().key.contains(name))
            || table.columns.iter().any(|it| it.is_toastable && self.mapping.value.as_ref() == Some(&it.name))
    }

    /// Checks that UPDATE and DELETE work and identify their row, in a table or in one of its partitions.
    fn replica_identity_issue(
        &self,
        catalog: &Catalog,
        table: &CatalogTable,
        part: &TablePart,
    ) -> Option<SetupIssue> {
        let name = &part.quoted;
        let is_full = part.identity == 'f';
        let set_identity = |identity: &str| format!("ALTER TABLE {name} REPLICA IDENTITY {identity}");
        let needs_full = self.needs_replica_identity_full(table);
        let is_strict = catalog.server_version >= GENERATED_COLUMNS_VERSION;
        let unpublished = table.columns.iter().find(|column| {
            let is_in_identity = part.key.contains(&column.name) || is_strict && (is_full || needs_full);
            is_in_identity
                && !column.is_dropped
                && !column.is_published(self.publishes_generated_columns(catalog))
        });

        Some(if let Some(column) = unpublished {
            let what = format!(
                "the replica identity of {name} needs a generated column, {}, which its changes lack",
                column.name
            );
            match (is_strict, &*column.generated) {
                (false, _) => setup_issue(what, ""),
                (true, "s") => SetupIssue {
                    is_auto_fixed: self.may_alter_publication(catalog),
                    ..setup_issue(format!("{what}. {WRITES_FAIL}"), self.publish_generated_columns_sql())
                },
                (true, _) => {
                    setup_issue(format!("{what}. {WRITES_FAIL}. Drop the column, or make it STORED"), "")
                }
            }
        } else if is_full {
            return None;
        } else if needs_full {
            let what = format!("not every change of {name} includes the column for --key or --value");
            setup_issue(what, set_identity("FULL"))
        } else if table.root_partition().identity == 'f' {
            let what = format!(
                "{} has REPLICA IDENTITY FULL, but its partition {name} does not, so old rows would have wrong NULLs",
                table.quoted
            );
            setup_issue(what, set_identity("FULL"))
        } else if part.key.is_empty() {
            let what = format!("{name} has no primary key, or only a deferrable one. {WRITES_FAIL}");
            match &part.unique_index {
                Some(index) => setup_issue(what, set_identity(&format!("USING INDEX {index}"))),
                None => {
                    setup_issue(format!("{what}. Add a primary key, or use whole rows"), set_identity("FULL"))
                }
            }
        } else if table.root_partition().key.iter().any(|column| !part.key.contains(column)) {
            let what =
                format!("the replica identity of the partition {name} lacks the key of {}", table.quoted);
            setup_issue(what, set_identity("FULL"))
        } else if part.identity == 'n' {
            setup_issue(format!("{name} has no replica identity. {WRITES_FAIL}"), set_identity("DEFAULT"))
        } else {
            return None;
        })
    }

    fn publication_issues(&self, catalog: &Catalog, tables: &[&CatalogTable]) -> Vec<SetupIssue> {
        let name = &self.publication_name;
        let quoted_name = quote_identifier(&self.publication_name);
        let publish = if self.is_table_capture() { "insert, update, delete, truncate" } else { "insert" };
        let Some(publication) = &catalog.publication else {
            let all: Vec<_> = tables.iter().map(|table| &*table.quoted).collect();
            let of = if all.is_empty() { String::new() } else { format!(" FOR TABLE {}", all.join(", ")) };
            let generated = if self.publishes_generated_columns(catalog) {
                ", publish_generated_columns = stored"
            } else {
                ""
            };
            return vec![SetupIssue {
                description: format!("there is no publication {name}"),
                fix_sql: format!(
                    "CREATE PUBLICATION {quoted_name}{of} WITH (publish = '{publish}', publish_via_partition_root = \
                     true{generated})"
                ),
                is_auto_fixed: catalog.may_create_publication && tables.iter().all(|table| table.is_owned),
            }];
        };

        let alter = format!("ALTER PUBLICATION {quoted_name}");
        let mut issues = Vec::new();
        let is_complete = match self.source {
            CdcSource::Tables(_) => publication.has_all_changes,
            CdcSource::Outbox(_) => publication.has_inserts,
            CdcSource::Messages(_) => true,
        };
        if !is_complete {
            let what = format!(
                "the publication {name} omits some kinds of changes. If others use it, pass a different --publication"
            );
            issues.push(setup_issue(what, format!("{alter} SET (publish = '{publish}')")));
        }

        for table in tables {
            let quoted = &table.quoted;
            if table.is_partitioned && !publication.is_via_root {
                let what = format!(
                    "the publication {name} publishes the partitions of {quoted} instead of the table"
                );
                issues.push(setup_issue(what, format!("{alter} SET (publish_via_partition_root = true)")));
            }

            if table.published_by.is_empty() {
                // Publishing a table that is not ready could make the application's writes fail.
                if self.table_setup_issues(catalog, table).iter().any(|issue| !issue.is_auto_fixed) {
                    issues.push(setup_issue(
                        format!("{quoted} cannot be published yet, so its changes are missing"),
                        "",
                    ));
                    continue;
                }
                issues.push(SetupIssue {
                    description: format!("the publication {name} does not include {quoted}"),
                    fix_sql: format!("{alter} ADD TABLE {quoted}"),
                    is_auto_fixed: table.is_owned && self.may_alter_publication(catalog),
                });
            } else if table.is_filtered {
                let what = format!(
                    "the publication {name} filters rows or columns of {quoted}: pass a different --publication. \
                     --exclude-column leaves a column out"
                );
                issues.push(setup_issue(what, ""));
            }
        }
        issues
    }
}
