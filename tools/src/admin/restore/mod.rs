//! `sequor restore` and `sequor member recover`: create a new cluster from a backup or from a surviving broker.

mod etcd;
mod summary;

use std::{
    fs,
    io::{self, IsTerminal as _, Read as _},
    path::{Path, PathBuf},
};

use jiff::Timestamp;
use sequor_broker::setup::{
    ClusterDir, RestoreInput, RestoreOptions, RestorePlan, RestorePoint, SurvivingDataDir,
};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::parse_number,
    terminal::{buffered_stdout, humanize::format_count_with_noun, sanitize::sanitize_path},
};
use sequor_client::{Offset, Revision};
use sequor_jobs::TASK_NAMESPACES;

use self::summary::{describe_next_steps, describe_restore, describe_used_files};
use crate::{
    admin::{
        backup::new_progress_bar,
        certs::{
            NewClusterArgs, describe_new_cluster, validity::validity_from_days, warn_about_leftover_files,
        },
    },
    broker_errors::to_failure,
    command_line::time_arg::{TimeArg, parse_time_arg},
};

/// The warning for a data directory that has lost the end of its log.
const MISSING_TAIL_WARNING: &str = "The end of this broker's log is missing, along with its records. If another \
     broker has a longer log, recover from its directory instead.\n";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Creates what `sequor certs init` creates, plus the data of the backup for each broker. Records, offsets, producers, \
keys with their remaining TTL, and consumer group positions are preserved. Locks have ended, and new fencing tokens \
are higher than all earlier ones. The new cluster has a new id and new certificates.

What happened after the backup is unknown, so id sequences, tasks and schedules are paused: see `sequor recovery`.

The --until options restore the state just before a mistake, including records and ACL rules that were removed later. \
Only what the rest of the backup knows about ids and tasks is kept. `sequor backup verify` shows the points of one \
backup. Several backups that overlap also reach all points between them. Without a point, the newest is restored.

With --etcd, FILE comes from `etcdctl snapshot save`. Keys keep their revisions, versions and leases, and leases \
keep their ids. Old revisions and users are not imported.

Exit code 3: DIR is not empty, the backups do not reach the point or do not belong together, or a clock was wrong.

Examples:
  sequor restore monday.sequor restored
  sequor restore /backups now.sequor before --until 4711
  gunzip < monday.sequor.gz | sequor restore - before --until-time 2026-12-21T09:30:00Z --brokers 1
  sequor restore monday.sequor restored --per-machine --listen db1:7400,db2:7400,db3:7400
  sequor restore monday.sequor /var/lib/sequor/broker-1 --plan /etc/sequor/broker-1
  sequor restore --etcd snapshot.db new")]
pub(crate) struct RestoreArgs {
    /// Backups of one cluster, or directories that contain only such backups. `-` reads one from the standard input.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,

    /// Directory to create. If it exists, it must be empty.
    dir: PathBuf,

    /// Stop before the record with this offset in the log. `sequor tail` shows it.
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset, group = "point")]
    until: Option<u64>,

    /// Stop before the change of keys that created this revision. `sequor kv history` shows it.
    #[arg(long, value_name = "REVISION", value_parser = parse_number, group = "point")]
    until_revision: Option<u64>,

    /// Stop before the first write at or after this time, such as 2026-12-21T09:30:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = parse_time_arg, group = "point")]
    until_time: Option<TimeArg>,

    /// Write a small plan for each broker instead of its data. Each machine then restores its own data with --plan.
    #[arg(long)]
    per_machine: bool,

    /// Restore one broker into its data directory DIR, by the plan in this directory from --per-machine.
    #[arg(
        long,
        value_name = "PLAN_DIR",
        conflicts_with_all = ["point", "per_machine", "restore_time", "brokers", "listen", "days"]
    )]
    plan: Option<PathBuf>,

    /// Import an etcd snapshot instead of a sequor backup.
    #[arg(long, conflicts_with_all = ["point", "per_machine", "plan"])]
    etcd: bool,

    #[command(flatten)]
    cluster_args: RestoredClusterArgs,
}

// The options of a cluster that starts with data. A doc comment would replace the summary of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoredClusterArgs {
    #[command(flatten)]
    cluster: NewClusterArgs,

    /// Derive the new fencing tokens from this future time. Use it only if the old cluster's clock was ahead. Every
    /// later restore then needs a later time.
    #[arg(long, value_name = "TIME")]
    restore_time: Option<Timestamp>,
}

impl RestoredClusterArgs {
    fn now_ms(&self) -> u64 {
        let time = Timestamp::now().max(self.restore_time.unwrap_or_default());
        time.as_millisecond().unsigned_abs()
    }

    fn options(&self, until: Option<RestorePoint>) -> RestoreOptions {
        let kept_namespaces = TASK_NAMESPACES.map(|namespace| namespace.as_str().to_owned()).into();
        RestoreOptions { until, kept_namespaces, now_ms: self.now_ms() }
    }
}

fn parse_offset(text: &str) -> Result<u64, String> {
    parse_number(text).map_err(|error| format!("{error}. For a time, use --until-time"))
}

impl RestoreArgs {
    fn point(&self) -> Option<RestorePoint> {
        let time_ms = self.until_time.map(|time| time.to_unix_ms(Timestamp::now().as_millisecond()));
        let time = time_ms.map(|ms| RestorePoint::Time(ms.try_into().unwrap_or(0)));
        let revision = self.until_revision.map(Revision).map(RestorePoint::Revision);
        self.until.map(Offset).map(RestorePoint::Offset).or(revision).or(time)
    }
}

