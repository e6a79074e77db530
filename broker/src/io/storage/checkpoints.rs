//! Writes the checkpoints of a running broker, and loads the newest usable one at startup.
//!
//! A checkpoint holds the state machine after one entry. At startup the broker loads it and applies only the later
//! entries. The log retains what the older of two checkpoints needs (`log_pins.rs` in the core). So a checkpoint that
//! cannot be written or read only makes the next start slower. If all checkpoints are lost, the broker fetches one from
//! a peer (`repair.rs`). A checkpoint also holds a table of the old log segments, so that startup need not read them
//! either.
//!
//! ```text
//!   driver: frozen state after entry N ──► worker: sections ─► checkpoint-N, fsynced ─► read back ─► pruned
//! ```
//!
//! The driver takes an immutable copy of the state, which copies only a few pointers. A dedicated thread writes that
//! copy to disk.
//!
//! A trim frees nothing without checkpoints, so the broker stops accepting writes before it could not write them:
//!
//! - It holds the disk space for the next checkpoints in a reserve file, and its disk is full when that cannot grow.
//!   On a copy-on-write file system, the reserve also takes the place of a preallocated segment.
//! - `checkpoint_bytes_max` is at most a quarter of what a checkpoint file can hold.

use std::{io, sync::Arc};

use sequor_protocol::{LimitedResourceKind, ResourceUsage, SegmentResourceKind};
use sequor_wal::{
    Checkpoint, CheckpointError, DeleteSegmentsTask, Disk, Index, IoPriority, OsResource, SyncError, has_log,
    sections_file::MultiSectionFileError,
};

use crate::{
    core::{
        BrokerCore, CHECKPOINTS_KEPT, CoreStartupState, SaveCheckpointError, StatePins, time::MonotonicTime,
    },
    io::{
        DataDirError,
        error_chain::format_error_chain,
        host_environment::DiskFailurePolicy,
        shared_broker_state::Broker,
        worker_thread::{BlockingTask, WorkerThread},
    },
};

/// A checkpoint is due after this many bytes of log, regardless of the number of entries, because startup reads the log
/// after the checkpoint.
const CHECKPOINT_INTERVAL_BYTES: u64 = 256 << 20;
/// A checkpoint is due after the size of the window divided by this, or after a segment if that is larger. A
/// segment before the window stays for three checkpoints.
const CHECKPOINTS_PER_WINDOW: u64 = 16;
/// Between two checkpoints, the log must grow by this multiple of the last checkpoint's size, so that a large state is
/// written less often.
const LOG_TO_CHECKPOINT_SIZE_RATIO: u64 = 2;
/// A checkpoint that only serves to free space waits this many microseconds per byte of the last one, unless clients
/// wait for the space. Such checkpoints therefore take about 1 MB/s.
const PAUSE_US_PER_BYTE: u64 = 1;
/// Interval at which a failed checkpoint or reservation is retried, in microseconds.
const RETRY_US: u64 = 1_000_000;
/// After a restart, no segment is deleted before this uptime, unless the log grows by [`HOLD_GRACE_SEGMENTS`].
const HOLD_GRACE_END: MonotonicTime = MonotonicTime::from_ms(5_000);
const HOLD_GRACE_SEGMENTS: u64 = 2;
/// The reserve has a multiple of this many bytes.
const RESERVE_STEP_BYTES: u64 = 1 << 20;

