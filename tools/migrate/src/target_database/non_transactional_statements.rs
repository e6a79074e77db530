//! Standalone statements, which cannot run in a transaction. Each is recorded before it starts and again when it
//! finishes. If a runner dies in between, the next runner determines the outcome from the database.
//!
//! | statement | evidence that it was applied |
//! |---|---|
//! | creates or drops an index concurrently (PostgreSQL) | whether the index exists and is valid |
//! | changes tables (MariaDB) | their definitions differ from the ones recorded before the statement |
//! | is idempotent | none is needed; it runs again |
//! | any other | an operator decides, with `migrate resolve` |

use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    ApplyScriptError, LOCK_RETRY_DELAY, LOCK_RETRY_TIMEOUT, LOCK_WAIT_SECONDS, TargetDatabase,
    apply_script::ScriptPlan, lock_timeout_error,
};
use crate::{
    database::{DatabaseConnection, DatabaseError, quote_literal},
    sql_splitter::{
        OutcomeCheck, ScriptPart,
        mariadb::{self, ObjectKind, SchemaObject},
    },
};

/// The outcome of a statement that the previous runner had started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StatementOutcome {
    Applied,
    /// The statement was not applied and left no partial changes, so it must run again.
    NotApplied,
}

impl TargetDatabase {
    /// Runs the standalone statement that is part `at` of a script. If the previous runner had started the statement,
    /// `evidence` is the state that it recorded beforehand. Returns a description if that runner turns out to have
    /// applied the statement.
    pub(super) async fn apply_standalone(
        &mut self,
        (sql, check): (&str, &OutcomeCheck),
        (plan, at): (&ScriptPlan<'_>, usize),
        evidence: Option<&str>,
    ) -> Result<Option<String>, ApplyScriptError> {
        if let Some(before) = evidence
            && self.resolve_in_doubt_statement(sql, check, before).await? == StatementOutcome::Applied
        {
            let line = sql.lines().next().unwrap_or_default();
            return Ok(Some(format!("applied by the previous runner: {line}")));
        }

        self.check_stored_code_for_pooler(sql, false).await?;

        let before = self.hash_object_definitions(check).await?;
        let started = self.record_progress_sql(plan, at, Some(&before));
        self.run_fenced(&started).await?;

        let ran = self.execute_standalone(sql, check).await;
        if let Err(ApplyScriptError::Database(DatabaseError::Rejected(_) | DatabaseError::Locked(_))) = ran {
            // A routine may have failed in a transaction of its own, which MariaDB would commit at the next start.
            self.rollback().await;

            // The statement failed. If it changed nothing, clear the in-doubt mark. Otherwise keep the mark but clear
            // the evidence, so that an operator must resolve the statement.
            let is_partly_applied =
                *check == OutcomeCheck::NonAtomic || self.hash_object_definitions(check).await? != before;
            let stopped = self.record_progress_sql(plan, at, is_partly_applied.then_some(""));
            self.run_fenced(&stopped).await?;
        }
        ran.map(|()| None)
    }

    /// Returns the statement and its outcome check, if this part must run standalone.
    pub(super) async fn as_standalone_statement<'a>(
        &mut self,
        part: &'a ScriptPart,
        is_in_doubt: bool,
    ) -> Result<Option<(&'a str, &'a OutcomeCheck)>, ApplyScriptError> {
        match part {
            ScriptPart::Standalone(sql, check) => Ok(Some((sql, check))),
            ScriptPart::Transactional(sql) if is_in_doubt => Ok(Some((sql, &OutcomeCheck::NonAtomic))),
            ScriptPart::Transactional(sql) => {
                let Some(table) = self.find_non_transactional_table(sql).await? else { return Ok(None) };
                match mariadb::words_and_statement_count(sql).1 {
                    1 => Ok(Some((sql, &OutcomeCheck::NonAtomic))),
                    _ => Err(ApplyScriptError::NonTransactionalTable(table)),
                }
            }
        }
    }

    /// Returns a table that `sql` references and whose storage engine cannot roll back, if any (MariaDB only).
    async fn find_non_transactional_table(&mut self, sql: &str) -> Result<Option<String>, DatabaseError> {
        let DatabaseConnection::Mariadb(_) = self.connection else { return Ok(None) };
        let mut words = mariadb::words_and_statement_count(sql).0;
        words.sort();
        words.dedup();
        let words: Vec<_> = words.iter().map(|word| self.connection.quote_literal(word)).collect();
        if words.is_empty() {
            return Ok(None);
        }

        let words = words.join(", ");
        let found = format!(
            "SELECT table_name FROM information_schema.tables t JOIN information_schema.engines e ON e.engine = \
             t.engine WHERE e.transactions <> 'YES' AND table_type = 'BASE TABLE' AND UPPER(table_name) IN \
             ({words}) AND (table_schema = DATABASE() OR UPPER(table_schema) IN ({words})) LIMIT 1"
        );
        self.connection.query_value(&found).await
    }

