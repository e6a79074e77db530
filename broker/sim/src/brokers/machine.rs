//! A simulated machine: a clock, a disk, and the broker that runs on them.

use std::sync::Arc;

use rand_chacha::{ChaCha8Rng, rand_core::Rng};
use sequor_broker::core::{
    BackupReadTask, BrokerCore, CHECKPOINTS_KEPT, CoreSettings, CoreStartupState, DiskReadTask, RaftTiming,
    SaveCheckpointError, VoteRecovery, WindowLimits, applied_state::snapshot::SnapshotReceiver,
    time::MonotonicTime,
};
use sequor_protocol::{BrokerId, ClusterId, Incarnation, Timeline};
use sequor_state::cluster::initial_state::InitialClusterConfig;
use sequor_wal::{
    BrokerIdentity, Checkpoint, CheckpointError, CorruptionDetails, Disk, DurableEndTask, EntryId,
    IdentityFileError, Index, IoPriority, Log, LogRestorer, OpenError, PreallocateTask, RecoveredLog,
    RecoveredVote, SyncError, Vote, WriteTask, disk::memory::MemoryDisk, open_trimmed,
    open_with_segment_table, snapshot_install,
};
use thiserror::Error;

use super::clock::SimClock;
use crate::{
    faults::{
        bit_rot::{self, CorruptedFiles},
        data_dir_file_names::{IDENTITY_FILE, VOTE_FILE},
    },
    random::{chance_per_mille, random_in_range},
};

/// Maximum election timeout of a follower with [`MachineConfig::SMALL`], in microseconds.
pub(crate) const ELECTION_TIMEOUT_US: u64 =
    2 * MachineConfig::SMALL.timing.election_ticks as u64 * MachineConfig::SMALL.tick_us;

/// Latency of a disk write or sync, in microseconds.
const DISK_US: (u64, u64) = (20, 400);
/// Extra latency of a sync on a slow disk, in microseconds. It exceeds an election timeout.
const SLOW_SYNC_US: (u64, u64) = (200_000, 500_000);
/// Latency of a hanging disk, in microseconds.
const HUNG_DISK_US: (u64, u64) = (50_000, 2_000_000);

/// The settings of a simulated broker: sizes of its log, timers, window and volume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MachineConfig {
    pub(crate) segment_bytes: u64,
    pub(crate) block_bytes_max: usize,
    pub(crate) tick_us: u64,
    pub(crate) timing: RaftTiming,
    pub(crate) window: WindowLimits,
    /// The size of the volume until the faults end. The broker does not measure an unlimited one.
    pub(crate) volume_bytes: Option<u64>,
}

impl MachineConfig {
    /// Small segments, so that a run often rolls to a new segment. Small blocks, so that a backlog needs several write
    /// tasks.
    pub(crate) const SMALL: Self = Self {
        segment_bytes: 48 << 10,
        block_bytes_max: 16 << 10,
        tick_us: 10_000,
        timing: RaftTiming { heartbeat_ticks: 3, election_ticks: 15 },
        window: WindowLimits::DEFAULT,
        volume_bytes: None,
    };

    /// The timers of `SMALL`, with segments that can hold the largest entry.
    pub(crate) const LARGE: Self = Self { segment_bytes: 3 << 20, block_bytes_max: 5 << 18, ..Self::SMALL };

    pub(crate) fn wal_settings(&self) -> sequor_wal::LogSettings {
        sequor_wal::LogSettings {
            segment_bytes: self.segment_bytes,
            block_bytes_max: self.block_bytes_max,
            ..sequor_wal::LogSettings::default()
        }
    }
}

/// Number of entries between two checkpoints. It is small, so that the log is trimmed often.
const CHECKPOINT_ENTRIES: u64 = 60;
/// A checkpoint lists all segments, so it gets more expensive as the log grows. The interval between checkpoints is
/// therefore at least the log's length divided by this value.
const CHECKPOINT_GROWTH_DIVISOR: u64 = 256;
/// The size of a limited volume after the faults, in bytes.
const ENLARGED_VOLUME_BYTES: u64 = 1 << 30;

