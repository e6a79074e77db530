//! `sequor backup`: copies all data of a running cluster into one file.
//!
//! The backup is written to a temporary file, fsynced and then renamed, so an interrupted backup never replaces a good
//! one.

mod predecessor;
mod rotation;
mod verify;

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io,
    num::NonZeroUsize,
    os::{
        fd::AsFd,
        unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use indicatif::{HumanBytes, ProgressBar, ProgressFinish};
use rustix::{
    fs::{OFlags, fcntl_getfl, fstat, stat},
    process::geteuid,
};
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat},
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::{describe_record_range, format_thousands, format_timestamp},
        sanitize::sanitize_path,
        shell_quoting,
    },
};
use sequor_client::{
    Client, Offset,
    backup::{BackupError, BackupMetadata},
};
use serde::Serialize;
use tokio::{io::AsyncWriteExt as _, time::timeout};

use self::{
    predecessor::{check_replaceable, fetch_last_backup, warn_about_gap},
    rotation::{BackupRotation, parse_interval_s},
};
use crate::local_cluster::bench::progress_bar;

/// Suffix of the temporary file.
const PARTIAL_SUFFIX: &str = ".partial";
/// How long the command tries to record a complete backup in the cluster, whose disks may be full.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    disable_help_subcommand = true
)]
#[command(after_help = "\
The backup contains the records, producers, keys and consumer group positions: everything that was acknowledged \
before it started. A follower sends it, and the cluster stays available. If that broker fails, the backup \
continues from another one. The brokers keep the log that the backup still needs, up to a size limit.

An existing FILE is replaced only once the new backup is complete. `sequor restore` creates a new cluster from it. \
The file is not encrypted. It reveals whatever is on the brokers' disks, including removed records that are not erased \
yet, but no private keys. The client needs the ACL rule `backup`.

The command warns if the backup does not overlap the previous one, because `sequor restore` then cannot reach the \
points between them.

Exit code 3: FILE is a backup of another cluster. Exit code 4: the cluster is unreachable.

Examples:
  sequor backup /backups/monday.sequor
  sequor backup /backups --keep 7 --every 24h
  set -o pipefail; sequor backup - | gzip > monday.sequor.gz
  sequor backup monday.sequor -o json | jq .end_offset
  sequor backup verify monday.sequor")]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: Option<BackupCommand>,

    /// File to write. `-` writes to standard output.
    #[arg(required = true)]
    file: Option<PathBuf>,

    /// Treat FILE as a directory: add a backup that is named after the time and the cluster, and then delete all but
    /// the newest N backups of this cluster.
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,

    /// Keep running, and take one backup in each such interval. Intervals of 24h start at midnight UTC. A failed backup
    /// is logged and retried.
    #[arg(long = "every", value_name = "TIME", requires = "keep", value_parser = parse_interval_s)]
    interval_s: Option<i64>,

    /// Replace FILE even if it is a backup of another cluster.
    #[arg(long, conflicts_with = "keep")]
    overwrite: bool,

    /// Output format of the summary.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

#[derive(Debug, clap::Subcommand)]
enum BackupCommand {
    /// Check that a backup can be restored, and describe it. Needs no cluster.
    Verify(verify::VerifyArgs),
}

/// The JSON output that summarizes a backup.
#[derive(Debug, Serialize)]
struct BackupJson {
    file: PathBuf,
    bytes: u64,
    cluster: String,
    timeline: String,
    started_ms: u64,
    first_offset: u64,
    end_offset: u64,
    revision: u64,
}

pub(crate) async fn run(args: BackupArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if let Some(BackupCommand::Verify(args)) = &args.command {
        return verify::run(args);
    }
    let file = args.file.as_deref().expect("clap requires a file without a subcommand");
    if file.to_string_lossy().contains("://") {
        return Err(CliExitCode::Usage.with_message(
            "a backup cannot be written to a URL: pipe `sequor backup -` into the upload command of your storage",
        ));
    }

    if let Some(keep) = args.keep {
        let rotation = BackupRotation { dir: file, keep, output: args.output, global };
        return match args.interval_s {
            Some(interval_s) => rotation.run_schedule(interval_s).await,
            None => rotation.back_up().await,
        };
    }

    let client = connection::connect(global).await?;
    let work = async {
        if file == Path::new("-") {
            let metadata = back_up_to_stdout(&client).await?;
            warn_about_gap(fetch_last_backup(&client).await, &metadata);
            record_backup(&client, &metadata).await;
            return Ok(());
        }
        if !args.overwrite {
            check_replaceable(&client, file)?;
        }
        let (metadata, bytes) = back_up_to_file(&client, file).await?;
        warn_about_gap(fetch_last_backup(&client).await, &metadata);
        record_backup(&client, &metadata).await;
        buffered_stdout::print(&describe_backup(file, args.output, &metadata, bytes))
    };
    let outcome = cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await;

    // Closing waits for the release of the hold on the log, which a failed backup needs too.
    client.close_without_flush().await;
    outcome
}