pub(crate) fn run(args: &RestoreArgs) -> Result<(), CliError> {
    if args.etcd {
        return restore_from_etcd(args);
    }
    if let Some(plan_dir) = &args.plan {
        return execute_plan(plan_dir, args);
    }

    let cluster_args = &args.cluster_args.cluster;
    let addresses = cluster_args.broker_addresses().map_err(to_failure)?;
    let point = args.point();
    let (input, used_files) = open_backups(&args.files, point, "restored")?;
    // The clock is read after the metadata, because the backup in a pipe may start after this command.
    let options = args.cluster_args.options(point);
    warn_about_leftover_files(&args.dir);

    let restore = if args.per_machine { ClusterDir::plan_restore } else { ClusterDir::restore };
    let (cluster, report) =
        restore(&args.dir, &addresses, validity_from_days(cluster_args.days), input, &options)
            .map_err(to_failure)?;
    let mut text = describe_restore(&report, point);
    if used_files != args.files {
        text += &describe_used_files(&used_files);
    }
    let next_steps = describe_next_steps(&cluster, args.per_machine.then_some(&used_files));
    buffered_stdout::print(&format!("{text}\n{next_steps}"))
}

/// Opens backups, with a progress bar that starts with `verb`. Also returns the files that are needed for `point`.
pub(super) fn open_backups(
    files: &[PathBuf],
    point: Option<RestorePoint>,
    verb: &str,
) -> Result<(RestoreInput<'static>, Vec<PathBuf>), CliError> {
    if files == [Path::new("-")] && io::stdin().is_terminal() {
        return Err(
            CliExitCode::Usage.with_message("the standard input is a terminal: pipe a backup into it")
        );
    }
    let (input, used_files) = RestoreInput::open_backups(files, point).map_err(to_failure)?;
    Ok((with_progress_bar(input, verb), used_files))
}

fn with_progress_bar<'a>(input: RestoreInput<'a>, verb: &str) -> RestoreInput<'a> {
    let progress = new_progress_bar(verb);
    input.with_progress(move |done, all| {
        if done == 1 {
            progress.set_length(all);
        }
        progress.set_position(done);
    })
}

fn execute_plan(plan_dir: &Path, args: &RestoreArgs) -> Result<(), CliError> {
    let plan = RestorePlan::load(plan_dir).map_err(to_failure)?;
    let (input, _) = open_backups(&args.files, plan.point(), "restored")?;
    plan.execute(input, &args.dir).map_err(to_failure)?;
    let reminder = match RestorePlan::delete(plan_dir) {
        Ok(()) => String::new(),
        Err(error) => format!(
            "Delete the plan in {}, which this command cannot do ({error}). A second restore by the same plan would \
             repeat fencing tokens.\n",
            sanitize_path(plan_dir)
        ),
    };
    buffered_stdout::print(&format!(
        "restored broker {} into {}\n{reminder}Start the broker. When a quorum is running, continue with \
         `sequor recovery status`.\n",
        plan.broker_id,
        sanitize_path(&args.dir)
    ))
}

fn restore_from_etcd(RestoreArgs { files, dir, cluster_args, .. }: &RestoreArgs) -> Result<(), CliError> {
    let [file] = &files[..] else {
        return Err(CliExitCode::Usage.with_message("--etcd imports one snapshot: pass only the newest"));
    };
    let addresses = cluster_args.cluster.broker_addresses().map_err(to_failure)?;
    let error_context = || format!("cannot import {}", file.display());
    let read = etcd::parse_snapshot(&read_file_or_stdin(file).context(error_context)?.into());
    let etcd::EtcdSnapshot { kv_data, user_count } =
        read.map_err(|reason| CliExitCode::Error.with_message(reason)).context(error_context)?;
    warn_about_leftover_files(dir);

    let validity = validity_from_days(cluster_args.cluster.days);
    let (cluster, revision) =
        ClusterDir::create_from_import(dir, &addresses, validity, &kv_data, cluster_args.now_ms())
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
        "{keys} and {leases}, at revision {}\nRevisions continue at {revision}, and earlier ones are \
         compacted.\n{user_count}\n{}",
        kv_data.revision,
        describe_new_cluster(&cluster)
    ))
}

fn read_file_or_stdin(file: &Path) -> io::Result<Vec<u8>> {
    if file != Path::new("-") {
        return fs::read(file);
    }
    let mut bytes = Vec::new();
    io::stdin().read_to_end(&mut bytes).map(|_| bytes)
}

/// Creates a new cluster from the data directory of one broker.
pub(crate) fn recover_from_data_dir(
    data: &Path,
    dir: &Path,
    args: &RestoredClusterArgs,
) -> Result<(), CliError> {
    let survivor = SurvivingDataDir::open(data).map_err(to_failure)?;
    let addresses = args.cluster.broker_addresses().map_err(to_failure)?;
    let input = with_progress_bar(survivor.restore_input().map_err(to_failure)?, "restored");
    warn_about_leftover_files(dir);
    let (cluster, report) = ClusterDir::restore(
        dir,
        &addresses,
        validity_from_days(args.cluster.days),
        input,
        &args.options(None),
    )
    .map_err(to_failure)?;

    let lost = if survivor.has_lost_tail() { MISSING_TAIL_WARNING } else { "" };
    buffered_stdout::print(&format!(
        "{}\n{lost}Data that only the lost brokers had is missing: the newest records, if this broker was down or \
         lagging when they were written. Verify the result against your applications.\n\n{}",
        describe_restore(&report, None),
        describe_next_steps(&cluster, None)
    ))
}
