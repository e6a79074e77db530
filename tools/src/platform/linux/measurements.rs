//! What the kernel reports about the host and its processes.

use std::path::{self, Path};

use procfs::{CpuInfo, Current as _, LoadAverage, Meminfo, ProcResult, process::Process};
use rustix::fs::statfs;

use crate::local_cluster::process_stats::ProcessStats;

/// The `statfs` magic numbers of file systems, with their names.
const FILESYSTEMS: [(u64, &str); 7] = [
    (0xef53, "ext4"),
    (0x5846_5342, "xfs"),
    (0x9123_683e, "btrfs"),
    (TMPFS, "tmpfs"),
    (0x794c_7630, "overlayfs"),
    (0x2fc1_2fc1, "zfs"),
    (0x6969, "nfs"),
];
/// The magic number of tmpfs, on which fsync does nothing.
const TMPFS: u64 = 0x0102_1994;

/// Microseconds in a second.
const SECOND_US: u64 = 1_000_000;

pub(crate) fn processor_model() -> Option<String> {
    CpuInfo::current().ok()?.model_name(0).map(str::to_owned)
}

pub(crate) fn total_memory_bytes() -> Option<u64> {
    Some(Meminfo::current().ok()?.mem_total)
}

/// Returns the one-minute load average.
pub(crate) fn load_average() -> Option<f64> {
    Some((f64::from(LoadAverage::current().ok()?.one) * 100.0).round() / 100.0)
}

/// Returns the name of the file system of `dir`, which need not exist yet.
pub(crate) fn describe_filesystem(dir: &Path) -> Option<String> {
    let magic =
        path::absolute(dir).ok()?.ancestors().find_map(|dir| statfs(dir).ok())?.f_type as u64 & 0xffff_ffff;
    let known = FILESYSTEMS.iter().find(|(number, _)| *number == magic);
    Some(known.map_or_else(|| format!("{magic:#x}"), |(_, name)| (*name).to_owned()))
}

/// Adds the resource usage of a process to `all`.
pub(crate) fn add_process_stats(all: &mut ProcessStats, id: u32) -> ProcResult<()> {
    let process = Process::new(id.cast_signed())?;
    let stat = process.stat()?;
    let status = process.status()?;
    let memory_kib = status.rssanon.unwrap_or(0) + status.rssshmem.unwrap_or(0);

    all.cpu_us += (stat.utime + stat.stime) * SECOND_US / procfs::ticks_per_second();
    all.written_bytes += process.io()?.write_bytes;
    all.largest_process_memory_bytes = all.largest_process_memory_bytes.max(memory_kib << 10);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_reports_memory_and_file_system() {
        assert!(total_memory_bytes() > Some(1 << 20));
        assert!(describe_filesystem(Path::new("not/yet/created")).is_some());
    }

    #[test]
    fn usage_is_read_only_for_an_existing_process() {
        let own = ProcessStats::read(&[std::process::id()]).unwrap();
        assert!(own.largest_process_memory_bytes > 0);
        assert!(ProcessStats::read(&[0]).is_err());
    }
}
