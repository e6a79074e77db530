//! Splits a script into statements, and finds those that cannot run in a transaction.
//!
//! A database accepts a whole script at once, so the runner does not parse SQL fully. It only detects two kinds of
//! statement. `BEGIN` and `COMMIT` are never sent, because the runner must record its progress before each commit: they
//! only delimit parts. *Standalone* statements must run outside a transaction, and their outcome is looked up in the
//! database if the runner did not see them finish.

pub(crate) mod mariadb;
pub(crate) mod postgres;
mod session_state;
pub(crate) mod sqlite;
mod statement;
pub(crate) mod stored_code;

use std::ops::Range;

pub(crate) use self::{
    session_state::{changes_session, check_resumable, session_setting_statements},
    statement::{Statement, split_statements},
};

/// Joins statements. The semicolon has its own line, because a statement's last line may end with a comment.
pub(crate) const STATEMENT_SEPARATOR: &str = "\n;\n";

const READ_ONLY_ADVICE: &str = "the runner must write its history in the same transaction. Remove it";

/// The history table, in which the runner records applied scripts. Scripts must not reference it.
pub(crate) const HISTORY_TABLE: &str = "sequor_migrations";

/// A part of a script that is applied and recorded as a unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ScriptPart {
    /// Statements that run in one transaction.
    Transactional(String),
    /// A statement that the database does not allow in a transaction.
    Standalone(String, OutcomeCheck),
}

/// How to determine after a crash whether a standalone statement was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OutcomeCheck {
    /// The statement creates this index. If interrupted, it leaves an invalid index.
    IndexCreated {
        /// The index name, without a schema: an index is in the schema of its table.
        name: String,
        /// The table that the index is created on.
        table: String,
    },
    /// The statement drops this index.
    IndexDropped(String),
    /// The statement creates this database.
    DatabaseCreated(String),
    /// The statement drops this database.
    DatabaseDropped(String),
    /// The statement changes the definitions of these objects (MariaDB).
    Definitions(Vec<mariadb::SchemaObject>),
    /// The statement is idempotent, so it can simply run again.
    Idempotent,
    /// The outcome cannot be determined.
    Unverifiable,
    /// The outcome cannot be determined, and the statement may be partly applied even if the database returned an
    /// error.
    NonAtomic,
}

/// The reason why a script cannot be run as written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SqlError {
    /// The script controls transactions in another way than with pairs of `BEGIN` and `COMMIT`.
    #[error(
        "line {line} has {word}, but a script can control transactions only with pairs of plain BEGIN and COMMIT. \
         Remove that statement, or complete the pair. For an isolation level, use SET TRANSACTION"
    )]
    TransactionControl {
        /// The 1-based line number.
        line: usize,
        /// The keyword, such as `COMMIT`.
        word: String,
    },
    /// A standalone statement is between `BEGIN` and `COMMIT`.
    #[error("line {line} has a statement that cannot run in a transaction: move it after the COMMIT")]
    StandaloneInTransaction {
        /// The 1-based line number.
        line: usize,
    },
    /// A comment in an up script looks like the heading of a down section.
    #[error(
        "line {line} looks like the start of a down section, but the statements after it would run now. Move them \
         into a down script or, if they should run, reword the comment"
    )]
    UnknownDownMarker {
        /// The 1-based line number.
        line: usize,
    },
    /// A placeholder has no value.
    #[error(
        "line {line} has the placeholder ${{{name}}}: pass `--placeholder {name}=VALUE`. If the text is literal, add \
         `-- sequor: no placeholders` to the script"
    )]
    MissingPlaceholder {
        /// The 1-based line number.
        line: usize,
        /// The name of the placeholder.
        name: String,
    },
    /// The script uses a feature of the `psql` client.
    #[error("line {line} is a psql command, or reads from psql's input: rewrite it as plain SQL")]
    Psql {
        /// The 1-based line number.
        line: usize,
    },
    /// The script references the runner's history table.
    #[error(
        "line {line} references {HISTORY_TABLE}, the runner's history table: remove the statement. A database \
         dump includes this table along with the others"
    )]
    HistoryTable {
        /// The 1-based line number.
        line: usize,
    },
    /// The runner cannot give a statement the effect that it has in the database's shell.
    #[error("cannot run `{statement}`: {advice}")]
    Unsupported {
        /// The start of the statement.
        statement: String,
        /// The reason, and what to do.
        advice: String,
    },
    /// A block comment is not terminated, and would hide the rest of the script.
    #[error("the comment that starts on line {line} is not terminated")]
    UnterminatedComment {
        /// The 1-based line number.
        line: usize,
    },
}

