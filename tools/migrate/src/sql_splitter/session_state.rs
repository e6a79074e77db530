//! The session state that one part of a script passes to the next.
//!
//! A runner that resumes a script has a new session, and so may each part behind a pooler. The runner replays the
//! script's settings there. It cannot replay state that holds data, so it rejects a statement that needs such state.

use std::collections::BTreeSet;

use super::{
    Dialect, ScriptPart, SqlError, Statement, Token, identifier_text, mariadb, postgres, split_statements,
    sqlite,
};

/// Returns the statements of `parts`.
pub(super) fn statements_of(parts: &[ScriptPart], dialect: Dialect) -> Vec<Statement<'_>> {
    let mut all = Vec::new();
    for part in parts {
        let (ScriptPart::Transactional(sql) | ScriptPart::Standalone(sql, _)) = part;
        let mut statements = split_statements(sql, dialect).unwrap_or_default().into_iter();
        let Some(mut first) = statements.next() else { continue };
        if matches!(part, ScriptPart::Standalone(..)) && first.word(0) != "LOCK" {
            // Without its custom delimiter, a compound statement may look like several.
            first.tokens.extend(statements.by_ref().flat_map(|statement| statement.tokens));
        }
        all.push(first);
        all.extend(statements);
    }
    all
}

fn is_session_setting(statement: &Statement<'_>) -> bool {
    match statement.dialect {
        Dialect::Mariadb => mariadb::is_session_setting(statement),
        Dialect::Postgres => postgres::is_session_setting(statement),
        Dialect::Sqlite => sqlite::is_session_setting(statement),
    }
}

/// Returns the statements in `parts` that change session settings. A runner that resumes after these parts must
/// replay them first.
pub(crate) fn session_setting_statements(parts: &[ScriptPart], dialect: Dialect) -> Vec<String> {
    let settings = statements_of(parts, dialect).into_iter().filter(is_session_setting);
    settings.map(|statement| statement.text.to_owned()).collect()
}

/// Returns whether `sql` may change session state that a rollback does not restore (MariaDB and SQLite).
pub(crate) fn changes_session(sql: &str, dialect: Dialect) -> bool {
    split_statements(sql, dialect).unwrap_or_default().iter().any(|statement| {
        is_session_setting(statement) || statement.has("TEMPORARY") || !assigned_names(statement).is_empty()
    })
}

/// Returns the names of the state that a statement creates, and that only its own part may use.
fn state_limited_to_part(statement: &Statement<'_>) -> Vec<String> {
    let has = |wanted: &[&str]| names(statement).iter().any(|name| wanted.contains(&name.as_str()));
    let reads_rows = || {
        (has(&["SELECT"]) && !has(&["INFORMATION_SCHEMA"]))
            || has(&["LAST_INSERT_ID", "ROW_COUNT", "UUID", "RAND", "NOW"])
    };
    match (statement.dialect, statement.word(0)) {
        (Dialect::Postgres | Dialect::Mariadb, "CREATE") if has(&["TEMP", "TEMPORARY"]) => {
            temporary_object(statement).into_iter().collect()
        }
        (Dialect::Postgres, "PREPARE") => names(statement).into_iter().skip(1).take(1).collect(),
        (Dialect::Mariadb, "INSERT") => vec!["LAST_INSERT_ID".to_owned()],
        (Dialect::Mariadb, first @ ("SET" | "SELECT" | "WITH")) if first != "SET" || reads_rows() => {
            assigned_names(statement)
        }
        _ => Vec::new(),
    }
}

/// Rejects a script in which a part needs state that the runner's own statements overwrite, that holds data which a
/// crash would destroy, or whose loss no statement would reveal.
pub(super) fn check_part_boundaries(parts: &[ScriptPart], dialect: Dialect) -> Result<(), SqlError> {
    let mut expired = BTreeSet::new();
    let mut temporary_triggers = BTreeSet::new();
    for (at, part) in parts.chunks(1).enumerate() {
        let statements = statements_of(part, dialect);
        if dialect == Dialect::Postgres && at + 1 < parts.len() {
            postgres::check_settings_are_replayable(&statements)?;
        }

        let inherited_triggers = temporary_triggers.clone();
        let mut overwritten = match dialect {
            Dialect::Sqlite if at > 0 => vec!["LAST_INSERT_ROWID", "CHANGES"],
            Dialect::Mariadb if at > 0 => vec!["ROW_COUNT", "FOUND_ROWS"],
            _ => Vec::new(),
        };
        for statement in &statements {
            let is_called = |name: &&&str| {
                let call = [Token::Word((**name).to_owned()), Token::Symbol(b'('), Token::Symbol(b')')];
                statement.tokens.windows(3).any(|tokens| tokens == call)
            };
            let is_query = statement.writes_rows() || matches!(statement.word(0), "SET" | "SELECT");
            let function = overwritten.iter().find(is_called).filter(|_| is_query).copied();
            let trigger = inherited_triggers.intersection(&temporary_triggers).next().map(String::as_str);
            let object = names(statement).into_iter().find(|name| expired.contains(name));
            if let Some(name) = function.or(object.as_deref()).or(trigger.filter(|_| statement.writes_rows()))
            {
                return Err(statement.unsupported(&format!(
                    "it depends on {}, which does not last beyond a commit. Move it before the statement that commits",
                    name.to_lowercase()
                )));
            }

            overwritten.retain(|name| match *name {
                "LAST_INSERT_ROWID" => !statement.has("INTO"),
                "FOUND_ROWS" => !statement.has("SELECT"),
                _ => !statement.writes_rows(),
            });
            if statement.word(2) == "TRIGGER" {
                temporary_triggers.extend(temporary_object(statement));
            } else if statement.word(0) == "DROP" {
                temporary_triggers.retain(|name| !names(statement).contains(name));
            }
        }
        expired.extend(statements.iter().flat_map(state_limited_to_part));
    }
    Ok(())
}

