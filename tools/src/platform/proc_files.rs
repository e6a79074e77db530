//! Finds the files that processes use, through the links in `/proc`.

use std::{collections::HashSet, fs, io, os::unix::fs::MetadataExt as _, path::PathBuf};

/// Returns a path to the running executable that stays valid even if the file has been replaced by an upgrade.
pub(crate) fn self_exe() -> io::Result<PathBuf> {
    let absent = || io::Error::new(io::ErrorKind::NotFound, "this program requires `/proc` to be mounted");
    Some(PathBuf::from("/proc/self/exe")).filter(|own| own.exists()).ok_or_else(absent)
}

/// Returns the device and inode numbers of the files that a visible process has open for writing.
pub(crate) fn files_open_for_writing() -> HashSet<(u64, u64)> {
    let entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
    let open = entries("/proc".into()).flat_map(|process| entries(process.path().join("fd")));
    // The permissions of the link show the mode in which the file was opened.
    let written = open.filter(|link| link.metadata().is_ok_and(|link| link.mode() & 0o200 != 0));
    written.filter_map(|link| fs::metadata(link.path()).ok()).map(|file| (file.dev(), file.ino())).collect()
}