/// Schedules checkpoints, keeps the disk space for them, and deletes the segments that they have made unnecessary.
#[derive(Debug)]
pub(in crate::io) struct Checkpointer {
    worker: WorkerThread<CheckpointTask>,
    disk: Arc<dyn Disk>,
    interval_entries: u64,
    checkpoint_bytes_max: u64,
    /// The newest checkpoint on disk.
    newest: CheckpointMark,
    /// The checkpoint that is being written, with its priority.
    in_progress: Option<(CheckpointMark, IoPriority)>,
    /// The sizes of the checkpoints on disk in bytes, newest first. An unknown size is 0.
    checkpoint_sizes_bytes: [u64; CHECKPOINTS_KEPT],
    /// When the last checkpoint succeeded or failed.
    last_finished_at: MonotonicTime,
    reserved_disk_bytes: u64,
    /// When the reserve last failed to grow, unless it has been resized since.
    disk_reserve_failed_at: Option<MonotonicTime>,
    is_worker_busy: bool,
    has_restarted: bool,
    /// Whether a checkpoint on disk is corrupt.
    has_corrupt_checkpoint: bool,
    /// The error of the last checkpoint, or `None` if it succeeded.
    pub(in crate::io) last_error: Option<String>,
}

/// The counters of the core at a checkpoint.
#[derive(Clone, Copy, Debug, Default)]
struct CheckpointMark {
    index: Index,
    log_bytes: u64,
    state_growth_bytes: u64,
    feature_level: u16,
}

impl CheckpointMark {
    fn from_core(core: &BrokerCore) -> Self {
        Self {
            index: core.applied_index(),
            log_bytes: core.log().counters().synced_block_bytes,
            state_growth_bytes: core.checkpoint_growth_bytes(),
            feature_level: core.state().feature_level(),
        }
    }
}

/// The settings of the checkpointer, and the checkpoint that the broker has started from.
#[derive(Debug)]
pub(in crate::io) struct CheckpointSchedule {
    pub(in crate::io) disk: Arc<dyn Disk>,
    pub(in crate::io) interval_entries: u64,
    pub(in crate::io) checkpoint_bytes_max: u64,
    pub(in crate::io) newest_checkpoint_index: Index,
    pub(in crate::io) newest_checkpoint_bytes: u64,
    pub(in crate::io) newest_checkpoint_feature_level: u16,
    /// Whether a checkpoint on disk cannot be read.
    pub(in crate::io) has_corrupt_checkpoint: bool,
}

impl Checkpointer {
    pub(in crate::io) fn start(
        schedule: CheckpointSchedule,
        on_failure: DiskFailurePolicy,
    ) -> io::Result<Self> {
        Ok(Self {
            worker: WorkerThread::start(on_failure)?,
            disk: schedule.disk,
            interval_entries: schedule.interval_entries,
            checkpoint_bytes_max: schedule.checkpoint_bytes_max,
            newest: CheckpointMark {
                index: schedule.newest_checkpoint_index,
                feature_level: schedule.newest_checkpoint_feature_level,
                ..CheckpointMark::default()
            },
            in_progress: None,
            checkpoint_sizes_bytes: [schedule.newest_checkpoint_bytes, 0],
            last_finished_at: MonotonicTime(0),
            reserved_disk_bytes: 0,
            disk_reserve_failed_at: None,
            is_worker_busy: false,
            has_restarted: schedule.newest_checkpoint_index > 0,
            has_corrupt_checkpoint: schedule.has_corrupt_checkpoint,
            last_error: None,
        })
    }

    /// Returns the size of the newest checkpoint, and its limit.
    pub(in crate::io) fn checkpoint_size_usage(&self) -> ResourceUsage {
        ResourceUsage {
            of: LimitedResourceKind::CheckpointBytes,
            client: None,
            count: self.checkpoint_sizes_bytes[0],
            limit: self.checkpoint_bytes_max,
        }
    }

    /// Records that a checkpoint on disk is corrupt. From now on, the log must retain what the remaining checkpoints
    /// need.
    pub(in crate::io) fn handle_corruption(&mut self, core: &mut BrokerCore) {
        self.has_corrupt_checkpoint = true;
        core.invalidate_checkpoints();
    }

