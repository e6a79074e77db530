//! Executes a job: runs its steps in order, starting with the first one that is not done.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::ValueHint;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, parse_session_ttl},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::format_elapsed,
        sanitize::sanitize,
        shell_quoting::{quote_path, quote_word},
    },
};
use sequor_client::{Client, LockError, protocol::Revision};
use sequor_jobs::{
    CHUNKED_VALUE_BYTES_MAX, JobRunHandle, JobStepRunner, TaskError, TaskState, TaskSummary, UnknownOutcome,
    purge_runs,
};
use tokio::time::timeout;

use super::{
    enclosing_calls::{enclosing_call_env_var, reject_nested_call},
    job_file::{Job, Step, result_path_env_var},
    program_with_context_flag,
    task_executor::{OutputMode, TAIL_BYTES, TaskEnd, TaskExecutor},
    task_flags::ResolutionArg,
};
use crate::{
    platform::require_linux,
    supervisor::{self, CommandArgs, STOP_ON_SIGNAL, Supervisor, SupervisorStopReason, WaitArgs},
};

/// The run id if `--id` is not given.
const DEFAULT_RUN_ID: &str = "1";
/// The timeout of a step if neither the job file nor the command line sets one.
const DEFAULT_STEP_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, clap::Args)]
pub(super) struct RunArgs {
    /// The job file.
    #[arg(value_hint = ValueHint::FilePath, required = true)]
    file: Option<PathBuf>,

    /// Id of the run: each id runs once. Under `sequor cron`, the default is the fire time. Without an id, the job runs
    /// only once ever.
    #[arg(long, value_name = "ID", env = "SEQUOR_FIRE_TIME")]
    id: Option<String>,

    /// Resolve a step whose outcome is unknown: STEP=done marks it as done, STEP=again runs it again.
    #[arg(long, value_name = "STEP=OUTCOME", value_parser = parse_resolution)]
    resolve: Option<(String, ResolutionArg)>,

    /// File with the result of the step that --resolve marks as done. Later steps that need the result read it.
    #[arg(long, value_name = "FILE", requires = "resolve", value_hint = ValueHint::FilePath)]
    result: Option<PathBuf>,

    /// Keep the results of the newest N completed runs of this job.
    #[arg(long, value_name = "N", default_value_t = 100)]
    keep: usize,

    #[command(flatten)]
    supervision: CommandArgs,

    #[command(flatten)]
    wait: WaitArgs,

    /// Lock TTL: how long other runners wait if this machine or its connection fails. From 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_session_ttl)]
    ttl: Duration,
}

fn parse_resolution(text: &str) -> Result<(String, ResolutionArg), String> {
    match text.rsplit_once('=') {
        Some((step, "done")) => Ok((step.to_owned(), ResolutionArg::Done)),
        Some((step, "again")) => Ok((step.to_owned(), ResolutionArg::Again)),
        _ => Err("expected STEP=done or STEP=again".to_owned()),
    }
}

fn enclosing_call_name(job: &Job, args: &RunArgs) -> String {
    format!("run {}/{}", job.name, args.id.as_deref().unwrap_or(DEFAULT_RUN_ID))
}

fn print_line(text: &str) -> Result<(), CliError> {
    buffered_stdout::print_best_effort(&format!("{}\n", sanitize(text)))
}

