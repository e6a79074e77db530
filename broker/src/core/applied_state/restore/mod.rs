//! Restores a cluster's state and log as the initial state and log of a new cluster, in one pass over the log.
//!
//! ```text
//!                          newest checkpoint before the point      the point                      the end
//!   source log   ──────────────────────┬───────────────────────────────┬─────────────────────────────┤
//!   new state                          │ apply                         │ keep only ids and tasks     │ reset
//!   new log       copy                   copy                          │ synthetic entries with their values
//! ```
//!
//! The result depends only on the source, the [`RestoreOptions`] and the members, so each broker's machine can compute
//! it. `sequor_state::cluster::restore` describes the reset.

mod checkpoint_set;
mod deferred_counters;
mod kv_import;
mod log_writer;
mod point;
mod report;
mod sequence_rates;
mod synthetic_entries;
mod time_search;

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{ClockStatus, backup::BackupMetadata};
use sequor_state::{
    cluster::{
        audit_log::AuditedChangeList,
        authorization::Principal,
        initial_state::{InitialConfigError, Member},
        restore::first_revision_at,
    },
    entry_effects::{EntryEffect, EntryEffectIter},
    feature_level::supported_feature_level,
    state_machine::StateMachine,
};
use sequor_wal::{CheckpointError, Entry, EntryId, Index, OpenError, ReadError, SyncError};
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::{
    checkpoint_set::CheckpointSet,
    kv_import::{ImportError, ImportedKvData},
    log_writer::{LogWriter, RestoreTarget},
    point::{EntryCut, RestorePoint},
    report::{RestoreReport, UndoneChanges},
    sequence_rates::{SequenceRate, SequenceRates},
};
use self::{
    deferred_counters::DeferredCounters, point::decode_effects, synthetic_entries::SyntheticEntries,
    time_search::TimeSearch,
};
use super::indexed_state_machine::AppliedState;
use crate::core::{CoreStartupState, HaltReason, SaveCheckpointError, StateDecodeError};

/// What a restore keeps of its source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreOptions {
    /// The point before which the restore stops. `None` restores everything.
    pub until: Option<RestorePoint>,
    /// The namespaces whose keys record effects outside the cluster, such as tasks. Their writes after the point are
    /// kept, like the high-water marks of id sequences.
    pub kept_namespaces: Vec<String>,
    /// The time of the restore in milliseconds since the Unix epoch, from which the new fencing tokens are derived.
    pub now_ms: u64,
}

/// The input of a restore.
#[derive(Debug)]
pub struct RestoreSource<I> {
    /// At least one checkpoint, oldest first. The log has all entries that they need.
    pub checkpoints: Vec<CoreStartupState>,
    /// The id of the entry before the first of `entries`.
    pub prev_entry: EntryId,
    /// The new log omits the entries before this index, which is at most [`RestoreSource::first_needed_index`].
    pub first_copied_index: Index,
    /// The metadata, if the source is a backup. For several backups, it is that of the newest.
    pub backup: Option<BackupMetadata>,
    /// The log.
    pub entries: I,
}

