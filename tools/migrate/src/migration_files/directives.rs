//! Directives: the comments that this tool, or another one, treats as instructions.
//!
//! A comment with the prefix of a tool is either understood or rejected. A spelling that the tool itself does not
//! accept is rejected too, because the tool and the author then disagree about what it means.

use super::file_name::Direction;

/// The directive that runs each statement on its own.
pub(super) const NO_TRANSACTION: &str = "-- sequor: no transaction";
/// The directive that makes `${name}` and `{{ .name }}` literal text.
pub(super) const NO_PLACEHOLDERS: &str = "-- sequor: no placeholders";
/// The words with which tools and people label a down script.
pub(super) const DOWN_WORDS: [&str; 7] =
    ["down", "downs", "downgrade", "undo", "rollback", "revert", "reverse"];
const UP_WORDS: [&str; 3] = ["up", "ups", "upgrade"];

const MIN_VERSION_PHRASE: &str = "no instance below";
const TERN_SEPARATOR: &str = "---- create above / drop below ----";

/// The prefixes of directives, each with the advice for a directive that is not understood. The first match counts.
const ADVICE_BY_PREFIX: &[(&str, &str)] = &[
    ("+goose envsub", "environment variables are not substituted: write their values, and remove this line"),
    ("+goose", "write `-- +goose` with Up, Down, StatementBegin, StatementEnd or NO TRANSACTION, unindented"),
    ("+migrate", "write exactly `-- +migrate` with Up, Down, StatementBegin or StatementEnd, unindented"),
    ("migrate:", "write exactly `-- migrate:up` or `-- migrate:down`, optionally with `transaction:false`"),
    ("atlas:txtar", "keep only the SQL of migration.sql, and rewrite each check as a statement that fails"),
    (
        "atlas:checkpoint",
        "list this file in sequor.ignore, or remove this line and the scripts that the checkpoint replaces",
    ),
    ("atlas:delimiter", "remove this line, and end each statement with a semicolon"),
    ("atlas:", "only `txmode none`, `txmode file`, `nolint` and `sum ignore` are supported: use plain SQL"),
    ("tern:", "write exactly `---- tern: disable-tx ----`"),
    ("create above", "write exactly `---- create above / drop below ----`"),
    ("liquibase formatted", "give each changeset its own file, without Liquibase's comments"),
    ("flyway:", "put the setting into a file with the script's name and the suffix .conf"),
    ("sequor:", "write `-- sequor: no transaction` or `-- sequor: no placeholders`"),
];

/// The tool whose markers divide a file into an up section and a down section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SectionSyntax {
    Goose,
    SqlMigrate,
    Dbmate,
    Tern,
    NodePgMigrate,
}

impl SectionSyntax {
    /// Returns the text of a file with two empty sections.
    pub(crate) fn empty_file(self) -> String {
        let (up, down) = match self {
            Self::Goose => ("-- +goose Up", "-- +goose Down"),
            Self::SqlMigrate => ("-- +migrate Up", "-- +migrate Down"),
            Self::Dbmate => ("-- migrate:up", "-- migrate:down"),
            Self::Tern => ("", TERN_SEPARATOR),
            Self::NodePgMigrate => ("-- Up Migration", "-- Down Migration"),
        };
        format!("{up}\n\n{down}\n")
    }
}

/// The meaning of one comment line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Directive<'a> {
    /// The start of a section.
    Section {
        syntax: SectionSyntax,
        direction: Direction,
        no_transaction: bool,
    },
    /// The end of a statement, which then needs no semicolon.
    StatementEnd,
    NoTransaction,
    NoPlaceholders,
    MinAppVersion(u64),
    /// The names of scripts that must run earlier, separated by whitespace.
    Depends(&'a str),
}

