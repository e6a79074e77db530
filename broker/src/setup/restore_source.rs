//! The sources from which a cluster can be restored. Each provides a checkpoint and the log that follows it.
//!
//! | source | contains |
//! |---|---|
//! | a backup | everything that was acknowledged before the backup started |
//! | the data directory of one broker | everything that this broker has received |
//!
//! A restore modifies neither the backup nor the data directory.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read},
    iter,
    path::{Path, PathBuf},
};

use bytes::BytesMut;
use sequor_protocol::backup::{BackupFileError, BackupFilePart, BackupFileReader};
use sequor_wal::{
    BrokerIdentity, Checkpoint, CheckpointError, CorruptionDetails, Entry, EntryId, IdentityFileError,
    InspectError, InspectionReport, RawLogItem, SerializedEntriesError, SyncError, deserialize_entries,
    disk::{mmap::OpenDirError, read_only::ReadOnlyDisk},
    inspect, snapshot_install,
};
use thiserror::Error;

use super::{ClusterDir, RestoreError, SetupError, check_cluster_complete, data_dir_path};
use crate::core::{
    CoreStartupState, StateDecodeError,
    applied_state::restore::{CheckpointSet, RestoreFailure, RestoreSource},
};

/// Buffer size for reading a backup, in bytes.
const BUFFER_BYTES: usize = 1 << 20;

pub(super) type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, RestoreError>> + 'a>;

/// An open backup or data directory, which can be read once.
#[expect(missing_debug_implementations, reason = "the boxed iterator does not implement Debug")]
pub struct RestoreInput<'a> {
    /// The checkpoints and the log.
    pub source: RestoreSource<Entries<'a>>,
    /// The index of the last entry in the log.
    pub(super) last_index: u64,
    /// The approximate size of the log, in bytes.
    pub(super) log_bytes: u64,
}

/// An error from reading a backup or a data directory for a restore.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RestoreSourceError {
    /// The file is corrupt, or is not a backup.
    #[error("cannot restore from {}", .path.display())]
    Backup {
        /// The path of the backup file.
        path: PathBuf,
        /// The problem with the file.
        source: BackupFileError,
    },
    /// The file cannot be opened.
    #[error("cannot open the backup {}", .path.display())]
    Open {
        /// The path of the backup file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The entries in the backup do not form a contiguous, valid log.
    #[error("the log in the backup is incomplete or corrupt")]
    InvalidEntries(#[from] SerializedEntriesError),
    /// The data directory cannot be used for a restore.
    #[error("cannot restore a cluster from {}; nothing was created", .dir.display())]
    DataDir {
        /// The path of the data directory.
        dir: PathBuf,
        /// The reason why the data directory cannot be used.
        source: Box<SurvivingDataDirError>,
    },
}

/// The reason why a broker's data directory cannot be used for a restore.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SurvivingDataDirError {
    /// The directory does not exist.
    #[error("the directory does not exist: give the path that `data` has in the broker's configuration")]
    Absent,
    /// The path is a file, not a directory.
    #[error("the path is a file. Give the data directory of a broker; for a backup, use `sequor restore`")]
    File,
    /// The directory's broker is running.
    #[error(
        "the directory is in use: its broker is running. If a quorum of the brokers can be started, start them \
         instead: then no data is lost. If the other brokers are lost permanently, stop this one, and run the \
         command again"
    )]
    InUse,
    /// The directory cannot be opened.
    #[error(transparent)]
    Directory(OpenDirError),
    /// The path is a cluster directory, which contains the data directories of several brokers.
    #[error("the path is a cluster directory: give the data directory of one broker, such as {}", .data.display())]
    Cluster {
        /// One of the data directories inside the cluster directory.
        data: PathBuf,
    },
    /// The directory contains no broker data.
    #[error(transparent)]
    Inspect(#[from] InspectError),
    /// The cluster that the directory belongs to is incomplete.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The directory has no identity, because its creation was interrupted.
    #[error(
        "the directory has no file `identity`: the command that created it was interrupted, and no broker has \
         served from it"
    )]
    NoIdentity,
    /// The broker's log has no entries.
    #[error(
        "the directory contains no entries: its broker never received any, or the files `segment-…` are missing. \
         Restore those files, or use the directory of another broker, or a backup"
    )]
    Empty,
    /// The log is corrupt.
    #[error(
        "{damage}. Use the directory of another broker, or a backup. `sequor wal verify` on this directory lists \
         all corruption"
    )]
    Corrupt {
        /// The first corruption found.
        damage: CorruptionDetails,
    },
    /// The broker stopped while it was installing a snapshot.
    #[error(
        "this broker was installing a snapshot when it stopped: start it once with `sequor serve`, and stop it again"
    )]
    SnapshotInstallPending,
    /// The broker has deleted its log to receive a snapshot.
    #[error(
        "this broker was receiving a snapshot when it stopped, and has no log: use another broker or a backup"
    )]
    LogDiscarded,
    /// A file cannot be read.
    #[error(transparent)]
    Disk(#[from] SyncError),
    /// The checkpoints cannot be listed.
    #[error("cannot read the directory's checkpoints")]
    Checkpoint(#[from] CheckpointError),
    /// The intact checkpoints cannot be decoded, usually because another version has written them.
    #[error("cannot decode the directory's checkpoints")]
    State(#[source] StateDecodeError),
    /// No readable checkpoint matches the log.
    #[error(
        "none of the directory's checkpoints (the files `checkpoint-…`) is readable and matches the log: use the \
         directory of another broker, or a backup"
    )]
    NoCheckpoint,
}