/// The reason why a source cannot be restored.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RestoreFailure {
    /// The point precedes the oldest checkpoint.
    #[error(
        "the backup does not reach back to {requested}: its earliest point is {earliest}. Pass older backups \
         too: `sequor restore OLD NEW DIR`"
    )]
    TooEarly {
        /// The requested point.
        requested: RestorePoint,
        /// The earliest point of the same kind.
        earliest: RestorePoint,
    },
    /// The point is after the end of the backup.
    #[error(
        "the backup ends before {requested}: its latest point is {latest}. Add a newer backup, or restore all of it"
    )]
    TooLate {
        /// The requested point.
        requested: RestorePoint,
        /// The latest point of the same kind.
        latest: RestorePoint,
    },
    /// The brokers' clocks were wrong, so several points of the log may have the requested time.
    #[error(
        "the brokers' clocks were set back, so {} does not identify one point of the log. Use --until with an offset \
         from `sequor tail`, or --until-revision with a revision from `sequor kv history`",
        RestorePoint::Time(*.requested_ms)
    )]
    AmbiguousTime {
        /// The requested time, in milliseconds since the Unix epoch.
        requested_ms: u64,
    },
    /// The time of the restore is before the source's last write, or would repeat its fencing tokens.
    #[error(
        "this machine's clock is behind the data to restore, so fencing tokens could repeat. Correct the clock. If the \
         old cluster's clock was ahead, pass `--restore-time` with a time after {}",
        RestorePoint::Time(*.source_ms)
    )]
    ClockBehind {
        /// The time of the source, in milliseconds since the Unix epoch.
        source_ms: u64,
    },
    /// The log lacks the entry of a checkpoint, or leads to another state than that checkpoint has.
    #[error("the log to restore does not match its checkpoints")]
    LogMismatch,
    /// A checkpoint file cannot be decoded or written.
    #[error("cannot read or write a checkpoint")]
    Checkpoint(#[from] CheckpointError),
    /// The state machine in a checkpoint cannot be decoded.
    #[error("cannot load a checkpoint")]
    State(#[from] StateDecodeError),
    /// An entry cannot be decoded or applied.
    #[error("the log to restore cannot be applied to its checkpoint")]
    Apply(#[from] HaltReason),
    /// The data of another system exceeds a limit or is invalid.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The given brokers cannot form a cluster.
    #[error("the given brokers cannot form a cluster")]
    InitialConfig(#[from] InitialConfigError),
    /// The new log cannot be created.
    #[error("cannot create the restored log")]
    Open(#[from] OpenError),
    /// The new log cannot be read back.
    #[error("cannot read back the restored log")]
    Read(#[from] ReadError),
    /// The disk failed.
    #[error("cannot write the restored log")]
    Disk(#[from] SyncError),
    /// The new state cannot be written.
    #[error("the restored state machine cannot be written")]
    Save(#[from] SaveCheckpointError),
    /// There is not enough disk space.
    #[error(
        "not enough disk space for the log of {brokers} broker{}: free some space, or choose a directory on \
         another disk{}",
        if *.brokers == 1 { "" } else { "s" },
        if *.brokers == 1 { "" } else { ". One broker needs less: `--brokers 1`" }
    )]
    Full {
        /// The number of brokers that were to be created.
        brokers: usize,
    },
}

impl<E: From<RestoreFailure>, I: Iterator<Item = Result<Entry, E>>> RestoreSource<I> {
    /// Writes the log and the checkpoints of a new cluster with these members to each target. Without targets, this
    /// only verifies the source. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns the error of the source's log, or a [`RestoreFailure`]. The targets then have partial data.
    pub fn restore(
        mut self,
        options: &RestoreOptions,
        members: Vec<Member>,
        targets: &[RestoreTarget],
    ) -> Result<RestoreReport, E> {
        let mut unmatched: Vec<_> =
            self.checkpoints.iter().map(|it| (it.last_entry(), it.state().hash())).collect();
        let mut restore = self.start_restore(options, targets)?;
        let Self { prev_entry, backup, entries, .. } = self;
        restore.check_clock()?;

        let mut last = prev_entry;
        unmatched.retain(|(id, _)| *id != last);
        for entry in entries {
            let entry = entry?;
            last = last.successor(&entry);
            restore.push(&entry)?;
            // A replay that passes a checkpoint must have its state.
            let source = &restore.source;
            unmatched.retain(|(id, hash)| {
                *id != last || source.applied_index() == id.index && source.machine().hash() != *hash
            });
        }
        if !unmatched.is_empty() || backup.is_some_and(|backup| backup.last_index != last.index) {
            return Err(RestoreFailure::LogMismatch.into());
        }
        Ok(restore.finish(members)?)
    }

    /// Replays the log up to `point`, and returns the first entry that the state there needs. The old cluster still had
    /// all entries from that one on. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns the error of the source's log, or a [`RestoreFailure`] if the replay cannot reach `point`.
    pub fn first_needed_index(mut self, point: RestorePoint) -> Result<Index, E> {
        let options = RestoreOptions { until: Some(point), kept_namespaces: Vec::new(), now_ms: 0 };
        let mut restore = self.start_restore(&options, &[])?;
        let mut last = self.prev_entry;
        for entry in self.entries {
            let entry = entry?;
            if restore.find_cut(&entry)?.is_some() {
                break;
            }
            restore.advance_source(&entry)?;
            last = last.successor(&entry);
        }
        Ok(restore.source.to_startup_state(last).compute_log_pins().first_needed_index())
    }

    /// Takes the checkpoints, and drops those that the restore does not need.
    fn start_restore<'a>(
        &mut self,
        options: &'a RestoreOptions,
        targets: &'a [RestoreTarget],
    ) -> Result<Restore<'a>, RestoreFailure> {
        let start = self.newest_checkpoint_before(options.until)?.clone();
        Ok(Restore {
            options,
            backup: self.backup,
            sequence_rates: SequenceRates::new(start.state()),
            source: AppliedState::new(start, self.prev_entry.index + 1, supported_feature_level()),
            newest_checkpoint: std::mem::take(&mut self.checkpoints).pop(),
            after_point: None,
            time_search: match options.until {
                Some(RestorePoint::Time(target_ms)) => Some(TimeSearch::new(target_ms, self.backup)),
                _ => None,
            },
            deferred_counters: DeferredCounters::default(),
            writer: LogWriter::new(self.prev_entry, targets).omitting_before(self.first_copied_index),
        })
    }

    fn newest_checkpoint_before(
        &self,
        point: Option<RestorePoint>,
    ) -> Result<&CoreStartupState, RestoreFailure> {
        let newest = self.checkpoints.last().ok_or(RestoreFailure::LogMismatch)?;
        let Some(requested) = point else { return Ok(newest) };
        if let Some(latest) =
            self.backup.map(|backup| requested.latest_in(&backup)).filter(|it| *it < requested)
        {
            return Err(RestoreFailure::TooLate { requested, latest });
        }

        inject_bug!(RestoreFromLaterCheckpoint, return Ok(newest));
        let earliest =
            |checkpoint: &CoreStartupState| requested.earliest_in(checkpoint.state(), self.backup.as_ref());
        let found = self.checkpoints.iter().rfind(|checkpoint| earliest(checkpoint) <= requested);
        found.ok_or_else(|| RestoreFailure::TooEarly { requested, earliest: earliest(&self.checkpoints[0]) })
    }
}

/// A restore in progress.
struct Restore<'a> {
    options: &'a RestoreOptions,
    backup: Option<BackupMetadata>,
    /// The state of the old cluster. It follows the log to its end, to show what the restore undoes.
    source: AppliedState,
    newest_checkpoint: Option<CoreStartupState>,
    /// Once the point is reached: the state there, and the new state.
    after_point: Option<(StateMachine, SyntheticEntries)>,
    time_search: Option<TimeSearch>,
    deferred_counters: DeferredCounters,
    sequence_rates: SequenceRates,
    writer: LogWriter<'a>,
}

impl Restore<'_> {
    fn push(&mut self, entry: &Entry) -> Result<(), RestoreFailure> {
        if let Some(cut) = self.find_cut(entry)? {
            self.stop_at(cut)?;
        } else if self.after_point.is_some() {
            self.keep_irreversible_writes(&decode_effects(entry)?)?;
        } else {
            self.writer.append(entry.clone())?;
        }
        self.advance_source(entry)
    }

    /// Divides the next entry if it has the point. The search for a time must also see the entries after the point.
    fn find_cut(&mut self, entry: &Entry) -> Result<Option<EntryCut>, RestoreFailure> {
        let mut can_be_point = self.after_point.is_none() && entry.index > self.source.applied_index();
        if let Some(search) = &mut self.time_search
            && let Ok(effects) = EntryEffectIter::from_entry_data(entry.data.clone())
        {
            can_be_point &= search.observe(effects.header.wall_ms, effects.header.log_time_ms)?;
        }
        let Some(point) = self.options.until.filter(|_| can_be_point) else { return Ok(None) };
        Ok(point.cut_entry(entry)?)
    }

    /// Counts the ids of the next entry, and applies it to the old cluster's state unless that includes it.
    fn advance_source(&mut self, entry: &Entry) -> Result<(), RestoreFailure> {
        let rates = &mut self.sequence_rates;
        if entry.index > self.source.applied_index() {
            self.source.apply(entry, None, |effect, state| rates.observe(effect, state.log_time_ms()))?;
        } else if let Ok(effects) = EntryEffectIter::from_entry_data(entry.data.clone()) {
            let log_time_ms = effects.header.log_time_ms;
            effects.map_while(Result::ok).for_each(|effect| rates.observe(&effect, log_time_ms));
        }
        Ok(())
    }

    fn stop_at(&mut self, cut: EntryCut) -> Result<(), RestoreFailure> {
        let mut state = self.source.clone();
        if let Some(kept) = cut.kept_entry {
            state.apply(&kept, None, |_, _| {})?;
            self.writer.append(kept)?;
        }
        self.after_point = Some(self.start_new_state(&state, cut.log_time_ms));

        if let Some(newest) =
            self.newest_checkpoint.take_if(|it| it.last_index() > self.source.applied_index())
        {
            self.source = AppliedState::new(newest, 0, supported_feature_level());
        }
        self.keep_irreversible_writes(&cut.later_effects)
    }

    fn start_new_state(&self, point: &AppliedState, log_time_ms: u64) -> (StateMachine, SyntheticEntries) {
        let start = point.to_startup_state(self.writer.last_entry());
        (point.machine().clone(), SyntheticEntries::new(start, log_time_ms, self.options.now_ms))
    }

    fn keep_irreversible_writes(&mut self, effects: &[EntryEffect]) -> Result<(), RestoreFailure> {
        let Some((point, new)) = &mut self.after_point else { return Ok(()) };
        for effect in effects {
            if let EntryEffect::Commit(later) = effect
                && let Some(kept) =
                    new.state().irreversible_writes(point, &later.op, &self.options.kept_namespaces)
                && let Some(kept) = self.deferred_counters.defer(kept)
            {
                new.add_commit(kept, &mut self.writer)?;
            }
        }
        Ok(())
    }

    /// Returns the time up to which the source is known, in milliseconds since the Unix epoch.
    fn source_time_ms(&self) -> u64 {
        self.backup.map_or(self.source.machine().entry_wall_ms(), |backup| backup.started_ms)
    }

    /// Returns the log time of a point that no write follows, or 0 if that is the time of the last entry.
    fn log_time_at_end_ms(&self) -> u64 {
        let Some(backup) = self.backup else { return 0 };
        match self.options.until {
            Some(RestorePoint::Time(point_ms)) => {
                backup.log_time_ms.saturating_sub(backup.started_ms.saturating_sub(point_ms))
            }
            _ => backup.log_time_ms,
        }
    }

    fn check_clock(&self) -> Result<(), RestoreFailure> {
        check_clock(self.options.now_ms, self.source_time_ms(), self.source.machine())
    }

    fn finish(mut self, members: Vec<Member>) -> Result<RestoreReport, RestoreFailure> {
        self.check_clock()?;
        self.time_search.take().map_or(Ok(()), TimeSearch::finish)?;
        let latest = self.source.machine();
        let undone = self.after_point.as_ref().map(|(point, _)| UndoneChanges::between(point, latest));
        let recovery = latest.next_recovery_state(self.source_time_ms());
        let (point, mut new) = self
            .after_point
            .take()
            .unwrap_or_else(|| self.start_new_state(&self.source, self.log_time_at_end_ms()));
        self.deferred_counters.write(&mut new, &mut self.writer)?;

        let now_ms = self.options.now_ms;
        let log_time_ms = new.log_time_ms();
        let ended_sessions = new.state().end_process_sessions(log_time_ms);
        new.state().start_timeline(members, first_revision_at(now_ms))?;
        let commit = new.state().build_recovery_commit(recovery);
        new.add_commit(commit, &mut self.writer)?;

        let mut changes = AuditedChangeList::default();
        let position = format!("at offset {} and revision {}", point.end_offset(), point.kv().revision());
        changes.extend([("cluster restored", position)]);
        if let Some(audit) =
            new.state().build_audit_effect(&Principal::administrator(), now_ms.cast_signed(), changes)
        {
            new.add(audit, &mut self.writer)?;
        }

        let restored = new.finish(self.writer)?;
        Ok(RestoreReport {
            point,
            latest: latest.clone(),
            restored,
            recovery,
            ended_sessions,
            undone,
            sequence_rates: self.sequence_rates,
        })
    }
}

/// Checks that a cluster that starts at `now_ms` continues above a source whose last write was at `source_ms`.
fn check_clock(now_ms: u64, source_ms: u64, source: &StateMachine) -> Result<(), RestoreFailure> {
    let tokens_ms = source.highest_token_time_ms();
    if now_ms > tokens_ms && now_ms.saturating_add(ClockStatus::SKEW_THRESHOLD_MS) >= source_ms {
        Ok(())
    } else {
        Err(RestoreFailure::ClockBehind { source_ms: source_ms.max(tokens_ms) })
    }
}
