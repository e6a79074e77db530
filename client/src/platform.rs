//! The clock, the host name and the file operations that differ between operating systems.
//!
//! `--cfg sequor_portable` selects the clock of Windows on Linux, to test it.

use std::{fs::File, io, path::Path, time::Duration};

/// Reads a clock that keeps running while the machine is suspended. Only differences are meaningful.
pub(crate) fn time_since_boot() -> Duration {
    cfg_select! {
        all(target_os = "linux", not(sequor_portable)) => {
            rustix::time::clock_gettime(rustix::time::ClockId::Boottime).try_into().unwrap_or_default()
        }
        target_os = "macos" => {
            // Unlike `CLOCK_UPTIME_RAW`, which `Instant` reads, this clock includes sleep.
            rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).try_into().unwrap_or_default()
        }
        _ => {
            // If the wall clock is set forward, a lease appears to expire early, which is harmless.
            std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
        }
    }
}

/// Returns the name of this machine.
pub(crate) fn host_name() -> String {
    cfg_select! {
        unix => {
            rustix::system::uname().nodename().to_string_lossy().into_owned()
        }
        _ => {
            std::env::var("COMPUTERNAME").unwrap_or_else(|_| "unknown host".to_owned())
        }
    }
}

/// Makes the rename of a file to `path` durable.
pub(crate) fn sync_rename(path: &Path) -> io::Result<()> {
    if cfg!(windows) {
        // `File::open` fails for a directory, so flush the file's metadata under its new name.
        return File::options().write(true).open(path)?.sync_all();
    }

    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

/// Returns whether every user can create files in a directory, or its permissions are unknown.
#[cfg(unix)]
pub(crate) fn may_be_world_writable(dir: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;

    !dir.metadata().is_ok_and(|dir| dir.mode() & 0o002 == 0)
}

#[cfg(not(unix))]
pub(crate) fn may_be_world_writable(_dir: &Path) -> bool {
    true
}

/// Returns whether a file, or the symbolic link at `path`, is known to belong to an untrusted user.
#[cfg(unix)]
pub(crate) fn has_foreign_owner(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;

    let own = rustix::process::geteuid().as_raw();
    [path.symlink_metadata(), path.metadata()]
        .into_iter()
        .flatten()
        .any(|file| is_owned_by_other_user(file.uid(), own))
}

#[cfg(not(unix))]
pub(crate) fn has_foreign_owner(_path: &Path) -> bool {
    false
}

/// Returns whether `owner` is neither root nor the current user.
#[cfg(unix)]
fn is_owned_by_other_user(owner: u32, own: u32) -> bool {
    ![0, own].contains(&owner)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn root_and_the_user_are_trusted() {
        assert!(!is_owned_by_other_user(1000, 1000) && !is_owned_by_other_user(0, 1000));
        assert!(is_owned_by_other_user(1001, 1000) && is_owned_by_other_user(1000, 0));
    }
}
