//! Classifies statements for PostgreSQL, which rejects some statements in a transaction, and keeps session state such
//! as settings.
//!
//! Behind a pooler, each part of a script may have its own connection. So the runner replays the script's settings in
//! each later transaction. A standalone statement has no transaction, so a script is rejected there if a setting should
//! apply to such a statement. A script is always rejected if a later part needs a temporary table, which a runner that
//! resumes after a crash would not have.

use std::collections::BTreeSet;

use super::{
    Dialect, OutcomeCheck, STATEMENT_SEPARATOR, ScriptPart, SqlError, Statement, Token, identifier_text,
    session_state::{names, statements_of, temporary_object},
    split_statements,
    stored_code::{block_source, string_content},
    unquoted_word,
};

pub(super) const SESSION_LOCK_FUNCTIONS: [&str; 4] =
    ["PG_ADVISORY_LOCK", "PG_ADVISORY_LOCK_SHARED", "PG_TRY_ADVISORY_LOCK", "PG_TRY_ADVISORY_LOCK_SHARED"];

/// Returns the outcome check for a statement that cannot run in a transaction, or `None` if it can.
///
/// PostgreSQL 15 rejects these statements in a transaction (error 25001).
pub(super) fn standalone_outcome_check(tokens: &[Token], no_transaction: bool) -> Option<OutcomeCheck> {
    let words: Vec<&str> = tokens.iter().map(unquoted_word).collect();
    let has = |word| words.contains(&word);
    let at = |number: usize| words.get(number).copied().unwrap_or("");
    match (at(0), at(1)) {
        ("CREATE", "INDEX" | "UNIQUE") if has("CONCURRENTLY") => {
            let table = name_after_keyword(tokens, "ON");
            let index = name_after_keyword(tokens, "CONCURRENTLY").zip(table);
            Some(index.map_or(OutcomeCheck::Unverifiable, |(name, table)| OutcomeCheck::IndexCreated {
                name,
                table,
            }))
        }
        ("DROP", "INDEX") if has("CONCURRENTLY") => Some(
            name_after_keyword(tokens, "CONCURRENTLY")
                .map_or(OutcomeCheck::Unverifiable, OutcomeCheck::IndexDropped),
        ),
        ("CREATE", "DATABASE") => Some(
            name_after_keyword(tokens, "DATABASE")
                .map_or(OutcomeCheck::Unverifiable, OutcomeCheck::DatabaseCreated),
        ),
        ("DROP", "DATABASE") => Some(
            name_after_keyword(tokens, "DATABASE")
                .map_or(OutcomeCheck::Unverifiable, OutcomeCheck::DatabaseDropped),
        ),
        ("VACUUM", _) | ("ALTER", "SYSTEM") => Some(OutcomeCheck::Idempotent),
        ("REINDEX", _) if has("CONCURRENTLY") || matches!(at(1), "SCHEMA" | "DATABASE" | "SYSTEM") => {
            Some(OutcomeCheck::Idempotent)
        }
        // Without a table, CLUSTER applies to all tables.
        ("CLUSTER", _) if tokens.len() == 1 => Some(OutcomeCheck::Idempotent),
        ("CREATE" | "DROP", "TABLESPACE" | "SUBSCRIPTION") => Some(OutcomeCheck::Unverifiable),
        ("ALTER", "DATABASE") if has("TABLESPACE") => Some(OutcomeCheck::Idempotent),
        ("ALTER", "TABLE") if has("DETACH") && has("CONCURRENTLY") => Some(OutcomeCheck::Unverifiable),
        // These statements may commit internally or refuse to run in a transaction, so they run standalone if the
        // script opts out of transactions.
        ("REINDEX", _) if no_transaction => Some(OutcomeCheck::Idempotent),
        ("DO" | "CALL", _) | ("ALTER", "SUBSCRIPTION") if no_transaction => Some(OutcomeCheck::Unverifiable),
        _ => None,
    }
}

