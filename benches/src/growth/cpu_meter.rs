//! Measures the CPU time of processes with the scheduler's clock.
//!
//! `/proc/PID/stat` counts in ticks of 10 ms, which is more than some of the measured operations take.

use std::collections::BTreeMap;

use procfs::process::Process;
use sequor_cli_common::exit_codes::{CliError, wrap_action_error};

/// A running measurement of the CPU time of some processes. It omits threads that exit before the measurement ends; the
/// servers do their work on long-lived threads.
#[derive(Debug)]
pub(super) struct CpuMeter {
    pids: Vec<u32>,
    start_cpu_ns_by_thread: BTreeMap<i32, u64>,
}

impl CpuMeter {
    pub(super) fn start(processes: &[u32]) -> Result<Self, CliError> {
        Ok(Self { pids: processes.to_vec(), start_cpu_ns_by_thread: read_cpu_ns_by_thread(processes)? })
    }

    /// Returns the CPU time in milliseconds that the processes have used since the start.
    pub(super) fn used_cpu_ms(&self) -> Result<f64, CliError> {
        let now = read_cpu_ns_by_thread(&self.pids)?;
        let used = now
            .iter()
            .map(|(thread, ns)| ns.saturating_sub(*self.start_cpu_ns_by_thread.get(thread).unwrap_or(&0)));
        Ok(used.sum::<u64>() as f64 / 1e6)
    }
}

fn read_cpu_ns_by_thread(processes: &[u32]) -> Result<BTreeMap<i32, u64>, CliError> {
    let mut times = BTreeMap::new();
    for process in processes {
        let threads = Process::new(process.cast_signed()).and_then(|process| process.tasks());
        let threads =
            threads.map_err(wrap_action_error(format_args!("read the CPU time of process {process}")))?;
        times.extend(
            threads
                .flatten()
                .filter_map(|thread| Some((thread.tid, thread.schedstat().ok()?.sum_exec_runtime))),
        );
    }

    if times.is_empty() {
        return Err(wrap_action_error("measure CPU time")("this kernel has no /proc/PID/schedstat"));
    }
    Ok(times)
}