pub(super) async fn run(mut args: RunArgs, global: &GlobalArgs) -> Result<(), CliError> {
    require_linux("run FILE")?;

    let job = Job::read(args.file.as_deref().expect("clap requires FILE"))?;
    reject_nested_call(&enclosing_call_name(&job, &args))?;
    let client = connection::connect(global).await?;
    let mut interruptions = ShutdownSignalListener::listen()?;
    let steps = JobRunHandle::new(&client, &job.name, args.id.as_deref().unwrap_or(DEFAULT_RUN_ID))
        .wait_timeout(args.wait.max_wait());
    // Clear an earlier cancellation. From here on, a cancellation applies to this invocation.
    steps.resume().await?;

    let resolved_revision = resolve_target_revision(&args, &steps).await?;
    let done = loop {
        let acquire = async { Ok(steps.run(connection::default_process_name(), args.ttl).await?) };
        let run = match interruptions
            .run_until_signal(cluster_wait_notice::with_outage_notices(
                &client,
                WaitNoticeDelay::Interactive,
                acquire,
            ))
            .await
        {
            Ok(run) => run,
            // The lock may already have been granted. Closing the client releases it.
            Err(failure) => break Err(failure),
        };

        let supervisor = Supervisor::new(run.lock_validity(), STOP_ON_SIGNAL, global);
        let runner = JobRunner {
            client: &client,
            job: &job,
            args: &args,
            global,
            step_runner: &run,
            supervisor: &supervisor,
        };
        let done =
            supervisor.supervise(&mut interruptions, Box::pin(runner.run_job(resolved_revision))).await;
        supervisor.release_lease(run.release_lock()).await;

        match (done, supervisor.stop_reason()) {
            (Err(failure), None | Some(SupervisorStopReason::Lost))
                if is_lock_lost(&failure, &supervisor) => {}
            (Err(failure), Some(_)) if is_lock_lost(&failure, &supervisor) => {
                break Err(supervisor.stop_error());
            }
            (done, _) => break done,
        }

        buffered_stdout::print_notice(
            "sequor run",
            "this runner lost its lock, and another runner may resume the run. Any running step was stopped, and \
             its outcome is unknown. This runner continues when it can",
        );

        // Do not apply `--resolve` twice. Either the resolution has been recorded, or the operator must check the step
        // again.
        args.resolve = None;
    };

    if done.is_ok() {
        // Deleting old results is best effort: if it fails, the next run deletes them.
        let _best_effort = timeout(Duration::from_secs(5), purge_runs(&client, &job.name, args.keep)).await;
    }
    client.close_without_flush().await;
    done
}

/// Returns the revision of the last event of the step that `--resolve` names. The resolution is rejected if the step
/// has a newer event by the time the lock is acquired.
async fn resolve_target_revision(args: &RunArgs, steps: &JobRunHandle) -> Result<Option<Revision>, CliError> {
    let Some((step, _)) = &args.resolve else { return Ok(None) };
    Ok(steps.started_steps().await?.iter().find(|task| task.name == *step).map(|task| task.revision))
}

fn log(text: &str) {
    buffered_stdout::print_notice("sequor run", &sanitize(text));
}

/// Returns whether the run failed only because this runner lost its lock.
fn is_lock_lost(failure: &CliError, supervisor: &Supervisor) -> bool {
    match failure {
        CliError::Message { exit: CliExitCode::Unreachable, .. } => supervisor.stop_reason().is_some(),
        failure => {
            failure.is::<supervisor::LockLostError>()
                || matches!(failure.downcast_ref::<LockError>(), Some(LockError::Lost))
                || matches!(failure.downcast_ref::<TaskError>(), Some(TaskError::Lock(LockError::Lost)))
        }
    }
}

/// Executes the steps while holding the run's lock.
struct JobRunner<'a> {
    client: &'a Client,
    job: &'a Job,
    args: &'a RunArgs,
    global: &'a GlobalArgs,
    step_runner: &'a JobStepRunner,
    supervisor: &'a Supervisor,
}

