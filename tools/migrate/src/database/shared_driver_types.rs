//! Types shared by all drivers: the runner's statement tag, errors and query results.

use std::error::Error;

use sequor_cli_common::{
    exit_codes::{CliExitCode, HasExitCode},
    process_lifecycle::print_progress,
    terminal::sanitize::sanitize,
};

use super::url::ESCAPES;
use crate::sql_splitter::SqlError;

/// Quotes `text` as a string literal of standard SQL.
pub(crate) fn quote_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Identifies the runner that sent a statement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunnerTag {
    /// The name of the migration set.
    pub(crate) migration_set: String,
    /// The cluster that issued the fencing token.
    pub(crate) cluster_id: String,
    /// The runner's fencing token, or 0 for a connection that only reads.
    pub(crate) fencing_token: u64,
}

/// An error from a database driver.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DatabaseError {
    /// The address is invalid.
    #[error(
        "{address:?} is not a database URL ({reason}): write postgres://USER:PASSWORD@HOST/NAME, \
         mysql://USER:PASSWORD@HOST/NAME, or sqlite:FILE. {ESCAPES}"
    )]
    InvalidAddress {
        /// The address, without a password.
        address: String,
        /// Why the address is invalid.
        reason: String,
    },
    /// The database is unreachable, or rejected the connection.
    #[error("cannot connect to {database}")]
    Connect {
        /// The database's display name.
        database: String,
        /// The driver's connection error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The database rejected a statement.
    #[error("{0}")]
    Rejected(String),
    /// The connection was lost, so the statement's outcome is unknown.
    #[error("the connection to the database was lost")]
    ConnectionLost(#[source] Box<dyn Error + Send + Sync>),
    /// Another session holds a lock that the statement needs.
    #[error("another database session holds a lock that the statement needs: {0}")]
    Locked(String),
}

impl DatabaseError {
    pub(super) fn connect_failed(database: &str, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Connect { database: database.to_owned(), source: source.into() }
    }
}

impl From<SqlError> for DatabaseError {
    fn from(error: SqlError) -> Self {
        Self::Rejected(error.to_string())
    }
}

impl HasExitCode for DatabaseError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::InvalidAddress { .. } => CliExitCode::Usage,
            Self::Connect { .. } | Self::ConnectionLost(_) => CliExitCode::Unreachable,
            Self::Rejected(_) | Self::Locked(_) => CliExitCode::Error,
        }
    }
}

/// The result of executing SQL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueryResult {
    /// The rows as text, with `None` for NULL.
    pub(crate) rows: Vec<Vec<Option<String>>>,
    /// Number of rows that the last statement affected.
    pub(crate) rows_affected: u64,
}

/// Prints a warning that the server of `database` has sent.
pub(super) fn print_server_warning(database: &str, text: &str) {
    print_progress(&format!("warning from {database}: {}", sanitize(text)));
}