impl<'a> RestoreInput<'a> {
    /// Opens the backup at `path`, which may be a pipe. `-` is the standard input.
    ///
    /// # Errors
    /// Returns [`RestoreSourceError::Open`] if the file cannot be opened. Otherwise fails like
    /// [`RestoreInput::read_backup`].
    pub fn open_backup(path: &Path) -> Result<Self, RestoreError> {
        if path == Path::new("-") {
            return Self::read_backup(io::stdin(), Path::new("the standard input"));
        }
        let file = File::open(path)
            .map_err(|source| RestoreSourceError::Open { path: path.to_path_buf(), source })?;
        Self::read_backup(file, path)
    }

    /// Reads a backup up to the start of its log. Errors name `path`.
    ///
    /// # Errors
    /// Returns [`RestoreSourceError::Backup`] if the bytes are corrupt or not a backup, and [`RestoreError::Restore`]
    /// if a checkpoint is invalid or needs another version. Errors in the log are reported later, during the restore.
    pub fn read_backup(bytes: impl Read + 'a, path: &Path) -> Result<Self, RestoreError> {
        let path = path.to_path_buf();
        let invalid = move |source| RestoreSourceError::Backup { path: path.clone(), source };
        let mut reader =
            BackupFileReader::open(BufReader::with_capacity(BUFFER_BYTES, bytes)).map_err(&invalid)?;
        let metadata = *reader.metadata();

        let mut checkpoints = BytesMut::new();
        while (checkpoints.len() as u64) < metadata.state_bytes {
            let Some(BackupFilePart::State(chunk)) = reader.next().map_err(&invalid)? else {
                return Err(RestoreFailure::LogMismatch.into());
            };
            checkpoints.extend_from_slice(&chunk);
        }
        let checkpoints = CheckpointSet::decode(&checkpoints.freeze())?;

        let (prev_entry, entries) = read_log(reader, invalid);
        Ok(Self {
            source: RestoreSource {
                checkpoints,
                prev_entry,
                first_copied_index: 0,
                backup: Some(metadata),
                entries,
            },
            last_index: metadata.last_index,
            log_bytes: metadata.log_bytes,
        })
    }

    /// Calls `on_progress` for each entry, with the number of entries read so far and their total.
    #[must_use]
    pub fn with_progress(mut self, mut on_progress: impl FnMut(u64, u64) + 'a) -> Self {
        let total = self.last_index.saturating_sub(self.source.prev_entry.index);
        self.source.entries = Box::new(self.source.entries.zip(1..).map(move |(entry, count)| {
            on_progress(count, total);
            entry
        }));
        self
    }
}

/// Returns the id of the entry before a backup's log, and that log. Skips the checkpoints if they are unread.
pub(super) fn read_log<'a>(
    mut reader: BackupFileReader<impl Read + 'a>,
    invalid: impl Fn(BackupFileError) -> RestoreSourceError + 'a,
) -> (EntryId, Entries<'a>) {
    let (index, term, chained_crc) = reader.metadata().prev_entry;
    let prev_entry = EntryId { index, term, chained_crc };
    let mut last = prev_entry;
    let mut unread = Vec::new().into_iter();
    let mut next_entry = move || -> Result<Option<Entry>, RestoreError> {
        while unread.len() == 0 {
            let serialized = match reader.next().map_err(&invalid)? {
                Some(BackupFilePart::Log(serialized)) => serialized,
                Some(BackupFilePart::State(_)) if last == prev_entry => continue,
                Some(BackupFilePart::State(_)) => return Err(RestoreFailure::LogMismatch.into()),
                None => break,
            };
            let entries = deserialize_entries(last, &serialized).map_err(RestoreSourceError::from)?;
            last = entries.iter().fold(last, EntryId::successor);
            unread = entries.into_iter();
        }
        Ok(unread.next())
    };

    (prev_entry, Box::new(iter::from_fn(move || next_entry().transpose())))
}

/// The verified data directory of a broker that has outlived the rest of its cluster. It is locked, so no broker can
/// start on it while this value exists.
#[derive(Debug)]
pub struct SurvivingDataDir {
    dir: PathBuf,
    inspection: InspectionReport,
    checkpoint: CoreStartupState,
    has_lost_tail: bool,
    _disk: ReadOnlyDisk,
}

