//! A statement, for any database: whose it is, how text stands in it, and what comes back.

use std::error::Error;

use sequor_cli_common::exit::{Exit, Verdict};
use sequor_postgres::url::ESCAPES;

/// Whose statement it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    /// What the migrations are called.
    pub(crate) name: String,
    /// The cluster whose token it is.
    pub(crate) cluster: String,
    /// The runner's token; 0 for who only looks.
    pub(crate) token: u64,
}

/// Why a database did not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DatabaseError {
    /// It has no such address.
    #[error(
        "{address:?} is no address of a database ({why}): write postgres://USER:PASSWORD@HOST/NAME, \
         mysql://USER:PASSWORD@HOST/NAME, or sqlite:FILE. {ESCAPES}"
    )]
    Address {
        /// The address, without a password.
        address: String,
        /// What is wrong.
        why: String,
    },
    /// It cannot be reached, or does not let us in.
    #[error("cannot connect to {database}")]
    Connect {
        /// Its name.
        database: String,
        /// The cause.
        source: Box<dyn Error + Send + Sync>,
    },
    /// It has refused a statement.
    #[error("{0}")]
    Refused(String),
    /// The connection broke: it may be done.
    #[error("the connection to the database broke")]
    Broken(#[source] Box<dyn Error + Send + Sync>),
    /// Somebody holds a lock that the statement needs.
    #[error("somebody holds a lock that it needs: {0}")]
    Locked(String),
}

impl DatabaseError {
    pub(super) fn connect(database: &str, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Connect { database: database.to_owned(), source: source.into() }
    }
}

impl Verdict for DatabaseError {
    fn exit(&self) -> Exit {
        match self {
            Self::Address { .. } => Exit::Usage,
            Self::Connect { .. } | Self::Broken(_) => Exit::Unreachable,
            Self::Refused(_) | Self::Locked(_) => Exit::Error,
        }
    }
}

/// What a database answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The rows, as text; none for NULL.
    pub(crate) rows: Vec<Vec<Option<String>>>,
    /// Rows that the last statement wrote.
    pub(crate) changed: u64,
}
