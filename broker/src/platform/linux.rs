//! The implementation for Linux.

use std::{
    io,
    os::{linux::net::SocketAddrExt as _, unix::net::SocketAddr},
};

use procfs::process::Process;
use rustix::{param::page_size, process::setpriority_process};

/// The directory that has an entry for each open file of this process.
pub(crate) const OPEN_FILES_DIR: &str = "/proc/self/fd";
/// The nice value for the lowest CPU priority. See `nice(2)`.
const LOWEST_PRIORITY: i32 = 19;

/// Gives the calling thread the lowest CPU priority. A failure leaves the priority unchanged.
pub(crate) fn lower_thread_priority() {
    let _best_effort = setpriority_process(None, LOWEST_PRIORITY);
}

/// Does nothing: the usual soft limit of 1,024 files is enough for several test clusters.
#[cfg(feature = "testing")]
pub(crate) fn raise_open_file_limit_for_tests() {}

pub(crate) fn abstract_socket_address(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

/// Returns the resident memory of this process in bytes, including the mapped parts of the log.
pub(crate) fn resident_memory_bytes() -> Option<u64> {
    let pages = Process::myself().and_then(|process| process.statm()).ok()?;
    Some(pages.resident * page_size() as u64)
}

/// Returns the resident memory of this process in bytes, excluding file-backed pages such as the log.
pub(crate) fn anonymous_memory_bytes() -> Option<u64> {
    let pages = Process::myself().and_then(|process| process.statm()).ok()?;
    Some(pages.resident.checked_sub(pages.shared)? * page_size() as u64)
}

/// Returns whether the signal with this number is ignored, for example because the process was started by `nohup`.
pub(crate) fn is_signal_ignored(number: i32) -> bool {
    // The mask has one bit per signal, starting at signal 1. Without `/proc`, assume that no signal is ignored.
    let status = Process::myself().and_then(|process| process.status());
    status.is_ok_and(|status| status.sigign & 1 << (number - 1) != 0)
}
