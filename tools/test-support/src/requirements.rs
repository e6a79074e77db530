//! What some tests need from the machine. A test is skipped without it.

use std::{env, fs, path::PathBuf, process::Command, sync::OnceLock};

use rustix::process::{Resource, getrlimit};

use crate::{mark_skipped, skip};

/// Skips the current test unless it can open `count` files, in addition to the 1,024 that all tests share.
pub fn require_open_files(count: usize) {
    let needed = count as u64 + 1024;
    if getrlimit(Resource::Nofile).current.is_some_and(|limit| limit < needed) {
        skip(&format!("the hard limit of open files is below {needed}"));
    }
}

/// Returns the path of the Python interpreter, or else skips the current test. `python3` itself may be the shim of a
/// version manager, which takes longer to start than the interpreter.
pub fn python() -> &'static str {
    static PATH: OnceLock<String> = OnceLock::new();
    require_program("python3");
    PATH.get_or_init(|| {
        let output = Command::new("python3").args(["-c", "import sys; print(end=sys.executable)"]).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    })
}

/// Finds an installed program, or else skips the current test.
pub fn require_program(program: &str) -> PathBuf {
    find_program(program).unwrap_or_else(|| skip(&format!("{program} is not installed")))
}

/// Finds an installed program. If there is none, marks the current test as skipped, and lets it continue.
pub fn find_program(program: &str) -> Option<PathBuf> {
    // Debian installs the PostgreSQL programs in one directory per version.
    let debian = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let debian = debian.map(|version| version.unwrap().path().join("bin"));
    // `/usr/sbin` is not in every user's `PATH`.
    let servers = PathBuf::from("/usr/sbin");
    let path = env::var_os("PATH").unwrap_or_default();

    // Resolve links, because related programs are looked up in the same directory.
    let found = debian
        .chain(env::split_paths(&path))
        .chain([servers])
        .find_map(|dir| dir.join(program).canonicalize().ok());
    if found.is_none() {
        mark_skipped(&format!("{program} is not installed"));
    }
    found
}