    /// Executes a standalone statement, retrying on lock timeouts. A failed index build leaves no invalid index behind.
    async fn execute_standalone(&mut self, sql: &str, check: &OutcomeCheck) -> Result<(), ApplyScriptError> {
        // With IF NOT EXISTS, PostgreSQL would accept an existing invalid index.
        self.drop_invalid_index(check).await?;

        // A statement that waits for a table lock blocks all queries behind it, so it gets a lock timeout. A concurrent
        // index build must wait for other transactions, so it gets none.
        let uses_lock_timeout = match self.connection {
            DatabaseConnection::Postgres(_) => *check == OutcomeCheck::Idempotent,
            DatabaseConnection::Mariadb(_) => *check != OutcomeCheck::NonAtomic,
            DatabaseConnection::Sqlite(_) => false,
        };

        // Behind a pooler, the timeout would apply to another client instead.
        let sets_lock_timeout =
            uses_lock_timeout && !self.connection.is_pooled() && !self.script_sets_lock_timeout();

        let mut seconds = LOCK_WAIT_SECONDS;
        let first = Instant::now();
        let mut has_reported = false;
        for tries in 1.. {
            if sets_lock_timeout {
                self.connection.set_lock_timeout(seconds).await?;
            }

            let started = Instant::now();
            let done = self.connection.run_outside_transaction(sql).await;
            if sets_lock_timeout
                && matches!(self.connection, DatabaseConnection::Postgres(_))
                && !matches!(done, Err(DatabaseError::ConnectionLost(_)))
            {
                self.connection.run("RESET lock_timeout").await?;
            }

            match done {
                Err(DatabaseError::Locked(text)) if uses_lock_timeout => {
                    // Always retry at least once, and let the retry wait for the lock as long as this attempt ran.
                    // MariaDB needs the lock again at the end of the statement, so a timeout there wastes all its work.
                    if tries > 1 && first.elapsed() > LOCK_RETRY_TIMEOUT {
                        return Err(lock_timeout_error(&text, first).into());
                    }
                    self.report_lock_wait(&text, &mut has_reported);
                    seconds = seconds.max(started.elapsed().as_secs());
                    sleep(LOCK_RETRY_DELAY).await;
                }
                Err(error) => {
                    if let DatabaseError::Rejected(_) = error {
                        self.drop_invalid_index(check).await?;
                    }
                    return Err(error.into());
                }
                Ok(()) => break,
            }
        }
        Ok(())
    }

    /// Drops the index that a statement creates, if it exists and is invalid.
    async fn drop_invalid_index(&mut self, check: &OutcomeCheck) -> Result<(), DatabaseError> {
        if let OutcomeCheck::IndexCreated { name, table } = check
            && let Some((index, false)) = self.connection.index_name_and_validity(name, table).await?
        {
            self.connection.run_outside_transaction(&format!("DROP INDEX CONCURRENTLY {index}")).await?;
        }
        Ok(())
    }

    /// Determines whether a statement that the previous runner started was applied. `before` is the state of the
    /// affected objects that the runner recorded before the statement.
    async fn resolve_in_doubt_statement(
        &mut self,
        sql: &str,
        check: &OutcomeCheck,
        before: &str,
    ) -> Result<StatementOutcome, ApplyScriptError> {
        let is_done = match check {
            OutcomeCheck::IndexCreated { name, table } => {
                self.drop_invalid_index(check).await?;
                self.connection.index_name_and_validity(name, table).await?.is_some()
            }
            OutcomeCheck::IndexDropped(name) => self
                .connection
                .query_value(&format!("SELECT to_regclass({})", quote_literal(name)))
                .await?
                .is_none(),
            OutcomeCheck::Idempotent => false,
            OutcomeCheck::DatabaseCreated(name) | OutcomeCheck::DatabaseDropped(name) => {
                let plain = quote_literal(name.trim_matches('"'));
                let found = format!("SELECT datname FROM pg_database WHERE datname = {plain}");
                self.connection.query_value(&found).await?.is_some()
                    == matches!(check, OutcomeCheck::DatabaseCreated(_))
            }
            OutcomeCheck::Definitions(objects) => {
                let now = self.hash_object_definitions(check).await?;
                let changes = compare_definition_hashes(before, &now);
                let seen = |wanted| changes.contains(&Some(wanted));
                if before.is_empty() || (seen(true) && seen(false)) {
                    let details = objects.iter().zip(&changes).filter_map(|(object, is_changed)| {
                        let what = if (*is_changed)? { "has changed" } else { "is unchanged" };
                        Some(format!("\n  {} {what}", object.name))
                    });
                    return Err(ApplyScriptError::UnknownOutcome(
                        sql.to_owned() + &details.collect::<String>(),
                    ));
                }
                seen(true)
            }
            OutcomeCheck::Unverifiable | OutcomeCheck::NonAtomic => {
                return Err(ApplyScriptError::UnknownOutcome(sql.to_owned()));
            }
        };
        Ok(if is_done { StatementOutcome::Applied } else { StatementOutcome::NotApplied })
    }

