//! The routines, triggers and blocks that statements may run, and whether they may change the session.
//!
//! No server can list all of a session's state, so the runner examines the source of such code. In doubt, it assumes
//! that the code runs, and that it changes the session.

use std::collections::BTreeSet;

use super::{
    Dialect, ScriptPart, Statement, Token, identifier_text, mariadb, postgres, session_state::statements_of,
    split_statements,
};

/// The keywords of the statements that fire triggers.
const WRITES: [&str; 8] = ["insert", "update", "delete", "replace", "merge", "truncate", "copy", "load"];

/// Which statements may run a piece of stored code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Invocation {
    /// Those that contain its name.
    ByName,
    /// All writes, because a cascade or a view can lead to the table of a trigger.
    OnWrite,
    /// All statements, as for the function of a column default.
    Always,
}

/// A routine, a trigger or an anonymous block.
#[derive(Clone, Debug)]
pub(crate) struct StoredCode {
    /// The name in lowercase, or an empty string for a block.
    pub(crate) name: String,
    /// `None` if the user may not read the source, or if the script has dropped or replaced it.
    pub(crate) source: Option<String>,
    pub(crate) invocation: Invocation,
}

impl StoredCode {
    pub(crate) fn description(&self) -> String {
        match self.invocation {
            _ if self.name.is_empty() => "a block or a prepared statement".to_owned(),
            Invocation::OnWrite => format!("the trigger {}", self.name),
            Invocation::ByName | Invocation::Always => format!("the routine {}", self.name),
        }
    }

    /// Returns `false` only if the source is known, and has neither dynamic SQL nor a change of the session.
    pub(crate) fn may_change_session(&self, dialect: Dialect) -> bool {
        let Some(Ok(statements)) = self.source.as_ref().map(|source| split_statements(source, dialect))
        else {
            return true;
        };
        let tokens = statements.into_iter().flat_map(|it| it.tokens.into_iter().chain([Token::Symbol(b';')]));
        tokens_may_change_session(&tokens.collect::<Vec<_>>(), dialect)
    }

    fn is_invoked_by(&self, mentioned: &BTreeSet<String>) -> bool {
        match self.invocation {
            Invocation::ByName => words(&self.name).all(|word| mentioned.contains(word)),
            Invocation::OnWrite => WRITES.iter().any(|word| mentioned.contains(*word)),
            Invocation::Always => true,
        }
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|ch: char| !ch.is_alphanumeric() && ch != '_').filter(|word| !word.is_empty())
}

fn tokens_may_change_session(tokens: &[Token], dialect: Dialect) -> bool {
    let is_mariadb = dialect == Dialect::Mariadb;
    let word = |at: usize| tokens.get(at).map_or("", identifier_text);
    let is_local = |name: &str| match dialect {
        Dialect::Mariadb => {
            name == "NEW" || (0..tokens.len()).any(|at| word(at) == "DECLARE" && word(at + 1) == name)
        }
        _ => matches!(name, "LOCAL" | "CONSTRAINTS" | "TRANSACTION"),
    };

    // The keyword that determines the meaning of a later SET or comma.
    let mut command = "";
    for (at, token) in tokens.iter().enumerate() {
        let continues_set = command == "SET"
            && *token == Token::Symbol(b',')
            && (matches!(word(at + 1), "SESSION" | "LOCAL")
                || matches!(tokens.get(at + 2), Some(Token::Symbol(b'=' | b':'))));
        match word(at) {
            "TEMP" | "TEMPORARY" | "PG_TEMP" | "PREPARE" | "HOLD" | "GET_LOCK" => return true,
            "EXECUTE" if !matches!(word(at + 1), "FUNCTION" | "PROCEDURE") => return true,
            name if postgres::SESSION_LOCK_FUNCTIONS.contains(&name) => return true,
            "SET" | "RESET" if command.is_empty() && !is_local(word(at + 1)) => return true,
            "SET" | "UPDATE" | "INSERT" | "CREATE" | "ALTER" | "SIGNAL" if command.is_empty() => {
                command = word(at);
            }
            "BEGIN" | "THEN" | "ELSE" | "LOOP" | "DO" | "ROW" if command != "SET" => command = "",
            _ if *token == Token::Symbol(b';') => command = "",
            _ if is_mariadb
                && (*token == Token::Symbol(b'@') || (continues_set && !is_local(word(at + 1)))) =>
            {
                return true;
            }
            _ => {}
        }
    }
    postgres::calls_set_config(tokens)
}

