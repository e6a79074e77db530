//! Classifies statements for PostgreSQL, which rejects some statements in a transaction, and keeps session state such
//! as settings.
//!
//! Each part of a script has its own transaction, and behind a pooler possibly its own connection. So the runner
//! replays the script's settings in each later transaction. A standalone statement has no transaction, so a script is
//! rejected if an earlier setting would change that statement's meaning. A script is also rejected if a later part
//! needs a temporary table, which a runner that resumes after a crash would not have.

use super::{OutcomeCheck, SqlError, Token, unquoted_word};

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

/// The session state that a script has created so far.
#[derive(Debug, Default)]
pub(super) struct SessionState {
    /// The settings that can change what a statement means.
    settings: Vec<String>,
    /// Temporary tables and prepared statements, each with the part of the script that created it.
    temporary_objects: Vec<(String, usize)>,
}

impl SessionState {
    /// Records the session state that the script's next statement creates, and checks the state that it uses.
    ///
    /// # Errors
    /// Fails if the statement depends on session state that the runner cannot provide.
    pub(super) fn track_statement(
        &mut self,
        tokens: &[Token],
        is_standalone: bool,
        part: usize,
        line: usize,
    ) -> Result<(), SqlError> {
        if let Some(name) = self.settings.last().filter(|_| is_standalone) {
            return Err(SqlError::SettingNotApplied { line, name: name.to_lowercase() });
        }

        let names: Vec<&str> = tokens.iter().map(identifier_text).collect();
        let is_named = |created: &str| names.iter().any(|name| name.eq_ignore_ascii_case(created));
        let lost = self.temporary_objects.iter().find(|(created, since)| *since != part && is_named(created));
        if let Some((name, _)) = lost {
            return Err(SqlError::SessionStateLost { line, name: name.to_lowercase() });
        }

        let at = |number: usize| names.get(number).copied().unwrap_or("");
        let position = |word: &str| names.iter().position(|name| *name == word);
        match at(0) {
            "RESET" => self.settings.retain(|set| at(1) != "ALL" && at(1) != set),
            _ if is_session_setting(tokens) => {
                let set = match (at(0), at(1)) {
                    ("SET", "SESSION") if at(2) == "AUTHORIZATION" => at(2),
                    ("SET", "SESSION") => at(2),
                    ("SET", set) => set,
                    _ => "search_path",
                };
                self.settings.retain(|known| known != set);

                let is_harmless = set.ends_with("_TIMEOUT")
                    || set.ends_with("WORK_MEM")
                    || matches!(set, "CLIENT_MIN_MESSAGES" | "MAX_PARALLEL_MAINTENANCE_WORKERS");
                if !is_harmless && names.last() != Some(&"DEFAULT") {
                    self.settings.push(set.to_owned());
                }
            }
            "CREATE" if ["TEMP", "TEMPORARY"].contains(&at(1)) || ["TEMP", "TEMPORARY"].contains(&at(2)) => {
                let kinds = ["TABLE", "VIEW", "SEQUENCE"];
                let kind = kinds.into_iter().filter_map(position).min();
                let rest = kind.map_or(&[][..], |kind| &names[kind + 1..]);
                let created = rest.iter().find(|name| !["IF", "NOT", "EXISTS"].contains(name));
                self.temporary_objects.extend(created.map(|name| ((*name).to_owned(), part)));
            }
            "PREPARE" => self.temporary_objects.push((at(1).to_owned(), part)),
            _ => {}
        }
        Ok(())
    }
}

/// Returns the text of a word or a quoted identifier, or an empty string for any other token.
fn identifier_text(token: &Token) -> &str {
    match token {
        Token::Word(name) | Token::Quoted(name) => name,
        Token::Value | Token::Symbol(_) => "",
    }
}

/// Returns whether a statement changes a setting for the rest of the session.
pub(super) fn is_session_setting(tokens: &[Token]) -> bool {
    let has = |word: &str| tokens.iter().any(|token| identifier_text(token) == word);
    match (tokens.first().map_or("", identifier_text), tokens.get(1).map_or("", identifier_text)) {
        ("SET", "LOCAL" | "CONSTRAINTS" | "TRANSACTION") => false,
        ("SET" | "RESET", _) => true,
        // The last argument of `set_config` is true if the setting is local to the transaction.
        ("SELECT", _) => has("SET_CONFIG") && has("FALSE"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql_splitter::{Dialect, ScriptPart, session_setting_statements, split_script};

    fn split_parts(script: &str) -> Result<Vec<ScriptPart>, SqlError> {
        split_script(script, false, Dialect::Postgres)
    }

    #[test]
    fn settings_are_replayed_but_rejected_before_a_standalone_statement() {
        let script =
            "SET search_path = a; SET LOCAL x = 1; DELETE FROM t; RESET search_path; VACUUM t; DELETE FROM t";
        assert_eq!(
            session_setting_statements(&split_parts(script).unwrap()[..1], Dialect::Postgres),
            ["SET search_path = a", "RESET search_path"]
        );

        for (lost, name) in [
            ("SET search_path = a;\nVACUUM t", "search_path"),
            ("SELECT set_config('search_path', '', false);\nVACUUM t", "search_path"),
            ("SET ROLE me;\nCREATE INDEX CONCURRENTLY i ON t (a)", "role"),
        ] {
            assert_eq!(
                split_parts(lost),
                Err(SqlError::SettingNotApplied { line: 2, name: name.into() }),
                "{lost}"
            );
        }

        assert!(split_parts("SET lock_timeout = '5s'; CREATE INDEX CONCURRENTLY i ON t (a)").is_ok());
        assert!(split_parts("SET ROLE me; CREATE TABLE t (a int); RESET ALL; VACUUM t").is_ok());
    }

    #[test]
    fn temporary_table_is_usable_only_in_the_part_that_creates_it() {
        let script = "CREATE TEMP TABLE keep AS SELECT 1; VACUUM t;\nINSERT INTO t SELECT * FROM keep";
        assert_eq!(split_parts(script), Err(SqlError::SessionStateLost { line: 2, name: "keep".into() }));
        assert!(split_parts(&script.replace("VACUUM t;", "")).is_ok());
    }
}
