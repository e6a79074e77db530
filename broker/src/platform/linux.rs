//! The implementation for Linux.

use std::{
    fs, io,
    os::{linux::net::SocketAddrExt as _, unix::net::SocketAddr},
    path::Path,
};

use procfs::{Current as _, Meminfo, process::Process};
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

/// Returns the memory of the machine in bytes, or the limit of this process's cgroup if that is lower.
pub(crate) fn memory_limit_bytes() -> Option<u64> {
    let machine = Meminfo::current().ok().map(|memory| memory.mem_total);
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    machine.into_iter().chain(cgroup_memory_limit_bytes(Path::new("/sys/fs/cgroup"), &cgroups)).min()
}

/// Returns the lowest limit of these cgroups and their ancestors. `cgroups` has the format of `/proc/self/cgroup`. A
/// container may see only its own cgroup, as the root.
fn cgroup_memory_limit_bytes(mount: &Path, cgroups: &str) -> Option<u64> {
    let limits = cgroups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        // Only version 1 names controllers.
        let file = if controllers.is_empty() { "memory.max" } else { "memory.limit_in_bytes" };
        let files = Path::new(path).ancestors().map(|cgroup| mount.join(controllers).join(cgroup).join(file));
        files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok()).min()
    });
    limits.min()
}

/// Returns whether the signal with this number is ignored, for example because the process was started by `nohup`.
pub(crate) fn is_signal_ignored(number: i32) -> bool {
    // The mask has one bit per signal, starting at signal 1. Without `/proc`, assume that no signal is ignored.
    let status = Process::myself().and_then(|process| process.status());
    status.is_ok_and(|status| status.sigign & 1 << (number - 1) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limit_is_the_lowest_of_the_cgroup_and_its_ancestors() {
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("a/memory.max", "700\n"),
            ("a/b/memory.max", "max\n"),
            ("a/b/c/memory.max", "900\n"),
            ("memory/memory.limit_in_bytes", "500\n"),
        ] {
            let file = mount.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, limit).unwrap();
        }

        let limit = |cgroups| cgroup_memory_limit_bytes(mount.path(), cgroups);
        assert_eq!(limit("0::/a/b/c\n"), Some(700));
        assert_eq!(limit("4:memory:/docker/1f\n1:cpu:/\n0::/\n"), Some(500));
        assert_eq!(limit("0::/other\n"), None);
    }
}
