//! The optional programs that tests use.

use std::{env, fs, path::PathBuf};

use crate::mark_skipped;

/// Finds an installed program. If there is none, marks the current test as skipped.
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
