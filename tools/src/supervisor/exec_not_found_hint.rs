//! Explains why executing a program fails with ENOENT although its file exists.
//!
//! The OS also reports *no such file* if a dependency is missing: the interpreter in a script's shebang line, or the
//! dynamic loader of a binary built for another system.

use std::{
    env,
    ffi::OsStr,
    fs::File,
    io::{BufRead as _, BufReader, Read as _},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{Access, access};
use sequor_cli_common::terminal::sanitize::sanitize_path;

/// Number of bytes of a shebang line that the kernel reads.
const FIRST_LINE_MAX: u64 = 256;

/// Describes the missing interpreter or loader of a program. Returns `None` if the program's own file is missing.
pub(super) fn describe_missing_interpreter(program: &OsStr) -> Option<String> {
    let file = exec_candidate_paths(program)?.into_iter().find(|file| file.is_file())?;
    let mut line = Vec::new();
    BufReader::new(File::open(file).ok()?.take(FIRST_LINE_MAX)).read_until(b'\n', &mut line).ok()?;
    let Some(interpreter) = line.strip_prefix(b"#!") else {
        return Some(
            "the file exists, but its dynamic loader does not: it was built for another system".into(),
        );
    };

    let interpreter = interpreter.trim_ascii_start().split(|byte| b" \t\n".contains(byte)).next()?;
    let path = sanitize_path(Path::new(OsStr::from_bytes(interpreter)));
    Some(if interpreter.ends_with(b"\r") {
        "it has Windows (CRLF) line endings: save it with LF line endings".into()
    } else {
        format!("its interpreter {path} does not exist")
    })
}

/// Returns `false` if `exec` certainly finds no executable file for the program.
pub(crate) fn may_be_executable(program: &OsStr) -> bool {
    let can_run = |file: &Path| file.is_file() && access(file, Access::EXEC_OK).is_ok();
    exec_candidate_paths(program).is_none_or(|files| files.iter().any(|file| can_run(file)))
}

/// Returns the files that `exec` tries, in order. Returns `None` if it needs `PATH`, which is not set.
fn exec_candidate_paths(program: &OsStr) -> Option<Vec<PathBuf>> {
    if program.as_bytes().contains(&b'/') {
        return Some(vec![program.into()]);
    }
    Some(env::split_paths(&env::var_os("PATH")?).map(|directory| directory.join(program)).collect())
}