impl JobRunner<'_> {
    /// Runs the job. `resolved_revision` is the revision of the last event of the step that `--resolve` names, as read
    /// before waiting for the lock.
    async fn run_job(&self, resolved_revision: Option<Revision>) -> Result<(), CliError> {
        let args = self.args;
        let mut tasks = self.step_runner.handle().started_steps().await?;
        let find = |step: &str| tasks.iter().find(|task| task.name == step);
        match &args.resolve {
            Some((step, _)) if find(step).map(|task| task.revision) != resolved_revision => {
                return Err(CliExitCode::Precondition.with_message(format!(
                    "nothing was done: another runner continued the step {step} while this one was waiting. Check \
                     with `sequor run status` whether it still needs --resolve"
                )));
            }
            _ => self.reject_if_complete(&tasks).await?,
        }
        if let Some((step, resolution)) = &args.resolve {
            self.apply_resolution(step, find(step), *resolution).await?;
            log(&format!("resolved the step {step}"));
            tasks = self.step_runner.handle().started_steps().await?;
        }

        let job = self.job;
        tasks.retain(|task| !matches!(task.state, TaskState::Failed(_)));
        if let Some(removed) = tasks.iter().map(|task| &task.name).find(|name| !job.has_step(name)) {
            return Err(CliExitCode::Precondition.with_message(format!(
                "this run has started the step {removed}, which is no longer in the job file. If the step was \
                 renamed, restore its old name, so that it does not run twice. If the step was removed on purpose, \
                 pass `--resolve {removed}=again`"
            )));
        }
        for step in &job.steps {
            if is_step_done(&tasks, step) {
                print_line(&format!("{}  already done", step.name))?;
                continue;
            }
            if self.step_runner.handle().is_cancelled().await? {
                return Err(
                    CliExitCode::Precondition.with_message("this run was cancelled; run it again to resume")
                );
            }
            self.run_step(step).await?;
        }
        Ok(self.step_runner.mark_run_complete(job.format_step_commands(|_| true).as_bytes()).await?)
    }

    /// Fails if the run is already complete and the user probably meant to start a different run.
    async fn reject_if_complete(&self, tasks: &[TaskSummary]) -> Result<(), CliError> {
        let Self { job, args, step_runner, .. } = self;
        let is_done = |step: &Step| is_step_done(tasks, step);
        if args.id.is_none() && job.steps.iter().all(is_done) {
            return Err(CliExitCode::Precondition.with_message(format!(
                "nothing was done: run {DEFAULT_RUN_ID} of {} is complete, and no run id was given. Pass `--id`, \
                 for example --id \"$(date +%F)\" for one run per day",
                job.name
            )));
        }

        // Compare only the steps that are done, because steps may have been added to the file since the run completed.
        if args.resolve.is_none()
            && !step_runner.handle().matches_definition(job.format_step_commands(is_done).as_bytes()).await?
        {
            return Err(CliExitCode::Precondition.with_message(format!(
                "nothing was done: this run of {} completed with different commands. Give a different job another \
                 name, or a different run another --id",
                job.name
            )));
        }
        Ok(())
    }

    /// Records the resolution given with `--resolve`.
    async fn apply_resolution(
        &self,
        step: &str,
        task: Option<&TaskSummary>,
        resolution: ResolutionArg,
    ) -> Result<(), CliError> {
        // Accept the resolution only for a step that still needs one, so that repeating the same command line does not
        // execute the step twice.
        let is_needed = self.job.is_result_needed(step);
        let is_unresolved = match self.step_runner.handle().step_result(step).await? {
            // A restored cluster has no record of the steps that ran after its backup.
            None if task.is_none() && resolution == ResolutionArg::Done && self.job.has_step(step) => {
                self.client.recovery().status().await?.is_some()
            }
            None => task.is_some(),
            Some(result) if is_needed => !result.is_complete,
            Some(_) => resolution == ResolutionArg::Again && !self.job.has_step(step),
        };
        if !is_unresolved {
            return Err(CliExitCode::Precondition.with_message(format!(
                "nothing was done: the step {step} was not started, or is already done. Omit --resolve"
            )));
        }
        if is_needed && resolution == ResolutionArg::Done && self.args.result.is_none() {
            return Err(CliExitCode::Precondition.with_message(format!(
                "another step needs the result of {step}: pass `--result FILE` with the output of {step}"
            )));
        }

        Ok(self
            .step_runner
            .resolve(step, resolution.into_task_resolution(self.args.result.as_deref())?)
            .await?)
    }

    /// Runs a step until it is done or may not run again.
    async fn run_step(&self, step: &Step) -> Result<(), CliError> {
        let display_name = &step.name;
        let retry = step.retry_options()?;
        let mut attempt = self.step_runner.step_attempt(display_name, retry.policy())?;
        let timeout = step.timeout.into_iter().chain(self.args.supervision.timeout).min();
        let stored_bytes_max =
            if self.job.is_result_needed(display_name) { CHUNKED_VALUE_BYTES_MAX } else { TAIL_BYTES };
        let executor = TaskExecutor {
            display_name,
            log,
            command: step.command.iter().map(Into::into).collect(),
            retry_options: &retry,
            supervision_args: CommandArgs {
                timeout: timeout.or(Some(DEFAULT_STEP_TIMEOUT)),
                leave_running: step.leave_running || self.args.supervision.leave_running,
            },
            output: OutputMode::Captured(stored_bytes_max),
            environment: vec![
                enclosing_call_env_var(&enclosing_call_name(self.job, self.args)),
                ("SEQUOR_STEP", display_name.clone()),
                ("SEQUOR_STEP_TOKEN", attempt.token().to_string()),
            ],
            input_files_by_env_var: self.load_dependency_results(step).await?,
            cancellation: None,
            stop_retries_signal: None,
            supervisor: self.supervisor,
        };

        let started_at = Instant::now();
        match executor.execute(&mut attempt, &mut self.supervisor.reserve_slot()?).await? {
            TaskEnd::Succeeded(_) => {
                print_line(&format!("{display_name}  done in {}", format_elapsed(started_at.elapsed())))
            }
            TaskEnd::FoundDone(output) if output.finished_earlier_ms.is_some() => {
                print_line(&format!("{display_name}  already done"))
            }
            TaskEnd::FoundDone(_) => print_line(&format!("{display_name}  done according to its check")),
            TaskEnd::Stopped => Err(self.supervisor.stop_error()),
            _ if self.supervisor.stop_reason().is_some() => Err(self.supervisor.stop_error()),
            TaskEnd::Failed(failure) => Err(CliExitCode::Error.with_message(format!(
                "the step {display_name} failed: {}. Run the job again to resume it",
                failure.reason
            ))),
            TaskEnd::Unknown(outcome, _) => Err(self.unknown_outcome_error(display_name, *outcome)),
        }
    }

    /// Returns the results that a step needs, each with its environment variable. Fails if one is incomplete.
    async fn load_dependency_results(&self, step: &Step) -> Result<Vec<(String, Bytes)>, CliError> {
        let mut results = Vec::new();
        for need in &step.needs {
            let result = self.step_runner.handle().step_result(need).await?.unwrap_or_default();
            if result.is_complete {
                results.push((result_path_env_var(need), result.bytes));
                continue;
            }

            let cause = match result.bytes.len() as u64 + result.truncated_bytes {
                bytes if bytes > CHUNKED_VALUE_BYTES_MAX as u64 => format!(
                    "it has {bytes} bytes, and the limit is {CHUNKED_VALUE_BYTES_MAX}. Make the step write a file \
                     and print its name"
                ),
                _ if result.bytes.is_empty() => "it was purged, or exceeded a quota".to_owned(),
                _ => "no step needed it when it ran".to_owned(),
            };
            return Err(CliExitCode::Error.with_message(format!(
                "step {need} is done, and step {} needs its result, but the result was truncated: {cause}. If {need} \
                 can safely run again, pass `--resolve {need}=again`. Otherwise pass `--resolve {need}=done --result \
                 FILE`",
                step.name
            )));
        }
        Ok(results)
    }

    /// Returns the error for a step whose outcome is unknown, with the commands that resume the run.
    fn unknown_outcome_error(&self, step: &str, mut outcome: UnknownOutcome) -> CliError {
        let file = quote_path(self.args.file.as_deref().expect("clap requires FILE"));
        let id = self.args.id.as_ref().map(|id| format!(" --id={}", quote_word(id))).unwrap_or_default();
        outcome.resolve_cli_args = format!("run {file}{id} --resolve {}=", quote_word(step));
        CliExitCode::Precondition
            .with_message(sanitize(&outcome.describe(&program_with_context_flag(self.global))))
    }
}

fn is_step_done(tasks: &[TaskSummary], step: &Step) -> bool {
    tasks.iter().any(|task| task.name == step.name && task.state == TaskState::Done)
}