/// Returns the content of a token that is a string.
pub(super) fn string_content(token: &str) -> Option<String> {
    if token.starts_with('$') {
        let tag = super::dollar_quote_tag(token)?;
        return token.strip_prefix(tag)?.strip_suffix(tag).map(str::to_owned);
    }
    Some(token.strip_prefix('\'')?.strip_suffix('\'')?.replace("''", "'"))
}

/// Returns the source of a `DO` block or of a compound statement.
pub(super) fn block_source(statement: &Statement<'_>) -> Option<String> {
    match (statement.dialect, statement.word(0)) {
        (Dialect::Postgres, "DO") => {
            statement.token_texts().into_iter().filter_map(string_content).max_by_key(String::len)
        }
        (Dialect::Mariadb, first) if mariadb::COMPOUND_KEYWORDS.contains(&first) => {
            Some(statement.text.to_owned())
        }
        _ => None,
    }
}

/// Returns the routine or trigger that a statement defines, drops or describes, without running it.
fn subject_of(statement: &Statement<'_>) -> Option<StoredCode> {
    if !matches!(statement.word(0), "CREATE" | "DROP" | "ALTER" | "COMMENT" | "GRANT" | "REVOKE") {
        return None;
    }
    let kind = (1..12)
        .take_while(|at| !matches!(statement.word(*at), "TABLE" | "VIEW" | "INDEX"))
        .find(|at| matches!(statement.word(*at), "FUNCTION" | "PROCEDURE" | "ROUTINE" | "TRIGGER"))?;
    let (_, name) = mariadb::parse_object_names(&statement.tokens[kind + 1..]).into_iter().next()?;

    let texts = statement.token_texts();
    let mut bodies = texts.windows(2).filter(|pair| pair[0].eq_ignore_ascii_case("AS"));
    let body =
        bodies.find_map(|pair| string_content(pair[1])).filter(|_| statement.dialect == Dialect::Postgres);
    let invocation = if statement.word(kind) == "TRIGGER" { Invocation::OnWrite } else { Invocation::ByName };
    Some(StoredCode { name, source: body.or_else(|| Some(texts.get(kind..)?.join(" "))), invocation })
}

/// Returns the code that `parts` may run, of the server's `catalog` and of their own definitions.
pub(crate) fn reachable_code(
    parts: &[ScriptPart],
    mut catalog: Vec<StoredCode>,
    dialect: Dialect,
) -> Vec<StoredCode> {
    let block =
        |source| StoredCode { name: String::new(), source: Some(source), invocation: Invocation::Always };
    let statements = statements_of(parts, dialect);
    let executes_strings = dialect == Dialect::Mariadb && statements.iter().any(|it| it.word(0) == "EXECUTE");
    let mut reached = Vec::new();
    let mut mentioned = BTreeSet::new();
    let mut defined = BTreeSet::new();
    for statement in &statements {
        let first = statement.word(0);
        let Some(code) = subject_of(statement) else {
            // In a definition, a clause such as ON DELETE fires no trigger.
            let is_clause = |word: &str| matches!(first, "CREATE" | "ALTER") && WRITES.contains(&word);
            mentioned.extend(words(statement.text).map(str::to_lowercase).filter(|word| !is_clause(word)));
            reached.extend(block_source(statement).map(block));
            if executes_strings && matches!(first, "SET" | "SELECT" | "PREPARE" | "EXECUTE") {
                reached.extend(statement.token_texts().into_iter().filter_map(string_content).map(block));
            }
            continue;
        };

        if (first == "DROP" || statement.word(1) == "OR") && !defined.contains(&code.name) {
            reached.extend(take_invoked(&mut catalog, &mut mentioned));
            if code.is_invoked_by(&mentioned) {
                reached.push(StoredCode { source: None, ..code.clone() });
            }
        }
        if first == "CREATE" {
            defined.insert(code.name.clone());
            catalog.push(code);
        }
    }
    reached.extend(take_invoked(&mut catalog, &mut mentioned));
    reached
}

/// Removes and returns the code that the `mentioned` words may invoke, directly or not. Adds the words of that code.
fn take_invoked(catalog: &mut Vec<StoredCode>, mentioned: &mut BTreeSet<String>) -> Vec<StoredCode> {
    let mut invoked = Vec::new();
    while let Some(at) = catalog.iter().position(|code| code.is_invoked_by(mentioned)) {
        let code = catalog.swap_remove(at);
        mentioned.extend(words(code.source.as_deref().unwrap_or_default()).map(str::to_lowercase));
        invoked.push(code);
    }
    invoked
}
