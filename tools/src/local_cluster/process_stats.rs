//! Reads the CPU time, disk writes and memory of broker processes.

use procfs::{ProcResult, process::Process};
use sequor_cli_common::exit_codes::{CliError, wrap_action_error};

/// Microseconds in a second.
const SECOND_US: u64 = 1_000_000;

/// The resource usage of a set of processes, from `/proc`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessStats {
    /// Total CPU time in microseconds.
    pub cpu_us: u64,
    /// Total number of bytes written to disk.
    pub written_bytes: u64,
    /// Memory of the largest process in bytes, excluding file-backed pages.
    pub largest_process_memory_bytes: u64,
}

impl ProcessStats {
    /// Reads the current usage of the given processes.
    ///
    /// # Errors
    /// Fails if a process does not exist, or if the kernel has no I/O accounting.
    pub fn read(processes: &[u32]) -> Result<Self, CliError> {
        let mut all = Self::default();
        for process in processes {
            all.add_process(*process).map_err(wrap_action_error(format_args!(
                "read the resource usage of the broker process {process}"
            )))?;
        }
        Ok(all)
    }

    fn add_process(&mut self, id: u32) -> ProcResult<()> {
        let process = Process::new(id.cast_signed())?;
        let stat = process.stat()?;
        let status = process.status()?;
        let memory_kib = status.rssanon.unwrap_or(0) + status.rssshmem.unwrap_or(0);

        self.cpu_us += (stat.utime + stat.stime) * SECOND_US / procfs::ticks_per_second();
        self.written_bytes += process.io()?.write_bytes;
        self.largest_process_memory_bytes = self.largest_process_memory_bytes.max(memory_kib << 10);
        Ok(())
    }

    /// Returns the CPU time in microseconds used since an earlier sample.
    pub fn cpu_us_since(&self, before: &Self) -> u64 {
        self.cpu_us.saturating_sub(before.cpu_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_read_only_for_an_existing_process() {
        let own = ProcessStats::read(&[std::process::id()]).unwrap();
        assert!(own.largest_process_memory_bytes > 0);
        assert!(ProcessStats::read(&[0]).is_err());
    }
}
