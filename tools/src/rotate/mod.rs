//! `sequor rotate`: rotates the log files of a program once per period.
//!
//! `sequor rotate` can run on each machine as often as needed. The first run in a period rotates the files, and later
//! runs do nothing. A machine that was off therefore catches up when it is back. If a run is killed halfway, the next
//! run completes the rotation.
//!
//! | file | contents |
//! |---|---|
//! | `period.rs` | the rotation periods and their names |
//! | `file_operations.rs` | idempotent operations on a log file and its rotated files |
//! | `compression.rs` | crash-safe compression of a rotated file |
//! | `unfinished_rotations.rs` | incomplete rotations from earlier periods |
//!
//! Rotating each log file is one step of a job run, as in `sequor run`. `sequor run why rotate/NAME ID` shows the
//! events of a rotation.

mod compression;
mod file_operations;
mod period;
mod unfinished_rotations;

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use clap::ValueHint;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::{GlobalArgs, parse_duration, parse_session_ttl},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
        sanitize::sanitize,
    },
};
use sequor_client::Client;
use sequor_jobs::{
    JobRunHandle, JobStepRunner, RetryPolicy, TaskAction, TaskAttempt, TaskResult, TaskState, WorkOutcome,
    purge_runs,
};
use tokio::task::spawn_blocking;

use self::{
    compression::PendingCompression,
    file_operations::{LogFile, RetentionCutoff, RotateOutcome, path_text},
    period::{RotationPeriod, period_of_run_id},
    unfinished_rotations::{COMMAND_STEP, UnfinishedRotations},
};
use crate::{
    platform::require_linux,
    supervisor::{CommandArgs, STOP_ON_SIGNAL, SupervisedCommand, Supervisor, WaitArgs},
};

/// Name of the final step, which is done once all other steps are.
const FINAL_STEP: &str = "rotation";
/// Number of completed runs whose full history is kept.
const RUNS_KEPT: usize = 100;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The first run in a period renames each FILE to FILE-20261220 and creates an empty one. It then runs the command, \
which should make the program reopen its log. Further runs in the same period do nothing. If a run is killed, the \
next one finishes its work; only the command can then run twice. Empty files are skipped. A rotated file that a \
process on this machine still has open for writing is neither compressed nor deleted.

Run it on each machine from cron or a timer, more often than the period, so that a machine that was off catches up.