/// Checks that a new session can run the parts from `first` on.
///
/// # Errors
/// Fails if one of them uses state of the earlier parts that replaying the settings does not restore.
pub(crate) fn check_resumable(parts: &[ScriptPart], first: usize, dialect: Dialect) -> Result<(), SqlError> {
    let (applied, remaining) = parts.split_at(first.min(parts.len()));
    let mut lost = BTreeSet::new();
    // The variables that were computed from the database. A replay gives the same value until the database changes.
    let mut computed = BTreeSet::new();
    for statement in statements_of(applied, dialect) {
        let used = used_names(&statement);
        let is_replayed = is_session_setting(&statement);
        let is_lost = !is_replayed || !used.is_disjoint(&lost);
        let is_computed = may_read_database(&statement) || !used.is_disjoint(&computed);
        if !is_replayed {
            lost.append(&mut computed);
        }
        if matches!(statement.word(0), "DROP" | "DETACH") {
            lost.retain(|name| !used.contains(name));
        }

        lost.extend(temporary_object(&statement));
        for name in assigned_names(&statement) {
            lost.remove(&name);
            computed.remove(&name);
            if is_lost {
                lost.insert(name);
            } else if is_computed {
                computed.insert(name);
            }
        }
    }
    if lost.is_empty() {
        return Ok(());
    }

    for statement in statements_of(remaining, dialect) {
        if let Some(name) = temporary_object(&statement) {
            lost.remove(&name);
        }
        let is_cleanup =
            matches!(statement.word(0), "DEALLOCATE" | "DETACH") || statement.word(1) == "PREPARE";
        if let Some(name) = used_names(&statement).intersection(&lost).next().filter(|_| !is_cleanup) {
            return Err(statement.unsupported(&format!(
                "it uses {}, which was lost with the session that applied the start of the script. Create or set it \
                 again just before this statement",
                name.to_lowercase()
            )));
        }
        for name in assigned_names(&statement) {
            lost.remove(&name);
        }
    }
    Ok(())
}

/// Returns whether a statement has a query, or calls a function other than the usual ones for building SQL.
fn may_read_database(statement: &Statement<'_>) -> bool {
    let pure = ["", "COALESCE", "CONCAT", "CONCAT_WS", "DATABASE", "IF", "IFNULL", "REPLACE", "SCHEMA"];
    let is_other_call =
        |pair: &[Token]| pair[1] == Token::Symbol(b'(') && !pure.contains(&identifier_text(&pair[0]));
    statement.has("SELECT") || statement.tokens.windows(2).any(is_other_call)
}

/// Returns the name at each token, in uppercase, or an empty string. A user variable starts with `@`.
pub(super) fn names(statement: &Statement<'_>) -> Vec<String> {
    let tokens = &statement.tokens;
    (0..tokens.len()).map(|at| mariadb::uppercase_name_at(tokens, at).unwrap_or_default()).collect()
}

/// Returns the names that a statement mentions, other than as the target of an assignment.
fn used_names(statement: &Statement<'_>) -> BTreeSet<String> {
    let mut used = names(statement);
    // A procedure may both read and assign its arguments.
    if statement.word(0) != "CALL" {
        for at in mariadb::assignment_targets(statement) {
            used[at].clear();
        }
    }
    used.into_iter().collect()
}

fn assigned_names(statement: &Statement<'_>) -> Vec<String> {
    let targets = mariadb::assignment_targets(statement).into_iter();
    targets.filter_map(|at| mariadb::uppercase_name_at(&statement.tokens, at)).collect()
}

/// Returns the name of the object that a statement creates for the rest of the session, in uppercase.
pub(super) fn temporary_object(statement: &Statement<'_>) -> Option<String> {
    let words: Vec<_> = statement.tokens.iter().map(identifier_text).collect();
    let header = match words[0] {
        "CREATE" => 1,
        "SELECT" | "WITH" if statement.dialect == Dialect::Postgres => {
            words.windows(2).position(|pair| pair[0] != "INSERT" && pair[1] == "INTO")? + 2
        }
        "DECLARE" if statement.has("HOLD") => return words.get(1).map(|name| name.to_uppercase()),
        "ATTACH" if statement.token_texts().iter().any(|text| *text == "''" || text.contains("memory")) => {
            return words.last().map(|name| name.to_uppercase());
        }
        _ => return None,
    };

    let mut is_temporary = false;
    let mut follows_kind = false;
    for (at, word) in words.iter().enumerate().skip(header) {
        let is_schema = statement.tokens.get(at + 1) == Some(&Token::Symbol(b'.'));
        match &*word.to_uppercase() {
            "TEMP" | "TEMPORARY" if !follows_kind && !is_schema => is_temporary = true,
            "TEMP" if is_schema && statement.dialect == Dialect::Sqlite => is_temporary = true,
            "PG_TEMP" => is_temporary = true,
            "TABLE" | "VIEW" | "SEQUENCE" | "TRIGGER" | "FUNCTION" | "PROCEDURE" | "TYPE"
                if !follows_kind =>
            {
                follows_kind = true;
            }
            "" | "OR" | "REPLACE" | "GLOBAL" | "LOCAL" | "VIRTUAL" | "IF" | "NOT" | "EXISTS" => {}
            _ if is_schema => {}
            name => return is_temporary.then(|| name.to_owned()),
        }
    }
    None
}
