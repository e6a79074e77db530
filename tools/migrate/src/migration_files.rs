//! Reads a directory of migrations. The file names of other tools are supported, so that no file has to be renamed.
//!
//! | tool | files |
//! |---|---|
//! | golang-migrate, sqlx | `0001_name.up.sql`, `0001_name.down.sql` |
//! | sqlx, refinery | `0001_name.sql`, `V1__name.sql` |
//! | goose, dbmate | `0001_name.sql` with `-- +goose Up`, `-- +goose Down`; `-- migrate:up`, `-- migrate:down` |
//! | Flyway | `V1.2__name.sql`, `U1.2__name.sql` |
//! | Diesel | `2026-01-31-120000_name/up.sql`, `2026-01-31-120000_name/down.sql` |
//! | Prisma | `20260131120000_name/migration.sql` |
//!
//! Scripts are ordered by their numbers, unless the file `sequor.order` specifies another order.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_migrate_state::MigrationScript;
use unicode_normalization::UnicodeNormalization as _;

/// Whether a file applies or reverts a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

/// The parsed name of a migration file.
#[derive(Debug, PartialEq, Eq)]
struct FileName {
    /// The components of the version number.
    version: Vec<u64>,
    /// The name under which the script is published.
    script_name: String,
    direction: Direction,
}

/// The file that specifies the order of a directory's scripts, one name per line.
const ORDER_FILE: &str = "sequor.order";

/// Normalizes a script name to Unicode NFC. macOS writes `ö` as two code points, and other systems as one.
pub(crate) fn normalize_name(text: &str) -> String {
    text.nfc().collect()
}

fn io_error(what: &str, path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |error| {
        CliExitCode::Usage.with_message(format!("cannot {what} {}", path.display())).caused_by(&error)
    }
}

fn usage_error(path: &Path, what: &str) -> CliError {
    CliExitCode::Usage.with_message(format!("{}{what}", path.display()))
}

/// Writes the order file into the directory, so that a new migration set gets the same order. Returns its path.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn write_order_file<'a>(
    directory: &Path,
    names: impl Iterator<Item = &'a str>,
) -> Result<PathBuf, CliError> {
    let path = directory.join(ORDER_FILE);
    let text: String = names.map(|name| format!("{name}\n")).collect();
    fs::write(&path, text).map_err(io_error("write", &path))?;
    Ok(path)
}

/// Sorts scripts as the directory's order file specifies. Unlisted scripts come last.
fn apply_order_file(directory: &Path, scripts: &mut [MigrationScript]) -> Result<(), CliError> {
    let path = directory.join(ORDER_FILE);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => normalize_name(&read.map_err(io_error("read", &path))?),
    };
    let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let names: BTreeSet<_> = scripts.iter().map(|script| &*script.name).collect();
    if let Some(line) = lines.iter().find(|line| !names.contains(**line)) {
        return Err(CliExitCode::Usage.with_message(format!(
            "{}: {line:?} is not a script in this directory: regenerate the file with `sequor migrate publish \
             --save-order`",
            path.display()
        )));
    }

    let positions: BTreeMap<_, _> = lines.iter().enumerate().rev().map(|(at, line)| (*line, at)).collect();
    scripts.sort_by_key(|script| positions.get(&*script.name).copied().unwrap_or(lines.len()));
    Ok(())
}

/// Reads the scripts of a directory, in order.
///
/// # Errors
/// Fails if the directory has no scripts, or if a script is unreadable or has no version number.
pub(crate) fn read_scripts(directory: &Path) -> Result<Vec<MigrationScript>, CliError> {
    let mut ups: BTreeMap<(Vec<u64>, String), (String, Option<String>)> = BTreeMap::new();
    let mut downs: BTreeMap<(Vec<u64>, String), (String, PathBuf)> = BTreeMap::new();
    for (file, path) in list_script_files(directory)? {
        if file.starts_with("R__") {
            return Err(usage_error(&path, ": repeatable migrations are not supported; give it a number"));
        }
        let Some(FileName { version, script_name: name, direction }) = FileName::parse(&file) else {
            let what = ": a migration's file name must start with a number, such as 0001_create_orders.sql or \
                 V1__create_orders.sql";
            return Err(usage_error(&path, what));
        };

        let mut text = read_script(&path)?;
        if path.parent() != Some(directory) && disables_transaction(&path.with_file_name("metadata.toml"))? {
            text.insert_str(0, "-- sequor: no transaction\n");
        }

        let is_new = match direction {
            Direction::Up => ups.insert((version, name.clone()), split_up_down_sections(&text)).is_none(),
            Direction::Down => downs.insert((version, name.clone()), (text, path)).is_none(),
        };
        if !is_new {
            return Err(
                CliExitCode::Usage.with_message(format!("there are two files for the migration {name}"))
            );
        }
    }

    for (key, (text, path)) in downs {
        let Some(up) = ups.get_mut(&key) else {
            return Err(usage_error(&path, " is a down script without a matching up script"));
        };
        up.1 = Some(text);
    }

    if ups.is_empty() {
        return Err(usage_error(
            directory,
            " has no migrations: expected files such as 0001_create_orders.sql",
        ));
    }

    let mut scripts: Vec<_> =
        ups.into_iter().map(|((_, name), (up, down))| MigrationScript { name, up, down }).collect();
    apply_order_file(directory, &mut scripts)?;
    Ok(scripts)
}

