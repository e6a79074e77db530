//! `sequor backup DIR --keep N`: a directory with the newest backups of a cluster, and their schedule.
//!
//! A file is named `TIME-CLUSTER.backup`. Only the files of the same cluster are deleted, so a new or restored cluster
//! never displaces the backups of its predecessor. The names are also the whole state of the schedule, so a restart
//! neither repeats nor skips a backup.

use std::{
    collections::BTreeMap,
    fs, io,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::{Timestamp, civil::DateTime, tz::Offset};
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, ErrorContext as _},
    global_flags::{GlobalArgs, OutputFormat, parse_duration},
    terminal::{buffered_stdout, sanitize::sanitize_path},
};
use sequor_client::{Config, backup::LastBackup};
use tokio::time::sleep;

use super::{
    PARTIAL_SUFFIX, describe_backup,
    predecessor::{read_metadata, warn_about_gap},
    record_backup, write_atomically,
};

const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// The delay after the first failure. It doubles with each further one.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// The backups in one directory.
///
/// Each backup reads the context file again, which can name another cluster after a restore.
pub(super) struct BackupRotation<'a> {
    pub(super) dir: &'a Path,
    pub(super) keep: NonZeroUsize,
    pub(super) output: OutputFormat,
    pub(super) global: &'a GlobalArgs,
}

/// Parses the interval of a schedule, and returns it in seconds.
pub(super) fn parse_interval_s(text: &str) -> Result<i64, String> {
    let seconds = i64::try_from(parse_duration(text)?.as_secs()).ok();
    seconds.filter(|seconds| *seconds > 0).ok_or_else(|| "expected at least 1s".to_owned())
}

/// Returns the end of the file names of a cluster's backups.
fn file_suffix(config: &Config) -> String {
    format!("-{}.backup", config.cluster)
}

impl BackupRotation<'_> {
    /// Takes one backup in each interval since the Unix epoch. Returns only if the context file or the directory cannot
    /// be read at the start.
    pub(super) async fn run_schedule(&self, interval_s: i64) -> Result<(), CliError> {
        self.list(&connection::load_client_config(self.global)?)?;

        let mut retry_delay = RETRY_DELAY_MIN;
        loop {
            let now_s = Timestamp::now().as_second();
            let until_next = Duration::from_secs((interval_s - now_s % interval_s).unsigned_abs());
            let backups = connection::load_client_config(self.global).and_then(|config| self.list(&config));
            let is_current = |time: &Timestamp| time.as_second() / interval_s == now_s / interval_s;
            if backups.is_ok_and(|backups| backups.keys().any(is_current)) {
                retry_delay = RETRY_DELAY_MIN;
                sleep(until_next).await;
            } else if let Err(error) = self.back_up().await {
                tracing::error!(%error, "the scheduled backup has failed, and will be retried");
                sleep(retry_delay.min(until_next)).await;
                retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
            }
        }
    }

    /// Writes a new backup, and then deletes the oldest one.
    pub(super) async fn back_up(&self) -> Result<(), CliError> {
        connection::with_client(self.global, async |client| {
            let suffix = file_suffix(client.config());
            let path = self.dir.join(format!("{}{suffix}", Timestamp::now().strftime(TIME_FORMAT)));
            // All attempts share one temporary file, so killed ones do not fill the disk.
            let partial = self.dir.join(format!("next{suffix}{PARTIAL_SUFFIX}"));
            let mut earlier: Vec<_> = self.list(client.config())?.into_values().collect();
            // A name has a wrong time if the clock was wrong. Unreadable files come first, in the order of their names.
            earlier.sort_by_cached_key(|file| read_metadata(file).ok().map(|backup| backup.last_index));
            // The cluster's last backup may be stored elsewhere, and would hide a gap in this directory.
            let previous = earlier
                .last()
                .and_then(|file| read_metadata(file).ok())
                .map(|backup| LastBackup { started_ms: backup.started_ms, last_index: backup.last_index });
            earlier.retain(|file| *file != path);

            // A lowered `--keep` must also take effect on a full disk.
            delete_oldest(&mut earlier, self.keep.get())?;
            let (metadata, bytes) = write_atomically(client, &partial, &path).await?;
            warn_about_gap(previous, &metadata);
            record_backup(client, &metadata).await;
            buffered_stdout::print_best_effort(&describe_backup(&path, self.output, &metadata, bytes))?;
            delete_oldest(&mut earlier, self.keep.get() - 1)
        })
        .await
    }

    /// Returns the complete backups of the cluster that `config` names.
    fn list(&self, config: &Config) -> Result<BTreeMap<Timestamp, PathBuf>, CliError> {
        let entries = fs::read_dir(self.dir)
            .and_then(Iterator::collect::<io::Result<Vec<_>>>)
            .context(|| format!("cannot list the backup directory {}", sanitize_path(self.dir)))?;
        let suffix = file_suffix(config);
        let parse = |entry: &fs::DirEntry| {
            let name = entry.file_name();
            let time = DateTime::strptime(TIME_FORMAT, name.to_str()?.strip_suffix(&suffix)?).ok()?;
            Some((Offset::UTC.to_timestamp(time).ok()?, entry.path()))
        };
        Ok(entries.iter().filter_map(parse).collect())
    }
}

fn delete_oldest(backups: &mut Vec<PathBuf>, keep: usize) -> Result<(), CliError> {
    for file in backups.drain(..backups.len().saturating_sub(keep)) {
        fs::remove_file(&file)
            .context(|| format!("cannot delete the old backup {}", sanitize_path(&file)))?;
    }
    Ok(())
}
