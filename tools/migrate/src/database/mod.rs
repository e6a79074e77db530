//! A database that is migrated. It takes SQL as text and gives rows as text, so that all else is the same for each.
//!
//! | file | database |
//! |---|---|
//! | `postgres.rs`, `libpq.rs` | PostgreSQL, also behind a pooler; and what its addresses say |
//! | `sqlite.rs` | SQLite, a file |
//! | `mariadb.rs` | MariaDB and MySQL |
//! | `statement.rs`, `url.rs` | any of them: a statement and its answer; the options of an address |

mod mariadb;
mod postgres;
mod sqlite;
mod statement;

use std::path::PathBuf;

use sequor_postgres::quoted;
use sequor_postgres::url::{check_password, hidden, tell_left_out};

pub(crate) use self::{
    mariadb::{Doing, Mariadb},
    statement::{Answer, DatabaseError, Mark},
};
use self::{postgres::Postgres, sqlite::Sqlite};

/// Where a database is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    Postgres { url: String, shown: String },
    Mariadb { url: String, shown: String },
    Sqlite(PathBuf),
}

impl std::str::FromStr for Address {
    type Err = DatabaseError;

    fn from_str(text: &str) -> Result<Self, DatabaseError> {
        let wrong = |why: String| DatabaseError::Address { address: hidden(text), why };
        check_password(text).map_err(wrong)?;
        if text.starts_with("postgres://") || text.starts_with("postgresql://") {
            let shown = sequor_postgres::libpq::check_url(text).map_err(wrong)?;
            return Ok(Self::Postgres { url: text.to_owned(), shown });
        }
        if text.starts_with("mysql://") || text.starts_with("mariadb://") {
            let (url, left_out) = mariadb::own(text);
            tell_left_out(&left_out);
            let shown = mariadb::shown(&url).map_err(wrong)?;
            return Ok(Self::Mariadb { url, shown });
        }
        let file = text.strip_prefix("sqlite:").map(|file| file.strip_prefix("//").unwrap_or(file));
        // Other tools add parameters there, such as `?mode=rwc`.
        let file = file.map(|file| file.split('?').next().unwrap_or_default());
        match file.filter(|file| !file.is_empty() && *file != ":memory:") {
            Some(file) => Ok(Self::Sqlite(file.into())),
            None => Err(wrong("there is no such kind".to_owned())),
        }
    }
}

impl Address {
    /// What the log and people are told: never a user or password.
    pub(crate) fn shown(&self) -> String {
        match self {
            Self::Postgres { shown, .. } | Self::Mariadb { shown, .. } => shown.clone(),
            Self::Sqlite(file) => {
                std::path::absolute(file).unwrap_or_else(|_| file.clone()).display().to_string()
            }
        }
    }

    /// Connects. Each statement has this mark, by which the next runner finds it.
    ///
    /// # Errors
    /// [`DatabaseError::Connect`].
    pub(crate) async fn connect(&self, mark: &Mark) -> Result<Database, DatabaseError> {
        Ok(match self {
            Self::Postgres { url, shown } => Database::Postgres(Postgres::connect(url, shown, mark).await?),
            Self::Mariadb { url, shown } => {
                Database::Mariadb(Box::new(Mariadb::connect(url, shown, mark).await?))
            }
            Self::Sqlite(file) => Database::Sqlite(Sqlite::open(file, mark.token == 0)?),
        })
    }
}

/// A connection.
#[derive(Debug)]
pub(crate) enum Database {
    Postgres(Postgres),
    Mariadb(Box<Mariadb>),
    Sqlite(Sqlite),
}