    /// Returns after how many bytes of log the next checkpoint is due.
    fn interval_log_bytes(&self, core: &BrokerCore) -> u64 {
        let of_window = core.window_bytes_max().map_or(u64::MAX, |bytes| bytes / CHECKPOINTS_PER_WINDOW);
        let interval = of_window.max(core.log().settings().segment_bytes).min(CHECKPOINT_INTERVAL_BYTES);
        interval.max(self.checkpoint_sizes_bytes[0] * LOG_TO_CHECKPOINT_SIZE_RATIO)
    }

    /// Returns whether clients wait for the space that the next checkpoint frees, or a peer waits for a snapshot.
    fn is_checkpoint_urgent(&self, core: &BrokerCore) -> bool {
        core.is_disk_reclaim_urgent() || core.is_checkpoint_awaited_by_peer(self.newest.index)
    }

    /// Returns whether the broker has just restarted, so that running transfers may not have renewed their holds yet.
    fn is_in_restart_grace_period(&self, now: MonotonicTime, core: &BrokerCore) -> bool {
        let log = core.log();
        self.has_restarted
            && now < HOLD_GRACE_END
            && log.counters().synced_block_bytes < HOLD_GRACE_SEGMENTS * log.settings().segment_bytes
            && core.exhausted_resource().is_none()
    }

    /// Handles the result of the checkpoint thread, and gives it the next task that is due.
    pub(in crate::io) fn poll(&mut self, now: MonotonicTime, core: &mut BrokerCore) {
        let mut has_just_reserved = false;
        while let Some(result) = self.worker.try_next_result() {
            self.is_worker_busy = false;
            if let Ok(outcome) = result {
                has_just_reserved = matches!(outcome, CheckpointOutcome::Reserved { .. });
                self.handle_outcome(now, core, outcome);
            }
        }

        core.set_checkpoint_size(self.checkpoint_size_usage(), self.estimated_growth_bytes(core));

        if self.disk_reserve_failed_at.is_none() && self.disk.has_overwrite_used_reserve() {
            self.disk_reserve_failed_at = Some(now);
            core.set_checkpoint_shortage(now, Some(SegmentResourceKind::Disk));
        }

        if let Some((started, priority)) = &self.in_progress {
            // A throttled checkpoint must not let the log outgrow its window.
            let is_overtaken =
                core.log().counters().synced_block_bytes >= started.log_bytes + self.interval_log_bytes(core);
            priority.set_high(is_overtaken || self.is_checkpoint_urgent(core));
        }

        if self.is_worker_busy {
            return;
        }

        let deletion =
            if self.is_in_restart_grace_period(now, core) { None } else { core.poll_segment_deletion() };
        let task = deletion.map(CheckpointTask::Remove);
        // A reserve that grows with each entry must not keep the thread from writing a checkpoint.
        let task = task.or_else(|| self.due_disk_reserve_resize(now, core).filter(|_| !has_just_reserved));
        if let Some(task) = task.or_else(|| self.due_checkpoint(now, core)) {
            self.worker.submit(task);
            self.is_worker_busy = true;
        }
    }

    fn handle_outcome(&mut self, now: MonotonicTime, core: &mut BrokerCore, outcome: CheckpointOutcome) {
        let started = self.in_progress.take();
        match outcome {
            CheckpointOutcome::Saved { pins, bytes } => {
                self.newest = started.expect("a checkpoint was in progress").0;
                self.checkpoint_sizes_bytes = [bytes, self.checkpoint_sizes_bytes[0]];
                self.last_finished_at = now;
                self.last_error = None;
                core.handle_checkpoint_durable(pins);
            }
            CheckpointOutcome::Failed(error) => {
                if self.last_error.is_none() {
                    tracing::warn!(
                        error,
                        "cannot write a checkpoint; the next start will replay more of the log"
                    );
                }
                self.last_finished_at = now;
                self.last_error = Some(error);
            }
            CheckpointOutcome::Removed => core.handle_segments_removed(),
            CheckpointOutcome::Reserved { bytes } => {
                self.reserved_disk_bytes = bytes;
                self.disk_reserve_failed_at = None;
            }
            CheckpointOutcome::NoSpace => self.disk_reserve_failed_at = Some(now),
        }

        let too_large = (self.checkpoint_sizes_bytes[0] >= self.checkpoint_bytes_max)
            .then_some(SegmentResourceKind::Checkpoint);
        core.set_checkpoint_shortage(
            now,
            self.disk_reserve_failed_at.map(|_| SegmentResourceKind::Disk).or(too_large),
        );
    }

