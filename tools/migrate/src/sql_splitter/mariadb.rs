//! Classifies statements for MariaDB and MySQL. Most DDL statements commit implicitly, so they run standalone (outside
//! a transaction). After a crash, their outcome is determined from the definitions of the tables that they name.
//!
//! A runner that resumes after a crash has a new connection, so it replays the script's session settings. A script is
//! rejected if its later statements need other session state: a temporary table, or a variable that holds data.

use super::{Dialect, OutcomeCheck, SqlError, Statement, Token, split_statements, unquoted_word};

/// The keywords that start a compound statement.
pub(super) const COMPOUND_KEYWORDS: [&str; 7] = ["BEGIN", "IF", "CASE", "LOOP", "WHILE", "REPEAT", "FOR"];

/// A database object that has a definition, such as a table or a trigger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SchemaObject {
    pub(crate) kind: ObjectKind,
    /// `None` for the connection's default database.
    pub(crate) schema: Option<String>,
    /// The object's name, in lowercase.
    pub(crate) name: String,
}

/// The kind of a database object, which determines where its definition is looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectKind {
    /// A table or a view.
    Table,
    Routine,
    Trigger,
    Event,
    Database,
}

/// Returns the outcome check for a statement that commits implicitly, or `None` if it can run in a transaction.
pub(super) fn standalone_outcome_check(tokens: &[Token]) -> Option<OutcomeCheck> {
    let words: Vec<&str> = tokens.iter().map(unquoted_word).collect();
    let at = |number: usize| words.get(number).copied().unwrap_or("");
    match at(0) {
        "SET" if at(1) == "PASSWORD" || (at(1) == "DEFAULT" && at(2) == "ROLE") => {
            Some(OutcomeCheck::Idempotent)
        }
        // SET STATEMENT … FOR wraps another statement.
        "SET" if at(1) == "STATEMENT" => Some(OutcomeCheck::Unverifiable),
        "SELECT" | "INSERT" | "UPDATE" | "DELETE" | "REPLACE" | "WITH" | "VALUES" | "SET" | "USE" | "DO"
        | "SHOW" | "DESC" | "DESCRIBE" | "EXPLAIN" | "PREPARE" | "DEALLOCATE" | "SAVEPOINT" | "RELEASE"
        | "ROLLBACK" | "LOAD" => None,
        "" if tokens[0] == Token::Symbol(b'(') => None,
        "CREATE" | "DROP" if at(1) == "TEMPORARY" => None,
        "CREATE" => Some(outcome_check_for_create(tokens, &words)),
        "DROP" => {
            Some(find_object_kind(&words).map_or(OutcomeCheck::NonAtomic, |(at, kind)| match words[at] {
                "INDEX" => outcome_check_for_tables(tokens, "ON", false),
                _ => outcome_check_for_objects(kind, parse_object_names(&tokens[at + 1..])),
            }))
        }
        "ALTER" => Some(outcome_check_for_alter(tokens, &words)),
        "RENAME" if at(1) == "TABLE" => Some(outcome_check_for_tables(tokens, at(1), true)),
        "ANALYZE" | "OPTIMIZE" | "CHECK" | "REPAIR" | "FLUSH" | "GRANT" | "UNLOCK" => {
            Some(OutcomeCheck::Idempotent)
        }
        // These statements are not atomic: changes made before an error are kept.
        "CALL" | "REVOKE" | "LOCK" => Some(OutcomeCheck::NonAtomic),
        word if COMPOUND_KEYWORDS.contains(&word) => Some(OutcomeCheck::NonAtomic),
        // Other statements cannot be verified or safely repeated. For example, repeating TRUNCATE could delete rows
        // that were written in the meantime.
        _ => Some(OutcomeCheck::Unverifiable),
    }
}

/// Returns whether a statement controls when other statements commit.
pub(super) fn controls_transactions(tokens: &[Token]) -> bool {
    let has = |wanted| tokens.iter().any(|token| unquoted_word(token) == wanted);
    unquoted_word(&tokens[0]) == "XA"
        || (unquoted_word(&tokens[0]) == "SET" && (has("AUTOCOMMIT") || has("COMPLETION_TYPE")))
}

/// Returns the position and the kind of the first object keyword in a statement.
fn find_object_kind(words: &[&str]) -> Option<(usize, ObjectKind)> {
    words.iter().enumerate().find_map(|(at, word)| {
        let kind = match *word {
            "TABLE" | "VIEW" | "INDEX" | "SEQUENCE" => ObjectKind::Table,
            "PROCEDURE" | "FUNCTION" => ObjectKind::Routine,
            "TRIGGER" => ObjectKind::Trigger,
            "EVENT" => ObjectKind::Event,
            "DATABASE" | "SCHEMA" => ObjectKind::Database,
            _ => return None,
        };
        Some((at, kind))
    })
}

