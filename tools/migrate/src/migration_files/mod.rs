//! Reads a directory of migrations, in the formats of other tools, so that no file has to change.
//!
//! Whatever another tool treats as an instruction is honoured or rejected, never ignored. `formats.toml` in this crate
//! has an example of each case. It drives the tests, and generates `docs/migration-formats.md`.

mod directives;
mod file_name;
mod order;
mod other_files;
mod script_file;

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_migrate_state::MigrationScript;
use walkdir::WalkDir;

use self::file_name::{Direction, FileName};
pub(crate) use self::{
    directives::{ScriptDirectives, SectionSyntax, resembles_down_marker, resembles_up_marker},
    file_name::{
        is_flyway_name, normalize_name, normalize_version, parse_version, script_version, starts_with_date,
    },
    order::write_order_file,
    other_files::{ignored_checkpoints, mentions_script},
    script_file::ScriptFile,
};

/// The scripts of a directory.
#[derive(Debug)]
pub(crate) struct MigrationDirectory {
    pub(crate) root: PathBuf,
    /// The scripts, in order.
    pub(crate) scripts: Vec<MigrationScript>,
    /// The file of each up script, by the script's name.
    pub(crate) paths: BTreeMap<String, PathBuf>,
}

impl MigrationDirectory {
    /// Reads a directory.
    ///
    /// # Errors
    /// Fails if the directory has no scripts, or as [`read_script_files`] does.
    pub(crate) fn read(directory: &Path) -> Result<Self, CliError> {
        let files = read_script_files(directory)?;
        if files.is_empty() {
            let reason = "this directory has no migrations: expected files such as 0001_create_orders.sql";
            return Err(file_error(directory, reason));
        }

        let paths = files.iter().map(|file| (file.script.name.clone(), file.path.clone())).collect();
        Ok(Self {
            root: directory.to_owned(),
            scripts: files.into_iter().map(|file| file.script).collect(),
            paths,
        })
    }
}

/// Reads the scripts of a directory, in order, each with its down script.
///
/// # Errors
/// Fails if a file is unreadable, if its name or one of its directives is not understood, or if the order is ambiguous.
pub(crate) fn read_script_files(directory: &Path) -> Result<Vec<ScriptFile>, CliError> {
    let mut ups = BTreeMap::new();
    let mut downs = Vec::new();
    for (name, path) in list_script_files(directory)? {
        let file = ScriptFile::read(path, &name)?;
        if name.direction == Some(Direction::Down) {
            downs.push(file);
        } else if let Some(other) = ups.insert(name.script_name, file) {
            let reason = format!("there are two files for the migration {}: remove one", other.script.name);
            return Err(file_error(&other.path, &reason));
        }
    }

    for down in downs {
        let Some(up) = ups.get_mut(&down.script.name).filter(|up| !up.script.is_repeatable()) else {
            let reason = "this is a down script without a matching up script. If it applies a change, as U1__name.sql \
                          does in refinery, rename it: V1__name.sql";
            return Err(file_error(&down.path, reason));
        };
        if up.script.down.replace(down.script.up).is_some() {
            return Err(file_error(&down.path, "this migration has two down scripts: remove one"));
        }
        up.down_path = Some(down.path);
    }

    let mut files: Vec<_> = ups.into_values().collect();
    order::sort_scripts(directory, &mut files)?;
    Ok(files)
}

/// Lists the script files of a directory. `NAME/up.sql` counts as `NAME.up.sql`.
fn list_script_files(directory: &Path) -> Result<Vec<(FileName, PathBuf)>, CliError> {
    let name_of = |path: &Path| normalize_name(&path.file_name().unwrap_or_default().to_string_lossy());
    // Kubernetes mounts the files of a ConfigMap as links into a hidden directory.
    let is_hidden = |path: &Path| path != directory && name_of(path).starts_with('.');
    let ignored = other_files::read_ignored_paths(directory)?;
    let is_skipped = |path: &Path| is_hidden(path) || ignored.iter().any(|ignored| ignored == path);

    let mut scripts = Vec::new();
    let mut others = Vec::new();
    let entries = WalkDir::new(directory).min_depth(1).follow_links(true).sort_by_file_name();
    for entry in entries.into_iter().filter_entry(|entry| !is_skipped(entry.path())) {
        let entry = match entry {
            Ok(entry) if entry.file_type().is_dir() => continue,
            // The lock file of an editor can be a dangling link.
            Err(error) if error.path().is_some_and(is_skipped) => continue,
            entry => entry.map_err(|error| io_error("read", directory)(error.into()))?,
        };

        let path = entry.path();
        let file = name_of(path);
        let parent = name_of(path.parent().unwrap_or(directory));
        let parsed = match (entry.depth(), file.split_once('.')) {
            (1, _) => FileName::parse(&file),
            (2, Some(("up" | "migration", extension))) => {
                FileName::parse(&format!("{parent}.up.{extension}"))
            }
            (2, Some(("down", _))) => FileName::parse(&format!("{parent}.{file}")),
            _ if FileName::parse(&file) == Ok(None) => Ok(None),
            _ => Err(
                "in a subdirectory, only up.sql, down.sql and migration.sql are read. Move this script to the \
                      top level, or list it in sequor.ignore if it must not run",
            ),
        };
        match parsed.map_err(|reason| file_error(path, reason))? {
            Some(name) => scripts.push((name, entry.into_path())),
            None => others.push(entry.into_path()),
        }
    }

    let ups = scripts.iter().map(|(name, _)| name).filter(|name| name.direction != Some(Direction::Down));
    other_files::check_no_manifest(
        directory,
        &others,
        &ups.map(|name| &*name.script_name).collect::<Vec<_>>(),
    )?;
    Ok(scripts)
}