    /// Returns a hash of the current definition of each object that a statement changes, separated by spaces.
    async fn hash_object_definitions(&mut self, check: &OutcomeCheck) -> Result<String, DatabaseError> {
        let OutcomeCheck::Definitions(objects) = check else { return Ok(String::new()) };
        let mut words = Vec::new();
        for object in objects {
            let text = self.read_object_definition(object).await?;
            words.push(if text.is_empty() {
                ABSENT.to_owned()
            } else {
                format!("{:016x}", xxh3_64(text.as_bytes()))
            });
        }
        Ok(words.join(" "))
    }

    /// Returns the definition of a MariaDB object, or an empty string if it does not exist.
    async fn read_object_definition(&mut self, object: &SchemaObject) -> Result<String, DatabaseError> {
        let name = self.connection.quote_literal(&object.name);
        let schema = object
            .schema
            .as_deref()
            .map_or("DATABASE()".to_owned(), |schema| self.connection.quote_literal(schema));
        let found = |column: &str, table: &str, kind: &str| {
            format!(
                "SELECT {column} FROM information_schema.{table} \
                 WHERE LOWER({kind}_schema) = LOWER({schema}) AND LOWER({kind}_name) = {name}"
            )
        };

        let sql = match object.kind {
            ObjectKind::Table => {
                let named = "CONCAT('`', REPLACE(table_schema, '`', '``'), '`.`', REPLACE(table_name, '`', '``'), '`')";
                let tables = self.connection.run(&found(named, "tables", "table")).await?.rows;
                let mut all = String::new();
                for table in tables.into_iter().flatten().flatten() {
                    let rows = self.connection.run(&format!("SHOW CREATE TABLE {table}")).await?.rows;
                    all.extend(rows.into_iter().filter_map(|row| row.into_iter().nth(1).flatten()));
                }
                return Ok(strip_auto_increment(&all));
            }
            // Existence suffices for these objects: they are created or dropped, and replacing one is idempotent.
            ObjectKind::Routine => found("routine_type", "routines", "routine"),
            ObjectKind::Trigger => found("trigger_name", "triggers", "trigger"),
            ObjectKind::Event => found("event_name", "events", "event"),
            ObjectKind::Database => {
                format!(
                    "SELECT schema_name FROM information_schema.schemata WHERE LOWER(schema_name) = {name}"
                )
            }
        };
        Ok(self.connection.run(&sql).await?.rows.into_iter().flatten().flatten().collect())
    }
}

/// The placeholder for the hash of an object that does not exist.
const ABSENT: &str = "-";

/// Returns for each object whether its definition changed, or `None` if it is absent both before and now.
fn compare_definition_hashes(before: &str, now: &str) -> Vec<Option<bool>> {
    let both = before.split(' ').zip(now.split(' '));
    both.map(|(before, now)| (before != ABSENT || now != ABSENT).then_some(before != now)).collect()
}

/// Removes the next AUTO_INCREMENT value from a table definition, because it changes with each insert.
fn strip_auto_increment(definition: &str) -> String {
    let mut parts = definition.split(" AUTO_INCREMENT=");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, rest| text + rest.trim_start_matches(|ch: char| ch.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definition_changes_reveal_the_outcome_of_a_statement() {
        assert_eq!(
            compare_definition_hashes("a -", "a -"),
            [Some(false), None],
            "RENAME TABLE a TO b was not applied"
        );
        assert_eq!(
            compare_definition_hashes("a -", "- a"),
            [Some(true), Some(true)],
            "RENAME TABLE a TO b was applied"
        );
        assert_eq!(
            compare_definition_hashes("a b", "- b"),
            [Some(true), Some(false)],
            "DROP TABLE a, b was partly applied"
        );
    }

    #[test]
    fn auto_increment_value_is_not_part_of_a_definition() {
        let table = |next: &str| {
            format!("CREATE TABLE a (i int AUTO_INCREMENT) ENGINE=InnoDB{next} DEFAULT CHARSET=x")
        };
        assert_eq!(strip_auto_increment(&table(" AUTO_INCREMENT=17")), table(""));
    }
}
