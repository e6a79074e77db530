//! The files beside the scripts. A tool can keep a manifest there, which selects, orders or configures its scripts.
//! sequor reads no such file, so it refuses the directory until the user lists the file in `sequor.ignore`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use sequor_cli_common::exit_codes::CliError;

use super::{
    file_error, file_name::is_backup_or_documentation, io_error, order::ORDER_FILE, read_optional_file,
};

/// The file that lists the files and subdirectories that sequor does not read, one relative path per line.
const IGNORE_FILE: &str = "sequor.ignore";
/// The files whose meaning is known.
const KNOWN_FILES: [&str; 5] = [IGNORE_FILE, ORDER_FILE, "atlas.sum", "migration_lock.toml", "metadata.toml"];
/// A file in one of these formats can refer to scripts by a pattern or a number. Any other has to name one.
const MANIFEST_EXTENSIONS: [&str; 9] = ["json", "jsonc", "yaml", "yml", "toml", "xml", "hcl", "edn", "plan"];

/// Returns the paths that the directory's `sequor.ignore` lists.
pub(super) fn read_ignored_paths(directory: &Path) -> Result<Vec<PathBuf>, CliError> {
    let text = read_optional_file(&directory.join(IGNORE_FILE))?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    Ok(lines.map(|line| directory.join(line)).collect())
}

/// Returns the names of the ignored scripts that are checkpoints of Atlas. Such a script replaces all earlier ones.
///
/// # Errors
/// Fails if a file cannot be read.
pub(crate) fn ignored_checkpoints(directory: &Path) -> Result<Vec<String>, CliError> {
    let mut names = Vec::new();
    for path in read_ignored_paths(directory)? {
        if path.extension().is_some_and(|extension| extension == "sql")
            && read_optional_file(&path)?.lines().any(|line| line.starts_with("-- atlas:checkpoint"))
        {
            names.push(path.file_stem().unwrap_or_default().to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

/// Returns whether `text` has the name of a script. A name that is only a number needs its extension.
pub(crate) fn mentions_script(text: &str, script: &str) -> bool {
    text.match_indices(script).any(|(at, _)| {
        let is_in_name = |letter: char| letter.is_alphanumeric() || letter == '_';
        let after = &text[at + script.len()..];
        let is_whole = !text[..at].ends_with(is_in_name) && !after.starts_with(is_in_name);
        is_whole && (script.contains(char::is_alphabetic) || after.starts_with(".sql"))
    })
}

/// Checks that none of the `files`, which are no scripts, may be a manifest.
///
/// # Errors
/// Names the file that mentions the most scripts, and the scripts that it omits.
pub(super) fn check_no_manifest(
    directory: &Path,
    files: &[PathBuf],
    scripts: &[&str],
) -> Result<(), CliError> {
    let mut manifests = Vec::new();
    for path in files {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if KNOWN_FILES.contains(&&*name) || name.ends_with(".sql.conf") || is_backup_or_documentation(&name) {
            continue;
        }
        let content = fs::read(path).map_err(io_error("read", path))?;
        let text = String::from_utf8_lossy(&content);
        let omitted: Vec<_> =
            scripts.iter().copied().filter(|script| !mentions_script(&text, script)).collect();
        let extension = path.extension().unwrap_or_default();
        if omitted.len() < scripts.len()
            || MANIFEST_EXTENSIONS.iter().any(|it| extension.eq_ignore_ascii_case(it))
        {
            manifests.push((path, omitted));
        }
    }

    let Some((path, omitted)) = manifests.iter().min_by_key(|(_, omitted)| omitted.len()) else {
        return Ok(());
    };
    let warning = if omitted.is_empty() || omitted.len() == scripts.len() {
        String::new()
    } else {
        format!(" It does not mention {}, which its tool may never run.", omitted.join(", "))
    };
    let reason = format!(
        "this may be a manifest, but sequor would run all scripts in the order of their numbers.{warning} If that is \
         right, add the line {} to {}. That file can also list a whole subdirectory, and scripts that must not run",
        path.strip_prefix(directory).unwrap_or(path).display(),
        directory.join(IGNORE_FILE).display()
    );
    Err(file_error(path, &reason))
}
