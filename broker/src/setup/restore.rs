//! Restore: creates a new cluster with the data of another one.
//!
//! ```text
//!   checkpoint, log ─► copy the log to each broker ─► apply it ─► new cluster's state ─► a checkpoint per broker
//! ```
//!
//! The new cluster has its own ID, timeline, certificates and members (`core/applied_state/restore.rs` describes how
//! the state changes). All brokers start with all data, because two empty brokers could elect each other. The
//! directories get their identities only when all of them are otherwise complete, so no broker serves partial data.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use sequor_protocol::{ClusterId, Offset, Revision};
use sequor_state::{
    cluster::initial_state::{InitialClusterConfig, InitialConfigError},
    entry_effects::EntryDecodeError,
};
use sequor_transport::address::Address;
use sequor_wal::{
    BrokerIdentity, CheckpointError, Disk, Entry, EntryId, IoPriority, Log, LogSettings, OpenError,
    ReadError, SyncError, Vote, open_trimmed,
};
use thiserror::Error;

use super::{
    CertificateValidity, ClusterDir, InitialClusterData, RestoreSource, RestoreSourceError, SetupError,
    data_dir, random_bytes,
};
use crate::core::{
    CoreStartupState, HaltReason, SaveCheckpointError,
    applied_state::{
        kv_import::{ImportError, ImportedKvData},
        restore,
    },
};

/// Total size of the log entries that a restore writes at once, in bytes.
const CHUNK_BYTES: usize = 4 << 20;

/// A summary of the data in a restored cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreSummary {
    /// The first offset that can be read.
    pub first_offset: Offset,
    /// The end offset: one past the offset of the last record.
    pub end_offset: Offset,
    /// Whether the restored log ends before the requested end offset, because that offset falls inside a batch and the
    /// whole batch was dropped.
    pub ends_before_requested: bool,
    /// The current revision of the key-value view.
    pub revision: Revision,
    /// When the newest entry was written, by the leader's clock, in milliseconds since the Unix epoch.
    pub last_entry_time_ms: Option<u64>,
}

