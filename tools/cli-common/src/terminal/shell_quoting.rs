//! Shell quoting of paths, and the name of this program, for commands that users copy and paste.
//!
//! | path | quoted | reason |
//! |---|---|---|
//! | `demo/broker-1.toml` | `demo/broker-1.toml` | it has no shell metacharacters |
//! | `my demo`, `it's`, `$HOME` | `'my demo'`, `'it'\''s'`, `'$HOME'` | every shell understands single quotes |
//! | with a control character, or not UTF-8 | `$'a\012b'` | safe to print; POSIX since 2024, bash, zsh |
//! | `-x` | `./-x` | otherwise a program would parse it as a flag |

use std::{
    env,
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    str,
};

use crate::terminal::sanitize::sanitize;

/// The name under which this program is installed.
const PROGRAM: &str = "sequor";

/// Returns how to invoke this program: by its name if `PATH` finds it, otherwise by its path.
pub fn program_invocation() -> String {
    let Ok(path) = env::current_exe() else { return PROGRAM.to_owned() };
    if is_on_path(&path, env::var_os("PATH").as_deref()) {
        return PROGRAM.to_owned();
    }
    let here = env::current_dir().ok();
    // Keep the leading `./`: a shell looks up a name without a slash in `PATH`.
    let short = here.and_then(|here| path.strip_prefix(here).ok().map(|path| Path::new(".").join(path)));
    quote_path(&short.unwrap_or(path))
}

/// Returns whether looking up this program's name in `search` finds the file at `path`.
fn is_on_path(path: &Path, search: Option<&OsStr>) -> bool {
    let mut candidates =
        search.into_iter().flat_map(env::split_paths).map(|directory| directory.join(PROGRAM));
    let real = |path: &PathBuf| fs::canonicalize(path).ok();
    let first = candidates.find(|candidate| candidate.is_file());
    first.is_some_and(|first| real(&first) == real(&path.to_path_buf()))
}

/// Quotes a path as a single shell word.
pub fn quote_path(path: &Path) -> String {
    let bytes = path.as_os_str().as_bytes();
    let here = if bytes.starts_with(b"-") { "./" } else { "" };
    format!("{here}{}", quote_word(bytes))
}

/// Quotes any text as a single shell word. Unlike [`quote_path`], it keeps a leading `-`.
pub fn quote_word(word: impl AsRef<[u8]>) -> String {
    let bytes = word.as_ref();
    match str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && text.bytes().all(needs_no_quoting) => text.to_owned(),
        Ok(text) if sanitize(text) == text => format!("'{}'", text.replace('\'', r"'\''")),
        _ => format!("$'{}'", bytes.iter().map(|byte| escape_byte(*byte)).collect::<String>()),
    }
}

fn needs_no_quoting(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"/._-+,:@".contains(&byte)
}

/// Escapes a byte for use between `$'` and `'`.
fn escape_byte(byte: u8) -> String {
    match byte {
        b'\'' | b'\\' => format!("\\{}", char::from(byte)),
        b' ' | 0x21..=0x7e => char::from(byte).to_string(),
        _ => format!("\\{byte:03o}"),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn first_match_on_the_path_wins() {
        let dir = tempfile::tempdir().unwrap();
        let create_dir = |name: &str| {
            let directory = dir.path().join(name);
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join(PROGRAM), name).unwrap();
            directory
        };
        let mine = create_dir("mine");
        let other = create_dir("other");
        let found = |directories: &[&Path]| {
            is_on_path(&mine.join(PROGRAM), Some(&env::join_paths(directories).unwrap()))
        };
        assert!(found(&[dir.path(), &mine, &other]));
        assert!(!found(&[&other, &mine]) && !found(&[dir.path()]));
        assert!(!is_on_path(&mine.join(PROGRAM), None));
    }

    #[test]
    fn plain_paths_are_not_quoted() {
        assert_eq!(quote_path(Path::new("./demo_2/broker-1.toml")), "./demo_2/broker-1.toml");
        assert_eq!(quote_path(Path::new("-demo")), "./-demo");
    }

    #[test]
    fn quoted_path_round_trips_through_a_shell() {
        for path in
            ["my demo", "it's", "$HOME;`x`", "~", "a\\b", "\"q\"", "*?[a]", "#x", "&|<>(){}!", "a=b", "ä"]
        {
            let script = format!("printf %s {}", quote_path(Path::new(path)));
            let output = Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), path, "{script}");
        }
    }

    #[test]
    fn control_characters_are_escaped_in_octal() {
        assert_eq!(quote_path(Path::new("a\nb's\u{1b}")), r"$'a\012b\'s\033'");
        assert_eq!(quote_path(Path::new(OsStr::from_bytes(b"\xff \\"))), r"$'\377 \\'");
        assert_eq!(quote_path(Path::new("")), "''");
    }
}