/// The SQL dialect, which determines the rules for comments, strings and transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// PostgreSQL, where block comments nest.
    Postgres,
    /// SQLite, where block comments do not nest.
    Sqlite,
    /// MariaDB and MySQL, where some comments are executable and most DDL statements commit implicitly.
    Mariadb,
}

/// A lexical token of a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    /// An unquoted word, in uppercase.
    Word(String),
    /// A quoted identifier, with its case preserved.
    Quoted(String),
    /// A string or a number.
    Value,
    /// Any other character.
    Symbol(u8),
}

/// Returns the text of an unquoted word, or an empty string for any other token.
fn unquoted_word(token: &Token) -> &str {
    match token {
        Token::Word(word) => word,
        _ => "",
    }
}

/// Returns the text of a word or a quoted identifier, or an empty string for any other token.
fn identifier_text(token: &Token) -> &str {
    match token {
        Token::Word(name) | Token::Quoted(name) => name,
        Token::Value | Token::Symbol(_) => "",
    }
}

/// Splits a script into parts. A `COMMIT` ends a part. With `no_transaction`, each statement that is not between
/// `BEGIN` and `COMMIT` is a part of its own, except in SQLite, where all standalone statements are recognized.
///
/// # Errors
/// Returns [`SqlError`] if the script cannot be run as written.
pub(crate) fn split_script(
    script: &str,
    no_transaction: bool,
    dialect: Dialect,
) -> Result<Vec<ScriptPart>, SqlError> {
    let mut parts = Vec::new();
    // The error for a SET LOCAL without BEGIN, which is raised if a standalone statement ends its transaction.
    let mut local_setting = None;
    // The line of a BEGIN whose COMMIT is still to come.
    let mut begin_line = None;
    let mut is_part_open = false;
    let mut pragmas = sqlite::PragmaTracker::default();
    // MariaDB's LOCK TABLES excludes the runner from its history, so one part lasts until UNLOCK TABLES.
    let mut has_table_locks = false;
    let mut is_in_preamble = false;
    for statement in split_statements(script, dialect)? {
        let Statement { mut text, line_number: line, ref tokens, .. } = statement;
        let words: Vec<_> = tokens.iter().take(4).map(unquoted_word).collect();
        let words = words.strip_suffix(&["TRANSACTION"]).or(words.strip_suffix(&["WORK"])).unwrap_or(&words);
        match (words, begin_line) {
            (["BEGIN" | "START"] | ["BEGIN", "DEFERRED" | "IMMEDIATE" | "EXCLUSIVE"], None) => {
                begin_line = Some(line);
                has_table_locks = false;
                continue;
            }
            (["COMMIT" | "END"], Some(_)) => {
                begin_line = None;
                pragmas.end_transaction();
                is_part_open = false;
                continue;
            }
            _ => check_statement(&statement, script)?,
        }
        if dialect == Dialect::Sqlite {
            text = pragmas.track_statement(&statement, begin_line.is_some())?;
        }

        let is_preamble = dialect == Dialect::Mariadb
            && begin_line.is_none()
            && mariadb::must_precede_transaction(&statement);
        is_part_open &= !is_preamble || is_in_preamble;
        is_in_preamble = is_preamble;

        let no_transaction = no_transaction && begin_line.is_none() && dialect != Dialect::Sqlite;
        let standalone = match dialect {
            Dialect::Postgres => postgres::standalone_outcome_check(tokens, no_transaction),
            Dialect::Mariadb => mariadb::standalone_outcome_check(tokens),
            Dialect::Sqlite => sqlite::standalone_outcome_check(&statement),
        };
        let is_standalone = standalone.is_some();
        // MariaDB allows such a statement, and commits implicitly.
        if is_standalone && begin_line.is_some() && dialect != Dialect::Mariadb {
            return Err(SqlError::StandaloneInTransaction { line });
        }

        match (standalone, parts.last_mut()) {
            (_, Some(ScriptPart::Standalone(last, _))) if has_table_locks => {
                last.extend([STATEMENT_SEPARATOR, text]);
            }
            (Some(check), _) => parts.push(ScriptPart::Standalone(text.to_owned(), check)),
            (None, Some(ScriptPart::Transactional(last))) if is_part_open => {
                last.extend([STATEMENT_SEPARATOR, text]);
            }
            (None, _) => parts.push(ScriptPart::Transactional(text.to_owned())),
        }
        is_part_open = !no_transaction || (is_preamble && statement.word(1) == "TRANSACTION");
        if dialect == Dialect::Mariadb && matches!(statement.word(0), "LOCK" | "UNLOCK") {
            has_table_locks = statement.word(0) == "LOCK";
        }

        if let Some(error) = local_setting.take_if(|_| is_standalone) {
            return Err(error);
        }
        if dialect == Dialect::Postgres && begin_line.is_none() && !no_transaction {
            local_setting = postgres::local_setting_error(&statement).or(local_setting);
        }
    }

    if let Some(line) = begin_line {
        return Err(SqlError::TransactionControl { line, word: "BEGIN".to_owned() });
    }
    if parts.len() > 1 {
        session_state::check_part_boundaries(&parts, dialect)?;
    }
    pragmas.missing_vacuum.map_or(Ok(parts), Err)
}