/// Returns the possibly schema-qualified name after the keyword `word`, formatted for SQL.
fn name_after_keyword(tokens: &[Token], word: &str) -> Option<String> {
    let at = tokens.iter().position(|token| *token == Token::Word(word.into()))? + 1;
    let skipped = ["IF", "NOT", "EXISTS", "ONLY"];
    let is_skipped = |token: &&Token| matches!(token, Token::Word(word) if skipped.contains(&word.as_str()));
    let mut rest = tokens[at..].iter().skip_while(is_skipped);
    let mut name = String::new();
    loop {
        match rest.next()? {
            // The index has no explicit name, so the database generates one.
            Token::Word(word) if name.is_empty() && word == "ON" => return None,
            Token::Word(word) => name += &word.to_lowercase(),
            Token::Quoted(word) => name += &format!("\"{}\"", word.replace('"', "\"\"")),
            _ => return None,
        }
        match rest.next() {
            Some(Token::Symbol(b'.')) => name.push('.'),
            _ => return Some(name),
        }
    }
}

/// If a statement is a `SET LOCAL` that can change results, returns the error for an early end of its transaction.
pub(super) fn local_setting_error(statement: &Statement<'_>) -> Option<SqlError> {
    let advice =
        "a later statement cannot run in a transaction, so the setting would end early. Remove LOCAL";
    let is_relevant = statement.starts_with(&["SET", "LOCAL"])
        && !statement.word(2).ends_with("_TIMEOUT")
        && can_change_outcome(&setting_name(statement));
    is_relevant.then(|| statement.unsupported(advice))
}

/// Returns whether a statement only changes settings for the rest of the session, so that it can be replayed.
pub(super) fn is_session_setting(statement: &Statement<'_>) -> bool {
    match (statement.word(0), statement.word(1)) {
        ("SET", "LOCAL" | "CONSTRAINTS") => false,
        ("SET" | "RESET", _) => {
            !setting_name(statement).starts_with("transaction") || statement.has("TRANSACTION_TIMEOUT")
        }
        ("SELECT", _) => {
            let is_constant = |token| {
                matches!(
                    identifier_text(token),
                    "" | "SET_CONFIG"
                        | "PG_CATALOG"
                        | "CURRENT_SETTING"
                        | "CURRENT_SCHEMA"
                        | "CURRENT_USER"
                        | "CONCAT"
                        | "FORMAT"
                        | "TEXT"
                        | "FALSE"
                        | "TRUE"
                )
            };
            calls_set_config(&statement.tokens) && statement.tokens[1..].iter().all(is_constant)
        }
        _ => false,
    }
}

/// Returns whether `tokens` call `set_config` for the session. Its last argument is true for a local setting.
pub(super) fn calls_set_config(tokens: &[Token]) -> bool {
    tokens.split(|token| unquoted_word(token) == "SET_CONFIG").skip(1).any(|call| {
        let mut depth = 0;
        let arguments = call.iter().take_while(|token| {
            depth += i32::from(**token == Token::Symbol(b'(')) - i32::from(**token == Token::Symbol(b')'));
            depth > 0
        });
        arguments.last().is_some_and(|last| unquoted_word(last) != "TRUE")
    })
}

/// Returns the setting that a `SET`, a `RESET` or a call of `set_config` names, in lowercase.
fn setting_name(statement: &Statement<'_>) -> String {
    let texts =
        statement.token_texts().into_iter().skip(1).map(|text| text.trim_matches(['"', '\'']).to_lowercase());
    let mut texts = texts
        .skip_while(|text| matches!(&**text, "session" | "local" | "pg_catalog" | "." | "set_config" | "("));
    let mut name = texts.next().unwrap_or_default();
    while texts.next().as_deref() == Some(".") {
        name = format!("{name}.{}", texts.next().unwrap_or_default());
    }
    match &*name {
        "schema" => "search_path".to_owned(),
        "time" => "timezone".to_owned(),
        "authorization" => "session_authorization".to_owned(),
        _ => name,
    }
}

/// Returns the setting that a statement resets to its default, in lowercase, or `all`.
pub(crate) fn reset_setting(statement: &Statement<'_>) -> Option<String> {
    let is_reset = statement.word(0) == "RESET" || (statement.word(0) == "SET" && statement.has("DEFAULT"));
    is_reset.then(|| setting_name(statement))
}