/// Lists the scripts of a directory with their file names. `NAME/up.sql` in a subdirectory counts as `NAME.up.sql`.
fn list_script_files(directory: &Path) -> Result<Vec<(String, PathBuf)>, CliError> {
    let list = |directory: &Path| -> Result<Vec<(String, PathBuf)>, CliError> {
        let named =
            |entry: fs::DirEntry| (normalize_name(&entry.file_name().to_string_lossy()), entry.path());
        let entries =
            fs::read_dir(directory).and_then(|entries| entries.map(|entry| entry.map(named)).collect());
        entries.map_err(io_error("read", directory))
    };

    let mut scripts = Vec::new();
    for (name, path) in list(directory)? {
        if !path.is_dir() {
            scripts.extend(is_script(&name).then_some((name, path)));
            continue;
        }
        for (file, script) in list(&path)?.into_iter().filter(|(file, _)| is_script(file)) {
            let suffix = match &*file {
                "up.sql" | "migration.sql" => "up",
                "down.sql" => "down",
                // Other tools read such scripts, so do not ignore them silently.
                _ => {
                    let what = ": in subdirectories, only up.sql, down.sql and migration.sql are read. Move this \
                         script to the top level";
                    return Err(usage_error(&script, what));
                }
            };
            scripts.push((format!("{name}.{suffix}.sql"), script));
        }
    }
    Ok(scripts)
}

/// Returns whether Diesel's metadata file exists, and has the setting `run_in_transaction = false`.
fn disables_transaction(metadata: &Path) -> Result<bool, CliError> {
    let text = match fs::read_to_string(metadata) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        read => read.map_err(io_error("read", metadata))?,
    };
    Ok(text.lines().any(|line| line.replace([' ', '\t'], "").starts_with("run_in_transaction=false")))
}

/// Reads a script file, and checks that it is valid UTF-8 and that its directives are well formed.
fn read_script(path: &Path) -> Result<String, CliError> {
    let text = String::from_utf8(fs::read(path).map_err(io_error("read", path))?).map_err(|error| {
        let read = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = 1 + read.iter().filter(|byte| **byte == b'\n').count();
        usage_error(path, &format!(", line {line}: this is not UTF-8; save the file in that encoding"))
    })?;

    // Strip the byte order mark that some editors write. It would hide a directive on the first line, and the database
    // rejects it.
    let text = text.trim_start_matches('\u{feff}').to_owned();
    if let Some(line) = ScriptDirectives::find_malformed_directive(&text) {
        let what = format!(": cannot parse {line:?}; write for example `-- requires: no instance below 42`");
        return Err(usage_error(path, &what));
    }
    Ok(text)
}

fn is_script(name: &str) -> bool {
    Path::new(name).extension().is_some_and(|extension| extension.eq_ignore_ascii_case("sql"))
        && !name.starts_with('.')
}

impl FileName {
    fn parse(file: &str) -> Option<Self> {
        let stem = &file[..file.len() - ".sql".len()];
        let (stem, direction) = match stem.strip_suffix(".down") {
            Some(stem) => (stem, Direction::Down),
            None => (stem.strip_suffix(".up").unwrap_or(stem), Direction::Up),
        };

        // In Flyway's V1_2__name, two underscores precede the name, and a single one separates the version components.
        if let Some(rest) = stem.strip_prefix(['V', 'U']).filter(|_| stem.contains("__")) {
            let (number, title) = rest.split_once("__")?;
            let version = self::parse_version(number)?;
            let direction = if stem.starts_with('U') { Direction::Down } else { direction };
            return Some(Self { version, script_name: format!("V{number}__{title}"), direction });
        }

        // Diesel writes a date with hyphens, and stores the version without them.
        let is_date = stem.split('-').map(str::len).take(3).eq([4, 2, 2]);
        let number = stem.chars().take_while(|letter| letter.is_ascii_digit() || is_date && *letter == '-');
        let digits: String = number.filter(char::is_ascii_digit).collect();
        // A counter can follow the 14 digits of the date and time.
        let (first, counter) = digits.split_at(if is_date { digits.len().min(14) } else { digits.len() });
        let version = [Some(first.parse().ok()?), counter.parse().ok()].into_iter().flatten().collect();
        Some(Self { version, script_name: stem.to_owned(), direction })
    }
}

