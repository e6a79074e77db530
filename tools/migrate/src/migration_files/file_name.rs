//! The file names of migrations.
//!
//! | tools | names |
//! |---|---|
//! | golang-migrate, sqlx | `0001_name.up.sql`, `0001_name.down.sql` |
//! | Flyway | `V1.2__name.sql`, `U1.2__name.sql`, `R__name.sql` |
//! | Diesel | `2026-01-31-120000_name/up.sql`, `2026-01-31-120000_name/down.sql` |
//! | Prisma | `20260131120000_name/migration.sql` |
//! | yoyo | `0001_name.sql`, `0001_name.rollback.sql` |
//! | all others | `0001_name.sql`, which can have sections |

use sequor_migrate_state::REPEATABLE_PREFIX;
use unicode_normalization::UnicodeNormalization as _;

use super::directives::DOWN_WORDS;

const NO_NUMBER: &str = "a migration's file name must start with a number, such as 0001_create_orders.sql or \
     V1__create_orders.sql";
const CALLBACK: &str = "callbacks are not supported: move the statements into a repeatable script, such as \
     R__grants.sql, or run them separately";
const BASELINE: &str = "baseline scripts are not supported. List it in sequor.ignore, or change its prefix to V and \
     list the scripts that it replaces there";
const NOT_SQL: &str = "this looks like a migration, but only .sql files can run. Rewrite it in SQL or, if no \
     database needs it, list it in sequor.ignore";
const UNKNOWN_DOWN_SUFFIX: &str = "this looks like a down script, but would run as an up script: name it \
     NAME.down.sql, beside NAME.sql or NAME.up.sql";

/// Whether SQL applies or reverts a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Up,
    Down,
}

/// The parsed name of a migration file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FileName {
    /// The name under which the script is published.
    pub(super) script_name: String,
    /// `None` if the name has no direction. Only such a file can contain both.
    pub(super) direction: Option<Direction>,
}

impl FileName {
    /// Parses a file name. Returns `None` for a file that no tool runs, such as a README.
    ///
    /// # Errors
    /// Returns the reason if another tool would run the file, but this one cannot.
    pub(super) fn parse(file: &str) -> Result<Option<Self>, &'static str> {
        let (stem, extension) = file.rsplit_once('.').unwrap_or((file, ""));
        if is_backup_or_documentation(file) {
            return Ok(None);
        }
        if is_callback(stem) {
            return Err(CALLBACK);
        }
        if !extension.eq_ignore_ascii_case("sql") {
            return check_other_file(stem, extension).map(|()| None);
        }

        let (stem, direction) = match stem.rsplit_once('.') {
            Some((stem, "up")) => (stem, Some(Direction::Up)),
            Some((stem, "down" | "rollback")) => (stem, Some(Direction::Down)),
            _ => (stem, None),
        };
        if stem.to_ascii_lowercase().split('.').skip(1).any(|part| DOWN_WORDS.contains(&part)) {
            return Err(UNKNOWN_DOWN_SUFFIX);
        }

        let name = if flyway_version(stem, 'U').is_some() {
            Self { script_name: stem.replacen('U', "V", 1), direction: Some(Direction::Down) }
        } else if is_flyway_name(stem) {
            Self { script_name: stem.to_owned(), direction: direction.or(Some(Direction::Up)) }
        } else if script_version(stem).is_some() {
            Self { script_name: stem.to_owned(), direction }
        } else {
            return Err(if flyway_version(stem, 'B').is_some() { BASELINE } else { NO_NUMBER });
        };
        Ok(Some(name))
    }
}

/// Returns whether no tool reads this file.
pub(super) fn is_backup_or_documentation(file: &str) -> bool {
    file.starts_with("README")
        || ["~", ".bak", ".orig", ".md", ".pyc"].iter().any(|suffix| file.ends_with(suffix))
}

/// Returns whether a file is a callback of Flyway, such as `afterMigrate`, or a hook of yoyo.
fn is_callback(stem: &str) -> bool {
    let event = stem.strip_prefix("before").or(stem.strip_prefix("after"));
    event.is_some_and(|event| event.starts_with(char::is_uppercase)) || stem.starts_with("post-apply")
}

/// Checks that a file without the extension `.sql` is no migration in another language.
fn check_other_file(stem: &str, extension: &str) -> Result<(), &'static str> {
    let is_migration = match (stem.rsplit_once('.').map(|(_, suffix)| suffix), extension) {
        // golang-migrate accepts any extension after the direction.
        (Some("up" | "down"), _) => true,
        (Some("sql"), "conf") | (_, "json" | "csv" | "txt") => false,
        (_, "go") if stem.ends_with("_test") => false,
        // The migrations of yoyo need no number.
        (_, "py") => stem != "__init__",
        _ => script_version(stem).is_some() || is_flyway_name(stem),
    };
    if is_migration { Err(NOT_SQL) } else { Ok(()) }
}

/// Returns whether a script is named as in Flyway.
pub(crate) fn is_flyway_name(script: &str) -> bool {
    script.starts_with(REPEATABLE_PREFIX) || flyway_version(script, 'V').is_some()
}

/// Parses the version of `V1_2__name`. Two underscores precede the name, and one separates the components.
fn flyway_version(script: &str, prefix: char) -> Option<Vec<u64>> {
    parse_version(script.strip_prefix(prefix)?.split("__").next()?)
}

/// Returns the components of the version number at the start of a script's name.
pub(crate) fn script_version(script: &str) -> Option<Vec<u64>> {
    if script.starts_with('V') {
        return flyway_version(script, 'V');
    }

    // Diesel writes a date with hyphens, and stores the version without them.
    let is_date = starts_with_date(script);
    let number = script.chars().take_while(|letter| letter.is_ascii_digit() || is_date && *letter == '-');
    let digits: String = number.filter(char::is_ascii_digit).collect();
    // A date and time has 14 digits. The time can be missing, and a counter can follow.
    let length = if is_date { 14 } else { digits.len() };
    let digits = format!("{digits:0<length$}");
    let (first, counter) = digits.split_at(length);
    Some([Some(first.parse().ok()?), counter.parse().ok()].into_iter().flatten().collect())
}

/// Returns whether a script's name starts with a date, as in `2026-01-31-120000_name`.
pub(crate) fn starts_with_date(script: &str) -> bool {
    let fields = script.split(['_', '.']).next().unwrap_or_default().split('-').take(3);
    fields.filter(|field| field.parse::<u16>().is_ok()).map(str::len).eq([4, 2, 2])
}

/// Parses a version number in the formats of other tools: 7, 0007 or 1.2.
pub(crate) fn parse_version(text: &str) -> Option<Vec<u64>> {
    text.split(['.', '_']).map(|part| part.parse().ok()).collect()
}

/// Removes the trailing zeros of a version, because the versions 1 and 1.0 are equal.
pub(crate) fn normalize_version(mut version: Vec<u64>) -> Vec<u64> {
    while version.len() > 1 && version.last() == Some(&0) {
        version.pop();
    }
    version
}

/// Normalizes a script name to Unicode NFC. macOS writes `ö` as two code points, and other systems as one.
pub(crate) fn normalize_name(text: &str) -> String {
    text.nfc().collect()
}