    /// Returns an estimate of the bytes by which the next checkpoint is larger than the newest one.
    fn estimated_growth_bytes(&self, core: &BrokerCore) -> u64 {
        core.checkpoint_growth_bytes().saturating_sub(self.newest.state_growth_bytes)
    }

    /// Returns a task that resizes the reserve, if the state has grown or shrunk. A new checkpoint is written before
    /// the oldest one is deleted. The reserve has a margin of a quarter, because it follows the state with a delay.
    fn due_disk_reserve_resize(&self, now: MonotonicTime, core: &BrokerCore) -> Option<CheckpointTask> {
        let next_bytes = self.checkpoint_sizes_bytes[0] + self.estimated_growth_bytes(core);
        let needed = next_bytes
            + self.checkpoint_sizes_bytes.iter().map(|size| next_bytes.saturating_sub(*size)).sum::<u64>();

        // A freed segment must have room for a new one, although the checkpoints have taken some of its space.
        let needs_segment = core.log().exhausted_resource().is_some() && !core.log().has_spare_segment();
        let extra_bytes = if needs_segment { 0 } else { RESERVE_STEP_BYTES };
        let overwrite_bytes =
            if self.disk.may_copy_on_write() { core.log().settings().segment_bytes } else { 0 };
        let bytes =
            (needed + needed / 4).next_multiple_of(RESERVE_STEP_BYTES) + extra_bytes + overwrite_bytes;
        let is_due = self
            .disk_reserve_failed_at
            .map_or(bytes != self.reserved_disk_bytes, |at| now.micros_since(at) >= RETRY_US);
        is_due.then(|| CheckpointTask::Reserve { disk: Arc::clone(&self.disk), bytes })
    }

    fn is_checkpoint_due(&self, now: MonotonicTime, core: &BrokerCore) -> bool {
        let idle_us = now.micros_since(self.last_finished_at);
        if self.last_error.is_some() && idle_us < RETRY_US {
            return false;
        }
        if self.has_corrupt_checkpoint {
            return core.is_checkpoint_due(0, 1);
        }

        let current = CheckpointMark::from_core(core);
        let pause_us = self.checkpoint_sizes_bytes[0] * PAUSE_US_PER_BYTE;
        // Only a checkpoint shows whether the state is near its limit, or below it again.
        let is_size_uncertain = match self.checkpoint_bytes_max.saturating_sub(self.checkpoint_sizes_bytes[0])
        {
            0 => idle_us >= pause_us / 16,
            room => self.estimated_growth_bytes(core) >= (room / 2).max(self.checkpoint_bytes_max / 16),
        };
        // An older version reads the feature level of the newest checkpoint before it changes anything.
        if is_size_uncertain
            || current.feature_level > self.newest.feature_level
            || current.index - self.newest.index >= self.interval_entries
            || current.log_bytes - self.newest.log_bytes >= self.interval_log_bytes(core)
        {
            return core.is_checkpoint_due(self.newest.index, 1);
        }
        (idle_us >= pause_us || self.is_checkpoint_urgent(core))
            && core.is_checkpoint_due(self.newest.index, u64::MAX)
    }

    /// Writes a last checkpoint, so that the next start applies no old entries, whichever version it runs.
    pub(in crate::io) async fn write_final_checkpoint(&mut self, broker: &Broker) {
        self.wait_for_worker(broker).await;
        if !broker.core().is_checkpoint_due(self.newest.index, 1) {
            return;
        }
        let Some(task) = self.start_checkpoint(broker.now(), &mut broker.core()) else { return };
        self.worker.submit(task);
        self.is_worker_busy = true;
        self.wait_for_worker(broker).await;
    }

