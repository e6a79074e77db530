//! Joins overlapping backups of one cluster into the source of one restore.
//!
//! ```text
//!   Monday      ──────C──┤                        not needed
//!   Tuesday           ─────────C──┤               the base: the newest with a checkpoint (C) before the point
//!   Wednesday                  ───────┬───C──┤    its log continues that of the base
//!   Thursday                      the point ────────C──┤    only its ids and tasks are kept
//! ```
//!
//! Only the checkpoints of the base stay in memory, and the files are read one after the other. Where two logs join,
//! their chained checksums must be equal, which proves that they have the same history.
//!
//! The joined log can exceed the old cluster's volume. A first pass up to the point therefore finds the entries that
//! the state there no longer needs, and the restore does not copy those.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io, iter,
    path::{Path, PathBuf},
};

use sequor_protocol::backup::{BackupFileError, BackupFileReader, BackupMetadata};
use sequor_wal::{Entry, EntryId};
use thiserror::Error;

use super::{
    RestoreError, RestoreFailure, RestoreInput, RestorePoint, RestoreSourceError,
    restore_source::{Entries, read_log},
};
use crate::core::applied_state::restore::RestoreSource;

/// The reason why several backups cannot be restored together.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BackupChainError {
    /// There is no file to restore.
    #[error("the directory contains no backup: pass the backups first, and the directory to create last")]
    Empty,
    /// One of several backups can be read only once.
    #[error("{} is not a regular file. Only a single backup can come from a pipe: save it as a file", .path.display())]
    Pipe {
        /// The path of the pipe.
        path: PathBuf,
    },
    /// The backups have different cluster ids.
    #[error("{} and {} are backups of different clusters: pass only those of one", .one.display(), .other.display())]
    DifferentClusters {
        /// A backup of one cluster.
        one: PathBuf,
        /// A backup of another cluster.
        other: PathBuf,
    },
    /// The backups have different entries at the same index.
    #[error(
        "{} and {} have different histories, because the cluster was copied or has lost commits: pass only the files \
         of one history", .older.display(), .newer.display()
    )]
    Diverged {
        /// The backup whose log ends first.
        older: PathBuf,
        /// The backup that does not continue it.
        newer: PathBuf,
    },
    /// The times of two backups that do not overlap contradict their positions in the log.
    #[error(
        "{} has a later time than {}, but its log ends earlier. A clock was wrong, or the cluster has lost commits: \
         omit one of the two", .later.display(), .longer.display()
    )]
    UnknownOrder {
        /// The backup with the later time.
        later: PathBuf,
        /// The backup with the higher last index.
        longer: PathBuf,
    },
    /// Entries are missing between the checkpoint before the point and the newest backup.
    #[error(
        "the backups have a gap: {} ends at {latest}, and {} does not overlap it and reaches back only to {earliest}. \
         Add a backup from the time between them, or choose a point after the gap. For a point before the gap, pass \
         only the backups before it: the later ids and tasks are then unknown", .older.display(), .newer.display()
    )]
    Gap {
        /// The last backup before the gap.
        older: PathBuf,
        /// Its latest point.
        latest: RestorePoint,
        /// The first backup after the gap.
        newer: PathBuf,
        /// Its earliest point.
        earliest: RestorePoint,
    },
}

#[derive(Clone)]
struct BackupFile {
    path: PathBuf,
    metadata: BackupMetadata,
}

impl RestoreInput<'static> {
    /// Opens backups of one cluster, in any order, for a restore to `point`. A directory stands for its files, except
    /// for hidden and `.partial` ones. Also returns the files that the restore reads, oldest first.
    /// If there are several, this call replays their log up to `point`.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::Chain`] if the backups cannot be joined, and [`RestoreFailure::TooEarly`] if none
    /// reaches back to `point`. Otherwise fails like [`RestoreInput::open_backup`] and
    /// [`RestoreSource::first_needed_index`]. Different histories may be reported later, during the restore.
    pub fn open_backups(
        paths: &[PathBuf],
        point: Option<RestorePoint>,
    ) -> Result<(Self, Vec<PathBuf>), RestoreError> {
        let paths = expand_directories(paths)?;
        if let [path] = &paths[..] {
            return Ok((Self::open_backup(path)?, paths));
        }

        let mut files = paths.into_iter().map(BackupFile::open).collect::<Result<Vec<_>, _>>()?;
        files.sort_by_key(|file| (file.metadata.last_index, file.metadata.started_ms));
        let newest = files.last().ok_or(BackupChainError::Empty)?;
        check_newest(&files, newest)?;
        let Some(requested) = point else {
            return Ok((Self::open_backup(&newest.path)?, vec![newest.path.clone()]));
        };

        let (mut input, chain) = open_base(&files, requested, &newest.metadata)?;
        let paths = chain.iter().map(|file| file.path.clone()).collect();
        if chain.len() > 1 {
            let (prev_entry, entries) = chain[0].open_log()?;
            let first_pass = RestoreSource {
                checkpoints: input.source.checkpoints.clone(),
                prev_entry,
                first_copied_index: 0,
                backup: Some(newest.metadata),
                entries: join_logs(prev_entry, entries, chain.clone()),
            };
            input.source.first_copied_index = first_pass.first_needed_index(requested)?;
        }
        input.source.entries = join_logs(input.source.prev_entry, input.source.entries, chain);
        input.source.backup = Some(newest.metadata);
        input.last_index = newest.metadata.last_index;
        Ok((input, paths))
    }
}

