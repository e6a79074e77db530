//! The order of a directory's scripts: by number, unless the file `sequor.order` specifies another. Repeatable scripts
//! come last. A directory is rejected if its original tool would choose a different order, or none.

use std::{
    fs,
    path::{Path, PathBuf},
};

use sequor_cli_common::exit_codes::CliError;

use super::{
    ScriptFile, SectionSyntax, file_error, io_error, line_error, normalize_name, normalize_version,
    read_optional_file, script_version,
};

/// The file that specifies the order of a directory's scripts, one name per line.
pub(super) const ORDER_FILE: &str = "sequor.order";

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

/// Sorts the scripts of `directory`. Scripts that the order file does not list follow those that it lists.
///
/// # Errors
/// Fails if the order is ambiguous, if it violates a dependency, or if the order file names an unknown script.
pub(super) fn sort_scripts(directory: &Path, files: &mut [ScriptFile]) -> Result<(), CliError> {
    let listed = read_order_file(directory, files)?;
    let position = |file: &ScriptFile| listed.iter().position(|name| *name == file.script.name);

    files.sort_by_cached_key(|file| (sort_number(&file.script.name), file.script.name.clone()));
    let is_sorted_as_text = directory.join("atlas.sum").exists() || files.iter().any(tool_sorts_as_text);
    for [earlier, later] in files.array_windows() {
        if !earlier.script.is_repeatable() && (position(earlier).is_none() || position(later).is_none()) {
            check_unambiguous(earlier, later, is_sorted_as_text)?;
        }
    }

    files
        .sort_by_cached_key(|file| (file.script.repeatable_sort_key(), position(file).unwrap_or(usize::MAX)));
    check_dependencies(files)
}

fn read_order_file(directory: &Path, files: &[ScriptFile]) -> Result<Vec<String>, CliError> {
    let path = directory.join(ORDER_FILE);
    let names: Vec<_> = read_optional_file(&path)?.lines().map(|line| normalize_name(line.trim())).collect();
    for (name, line) in names.iter().zip(1..) {
        if !name.is_empty() && files.iter().all(|file| file.script.name != *name) {
            let reason = format!("{name:?} is not a script in this directory: correct or remove this line");
            return Err(line_error(&path, line, &reason));
        }
    }
    Ok(names)
}

/// Returns the version of a script, followed by the counter of a name such as yoyo's `20260131_02_name`.
fn sort_number(script: &str) -> Vec<u64> {
    let mut number = script_version(script).unwrap_or_default();
    if !script.starts_with('V') {
        number.extend(script.split(['_', '.', '-']).skip(1).map_while(|part| part.parse::<u64>().ok()));
    }
    normalize_version(number)
}

/// Returns whether a file is recognizably from dbmate, Diesel, Prisma or yoyo, in which 10 precedes 9.
fn tool_sorts_as_text(file: &ScriptFile) -> bool {
    file.syntax == Some(SectionSyntax::Dbmate)
        || file.has_own_directory()
        || file.down_path.as_ref().is_some_and(|path| path.to_string_lossy().ends_with(".rollback.sql"))
}

fn check_unambiguous(
    earlier: &ScriptFile,
    later: &ScriptFile,
    is_sorted_as_text: bool,
) -> Result<(), CliError> {
    let other = earlier.path.display();
    // Tools agree only on the leading number. If its width is the same, most compare the rest as text.
    let width = |file: &ScriptFile| file.script.name.chars().take_while(char::is_ascii_digit).count();
    let has_same_width = width(earlier) > 0 && width(earlier) == width(later);
    let reason = if sort_number(&earlier.script.name) == sort_number(&later.script.name) {
        format!(
            "{other} has the same number. If one reverts the other, name them NAME.up.sql and NAME.down.sql. \
             Otherwise give the newer script the next free number, or"
        )
    } else if (is_sorted_as_text || has_same_width) && later.script.name < earlier.script.name {
        format!(
            "{other} has a lower number, but runs later in the tool that uses this format. If no script has run, \
             pad the numbers with zeros. Otherwise"
        )
    } else {
        return Ok(());
    };

    let advice =
        format!("list all scripts in the file {ORDER_FILE}, one name such as {} per line", later.script.name);
    Err(file_error(&later.path, &format!("{reason} {advice}")))
}

fn check_dependencies(files: &[ScriptFile]) -> Result<(), CliError> {
    for (index, file) in files.iter().enumerate() {
        for (name, line) in &file.dependencies {
            if files[..index].iter().all(|earlier| earlier.script.name != *name) {
                let reason = format!(
                    "this script depends on {name}, which is missing or would run later: add that script, or list \
                     all scripts in the right order in the file {ORDER_FILE}"
                );
                return Err(line_error(&file.path, *line, &reason));
            }
        }
    }
    Ok(())
}