    async fn wait_for_worker(&mut self, broker: &Broker) {
        self.in_progress.iter().for_each(|(_, priority)| priority.set_high(true));
        if std::mem::take(&mut self.is_worker_busy)
            && let Ok(outcome) = self.worker.next_result().await
        {
            self.handle_outcome(broker.now(), &mut broker.core(), outcome);
        }
    }

    fn due_checkpoint(&mut self, now: MonotonicTime, core: &mut BrokerCore) -> Option<CheckpointTask> {
        self.is_checkpoint_due(now, core).then(|| self.start_checkpoint(now, core))?
    }

    fn start_checkpoint(&mut self, now: MonotonicTime, core: &mut BrokerCore) -> Option<CheckpointTask> {
        let state = match core.capture_state() {
            Ok(state) => state.into(),
            Err(error) => {
                self.handle_outcome(now, core, CheckpointOutcome::Failed(format_error_chain(&error)));
                return None;
            }
        };

        let priority = IoPriority::default();
        priority.set_high(self.is_checkpoint_urgent(core));
        self.in_progress = Some((CheckpointMark::from_core(core), priority.clone()));
        let initial_checkpoint =
            std::mem::take(&mut self.has_corrupt_checkpoint).then(|| core.initial_checkpoint().into());
        Some(CheckpointTask::Save { state, disk: Arc::clone(&self.disk), priority, initial_checkpoint })
    }
}

/// A task for the checkpoint thread.
#[derive(Debug)]
enum CheckpointTask {
    /// Writes a checkpoint. If the initial checkpoint is passed in `initial_checkpoint`, also deletes the unreadable
    /// checkpoints and, if necessary, rewrites the initial one. `priority` is high (unthrottled) if the broker needs
    /// this checkpoint to free disk space.
    Save {
        state: Box<CoreStartupState>,
        disk: Arc<dyn Disk>,
        priority: IoPriority,
        initial_checkpoint: Option<Box<Checkpoint>>,
    },
    /// Deletes segments.
    Remove(DeleteSegmentsTask),
    /// Resizes the reserve file.
    Reserve { disk: Arc<dyn Disk>, bytes: u64 },
}

/// The result of a task of the checkpoint thread.
#[derive(Debug)]
enum CheckpointOutcome {
    /// A checkpoint of `bytes` bytes was written.
    Saved { pins: StatePins, bytes: u64 },
    /// Segment files were deleted.
    Removed,
    /// The checkpoint could not be written, for the given reason.
    Failed(String),
    /// The reserve has `bytes` bytes.
    Reserved { bytes: u64 },
    /// The disk has no space for a larger reserve.
    NoSpace,
}

impl BlockingTask for CheckpointTask {
    type Output = CheckpointOutcome;
    const THREAD_NAME: &'static str = "sequor-checkpoint";
    // Checkpoints cannot wait for an idle CPU, because the log grows meanwhile.
    const IS_LATENCY_SENSITIVE: bool = true;

    fn execute(&self) -> Result<CheckpointOutcome, SyncError> {
        let (state, disk, priority, first) = match self {
            Self::Save { state, disk, priority, initial_checkpoint: first } => {
                (state, &**disk, priority, first)
            }
            Self::Reserve { disk, bytes } => {
                if let Err(error) = disk.reserve(*bytes) {
                    if OsResource::from_error(&error) == Some(OsResource::Disk) {
                        return Ok(CheckpointOutcome::NoSpace);
                    }
                    tracing::warn!(
                        error = format_error_chain(&error),
                        "cannot reserve disk space for checkpoints"
                    );
                }
                return Ok(CheckpointOutcome::Reserved { bytes: *bytes });
            }
            Self::Remove(removal) => {
                let segments = removal.run()?;
                tracing::info!(segments, "deleted log segments that are no longer needed");
                return Ok(CheckpointOutcome::Removed);
            }
        };

        let save = || -> Result<CheckpointOutcome, SaveCheckpointError> {
            let (pins, bytes) = state.write_verified_checkpoint(disk, priority)?;
            first
                .as_ref()
                .map_or(Ok(()), |first| replace_corrupt_checkpoints(disk, state.last_index(), first))?;
            Checkpoint::prune(disk, CHECKPOINTS_KEPT)?;
            tracing::debug!(index = state.last_index(), bytes, "wrote a checkpoint");
            Ok(CheckpointOutcome::Saved { pins, bytes })
        };
        Ok(save().unwrap_or_else(|error| CheckpointOutcome::Failed(format_error_chain(&error))))
    }
}