Examples:
  sequor rotate shop /var/log/shop/*.log --keep 14 --compress -- systemctl reload shop
  sequor rotate consul /var/log/consul/*.log --no-create --max-age 14d    a new log at each start
  sequor rotate legacy /var/log/legacy.log --copy         for a program that cannot reopen its log
  sequor rotate billing /mnt/logs/$(hostname).log         one log per machine on a shared disk
  sequor run history rotate/shop                          which periods are done, and where")]
pub(crate) struct RotateArgs {
    /// Name of the rotation. Use a different name for each set of files.
    name: String,

    /// The log files to rotate.
    #[arg(required = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    files: Vec<PathBuf>,

    /// How often to rotate.
    #[arg(long, value_name = "PERIOD", default_value = "day")]
    every: RotationPeriod,

    /// Time zone in which periods start, such as Europe/Berlin.
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    timezone: String,

    /// Number of rotated files to keep per log. Default: all.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,

    /// Delete rotated files older than this, such as 14d. Applies to all logs that this rotation has ever handled.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_age: Option<Duration>,

    /// Do not create an empty log after renaming: for a program that creates its own, or a new one at each start.
    #[arg(long, conflicts_with = "copy")]
    no_create: bool,

    /// Compress rotated files with gzip. The newest one is left until the next period, because the program may still
    /// write to it.
    #[arg(long)]
    compress: bool,

    /// Copy each log and then truncate it, for a program that cannot reopen its log. The program must write in append
    /// mode. Lines written at the moment of truncation are lost.
    #[arg(long)]
    copy: bool,

    #[command(flatten)]
    supervision: CommandArgs,

    #[command(flatten)]
    wait: WaitArgs,

    /// Lock TTL: how long the next run waits if this one is killed. From 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_session_ttl)]
    ttl: Duration,

    /// Command to run after the logs are renamed, without a shell. It gets the new names in SEQUOR_ROTATED, one per
    /// line.
    #[arg(last = true)]
    command: Vec<String>,
}

pub(crate) async fn run(args: RotateArgs, global: &GlobalArgs) -> Result<(), CliError> {
    require_linux("rotate")?;

    let client = connection::connect(global).await?;
    let mut interruptions = ShutdownSignalListener::listen()?;
    let rotated_path = interruptions.run_until_signal(lock_current_run(&args, &client)).await;
    let Ok(Some((run, id))) = rotated_path else {
        client.close_without_flush().await;
        return rotated_path.map(drop);
    };

    let supervisor = Supervisor::new(run.lock_validity(), STOP_ON_SIGNAL, global);
    let rotation =
        LogRotator { args: &args, client: &client, run_id: &id, step_runner: &run, supervisor: &supervisor };
    let done = supervisor.supervise(&mut interruptions, Box::pin(rotation.rotate_all_logs())).await;
    if supervisor.release_lease(run.release_lock()).await {
        client.close_without_flush().await;
    }
    done
}

/// Returns the directories of the logs as bytes. A completed run stores them, so that a later run can detect that the
/// same name is used for different logs.
fn encode_log_directories(args: &RotateArgs) -> Vec<u8> {
    let parent_dir = |path: &PathBuf| std::path::absolute(path).ok()?.parent().map(Path::to_path_buf);
    let parent_dirs: BTreeSet<_> = args.files.iter().filter_map(parent_dir).collect();
    format!("{parent_dirs:?}").into_bytes()
}

/// Returns the name of the job that the rotation's runs belong to.
fn job_name(args: &RotateArgs) -> String {
    format!("rotate/{}", args.name)
}

/// Returns the id of this machine's run for the current period.
async fn current_run_id(args: &RotateArgs, client: &Client) -> Result<String, CliError> {
    let period = args.every.current_period_name(&args.timezone, client.time_ms().await?)?;
    Ok(format!("{}/{period}", rustix::system::uname().nodename().to_string_lossy()))
}

/// Acquires the lock for the current period's run. Returns the run and its id, or `None` if it is already done.
async fn lock_current_run(
    args: &RotateArgs,
    client: &Client,
) -> Result<Option<(JobStepRunner, String)>, CliError> {
    let mut id = current_run_id(args, client).await?;
    loop {
        let steps = JobRunHandle::new(client, job_name(args), &id).wait_timeout(args.wait.max_wait());
        if is_rotation_done(args, &steps, &id).await? {
            return Ok(None);
        }

        let acquire = async { Ok(steps.run(connection::default_process_name(), args.ttl).await?) };
        let run =
            cluster_wait_notice::with_outage_notices(client, WaitNoticeDelay::Interactive, acquire).await?;

        // The period may have ended while waiting for the lock. Newer lines must not be stored under the old period's
        // name, or they would be deleted too early.
        let waited_for = std::mem::replace(&mut id, current_run_id(args, client).await?);
        if waited_for == id {
            return Ok(Some((run, id)));
        }
        let _best_effort = run.release_lock().await;
    }
}

/// Returns whether the rotation is already done for this period. Fails if it was done with different logs.
async fn is_rotation_done(args: &RotateArgs, steps: &JobRunHandle, id: &str) -> Result<bool, CliError> {
    let tasks = steps.started_steps().await?;
    if !tasks.iter().any(|task| task.name == FINAL_STEP && task.state == TaskState::Done) {
        return Ok(false);
    }

    // Detect whether this period was rotated with a different set of logs. A program may create a new log file at each
    // start, possibly behind a symlink. That does not count as a different set if the previous file is gone, or is also
    // listed.
    let done: BTreeSet<_> = tasks.iter().map(|task| &*task.name).collect();
    let named: BTreeSet<_> = args.files.iter().map(|path| path_text(&resolve_log_path(path))).collect();
    let is_new = |path: &PathBuf| !path.is_symlink() && !done.contains(&*path_text(&resolve_log_path(path)));
    let is_omitted =
        |step: &&str| !named.contains(*step) && Path::new(step).is_absolute() && Path::new(step).exists();
    let is_other = args.files.iter().any(is_new) && done.iter().any(is_omitted);
    if is_other || !steps.matches_definition(&encode_log_directories(args)).await? {
        return Err(CliExitCode::Precondition.with_message(format!(
            "nothing was rotated: different log files were rotated under the name {} in this period. Use another \
             name for these files",
            args.name
        )));
    }

    buffered_stdout::print_best_effort(&format!("{}  {id}  already done\n", sanitize(&args.name)))?;
    Ok(true)
}

/// Returns the absolute path of a log with symlinks resolved, because the next run may have another working directory.
fn resolve_log_path(path: &Path) -> PathBuf {
    file_operations::resolve_symlinks(path).unwrap_or_else(|_| path.to_owned())
}

/// Performs one period's rotation while holding the lock for its run.
struct LogRotator<'a> {
    args: &'a RotateArgs,
    client: &'a Client,
    run_id: &'a str,
    step_runner: &'a JobStepRunner,
    supervisor: &'a Supervisor,
}

impl LogRotator<'_> {
    async fn rotate_all_logs(&self) -> Result<(), CliError> {
        let args = self.args;
        let client = self.client;
        if is_rotation_done(args, self.step_runner.handle(), self.run_id).await? {
            return Ok(());
        }

        let files: Vec<_> = args.files.iter().map(|path| resolve_log_path(path)).collect();
        let finish = async |path: &Path, period: &str| self.rotate(path, period).await;
        let UnfinishedRotations {
            rotated_logs: earlier,
            files_awaiting_post_rotate: mut rotated,
            unfinished_runs,
        } = UnfinishedRotations::load(client, &job_name(args), self.run_id, finish).await?;

        // Exclude rotated files, which a glob also matches. The set also deduplicates paths that resolve to the same
        // log.
        let is_old =
            |path: &Path| LogFile(path).is_rotated_from(&files) || LogFile(path).is_rotated_from(&earlier);
        let mut logs: BTreeSet<_> = files.iter().filter(|path| !is_old(path)).collect();
        let mut any_log_exists = !rotated.is_empty();
        let started: BTreeSet<_> =
            self.step_runner.handle().started_steps().await?.into_iter().map(|task| task.name).collect();

        for path in &logs {
            let has_started = started.contains(&path_text(path));
            any_log_exists |= path.exists() || has_started;
            rotated.extend(
                self.run_rotate_step(path, has_started)
                    .await?
                    .then(|| LogFile(path).rotated_path(period_of_run_id(self.run_id))),
            );
        }

        if !args.command.is_empty() && !rotated.is_empty() {
            self.run_post_rotate_command(&rotated).await?;
        }

        // The program has now reopened its logs, so the unfinished runs of past periods can be cancelled.
        for steps in unfinished_runs {
            steps.cancel().await?;
        }
        logs.extend(&earlier);
        self.prune_and_compress(logs).await?;

        // If no log exists, the paths may be wrong, so leave the period incomplete.
        if any_log_exists {
            if let Some(mut attempt) = self.start_step_unless_done(FINAL_STEP).await? {
                attempt.report_work(WorkOutcome::Done(TaskResult::Absent)).await?;
            }
            self.step_runner.mark_run_complete(&encode_log_directories(args)).await?;
            purge_runs(client, &job_name(args), RUNS_KEPT).await?;
        }
        Ok(())
    }

    /// Records the start of a step, unless it is done. Every step of a rotation is safe to repeat.
    async fn start_step_unless_done(&self, step: &str) -> Result<Option<TaskAttempt>, CliError> {
        let mut policy = RetryPolicy::default();
        policy.retries_any_failure = true;
        let mut attempt = self.step_runner.step_attempt(step, policy)?;
        Ok((attempt.next_action().await? == TaskAction::Work).then_some(attempt))
    }

    /// Runs the step that rotates one log, unless it is done. Returns false if there was nothing to rotate.
    async fn run_rotate_step(&self, path: &Path, has_started: bool) -> Result<bool, CliError> {
        let step = path_text(path);
        let period = period_of_run_id(self.run_id).to_owned();
        let rotated_path = LogFile(path).rotated_path(&period);
        // Once the start of this step is recorded, a file with the rotated name can only come from an earlier attempt
        // that was killed.
        if !has_started {
            if !path.exists() {
                buffered_stdout::print_best_effort(&(sanitize(&format!("{step}  does not exist")) + "\n"))?;
                return Ok(false);
            }

            let period = period.clone();
            if self.run_blocking_file_op("inspect", path, move |log| log.has_rotated_file(&period)).await? {
                return Err(CliExitCode::Error.with_message(format!(
                    "cannot rotate the log file: {} or its .gz already exists, and this rotation did not create \
                     it. Move that file away, or let the program that created it rotate this log for the rest of \
                     the period",
                    rotated_path.display()
                )));
            }
        }

        let Some(mut attempt) = self.start_step_unless_done(&step).await? else {
            let result = self.step_runner.handle().step_result(&step).await?.unwrap_or_default();
            return Ok(!result.bytes.is_empty() || !result.is_complete);
        };
        let rotated = self.rotate(path, &period).await?;
        let (outcome, result) = match rotated {
            RotateOutcome::Rotated => {
                (format!("is now {}", path_text(&rotated_path)), rotated_path.as_os_str().as_bytes().to_vec())
            }
            RotateOutcome::Empty => ("is empty; skipped".to_owned(), Vec::new()),
            RotateOutcome::Absent => ("does not exist".to_owned(), Vec::new()),
            RotateOutcome::NotAFile => ("is not a regular file; skipped".to_owned(), Vec::new()),
        };
        attempt.report_work(WorkOutcome::Done(TaskResult::Value(result.into()))).await?;
        buffered_stdout::print_best_effort(&(sanitize(&format!("{step}  {outcome}")) + "\n"))?;
        Ok(rotated == RotateOutcome::Rotated)
    }

    /// Renames or copies a log to its name for `period`, or finishes an interrupted attempt.
    async fn rotate(&self, path: &Path, period: &str) -> Result<RotateOutcome, CliError> {
        let period = period.to_owned();
        let is_copied = self.args.copy;
        let recreate = !self.args.no_create;
        let take = move |log: LogFile<'_>| {
            if is_copied {
                log.rotate_by_copy_truncate(&period)
            } else {
                log.rotate_by_rename(&period, recreate)
            }
        };
        self.run_blocking_file_op("rotate", path, take).await
    }

    /// Runs the post-rotation command. An interrupted command runs again, because skipping it would leave the program
    /// writing to its old log.
    async fn run_post_rotate_command(&self, rotated: &[PathBuf]) -> Result<(), CliError> {
        let mut slot = self.supervisor.reserve_slot()?;
        let Some(mut attempt) = self.start_step_unless_done(COMMAND_STEP).await? else { return Ok(()) };

        let names: Vec<_> = rotated.iter().map(|path| path.as_os_str().as_bytes()).collect();
        let command = self.args.supervision.build_command(&self.args.command).detach_from_terminal();
        let reason = match slot
            .run(command.env("SEQUOR_ROTATED", OsStr::from_bytes(&names.join(&b'\n'))))
            .await?
        {
            0 => return Ok(attempt.report_work(WorkOutcome::Done(TaskResult::Absent)).await.map(drop)?),
            code => format!("exit code {code}"),
        };
        attempt.report_work(WorkOutcome::Failed { reason: reason.clone(), is_declared_safe: true }).await?;
        Err(CliExitCode::Error.with_message(format!(
            "the logs were rotated, but the post-rotation command failed: {reason}. The next run retries the command"
        )))
    }

    /// Deletes and compresses the rotated files of these logs.
    async fn prune_and_compress(&self, mut logs: BTreeSet<&PathBuf>) -> Result<(), CliError> {
        let args = self.args;
        let cutoff = self.retention_cutoff().await?;
        let mut in_use = BTreeSet::new();

        // The directory of an earlier log may no longer exist.
        logs.retain(|path| path.parent().is_some_and(Path::is_dir));

        // Delete first: `gzip` may need the disk space.
        for path in logs.iter().filter(|_| args.keep.is_some() || cutoff.is_some()) {
            let kept = args.keep.map_or(usize::MAX, |kept| kept as usize);
            let cutoff = cutoff.clone();
            let prune = move |log: LogFile<'_>| log.prune_rotated_files(kept, cutoff.as_ref());
            in_use.extend(self.run_blocking_file_op("delete the rotated files of", path, prune).await?);
        }

        for path in logs.iter().filter(|_| args.compress) {
            let left = usize::from(!args.copy);
            let (used, free) = self
                .run_blocking_file_op("list the rotated files of", path, move |log| {
                    log.partition_uncompressed_in_use(left)
                })
                .await?;
            in_use.extend(used);
            for old in free {
                in_use.extend((!self.compress_rotated_file(&old).await?).then_some(old));
            }
        }

        for path in in_use.iter().map(|path| sanitize(&path_text(path))) {
            let message = format!(
                "{path} is skipped: a process is still writing to it. Make that process reopen its log"
            );
            buffered_stdout::print_notice("sequor rotate", &message);
        }
        Ok(())
    }

    /// Returns the retention cutoff for `--max-age`.
    async fn retention_cutoff(&self) -> Result<Option<RetentionCutoff>, CliError> {
        let Some(age) = self.args.max_age else { return Ok(None) };
        let now_ms = u64::try_from(self.client.time_ms().await?).unwrap_or(0);
        let then = Duration::from_millis(now_ms).saturating_sub(age);
        let then_ms = i64::try_from(then.as_millis()).unwrap_or(i64::MAX);
        let first_kept_period = self.args.every.current_period_name(&self.args.timezone, then_ms)?;
        Ok(Some(RetentionCutoff { first_kept_period, keep_modified_since: UNIX_EPOCH + then }))
    }

    /// Replaces a rotated file with a compressed one. Returns false if the file was modified in the meantime, and is
    /// kept.
    async fn compress_rotated_file(&self, old: &Path) -> Result<bool, CliError> {
        let (compression, [from, to]) =
            self.run_blocking_file_op("compress", old, |old| PendingCompression::start(old.0)).await?;
        let gzip = SupervisedCommand::new(&["gzip", "-c"]).detach_from_terminal().stdin(from).stdout(to);
        match self.supervisor.reserve_slot()?.run(gzip).await? {
            0 => {}
            code => {
                let old = old.display();
                return Err(CliExitCode::Error
                    .with_message(format!("gzip exited with code {code}, so {old} was not compressed")));
            }
        }
        self.run_blocking_file_op("compress", old, |_| compression.replace_original()).await
    }

    /// Runs a file operation on a blocking thread, so that this thread keeps renewing the lock. No operation starts
    /// after the lock is lost.
    async fn run_blocking_file_op<T: Send + 'static>(
        &self,
        action: &'static str,
        path: &Path,
        change: impl FnOnce(LogFile<'_>) -> io::Result<T> + Send + 'static,
    ) -> Result<T, CliError> {
        // Reserve a slot only to check that the supervisor is not stopping, and release it at once. A stopping
        // supervisor need not wait for the file operation, which ends with this process anyway.
        drop(self.supervisor.reserve_slot()?);
        let own = path.to_owned();
        let changed = spawn_blocking(move || change(LogFile(&own))).await.map_err(io::Error::other).flatten();
        changed.context(|| format!("cannot {action} {}", path.display()))
    }
}