/// Returns whether a `SET` changes the meaning of backslashes in the `rest` of the script, which is already split.
fn changes_string_syntax(statement: &Statement<'_>, rest: &str) -> bool {
    let text = statement.token_texts().concat().replace('\'', "").to_uppercase();
    if statement.has("STANDARD_CONFORMING_STRINGS") {
        ["OFF", "FALSE", "NO", "0"].iter().any(|value| text.ends_with(value)) && rest.contains('\\')
    } else {
        text.contains("NO_BACKSLASH_ESCAPES") && (rest.contains("\\'") || rest.contains("\\\""))
    }
}

/// Rejects a statement of `script` that the runner cannot send.
fn check_statement(statement: &Statement<'_>, script: &str) -> Result<(), SqlError> {
    let Statement { line_number: line, ref tokens, dialect, .. } = *statement;
    let word = |at: usize| statement.word(at);
    let advice = match (word(0), word(1)) {
        ("SET", _) if statement.has("READ") && statement.has("ONLY") => Some(READ_ONLY_ADVICE),
        ("SET", _) if changes_string_syntax(statement, &script[statement.offset..]) => Some(
            "the runner supports only the default syntax of strings. Remove it, and adapt the backslashes",
        ),
        ("DISCARD", "ALL") | ("DELIMITER", _) => Some("the runner does not support it here. Remove it"),
        ("END", block) if dialect == Dialect::Mariadb && mariadb::COMPOUND_KEYWORDS.contains(&block) => Some(
            "a semicolon has already ended the compound statement. Select another terminator with DELIMITER",
        ),
        _ => None,
    };
    if let Some(advice) = advice {
        return Err(statement.unsupported(advice));
    }

    // In PostgreSQL, ABORT and END are synonyms of ROLLBACK and COMMIT. ROLLBACK TO a savepoint is allowed.
    let is_txn_control = matches!(word(0), "COMMIT" | "ABORT" | "END")
        || (word(0) == "BEGIN" && word(2) != "ATOMIC")
        || matches!((word(0), word(1)), ("START" | "PREPARE", "TRANSACTION"))
        || (word(0) == "ROLLBACK" && !tokens.contains(&Token::Word("TO".into())));
    if is_txn_control || (dialect == Dialect::Mariadb && mariadb::controls_transactions(tokens)) {
        return Err(SqlError::TransactionControl { line, word: word(0).to_owned() });
    }

    let reads_stdin = word(0) == "COPY" && tokens.contains(&Token::Word("STDIN".into()));
    if reads_stdin || tokens[0] == Token::Symbol(b'\\') {
        return Err(SqlError::Psql { line });
    }

    let is_history_table = |token: &Token| match token {
        Token::Word(name) | Token::Quoted(name) => name.eq_ignore_ascii_case(HISTORY_TABLE),
        Token::Value | Token::Symbol(_) => false,
    };
    if tokens.iter().any(is_history_table) {
        return Err(SqlError::HistoryTable { line });
    }
    Ok(())
}