fn outcome_check_for_create(tokens: &[Token], words: &[&str]) -> OutcomeCheck {
    // Without a known object keyword, the statement may be partly applied. For example, CREATE USER can create several
    // users at once.
    let Some((at, kind)) = find_object_kind(words) else { return OutcomeCheck::NonAtomic };
    match words[at] {
        "INDEX" => outcome_check_for_tables(tokens, "ON", false),
        // CREATE OR REPLACE is idempotent for a definition, but a table loses its rows.
        "TABLE" | "SEQUENCE" if words[1] == "OR" => OutcomeCheck::Unverifiable,
        _ if words[1] == "OR" => OutcomeCheck::Idempotent,
        _ => outcome_check_for_objects(
            kind,
            parse_object_names(&tokens[at + 1..]).into_iter().take(1).collect(),
        ),
    }
}

fn outcome_check_for_alter(tokens: &[Token], words: &[&str]) -> OutcomeCheck {
    let has = |word| words.contains(&word);
    match find_object_kind(words) {
        Some((at, ObjectKind::Table)) if words[at] == "TABLE" => {
            // These clauses change rows without changing the table's definition, so the definition cannot show whether
            // they were applied.
            if ["EXCHANGE", "TRUNCATE", "IMPORT", "DISCARD"].into_iter().any(has) {
                return OutcomeCheck::Unverifiable;
            }

            let mut all: Vec<_> = parse_object_names(&tokens[at + 1..]).into_iter().take(1).collect();
            let renamed = words.iter().position(|word| *word == "RENAME").map(|at| at + 1);
            if let Some(to) =
                renamed.filter(|to| !matches!(words.get(*to), Some(&("COLUMN" | "INDEX" | "KEY"))))
            {
                all.extend(parse_object_names(&tokens[to..]).into_iter().take(1));
            }
            outcome_check_for_objects(ObjectKind::Table, all)
        }
        Some(_) if !has("RENAME") && !has("SEQUENCE") => OutcomeCheck::Idempotent,
        _ => OutcomeCheck::Unverifiable,
    }
}

fn outcome_check_for_tables(tokens: &[Token], word: &str, is_list: bool) -> OutcomeCheck {
    let at =
        tokens.iter().position(|token| *token == Token::Word(word.into())).map_or(tokens.len(), |at| at + 1);
    let all = parse_object_names(&tokens[at..]).into_iter();
    outcome_check_for_objects(ObjectKind::Table, all.take(if is_list { usize::MAX } else { 1 }).collect())
}

fn outcome_check_for_objects(kind: ObjectKind, names: Vec<(Option<String>, String)>) -> OutcomeCheck {
    if names.is_empty() {
        OutcomeCheck::Unverifiable
    } else {
        OutcomeCheck::Definitions(
            names.into_iter().map(|(schema, name)| SchemaObject { kind, schema, name }).collect(),
        )
    }
}

/// Parses the leading list of object names, separated by commas or TO.
pub(super) fn parse_object_names(tokens: &[Token]) -> Vec<(Option<String>, String)> {
    let is_skipped = |token: &&Token| matches!(unquoted_word(token), "IF" | "NOT" | "EXISTS" | "TO" | "AS");
    let mut rest = tokens.iter().skip_while(is_skipped).peekable();
    let name = |token: Option<&Token>| match token {
        Some(Token::Word(name) | Token::Quoted(name)) => Some(name.to_lowercase()),
        _ => None,
    };

    let mut all = Vec::new();
    while let Some(first) = name(rest.next()) {
        all.push(match rest.next_if_eq(&&Token::Symbol(b'.')) {
            Some(_) => (Some(first), name(rest.next()).unwrap_or_default()),
            None => (None, first),
        });
        if rest.next_if(|token| **token == Token::Symbol(b',') || unquoted_word(token) == "TO").is_none() {
            break;
        }
    }
    all
}

/// Returns the name at token `at` in uppercase, with a leading `@` for a user variable.
pub(super) fn uppercase_name_at(tokens: &[Token], at: usize) -> Option<String> {
    let (Token::Word(name) | Token::Quoted(name)) = &tokens[at] else { return None };
    let is_sign = |back: usize| at >= back && tokens[at - back] == Token::Symbol(b'@');
    let mark = if is_sign(1) && !is_sign(2) { "@" } else { "" };
    Some(format!("{mark}{}", name.to_uppercase()))
}