/// Returns the version number at the start of a script's name.
pub(crate) fn script_version(script: &str) -> Option<Vec<u64>> {
    FileName::parse(&format!("{script}.sql")).map(|name| name.version)
}

/// Parses a version number in the formats of other tools: 7, 0007 or 1.2.
pub(crate) fn parse_version(text: &str) -> Option<Vec<u64>> {
    text.split(['.', '_']).map(|part| part.parse().ok()).collect()
}

/// Splits a file into its up section and its optional down section.
fn split_up_down_sections(text: &str) -> (String, Option<String>) {
    let mut up = String::new();
    let mut down = None::<String>;
    let mut direction = Direction::Up;
    for line in text.split_inclusive('\n') {
        let mark = line.trim().strip_prefix("--").map(|mark| mark.trim().to_ascii_lowercase());
        let mark = mark.as_deref().unwrap_or_default();
        if mark.starts_with("+goose up") || mark.starts_with("migrate:up") {
            direction = Direction::Up;
        } else if mark.starts_with("+goose down") || mark.starts_with("migrate:down") {
            direction = Direction::Down;
        }
        match direction {
            Direction::Up => up += line,
            Direction::Down => *down.get_or_insert_default() += line,
        }
    }
    (up, down)
}

/// The directives in a script's comments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScriptDirectives {
    /// Whether each statement runs on its own, outside a transaction.
    pub(crate) no_transaction: bool,
    /// The minimum application version: no older instance may be running.
    pub(crate) min_app_version: Option<u64>,
}

/// The first words of the directive `requires: no instance below N`, which sets the minimum application version.
const REQUIRES_DIRECTIVE: &str = "requires:";
const MIN_VERSION_PHRASE: &str = "no instance below";

fn parse_min_app_version(line: &str) -> Option<u64> {
    line.strip_prefix(REQUIRES_DIRECTIVE)?.trim().strip_prefix(MIN_VERSION_PHRASE)?.trim().parse().ok()
}

impl ScriptDirectives {
    /// Returns a line that looks like a `requires:` directive but cannot be parsed. Ignoring it would let the script
    /// break running instances.
    fn find_malformed_directive(script: &str) -> Option<&str> {
        script.lines().find(|line| {
            let comment = line.trim().strip_prefix("--").map(|line| line.trim().to_ascii_lowercase());
            let read = comment.as_deref().and_then(parse_min_app_version);
            let line = line.to_ascii_lowercase();
            read.is_none()
                && (line.contains(MIN_VERSION_PHRASE)
                    || comment.is_some_and(|text| text.starts_with(REQUIRES_DIRECTIVE)))
        })
    }