/// Returns the byte range of each statement. Only comments, whitespace and semicolons lie between them.
///
/// # Errors
/// Returns [`SqlError::UnterminatedComment`] if a block comment has no end.
pub(crate) fn statement_spans(script: &str, dialect: Dialect) -> Result<Vec<Range<usize>>, SqlError> {
    let statements = split_statements(script, dialect)?;
    Ok(statements.iter().map(|statement| statement.offset..statement.offset + statement.text.len()).collect())
}

/// Returns whether `text` has more than standard SQL comments and whitespace.
pub(crate) fn has_statements(text: &str) -> bool {
    !split_statements(text, Dialect::Sqlite).is_ok_and(|statements| statements.is_empty())
}

/// Returns the 1-based line number of the byte offset `at`.
pub(crate) fn line_number_at(script: &str, at: usize) -> usize {
    script[..at].matches('\n').count() + 1
}

/// Scans the token at the byte offset `at`. Returns its end offset, and `None` for whitespace and comments.
fn next_token(script: &str, at: usize, dialect: Dialect) -> Result<(usize, Option<Token>), SqlError> {
    let bytes = script.as_bytes();
    let rest = &script[at..];
    let until = |what: &str, from: usize| {
        script[from..].find(what).map_or(bytes.len(), |found| from + found + what.len())
    };
    let is_mariadb = dialect == Dialect::Mariadb;
    let is_blank = |ahead: usize| bytes.get(at + ahead).is_none_or(u8::is_ascii_whitespace);
    Ok(match bytes[at] {
        byte if byte.is_ascii_whitespace() => (at + 1, None),
        b'-' if rest.starts_with("--") && (!is_mariadb || is_blank(2)) => (until("\n", at), None),
        b'#' if is_mariadb => (until("\n", at), None),
        // Skip `\restrict` and `\unrestrict` lines. `pg_dump` emits them for psql only, to keep a dump from running
        // shell commands.
        b'\\' if dialect == Dialect::Postgres && is_psql_restrict(script, at) => (until("\n", at), None),
        b'/' if is_mariadb
            && !is_disabled_version_comment(rest)
            && (rest.starts_with("/*!") || rest.starts_with("/*M!")) =>
        {
            // Skip the version number before the comment's text.
            let text = rest.split_once('!').map_or("", |(_, text)| text);
            let text = text.trim_start_matches(|ch: char| ch.is_ascii_digit());
            (script.len() - text.len(), Some(Token::Symbol(b'!')))
        }
        b'*' if is_mariadb && rest.starts_with("*/") => (at + 2, None),
        b'/' if rest.starts_with("/*") => {
            let end = end_of_comment(bytes, at, dialect);
            (end.ok_or_else(|| SqlError::UnterminatedComment { line: line_number_at(script, at) })?, None)
        }
        b'\'' => {
            // Only `E'…'` strings have backslash escapes, except in MariaDB, where all strings do.
            let escapes = is_mariadb
                || (at > 0
                    && matches!(bytes[at - 1], b'e' | b'E')
                    && (at < 2 || !is_word_byte(bytes[at - 2])));
            (end_of_quote(bytes, at, escapes), Some(Token::Value))
        }
        b'"' if is_mariadb => (end_of_quote(bytes, at, true), Some(Token::Value)),
        quote @ (b'"' | b'`') => {
            let end = end_of_quote(bytes, at, false);
            let name = script.get(at + 1..end - 1).unwrap_or_default();
            let double = [quote, quote].map(char::from);
            let name = name.replace(&double.iter().collect::<String>(), &char::from(quote).to_string());
            (end, Some(Token::Quoted(name)))
        }
        b'$' if !is_mariadb => match dollar_quote_tag(rest) {
            Some(tag) => (until(tag, at + tag.len()), Some(Token::Value)),
            None => (at + 1, Some(Token::Symbol(b'$'))),
        },
        byte if is_word_byte(byte) => {
            let length = bytes[at..].iter().position(|byte| !is_word_byte(*byte)).unwrap_or(bytes.len() - at);
            let word = &rest[..length];
            let token = if byte.is_ascii_digit() { Token::Value } else { Token::Word(word.to_uppercase()) };
            (at + length, Some(token))
        }
        byte => (at + 1, Some(Token::Symbol(byte))),
    })
}

