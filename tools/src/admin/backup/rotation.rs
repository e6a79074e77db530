//! `sequor backup DIR --keep N`: a directory with the newest backups of a cluster, and their schedule.
//!
//! A file is named `TIME-CLUSTER.backup`. Only the files of the same cluster are deleted, so a new or restored cluster
//! never displaces the backups of its predecessor. The names are also the whole state of the schedule, so a restart
//! neither repeats nor skips a backup.

use std::{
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
use tokio::time::sleep;

use super::{PARTIAL_SUFFIX, describe_backup, record_backup, write_atomically};

const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// The delay after the first failure. It doubles with each further one.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// The backups of one cluster in one directory.
pub(super) struct BackupRotation<'a> {
    dir: &'a Path,
    /// The end of each file name.
    suffix: String,
    keep: NonZeroUsize,
    output: OutputFormat,
    global: &'a GlobalArgs,
}

/// Parses the interval of a schedule, and returns it in seconds.
pub(super) fn parse_interval_s(text: &str) -> Result<i64, String> {
    let seconds = i64::try_from(parse_duration(text)?.as_secs()).ok();
    seconds.filter(|seconds| *seconds > 0).ok_or_else(|| "expected at least 1s".to_owned())
}

impl<'a> BackupRotation<'a> {
    pub(super) fn new(
        dir: &'a Path,
        keep: NonZeroUsize,
        output: OutputFormat,
        global: &'a GlobalArgs,
    ) -> Result<Self, CliError> {
        let suffix = format!("-{}.backup", connection::load_client_config(global)?.cluster);
        Ok(Self { dir, suffix, keep, output, global })
    }

    /// Takes one backup in each interval since the Unix epoch. Returns only if the directory cannot be listed.
    pub(super) async fn run_schedule(&self, interval_s: i64) -> Result<(), CliError> {
        let mut retry_delay = RETRY_DELAY_MIN;
        loop {
            let now_s = Timestamp::now().as_second();
            let until_next = Duration::from_secs((interval_s - now_s % interval_s).unsigned_abs());
            if self.list()?.iter().any(|(time, _)| time.as_second() / interval_s == now_s / interval_s) {
                retry_delay = RETRY_DELAY_MIN;
                sleep(until_next).await;
            } else if let Err(error) = self.back_up().await {
                tracing::error!(%error, "the scheduled backup has failed, and will be retried");
                sleep(retry_delay.min(until_next)).await;
                retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
            }
        }
    }

    /// Writes a new backup, and then deletes the oldest ones.
    pub(super) async fn back_up(&self) -> Result<(), CliError> {
        let mut earlier = self.list()?;
        let path = self.dir.join(format!("{}{}", Timestamp::now().strftime(TIME_FORMAT), self.suffix));
        // All attempts share one temporary file, so killed ones do not fill the disk.
        let partial = self.dir.join(format!("next{}{PARTIAL_SUFFIX}", self.suffix));
        connection::with_client(self.global, async |client| {
            let (metadata, bytes) = write_atomically(client, &partial, &path).await?;
            record_backup(client, &metadata).await;
            buffered_stdout::print_best_effort(&describe_backup(&path, self.output, &metadata, bytes))
        })
        .await?;

        earlier.retain(|(_, file)| *file != path);
        for (_, file) in earlier.iter().rev().skip(self.keep.get() - 1) {
            fs::remove_file(file)
                .context(|| format!("cannot delete the old backup {}", sanitize_path(file)))?;
        }
        Ok(())
    }

    /// Returns the complete backups, oldest first.
    fn list(&self) -> Result<Vec<(Timestamp, PathBuf)>, CliError> {
        let entries = fs::read_dir(self.dir)
            .and_then(Iterator::collect::<io::Result<Vec<_>>>)
            .context(|| format!("cannot list the backup directory {}", sanitize_path(self.dir)))?;
        let parse = |entry: &fs::DirEntry| {
            let name = entry.file_name();
            let time = DateTime::strptime(TIME_FORMAT, name.to_str()?.strip_suffix(&self.suffix)?).ok()?;
            Some((Offset::UTC.to_timestamp(time).ok()?, entry.path()))
        };
        let mut backups: Vec<_> = entries.iter().filter_map(parse).collect();
        backups.sort_unstable();
        Ok(backups)
    }
}
