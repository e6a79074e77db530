//! Measures the disk: the latency of a small synced write, and sequential write throughput.

use std::{
    fs::File,
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use rustix::fs::{OFlags, fcntl_setfl as set_flags};
use sequor_cli_common::exit_codes::{CliError, wrap_action_error};

use super::super::latency_recorder::{micros, new_latency_histogram};

/// Duration of each measurement.
const MEASURE_DURATION: Duration = Duration::from_millis(500);
/// Number of bytes written before each sync.
const BLOCK_BYTES: usize = 4096;
/// Size in bytes of the file that is overwritten. It is preallocated, like a log segment.
const FILE_BYTES: usize = 16 << 20;
/// Size in bytes of one write in the throughput measurement.
const CHUNK_BYTES: usize = 1 << 20;
/// Memory alignment in bytes that direct I/O requires.
const PAGE_BYTES: usize = 4096;
/// Maximum number of bytes written in the throughput measurement.
const WRITE_BYTES_MAX: usize = 1 << 30;

/// Adds the name of a file operation and its directory to an error.
fn with_context<T>(dir: &Path, what: &'static str, result: io::Result<T>) -> Result<T, CliError> {
    result.map_err(|error| wrap_action_error(format_args!("{what} a file in {}", dir.display()))(error))
}

/// Measures the latency of a small write and its sync with `writers` concurrent writers, each on its own file.
pub(super) fn measure_fdatasync_latency(dir: &Path, writers: usize) -> Result<Histogram<u64>, CliError> {
    let all = thread::scope(|scope| {
        let writers: Vec<_> = (0..writers).map(|_| scope.spawn(|| time_synced_writes(dir))).collect();
        writers
            .into_iter()
            .map(|writer| writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect::<Result<Vec<_>, _>>()
    })?;

    let mut merged = new_latency_histogram();
    for took in all.into_iter().flatten() {
        merged.saturating_record(micros(took));
    }
    Ok(merged)
}

fn time_synced_writes(dir: &Path) -> Result<Vec<Duration>, CliError> {
    let mut file = with_context(dir, "create", tempfile::tempfile_in(dir))?;
    with_context(dir, "fill", fill_file(&mut file, FILE_BYTES))?;
    let block = [7; BLOCK_BYTES];
    let start = Instant::now();
    let mut took = Vec::new();
    let mut at = 0;
    while start.elapsed() < MEASURE_DURATION {
        let started = Instant::now();
        with_context(dir, "write", file.write_all_at(&block, at))?;
        with_context(dir, "sync", file.sync_data())?;
        took.push(started.elapsed());
        at = (at + BLOCK_BYTES as u64) % FILE_BYTES as u64;
    }
    Ok(took)
}

fn fill_file(file: &mut File, bytes: usize) -> io::Result<()> {
    let zeros = vec![0; CHUNK_BYTES];
    (0..bytes / CHUNK_BYTES).try_for_each(|_| file.write_all(&zeros))?;
    file.sync_all()
}

/// Measures sequential write throughput in bytes per second, including a final sync. Returns the better of direct I/O,
/// which avoids the cost of the page cache, and buffered I/O, which can keep more writes in flight.
pub(super) fn measure_write_throughput(dir: &Path) -> Result<f64, CliError> {
    let buffered = measure_throughput_with_flags(dir, OFlags::empty())?
        .expect("every file system supports buffered I/O");
    Ok(measure_throughput_with_flags(dir, OFlags::DIRECT)?.map_or(buffered, |direct| direct.max(buffered)))
}

/// Measures write throughput with the given open flags. Returns `None` if the file system does not support them.
fn measure_throughput_with_flags(dir: &Path, flags: OFlags) -> Result<Option<f64>, CliError> {
    let file = with_context(dir, "create", tempfile::tempfile_in(dir))?;
    if set_flags(&file, flags).is_err() {
        return Ok(None);
    }

    let memory = vec![7; CHUNK_BYTES + PAGE_BYTES];
    let chunk = &memory[memory.as_ptr().align_offset(PAGE_BYTES)..][..CHUNK_BYTES];
    // Leave most of the free space to other users of the disk.
    let disk = with_context(dir, "find space for", rustix::fs::fstatvfs(&file).map_err(io::Error::from))?;
    let bytes_max = WRITE_BYTES_MAX.min((disk.f_bavail * disk.f_frsize / 4) as usize);

    let start = Instant::now();
    let mut written = 0;
    while start.elapsed() < MEASURE_DURATION && written < bytes_max {
        match file.write_all_at(chunk, written as u64) {
            Err(error) if !flags.is_empty() && is_unsupported(&error) => return Ok(None),
            result => with_context(dir, "write", result)?,
        }
        written += CHUNK_BYTES;
    }

    with_context(dir, "sync", file.sync_data())?;
    Ok(Some(written as f64 / start.elapsed().as_secs_f64()))
}

/// Returns whether the error is how a file system rejects direct I/O, or this alignment, on the first write.
fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
}