/// Returns whether this statement changes a session setting, which a runner must replay when it resumes on a new
/// connection.
pub(super) fn is_session_setting(statement: &Statement<'_>) -> bool {
    match (statement.word(0), statement.word(1)) {
        ("SET", "TRANSACTION" | "GLOBAL" | "STATEMENT" | "PASSWORD" | "DEFAULT" | "INSERT_ID") => false,
        (first, _) => matches!(first, "SET" | "USE" | "PREPARE" | "DEALLOCATE"),
    }
}

/// Returns the token positions of the user variables and prepared statements that a statement may assign.
pub(super) fn assignment_targets(statement: &Statement<'_>) -> Vec<usize> {
    if statement.dialect != Dialect::Mariadb || matches!(statement.word(0), "CREATE" | "ALTER") {
        return Vec::new();
    }

    let tokens = &statement.tokens;
    let is_symbol = |at: usize, symbol| tokens.get(at) == Some(&Token::Symbol(symbol));
    let mut targets = Vec::new();
    for at in 1..tokens.len() {
        let is_variable = at >= 2 && is_symbol(at - 1, b'@') && !is_symbol(at - 2, b'@');
        let is_assigned = is_variable
            && (statement.word(0) == "CALL"
                || is_symbol(at + 1, b':')
                || matches!(statement.word(at - 2), "SET" | "INTO")
                || (is_symbol(at - 2, b',')
                    && (is_symbol(at + 1, b'=') || targets.last().is_some_and(|last| last + 3 == at))));
        if is_assigned || (at == 1 && statement.word(0) == "PREPARE") {
            targets.push(at);
        }
    }
    targets
}

/// Returns whether a statement changes a setting that is fixed once a transaction has started.
pub(super) fn must_precede_transaction(statement: &Statement<'_>) -> bool {
    let settings = [
        "TRANSACTION",
        "TX_ISOLATION",
        "TRANSACTION_ISOLATION",
        "SQL_LOG_BIN",
        "BINLOG_FORMAT",
        "GTID_DOMAIN_ID",
        "SKIP_REPLICATION",
        "WSREP_ON",
    ];
    let is_assigned = |at: usize| {
        uppercase_name_at(&statement.tokens, at).is_some_and(|name| settings.contains(&&*name))
            && (matches!(statement.word(at + 1), "ISOLATION" | "READ")
                || matches!(statement.tokens.get(at + 1), Some(Token::Symbol(b'=' | b':'))))
    };
    statement.word(0) == "SET" && (1..statement.tokens.len()).any(is_assigned)
}

/// Splits a part into the settings that must precede its transaction, and the other statements.
///
/// # Errors
/// Returns [`SqlError::UnterminatedComment`] if a block comment has no end.
pub(crate) fn split_preamble(sql: &str) -> Result<(String, String), SqlError> {
    let statements = split_statements(sql, Dialect::Mariadb)?;
    let last = statements.iter().take_while(|statement| must_precede_transaction(statement)).last();
    let (preamble, body) = sql.split_at(last.map_or(0, |last| last.offset + last.text.len()));
    Ok((preamble.to_owned(), body.to_owned()))
}

/// Returns the statements of a standalone part. Only a part that starts with `LOCK TABLES` has several.
///
/// # Errors
/// Returns [`SqlError::UnterminatedComment`] if a block comment has no end.
pub(crate) fn split_standalone_part(sql: &str) -> Result<Vec<&str>, SqlError> {
    let statements = split_statements(sql, Dialect::Mariadb)?;
    if statements.first().is_none_or(|first| first.word(0) != "LOCK") {
        return Ok(vec![sql]);
    }
    // A script may leave the unlocking to the end of its session.
    Ok(statements.iter().map(|statement| statement.text).chain(["UNLOCK TABLES"]).collect())
}

