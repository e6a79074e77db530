//! `sequor migrate new`: creates the files of the next migration, in the format of the newest one.

use std::{fs, io::Write as _, path::PathBuf};

use clap::ValueHint;
use jiff::Timestamp;
use sequor_cli_common::{
    exit_codes::{CliError, ErrorContext as _},
    terminal::buffered_stdout,
};

use crate::migration_files::{
    ScriptFile, SectionSyntax, normalize_name, read_script_files, script_version, starts_with_date,
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The new script has the next number, or the current time if the newest script is numbered by time. The command prints \
the paths of the new files, and needs no cluster.

Examples:
  sequor migrate new migrations add_paid_at")]
pub(crate) struct NewArgs {
    /// The directory that contains the scripts. It is created if necessary.
    #[arg(value_hint = ValueHint::DirPath)]
    directory: PathBuf,
    /// What the script does. Spaces and punctuation become underscores.
    #[arg(value_parser = parse_title)]
    title: String,
}

fn parse_title(text: &str) -> Result<String, &'static str> {
    let text = normalize_name(text);
    let words = text.split(|letter: char| !letter.is_alphanumeric());
    let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    if words.is_empty() { Err("a title needs a letter or a digit") } else { Ok(words.join("_")) }
}

pub(crate) fn run(args: &NewArgs) -> Result<(), CliError> {
    let files = if args.directory.exists() { read_script_files(&args.directory)? } else { Vec::new() };
    let numbered = files.iter().filter(|file| !file.script.is_repeatable());
    let newest = numbered.max_by_key(|file| script_version(&file.script.name));

    let name = next_prefix(newest.map_or("0000", |file| &file.script.name), Timestamp::now()) + &args.title;
    let file_names =
        newest.map_or_else(|| vec![format!("{name}.sql")], |newest| file_names_like(newest, &name));
    let text = newest.and_then(|file| file.syntax).map(SectionSyntax::empty_file).unwrap_or_default();

    for file_name in file_names {
        let path = args.directory.join(file_name);
        fs::create_dir_all(path.parent().unwrap_or(&args.directory))
            .and_then(|()| fs::File::create_new(&path)?.write_all(text.as_bytes()))
            .context(|| format!("cannot create {}", path.display()))?;
        buffered_stdout::print(&format!("{}\n", path.display()))?;
    }
    Ok(())
}

/// Returns the file names for the script `name`, relative to the directory, in the format of `model`.
fn file_names_like(model: &ScriptFile, name: &str) -> Vec<String> {
    let rename = |path: &PathBuf| {
        let file = normalize_name(&path.file_name().unwrap_or_default().to_string_lossy());
        match file.strip_prefix(&model.script.name) {
            _ if model.has_own_directory() => format!("{name}/{file}"),
            Some(suffix) => format!("{name}{suffix}"),
            None => format!("{}.sql", name.replacen('V', "U", 1)),
        }
    };
    [&model.path].into_iter().chain(&model.down_path).map(rename).collect()
}

/// Returns the number that follows that of the script `newest`, with the separator before the title.
fn next_prefix(newest: &str, now: Timestamp) -> String {
    if let Some(flyway) = newest.strip_prefix('V') {
        let version = flyway.split("__").next().unwrap_or_default();
        let (major, last) = version.split_at(version.rfind(['.', '_']).map_or(0, |at| at + 1));
        return format!("V{major}{}__", next_number(last, now));
    }

    if starts_with_date(newest) {
        let digits: String = newest.chars().filter(char::is_ascii_digit).take(14).collect();
        let next = next_number(&format!("{digits:0<14}"), now);
        return format!("{}-{}-{}-{}_", &next[..4], &next[4..6], &next[6..8], &next[8..]);
    }

    let digits: String = newest.chars().take_while(char::is_ascii_digit).collect();
    next_number(&digits, now) + "_"
}

/// Returns a higher number of the same width. If `digits` is a time, that is the current time in the same format.
fn next_number(digits: &str, now: Timestamp) -> String {
    let width = digits.len();
    let time = match width {
        8 | 12 | 14 | 17 if digits.starts_with("20") => now.strftime("%Y%m%d%H%M%S%3f").to_string(),
        10 | 13 if digits.starts_with('1') => now.as_millisecond().to_string(),
        _ => String::new(),
    };
    let parse = |digits: &str| digits.parse::<u128>().unwrap_or(0);
    let next = (parse(digits) + 1).max(time.get(..width).map_or(0, parse));
    format!("{next:0width$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_number_has_the_format_of_the_newest_and_is_higher() {
        let now = "2026-03-04T05:06:07Z".parse().unwrap();
        for (newest, next) in [
            ("0009_a", "0010_"),
            ("9_a", "10_"),
            ("V1.9__a", "V1.10__"),
            ("V20250101120000__a", "V20260304050607__"),
            ("20250101120000_a", "20260304050607_"),
            ("20270101120000_from_a_fast_clock", "20270101120001_"),
            ("1700000000000_a", "1772600767000_"),
            ("2025-01-31-120000_a", "2026-03-04-050607_"),
        ] {
            assert_eq!(next_prefix(newest, now), next);
        }
    }
}