/// Returns whether a psql `\restrict` or `\unrestrict` line starts at `at`. Such lines are skipped.
fn is_psql_restrict(script: &str, at: usize) -> bool {
    let word = script[at..].split_ascii_whitespace().next();
    (at == 0 || script.as_bytes()[at - 1] == b'\n') && matches!(word, Some("\\restrict" | "\\unrestrict"))
}

/// Returns whether a MariaDB executable comment requires server version 999999, so that it never runs. `mariadb-dump`
/// starts its output with such a comment, which is meant for the client.
fn is_disabled_version_comment(comment: &str) -> bool {
    comment.starts_with("/*!999999") || comment.starts_with("/*M!999999")
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte >= 0x80
}

/// Returns the opening tag of a dollar-quoted string: `$$` or `$body$`.
fn dollar_quote_tag(rest: &str) -> Option<&str> {
    let end = rest[1..].find('$')? + 2;
    let tag = &rest[1..end - 1];
    let is_tag = tag.bytes().all(is_word_byte) && !tag.starts_with(|first: char| first.is_ascii_digit());
    is_tag.then_some(&rest[..end])
}

/// Returns the offset after the closing quote. A doubled quote is an escaped quote.
fn end_of_quote(bytes: &[u8], at: usize, escapes: bool) -> usize {
    let quote = bytes[at];
    let mut at = at + 1;
    while at < bytes.len() {
        match bytes[at] {
            b'\\' if escapes => at += 2,
            byte if byte == quote && bytes.get(at + 1) == Some(&quote) => at += 2,
            byte if byte == quote => return at + 1,
            _ => at += 1,
        }
    }
    bytes.len()
}