fn expand_directories(paths: &[PathBuf]) -> Result<Vec<PathBuf>, RestoreSourceError> {
    let mut files = Vec::new();
    for path in paths {
        if path == Path::new("-") || !path.is_dir() {
            files.push(path.clone());
            continue;
        }

        let entries = fs::read_dir(path).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in entries.map_err(|source| RestoreSourceError::Open { path: path.clone(), source })? {
            // Any other file must be a backup. Ignoring a damaged one could silently restore an older state.
            let name = entry.file_name().into_encoded_bytes();
            if !name.starts_with(b".") && !name.ends_with(b".partial") && !entry.path().is_dir() {
                files.push(entry.path());
            }
        }
    }
    files.sort();
    Ok(files)
}

/// Checks that the backup with the highest index supersedes the others.
fn check_newest(files: &[BackupFile], newest: &BackupFile) -> Result<(), RestoreError> {
    if let Some(file) = files.iter().find(|file| file.metadata.cluster != newest.metadata.cluster) {
        return Err(BackupChainError::DifferentClusters {
            one: file.path.clone(),
            other: newest.path.clone(),
        }
        .into());
    }

    // Only the logs can tell a clock that was ahead from a cluster that has lost commits.
    for (position, file) in files.iter().enumerate() {
        if file.metadata.started_ms > newest.metadata.started_ms {
            let chain = shortest_chain(files, position).map_err(|_| BackupChainError::UnknownOrder {
                later: file.path.clone(),
                longer: newest.path.clone(),
            })?;
            let (prev_entry, entries) = file.open_log()?;
            join_logs(prev_entry, entries, chain).try_for_each(|entry| entry.map(drop))?;
        }
    }
    Ok(())
}

/// Opens the newest backup with a checkpoint before the point, and returns the chain that starts with it.
fn open_base(
    files: &[BackupFile],
    requested: RestorePoint,
    newest: &BackupMetadata,
) -> Result<(RestoreInput<'static>, VecDeque<BackupFile>), RestoreError> {
    let mut earliest_points = vec![requested; files.len()];
    for (position, file) in files.iter().enumerate().rev() {
        let input = RestoreInput::open_backup(&file.path)?;
        earliest_points[position] = requested.earliest_in(input.source.checkpoints[0].state(), Some(newest));
        if earliest_points[position] <= requested {
            let chain = shortest_chain(files, position).map_err(|last| BackupChainError::Gap {
                older: files[last].path.clone(),
                latest: requested.latest_in(&files[last].metadata),
                newer: files[last + 1].path.clone(),
                earliest: earliest_points[last + 1],
            })?;
            return Ok((input, chain));
        }
    }
    Err(RestoreFailure::TooEarly { requested, earliest: earliest_points[0] }.into())
}

/// Returns the fewest files that lead from the one at `position` to the last one, or the position before a gap.
fn shortest_chain(files: &[BackupFile], mut position: usize) -> Result<VecDeque<BackupFile>, usize> {
    let mut chain = VecDeque::from([files[position].clone()]);
    while position + 1 < files.len() {
        let last_index = files[position].metadata.last_index;
        let next = (position + 1..files.len()).rfind(|next| files[*next].metadata.overlaps(last_index));
        position = next.ok_or(position)?;
        chain.push_back(files[position].clone());
    }
    Ok(chain)
}

/// Continues `entries`, which follow `last` in the first file of `chain`, with the later entries of the other files.
fn join_logs(
    mut last: EntryId,
    mut entries: Entries<'static>,
    mut chain: VecDeque<BackupFile>,
) -> Entries<'static> {
    let mut next_entry = move || -> Result<Option<Entry>, RestoreError> {
        loop {
            if let Some(entry) = entries.next().transpose()? {
                last = last.successor(&entry);
                return Ok(Some(entry));
            }
            let Some((older, newer)) = chain.pop_front().zip(chain.front()) else { return Ok(None) };

            let (mut skipped, mut later_entries) = newer.open_log()?;
            while skipped.index < last.index
                && let Some(entry) = later_entries.next()
            {
                skipped = skipped.successor(&entry?);
            }
            if skipped != last {
                return Err(
                    BackupChainError::Diverged { older: older.path, newer: newer.path.clone() }.into()
                );
            }
            entries = later_entries;
        }
    };
    Box::new(iter::from_fn(move || next_entry().transpose()))
}

impl BackupFile {
    fn open(path: PathBuf) -> Result<Self, RestoreError> {
        if path == Path::new("-") || fs::metadata(&path).is_ok_and(|found| !found.is_file()) {
            return Err(BackupChainError::Pipe { path }.into());
        }
        Ok(Self { metadata: *open_reader(&path)?.metadata(), path })
    }

    fn open_log(&self) -> Result<(EntryId, Entries<'static>), RestoreSourceError> {
        let path = self.path.clone();
        Ok(read_log(open_reader(&path)?, move |source| invalid_backup(&path, source)))
    }
}

fn open_reader(path: &Path) -> Result<BackupFileReader<File>, RestoreSourceError> {
    let file = File::open(path).map_err(|source| RestoreSourceError::Open { path: path.into(), source })?;
    BackupFileReader::open(file).map_err(|source| invalid_backup(path, source))
}

fn invalid_backup(path: &Path, source: BackupFileError) -> RestoreSourceError {
    RestoreSourceError::Backup { path: path.into(), source }
}
