//! Background scrubbing: a throttled thread that reads the log and verifies its checksums, so that corruption is found
//! while peers still have intact copies. The first scrub starts soon after startup, because startup reads only the tail
//! of the log. A scrub first verifies the metadata files. It reads the device, and reports a finding within a second.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use sequor_wal::{CorruptionDetails, Scrubber, SyncError};

use super::checkpoints::Checkpointer;
use crate::{
    core::BrokerCore,
    io::{
        host_environment::DiskFailurePolicy,
        limits::{SCRUB_BYTES_PER_SECOND, SCRUB_PAUSE_MAX, SCRUB_REPORT_DELAY},
        worker_thread::{BlockingTask, WorkerThread},
    },
};

/// The `tracing` target of this module's log lines.
pub(in crate::io) const LOG_TARGET: &str = module_path!();

/// The first scrub starts after the scrub interval divided by this value: after one minute, by default.
const FIRST_SCRUB_DIVISOR: u32 = 1440;

/// Starts a scrub whenever one is due, and handles its results.
#[derive(Debug)]
pub(in crate::io) struct ScrubScheduler {
    scrubber: WorkerThread<ScrubTask>,
    /// The second part of the scrub, while the metadata files are being verified.
    queued_log_scrub: Option<ScrubTask>,
    interval: Duration,
    /// When the next scrub starts. `None` while one is in progress.
    next_scrub_at: Option<Instant>,
    should_stop: Arc<AtomicBool>,
    /// The corrupt segments. The broker stops to repair all of them.
    corruptions: Vec<CorruptionDetails>,
}

impl ScrubScheduler {
    pub(in crate::io) fn start(interval: Duration, on_failure: DiskFailurePolicy) -> io::Result<Self> {
        let due = Some(Instant::now() + interval / FIRST_SCRUB_DIVISOR);
        let should_stop = Arc::default();
        Ok(Self {
            scrubber: WorkerThread::start(on_failure)?,
            queued_log_scrub: None,
            interval,
            next_scrub_at: due,
            should_stop,
            corruptions: Vec::new(),
        })
    }

    /// Takes the corrupt segments that the last scrub found.
    pub(in crate::io) fn take_corruptions(&mut self) -> Vec<CorruptionDetails> {
        std::mem::take(&mut self.corruptions)
    }

    /// Handles the results of the last scrub, and starts the next one if it is due.
    pub(in crate::io) fn poll(&mut self, core: &mut BrokerCore, checkpoints: &mut Checkpointer) {
        if let Some(Ok(corruptions)) = self.scrubber.try_next_result() {
            match self.queued_log_scrub.take() {
                Some(task) => self.scrubber.submit(task),
                None => self.next_scrub_at = Some(Instant::now() + self.interval.max(SCRUB_PAUSE_MAX)),
            }
            for corruption in corruptions {
                match corruption.file.as_str() {
                    _ if corruption.is_in_segment() => {
                        core.handle_corruption(corruption.clone());
                        self.corruptions.push(corruption);
                        self.next_scrub_at = None;
                    }
                    // The vote and the state machine are in memory, so the broker can rewrite their files itself.
                    "vote" | "durable-end" => {
                        tracing::warn!(%corruption, "rewriting the corrupt {} file", corruption.file);
                        core.rewrite_vote_file();
                    }
                    _ => {
                        tracing::warn!(%corruption, "writing a new checkpoint to replace a corrupt one");
                        checkpoints.handle_corruption(core);
                    }
                }
            }
        }
        if self.next_scrub_at.take_if(|due| *due <= Instant::now()).is_some() {
            self.scrubber.submit(ScrubTask::Metadata(core.log().scrubber()));
            self.queued_log_scrub = Some(ScrubTask::Log {
                scrubber: Mutex::new(core.log().scrubber()),
                interval: self.interval,
                should_stop: Arc::clone(&self.should_stop),
            });
        }
    }
}

impl Drop for ScrubScheduler {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
    }
}

/// One part of a scrub.
#[derive(Debug)]
enum ScrubTask {
    Metadata(Scrubber),
    /// Verifies the segments, at a pace that finishes well within `interval`.
    Log {
        scrubber: Mutex<Scrubber>,
        interval: Duration,
        should_stop: Arc<AtomicBool>,
    },
}

impl BlockingTask for ScrubTask {
    type Output = Vec<CorruptionDetails>;
    const THREAD_NAME: &'static str = "sequor-scrubber";
    const IS_LATENCY_SENSITIVE: bool = false;

    fn execute(&self) -> Result<Vec<CorruptionDetails>, SyncError> {
        Ok(match self {
            Self::Metadata(scrubber) => scrubber.check_metadata_files(),
            Self::Log { scrubber, interval, should_stop } => {
                scrub_log(&mut scrubber.lock().expect("a scrub task runs only once"), *interval, should_stop)
            }
        })
    }
}

fn scrub_log(scrub: &mut Scrubber, interval: Duration, should_stop: &AtomicBool) -> Vec<CorruptionDetails> {
    let required_rate = (2 * scrub.total_bytes()).checked_div(interval.as_secs()).unwrap_or_default();
    let bytes_per_second = SCRUB_BYTES_PER_SECOND.max(required_rate);
    let mut corruptions = Vec::new();
    let mut report_at = None;

    while !should_stop.load(Ordering::Relaxed) && report_at.is_none_or(|at| Instant::now() < at) {
        match scrub.scrub_next_chunk() {
            Ok(Some(read)) if report_at.is_none() => {
                let pause = Duration::from_micros(read.saturating_mul(1_000_000) / bytes_per_second);
                thread::sleep(pause.min(SCRUB_PAUSE_MAX));
            }
            Ok(Some(_)) => {}
            Ok(None) => {
                tracing::debug!(bytes = scrub.total_bytes(), "finished scrubbing the log");
                break;
            }
            Err(corruption) => {
                corruptions.push(corruption);
                report_at.get_or_insert_with(|| Instant::now() + SCRUB_REPORT_DELAY);
            }
        }
    }
    corruptions
}
