//! Reads the CPU time, disk writes and memory of broker processes.

use sequor_cli_common::exit_codes::{CliError, wrap_action_error};

use crate::platform;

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
    /// Fails if a process does not exist, if the kernel has no I/O accounting, or if the system is not Linux.
    pub fn read(processes: &[u32]) -> Result<Self, CliError> {
        let mut all = Self::default();
        for process in processes {
            platform::add_process_stats(&mut all, *process).map_err(wrap_action_error(format_args!(
                "read the resource usage of the broker process {process}"
            )))?;
        }
        Ok(all)
    }

    /// Returns the CPU time in microseconds used since an earlier sample.
    pub fn cpu_us_since(&self, before: &Self) -> u64 {
        self.cpu_us.saturating_sub(before.cpu_us)
    }
}
