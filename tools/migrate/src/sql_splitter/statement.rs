//! Finds the statements of a script. A semicolon ends a statement, except in the body of a routine, a trigger or a
//! compound statement. For MariaDB, the `DELIMITER` command of its shell defines another terminator.

use super::{Dialect, SqlError, Token, mariadb::COMPOUND_KEYWORDS, next_token, unquoted_word};

/// A statement with its line number and its tokens.
pub(crate) struct Statement<'a> {
    pub(crate) text: &'a str,
    /// The byte offset of `text` in the script.
    pub(super) offset: usize,
    pub(super) line_number: usize,
    pub(super) tokens: Vec<Token>,
    pub(super) dialect: Dialect,
}

impl Statement<'_> {
    /// Returns the token `at` if it is an unquoted word, or else an empty string.
    pub(super) fn word(&self, at: usize) -> &str {
        self.tokens.get(at).map_or("", unquoted_word)
    }

    pub(super) fn starts_with(&self, words: &[&str]) -> bool {
        words.iter().enumerate().all(|(at, word)| self.word(at) == *word)
    }

    pub(super) fn has(&self, word: &str) -> bool {
        self.tokens.iter().any(|token| unquoted_word(token) == word)
    }

    pub(super) fn writes_rows(&self) -> bool {
        matches!(self.word(0), "INSERT" | "UPDATE" | "DELETE" | "REPLACE" | "MERGE" | "WITH" | "LOAD")
    }

    /// Returns each token as it is written.
    pub(super) fn token_texts(&self) -> Vec<&str> {
        let mut texts = Vec::new();
        let mut at = 0;
        while at < self.text.len()
            && let Ok((end, token)) = next_token(self.text, at, self.dialect)
        {
            texts.extend(token.map(|_| &self.text[at..end]));
            at = end;
        }
        texts
    }

    /// Returns the error that rejects this statement.
    pub(super) fn unsupported(&self, advice: &str) -> SqlError {
        let words: Vec<_> = self.text.split_whitespace().take(12).collect();
        SqlError::Unsupported {
            statement: words.join(" ").chars().take(100).collect(),
            advice: advice.to_owned(),
        }
    }
}

/// Splits a script into statements, without their terminators.
///
/// # Errors
/// Returns [`SqlError::UnterminatedComment`] if a block comment has no end.
pub(crate) fn split_statements(script: &str, dialect: Dialect) -> Result<Vec<Statement<'_>>, SqlError> {
    let mut all = Vec::new();
    let mut delimiter = None;
    let mut at = 0;
    // Count lines incrementally: recounting from the start for each statement would take minutes for a long script.
    let mut line_number = 1;
    let mut counted = 0;
    while at < script.len() {
        let (end, token) = next_token(script, at, dialect)?;
        let Some(token) = token else {
            at = end;
            continue;
        };

        if dialect == Dialect::Mariadb
            && unquoted_word(&token) == "DELIMITER"
            && let Some(line) = script[end..].lines().next()
            && let Some(argument) = line.split_whitespace().next()
        {
            delimiter =
                Some(argument.trim_matches(['\'', '"', '`'])).filter(|text| !matches!(*text, "" | ";"));
            at = end + line.len();
            continue;
        }

        line_number += script[counted..at].matches('\n').count();
        counted = at;
        let (tokens, end, terminator) = scan_statement(script, at, delimiter, dialect)?;
        if !tokens.is_empty() {
            all.push(Statement {
                text: script[at..end].trim_end(),
                offset: at,
                line_number,
                tokens,
                dialect,
            });
        }
        at = end + terminator.len();
    }
    Ok(all)
}

/// Scans the statement that starts at the byte offset `at`. Returns its tokens, its end, and its terminator.
fn scan_statement<'a>(
    script: &str,
    mut at: usize,
    delimiter: Option<&'a str>,
    dialect: Dialect,
) -> Result<(Vec<Token>, usize, &'a str), SqlError> {
    let mut tokens = Vec::new();
    // The open BEGIN and CASE blocks, in which a semicolon does not end the statement.
    let mut open = Vec::new();
    // Whether the outermost block is of another kind, such as IF. Only a custom delimiter ends such a statement.
    let mut needs_delimiter = false;
    while at < script.len() {
        if let Some(delimiter) = delimiter.filter(|delimiter| script[at..].starts_with(delimiter)) {
            return Ok((tokens, at, delimiter));
        }
        if script[at..].starts_with(';') && open.is_empty() && !needs_delimiter {
            return Ok((tokens, at, ";"));
        }

        let (end, token) = next_token(script, at, dialect)?;
        at = end;
        // The marker of an executable comment is not part of the statement.
        let Some(token) = token.filter(|token| !tokens.is_empty() || *token != Token::Symbol(b'!')) else {
            continue;
        };

        // `END IF` and similar keywords close kinds of block that `open` does not track.
        let ends_other = || {
            let next = script[end..].trim_start().split(|ch: char| !ch.is_alphanumeric() && ch != '_').next();
            let next = next.unwrap_or_default().to_ascii_uppercase();
            dialect == Dialect::Mariadb && matches!(&*next, "IF" | "LOOP" | "WHILE" | "REPEAT" | "FOR")
        };
        let previous = tokens.last().map_or("", unquoted_word);
        // A column can be named END too, so END closes a body only at the start of a statement.
        let is_at_start =
            tokens.last() == Some(&Token::Symbol(b';')) || matches!(previous, "BEGIN" | "ATOMIC");
        match unquoted_word(&token) {
            "BEGIN" if has_body(&tokens, dialect) => open.push("BEGIN"),
            "ATOMIC" if tokens.len() == 2 && previous == "NOT" => open.push("BEGIN"),
            "CASE" if !open.is_empty() && previous != "END" => open.push("CASE"),
            "END" if !ends_other() && (open.last() == Some(&"CASE") || is_at_start) => _ = open.pop(),
            "THEN" | "DO" | "LOOP" | "REPEAT" if delimiter.is_some() && open.is_empty() => {
                needs_delimiter |=
                    has_body(&tokens, dialect) || (tokens.is_empty() && unquoted_word(&token) != "DO");
            }
            _ => {}
        }
        tokens.push(token);
    }
    Ok((tokens, script.len(), ""))
}

/// Returns whether the statement that starts with `tokens` can contain other statements.
fn has_body(tokens: &[Token], dialect: Dialect) -> bool {
    // In MariaDB, a DEFINER clause can precede the keyword.
    let mut words = tokens.iter().take(if dialect == Dialect::Mariadb { 12 } else { 6 }).map(unquoted_word);
    match words.next() {
        Some("CREATE" | "ALTER") => words
            .take_while(|word| !matches!(*word, "TABLE" | "VIEW" | "INDEX"))
            .any(|word| matches!(word, "TRIGGER" | "FUNCTION" | "PROCEDURE" | "EVENT")),
        Some(first) => dialect == Dialect::Mariadb && COMPOUND_KEYWORDS.contains(&first),
        None => false,
    }
}