impl SurvivingDataDir {
    /// Reads and verifies a data directory. Its broker must not be running.
    ///
    /// # Errors
    /// Returns [`RestoreSourceError::DataDir`] if the directory is missing, in use, empty or corrupt, or has no usable
    /// checkpoint.
    pub fn open(dir: &Path) -> Result<Self, RestoreSourceError> {
        Self::read(dir)
            .map_err(|source| RestoreSourceError::DataDir { dir: dir.to_path_buf(), source: source.into() })
    }

    fn read(dir: &Path) -> Result<Self, SurvivingDataDirError> {
        if dir.is_file() {
            return Err(SurvivingDataDirError::File);
        }

        let disk = ReadOnlyDisk::open(dir).map_err(|error| match error {
            OpenDirError::NotFound { .. } => SurvivingDataDirError::Absent,
            OpenDirError::InUse { .. } => SurvivingDataDirError::InUse,
            error => SurvivingDataDirError::Directory(error),
        })?;

        if let Some((id, _)) =
            ClusterDir::open_if_exists(dir).ok().flatten().and_then(|found| found.brokers().first().cloned())
        {
            return Err(SurvivingDataDirError::Cluster { data: data_dir_path(dir, id) });
        }

        check_cluster_complete(dir)?;
        if snapshot_install::is_install_pending(&disk)? {
            return Err(SurvivingDataDirError::SnapshotInstallPending);
        }
        if snapshot_install::is_log_discarded(&disk)? {
            return Err(SurvivingDataDirError::LogDiscarded);
        }

        let inspection = inspect(&disk)?;
        if matches!(BrokerIdentity::load(&disk), Err(IdentityFileError::NotInitialised)) {
            return Err(SurvivingDataDirError::NoIdentity);
        }

        // Only corrupt segments matter here: the old vote is not needed, and the checkpoint is read below.
        if let Some(damage) = inspection.segment_findings().next() {
            return Err(SurvivingDataDirError::Corrupt { damage: damage.clone() });
        }

        let last = inspection.last_entry().index;
        let checkpoints = Checkpoint::list_indexes(&disk)?;
        if last == 0 {
            return Err(SurvivingDataDirError::Empty);
        }

        let has_lost_tail = inspection.lost_log_end_finding().is_some()
            || checkpoints.first().is_some_and(|newest| *newest > last);
        let mut start = Err(SurvivingDataDirError::NoCheckpoint);
        for index in checkpoints.into_iter().filter(|index| *index <= last) {
            let Ok(Some(checkpoint)) = Checkpoint::load(&disk, index) else { continue };
            start = CoreStartupState::from_checkpoint(&checkpoint).map_err(SurvivingDataDirError::State);
            if start.is_ok()
                || matches!(&start, Err(SurvivingDataDirError::State(error)) if error.needs_other_version())
            {
                break;
            }
        }
        Ok(Self { dir: dir.to_path_buf(), inspection, checkpoint: start?, has_lost_tail, _disk: disk })
    }

    /// Returns whether the newest log segments are missing. The remaining log can still be restored.
    #[must_use]
    pub fn has_lost_tail(&self) -> bool {
        self.has_lost_tail
    }

    fn corruption_error(&self, damage: CorruptionDetails) -> RestoreSourceError {
        RestoreSourceError::DataDir {
            dir: self.dir.clone(),
            source: SurvivingDataDirError::Corrupt { damage }.into(),
        }
    }

    /// Returns the checkpoint and the log of the directory, as the input for a restore.
    ///
    /// # Errors
    /// Returns [`RestoreSourceError::DataDir`] if the start of the log is corrupt. Later corruption is reported during
    /// the restore.
    pub fn restore_input(&self) -> Result<RestoreInput<'_>, RestoreSourceError> {
        let mut before = self.checkpoint.last_entry();
        for item in self.inspection.iter_blocks_and_entries(0) {
            match item.map_err(|damage| self.corruption_error(damage))? {
                RawLogItem::Block(block) => before = block.prev_entry,
                RawLogItem::Entry(walked) if walked.is_hidden_by_truncation => {
                    let Entry { index, term, .. } = walked.entry;
                    before = EntryId { index, term, chained_crc: walked.chained_crc };
                }
                RawLogItem::Entry(_) => break,
                RawLogItem::Fault(_) => {}
            }
        }

        let entries = self.inspection.iter_blocks_and_entries(0).filter_map(move |item| match item {
            Ok(RawLogItem::Entry(walked)) => (!walked.is_hidden_by_truncation).then_some(Ok(walked.entry)),
            Ok(RawLogItem::Block(_) | RawLogItem::Fault(_)) => None,
            Err(damage) => Some(Err(self.corruption_error(damage).into())),
        });
        let last = self.inspection.last_entry().index;
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        Ok(RestoreInput {
            source: RestoreSource {
                checkpoints: vec![self.checkpoint.clone()],
                prev_entry: before,
                first_copied_index: 0,
                backup: None,
                entries: Box::new(entries),
            },
            last_index: last,
            log_bytes: files.filter_map(|file| Some(file.metadata().ok()?.len())).sum(),
        })
    }
}
