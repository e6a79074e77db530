//! Connections to the database being migrated. Each driver takes SQL and returns rows as text, so that the rest of the
//! crate is independent of the database.
//!
//! | file | contents |
//! |---|---|
//! | `postgres.rs` | PostgreSQL, also behind a pooler |
//! | `postgres_session.rs` | PostgreSQL's transactions and session state |
//! | `sqlite.rs` | SQLite |
//! | `sqlite_foreign_keys.rs` | SQLite's foreign key setting and checks |
//! | `mariadb.rs` | MariaDB and MySQL |
//! | `shared_driver_types.rs` | shared by all drivers: query results, errors and quoting |
//! | `stored_code.rs` | the sources of routines and triggers |
//! | `url.rs` | the options and the password in a URL |
//! | `libpq_options.rs` | PostgreSQL's connection options and TLS settings |

mod libpq_options;
mod mariadb;
mod postgres;
mod postgres_session;
mod shared_driver_types;
mod sqlite;
mod sqlite_foreign_keys;
mod stored_code;
mod url;

use std::path::PathBuf;

pub(crate) use self::{
    mariadb::{MariadbConnection, SessionActivity},
    shared_driver_types::{DatabaseError, QueryResult, RunnerTag, quote_literal},
};
use self::{
    postgres::PostgresConnection,
    sqlite::SqliteConnection,
    url::{check_password_escaping, redact_passwords, report_ignored_options},
};

/// The address of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DatabaseAddress {
    Postgres { url: String, display_name: String },
    Mariadb { url: String, display_name: String },
    Sqlite(PathBuf),
}

impl std::str::FromStr for DatabaseAddress {
    type Err = DatabaseError;

    fn from_str(text: &str) -> Result<Self, DatabaseError> {
        let invalid =
            |reason: String| DatabaseError::InvalidAddress { address: redact_passwords(text), reason };
        check_password_escaping(text).map_err(invalid)?;
        if text.starts_with("postgres://") || text.starts_with("postgresql://") {
            let display_name = libpq_options::check_url(text).map_err(invalid)?;
            return Ok(Self::Postgres { url: text.to_owned(), display_name });
        }

        if text.starts_with("mysql://") || text.starts_with("mariadb://") {
            let (url, ignored) = mariadb::strip_ignorable_options(text);
            report_ignored_options(&ignored);
            let display_name = mariadb::display_name(&url).map_err(invalid)?;
            return Ok(Self::Mariadb { url, display_name });
        }

        let file = text.strip_prefix("sqlite:").map(|file| file.strip_prefix("//").unwrap_or(file));
        // Strip the query parameters that other tools add to an SQLite URL, such as `?mode=rwc`.
        let file = file.map(|file| file.split('?').next().unwrap_or_default());
        match file.filter(|file| !file.is_empty() && *file != ":memory:") {
            Some(file) => Ok(Self::Sqlite(file.into())),
            None => Err(invalid("the scheme is not supported".to_owned())),
        }
    }
}

impl DatabaseAddress {
    /// Returns the address for display and for storage in the cluster. It never contains a user or a password.
    pub(crate) fn display_name(&self) -> String {
        match self {
            Self::Postgres { display_name, .. } | Self::Mariadb { display_name, .. } => display_name.clone(),
            Self::Sqlite(file) => {
                std::path::absolute(file).unwrap_or_else(|_| file.clone()).display().to_string()
            }
        }
    }

    /// Connects to the database. Every statement is tagged with `mark`, so that the next runner can find it.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Connect`] if the connection fails.
    pub(crate) async fn connect(&self, mark: &RunnerTag) -> Result<DatabaseConnection, DatabaseError> {
        Ok(match self {
            Self::Postgres { url, display_name } => DatabaseConnection::Postgres(Box::new(
                Box::pin(PostgresConnection::connect(url, display_name, mark)).await?,
            )),
            Self::Mariadb { url, display_name } => DatabaseConnection::Mariadb(Box::new(
                MariadbConnection::connect(url, display_name, mark).await?,
            )),
            Self::Sqlite(file) => {
                DatabaseConnection::Sqlite(SqliteConnection::open(file, mark.fencing_token == 0)?)
            }
        })
    }
}

/// A connection to a database of any supported kind.
#[derive(Debug)]
pub(crate) enum DatabaseConnection {
    Postgres(Box<PostgresConnection>),
    Mariadb(Box<MariadbConnection>),
    Sqlite(SqliteConnection),
}