/// How a broker crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashKind {
    /// The power fails. Each sector that was not synced is kept or lost.
    PowerCut,
    /// The process dies. Everything written stays, but some of it is still not synced.
    Kill,
}

/// The state that a broker has synced to disk. It must survive every crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DurableState {
    /// The last synced entry at the time of the crash.
    pub(crate) last_entry: Option<EntryId>,
    /// The last vote that is known to be synced, or that recovery reported as synced.
    pub(crate) vote: Vote,
}

/// A simulated machine with a clock, an in-memory disk and at most one running broker.
#[derive(Debug)]
pub(crate) struct SimMachine {
    pub(crate) id: u64,
    pub(crate) clock: SimClock,
    pub(super) config: MachineConfig,
    disk: MemoryDisk,
    /// The free space at the last tick, if the volume is limited.
    pub(super) measured_free_bytes: Option<u64>,
    initial_state: CoreStartupState,
    /// Entries between two checkpoints; `None` if the broker writes none.
    pub(crate) checkpoint_interval_entries: Option<u64>,
    /// The index of the newest checkpoint.
    newest_checkpoint_index: Index,
    pending_checkpoint: Option<CoreStartupState>,
    /// Number of times that the broker has been started. Events from an earlier start are discarded.
    pub(crate) boot_count: u64,
    pub(crate) core: Option<BrokerCore>,
    /// The broker is frozen, as after SIGSTOP.
    pub(crate) is_paused: bool,
    pub(crate) iteration_scheduled: bool,
    /// When the broker next measures the round-trip times to its peers.
    pub(crate) next_rtt_sample_at: MonotonicTime,
    write_task: Option<WriteTask>,
    durable_end_task: Option<DurableEndTask>,
    preallocate_tasks: Vec<PreallocateTask>,
    disk_reads: Vec<DiskReadTask>,
    backup_reads: Vec<BackupReadTask>,
    /// The entries that were synced but not applied when the broker last ran.
    synced_unapplied_entries: Vec<EntryId>,
    /// The last synced index at the crash, if `synced_unapplied_entries` could not be read from the disk; otherwise 0.
    /// Every entry up to it is assumed to be durable.
    fallback_synced_index: Index,
    durable_state: DurableState,
    /// Every sync of this disk is slow.
    pub(crate) has_slow_disk: bool,
    /// Whether the broker's computations take simulated time, as on a slow CPU. Otherwise they are instantaneous.
    pub(crate) has_slow_cpu: bool,
    /// Until this time, each disk operation has a latency from `HUNG_DISK_US`.
    pub(crate) high_disk_latency_until: MonotonicTime,
    /// All disk operations block until this time, and then finish with their usual latency.
    pub(crate) disk_blocked_until: MonotonicTime,
    pub(super) corrupted_files: CorruptedFiles,
    /// The vote file as it was at the last start.
    vote_file_at_last_start: Vec<u8>,
    /// The broker has not joined the cluster yet, and is not started.
    pub(crate) is_waiting_to_join: bool,
    /// The broker has detected data loss or its removal from the cluster, and will not run again.
    pub(crate) is_halted: bool,
    /// The state of vote recovery, if the broker has lost its vote.
    pub(crate) vote_recovery: Option<VoteRecovery>,
    /// The cluster's commit index when the broker began to recover its newest log segments, until it has them.
    pub(crate) log_tail_recovery_index: Option<Index>,
    /// The snapshot transfer in progress, if the broker has shut down its core to receive one.
    pub(super) snapshot_receiver: Option<SnapshotReceiver>,
    /// The last synced entry of a log that a snapshot has replaced, until the broker has started.
    pub(super) log_end_before_snapshot: Option<EntryId>,
    /// The disk has lost entries that the broker had acknowledged to a leader. The broker must detect that.
    pub(crate) has_lost_acked_entries: bool,
}

