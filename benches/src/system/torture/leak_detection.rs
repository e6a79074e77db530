//! Leak detection for broker processes: open files, threads and memory. The peak values are reported and checked
//! against limits.
//!
//! A broker that outlives a thousand crashes of its peers and clients must not leak a resource on each crash. A restart
//! hides a leak, so only long-lived brokers show one. The check runs while the cluster is healthy, so no resources are
//! held for a fault in progress.
//!
//! Leak detection is skipped on systems without `/proc`.

use std::{fmt, fs, path::Path};

use procfs::process::Process;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::humanize::{format_count_with_noun, format_thousands},
};
use sequor_client::protocol::BrokerId;
use serde::Serialize;

/// Maximum number of open files besides those in the data directory, where each log segment stays open. Measured: 13,
/// regardless of faults and of the number of clients, which share one socket. The limit catches a leak of one file per
/// fault after about fifty faults.
const OTHER_FILES_MAX: u64 = 64;
/// Maximum number of threads. Measured: always 4.
const THREADS_MAX: u64 = 16;
/// Maximum memory in bytes, besides unread data from producers. Measured: 10 to 20 MiB under the default load, and 34
/// MiB with 200 producers that write continuously. The limit catches a leak of 512 KiB per fault within a thousand
/// faults.
const MEMORY_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of bytes that a broker may buffer for one producer: the flow-control window of its stream.
const PRODUCER_BUFFER_BYTES_MAX: u64 = 16 << 20;

/// The resource usage of a broker process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct ProcessResourceUsage {
    /// Number of open files, including sockets.
    open_files: u64,
    threads: u64,
    /// Anonymous memory (RssAnon) in bytes.
    memory_bytes: u64,
}

impl ProcessResourceUsage {
    /// Reads the resource usage of a process, or returns `None` if `/proc` does not provide it.
    pub(super) fn read(process: u32) -> Option<Self> {
        let process = Process::new(process.cast_signed()).ok()?;
        let status = process.status().ok()?;
        Some(Self {
            open_files: process.fd_count().ok()? as u64,
            threads: status.threads,
            memory_bytes: status.rssanon? << 10,
        })
    }

    /// Returns the field-wise maximum.
    pub(super) fn fieldwise_max(self, other: Self) -> Self {
        Self {
            open_files: self.open_files.max(other.open_files),
            threads: self.threads.max(other.threads),
            memory_bytes: self.memory_bytes.max(other.memory_bytes),
        }
    }

    /// Checks the usage against the limits for a broker with this data directory and number of producers.
    ///
    /// # Errors
    /// Fails if a limit is exceeded, which indicates a leak.
    pub(super) fn check_limits(&self, id: BrokerId, data: &Path, producers: u64) -> Result<(), CliError> {
        let memory_max = MEMORY_BYTES_MAX + producers * PRODUCER_BUFFER_BYTES_MAX;
        let files_max = OTHER_FILES_MAX + count_dir_entries(data).unwrap_or_default();
        [
            ("open files", self.open_files, files_max),
            ("threads", self.threads, THREADS_MAX),
            ("bytes of memory", self.memory_bytes, memory_max),
        ]
        .into_iter()
        .try_for_each(|(what, held, bound)| if held <= bound { Ok(()) } else {
Err(CliExitCode::Unhealthy.with_message(format!(
                "broker {id} holds {} {what} while the cluster is healthy, but the limit is {}: this is probably \
                 a leak; rerun with the same --seed and inspect the broker's process in /proc",
                format_thousands(held),
                format_thousands(bound)
            )))
})
    }
}

impl fmt::Display for ProcessResourceUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { open_files, threads, memory_bytes } = *self;
        let files = format_count_with_noun(open_files, "open file");
        let threads = format_count_with_noun(threads, "thread");
        write!(f, "{files}, {threads}, {} MiB of memory at most", memory_bytes.div_ceil(1 << 20))
    }
}

/// Returns the number of entries in a directory, or `None` if it cannot be read.
fn count_dir_entries(dir: &Path) -> Option<u64> {
    Some(fs::read_dir(dir).ok()?.count() as u64)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::{fs::File, process};

    use super::*;

    #[test]
    fn footprint_is_read_from_proc() {
        if !fs::read_to_string("/proc/self/status").is_ok_and(|status| status.contains("RssAnon:")) {
            assert_eq!(ProcessResourceUsage::read(process::id()), None, "/proc does not report RssAnon");
            return;
        }

        let before = ProcessResourceUsage::read(process::id()).unwrap();
        let files: Vec<_> = (0..50).map(|_| File::open("/dev/null").unwrap()).collect();
        let after = ProcessResourceUsage::read(process::id()).unwrap();
        // Other tests open and close files concurrently.
        assert!(after.open_files >= files.len() as u64, "{before:?}, {after:?}");
        assert!(before.threads > 0 && before.memory_bytes > 0, "{before:?}");
        assert_eq!(ProcessResourceUsage::read(u32::MAX), None);
    }

    #[test]
    fn exceeding_a_limit_is_reported_as_a_leak() {
        let dir = tempfile::tempdir().unwrap();
        let error_of = |footprint: ProcessResourceUsage| {
            footprint.check_limits(BrokerId(2), dir.path(), 0).map_err(|error| error.to_string()).unwrap_err()
        };
        let at_limit = ProcessResourceUsage {
            open_files: OTHER_FILES_MAX,
            threads: THREADS_MAX,
            memory_bytes: MEMORY_BYTES_MAX,
        };
        at_limit.check_limits(BrokerId(2), dir.path(), 0).unwrap();
        assert_eq!(at_limit.fieldwise_max(ProcessResourceUsage::default()), at_limit);

        let more = ProcessResourceUsage { open_files: OTHER_FILES_MAX + 1, ..at_limit };
        assert!(
            error_of(more).starts_with("broker 2 holds 65 open files while the cluster is healthy"),
            "{}",
            error_of(more)
        );

        let more_threads = ProcessResourceUsage { threads: THREADS_MAX + 1, ..at_limit };
        assert!(error_of(more_threads).contains("17 threads"), "{}", error_of(more_threads));
        let more_memory = ProcessResourceUsage { memory_bytes: MEMORY_BYTES_MAX + 1, ..at_limit };
        assert!(error_of(more_memory).contains("bytes of memory"), "{}", error_of(more_memory));
        more_memory.check_limits(BrokerId(2), dir.path(), 1).unwrap();

        // The broker keeps each log segment open, so each raises the limit by one.
        File::create(dir.path().join("segment-1")).unwrap();
        more.check_limits(BrokerId(2), dir.path(), 0).unwrap();
    }
}