    /// Parses the directives of a script, including those in the syntax of other tools.
    pub(crate) fn parse(script: &str) -> Self {
        let mut directives = Self::default();
        for line in script.lines().filter_map(|line| line.trim().strip_prefix("--")) {
            let line = line.trim().to_ascii_lowercase();
            directives.no_transaction |= matches!(
                line.as_str(),
                "sequor: no transaction" | "no-transaction" | "+goose no transaction" | "atlas:txmode none"
            ) || (line.starts_with("migrate:up")
                && line.contains("transaction:false"));
            directives.min_app_version = parse_min_app_version(&line).max(directives.min_app_version);
        }
        directives
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temp_dir_with_files(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        dir
    }

    #[test]
    fn file_names_of_all_tools_are_parsed_and_sorted_by_version() {
        let dir = temp_dir_with_files(&[
            ("10_last.sql", "10"),
            ("9_b.up.sql", "9"),
            ("9_b.down.sql", "not 9"),
            ("0002_goose.sql", "-- +goose Up\n2\n-- +goose Down\nnot 2\n"),
            ("README.md", "no script"),
        ]);
        let scripts = read_scripts(dir.path()).unwrap();
        let names: Vec<_> = scripts.iter().map(|script| script.name.as_str()).collect();
        assert_eq!(names, ["0002_goose", "9_b", "10_last"]);
        assert_eq!(scripts[0].down.as_deref(), Some("-- +goose Down\nnot 2\n"));
        assert_eq!((scripts[1].up.as_str(), scripts[1].down.as_deref()), ("9", Some("not 9")));

        let dir = temp_dir_with_files(&[
            ("V1.10__c.sql", ""),
            ("V1_9__b.sql", ""),
            ("V1__a.sql", ""),
            ("U1__a.sql", "x"),
        ]);
        let scripts = read_scripts(dir.path()).unwrap();
        let names: Vec<_> = scripts.iter().map(|script| script.name.as_str()).collect();
        assert_eq!(names, ["V1__a", "V1_9__b", "V1.10__c"]);
        assert_eq!(scripts[0].down.as_deref(), Some("x"));
    }

    #[test]
    fn each_migration_can_have_its_own_directory() {
        let dir = temp_dir_with_files(&[
            ("2026-02-01-090000-0000_index/up.sql", "3"),
            ("2026-02-01-090000-0000_index/metadata.toml", "run_in_transaction = false\n"),
            ("2026-01-31-120000_orders/up.sql", "1"),
            ("2026-01-31-120000_orders/down.sql", "not 1"),
            ("20260131130000_v1.2/migration.sql", "2"),
            ("00000000000000_setup/up.sql", "0"),
            ("migration_lock.toml", ""),
        ]);

        let scripts = read_scripts(dir.path()).unwrap();
        let ups: Vec<_> = scripts.iter().map(|script| script.up.as_str()).collect();
        assert_eq!(ups, ["0", "1", "2", "-- sequor: no transaction\n3"]);
        assert_eq!(
            (&*scripts[1].name, scripts[1].down.as_deref()),
            ("2026-01-31-120000_orders", Some("not 1"))
        );
    }

    #[test]
    fn order_file_overrides_the_numeric_order() {
        let dir =
            temp_dir_with_files(&[("1_a.sql", ""), ("2_late.sql", ""), ("3_c.sql", ""), ("4_new.sql", "")]);
        write_order_file(dir.path(), ["1_a", "3_c", "2_late"].into_iter()).unwrap();
        let names: Vec<_> = read_scripts(dir.path()).unwrap().into_iter().map(|script| script.name).collect();
        assert_eq!(names, ["1_a", "3_c", "2_late", "4_new"]);
        fs::write(dir.path().join(ORDER_FILE), "1_a\n<<<<<<< HEAD\n").unwrap();
        assert!(
            read_scripts(dir.path()).unwrap_err().to_string().contains("\"<<<<<<< HEAD\" is not a script")
        );
    }

    #[test]
    fn script_names_are_unicode_normalized() {
        let composed = "1_gr\u{f6}sse";
        let decomposed = "1_gro\u{308}sse";
        let dir = temp_dir_with_files(&[
            (&format!("{decomposed}.up.sql"), ""),
            (&format!("{composed}.down.sql"), ""),
        ]);
        write_order_file(dir.path(), [decomposed].into_iter()).unwrap();
        let script =
            MigrationScript { name: composed.to_owned(), up: String::new(), down: Some(String::new()) };
        assert_eq!(read_scripts(dir.path()).unwrap(), [script]);
    }

    #[test]
    fn invalid_files_and_directives_are_rejected() {
        let error_of =
            |files: &[(&str, &str)]| read_scripts(temp_dir_with_files(files).path()).unwrap_err().to_string();
        assert!(error_of(&[]).contains("has no migrations"));
        assert!(error_of(&[("orders.sql", "")]).contains("must start with a number"));
        assert!(error_of(&[("R__views.sql", "")]).contains("repeatable"));
        assert!(error_of(&[("1_a.sql", ""), ("2_b.down.sql", "")]).contains("without a matching up script"));

        let dir = temp_dir_with_files(&[]);
        fs::write(dir.path().join("1_a.sql"), b"SELECT 1;\nSELECT 'caf\xe9';\n").unwrap();
        assert!(
            read_scripts(dir.path()).unwrap_err().to_string().contains("1_a.sql, line 2: this is not UTF-8")
        );

        let dir = temp_dir_with_files(&[("1_a.sql", "")]);
        fs::create_dir(dir.path().join("2026")).unwrap();
        assert!(read_scripts(dir.path()).is_ok());

        fs::write(dir.path().join("2026/2_b.sql"), "").unwrap();
        assert!(
            read_scripts(dir.path()).unwrap_err().to_string().contains("Move this script to the top level")
        );

        let malformed = [
            "-- requires: no instance below v42",
            "-- require: no instance below 42",
            "\u{200b}-- requires: no instance below 42",
            "/* requires: no instance below 42 */",
        ];
        for line in malformed {
            assert!(error_of(&[("1_a.sql", line)]).contains("cannot parse"), "{line}");
        }
    }

    #[test]
    fn directives_are_parsed_from_comments() {
        let directives = ScriptDirectives::parse(
            "-- sequor: no transaction\n-- requires: no instance below 42\nSELECT 1;",
        );
        assert_eq!(directives, ScriptDirectives { no_transaction: true, min_app_version: Some(42) });
        assert_eq!(ScriptDirectives::parse("SELECT 1 -- no-transaction"), ScriptDirectives::default());

        let marked = read_scripts(
            temp_dir_with_files(&[("1_a.sql", "\u{feff}-- requires: no instance below 42\nSELECT 1;")])
                .path(),
        );
        assert_eq!(
            ScriptDirectives::parse(&marked.unwrap()[0].up).min_app_version,
            Some(42),
            "a byte order mark is ignored"
        );
    }
}