impl DatabaseConnection {
    /// Executes SQL. If no transaction is open, runs it in an implicit one where the database supports that.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the database rejects the SQL, or if the connection fails.
    pub(crate) async fn run(&mut self, sql: &str) -> Result<QueryResult, DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.run(sql).await,
            Self::Mariadb(mariadb) => mariadb.run(sql).await,
            Self::Sqlite(sqlite) => sqlite.run(sql).await,
        }
    }

    /// Executes statements of a script in the open transaction, and prints the server's warnings.
    ///
    /// # Errors
    /// Fails as [`DatabaseConnection::run`] does.
    pub(crate) async fn run_script(&mut self, sql: &str) -> Result<(), DatabaseError> {
        match self {
            Self::Mariadb(mariadb) => mariadb.run_script(sql).await,
            Self::Postgres(postgres) => postgres.run_script(sql).await,
            Self::Sqlite(sqlite) => sqlite.run_script(sql).await,
        }
    }

    /// Returns the single value of a single-row query, or `None` for NULL or no row.
    pub(crate) async fn query_value(&mut self, sql: &str) -> Result<Option<String>, DatabaseError> {
        Ok(self.run(sql).await?.rows.into_iter().next().and_then(|row| row.into_iter().next().flatten()))
    }

    /// Sets the lock timeout. A later statement that exceeds it fails with [`DatabaseError::Locked`].
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the setting cannot be changed.
    pub(crate) async fn set_lock_timeout(&mut self, seconds: u64) -> Result<(), DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.run(&format!("SET lock_timeout = '{seconds}s'")).await?,
            Self::Mariadb(mariadb) => mariadb.run(&format!("SET lock_wait_timeout = {seconds}")).await?,
            Self::Sqlite(_) => return Ok(()),
        };
        Ok(())
    }

    /// Returns the column type for text in a primary key, and the table options that end a `CREATE TABLE`.
    pub(crate) fn key_type_and_table_options(&self) -> (&'static str, &'static str) {
        match self {
            Self::Mariadb(_) => ("varchar(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin", " ENGINE=InnoDB"),
            Self::Postgres(_) | Self::Sqlite(_) => ("text", ""),
        }
    }

    /// Returns the column names of a table, or an empty list if the table does not exist.
    pub(crate) async fn column_names(&mut self, table: &str) -> Result<Vec<String>, DatabaseError> {
        let sql = match self {
            Self::Postgres(_) => format!(
                "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass({}) AND attnum > 0 AND NOT attisdropped",
                quote_literal(table)
            ),
            Self::Mariadb(mariadb) => format!(
                "SELECT column_name FROM information_schema.columns WHERE table_schema = {} AND table_name = {}",
                mariadb::hex_literal(mariadb.database_name()),
                quote_literal(table)
            ),
            Self::Sqlite(_) => format!("SELECT name FROM pragma_table_info({})", quote_literal(table)),
        };
        Ok(self
            .run(&sql)
            .await?
            .rows
            .into_iter()
            .filter_map(|row| row.into_iter().next().flatten())
            .collect())
    }

    /// Executes a standalone statement, outside a transaction. A later runner waits for it to finish.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the database rejects the statement, or if the connection fails.
    pub(crate) async fn run_outside_transaction(&mut self, sql: &str) -> Result<(), DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.send(sql, true).await.map(drop),
            Self::Mariadb(mariadb) => mariadb.run_outside_transaction(sql).await,
            Self::Sqlite(sqlite) => sqlite.run(sql).await.map(drop),
        }
    }

    /// Terminates the sessions that previous runners left behind, but first waits for their standalone
    /// (non-transactional) statements to finish. With `includes_other_clusters`, also terminates the sessions of other
    /// clusters' runners.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Rejected`] if this user may not terminate a session, or another [`DatabaseError`] if
    /// the connection fails.
    pub(crate) async fn terminate_stale_sessions(
        &mut self,
        includes_other_clusters: bool,
    ) -> Result<(), DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.terminate_stale_sessions(includes_other_clusters).await,
            // SQLite has no connections that outlive their process. For MariaDB, see
            // `target_database/advisory_lock.rs`.
            Self::Sqlite(_) | Self::Mariadb(_) => Ok(()),
        }
    }

    /// Describes the sessions that may block writes to `table`, for an error message.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the query fails.
    pub(crate) async fn describe_blocking_sessions(&mut self, table: &str) -> Result<String, DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.describe_blocking_sessions(table).await,
            Self::Mariadb(_) => Ok(format!("An open transaction has written to {table}")),
            Self::Sqlite(_) => {
                Ok("Another process is writing to the file, perhaps a frozen runner".to_owned())
            }
        }
    }

    /// Looks up an index of `table`. Returns its qualified name and whether it is valid, or `None` if it does not
    /// exist.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the query fails.
    pub(crate) async fn index_name_and_validity(
        &mut self,
        name: &str,
        table: &str,
    ) -> Result<Option<(String, bool)>, DatabaseError> {
        let sql = format!(
            "SELECT i.indexrelid::regclass, i.indisvalid FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid \
             WHERE i.indrelid = to_regclass({}) AND quote_ident(c.relname) = quote_ident({})",
            quote_literal(table),
            quote_literal(&name.trim_matches('"').replace("\"\"", "\""))
        );
        let row = self.run(&sql).await?.rows.into_iter().next();
        Ok(row.and_then(|row| match &row[..] {
            [Some(name), Some(valid)] => Some((name.clone(), valid == "t")),
            _ => None,
        }))
    }

    /// Starts a write transaction for `script`. `preamble` has the settings that must precede its first query.
    pub(crate) async fn begin(&mut self, preamble: &str, script: &str) -> Result<(), DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.begin(preamble, script).await,
            Self::Mariadb(mariadb) => mariadb.run_script(&format!("{preamble}\n; START TRANSACTION")).await,
            // Without IMMEDIATE, a transaction that reads first fails if another connection writes.
            Self::Sqlite(sqlite) => sqlite.run("BEGIN IMMEDIATE").await.map(drop),
        }
    }

    /// Executes the runner's own SQL in the open transaction, whichever role a script has selected in PostgreSQL.
    pub(crate) async fn run_as_runner(&mut self, sql: &str) -> Result<QueryResult, DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.run_as_runner(sql).await,
            Self::Mariadb(_) | Self::Sqlite(_) => self.run(sql).await,
        }
    }

    pub(crate) async fn commit(&mut self) -> Result<(), DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.commit().await,
            Self::Mariadb(_) | Self::Sqlite(_) => self.run("COMMIT").await.map(drop),
        }
    }

    pub(crate) async fn rollback(&mut self) -> Result<(), DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.rollback().await,
            Self::Mariadb(mariadb) => mariadb.run("ROLLBACK; UNLOCK TABLES").await.map(drop),
            Self::Sqlite(sqlite) => sqlite.run("ROLLBACK").await.map(drop),
        }
    }

    /// Returns whether each transaction may run in another session, which other clients use too.
    pub(crate) fn is_pooled(&self) -> bool {
        matches!(self, Self::Postgres(postgres) if postgres.session.is_pooled)
    }

    /// Releases the locks of the session, so that they do not block the connection that replaces this one.
    pub(crate) async fn end_session(&mut self) {
        match self {
            Self::Postgres(postgres) => postgres.close().await,
            Self::Mariadb(mariadb) => mariadb.release_locks().await,
            Self::Sqlite(sqlite) => sqlite.close(),
        }
    }

    /// Quotes `text` as an SQL string literal.
    pub(crate) fn quote_literal(&self, text: &str) -> String {
        match self {
            Self::Mariadb(_) => mariadb::hex_literal(text),
            Self::Postgres(_) | Self::Sqlite(_) => quote_literal(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_displayed_without_its_password() {
        let of = |text: &str| text.parse::<DatabaseAddress>();
        assert_eq!(
            of("postgres://me:secret@db.example/shop?sslmode=require").unwrap().display_name(),
            "db.example/shop"
        );
        assert_eq!(
            of("postgresql://me@db.example:6432/shop").unwrap().display_name(),
            "db.example:6432/shop"
        );
        assert_eq!(of("sqlite:///data/a.db").unwrap().display_name(), "/data/a.db");
        assert_eq!(of("sqlite://a.db?mode=rwc").unwrap(), DatabaseAddress::Sqlite("a.db".into()));
        assert_eq!(of("mysql://me:secret@db.example/shop").unwrap().display_name(), "db.example/shop");
        assert_eq!(of("mariadb://me@db.example:3307/shop").unwrap().display_name(), "db.example:3307/shop");
        assert!(of("mysql://me@host").unwrap_err().to_string().contains("it names no database"));

        let rejected = of("oracle://me:secret@host/a").unwrap_err().to_string();
        assert!(rejected.contains("\"oracle://…@host/a\" is not a database URL"), "{rejected}");
        let rejected = of("postgres:/me:secret@host/a").unwrap_err().to_string();
        assert!(rejected.contains("\"…@host/a\" is not a database URL"), "{rejected}");

        for cut in [
            "postgres://shop:correct",
            "postgres://shop:corr/ect",
            "mysql://shop:correct",
            "postgres://shop:top?corr=ect@db/shop",
            "mysql://shop:top?corr@db/shop",
        ] {
            let rejected = of(cut).unwrap_err().to_string();
            assert!(rejected.contains("://…") && !rejected.contains("corr"), "{rejected}");
        }
        assert!(of("sqlite::memory:").is_err() && of("shop").is_err());
    }
}