/// Returns the tokens of a statement or, for `DO`, those of its body.
fn executed_tokens(statement: &Statement<'_>) -> Vec<Token> {
    if statement.word(0) != "DO" {
        return statement.tokens.clone();
    }

    // Strings count as code, because EXECUTE may run them.
    let lines: Vec<_> = statement.text.lines().map(unquote_strings).collect();
    let body = lines.join("\n").replace('$', " ");
    let statements = split_statements(&body, Dialect::Postgres).unwrap_or_default();
    statements.into_iter().flat_map(|inner| inner.tokens.into_iter().chain([Token::Symbol(b';')])).collect()
}

/// Removes the quotes of a line's strings, and what would start a comment in them.
fn unquote_strings(line: &str) -> String {
    let pieces = line.split('\'').enumerate().map(|(at, piece)| match at % 2 {
        0 => piece.to_owned(),
        _ => piece.replace("--", " ").replace("/*", " "),
    });
    pieces.collect::<Vec<_>>().join(" ")
}

/// Returns whether a statement changes a session setting in the course of other work.
fn has_embedded_setting(statement: &Statement<'_>) -> bool {
    if matches!(statement.word(0), "CREATE" | "ALTER") || is_session_setting(statement) {
        return false;
    }

    let tokens = executed_tokens(statement);
    let is_set = |window: &[Token]| {
        (matches!(window[0], Token::Symbol(b';' | b'('))
            || matches!(unquoted_word(&window[0]), "BEGIN" | "THEN" | "ELSE" | "LOOP" | "EXECUTE"))
            && matches!(unquoted_word(&window[1]), "SET" | "RESET")
            && !matches!(unquoted_word(&window[2]), "LOCAL" | "CONSTRAINTS" | "TRANSACTION")
    };
    calls_set_config(&tokens) || (statement.word(0) == "DO" && tokens.windows(3).any(is_set))
}

/// Returns whether a `DO` block may leave a setting, a lock or an object in its session.
fn leaves_session_state(block: &Statement<'_>) -> bool {
    let tokens = executed_tokens(block);
    let words: Vec<_> = tokens.iter().map(unquoted_word).collect();
    let last_creation = words.windows(2).rposition(|pair| matches!(pair, ["CREATE", "TEMP" | "TEMPORARY"]));
    has_embedded_setting(block)
        || last_creation.is_some_and(|at| !words[at..].contains(&"DROP"))
        || words.iter().any(|word| SESSION_LOCK_FUNCTIONS.contains(word))
}

/// Returns whether the source of a routine shows that it leaves state in its session.
pub(crate) fn routine_leaves_session_state(source: &str) -> bool {
    let sql = format!("DO $sequor$ BEGIN {source}\n$sequor$");
    split_statements(&sql, Dialect::Postgres).unwrap_or_default().iter().any(leaves_session_state)
}