/// The reason why a broker fails to start.
#[derive(Debug, Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Identity(#[from] IdentityFileError),
    #[error(transparent)]
    Log(#[from] OpenError),
    #[error(transparent)]
    Disk(#[from] SyncError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error("the log is discarded")]
    LogDiscarded,
    /// The vote is lost.
    #[error("{0}")]
    Vote(CorruptionDetails, Box<VoteRecovery>),
}

impl StartError {
    /// Returns the file that the error names as its cause, if any.
    pub(crate) fn offending_file(&self) -> Option<&str> {
        match self {
            Self::Identity(_) => Some(IDENTITY_FILE),
            Self::Log(OpenError::Corrupt(damage) | OpenError::EndLost(damage)) | Self::Vote(damage, _) => {
                Some(&damage.file)
            }
            Self::Log(_) | Self::Disk(_) | Self::Checkpoint(_) | Self::LogDiscarded => None,
        }
    }
}

impl SimMachine {
    /// Creates a machine with a new data directory. Its broker is not started yet.
    pub(crate) fn new(
        id: u64,
        initial_config: &InitialClusterConfig,
        config: MachineConfig,
        clock: SimClock,
    ) -> Self {
        let disk = MemoryDisk::new();
        disk.set_capacity(config.volume_bytes);
        BrokerIdentity::create(&disk, &identity(id, None)).expect("the directory is empty");
        Self {
            id,
            clock,
            config,
            disk,
            measured_free_bytes: None,
            initial_state: CoreStartupState::initial(CLUSTER, initial_config),
            checkpoint_interval_entries: Some(CHECKPOINT_ENTRIES),
            newest_checkpoint_index: 0,
            pending_checkpoint: None,
            boot_count: 0,
            core: None,
            is_paused: false,
            iteration_scheduled: false,
            next_rtt_sample_at: MonotonicTime(0),
            write_task: None,
            durable_end_task: None,
            preallocate_tasks: Vec::new(),
            disk_reads: Vec::new(),
            backup_reads: Vec::new(),
            synced_unapplied_entries: Vec::new(),
            fallback_synced_index: 0,
            durable_state: DurableState::default(),
            has_slow_disk: false,
            has_slow_cpu: false,
            high_disk_latency_until: MonotonicTime(0),
            disk_blocked_until: MonotonicTime(0),
            corrupted_files: CorruptedFiles::default(),
            vote_file_at_last_start: Vec::new(),
            is_waiting_to_join: false,
            is_halted: false,
            vote_recovery: None,
            log_tail_recovery_index: None,
            snapshot_receiver: None,
            log_end_before_snapshot: None,
            has_lost_acked_entries: false,
        }
    }

    /// Recovers the log and starts the broker.
    pub(crate) fn start(&mut self, random: &mut ChaCha8Rng, now: MonotonicTime) -> Result<(), StartError> {
        debug_assert!(self.core.is_none(), "a machine runs one broker at a time");
        let seed = random.next_u64();
        let mut identity = BrokerIdentity::load(&self.disk)?;
        if identity.incarnation.is_none() {
            identity.set_incarnation(&self.disk, initial_incarnation(self.id))?;
        }

        let incarnation = Incarnation(identity.incarnation.unwrap_or_default());
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        self.snapshot_receiver = None;
        if snapshot_install::is_install_pending(&*disk)? {
            self.corrupted_files.mark_segments_repaired(|_| true);
            // A snapshot replaces the log, so it need not contain what the old log had synced.
            self.log_end_before_snapshot =
                self.durable_state.last_entry.take().or(self.log_end_before_snapshot);
            snapshot_install::finish_pending_install(&disk)?;
        }

        if snapshot_install::is_log_discarded(&*disk)? {
            return Err(StartError::LogDiscarded);
        }

        let start = self.load_startup_state(&self.disk)?;
        // A real broker does not read the segments in its segment table at startup, and leaves them to the scrub. In
        // the simulation, startup must detect bit rot in them, so the table is ignored if there is corruption.
        let table = start.segment_table().filter(|_| self.corrupted_files.is_empty());
        let RecoveredLog { log, commit_index, vote, .. } = open_with_segment_table(
            table,
            start.last_entry(),
            disk,
            &identity,
            self.config.wal_settings(),
            |_, _| {},
        )?;

        let settings = self.settings(incarnation, seed);
        if let RecoveredVote::Corrupt(damage) = vote {
            let core = BrokerCore::new(settings, start, log, commit_index, MonotonicTime(0));
            return Err(StartError::Vote(damage, core.into_vote_recovery().into()));
        }

        self.corrupted_files.mark_vote_file_repaired();
        self.vote_file_at_last_start = self.disk.file_content(VOTE_FILE).unwrap_or_default();
        self.boot_count += 1;
        self.maybe_evict_page_cache();
        self.newest_checkpoint_index = start.last_index();
        assert!(
            log.first_index() <= start.log_start_upper_bound(),
            "files are missing, or the checkpoint is wrong about the start of the log"
        );
        self.core = Some(BrokerCore::new(settings, start, log, commit_index, self.clock.local_time(now)));
        Ok(())
    }

    /// Returns the initial vote recovery state of a broker that cannot use its log.
    pub(crate) fn initial_vote_recovery(&self) -> VoteRecovery {
        VoteRecovery::from_state(BrokerId(self.id), &self.initial_state)
    }

    /// Opens what remains of a log that has lost its newest segments.
    pub(crate) fn open_truncated_log(&self) -> LogRestorer {
        let identity = identity(self.id, Some(initial_incarnation(self.id)));
        let truncated = LogRestorer::open(Arc::new(self.disk.clone()), &identity, self.config.wal_settings());
        truncated.expect("no disk fails in this profile")
    }

    /// Replaces the corrupt vote file with a new one.
    pub(crate) fn rewrite_vote_file(&mut self, vote: Vote) {
        // If the disk fails here, the start fails too, and the next start finds the same corruption.
        if vote.create_vote_file(&self.disk, initial_incarnation(self.id)).is_ok() {
            self.corrupted_files.mark_vote_file_repaired();
        }
    }

    /// Loads the newest checkpoint, or returns the cluster's initial state if there is none.
    pub(super) fn load_startup_state(&self, disk: &MemoryDisk) -> Result<CoreStartupState, CheckpointError> {
        let newest = Checkpoint::load_latest(disk)?;
        let start = newest.map(|newest| {
            CoreStartupState::from_checkpoint(&newest).expect("the checkpoint was written completely")
        });
        Ok(start.unwrap_or_else(|| self.initial_state.clone()))
    }

    fn settings(&self, incarnation: Incarnation, seed: u64) -> CoreSettings {
        CoreSettings {
            cluster: CLUSTER,
            timeline: TIMELINE,
            broker: BrokerId(self.id),
            incarnation,
            tick_us: self.config.tick_us,
            timing: self.config.timing,
            feature_level: sequor_state::entry_effects::FEATURE_LEVEL,
            window: self.config.window,
            seed,
        }
    }

    /// Crashes the broker.
    pub(crate) fn crash(&mut self, crash_kind: CrashKind, random: &mut ChaCha8Rng) {
        let Some(core) = self.core.take() else { return self.crash_disk(crash_kind, random) };
        let durable = core.log().durable_index();
        let applied = core.applied_index();
        self.durable_state.last_entry = core.log().entry_id(durable).ok().flatten();

        // Record the synced entries that the broker has not applied. A failed disk serves no more reads, so in that
        // case read them from a copy of its durable contents, unless that is corrupt.
        let kept = self.disk.has_fault_fired().then(|| self.log_after_power_cut());
        let position = |index| match &kept {
            Some(log) => log.as_ref()?.entry_id(index).ok().flatten(),
            None => core.log().entry_id(index).ok().flatten(),
        };
        let confirmed: Option<Vec<_>> = (applied + 1..=durable).map(position).collect();
        self.fallback_synced_index = if confirmed.is_none() { durable } else { 0 };
        self.synced_unapplied_entries = confirmed.unwrap_or_default();
        self.write_task = None;
        self.durable_end_task = None;
        self.preallocate_tasks.clear();
        self.disk_reads.clear();
        self.backup_reads.clear();
        self.pending_checkpoint = None;
        self.is_paused = false;
        self.iteration_scheduled = false;
        self.next_rtt_sample_at = MonotonicTime(0);
        self.crash_disk(crash_kind, random);
    }

    fn crash_disk(&self, crash_kind: CrashKind, random: &mut ChaCha8Rng) {
        let seed = random.next_u64();
        match crash_kind {
            CrashKind::PowerCut => self.disk.simulate_power_failure(seed),
            CrashKind::Kill => self.disk.simulate_process_kill(),
        }
    }

    /// Returns whether the disk has failed. It keeps failing until the next crash.
    pub(crate) fn has_disk_failed(&self) -> bool {
        self.disk.has_fault_fired()
    }

    /// Returns whether a write task is in progress.
    #[cfg(feature = "virtual")]
    pub(crate) fn is_writing(&self) -> bool {
        self.write_task.is_some()
    }

    /// Returns whether the broker is running and not paused.
    pub(crate) fn is_running_unpaused(&self) -> bool {
        self.core.is_some() && !self.is_paused
    }

    /// Returns whether the broker reports exactly this entry as synced, or did so before it crashed. Valid only for an
    /// entry that the broker has not applied.
    pub(crate) fn reports_entry_synced(&self, entry: EntryId) -> bool {
        let Some(core) = &self.core else {
            return self.synced_unapplied_entries.contains(&entry)
                || entry.index <= self.fallback_synced_index;
        };
        let found = core.log().entry_id(entry.index).ok().flatten();
        core.log().durable_index() >= entry.index && found == Some(entry)
    }

    /// Returns whether recovery would find the entry after a power failure that loses all unsynced data.
    pub(crate) fn survives_power_cut(&self, entry: EntryId) -> bool {
        self.log_after_power_cut().is_some_and(|log| log.entry_id(entry.index).ok().flatten() == Some(entry))
    }

    /// Returns the log that recovery would find after a power failure that loses all unsynced data.
    fn log_after_power_cut(&self) -> Option<Log> {
        let disk = self.disk.durable_copy();
        let identity = BrokerIdentity::load(&disk).ok()?;
        let state = self.load_startup_state(&disk).ok()?.last_entry();
        let settings = self.config.wal_settings();
        Some(open_trimmed(state, Arc::new(disk), &identity, settings, |_, _| {}).ok()?.log)
    }

    /// Returns the state that was synced when the broker last ran.
    pub(crate) fn durable_state(&self) -> DurableState {
        self.durable_state
    }

    pub(crate) fn disk(&self) -> &MemoryDisk {
        &self.disk
    }

    /// Sets the state that the next start must recover, after the disk has undetectably lost synced data.
    pub(crate) fn set_expected_durable_state(&mut self, expected: DurableState) {
        self.durable_state = expected;
    }

    /// Treats the vote that the broker recovered at its start as synced, as the core does.
    pub(crate) fn mark_vote_synced(&mut self) {
        self.durable_state.vote =
            self.core.as_ref().map_or(self.durable_state.vote, |core| core.log().vote());
    }

    /// Collects the pending disk tasks from the core. If a write task starts, returns how long the write takes, in
    /// microseconds.
    pub(crate) fn start_disk_tasks(&mut self, random: &mut ChaCha8Rng, now: MonotonicTime) -> Option<u64> {
        let local = self.clock.local_time(now);
        let core = self.core.as_mut()?;
        while let Some(task) = core.poll_preallocate_task(local) {
            self.preallocate_tasks.push(task);
        }
        if let Some(task) = core.poll_durable_end_task(local) {
            self.durable_end_task = Some(task);
        }
        self.disk_reads.extend(std::iter::from_fn(|| core.poll_disk_read()));
        self.backup_reads.extend(std::iter::from_fn(|| core.poll_backup_read()));

        let share =
            core.log().last_index().saturating_sub(core.log().first_index()) / CHECKPOINT_GROWTH_DIVISOR;
        if let Some(every) = self.checkpoint_interval_entries
            && self.pending_checkpoint.is_none()
            && core.is_checkpoint_due(self.newest_checkpoint_index, every.max(share))
        {
            self.pending_checkpoint = core.capture_state().ok();
            // A run is too short for a segment to grow old.
            if core.applied_index().is_multiple_of(5) {
                core.roll_segment();
            }
        }

        if self.write_task.is_some() {
            return None;
        }

        self.write_task = core.poll_write_task(local);
        let write_task = self.write_task.as_ref()?;
        // If a vote comes with a block, the vote is synced before the block is written.
        let syncs_vote = write_task.has_vote() && write_task.block_bytes() > 0;
        Some(
            self.random_disk_latency_us(random, now)
                + if syncs_vote { self.extra_sync_latency_us(random) } else { 0 },
        )
    }

    /// Performs the write of the current write task. Returns how long its sync takes, in microseconds.
    pub(crate) fn perform_write(
        &mut self,
        random: &mut ChaCha8Rng,
        now: MonotonicTime,
    ) -> Result<u64, SyncError> {
        if let Some(write_task) = &self.write_task {
            write_task.write()?;
        }
        Ok(self.random_disk_latency_us(random, now) + self.extra_sync_latency_us(random))
    }

    /// Syncs the current write task, and reports its completion to the core.
    pub(crate) fn perform_sync(&mut self, now: MonotonicTime) -> Result<(), SyncError> {
        if let (Some(write_task), Some(core)) = (self.write_task.take(), self.core.as_mut()) {
            core.handle_write_completion(self.clock.local_time(now), write_task.sync()?);
            let log = core.log();
            if log.durable_generation() == log.write_generation() {
                self.durable_state.vote = log.vote();
            }
        }
        Ok(())
    }

    /// Ends all disk faults and injected panics. Existing corruption remains.
    pub(crate) fn clear_faults(&mut self) {
        self.disk.set_full(false);
        self.config.volume_bytes = self.config.volume_bytes.and(Some(ENLARGED_VOLUME_BYTES));
        self.disk.set_capacity(self.config.volume_bytes);
        self.disk.clear_faults();
        self.core.iter_mut().for_each(|core| core.inject_panics("", 0));
        self.high_disk_latency_until = MonotonicTime(0);
        self.disk_blocked_until = MonotonicTime(0);
    }

    /// Sets whether the disk is full.
    pub(crate) fn set_disk_full(&self, is_full: bool) {
        self.disk.set_full(is_full);
    }

    /// Makes one of the next few writes or syncs fail.
    pub(crate) fn schedule_disk_failure(&self, random: &mut ChaCha8Rng) {
        let n = random_in_range(random, (1, 4));
        if chance_per_mille(random, 500) {
            self.disk.fail_nth_sync(n);
        } else {
            self.disk.fail_nth_write(n);
        }
    }

    /// Corrupts synced data on the disk. Returns the coverage label of the corruption, or `None` if nothing can be
    /// corrupted yet.
    pub(crate) fn inject_bit_rot(
        &mut self,
        is_log_only: bool,
        random: &mut ChaCha8Rng,
    ) -> Option<&'static str> {
        debug_assert!(self.core.is_none(), "the broker must be stopped");
        let corrupted = if is_log_only {
            bit_rot::inject_into_log(&self.disk, random)?
        } else {
            bit_rot::inject(&self.disk, &self.corrupted_files, &self.vote_file_at_last_start, random)?
        };
        let label = corrupted.coverage_label;
        self.corrupted_files.add(corrupted);
        Some(label)
    }

    /// Returns the corruption that has been injected into synced data.
    pub(crate) fn corrupted_files(&self) -> &CorruptedFiles {
        &self.corrupted_files
    }

    /// Returns whether the broker can read its whole log, and still has its identity.
    pub(crate) fn is_data_intact(&self) -> bool {
        let is_itself = BrokerIdentity::load(&self.disk)
            .is_ok_and(|it| it == identity(self.id, Some(initial_incarnation(self.id))));
        let log = self.core.as_ref().map(BrokerCore::log);
        is_itself
            && log.is_some_and(|log| {
                (log.first_index()..=log.last_index()).all(|index| log.entry(index).is_ok())
            })
    }

    /// Returns whether the broker has tasks for its background threads.
    pub(crate) fn has_background_tasks(&self) -> bool {
        !self.preallocate_tasks.is_empty()
            || self.durable_end_task.is_some()
            || self.has_pending_disk_reads()
            || !self.backup_reads.is_empty()
            || self.pending_checkpoint.is_some()
    }

    /// Empties the page cache, in every second run of the broker. In the others, all pages are resident.
    fn maybe_evict_page_cache(&self) {
        self.disk.set_page_cache_cold(self.boot_count.is_multiple_of(2));
    }

    /// Returns whether disk reads are pending.
    pub(crate) fn has_pending_disk_reads(&self) -> bool {
        !self.disk_reads.is_empty()
    }

    /// Runs the background tasks: preallocates segments, reads from disk, writes a checkpoint, and deletes obsolete
    /// files. Returns whether a preallocation or a read completed, so that the core needs another iteration.
    pub(crate) fn run_background_tasks(&mut self, now: MonotonicTime) -> Result<bool, SyncError> {
        let local = self.clock.local_time(now);
        let completions: Vec<_> = self.disk_reads.drain(..).map(|disk_read| disk_read.run()).collect();

        // Sometimes the pages are evicted again before the core has used them.
        if now.0.is_multiple_of(3) {
            self.maybe_evict_page_cache();
        }

        let Some(core) = self.core.as_mut() else { return Ok(false) };
        let did_work =
            !self.preallocate_tasks.is_empty() || !completions.is_empty() || !self.backup_reads.is_empty();
        completions.iter().for_each(|completion| core.handle_disk_read(completion));
        for backup_read in self.backup_reads.drain(..) {
            core.handle_backup_read(local, backup_read.run());
        }

        if let Some(task) = self.durable_end_task.take() {
            task.run()?;
            core.handle_durable_end_recorded();
        }

        if let Some(state) = self.pending_checkpoint.take() {
            // A real broker has a reserve file for its checkpoints.
            self.disk.set_capacity(None);
            let saved = state.write_verified_checkpoint(&self.disk, &IoPriority::high());
            self.disk.set_capacity(self.config.volume_bytes);
            assert!(
                !matches!(saved, Err(SaveCheckpointError::State(_))),
                "a checkpoint cannot be read back: {saved:?}"
            );
            if let Ok((retention_bounds, _)) = saved
                && Checkpoint::prune(&self.disk, CHECKPOINTS_KEPT).is_ok()
            {
                self.newest_checkpoint_index = state.last_index();
                core.handle_checkpoint_durable(retention_bounds);
            }
        }

        if let Some(deletion) = core.poll_segment_deletion() {
            deletion.run()?;
            core.handle_segments_removed();
        }
        for task in self.preallocate_tasks.drain(..) {
            core.handle_segment_preallocated(local, task.run()?);
        }
        Ok(did_work)
    }

    /// Returns the extra latency of a sync in microseconds, or 0 if the disk is not slow.
    fn extra_sync_latency_us(&self, random: &mut ChaCha8Rng) -> u64 {
        if self.has_slow_disk { random_in_range(random, SLOW_SYNC_US) } else { 0 }
    }

    /// Returns a random latency for a disk operation, in microseconds: usually short, sometimes long.
    fn random_disk_latency_us(&self, random: &mut ChaCha8Rng, now: MonotonicTime) -> u64 {
        let usual = random_in_range(random, DISK_US);
        let slow = chance_per_mille(random, 5);
        let hung = random_in_range(random, HUNG_DISK_US);
        if now < self.disk_blocked_until {
            self.disk_blocked_until.micros_since(now) + usual
        } else if now < self.high_disk_latency_until {
            hung
        } else if slow {
            usual * 50
        } else {
            usual
        }
    }
}

