//! `sequor restore` and `sequor member recover`: create a new cluster from a backup or from a surviving broker.

mod etcd;

use std::{
    fs,
    path::{Path, PathBuf},
};

use sequor_broker::setup::{BackupFile, ClusterDir, RestoreSource, RestoreSummary, SurvivingDataDir};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::parse_number,
    terminal::{
        buffered_stdout,
        humanize::{describe_record_range, format_count_with_noun, format_timestamp},
    },
};
use sequor_client::protocol::Offset;

use crate::{
    admin::{
        backup::new_progress_bar,
        certs::{
            NewClusterArgs, describe_new_cluster, validity::validity_from_days, warn_about_leftover_files,
        },
    },
    broker_errors::to_failure,
};

/// The warning for a data directory whose newest segments are missing.
const MISSING_TAIL_WARNING: &str = "The newest segments of this broker's log are missing, along with their records. \
     If another broker survives, recover from its directory instead.\n";

/// The notice about schedules, jobs and ids: the restored cluster does not know which commands ran after the backup.
const JOBS_NOTICE: &str = "Any schedules are paused. `sequor cron list` shows them, and `sequor cron resume \
     --restored` resumes them.\nThe cluster does not know what `sequor once` and `sequor run` have done since then: \
     those commands run again if they are called.\nId sequences would allocate the IDs since then again: skip \
     them with `sequor ids alter NAME --start ID`.\n";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Creates what `sequor certs init` creates, plus the data of the backup for each broker. Records, offsets, producers \
and their sequence numbers, keys and consumer group positions are preserved. Sessions, leases and locks have \
expired, and their fencing tokens are no longer valid. Schedules are paused until you resume them with `sequor cron \
resume`.

The new cluster has a new id and new certificates. Clients need the new context file.

--until restores the state from before a mistake (point-in-time recovery). It keeps only the records before that \
offset. Find the offset with `sequor tail`. Records that were trimmed from the log before the backup stay \
removed, unless a topic still kept them at that time. To undo `topic delete` or `topic trim` for such records, restore \
a backup from before that command.

With --etcd, FILE comes from `etcdctl snapshot save`. Keys keep their revisions, versions and leases, and leases \
keep their ids. Old revisions and users are not imported.

Exit code 3: DIR is not empty, or the backup does not reach back to OFFSET.

Examples:
  sequor restore monday.sequor restored
  sequor restore monday.sequor restored --listen 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400
  sequor restore monday.sequor before --until 4711 --brokers 1
  sequor restore --etcd snapshot.db new")]
pub(crate) struct RestoreArgs {
    /// Backup to read.
    file: PathBuf,

    /// Directory to create. If it exists, it must be empty.
    dir: PathBuf,

    /// Restore only the records before this offset.
    #[arg(long, value_name = "OFFSET", value_parser = parse_number)]
    until: Option<u64>,

    /// Import an etcd snapshot instead of a sequor backup.
    #[arg(long, conflicts_with = "until")]
    etcd: bool,

    #[command(flatten)]
    cluster_args: NewClusterArgs,
}

pub(crate) fn run(args: &RestoreArgs) -> Result<(), CliError> {
    if args.etcd {
        return restore_from_etcd(args);
    }

    let backup = BackupFile::open(&args.file).map_err(to_failure)?;
    let (cluster, restored) = restore_cluster(
        &args.dir,
        &args.cluster_args,
        backup.restore_source().map_err(to_failure)?,
        args.until,
    )?;

    let cut = match args.until {
        Some(until) if restored.ends_before_requested => format!(
            "The records from offset {} to {} are also omitted: they were written in the same request as the record \
             at {until}.\n",
            restored.end_offset,
            until - 1
        ),
        Some(until) if until > restored.end_offset.0 => {
            format!("Nothing was omitted: the backup has no record at or after offset {until}.\n")
        }
        _ => String::new(),
    };

    buffered_stdout::print(&format!(
        "{}{cut}\n{}",
        describe_restored_data(&restored),
        describe_new_cluster(&cluster)
    ))
}

fn restore_from_etcd(RestoreArgs { file, dir, cluster_args, .. }: &RestoreArgs) -> Result<(), CliError> {
    let addresses = cluster_args.broker_addresses().map_err(to_failure)?;
    let error_context = || format!("cannot import {}", file.display());
    let read = etcd::parse_snapshot(&fs::read(file).context(error_context)?.into());
    let etcd::EtcdSnapshot { kv_data, user_count } =
        read.map_err(|reason| CliExitCode::Error.with_message(reason)).context(error_context)?;
    warn_about_leftover_files(dir);

    let cluster = ClusterDir::create_from_import(
        dir,
        &addresses,
        validity_from_days(cluster_args.days),
        &kv_data,
        progress_callback(),
    )
    .map_err(to_failure)
    .context(error_context)?;
    let keys = format_count_with_noun(kv_data.keys.len() as u64, "key");
    let leases = format_count_with_noun(kv_data.lease_ttls_ms.len() as u64, "lease");
    let user_count = match user_count {
        0 => String::new(),
        user_count => format!(
            "Not imported: {} of etcd. docs/etcd.md explains how to recreate them.\n",
            format_count_with_noun(user_count as u64, "user")
        ),
    };

    buffered_stdout::print(&format!(
        "{keys} and {leases}, at revision {}\n{user_count}\n{}",
        kv_data.revision,
        describe_new_cluster(&cluster)
    ))
}

/// Returns a callback that shows how many entries have been written, out of the total.
fn progress_callback() -> impl FnMut(u64, u64) {
    let progress = new_progress_bar("restored");
    move |done, all| {
        progress.set_length(all);
        progress.set_position(done);
    }
}

/// Creates a new cluster from the data directory of one broker.
pub(crate) fn recover_from_data_dir(
    data: &Path,
    dir: &Path,
    cluster_args: &NewClusterArgs,
) -> Result<(), CliError> {
    let survivor = SurvivingDataDir::open(data).map_err(to_failure)?;
    let (cluster, restored) =
        restore_cluster(dir, cluster_args, survivor.restore_source().map_err(to_failure)?, None)?;
    let lost = if survivor.has_lost_tail() { MISSING_TAIL_WARNING } else { "" };
    buffered_stdout::print(&format!(
        "{}{lost}Data that only the lost brokers had is missing: the newest records, if this broker was down or \
         lagging when they were written. Verify the result against your applications.\n\n{}",
        describe_restored_data(&restored),
        describe_new_cluster(&cluster)
    ))
}

fn restore_cluster(
    dir: &Path,
    cluster_args: &NewClusterArgs,
    source: RestoreSource<'_>,
    until: Option<u64>,
) -> Result<(ClusterDir, RestoreSummary), CliError> {
    let addresses = cluster_args.broker_addresses().map_err(to_failure)?;
    warn_about_leftover_files(dir);
    ClusterDir::restore(
        dir,
        &addresses,
        validity_from_days(cluster_args.days),
        source,
        until.map(Offset),
        progress_callback(),
    )
    .map_err(to_failure)
}

fn describe_restored_data(restored: &RestoreSummary) -> String {
    let RestoreSummary { first_offset, end_offset, last_entry_time_ms: newest_ms, .. } = restored;
    let newest = newest_ms.map_or_else(String::new, |at| {
        format!(
            "; the newest entry was written at {}",
            format_timestamp(i64::try_from(at).unwrap_or(i64::MAX))
        )
    });
    format!("{}{newest}\n{JOBS_NOTICE}", describe_record_range(*first_offset, *end_offset))
}
