//! The SQLite driver. Statements run on a blocking thread, so that keep-alives for the migration lock continue
//! meanwhile.

use std::{os::unix::fs::MetadataExt as _, path::Path, time::Duration};

use rusqlite::{Connection, ErrorCode, fallible_iterator::FallibleIterator as _, types::ValueRef};
use tokio::task::spawn_blocking;

use super::{
    shared_driver_types::{DatabaseError, QueryResult},
    sqlite_foreign_keys,
};

/// How long to wait for another writer.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to an SQLite file.
#[derive(Debug)]
pub(crate) struct SqliteConnection {
    /// `None` while a statement runs on the blocking thread, and after closing.
    connection: Option<Connection>,
    /// The value that the script has assigned to `PRAGMA foreign_keys`.
    foreign_keys: Option<bool>,
    /// The file's inode number, or 0 if the file does not exist.
    pub(crate) inode: u64,
}

impl SqliteConnection {
    /// Opens the file. If it does not exist and `inspect_only` is true, opens an empty in-memory database instead of
    /// creating it.
    pub(super) fn open(file: &Path, inspect_only: bool) -> Result<Self, DatabaseError> {
        let open = || -> rusqlite::Result<Connection> {
            let connection = if inspect_only && !file.exists() {
                Connection::open_in_memory()?
            } else {
                Connection::open(file)?
            };
            connection.busy_timeout(BUSY_TIMEOUT)?;
            // The bundled library has another default than the shell: see `sqlite_foreign_keys.rs`.
            connection.pragma_update(None, "foreign_keys", false)?;
            // On macOS, a commit survives a power failure only with `F_FULLFSYNC`. Other systems ignore this setting.
            connection.pragma_update(None, "fullfsync", true)?;
            Ok(connection)
        };
        let connection =
            open().map_err(|error| DatabaseError::connect_failed(&file.display().to_string(), error))?;
        Ok(Self {
            connection: Some(connection),
            foreign_keys: None,
            inode: file.metadata().map_or(0, |file| file.ino()),
        })
    }

    pub(super) async fn run(&mut self, sql: &str) -> Result<QueryResult, DatabaseError> {
        let sql = sql.to_owned();
        self.on_blocking_thread(move |connection| Ok(run(connection, &sql)?)).await
    }

    pub(super) async fn run_script(&mut self, sql: &str) -> Result<(), DatabaseError> {
        let sql = sql.to_owned();
        let setting = self.foreign_keys;
        self.foreign_keys = self
            .on_blocking_thread(move |connection| sqlite_foreign_keys::run_script(connection, &sql, setting))
            .await?;
        Ok(())
    }

    pub(super) fn close(&mut self) {
        self.connection = None;
    }

    async fn on_blocking_thread<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&Connection) -> Result<T, DatabaseError> + Send + 'static,
    ) -> Result<T, DatabaseError> {
        let connection = self
            .connection
            .take()
            .ok_or_else(|| DatabaseError::ConnectionLost("the file is closed".into()))?;
        let task = spawn_blocking(move || {
            let response = work(&connection);
            (connection, response)
        });
        let (connection, response) =
            task.await.map_err(|error| DatabaseError::ConnectionLost(error.into()))?;
        self.connection = Some(connection);
        response
    }
}

pub(super) fn run(connection: &Connection, sql: &str) -> Result<QueryResult, rusqlite::Error> {
    let mut response = QueryResult::default();
    let mut batch = rusqlite::Batch::new(connection, sql);
    while let Some(mut statement) = batch.next()? {
        let columns = statement.column_count();
        let mut rows = statement.raw_query();
        while let Some(row) = rows.next()? {
            let text = |at| {
                Ok(match row.get_ref(at)? {
                    ValueRef::Null => None,
                    ValueRef::Integer(number) => Some(number.to_string()),
                    ValueRef::Real(number) => Some(number.to_string()),
                    ValueRef::Text(text) | ValueRef::Blob(text) => {
                        Some(String::from_utf8_lossy(text).into_owned())
                    }
                })
            };
            response.rows.push((0..columns).map(text).collect::<Result<_, rusqlite::Error>>()?);
        }
        response.rows_affected = connection.changes();
    }
    Ok(response)
}

impl From<rusqlite::Error> for DatabaseError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => Self::Locked(error.to_string()),
            _ => Self::Rejected(error.to_string()),
        }
    }
}