/// Returns the identity of a broker. `incarnation` is `None` before its first start.
pub(crate) fn identity(id: u64, incarnation: Option<[u8; 16]>) -> BrokerIdentity {
    BrokerIdentity { cluster_id: CLUSTER.0, timeline_id: TIMELINE.0, broker_id: id, incarnation }
}

/// Returns the incarnation that a broker gets at its first start.
pub(crate) fn initial_incarnation(id: u64) -> [u8; 16] {
    u128::from(id).to_le_bytes()
}

/// The ID of the simulated cluster.
pub(crate) const CLUSTER: ClusterId = ClusterId(*b"simulated world.");
/// The timeline of the simulated cluster.
pub(crate) const TIMELINE: Timeline = Timeline(*b"the first lineag");

#[cfg(test)]
mod tests {
    use rand_chacha::rand_core::SeedableRng;
    use sequor_wal::Disk;

    use super::*;
    use crate::world::initial_config;

    #[test]
    fn vote_stays_lost_if_rewriting_it_fails() {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let now = MonotonicTime(0);
        let mut machine = SimMachine::new(1, &initial_config(1), MachineConfig::SMALL, SimClock::exact());
        machine.start(&mut random, now).unwrap();
        machine.crash(CrashKind::Kill, &mut random);
        machine.disk.overwrite_durably(VOTE_FILE, 0, &[0; 16 << 10]);
        (0..2).for_each(|_| {
            machine.corrupted_files.add(bit_rot::Corruption {
                file: VOTE_FILE.into(),
                coverage_label: "bit rot: zeroed sector",
            });
        });
        machine.disk.fail_nth_write(1);
        machine.rewrite_vote_file(Vote { term: 1, voted_for: 1 });
        machine.crash(CrashKind::PowerCut, &mut random);

        let error = machine.start(&mut random, now).unwrap_err();
        assert!(
            machine.corrupted_files.explains_start_failure(error.offending_file()),
            "{error}, with {}",
            machine.corrupted_files
        );
        machine.rewrite_vote_file(Vote { term: 1, voted_for: 1 });
        machine.start(&mut random, now).unwrap();
    }