impl<'a> Directive<'a> {
    /// Parses a line. Returns `None` for SQL, for an ordinary comment, and for a directive without an effect.
    ///
    /// # Errors
    /// Returns advice if the line looks like a directive, but is not understood.
    pub(super) fn parse(line: &'a str) -> Result<Option<Self>, &'static str> {
        const REQUIRES_ADVICE: &str = "write for example `-- requires: no instance below 42`";

        let line = line.trim_end();
        let Some(comment) = line.trim_start().strip_prefix("--") else {
            // Ignoring a misplaced requirement would let the script break running instances.
            let is_misplaced = line.to_ascii_lowercase().contains(MIN_VERSION_PHRASE);
            return if is_misplaced { Err(REQUIRES_ADVICE) } else { Ok(None) };
        };
        if let Some(section) = Self::parse_section_marker(line) {
            return Ok(Some(section));
        }
        if let Some(names) =
            comment.trim().strip_prefix("depends").and_then(|rest| rest.trim().strip_prefix(':'))
        {
            return Ok(Some(Self::Depends(names)));
        }

        let text = comment.trim_matches(['-', ' ', '\t']).to_ascii_lowercase();
        let words: Vec<_> = text.split([' ', '\t', ':']).filter(|word| !word.is_empty()).collect();
        match words[..] {
            ["sequor" | "+goose", "no", "transaction"]
            | ["no-transaction", ..]
            | ["atlas", "txmode", "none"]
            | ["tern", "disable-tx"]
            | ["transactional", "false"] => Ok(Some(Self::NoTransaction)),
            ["sequor", "no", "placeholders"] => Ok(Some(Self::NoPlaceholders)),
            ["+goose" | "+migrate", "statementend"] => Ok(Some(Self::StatementEnd)),
            ["requires", "no", "instance", "below", version] => {
                version.parse().map(|version| Some(Self::MinAppVersion(version))).or(Err(REQUIRES_ADVICE))
            }

            ["+goose" | "+migrate", "statementbegin"]
            | ["+goose", "envsub", "off"]
            | ["atlas", "txmode", "file"]
            | ["atlas", "nolint", ..]
            | ["atlas", "sum", "ignore"]
            | ["transactional", "true"] => Ok(None),
            // This is a sentence, such as "Migrate: copy the old rows".
            ["migrate", word, ..] if text.starts_with("migrate: ") && !matches!(word, "up" | "down") => {
                Ok(None)
            }

            ["no", "transaction"] | ["notransaction" | "no_transaction"] | ["transaction", "false"] => {
                Err("write `-- sequor: no transaction`")
            }
            ["transactional", _] if text.contains(':') => Err("write `true` or `false`"),
            ["changeset", _, _, ..] if text.split_whitespace().nth(1).is_some_and(is_changeset_id) => {
                Err("give each changeset its own file, without Liquibase's comments")
            }
            ["requires", ..]
                if text.starts_with("requires:") && (text.contains("instance") || text.contains("below")) =>
            {
                Err(REQUIRES_ADVICE)
            }
            _ if text.contains(MIN_VERSION_PHRASE) => Err(REQUIRES_ADVICE),
            ["flyway", ..] if text.starts_with("flyway: ") && !text.contains('=') => Ok(None),
            _ => match ADVICE_BY_PREFIX.iter().find(|(prefix, _)| text.starts_with(prefix)) {
                Some((_, advice)) => Err(advice),
                None => Ok(None),
            },
        }
    }

    /// Parses a comment line as a section marker, as strictly as its tool does.
    fn parse_section_marker(line: &str) -> Option<Self> {
        let section = |syntax, direction: &str, no_transaction| {
            let direction = match &*direction.to_ascii_lowercase() {
                "up" | "migrate:up" => Direction::Up,
                "down" | "migrate:down" => Direction::Down,
                _ => return None,
            };
            Some(Self::Section { syntax, direction, no_transaction })
        };

        let words: Vec<_> = line.trim_start_matches(['-', ' ', '\t']).split_whitespace().collect();
        let starts_with =
            |word| line.strip_prefix("--").is_some_and(|rest| rest.trim_start().starts_with(word));
        match &words[..] {
            _ if line.contains(TERN_SEPARATOR) => section(SectionSyntax::Tern, "down", false),
            ["+goose", direction] if starts_with("+goose") => section(SectionSyntax::Goose, direction, false),
            ["+migrate", direction @ ("Up" | "Down"), options @ ..]
                if line.starts_with("-- +migrate ") && matches!(options, [] | ["notransaction"]) =>
            {
                section(SectionSyntax::SqlMigrate, direction, !options.is_empty())
            }
            [direction @ ("migrate:up" | "migrate:down"), options @ ..]
                if starts_with("migrate:")
                    && matches!(options, [] | ["transaction:true" | "transaction:false"]) =>
            {
                section(SectionSyntax::Dbmate, direction, options == ["transaction:false"])
            }
            // node-pg-migrate would also split at a sentence, such as "Down migration is not needed".
            [direction, noun, rest @ ..]
                if noun.to_ascii_lowercase().starts_with("migration")
                    && !rest.concat().contains(char::is_alphanumeric) =>
            {
                section(SectionSyntax::NodePgMigrate, direction, false)
            }
            _ => None,
        }
    }
}

/// Returns whether `word` has the form `author:id`.
fn is_changeset_id(word: &str) -> bool {
    word.trim_matches(':').contains(':')
}

/// Returns whether a comment looks like the heading of an up section.
pub(crate) fn resembles_up_marker(comment: &str) -> bool {
    resembles_marker(comment, &UP_WORDS)
}

/// Returns whether a comment looks like the heading of a down section.
pub(crate) fn resembles_down_marker(comment: &str) -> bool {
    resembles_marker(comment, &DOWN_WORDS) || comment.to_ascii_lowercase().contains("drop below")
}

fn resembles_marker(comment: &str, directions: &[&str]) -> bool {
    const FILLER_WORDS: [&str; 16] = [
        "",
        "goose",
        "migrate",
        "migration",
        "migrations",
        "script",
        "section",
        "sql",
        "start",
        "begin",
        "here",
        "below",
        "above",
        "the",
        "this",
        "changes",
    ];

    let text = comment.trim_end().to_ascii_lowercase().replace("roll back", "rollback");
    let words = text.split(|letter: char| !letter.is_alphanumeric());
    let words: Vec<_> = words.filter(|word| !FILLER_WORDS.contains(word)).collect();
    match words[..] {
        // This is a disabled statement, such as `-- ROLLBACK;`.
        ["rollback", ..] if text.ends_with(';') => false,
        [word] => directions.contains(&word),
        // A description or an option follows, as in `-- DOWN: drops the table`.
        [word @ ("up" | "down"), ..] => directions.contains(&word),
        [word, ..] if directions.contains(&word) => {
            text.split_once(word).is_some_and(|(_, rest)| rest.trim_start().starts_with([':', '(']))
        }
        // The prefix is misspelt or unknown, as in `-- +gose Down`.
        [_, word] => directions.contains(&word) && text.contains(['+', ':', '@', '(']),
        _ => false,
    }
}

/// The directives that control how a published script runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScriptDirectives {
    /// Whether each statement runs on its own.
    pub(crate) no_transaction: bool,
    /// Whether text that looks like a placeholder is literal.
    pub(crate) no_placeholders: bool,
    /// The minimum application version: no older instance may be running.
    pub(crate) min_app_version: Option<u64>,
}