/// The reason why a cluster could not be restored. The partial cluster is deleted.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The files of the new cluster could not be created.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The backup or the directory cannot be read.
    #[error(transparent)]
    Source(#[from] RestoreSourceError),
    /// The data imported from another system exceeds a limit or is invalid.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The requested end offset precedes the checkpoint.
    #[error(
        "cannot restore only the records before offset {requested}: the checkpoint already includes the records before \
         {minimum}. Choose an offset of at least {minimum}, or an older backup"
    )]
    TooEarly {
        /// The requested end offset.
        requested: Offset,
        /// The lowest possible end offset.
        minimum: Offset,
    },
    /// The source's log starts at index 1, but not with the empty entry that a cluster's first leader appends.
    #[error(
        "the log to restore is invalid: it does not start with the empty entry that a cluster's first leader \
         writes"
    )]
    InvalidFirstEntry,
    /// An entry cannot be read.
    #[error("entry {index} of the log to restore cannot be decoded")]
    Entry {
        /// The index of the entry.
        index: u64,
        /// The decoding error.
        source: EntryDecodeError,
    },
    /// The log cannot be applied to the checkpoint.
    #[error("the log to restore cannot be applied to its checkpoint")]
    Apply(#[from] HaltReason),
    /// The new state cannot be written.
    #[error("the restored state machine cannot be written")]
    State(#[from] SaveCheckpointError),
    /// The given brokers cannot form a cluster.
    #[error("the given brokers cannot form a cluster")]
    InitialConfig(#[from] InitialConfigError),
    /// A data directory cannot be created.
    #[error("cannot create a data directory")]
    Log(#[from] OpenError),
    /// The new log cannot be read back.
    #[error("cannot read back the restored log")]
    Read(#[from] ReadError),
    /// The disk failed.
    #[error("cannot write the restored log")]
    Disk(#[from] SyncError),
    /// The new checkpoint could not be written.
    #[error("cannot write the checkpoint of the restored cluster")]
    Checkpoint(#[from] CheckpointError),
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

impl ClusterDir {
    /// Creates a new cluster in `path`, like [`ClusterDir::create_with_validity`], with the data of another one. If
    /// `end_offset` is given, the log ends before the record at that offset. `on_progress` is called with the index of
    /// the last entry written so far, and the last index of the source.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::TooEarly`] if `end_offset` precedes the source's checkpoint, [`RestoreError::Full`] if
    /// the disk is full, and another variant if the source is corrupt or a file cannot be written. The partial cluster
    /// is then deleted.
    pub fn restore<A>(
        path: &Path,
        addresses: &[A],
        validity: CertificateValidity,
        restore_source: RestoreSource<'_>,
        end_offset: Option<Offset>,
        on_progress: impl FnMut(u64, u64),
    ) -> Result<(Self, RestoreSummary), RestoreError>
    where
        A: Clone + Into<Address>,
    {
        let minimum = restore_source.checkpoint.state().end_offset();
        if let Some(requested) = end_offset.filter(|end_offset| *end_offset < minimum) {
            return Err(RestoreError::TooEarly { requested, minimum });
        }

        let mut restored = None;
        let cluster = Self::create_with_data(
            path,
            addresses,
            validity,
            InitialClusterData::Restored,
            |initial_config, directories| {
                let into_new_cluster = |old: CoreStartupState| {
                    old.into_new_cluster(initial_config.members().to_vec(), unix_time().as_secs())
                };
                restored = Some(write_data_dirs(
                    initial_config,
                    directories,
                    restore_source,
                    end_offset,
                    into_new_cluster,
                    on_progress,
                )?);
                Ok::<_, RestoreError>(())
            },
        )?;
        Ok((cluster, restored.expect("the directories were filled")))
    }

    /// Like [`ClusterDir::restore`], but with the keys and leases of another system.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::Import`] if the data cannot be imported, [`RestoreError::Full`] if the disk is full, and
    /// another variant if a file cannot be written. The partial cluster is then deleted.
    pub fn create_from_import<A: Clone + Into<Address>>(
        path: &Path,
        addresses: &[A],
        validity: CertificateValidity,
        import: &ImportedKvData,
        on_progress: impl FnMut(u64, u64),
    ) -> Result<Self, RestoreError> {
        Self::create_with_data(
            path,
            addresses,
            validity,
            InitialClusterData::Restored,
            |initial_config, directories| {
                let cluster = directories[0].1.cluster_id;
                let (entries, start) =
                    import.build_log(ClusterId(cluster), initial_config, unix_time().as_secs() * 1000)?;
                let log_bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
                let before = EntryId::before_first_entry(&cluster);
                let last = start.last_index();
                let entries = Box::new(entries.into_iter().map(Ok));
                write_data_dirs(
                    initial_config,
                    directories,
                    RestoreSource {
                        checkpoint: start,
                        prev_entry: before,
                        last_index: last,
                        log_bytes,
                        entries,
                    },
                    None,
                    Ok,
                    on_progress,
                )
                .map(drop)
            },
        )
    }
}

/// Returns the time since the Unix epoch.
fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The data directory of one broker, while the restore writes it.
struct RestoreTarget {
    disk: Arc<dyn Disk>,
    /// The broker's identity, which is written only after everything else.
    identity: BrokerIdentity,
    log: Log,
}

impl RestoreTarget {
    fn create(
        dir: &Path,
        identity: &BrokerIdentity,
        initial_config: &InitialClusterConfig,
        before: EntryId,
        log_bytes: u64,
    ) -> Result<Self, RestoreError> {
        let disk: Arc<dyn Disk> =
            Arc::new(data_dir::create_without_identity(dir, ClusterId(identity.cluster_id), initial_config)?);

        // Log blocks are tied to an incarnation, so generate it now instead of at the broker's first start.
        let incarnation = random_bytes()?;
        let identity = BrokerIdentity { incarnation: Some(incarnation), ..identity.clone() };
        Vote { term: before.term, voted_for: 0 }.create_vote_file(&*disk, incarnation)?;

        // A small log gets small segments, because its brokers may have small disks.
        let segment_bytes = crate::config::default_segment_bytes(Some(log_bytes));
        let settings = LogSettings {
            segment_bytes,
            alignment: disk.sector_bytes(),
            spare_segment_count: 1,
            ..LogSettings::default()
        };
        let opened = open_trimmed(before, Arc::clone(&disk), &identity, settings, |_, _| {})?;
        Ok(Self { disk, identity, log: opened.log })
    }

    /// Appends and fsyncs these entries. Returns `false` if the disk is full.
    fn try_append_and_sync(&mut self, entries: &[Entry]) -> Result<bool, RestoreError> {
        let log = &mut self.log;
        let term = entries.last().map_or(log.last_entry_id().term, |last| last.term);
        // The persisted Raft term must not be lower than the term of the log's last entry.
        log.set_vote(Vote { term, voted_for: 0 });
        log.append(entries.to_vec())?;
        log.set_commit_index(log.last_index());
        Ok(log.flush()?)
    }
}

fn write_data_dirs(
    initial_config: &InitialClusterConfig,
    directories: &[(PathBuf, BrokerIdentity)],
    restore_source: RestoreSource<'_>,
    end_offset: Option<Offset>,
    into_new_cluster: impl FnOnce(CoreStartupState) -> Result<CoreStartupState, InitialConfigError>,
    mut on_progress: impl FnMut(u64, u64),
) -> Result<RestoreSummary, RestoreError> {
    let RestoreSource {
        checkpoint: mut start,
        prev_entry: mut before,
        last_index: last,
        log_bytes,
        mut entries,
    } = restore_source;
    if before.index == 0 {
        // The new log starts after the first entry: see `core/applied_state/restore.rs`.
        let first_offset = entries.next().transpose()?.filter(|first_offset| first_offset.data.is_empty());
        before = before.successor(&first_offset.ok_or(RestoreError::InvalidFirstEntry)?);
        if start.last_index() == 0 {
            start = start.after_empty_entry(before);
        }
    }
    let initial_config = start.state().restored_cluster_config(initial_config.members().to_vec())?;
    let copies = directories
        .iter()
        .map(|(dir, identity)| RestoreTarget::create(dir, identity, &initial_config, before, log_bytes));
    let mut copies = copies.collect::<Result<Vec<_>, _>>()?;
    let brokers = copies.len();

    let mut full_replay = end_offset.map(|_| restore::FullReplay::new(start.clone()));
    let mut newest_ms = None;
    let mut is_done = false;
    let mut is_truncated = false;
    while !is_done {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES && !is_done {
            let Some(entry) = entries.next().transpose()? else {
                is_done = true;
                break;
            };

            full_replay.iter_mut().try_for_each(|replay| replay.apply(&entry))?;
            let index = entry.index;
            let kept = match end_offset {
                Some(end_offset) if index > start.last_index() => {
                    let (kept, ends) = restore::truncate_entry(entry, end_offset)
                        .map_err(|source| RestoreError::Entry { index, source })?;
                    is_done = ends;
                    is_truncated = ends;
                    kept
                }
                _ => Some(entry),
            };

            if let Some(entry) = kept {
                bytes += entry.encoded_bytes();
                newest_ms = restore::entry_wall_time_ms(&entry).or(newest_ms);
                chunk.push(entry);
            }
        }

        for copy in &mut copies {
            if !copy.try_append_and_sync(&chunk)? {
                return Err(RestoreError::Full { brokers });
            }
        }
        on_progress(copies[0].log.last_index(), last);
    }

    if let Some(replay) = &mut full_replay {
        entries.try_for_each(|entry| Ok::<_, RestoreError>(replay.apply(&entry?)?))?;
    }
    let first_offset = finish_restore(copies, start, |old| {
        into_new_cluster(full_replay.iter().fold(old, CoreStartupState::without_trimmed_records))
    })?;
    let state = first_offset.state();
    let first_offset = state.first_offset();
    let end = state.end_offset();
    let revision = state.kv().revision();
    Ok(RestoreSummary {
        first_offset,
        end_offset: end,
        ends_before_requested: is_truncated && end_offset > Some(end),
        revision,
        last_entry_time_ms: newest_ms,
    })
}

/// Closes the logs, and writes the new cluster's checkpoint and then the identity to each directory. Returns the
/// checkpoint's state.
fn finish_restore(
    mut copies: Vec<RestoreTarget>,
    start: CoreStartupState,
    into_new_cluster: impl FnOnce(CoreStartupState) -> Result<CoreStartupState, InitialConfigError>,
) -> Result<CoreStartupState, RestoreError> {
    let brokers = copies.len();
    for copy in &mut copies {
        copy.log.request_sync_marker();
        if !copy.try_append_and_sync(&[])? {
            return Err(RestoreError::Full { brokers });
        }
    }

    let RestoreTarget { disk, identity, log } = copies.remove(0);
    if !start.is_last_entry_in_log(&log) {
        return Err(RestoreSourceError::NoCheckpoint.into());
    }
    let first = into_new_cluster(start.replay(&log)?)?;
    first.write_verified_checkpoint(&*disk, &IoPriority::high())?;
    let mut completed = vec![(disk, identity)];
    for RestoreTarget { disk, identity, log } in copies {
        first
            .with_segment_table(log.segment_table(first.last_index()))
            .write_verified_checkpoint(&*disk, &IoPriority::high())?;
        completed.push((disk, identity));
    }
    for (disk, identity) in completed {
        BrokerIdentity::create(&*disk, &identity).map_err(SetupError::from)?;
    }
    Ok(first)
}