/// Checks that replaying the settings among the `statements` of a part gives the session that the part leaves.
pub(super) fn check_settings_are_replayable(statements: &[Statement<'_>]) -> Result<(), SqlError> {
    let savepoint = statements.iter().position(|statement| statement.word(0) == "SAVEPOINT").unwrap_or(0);
    let rollback = statements.iter().rposition(|statement| statement.word(0) == "ROLLBACK").unwrap_or(0);
    for (at, statement) in statements.iter().enumerate() {
        if has_embedded_setting(statement)
            || ((savepoint..rollback).contains(&at) && is_session_setting(statement))
        {
            return Err(statement.unsupported(
                "it changes a setting in a way that a runner cannot repeat if it resumes after the next commit. Use a \
                 plain SET outside savepoints, or make the setting local",
            ));
        }
    }
    Ok(())
}

/// Checks that the parts from `first` on can each run on another server connection, and leave nothing behind on it.
///
/// # Errors
/// Fails if a statement needs a session of its own.
pub(crate) fn check_for_pooler(
    parts: &[ScriptPart],
    first: usize,
    lacks_url_settings: bool,
) -> Result<(), SqlError> {
    let mut settings = BTreeSet::new();
    let mut objects = BTreeSet::new();
    for (at, part) in parts.iter().enumerate() {
        let is_standalone = matches!(part, ScriptPart::Standalone(..));
        let statements = statements_of(&parts[at..=at], Dialect::Postgres);
        let mut may_have_used_sequence = at == 0;
        for statement in &statements {
            let tokens = executed_tokens(statement);
            let has = |words: &[&str]| tokens.iter().any(|token| words.contains(&unquoted_word(token)));
            let takes_lock = has(&SESSION_LOCK_FUNCTIONS);
            may_have_used_sequence |= has(&["NEXTVAL", "SETVAL", "DO", "CALL"]);

            let obstacle = if let Some(name) = settings.first().filter(|_| is_standalone) {
                Some(format!("it cannot run in a transaction, so the setting {name} would not apply to it"))
            } else if is_standalone && lacks_url_settings {
                Some(
                    "it cannot run in a transaction, so the URL's schema and options would not apply to it"
                        .to_owned(),
                )
            } else if matches!(statement.word(0), "LISTEN" | "UNLISTEN" | "LOAD")
                || (statement.word(0) == "DEALLOCATE" && statement.has("ALL"))
                || ((statement.word(0) != "CREATE" || statement.word(1) == "TABLE")
                    && passes_computed_name(statement))
                || block_source(statement).is_some_and(|source| computes_setting_name(&source))
                || (is_standalone && statement.word(0) == "DO" && leaves_session_state(statement))
            {
                Some("it would change the session of other clients".to_owned())
            } else if alters_default_search_path(&tokens) {
                Some(
                    "the pool's open connections would keep the old search_path for later scripts".to_owned(),
                )
            } else if names(statement).iter().any(|name| objects.contains(name))
                || (takes_lock && at + 1 < parts.len())
                || (statement.word(0) == "DO" && at + 1 < parts.len() && leaves_session_state(statement))
                || (!may_have_used_sequence && has(&["CURRVAL", "LASTVAL"]))
            {
                Some("it needs session state that does not last beyond a commit".to_owned())
            } else {
                None
            };
            if let Some(obstacle) = obstacle.filter(|_| at >= first) {
                return Err(statement
                    .unsupported(&format!("behind a pooler, {obstacle}. Connect directly to the server")));
            }

            may_have_used_sequence |= statement.writes_rows();
            if is_session_setting(statement) {
                match reset_setting(statement).as_deref() {
                    Some("all") => settings.retain(|name| name == "role" || name == "session_authorization"),
                    Some(name) => _ = settings.remove(name),
                    None => {
                        settings
                            .extend(Some(setting_name(statement)).filter(|name| can_change_outcome(name)));
                    }
                }
            }
        }
        objects.extend(statements.iter().filter_map(temporary_object));
    }
    Ok(())
}

/// Returns whether code changes a setting that the runner cannot restore, because it does not know its name.
pub(crate) fn computes_setting_name(source: &str) -> bool {
    let statements = split_statements(source, Dialect::Postgres).unwrap_or_default();
    let has_dynamic_sql = statements.iter().any(|statement| statement.has("EXECUTE"));
    statements.iter().any(|statement| {
        let builds_name = |pair: &[&str]| {
            string_content(pair[1]).is_some_and(|sql| {
                // An appended SET without a qualified name continues a statement, such as an UPDATE.
                let is_qualified = sql.split('=').next().is_some_and(|start| start.contains('.'));
                let continued = usize::from(matches!(pair[0], "|" | ",") && !is_qualified);
                computes_setting_name(&sql) || sql.split(';').skip(continued).any(sets_incomplete_name)
            })
        };
        passes_computed_name(statement)
            || (has_dynamic_sql && statement.token_texts().windows(2).any(builds_name))
    })
}

/// Returns whether a statement calls `set_config` for the session, with a name that is not a constant.
fn passes_computed_name(statement: &Statement<'_>) -> bool {
    let is_computed = |call: &[&str]| match call {
        ["(", name, ",", ..] | ["(", name, ":", ":", _, ",", ..] => {
            !name.starts_with('\'') || name.contains('%')
        }
        _ => true,
    };
    calls_set_config(&statement.tokens)
        && statement
            .token_texts()
            .split(|text| text.eq_ignore_ascii_case("set_config"))
            .skip(1)
            .any(is_computed)
}

/// Returns whether a fragment of dynamic SQL is a `SET` whose name `format` or a concatenation completes.
fn sets_incomplete_name(fragment: &str) -> bool {
    let fragment = fragment.trim_start().to_lowercase();
    let Some(("set" | "reset", rest)) = fragment.split_once(char::is_whitespace) else { return false };
    let rest = rest.trim_start().trim_start_matches("session ").trim_start_matches([' ', '"']);
    match rest.split_once([' ', '=']) {
        Some((name, _)) => name.contains('%') && name != "%",
        None => rest.is_empty() || rest.contains(['.', '%']),
    }
}

fn alters_default_search_path(tokens: &[Token]) -> bool {
    tokens.split(|token| *token == Token::Symbol(b';')).any(|statement| {
        let words: Vec<_> = statement.iter().map(unquoted_word).collect();
        words.contains(&"SEARCH_PATH")
            && words.windows(2).any(|pair| matches!(pair, ["ALTER", "DATABASE" | "ROLE" | "USER"]))
    })
}

fn can_change_outcome(setting: &str) -> bool {
    !setting.ends_with("work_mem")
        && !matches!(setting, "client_min_messages" | "max_parallel_maintenance_workers")
}

/// Splits a part into the statements that set the mode of its transaction, and the others. The former must precede the
/// runner's own queries.
///
/// # Errors
/// Returns [`SqlError::UnterminatedComment`] if a block comment has no end.
pub(crate) fn split_preamble(sql: &str) -> Result<(String, String), SqlError> {
    let mut preamble = Vec::new();
    let mut body = Vec::new();
    for statement in split_statements(sql, Dialect::Postgres)? {
        let name = if statement.word(0) == "SET" { setting_name(&statement) } else { String::new() };
        match &*name {
            "transaction" | "transaction_isolation" | "transaction_deferrable" => {
                preamble.push(statement.text.to_owned());
                continue;
            }
            // The author expects the new default to apply to the following statements.
            "characteristics" | "default_transaction_isolation" => {
                let text = statement.token_texts().join(" ").to_uppercase();
                let level =
                    ["SERIALIZABLE", "REPEATABLE READ"].into_iter().find(|level| text.contains(level));
                // A later return to the lowest level does not apply to the statements before it.
                let level =
                    level.or((preamble.is_empty() && text.contains("COMMITTED")).then_some("READ COMMITTED"));
                preamble.extend(level.map(|level| format!("SET TRANSACTION ISOLATION LEVEL {level}")));
            }
            _ => {}
        }
        body.push(statement.text);
    }
    Ok((preamble.join(STATEMENT_SEPARATOR), body.join(STATEMENT_SEPARATOR)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql_splitter::{Dialect, ScriptPart, session_setting_statements, split_script};

    fn split_parts(script: &str) -> Result<Vec<ScriptPart>, SqlError> {
        split_script(script, false, Dialect::Postgres)
    }

    #[test]
    fn settings_are_replayed_but_rejected_before_a_standalone_statement_behind_a_pooler() {
        let script =
            "SET search_path = a; BEGIN; SET LOCAL x = 1; RESET search_path; COMMIT; VACUUM t; DELETE FROM t";
        assert_eq!(
            session_setting_statements(&split_parts(script).unwrap()[..1], Dialect::Postgres),
            ["SET search_path = a", "RESET search_path"]
        );

        for (lost, name) in [
            ("SET search_path = a;\nVACUUM t", "search_path"),
            ("SELECT set_config('search_path', '', false);\nVACUUM t", "search_path"),
            ("SET ROLE me;\nCREATE INDEX CONCURRENTLY i ON t (a)", "role"),
            ("SET ROLE me; RESET ALL; VACUUM t", "role"),
            ("SET lock_timeout = 5; VACUUM t", "lock_timeout"),
        ] {
            let error = check_for_pooler(&split_parts(lost).unwrap(), 0, false).unwrap_err().to_string();
            assert!(error.contains(&format!("the setting {name} ")), "{error}");
        }
        assert_eq!(check_for_pooler(&split_parts(script).unwrap(), 0, false), Ok(()));
    }

    #[test]
    fn temporary_table_is_usable_only_in_the_part_that_creates_it() {
        let script = "CREATE TEMP TABLE keep AS SELECT 1; VACUUM t;\nINSERT INTO t SELECT * FROM keep";
        assert!(split_parts(script).unwrap_err().to_string().contains("it depends on keep"));
        assert!(split_parts(&script.replace("VACUUM t;", "")).is_ok());
    }
}
