//! Statements that cannot be part of a transaction: each is noted before it is begun, and again when it has ended. If
//! nobody has seen its end, the next runner looks in the database what became of it.
//!
//! | the statement | what tells that it was done |
//! |---|---|
//! | makes or drops an index beside others (PostgreSQL) | the index is there, and valid |
//! | changes tables (MariaDB) | their definitions are not what they were before; that is noted, too |
//! | can be repeated | nothing; it is repeated |
//! | any other | a person, with `migrate settle` |

use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

use super::{LOCK_PAUSE, LOCK_SECONDS, LOCK_TIMEOUT, Target, TargetError, given_up, script::Way};
use crate::{database::{Database, DatabaseError}, sql::{Part, Trace, mariadb::{self, Kind, Object}}};
use sequor_postgres::quoted;

/// What is known of a statement that the runner before had begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Known {
    Done,
    /// It has to be done, and nothing of it is in the way.
    Open,
}

impl Target {
    /// Does a statement that stands alone, behind so many parts of a way. If the runner before had begun it, there is
    /// what it has noted; says so if it was done.
    pub(super) async fn by_itself(
        &mut self,
        (sql, trace): (&str, &Trace),
        (way, at): (&Way<'_>, usize),
        open: Option<&str>,
    ) -> Result<Option<String>, TargetError> {
        if let Some(before) = open
            && self.settle(sql, trace, before).await? == Known::Done
        {
            let line = sql.lines().next().unwrap_or_default();
            return Ok(Some(format!("done by the runner before: {line}")));
        }
        let before = self.definitions(trace).await?;
        let begun = self.note(way, at, Some(&before));
        self.together("", &begun).await?;
        let ran = self.alone(sql, trace).await;
        if let Err(TargetError::Database(DatabaseError::Refused(_) | DatabaseError::Locked(_))) = ran {
            // If nothing of it was done, the next runner need not look. Else nobody can tell what is missing.
            let is_half_done = *trace == Trace::Halves || self.definitions(trace).await? != before;
            let stopped = self.note(way, at, is_half_done.then_some(""));
            self.together("", &stopped).await?;
        }
        ran.map(|()| None)
    }

    /// The statement, if this part has to stand alone.
    pub(super) async fn lonely<'a>(
        &mut self,
        part: &'a Part,
        is_open: bool,
    ) -> Result<Option<(&'a str, &'a Trace)>, TargetError> {
        match part {
            Part::Alone(sql, trace) => Ok(Some((sql, trace))),
            Part::Together(sql) if is_open => Ok(Some((sql, &Trace::Halves))),
            Part::Together(sql) => {
                let Some(table) = self.without_undo(sql).await? else { return Ok(None) };
                match mariadb::words(sql).1 {
                    1 => Ok(Some((sql, &Trace::Halves))),
                    _ => Err(TargetError::NoUndo(table)),
                }
            }
        }
    }

    /// A table that some SQL names and whose rows no ROLLBACK brings back: MariaDB has such.
    async fn without_undo(&mut self, sql: &str) -> Result<Option<String>, DatabaseError> {
        let Database::Mariadb(_) = self.database else { return Ok(None) };
        let mut words = mariadb::words(sql).0;
        words.sort();
        words.dedup();
        let words: Vec<_> = words.iter().map(|word| self.database.text(word)).collect();
        if words.is_empty() {
            return Ok(None);
        }
        let words = words.join(", ");
        let found = format!(
            "SELECT table_name FROM information_schema.tables t JOIN information_schema.engines e ON e.engine = t.engine \
             WHERE e.transactions <> 'YES' AND table_type = 'BASE TABLE' AND UPPER(table_name) IN ({words}) \
             AND (table_schema = DATABASE() OR UPPER(table_schema) IN ({words})) LIMIT 1"
        );
        self.database.value(&found).await
    }

    /// Does a statement that cannot be part of a transaction. An index that could not be made leaves nothing behind.
    async fn alone(&mut self, sql: &str, trace: &Trace) -> Result<(), TargetError> {
        // With IF NOT EXISTS, PostgreSQL is content with one that is not valid.
        self.drop_invalid(trace).await?;
        // Those that take a lock on a table make everybody wait behind them. An index that is made beside others waits
        // for them, and has to.
        let gives_up = match self.database {
            Database::Postgres(_) => *trace == Trace::Repeatable,
            Database::Mariadb(_) => *trace != Trace::Halves,
            Database::Sqlite(_) => false,
        };
        let (mut seconds, first, mut is_told) = (LOCK_SECONDS, Instant::now(), false);
        for tries in 1.. {
            if gives_up {
                self.database.wait_for_locks(seconds).await?;
            }
            let begun = Instant::now();
            let done = self.database.run_alone(sql).await;
            if matches!(self.database, Database::Postgres(_))
                && !matches!(done, Err(DatabaseError::Broken(_)))
            {
                self.database.run("RESET ALL").await?;
            }
            match done {
                Err(DatabaseError::Locked(text)) if gives_up => {
                    // MariaDB asks for the lock once more at the end. So the second try may wait as long as the first
                    // has worked, however long that was.
                    if tries > 1 && first.elapsed() > LOCK_TIMEOUT {
                        return Err(given_up(&text, first).into());
                    }
                    self.tell_locked(&text, &mut is_told);
                    seconds = seconds.max(begun.elapsed().as_secs());
                    sleep(LOCK_PAUSE).await;
                }
                Err(error) => {
                    if let DatabaseError::Refused(_) = error {
                        self.drop_invalid(trace).await?;
                    }
                    return Err(error.into());
                }
                Ok(()) => break,
            }
        }
        Ok(())
    }

