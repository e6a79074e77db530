//! Reads the CPU time of processes from `/proc`.

use procfs::process::Process;

/// Length in microseconds of the tick in which Linux reports CPU time (`USER_HZ` is 100).
const CPU_TICK_US: u64 = 10_000;

/// Returns the total CPU time in microseconds that these processes have used, across all threads. Returns `None` if the
/// list is empty, or if one process has exited, because a partial sum would be misleading.
#[must_use]
pub(crate) fn cpu_us(processes: &[u32]) -> Option<u64> {
    if processes.is_empty() {
        return None;
    }
    processes.iter().map(|process| process_cpu_us(*process)).sum()
}

fn process_cpu_us(process: u32) -> Option<u64> {
    let stat = Process::new(process.cast_signed()).ok()?.stat().ok()?;
    Some((stat.utime + stat.stime) * CPU_TICK_US)
}

/// Returns the CPU time in microseconds used between two samples, or `None` if either is missing.
#[must_use]
pub(crate) fn cpu_us_between(before: Option<u64>, after: Option<u64>) -> Option<u64> {
    after?.checked_sub(before?)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn cpu_time_of_a_busy_process_grows() {
        let own = [std::process::id()];
        let before = cpu_us(&own);
        let until = Instant::now() + Duration::from_secs(20);
        while cpu_us_between(before, cpu_us(&own)).unwrap() < 3 * CPU_TICK_US {
            assert!(Instant::now() < until, "no CPU time is counted");
        }
    }

    #[test]
    fn cpu_time_of_a_missing_process_is_none() {
        assert_eq!(cpu_us(&[std::process::id(), u32::MAX]), None);
        assert_eq!(cpu_us(&[]), None);
        assert_eq!(
            [cpu_us_between(Some(5), None), cpu_us_between(None, Some(5)), cpu_us_between(Some(5), Some(3))],
            [None; 3]
        );
        assert_eq!(cpu_us_between(Some(5), Some(7)), Some(2));
    }
}
