//! The implementation for macOS. It does not measure memory.

use std::{io, mem, os::unix::net::SocketAddr, ptr};

pub(crate) const OPEN_FILES_DIR: &str = "/dev/fd";

/// Does nothing, because `setpriority(2)` would lower the priority of the whole process.
pub(crate) fn lower_thread_priority() {}

/// Raises the soft limit of open files. Tests that run in parallel would exceed the default of 256.
#[cfg(feature = "testing")]
pub(crate) fn raise_open_file_limit_for_tests() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    /// The highest soft limit that every version of macOS accepts.
    const OPEN_MAX: u64 = 10_240;

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(OPEN_MAX).min(OPEN_MAX);
    if current.is_some_and(|current| current < wanted) {
        let _best_effort = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    }
}

pub(crate) fn abstract_socket_address(_name: &[u8]) -> io::Result<SocketAddr> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "only Linux has abstract sockets"))
}

pub(crate) fn resident_memory_bytes() -> Option<u64> {
    None
}

pub(crate) fn anonymous_memory_bytes() -> Option<u64> {
    None
}

pub(crate) fn memory_limit_bytes() -> Option<u64> {
    None
}

#[expect(unsafe_code, reason = "without /proc, only sigaction(2) reports the disposition of a signal")]
pub(crate) fn is_signal_ignored(number: i32) -> bool {
    // SAFETY: All zeros are a valid `sigaction`. With a null second argument, the call only writes to `action`.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        libc::sigaction(number, ptr::null(), &raw mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}
