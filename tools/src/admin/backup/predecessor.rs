//! Compares a new backup with the file that it replaces, and with the backup before it.

use std::{fs::File, path::Path};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::{humanize::format_timestamp, sanitize::sanitize_path},
};
use sequor_client::{
    Client,
    backup::{BackupFileError, BackupFileReader, BackupMetadata, LastBackup},
};
use tokio::time::timeout;

use super::RECORD_TIMEOUT;

pub(super) fn read_metadata(path: &Path) -> Result<BackupMetadata, BackupFileError> {
    // A read from a pipe or a device could block.
    if !path.is_file() {
        return Err(BackupFileError::NotABackup);
    }
    let file = File::open(path).map_err(|source| BackupFileError::Io { at: 0, source })?;
    Ok(*BackupFileReader::open(file)?.metadata())
}

/// Refuses to replace a file that is, or may be, a backup of another cluster.
pub(super) fn check_replaceable(client: &Client, path: &Path) -> Result<(), CliError> {
    let problem = match read_metadata(path) {
        Ok(existing) if existing.cluster != client.config().cluster => {
            format!("is a backup of another cluster, {}", existing.cluster)
        }
        Ok(_) | Err(BackupFileError::NotABackup) => return Ok(()),
        Err(error) => format!("may be a backup of another cluster ({error})"),
    };
    Err(CliExitCode::Precondition.with_message(format!(
        "no backup was written: {} {problem}. Choose another file, or replace it with --overwrite",
        sanitize_path(path)
    )))
}

/// Returns the last backup that the cluster has recorded. A failure is only logged, because the new backup is complete.
pub(super) async fn fetch_last_backup(client: &Client) -> Option<LastBackup> {
    let error = match timeout(RECORD_TIMEOUT, client.cluster().last_backup()).await {
        Ok(Ok(last)) => return last,
        Ok(Err(error)) => sequor_client::format_error_chain(&error),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::warn!(error, "the backup is complete, but it is unknown whether it overlaps the previous one");
    None
}

pub(super) fn warn_about_gap(previous: Option<LastBackup>, new: &BackupMetadata) {
    if let Some(previous) = previous.filter(|previous| !new.overlaps(previous.last_index)) {
        tracing::warn!(
            "this backup is complete, but does not overlap the previous one of {}, so a restore cannot reach the \
             points between them. Take backups more often, and before a trim: see docs/backups.md#reachable-points",
            format_timestamp(previous.started_ms.cast_signed())
        );
    }
}
