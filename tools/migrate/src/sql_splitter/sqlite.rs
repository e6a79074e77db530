//! Classifies statements for SQLite, which rejects or ignores some `PRAGMA`s in a transaction.

use super::{OutcomeCheck, SqlError, Statement, identifier_text};

/// Returns to the initial state, in which foreign keys are off and the driver rejects new violations.
pub(crate) const RESET_FOREIGN_KEYS: &str = "PRAGMA foreign_keys = DEFAULT";

/// The settings that SQLite cannot change in a transaction. The driver changes `foreign_keys` by other means.
const STANDALONE_PRAGMAS: [&str; 6] =
    ["journal_mode", "synchronous", "temp_store", "temp_store_directory", "page_size", "auto_vacuum"];

/// The `PRAGMA`s that take an argument, and write to the file or check it.
const FILE_PRAGMAS: [&str; 9] = [
    "application_id",
    "foreign_key_check",
    "incremental_vacuum",
    "integrity_check",
    "optimize",
    "quick_check",
    "schema_version",
    "user_version",
    "wal_checkpoint",
];

/// Returns the name and the argument of a `PRAGMA`, in lowercase and without quotes. The argument may be empty.
fn parse_pragma(statement: &Statement<'_>) -> Option<(String, String)> {
    if statement.word(0) != "PRAGMA" {
        return None;
    }

    let text =
        statement.token_texts()[1..].concat().to_lowercase().replace(['\'', '"', '`', '[', ']', ')'], "");
    let (name, argument) = text.split_once(['=', '(']).unwrap_or((&text, ""));
    Some((name.rsplit('.').next()?.to_owned(), argument.to_owned()))
}

fn is_true(argument: &str) -> bool {
    matches!(argument, "on" | "yes" | "true") || argument.parse::<u64>().is_ok_and(|number| number != 0)
}

/// Returns the value that a statement assigns to `PRAGMA foreign_keys`.
pub(crate) fn foreign_keys_setting(statement: &Statement<'_>) -> Option<bool> {
    let (name, argument) = parse_pragma(statement)?;
    (name == "foreign_keys" && !argument.is_empty()).then(|| is_true(&argument))
}

/// Returns whether the enforcement of foreign keys can change the result of a statement.
pub(crate) fn depends_on_foreign_keys(statement: &Statement<'_>) -> bool {
    statement.writes_rows() || matches!((statement.word(0), statement.word(1)), ("DROP" | "ALTER", "TABLE"))
}

/// Returns the table that `statement` drops.
pub(crate) fn dropped_table<'a>(statement: &'a Statement<'_>) -> Option<&'a str> {
    last_name(statement).filter(|_| statement.starts_with(&["DROP", "TABLE"]))
}

fn last_name<'a>(statement: &'a Statement<'_>) -> Option<&'a str> {
    statement.tokens.iter().map(identifier_text).rfind(|name| !name.is_empty())
}

/// Returns the outcome check for a statement that cannot run in a transaction, or `None` if it can.
pub(super) fn standalone_outcome_check(statement: &Statement<'_>) -> Option<OutcomeCheck> {
    let is_standalone = match parse_pragma(statement) {
        Some((name, argument)) => {
            name == "wal_checkpoint" || (!argument.is_empty() && STANDALONE_PRAGMAS.contains(&&*name))
        }
        None => matches!(statement.word(0), "VACUUM" | "DETACH"),
    };
    is_standalone.then_some(OutcomeCheck::Idempotent)
}

/// Returns whether a runner must replay this statement when it resumes on a new connection.
pub(super) fn is_session_setting(statement: &Statement<'_>) -> bool {
    match parse_pragma(statement) {
        Some((name, argument)) => {
            !argument.is_empty() && name != "defer_foreign_keys" && !FILE_PRAGMAS.contains(&&*name)
        }
        None => matches!(statement.word(0), "ATTACH" | "DETACH"),
    }
}

/// Finds the `PRAGMA`s of a script that would have no effect.
#[derive(Debug, Default)]
pub(super) struct PragmaTracker {
    enforces_foreign_keys: bool,
    /// The outermost open savepoint, which starts a transaction like `BEGIN`.
    savepoint: Option<String>,
    /// The error for a change of `foreign_keys` that SQLite ignores. It is raised if a later statement depends on it.
    ignored_change: Option<SqlError>,
    /// The error for a setting that still needs a `VACUUM`.
    pub(super) missing_vacuum: Option<SqlError>,
}

impl PragmaTracker {
    /// Records the end of the script's transaction. After an ignored `ON`, the driver checks the later writes.
    pub(super) fn end_transaction(&mut self) {
        self.savepoint = None;
        if !self.enforces_foreign_keys {
            self.ignored_change = None;
        }
    }

    /// Records the script's next statement, and returns the SQL to run for it. That differs for a setting that SQLite
    /// ignores, because it follows a `BEGIN`.
    ///
    /// # Errors
    /// Fails if the statement is a setting that cannot hold, or depends on one.
    pub(super) fn track_statement<'a>(
        &mut self,
        statement: &Statement<'a>,
        follows_begin: bool,
    ) -> Result<&'a str, SqlError> {
        let name = || last_name(statement).map(str::to_uppercase);
        match statement.word(0) {
            "SAVEPOINT" if self.savepoint.is_none() && !follows_begin => self.savepoint = name(),
            "RELEASE" if self.savepoint == name() => self.end_transaction(),
            _ => {}
        }
        if let Some(is_on) = foreign_keys_setting(statement) {
            if (follows_begin || self.savepoint.is_some()) && is_on != self.enforces_foreign_keys {
                let advice = "SQLite ignores it in a transaction. Move it before the BEGIN or SAVEPOINT or, if it is \
                              meant only for later statements, after the COMMIT or RELEASE";
                self.ignored_change = Some(statement.unsupported(advice));
                return Ok(if is_on { RESET_FOREIGN_KEYS } else { "PRAGMA foreign_keys = ON" });
            }
            self.enforces_foreign_keys = is_on;
            self.ignored_change = None;
        }
        if let Some(error) = self.ignored_change.take_if(|_| depends_on_foreign_keys(statement)) {
            return Err(error);
        }

        let (name, argument) = parse_pragma(statement).unwrap_or_default();
        match (&*name, &*argument) {
            _ if statement.word(0) == "VACUUM" => self.missing_vacuum = None,
            (_, "")
            | ("encoding", "utf-8" | "utf8")
            | ("page_size", "4096")
            | ("auto_vacuum", "0" | "none") => {}
            ("page_size" | "auto_vacuum", _) => {
                let advice =
                    "the file already has the history table, so it must be rebuilt. Add `VACUUM;` after it";
                self.missing_vacuum = Some(statement.unsupported(advice));
            }
            ("encoding", _) => {
                return Err(
                    statement.unsupported("the encoding of an existing file cannot change. Remove it")
                );
            }
            ("query_only", _) if is_true(&argument) => {
                return Err(statement.unsupported(super::READ_ONLY_ADVICE));
            }
            _ => {}
        }
        Ok(statement.text)
    }
}