async fn record_backup(client: &Client, metadata: &BackupMetadata) {
    let error = match timeout(RECORD_TIMEOUT, client.cluster().record_backup(metadata)).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => sequor_client::format_error_chain(&error),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::warn!(error, "the backup is complete, but the cluster may not have recorded its time");
}

async fn back_up_to_stdout(client: &Client) -> Result<BackupMetadata, CliError> {
    if was_closed_at_startup(io::stdout())? {
        return Err(CliExitCode::Usage.with_message("no backup was written: standard output is closed"));
    }

    let mut output = BufferedStdout::new();
    let copied = stream_backup(client, async |bytes| {
        output.buffer().extend_from_slice(bytes);
        output.flush().await
    });

    // A truncated backup is useless, so a closed pipe is an error here.
    copied.await.map(|(metadata, _)| metadata).map_err(|failure| match failure {
        CliError::BrokenPipe => {
            CliExitCode::Error.with_message("the backup is incomplete: the reader closed the pipe")
        }
        other => other,
    })
}

/// Returns whether a standard stream was closed when the program started. The Rust runtime then opens `/dev/null`
/// read-write in its place.
fn was_closed_at_startup(stream: impl AsFd) -> io::Result<bool> {
    let null = stat("/dev/null")?.st_rdev;
    Ok(fcntl_getfl(&stream)? & OFlags::RWMODE == OFlags::RDWR && fstat(&stream)?.st_rdev == null)
}

async fn back_up_to_file(client: &Client, path: &Path) -> Result<(BackupMetadata, u64), CliError> {
    // If the path is a symlink, replace its target and not the link itself.
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    if fs::metadata(path).is_ok_and(|existing| !existing.is_file()) {
        let written = async { copy_to_file(client, OpenOptions::new().write(true).open(path)?).await }.await;
        return written.map_err(|failed| failed.into_failure(path));
    }

    let mut partial = path.as_os_str().to_owned();
    partial.push(PARTIAL_SUFFIX);
    write_atomically(client, Path::new(&partial), path).await
}

/// Writes a backup to `partial`, and renames that to `path`.
async fn write_atomically(
    client: &Client,
    partial: &Path,
    path: &Path,
) -> Result<(BackupMetadata, u64), CliError> {
    write_via_temp_file(client, partial, path).await.map_err(|failed| {
        if !matches!(failed, WriteBackupError::Busy | WriteBackupError::UnsafePath(_)) {
            // Remove the incomplete backup file.
            let _best_effort = fs::remove_file(partial);
        }
        failed.into_failure(path)
    })
}

#[derive(Debug)]
enum WriteBackupError {
    Backup(BackupError),
    File(io::Error),
    /// Another process is writing a backup to the same file.
    Busy,
    /// The path of the temporary file is a link, or belongs to another user.
    UnsafePath(PathBuf),
}

impl WriteBackupError {
    fn into_failure(self, path: &Path) -> CliError {
        let path = sanitize_path(path);
        match self {
            Self::Backup(error) => error.into(),
            Self::File(error) => {
                CliExitCode::Error.with_message(format!("cannot write the backup to {path}")).caused_by(&error)
            }
            Self::Busy => CliExitCode::Precondition.with_message(format!(
                "another `sequor backup` is writing to {path}: wait for it, or choose another file"
            )),
            Self::UnsafePath(existing) => CliExitCode::Precondition.with_message(format!(
                "{} is a link, or belongs to another user: remove it, or write to a directory that only you can \
                 modify",
                sanitize_path(&existing)
            )),
        }
    }
}

impl From<BackupError> for WriteBackupError {
    fn from(error: BackupError) -> Self {
        Self::Backup(error)
    }
}

impl From<io::Error> for WriteBackupError {
    fn from(error: io::Error) -> Self {
        Self::File(error)
    }
}

async fn write_via_temp_file(
    client: &Client,
    partial: &Path,
    path: &Path,
) -> Result<(BackupMetadata, u64), WriteBackupError> {
    let file = open_temp_file(partial)?;
    let (metadata, bytes) = copy_to_file(client, file.try_clone()?).await?;
    file.sync_all()?;
    fs::rename(partial, path)?;
    let parent_dir =
        path.parent().filter(|parent_dir| *parent_dir != Path::new("")).unwrap_or(Path::new("."));
    File::open(parent_dir)?.sync_all()?;
    Ok((metadata, bytes))
}