impl Database {
    /// Has it carry out some SQL, in one transaction if there is none yet and the database knows that.
    ///
    /// # Errors
    /// [`DatabaseError`].
    pub(crate) async fn run(&mut self, sql: &str) -> Result<Answer, DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.run(sql).await,
            Self::Mariadb(mariadb) => mariadb.run(sql).await,
            Self::Sqlite(sqlite) => sqlite.run(sql).await,
        }
    }

    /// The only value of the only row; none for NULL and for no row.
    pub(crate) async fn value(&mut self, sql: &str) -> Result<Option<String>, DatabaseError> {
        Ok(self.run(sql).await?.rows.into_iter().next().and_then(|row| row.into_iter().next().flatten()))
    }

    /// Has the next statements wait so long for a lock; then they are [`DatabaseError::Locked`].
    ///
    /// # Errors
    /// [`DatabaseError`].
    pub(crate) async fn wait_for_locks(&mut self, seconds: u64) -> Result<(), DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.run(&format!("SET lock_timeout = '{seconds}s'")).await?,
            Self::Mariadb(mariadb) => mariadb.run(&format!("SET lock_wait_timeout = {seconds}")).await?,
            Self::Sqlite(_) => return Ok(()),
        };
        Ok(())
    }

    /// The type of text in a primary key, and what stands behind the columns of a new table.
    pub(crate) fn text_of_a_key(&self) -> (&'static str, &'static str) {
        match self {
            Self::Mariadb(_) => ("varchar(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin", " ENGINE=InnoDB"),
            Self::Postgres(_) | Self::Sqlite(_) => ("text", ""),
        }
    }

    /// The names of a table's columns; none if it is not there.
    pub(crate) async fn columns(&mut self, table: &str) -> Result<Vec<String>, DatabaseError> {
        let sql = match self {
            Self::Postgres(_) => format!(
                "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass({}) AND attnum > 0 AND NOT attisdropped",
                quoted(table)
            ),
            Self::Mariadb(mariadb) => format!(
                "SELECT column_name FROM information_schema.columns WHERE table_schema = {} AND table_name = {}",
                mariadb::literal(mariadb.database()),
                quoted(table)
            ),
            Self::Sqlite(_) => format!("SELECT name FROM pragma_table_info({})", quoted(table)),
        };
        Ok(self
            .run(&sql)
            .await?
            .rows
            .into_iter()
            .filter_map(|row| row.into_iter().next().flatten())
            .collect())
    }

    /// Has it carry out a statement that stands alone. A runner that comes later waits for its end.
    ///
    /// # Errors
    /// [`DatabaseError`].
    pub(crate) async fn run_alone(&mut self, sql: &str) -> Result<(), DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.run_alone(sql).await,
            Self::Mariadb(mariadb) => mariadb.run_alone(sql).await,
            Self::Sqlite(sqlite) => sqlite.run(sql).await.map(drop),
        }
    }

    /// Ends what runners before have left running, unless it is a statement that stands alone: that one is waited for.
    /// For an heir, runners of other clusters are among them.
    ///
    /// # Errors
    /// [`DatabaseError`]; [`DatabaseError::Refused`] if this user may not end it.
    pub(crate) async fn end_older(&mut self, is_heir: bool) -> Result<(), DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.end_older(is_heir).await,
            // A file has no connections that outlive their process. For MariaDB, see `target_database/lock.rs`.
            Self::Sqlite(_) | Self::Mariadb(_) => Ok(()),
        }
    }

    /// Who may keep others from writing to a table, as a sentence for people.
    ///
    /// # Errors
    /// [`DatabaseError`].
    pub(crate) async fn writers(&mut self, table: &str) -> Result<String, DatabaseError> {
        match self {
            Self::Postgres(postgres) => postgres.writers(table).await,
            Self::Mariadb(_) => Ok(format!("A transaction that is open has written to {table}")),
            Self::Sqlite(_) => {
                Ok("Another process writes to the file, perhaps a runner that is frozen".to_owned())
            }
        }
    }

    /// The name of a table's index with its schema, if there is one, and whether it is valid.
    ///
    /// # Errors
    /// [`DatabaseError`].
    pub(crate) async fn index(
        &mut self,
        name: &str,
        table: &str,
    ) -> Result<Option<(String, bool)>, DatabaseError> {
        let sql = format!(
            "SELECT i.indexrelid::regclass, i.indisvalid FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid \
             WHERE i.indrelid = to_regclass({}) AND quote_ident(c.relname) = quote_ident({})",
            quoted(table),
            quoted(&name.trim_matches('"').replace("\"\"", "\""))
        );
        let row = self.run(&sql).await?.rows.into_iter().next();
        Ok(row.and_then(|row| match &row[..] {
            [Some(name), Some(valid)] => Some((name.clone(), valid == "t")),
            _ => None,
        }))
    }

    /// What a transaction that changes tables begins with.
    pub(crate) fn begin(&self) -> &'static str {
        match self {
            Self::Postgres(_) => "BEGIN",
            Self::Mariadb(_) => "START TRANSACTION",
            // Without it, a transaction that reads first is refused when somebody else writes.
            Self::Sqlite(_) => "BEGIN IMMEDIATE",
        }
    }

    /// Text as a value in a statement, whatever is in it.
    pub(crate) fn text(&self, text: &str) -> String {
        match self {
            Self::Mariadb(_) => mariadb::literal(text),
            Self::Postgres(_) | Self::Sqlite(_) => quoted(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_shown_without_its_password() {
        let of = |text: &str| text.parse::<Address>();
        assert_eq!(
            of("postgres://me:secret@db.example/shop?sslmode=require").unwrap().shown(),
            "db.example/shop"
        );
        assert_eq!(of("postgresql://me@db.example:6432/shop").unwrap().shown(), "db.example:6432/shop");
        assert_eq!(of("sqlite:///data/a.db").unwrap().shown(), "/data/a.db");
        assert_eq!(of("sqlite://a.db?mode=rwc").unwrap(), Address::Sqlite("a.db".into()));
        assert_eq!(of("mysql://me:secret@db.example/shop").unwrap().shown(), "db.example/shop");
        assert_eq!(of("mariadb://me@db.example:3307/shop").unwrap().shown(), "db.example:3307/shop");
        assert!(of("mysql://me@host").unwrap_err().to_string().contains("it names no database"));
        let refused = of("oracle://me:secret@host/a").unwrap_err().to_string();
        assert!(refused.contains("\"oracle://…@host/a\" is no address of a database"), "{refused}");
        let refused = of("postgres:/me:secret@host/a").unwrap_err().to_string();
        assert!(refused.contains("\"…@host/a\" is no address of a database"), "{refused}");
        for cut in [
            "postgres://shop:correct",
            "postgres://shop:corr/ect",
            "mysql://shop:correct",
            "postgres://shop:top?corr=ect@db/shop",
            "mysql://shop:top?corr@db/shop",
        ] {
            let refused = of(cut).unwrap_err().to_string();
            assert!(refused.contains("://…") && !refused.contains("corr"), "{refused}");
        }
        assert!(of("sqlite::memory:").is_err() && of("shop").is_err());
    }
}