    #[test]
    fn entry_counts_as_durable_only_after_sync() {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let mut now = MonotonicTime(0);
        let mut machine = SimMachine::new(1, &initial_config(1), MachineConfig::SMALL, SimClock::exact());
        machine.start(&mut random, now).unwrap();

        // A single broker elects itself, and writes the first entry of its term.
        let entry = loop {
            now = now + MachineConfig::SMALL.tick_us;
            assert!(now < MonotonicTime::from_ms(5_000), "the broker did not become leader");
            let core = machine.core.as_mut().unwrap();
            core.handle_tick(now);
            core.run_iteration(now, 0);
            let has_work = machine.start_disk_tasks(&mut random, now).is_some();
            machine.run_background_tasks(now).unwrap();
            if !has_work {
                continue;
            }

            machine.perform_write(&mut random, now).unwrap();
            match machine.write_task.as_ref().and_then(WriteTask::index_range) {
                Some((_, last)) => {
                    break machine.core.as_ref().unwrap().log().entry_id(last).unwrap().unwrap();
                }
                None => machine.perform_sync(now).unwrap(),
            }
        };
        assert!(
            !machine.reports_entry_synced(entry) && !machine.survives_power_cut(entry),
            "the entry is written, but not synced"
        );

        machine.perform_sync(now).unwrap();
        assert!(machine.reports_entry_synced(entry) && machine.survives_power_cut(entry));
        let other = EntryId { chained_crc: entry.chained_crc ^ 1, ..entry };
        assert!(!machine.reports_entry_synced(other) && !machine.survives_power_cut(other));

        // The broker has not applied the entry when its disk fails, which also ends the broker.
        machine.disk.fail_nth_sync(1);
        assert!(machine.disk.create("a", 512).is_err() && machine.has_disk_failed());

        machine.crash(CrashKind::PowerCut, &mut random);
        assert!(
            machine.reports_entry_synced(entry)
                && machine.survives_power_cut(entry)
                && !machine.reports_entry_synced(other)
        );
    }
}