    /// Drops the index that a statement is to make, if it is there and not valid.
    async fn drop_invalid(&mut self, trace: &Trace) -> Result<(), DatabaseError> {
        if let Trace::Index { name, table } = trace
            && let Some((index, false)) = self.database.index(name, table).await?
        {
            self.database.run_alone(&format!("DROP INDEX CONCURRENTLY {index}")).await?;
        }
        Ok(())
    }

    /// Finds out whether a statement was done that the runner before had begun, and what it has noted before.
    async fn settle(&mut self, sql: &str, trace: &Trace, before: &str) -> Result<Known, TargetError> {
        let is_done = match trace {
            Trace::Index { name, table } => {
                self.drop_invalid(trace).await?;
                self.database.index(name, table).await?.is_some()
            }
            Trace::NoIndex(name) => {
                self.database.value(&format!("SELECT to_regclass({})", quoted(name))).await?.is_none()
            }
            Trace::Repeatable => false,
            Trace::Database(name) | Trace::NoDatabase(name) => {
                let plain = quoted(name.trim_matches('"'));
                let found = format!("SELECT datname FROM pg_database WHERE datname = {plain}");
                self.database.value(&found).await?.is_some() == matches!(trace, Trace::Database(_))
            }
            Trace::Definitions(objects) => {
                let now = self.definitions(trace).await?;
                let changes = compare(before, &now);
                let seen = |wanted| changes.contains(&Some(wanted));
                if before.is_empty() || (seen(true) && seen(false)) {
                    let told = objects.iter().zip(&changes).filter_map(|(object, is_changed)| {
                        let what = if (*is_changed)? { "has changed" } else { "is as it was" };
                        Some(format!("\n  {} {what}", object.name))
                    });
                    return Err(TargetError::Unclear(sql.to_owned() + &told.collect::<String>()));
                }
                seen(true)
            }
            Trace::Nothing | Trace::Halves => return Err(TargetError::Unclear(sql.to_owned())),
        };
        Ok(if is_done { Known::Done } else { Known::Open })
    }

    /// What a statement is about to change, as one word for each of them.
    async fn definitions(&mut self, trace: &Trace) -> Result<String, DatabaseError> {
        let Trace::Definitions(objects) = trace else { return Ok(String::new()) };
        let mut words = Vec::new();
        for object in objects {
            let text = self.definition(object).await?;
            words.push(if text.is_empty() {
                ABSENT.to_owned()
            } else {
                format!("{:016x}", xxh3_64(text.as_bytes()))
            });
        }
        Ok(words.join(" "))
    }

    /// How a thing in MariaDB is defined; empty if it is not there.
    async fn definition(&mut self, object: &Object) -> Result<String, DatabaseError> {
        let name = self.database.text(&object.name);
        let schema =
            object.schema.as_deref().map_or("DATABASE()".to_owned(), |schema| self.database.text(schema));
        let found = |column: &str, table: &str, kind: &str| {
            format!(
                "SELECT {column} FROM information_schema.{table} \
                 WHERE LOWER({kind}_schema) = LOWER({schema}) AND LOWER({kind}_name) = {name}"
            )
        };
        let sql = match object.kind {
            Kind::Table => {
                let named = "CONCAT('`', REPLACE(table_schema, '`', '``'), '`.`', REPLACE(table_name, '`', '``'), '`')";
                let (tables, mut all) =
                    (self.database.run(&found(named, "tables", "table")).await?.rows, String::new());
                for table in tables.into_iter().flatten().flatten() {
                    let shown = self.database.run(&format!("SHOW CREATE TABLE {table}")).await?.rows;
                    all.extend(shown.into_iter().filter_map(|row| row.into_iter().nth(1).flatten()));
                }
                return Ok(without_next_number(&all));
            }
            // They are made and dropped; what replaces them can be repeated.
            Kind::Routine => found("routine_type", "routines", "routine"),
            Kind::Trigger => found("trigger_name", "triggers", "trigger"),
            Kind::Event => found("event_name", "events", "event"),
            Kind::Database => {
                format!(
                    "SELECT schema_name FROM information_schema.schemata WHERE LOWER(schema_name) = {name}"
                )
            }
        };
        Ok(self.database.run(&sql).await?.rows.into_iter().flatten().flatten().collect())
    }
}

/// What is not there.
const ABSENT: &str = "-";

/// Which definitions have changed; none for what was not there before and is not there now.
fn compare(before: &str, now: &str) -> Vec<Option<bool>> {
    let both = before.split(' ').zip(now.split(' '));
    both.map(|(before, now)| (before != ABSENT || now != ABSENT).then_some(before != now)).collect()
}

/// The definition of a table without the next value of its counter: it changes with each row.
fn without_next_number(definition: &str) -> String {
    let mut parts = definition.split(" AUTO_INCREMENT=");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, rest| text + rest.trim_start_matches(|sign: char| sign.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_definition_tells_what_became_of_a_statement() {
        assert_eq!(compare("a -", "a -"), [Some(false), None], "RENAME TABLE a TO b was not begun");
        assert_eq!(compare("a -", "- a"), [Some(true), Some(true)], "it was done");
        assert_eq!(compare("a b", "- b"), [Some(true), Some(false)], "DROP TABLE a, b was done half");
    }

    #[test]
    fn rows_do_not_change_a_definition() {
        let table = |next: &str| {
            format!("CREATE TABLE a (i int AUTO_INCREMENT) ENGINE=InnoDB{next} DEFAULT CHARSET=x")
        };
        assert_eq!(without_next_number(&table(" AUTO_INCREMENT=17")), table(""));
    }
}
