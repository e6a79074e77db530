//! Why the system does not find a program whose file is there.
//!
//! It says *no such file* also if the file needs another one that is missing: the program that the first line of a
//! script names, or the loader of a program that was built for another system.

use std::{
    env,
    ffi::{OsStr, OsString},
    fs::File,
    io::{BufRead as _, BufReader, Read as _},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use sequor_cli_common::terminal::visible::visible_path;

/// How much of a first line the system reads. Bytes.
const FIRST_LINE_MAX: u64 = 256;

/// What this program needs and does not have. `None` if its own file is missing.
pub(super) fn needed_by(program: &OsStr) -> Option<String> {
    let file = find(program, env::var_os("PATH"))?;
    let mut line = Vec::new();
    BufReader::new(File::open(file).ok()?.take(FIRST_LINE_MAX)).read_until(b'\n', &mut line).ok()?;
    let Some(named) = line.strip_prefix(b"#!") else {
        return Some(
            "the file is there, but not the loader that it needs: it was built for another system".into(),
        );
    };
    let named = named.trim_ascii_start().split(|byte| b" \t\n".contains(byte)).next()?;
    let path = visible_path(Path::new(OsStr::from_bytes(named)));
    Some(match named.ends_with(b"\r") {
        true => "its lines end as on Windows, with CR and LF: save it with LF alone".into(),
        false => format!("its first line asks for {path}, which is not there"),
    })
}

/// The file that the system would run.
fn find(program: &OsStr, path: Option<OsString>) -> Option<PathBuf> {
    if program.as_bytes().contains(&b'/') {
        return Some(program.into()).filter(|file: &PathBuf| file.is_file());
    }
    env::split_paths(&path?).map(|folder| folder.join(program)).find(|file| file.is_file())
}