/// Returns all names and keywords in `sql`, in uppercase, and the number of statements.
pub(crate) fn words_and_statement_count(sql: &str) -> (Vec<String>, usize) {
    let all = split_statements(sql, Dialect::Mariadb).unwrap_or_default();
    let words = |tokens: &[Token]| {
        (0..tokens.len()).filter_map(|at| uppercase_name_at(tokens, at)).collect::<Vec<_>>()
    };
    (all.iter().flat_map(|statement| words(&statement.tokens)).collect(), all.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql_splitter::{ScriptPart, session_setting_statements, split_script};

    fn split_parts(script: &str) -> Result<Vec<ScriptPart>, SqlError> {
        split_script(script, false, Dialect::Mariadb)
    }

    /// Describes the outcome check of a standalone statement: its object names, or the variant name.
    fn describe_outcome_check(script: &str) -> String {
        match &split_parts(script).unwrap()[..] {
            [ScriptPart::Standalone(_, OutcomeCheck::Definitions(all))] => {
                let name = |object: &SchemaObject| {
                    object
                        .schema
                        .iter()
                        .chain([&object.name])
                        .map(String::as_str)
                        .collect::<Vec<_>>()
                        .join(".")
                };
                all.iter().map(name).collect::<Vec<_>>().join(" ")
            }
            [ScriptPart::Standalone(_, trace)] => format!("{trace:?}"),
            other => panic!("{script}: {other:?}"),
        }
    }

    #[test]
    fn implicit_commit_statement_is_standalone_and_names_its_objects() {
        assert_eq!(describe_outcome_check("CREATE TABLE IF NOT EXISTS `Orders` (id int)"), "orders");
        assert_eq!(
            describe_outcome_check("ALTER TABLE shop.orders ADD COLUMN a int, RENAME INDEX a TO b"),
            "shop.orders"
        );
        assert_eq!(describe_outcome_check("ALTER TABLE a ADD b int, RENAME TO c"), "a c");
        assert_eq!(describe_outcome_check("CREATE UNIQUE INDEX i ON t (a)"), "t");
        assert_eq!(describe_outcome_check("DROP TABLE IF EXISTS a, s.b"), "a s.b");
        assert_eq!(describe_outcome_check("RENAME TABLE a TO b, c TO d"), "a b c d");
        assert_eq!(describe_outcome_check("CREATE OR REPLACE VIEW v AS SELECT 1"), "Idempotent");
        assert_eq!(describe_outcome_check("TRUNCATE TABLE t"), "Unverifiable");
        assert_eq!(describe_outcome_check("ALTER TABLE t EXCHANGE PARTITION p WITH TABLE u"), "Unverifiable");
        assert_eq!(
            (&*describe_outcome_check("CALL p()"), &*describe_outcome_check("CREATE USER a, b")),
            ("NonAtomic", "NonAtomic")
        );
        assert_eq!(describe_outcome_check("a_word_of_the_next_version"), "Unverifiable");
    }

    #[test]
    fn dml_between_implicit_commits_runs_in_transactions() {
        let script = "INSERT INTO a VALUES ('it\\'s; # 5'); UPDATE a SET b = 5--3; # a comment;\nCREATE TABLE c (d int); \
             DELETE FROM a";
        let all = split_parts(script).unwrap();
        assert_eq!(all.len(), 3, "{all:?}");
        assert_eq!(all[2], ScriptPart::Transactional("DELETE FROM a".into()));
        assert!(split_parts("SET autocommit = 0").is_err());
    }

    #[test]
    fn end_of_a_routine_body_is_detected_despite_nested_blocks() {
        let body = "CREATE DEFINER=`root`@`localhost` PROCEDURE p() BEGIN IF 1 THEN SELECT 1; END IF; \
                    CASE 1 WHEN 1 THEN SELECT CASE 1 WHEN 1 THEN 2 END; END CASE; END";
        assert_eq!(split_parts(&format!("{body}; SELECT 1")).unwrap().len(), 2);
        assert_eq!(describe_outcome_check(body), "p");
    }

    #[test]
    fn settings_are_replayed_and_other_session_state_is_rejected() {
        let dump =
            "/*!40101 SET @old = @@sql_mode, sql_mode = '' */; CREATE TABLE a (b int); SET sql_mode = @old;";
        let all = split_parts(dump).unwrap();
        assert_eq!(
            session_setting_statements(&all[..1], Dialect::Mariadb),
            ["/*!40101 SET @old = @@sql_mode, sql_mode = '' */"]
        );

        for lost in [
            "SELECT max(id) INTO @x FROM a; CREATE TABLE c (d int); INSERT INTO c VALUES (@x)",
            "CREATE TEMPORARY TABLE t (a int); DROP TABLE b; SELECT * FROM t",
            "INSERT INTO a VALUES (1); DROP TABLE b; INSERT INTO c VALUES (LAST_INSERT_ID())",
        ] {
            assert!(
                split_parts(lost).unwrap_err().to_string().contains("does not last beyond a commit"),
                "{lost}"
            );
            assert!(
                split_parts(&lost.replace("CREATE TABLE c (d int);", "").replace("DROP TABLE b;", ""))
                    .is_ok()
            );
        }
    }
}