/// Reads a text file. A missing file counts as empty.
fn read_optional_file(path: &Path) -> Result<String, CliError> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(io_error("read", path)),
    }
}

fn io_error(what: &str, path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |error| {
        CliExitCode::Usage.with_message(format!("cannot {what} {}", path.display())).caused_by(&error)
    }
}

fn file_error(path: &Path, reason: &str) -> CliError {
    CliExitCode::Usage.with_message(format!("{}: {reason}", path.display()))
}

fn line_error(path: &Path, line: usize, reason: &str) -> CliError {
    file_error(path, &format!("line {line}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::{order::ORDER_FILE, *};

    fn read_scripts(directory: &Path) -> Result<Vec<MigrationScript>, CliError> {
        Ok(MigrationDirectory::read(directory)?.scripts)
    }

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
            ("2026-01-31-130000_v1.2/migration.sql", "2"),
            ("00000000000000_setup/up.sql", "0"),
            ("migration_lock.toml", ""),
        ]);

        let scripts = read_scripts(dir.path()).unwrap();
        let ups: Vec<_> = scripts.iter().map(|script| script.up.as_str()).collect();
        assert_eq!(ups, ["0", "1", "2", "3\n-- sequor: no transaction"]);
        assert_eq!(
            (&*scripts[1].name, scripts[1].down.as_deref()),
            ("2026-01-31-120000_orders", Some("not 1"))
        );
    }

    #[test]
    fn dates_are_sorted_whatever_follows_them_and_other_unclear_orders_are_rejected() {
        let dir = temp_dir_with_files(&[
            ("2024-11-05-a.sql", "1"),
            ("2024-12-01_b.sql", "2"),
            ("2025-01-15.0-c.sql", "3"),
        ]);
        assert_eq!(
            read_scripts(dir.path()).unwrap().into_iter().map(|script| script.up).collect::<String>(),
            "123"
        );

        let dir = temp_dir_with_files(&[("1.9_a.sql", ""), ("1.10_b.sql", "")]);
        assert!(read_scripts(dir.path()).unwrap_err().to_string().contains(ORDER_FILE));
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
    fn invalid_files_are_rejected() {
        let error_of =
            |files: &[(&str, &str)]| read_scripts(temp_dir_with_files(files).path()).unwrap_err().to_string();
        assert!(error_of(&[]).contains("has no migrations"));
        assert!(error_of(&[("orders.sql", "")]).contains("must start with a number"));
        assert!(error_of(&[("1_a.sql", ""), ("2_b.down.sql", "")]).contains("without a matching up script"));

        let dir = temp_dir_with_files(&[]);
        fs::write(dir.path().join("1_a.sql"), b"SELECT 1;\nSELECT 'caf\xe9';\n").unwrap();
        assert!(
            read_scripts(dir.path()).unwrap_err().to_string().contains("1_a.sql: line 2: this is not UTF-8")
        );

        let dir = temp_dir_with_files(&[("1_a.sql", "")]);
        fs::create_dir(dir.path().join("2026")).unwrap();
        assert!(read_scripts(dir.path()).is_ok());

        fs::write(dir.path().join("2026/2_b.sql"), "").unwrap();
        assert!(
            read_scripts(dir.path()).unwrap_err().to_string().contains("Move this script to the top level")
        );
    }

    #[test]
    fn byte_order_mark_does_not_hide_a_directive() {
        let dir = temp_dir_with_files(&[("1_a.sql", "\u{feff}-- requires: no instance below 42\nSELECT 1;")]);
        let scripts = read_scripts(dir.path()).unwrap();
        assert_eq!(ScriptDirectives::parse(&scripts[0].up).min_app_version, Some(42));
    }

    #[test]
    fn links_into_a_hidden_directory_are_read_once() {
        let dir = temp_dir_with_files(&[("..data/1_a.sql", "SELECT 1;")]);
        std::os::unix::fs::symlink("..data/1_a.sql", dir.path().join("1_a.sql")).unwrap();
        std::os::unix::fs::symlink("missing", dir.path().join(".#1_a.sql")).unwrap();
        assert_eq!(read_scripts(dir.path()).unwrap().len(), 1);
    }
}