/// Deletes unreadable checkpoints, and rewrites the initial checkpoint if it is one of them. The checkpoint at `good`
/// was just written.
fn replace_corrupt_checkpoints(
    disk: &dyn Disk,
    good: Index,
    first: &Checkpoint,
) -> Result<(), CheckpointError> {
    for index in Checkpoint::list_indexes(disk)?.into_iter().filter(|index| *index != good) {
        let Err(error) = Checkpoint::load(disk, index) else { continue };
        tracing::warn!(index, error = describe_error(&error), "replacing a corrupt checkpoint");
        match index {
            0 => first.save(disk, &IoPriority::high())?,
            index => Checkpoint::remove(disk, index)?,
        }
    }
    Ok(())
}

/// Formats a checkpoint error without its usual advice not to start the broker, because the broker can run without this
/// checkpoint.
fn describe_error(error: &CheckpointError) -> String {
    match error {
        CheckpointError::File(MultiSectionFileError::Corrupt(damage)) => damage.to_string(),
        other => format_error_chain(other),
    }
}

/// The state that a broker starts from.
pub(in crate::io) struct LoadedCheckpoint {
    pub(in crate::io) startup_state: CoreStartupState,
    /// The size of the checkpoint in bytes.
    pub(in crate::io) size_bytes: u64,
    /// Whether a newer checkpoint could not be read.
    pub(in crate::io) has_newer_corrupt_checkpoint: bool,
}

/// Loads the newest readable checkpoint in a data directory.
///
/// # Errors
///
/// Fails if no checkpoint can be read.
pub(in crate::io) fn load_newest(disk: &dyn Disk) -> Result<LoadedCheckpoint, DataDirError> {
    let mut has_newer_corrupt_checkpoint = false;
    for index in Checkpoint::list_indexes(disk)? {
        let read = || -> Result<LoadedCheckpoint, DataDirError> {
            let checkpoint = Checkpoint::load(disk, index)?.ok_or(DataDirError::NoCheckpoint)?;
            Ok(LoadedCheckpoint {
                startup_state: CoreStartupState::from_checkpoint(&checkpoint)?,
                size_bytes: checkpoint.total_section_bytes(),
                has_newer_corrupt_checkpoint,
            })
        };
        match read() {
            Ok(loaded) => return Ok(loaded),
            Err(error) if index > 0 && !error.needs_other_version() => {
                has_newer_corrupt_checkpoint = true;
                let error = match &error {
                    DataDirError::Checkpoint(error) => describe_error(error),
                    other => format_error_chain(other),
                };
                tracing::warn!(
                    index,
                    error,
                    "skipping an unusable checkpoint; startup will replay more of the log"
                );
            }
            Err(DataDirError::Checkpoint(CheckpointError::File(MultiSectionFileError::Corrupt(damage)))) => {
                return Err(DataDirError::NoUsableCheckpoint(damage.to_string()));
            }
            Err(error) => return Err(error),
        }
    }

    if has_log(disk).map_err(DataDirError::List)? {
        Err(DataDirError::NoUsableCheckpoint("it has no checkpoint".into()))
    } else {
        Err(DataDirError::NoCheckpoint)
    }
}