impl ScriptDirectives {
    /// Collects the directives of an up script or a down script.
    pub(crate) fn parse(script: &str) -> Self {
        let mut directives = Self::default();
        let comments = script.lines().filter(|line| line.trim_start().starts_with("--"));
        for directive in comments.filter_map(|line| Directive::parse(line).ok().flatten()) {
            match directive {
                Directive::NoTransaction => directives.no_transaction = true,
                Directive::Section { no_transaction, .. } => directives.no_transaction |= no_transaction,
                Directive::NoPlaceholders => directives.no_placeholders = true,
                Directive::MinAppVersion(version) => {
                    directives.min_app_version = directives.min_app_version.max(Some(version));
                }
                Directive::StatementEnd | Directive::Depends(_) => {}
            }
        }
        directives
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_are_parsed_from_comment_lines() {
        let directives = ScriptDirectives::parse(
            "-- sequor: no transaction\n-- requires: no instance below 42\nSELECT 1;",
        );
        assert!(directives.no_transaction);
        assert_eq!(directives.min_app_version, Some(42));
        assert_eq!(ScriptDirectives::parse("SELECT 1 -- no-transaction"), ScriptDirectives::default());
    }

    #[test]
    fn misspelt_directives_are_rejected() {
        for line in [
            "-- requires: no instance below v42",
            "-- require: no instance below 42",
            "\u{200b}-- requires: no instance below 42",
            "/* requires: no instance below 42 */",
            "-- sequor: no transactions",
            "-- no transaction",
            "--+migrate Down",
            "-- +migrate Up notx",
            " -- +goose Down",
            "-- migrate: down",
            "-- MIGRATE:DOWN",
            "--- create above / drop below ---",
            "--changeset shop:1",
        ] {
            assert!(Directive::parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn headings_resemble_a_down_marker_and_sentences_do_not() {
        for line in [
            "-- Down",
            "-- ==== ROLLBACK ====",
            "/* +goose Down */",
            "-- +gose Down",
            "-- //@UNDO",
            "# --- !Downs",
            "-- DOWN: drops the table",
            "-- ROLLBACK: removes the rows",
            "-- Rollback (run manually)",
            "-- Undo the changes",
            "-- Down Migration (run manually)",
        ] {
            assert!(resembles_down_marker(line), "{line}");
        }

        for line in [
            "-- round down",
            "-- Requires: PostgreSQL 13",
            "-- Flyway: adds a row",
            "-- ROLLBACK;",
            "-- Revert the default of 0007",
            "-- Migrate: copy the rows",
        ] {
            assert!(!resembles_down_marker(line), "{line}");
            assert_eq!(Directive::parse(line), Ok(None), "{line}");
        }
    }
}