/// Opens and locks the temporary file. Reuses a file that a killed backup left behind.
fn open_temp_file(partial: &Path) -> Result<File, WriteBackupError> {
    let mut options = OpenOptions::new();
    let created = options.write(true).create_new(true).mode(0o600).open(partial);
    let file = match created {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => reopen_temp_file(partial)?,
        created => created?,
    };
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(WriteBackupError::Busy),
        Err(TryLockError::Error(error)) => return Err(error.into()),
    }

    // Another backup may have finished and renamed the file between the open and the lock.
    match fs::metadata(partial) {
        Ok(existing) if existing.ino() == file.metadata()?.ino() => {}
        _ => return Err(WriteBackupError::Busy),
    }
    file.set_len(0)?;
    Ok(file)
}

/// Opens an existing temporary file, if it is a regular file that this user owns. If another user owned it, that user
/// could read the backup. A link could redirect the write to another file.
fn reopen_temp_file(partial: &Path) -> Result<File, WriteBackupError> {
    let is_own = |existing: &fs::Metadata| {
        existing.is_file() && existing.uid() == geteuid().as_raw() && existing.nlink() <= 1
    };
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let own = || -> io::Result<Option<File>> {
        if !is_own(&fs::symlink_metadata(partial)?) {
            return Ok(None);
        }
        let file = OpenOptions::new().write(true).custom_flags(flags).open(partial)?;
        Ok(is_own(&file.metadata()?).then_some(file))
    };

    match own() {
        Ok(file) => file.ok_or_else(|| WriteBackupError::UnsafePath(partial.into())),
        // Another backup finished and renamed the file in the meantime.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(WriteBackupError::Busy),
        Err(error) => Err(error.into()),
    }
}

/// Writes on another thread, because the hold on the log must be renewed while a named pipe or a disk stalls.
async fn copy_to_file(client: &Client, file: File) -> Result<(BackupMetadata, u64), WriteBackupError> {
    let mut file = tokio::fs::File::from_std(file);
    stream_backup(client, async |bytes| {
        file.write_all(bytes).await?;
        Ok(file.flush().await?)
    })
    .await
}

/// Passes each chunk of a new backup to `write`. Returns the metadata, and the size in bytes.
async fn stream_backup<E: From<BackupError>>(
    client: &Client,
    mut write: impl AsyncFnMut(&[u8]) -> Result<(), E>,
) -> Result<(BackupMetadata, u64), E> {
    let progress = new_progress_bar("copied");
    progress.set_length(1);
    progress.set_message(", fetching a checkpoint");

    let mut backup = client.cluster().backup().await?;
    let mut bytes = 0;
    while let Some(chunk) = backup.next().await? {
        write(&chunk).await?;
        bytes += chunk.len() as u64;
        let (copied, all) = backup.copied_and_total_entries();
        progress.set_length(all);
        progress.set_position(copied);
        progress.set_message(format!(", {} from broker {}", HumanBytes(bytes), backup.source_broker()));
    }
    Ok((*backup.metadata(), bytes))
}

fn describe_backup(file: &Path, output: OutputFormat, metadata: &BackupMetadata, bytes: u64) -> String {
    let contents = &metadata.extent;
    if output == OutputFormat::Json {
        let summary = BackupJson {
            file: file.to_path_buf(),
            bytes,
            cluster: metadata.cluster.to_string(),
            timeline: contents.timeline.to_string(),
            started_ms: metadata.started_ms,
            first_offset: contents.first.0,
            end_offset: contents.end.0,
            revision: contents.revision.0,
        };
        return serde_json::to_string(&summary).expect("numbers and text have a JSON form") + "\n";
    }

    let records = describe_log_range(contents.first, contents.end);
    format!(
        "{records}, and the keys at revision {}, as of {}\n{} bytes in {}\n\nTo create a new cluster \
         from it:\n\n  sequor restore {} DIR\n",
        contents.revision,
        format_timestamp(i64::try_from(metadata.started_ms).unwrap_or(i64::MAX)),
        format_thousands(bytes),
        sanitize_path(file),
        shell_quoting::quote_path(file),
    )
}

/// Describes the records of a log. Its offsets give only an upper bound, because topics can have removed some of them.
pub(crate) fn describe_log_range(first: Offset, end: Offset) -> String {
    let bound = if end.0 > first.0 + 1 { "up to " } else { "" };
    format!("{bound}{}", describe_record_range(first, end))
}

/// Returns a progress bar with an ETA, shown only on a terminal. It is cleared on drop.
pub(crate) fn new_progress_bar(verb: &str) -> ProgressBar {
    let template = format!("{verb} {{bar:20}} {{percent}} %, {{elapsed}}, {{eta}} to go{{msg}}");
    progress_bar(&template).with_finish(ProgressFinish::AndClear)
}
