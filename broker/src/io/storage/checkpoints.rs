//! Writes the checkpoints of a running broker, and loads the newest usable one at startup.
//!
//! A checkpoint holds the state machine after one entry. At startup the broker loads it and applies only the later
//! entries. The log retains what the older of two checkpoints needs (`retention.rs` in the core). So a checkpoint that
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

use std::{io, sync::Arc};

use sequor_wal::{
    Checkpoint, CheckpointError, DeleteSegmentsTask, Disk, Index, IoPriority, SyncError, has_log,
    sections_file::MultiSectionFileError,
};

use crate::{
    core::{BrokerCore, CHECKPOINTS_KEPT, CoreStartupState, LogRetentionBounds, SaveCheckpointError},
    io::{
        DataDirError,
        error_chain::with_causes,
        host_environment::DiskFailurePolicy,
        worker_thread::{BlockingTask, WorkerThread},
    },
};

/// A checkpoint is due after this many bytes of log, regardless of the number of entries, because startup reads the log
/// after the checkpoint.
const CHECKPOINT_INTERVAL_BYTES: u64 = 256 << 20;
/// With `keep_bytes`, a checkpoint is due after that size divided by this, or after a segment if that is larger. A
/// trimmed segment stays for two checkpoints, and for two more if it needs a relocation.
const CHECKPOINTS_PER_WINDOW: u64 = 16;
/// Between two checkpoints, the log must grow by this multiple of the last checkpoint's size, so that a large state is
/// written less often.
const LOG_TO_CHECKPOINT_SIZE_RATIO: u64 = 2;

/// Schedules a checkpoint after a number of entries or bytes of log, and immediately if a checkpoint is corrupt.
#[derive(Debug)]
pub(in crate::io) struct Checkpointer {
    worker: WorkerThread<CheckpointTask>,
    disk: Arc<dyn Disk>,
    interval_entries: u64,
    /// The index of the newest checkpoint, or of the one being written.
    newest_index: Index,
    /// The total bytes that this broker had written to the log when it started the newest checkpoint.
    log_bytes_at_checkpoint: u64,
    /// The size of the last checkpoint in bytes.
    checkpoint_bytes: u64,
    is_busy: bool,
    /// Whether a checkpoint on disk is corrupt.
    has_corrupt: bool,
    /// The error of the last checkpoint, or `None` if it succeeded.
    pub(in crate::io) error: Option<String>,
}

/// The initial settings and state of the checkpointer: the disk, the interval in entries, and the newest index.
#[derive(Debug)]
pub(in crate::io) struct CheckpointSchedule {
    pub(in crate::io) disk: Arc<dyn Disk>,
    pub(in crate::io) interval_entries: u64,
    pub(in crate::io) newest_index: Index,
    /// Whether a checkpoint on disk cannot be read.
    pub(in crate::io) has_corrupt: bool,
}

impl Checkpointer {
    pub(in crate::io) fn start(
        schedule: CheckpointSchedule,
        on_failure: DiskFailurePolicy,
    ) -> io::Result<Self> {
        let CheckpointSchedule { disk, interval_entries: every, newest_index: newest, has_corrupt } =
            schedule;
        Ok(Self {
            worker: WorkerThread::start(on_failure)?,
            disk,
            interval_entries: every,
            newest_index: newest,
            log_bytes_at_checkpoint: 0,
            checkpoint_bytes: 0,
            is_busy: false,
            has_corrupt,
            error: None,
        })
    }

    /// Records that a checkpoint on disk is corrupt. From now on, the log must retain what the remaining checkpoints
    /// need.
    pub(in crate::io) fn handle_corruption(&mut self, core: &mut BrokerCore) {
        self.has_corrupt = true;
        core.invalidate_checkpoints();
    }

    /// Returns after how many bytes of log the next checkpoint is due.
    fn interval_bytes(&self, core: &BrokerCore) -> u64 {
        let of_window =
            core.retention_policy().bytes.map_or(u64::MAX, |bytes| bytes / CHECKPOINTS_PER_WINDOW);
        let interval = of_window.max(core.log().settings().segment_bytes).min(CHECKPOINT_INTERVAL_BYTES);
        interval.max(self.checkpoint_bytes * LOG_TO_CHECKPOINT_SIZE_RATIO)
    }

    /// Handles the results of the checkpoint thread, deletes log segments that are no longer needed, and starts a
    /// checkpoint if one is due.
    pub(in crate::io) fn poll(&mut self, core: &mut BrokerCore) {
        while let Some(report) = self.worker.try_next_result() {
            self.is_busy = false;
            let (needs, bytes) = match report {
                Ok(CheckpointOutcome::Saved { retention_bounds: needs, bytes }) => (needs, bytes),
                Ok(CheckpointOutcome::Removed { segments }) => {
                    core.handle_segments_removed(segments);
                    continue;
                }
                Ok(CheckpointOutcome::Failed(error)) => {
                    self.error = Some(error);
                    continue;
                }
                Err(_) => continue,
            };
            self.error = None;
            self.checkpoint_bytes = bytes;
            if let Some(removal) = core.handle_checkpoint(needs) {
                self.submit(CheckpointTask::Remove(removal));
            }
        }
        let written = core.log().counters().block_bytes;
        let every = if written >= self.log_bytes_at_checkpoint + self.interval_bytes(core) {
            1
        } else {
            self.interval_entries
        };
        let (newest, every) = if self.has_corrupt { (0, 1) } else { (self.newest_index, every) };
        if self.is_busy || !core.is_checkpoint_due(newest, every) {
            return;
        }
        (self.newest_index, self.log_bytes_at_checkpoint) = (core.applied_index(), written);
        let first = std::mem::take(&mut self.has_corrupt).then(|| core.initial_checkpoint().into());
        match core.freeze() {
            Ok(state) => {
                let priority = if core.needs_checkpoint_to_free_space() {
                    IoPriority::high()
                } else {
                    IoPriority::default()
                };
                self.submit(CheckpointTask::Save {
                    state: state.into(),
                    disk: Arc::clone(&self.disk),
                    priority,
                    initial_checkpoint: first,
                });
            }
            Err(error) => tracing::warn!(error = with_causes(&error), "cannot write a checkpoint"),
        }
    }

