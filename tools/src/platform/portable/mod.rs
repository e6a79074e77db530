//! The implementation for macOS.

mod supervision;

use std::{io, path::Path, process::Command, time::Duration};

pub(crate) use self::supervision::*;
use crate::local_cluster::process_stats::ProcessStats;

/// Does nothing, because only Linux has a timer slack.
pub(crate) fn request_precise_timers() {}

/// Rounds down to the resolution of `poll`, so the caller busy-waits for the last millisecond. Rounding up would add as
/// much as 2 ms to an emulated round trip.
pub(crate) fn poll_timeout(wait: Duration) -> Duration {
    Duration::new(wait.as_secs(), wait.subsec_millis() * 1_000_000)
}

pub(crate) fn processor_model() -> Option<String> {
    sysctl("machdep.cpu.brand_string")
}

pub(crate) fn total_memory_bytes() -> Option<u64> {
    sysctl("hw.memsize")?.parse().ok()
}

pub(crate) fn load_average() -> Option<f64> {
    // The format is `{ 1.50 1.25 1.00 }`.
    sysctl("vm.loadavg")?.split_whitespace().nth(1)?.parse().ok()
}

pub(crate) fn describe_filesystem(_dir: &Path) -> Option<String> {
    None
}

pub(crate) fn add_process_stats(_all: &mut ProcessStats, _id: u32) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

fn sysctl(name: &str) -> Option<String> {
    let output = Command::new("/usr/sbin/sysctl").args(["-n", name]).env("LC_ALL", "C").output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
