//! SQLite: a file. It works on a thread of its own, so that the lock of the migrations is kept alive meanwhile.

use std::{os::unix::fs::MetadataExt as _, path::Path, time::Duration};

use rusqlite::{Connection, ErrorCode, fallible_iterator::FallibleIterator as _, types::ValueRef};
use tokio::task::spawn_blocking;

use super::statement::{Answer, DatabaseError};

/// Longest wait for somebody else who writes.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection.
#[derive(Debug)]
pub(crate) struct Sqlite {
    /// It is elsewhere as long as it works.
    connection: Option<Connection>,
    /// That of the file; 0 if there is none.
    pub(crate) inode: u64,
}

impl Sqlite {
    /// Opens the file, or an empty database in memory if there is none and `only_looks`.
    pub(super) fn open(file: &Path, only_looks: bool) -> Result<Self, DatabaseError> {
        let open = || -> rusqlite::Result<Connection> {
            let connection = match only_looks && !file.exists() {
                true => Connection::open_in_memory()?,
                false => Connection::open(file)?,
            };
            connection.busy_timeout(BUSY_TIMEOUT)?;
            // A table that is made anew under its old name would take the rows with it that refer to it. So references
            // are checked at the end of each transaction instead.
            connection.pragma_update(None, "foreign_keys", false)?;
            Ok(connection)
        };
        let connection =
            open().map_err(|error| DatabaseError::connect(&file.display().to_string(), error))?;
        Ok(Self { connection: Some(connection), inode: file.metadata().map_or(0, |file| file.ino()) })
    }

    pub(super) async fn run(&mut self, sql: &str) -> Result<Answer, DatabaseError> {
        let (connection, sql) = (self.connection.take(), sql.to_owned());
        let connection =
            connection.ok_or_else(|| DatabaseError::Broken("an earlier statement panicked".into()))?;
        let worked = spawn_blocking(move || {
            let answer = run(&connection, &sql);
            (connection, answer)
        });
        let (connection, answer) = worked.await.map_err(|error| DatabaseError::Broken(error.into()))?;
        self.connection = Some(connection);
        answer.map_err(|error| refused(&error))
    }
}

fn run(connection: &Connection, sql: &str) -> Result<Answer, rusqlite::Error> {
    let (mut answer, mut batch) = (Answer::default(), rusqlite::Batch::new(connection, sql));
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
            answer.rows.push((0..columns).map(text).collect::<Result<_, rusqlite::Error>>()?);
        }
        answer.changed = connection.changes();
    }
    Ok(answer)
}

fn refused(error: &rusqlite::Error) -> DatabaseError {
    match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => DatabaseError::Locked(error.to_string()),
        _ => DatabaseError::Refused(error.to_string()),
    }
}