    fn submit(&mut self, task: CheckpointTask) {
        self.worker.submit(task);
        self.is_busy = true;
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
}

/// The result of a task of the checkpoint thread.
#[derive(Debug)]
enum CheckpointOutcome {
    /// A checkpoint of `bytes` bytes was written.
    Saved { retention_bounds: LogRetentionBounds, bytes: u64 },
    /// `segments` segment files were deleted.
    Removed { segments: u64 },
    /// The checkpoint could not be written, for the given reason.
    Failed(String),
}

impl BlockingTask for CheckpointTask {
    type Output = CheckpointOutcome;
    const THREAD_NAME: &'static str = "sequor-checkpoint";
    const IS_LATENCY_SENSITIVE: bool = false;

    fn execute(&self) -> Result<CheckpointOutcome, SyncError> {
        let (state, disk, priority, first) = match self {
            Self::Save { state, disk, priority, initial_checkpoint: first } => {
                (state, &**disk, priority, first)
            }
            Self::Remove(removal) => {
                let segments = removal.run()?;
                tracing::info!(segments, "deleted log segments that are no longer needed");
                return Ok(CheckpointOutcome::Removed { segments });
            }
        };
        let save = || -> Result<CheckpointOutcome, SaveCheckpointError> {
            let (needs, bytes) = state.save(disk, priority)?;
            first.as_ref().map_or(Ok(()), |first| replace_corrupt(disk, state.index(), first))?;
            Checkpoint::prune(disk, CHECKPOINTS_KEPT)?;
            tracing::debug!(index = state.index(), bytes, "wrote a checkpoint");
            Ok(CheckpointOutcome::Saved { retention_bounds: needs, bytes })
        };
        Ok(save().unwrap_or_else(|error| {
            let error = with_causes(&error);
            tracing::warn!(error, "cannot write a checkpoint; the next start will replay more of the log");
            CheckpointOutcome::Failed(error)
        }))
    }
}

/// Deletes unreadable checkpoints, and rewrites the initial checkpoint if it is one of them. The checkpoint at `good`
/// was just written.
fn replace_corrupt(disk: &dyn Disk, good: Index, first: &Checkpoint) -> Result<(), CheckpointError> {
    for index in Checkpoint::list(disk)?.into_iter().filter(|index| *index != good) {
        let Err(error) = Checkpoint::load(disk, index) else { continue };
        tracing::warn!(index, error = describe(&error), "replacing a corrupt checkpoint");
        match index {
            0 => first.save(disk, &IoPriority::high())?,
            index => Checkpoint::remove(disk, index)?,
        }
    }
    Ok(())
}

/// Formats a checkpoint error without its usual advice not to start the broker, because the broker can run without this
/// checkpoint.
fn describe(error: &CheckpointError) -> String {
    match error {
        CheckpointError::File(MultiSectionFileError::Corrupt(damage)) => damage.to_string(),
        other => with_causes(other),
    }
}

/// The state that a broker starts from.
pub(in crate::io) struct LoadedCheckpoint {
    pub(in crate::io) start: CoreStartupState,
    /// Whether a newer checkpoint could not be read.
    pub(in crate::io) has_corrupt: bool,
}

/// Loads the newest readable checkpoint in a data directory.
///
/// # Errors
///
/// Fails if no checkpoint can be read.
pub(in crate::io) fn load_newest(disk: &dyn Disk) -> Result<LoadedCheckpoint, DataDirError> {
    let mut has_corrupt = false;
    for index in Checkpoint::list(disk)? {
        let read = || -> Result<CoreStartupState, DataDirError> {
            let checkpoint = Checkpoint::load(disk, index)?.ok_or(DataDirError::NoCheckpoint)?;
            Ok(CoreStartupState::from_checkpoint(&checkpoint)?)
        };
        match read() {
            Ok(start) => return Ok(LoadedCheckpoint { start, has_corrupt }),
            Err(error) if index > 0 => {
                has_corrupt = true;
                let error = match &error {
                    DataDirError::Checkpoint(error) => describe(error),
                    other => with_causes(other),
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
    match has_log(disk).map_err(DataDirError::List)? {
        true => Err(DataDirError::NoUsableCheckpoint("it has no checkpoint".into())),
        false => Err(DataDirError::NoCheckpoint),
    }
}