/// Returns the offset after a block comment, or `None` if it is unterminated.
fn end_of_comment(bytes: &[u8], mut at: usize, dialect: Dialect) -> Option<usize> {
    let mut depth = 0;
    while at < bytes.len() {
        match bytes.get(at..at + 2) {
            Some(b"/*") if depth == 0 || dialect == Dialect::Postgres => {
                depth += 1;
                at += 2;
            }
            Some(b"*/") if depth == 1 => return Some(at + 2),
            Some(b"*/") => {
                depth -= 1;
                at += 2;
            }
            _ => at += 1,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_parts(script: &str, no_transaction: bool) -> Result<Vec<ScriptPart>, SqlError> {
        super::split_script(script, no_transaction, Dialect::Postgres)
    }

    fn transactional_part(text: &str) -> ScriptPart {
        ScriptPart::Transactional(text.into())
    }

    #[test]
    fn transactional_statements_form_one_part() {
        let script = "-- a comment; with a semicolon\nCREATE TABLE a (b text DEFAULT ';');\nINSERT INTO a VALUES ('it''s');";
        let text = "CREATE TABLE a (b text DEFAULT ';')\n;\nINSERT INTO a VALUES ('it''s')";
        assert_eq!(split_parts(script, false).unwrap(), [transactional_part(text)]);
        assert_eq!(split_parts(script, true).unwrap().len(), 2);
        assert_eq!(split_parts(" ;; -- nothing\n", false).unwrap(), []);
    }

    #[test]
    fn non_transactional_statement_is_standalone_with_an_outcome_check() {
        let of = |script: &str| match &split_parts(script, false).unwrap()[..] {
            [ScriptPart::Standalone(_, check)] => check.clone(),
            other => panic!("{script}: {other:?}"),
        };
        let index =
            |name: &str, table: &str| OutcomeCheck::IndexCreated { name: name.into(), table: table.into() };
        assert_eq!(of("create index concurrently if not exists A_b on t (c)"), index("a_b", "t"));
        assert_eq!(of("CREATE UNIQUE INDEX CONCURRENTLY \"A b\" ON ONLY s.t (c)"), index("\"A b\"", "s.t"));
        assert_eq!(of("CREATE INDEX CONCURRENTLY ON t (c)"), OutcomeCheck::Unverifiable);
        assert_eq!(
            of("DROP INDEX CONCURRENTLY IF EXISTS s.\"i\""),
            OutcomeCheck::IndexDropped("s.\"i\"".into())
        );
        assert_eq!(of("VACUUM ANALYZE t"), OutcomeCheck::Idempotent);
        let mixed = split_parts("SELECT 1; VACUUM; SELECT 2; SELECT 3", false).unwrap();
        assert_eq!(mixed[0], transactional_part("SELECT 1"));
        assert_eq!(mixed[2], transactional_part("SELECT 2\n;\nSELECT 3"));
    }

    #[test]
    fn begin_and_commit_delimit_a_part() {
        let script = "SELECT 1; BEGIN; SELECT 2; SELECT 3; COMMIT WORK; SELECT 4";
        let parts = ["SELECT 1\n;\nSELECT 2\n;\nSELECT 3", "SELECT 4"];
        assert_eq!(split_parts(script, false).unwrap(), parts.map(transactional_part));
        let parts = ["SELECT 1", "SELECT 2\n;\nSELECT 3", "SELECT 4"];
        assert_eq!(split_parts(script, true).unwrap(), parts.map(transactional_part));

        assert_eq!(
            split_parts("BEGIN;\nVACUUM; END", false),
            Err(SqlError::StandaloneInTransaction { line: 2 })
        );
        for script in ["BEGIN; BEGIN; COMMIT", "BEGIN READ ONLY; COMMIT", "BEGIN; COMMIT AND CHAIN"] {
            assert!(split_parts(script, false).is_err(), "{script}");
        }
    }

    #[test]
    fn other_transaction_control_statements_are_rejected() {
        for script in
            ["SELECT 1;\nCOMMIT", "BEGIN; SELECT 1", "START TRANSACTION", "rollback", "SELECT 1; end"]
        {
            assert!(split_parts(script, false).is_err(), "{script}");
        }
        let message = split_parts("SELECT 1;\n\nCOMMIT;", false).unwrap_err().to_string();
        assert!(message.starts_with("line 3 has COMMIT"), "{message}");
        assert!(split_parts("SAVEPOINT a; ROLLBACK TO a", false).is_ok());
    }

    #[test]
    fn unterminated_comments_and_psql_commands_are_rejected() {
        let nested = "/* from schema/*.sql */ SELECT 1;";
        assert_eq!(split_parts(nested, false), Err(SqlError::UnterminatedComment { line: 1 }));
        assert_eq!(
            super::split_script(nested, false, Dialect::Sqlite).unwrap(),
            [transactional_part("SELECT 1")]
        );
        assert_eq!(split_parts("SELECT 1;\n\\connect other", false), Err(SqlError::Psql { line: 2 }));

        for own in ["DROP TABLE IF EXISTS sequor_migrations", "DELETE FROM public.\"sequor_migrations\""] {
            assert_eq!(
                split_parts(&format!("SELECT 1;\n{own};"), false),
                Err(SqlError::HistoryTable { line: 2 })
            );
        }

        assert!(split_parts("COPY a FROM stdin;", false).is_err());
        let dump = "--\n\n\\restrict dGhlIGtleQ\n\nSELECT 1;\n\n\\unrestrict dGhlIGtleQ\n\n";
        assert_eq!(split_parts(dump, false).unwrap(), [transactional_part("SELECT 1")]);
        let dump = "/*M!999999\\- enable the sandbox mode */ \n-- MariaDB dump\nSELECT 1;";
        assert_eq!(
            super::split_script(dump, false, Dialect::Mariadb).unwrap(),
            [transactional_part("SELECT 1")]
        );
        let trigger = "CREATE TRIGGER t AFTER INSERT ON e BEGIN UPDATE e SET end = new.end; END";
        assert_eq!(
            super::split_script(trigger, false, Dialect::Sqlite).unwrap(),
            [transactional_part(trigger)]
        );
    }

    #[test]
    fn trigger_and_function_bodies_are_not_split() {
        for script in [
            "CREATE TRIGGER t AFTER INSERT ON a BEGIN UPDATE a SET b = CASE WHEN 1 THEN 2 END; DELETE FROM c; END;",
            "CREATE FUNCTION f() RETURNS void LANGUAGE plpgsql AS $x$ BEGIN PERFORM 1; COMMIT; END $x$;",
            "CREATE OR REPLACE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; END;",
            "DO $$ BEGIN NULL; END $$;",
            "SELECT E'a\\';COMMIT;', 'b\\';",
            "SELECT 1 /* a /* b */; COMMIT; */;",
        ] {
            assert_eq!(
                split_parts(script, false).unwrap(),
                [transactional_part(script.trim_end_matches(';'))],
                "{script}"
            );
        }
    }
}
