//! Executes a job: runs its steps in order, starting with the first one that is not done.

use std::{
    fs::{self, Permissions},
    io::{IsTerminal as _, stderr},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use clap::ValueHint;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::{GlobalArgs, session_ttl},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::time,
        sanitize::sanitize,
        shell_quoting::{quote, quote_word},
    },
};
use sequor_client::{LockError, protocol::Revision};
use sequor_jobs::{
    CHUNKED_VALUE_BYTES_MAX, JobRunHandle, JobStepRunner, RetryStep, StepEvent, StepState, purge_runs,
};
use tempfile::TempDir;
use tokio::time::{sleep, sleep_until, timeout};

use super::{
    check_answer::require_not_done,
    enclosing_calls::{enclose, reject_nested},
    job_file::{Job, Step, result_env_var},
    output_tail::OutputTail,
    program_with_context,
};
use crate::supervisor::{
    self, CommandArgs, CommandExit, CommandSlot, STOP_ON_SIGNAL, SupervisedCommand, Supervisor,
    SupervisorStopReason, WaitArgs, is_executable, last_line, signal_from_exit_code,
};

/// The run id if `--id` is not given.
const DEFAULT_RUN_ID: &str = "1";
/// Maximum stored size in bytes of a step result that no other step needs.
const UNUSED_RESULT_BYTES_MAX: usize = 64 << 10;
/// The advice for a step whose check reported "not done" before the end of the grace period.
const CHECKED_TOO_EARLY: &str = "Its check reports not done, but the effect can still arrive. If you run the job \
                                 again, it checks again after the grace period, and then retries the step. ";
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
    resolve: Option<(String, bool)>,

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
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = session_ttl)]
    ttl: Duration,
}

fn parse_resolution(text: &str) -> Result<(String, bool), String> {
    match text.rsplit_once('=') {
        Some((step, "done")) => Ok((step.to_owned(), true)),
        Some((step, "again")) => Ok((step.to_owned(), false)),
        _ => Err("expected STEP=done or STEP=again".to_owned()),
    }
}

fn call_name(job: &Job, args: &RunArgs) -> String {
    format!("run {}/{}", job.name, args.id.as_deref().unwrap_or(DEFAULT_RUN_ID))
}

fn print_line(text: &str) -> Result<(), CliError> {
    buffered_stdout::print_best_effort(&format!("{}\n", sanitize(text)))
}

pub(super) async fn run(mut args: RunArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let job = Job::read(args.file.as_deref().expect("clap requires FILE"))?;
    reject_nested(&call_name(&job, &args))?;
    let client = connection::connect(global).await?;
    let mut interruptions = ShutdownSignalListener::listen()?;
    let steps = JobRunHandle::new(&client, &job.name, args.id.as_deref().unwrap_or(DEFAULT_RUN_ID))
        .wait(args.wait.time());
    let wait_deadline = args.wait.time().and_then(|wait| Instant::now().checked_add(wait));
    // Clear an earlier cancellation. From here on, a cancellation applies to this invocation.
    steps.resume().await?;
    let resolved_revision = revision_to_resolve(&args, &steps).await?;
    let done = loop {
        let acquire = async { Ok(steps.run(connection::process_name(), args.ttl).await?) };
        let mut run = match interruptions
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
        let supervisor = Supervisor::new(run.validity(), STOP_ON_SIGNAL, global);
        let mut runner = JobRunner {
            job: &job,
            args: &args,
            global,
            wait_deadline,
            run: &mut run,
            supervisor: &supervisor,
        };
        let done = supervisor.supervise(&mut interruptions, Box::pin(runner.work(resolved_revision))).await;
        supervisor.release_lease(run.release()).await;
        match (done, supervisor.stop_reason()) {
            (Err(failure), None | Some(SupervisorStopReason::Lost))
                if is_lock_lost(&failure, &supervisor) => {}
            (Err(failure), Some(_)) if is_lock_lost(&failure, &supervisor) => break Err(supervisor.failure()),
            (done, _) => break done,
        }
        buffered_stdout::notice(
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
async fn revision_to_resolve(args: &RunArgs, steps: &JobRunHandle) -> Result<Option<Revision>, CliError> {
    let Some((step, _)) = &args.resolve else { return Ok(None) };
    Ok(steps
        .last_events()
        .await?
        .into_iter()
        .find(|record| record.event.step() == step)
        .map(|record| record.revision))
}

fn failed(step: &str, reason: &str) -> CliError {
    CliExitCode::Error.because(format!("the step {step} failed: {reason}. Run the job again to resume it"))
}

/// Returns whether the run failed only because this runner lost its lock.
fn is_lock_lost(failure: &CliError, supervisor: &Supervisor) -> bool {
    match failure {
        CliError::Message { exit: CliExitCode::Unreachable, .. } => supervisor.stop_reason().is_some(),
        failure => *failure == supervisor::lock_lost() || *failure == LockError::Lost.into(),
    }
}

/// Executes the steps while holding the run's lock.
struct JobRunner<'a> {
    job: &'a Job,
    args: &'a RunArgs,
    global: &'a GlobalArgs,
    /// Until when the runner may wait for the end of a grace period.
    wait_deadline: Option<Instant>,
    run: &'a mut JobStepRunner,
    supervisor: &'a Supervisor,
}

impl JobRunner<'_> {
    /// Runs the job. `resolved_revision` is the revision of the last event of the step that `--resolve` names, as read
    /// before waiting for the lock.
    async fn work(&mut self, resolved_revision: Option<Revision>) -> Result<(), CliError> {
        let args = self.args;
        match &args.resolve {
            Some((step, _)) if self.run.initial_revision(step) != resolved_revision => {
                return Err(CliExitCode::Precondition.because(format!(
                    "nothing was done: another runner continued the step {step} while this one was waiting. Check \
                     with `sequor run status` whether it still needs --resolve"
                )));
            }
            _ => self.reject_if_complete(args).await?,
        }
        if let Some((step, was_done)) = &args.resolve {
            self.apply_resolution(step, *was_done, args.result.as_deref()).await?;
        }
        let job = self.job;
        if let Some(removed) =
            self.run.started_steps().into_iter().find(|name| job.steps.iter().all(|step| step.name != **name))
        {
            return Err(CliExitCode::Precondition.because(format!(
                "this run has started the step {removed}, which is no longer in the job file. If the step was \
                 renamed, restore its old name, so that it does not run twice. If the step was removed on purpose, \
                 pass `--resolve {removed}=again`"
            )));
        }
        for step in &job.steps {
            if let StepState::Done { .. } = self.run.state(&step.name) {
                print_line(&format!("{}  already done", step.name))?;
                continue;
            }
            if self.run.handle().is_cancelled().await? {
                return Err(
                    CliExitCode::Precondition.because("this run was cancelled; run it again to resume")
                );
            }
            self.run_with_retries(step).await?;
        }
        Ok(self.run.complete(job.commands(|_| true).as_bytes()).await?)
    }

    /// Fails if the run is already complete and the user probably meant to start a different run.
    async fn reject_if_complete(&self, args: &RunArgs) -> Result<(), CliError> {
        let (job, run) = (self.job, &*self.run);
        let is_done = |step: &Step| matches!(run.state(&step.name), StepState::Done { .. });
        if args.id.is_none() && job.steps.iter().all(is_done) {
            return Err(CliExitCode::Precondition.because(format!(
                "nothing was done: run {DEFAULT_RUN_ID} of {} is complete, and no run id was given. Pass `--id`, \
                 for example --id \"$(date +%F)\" for one run per day",
                job.name
            )));
        }
        // Compare only the steps that are done, because steps may have been added to the file since the run completed.
        if args.resolve.is_none() && !run.handle().matches_content(job.commands(is_done).as_bytes()).await? {
            return Err(CliExitCode::Precondition.because(format!(
                "nothing was done: this run of {} completed with different commands. Give a different job another \
                 name, or a different run another --id",
                job.name
            )));
        }
        Ok(())
    }

    /// Records the resolution given with `--resolve`.
    async fn apply_resolution(
        &mut self,
        step: &str,
        was_done: bool,
        result: Option<&Path>,
    ) -> Result<(), CliError> {
        // Accept the resolution only for a step that still needs one, so that repeating the same command line does not
        // execute the step twice.
        let is_unresolved = match self.run.state(step) {
            StepState::Pending => false,
            StepState::Started { .. } | StepState::Unknown { .. } => true,
            StepState::Done { truncated_bytes: 1.., .. } if self.job.is_needed(step) => true,
            StepState::Done { .. } => !was_done && self.job.steps.iter().all(|known| known.name != step),
        };
        match (is_unresolved, was_done) {
            (true, true) => {
                let result = match result {
                    Some(path) => fs::read(path).context(|| format!("cannot read {}", path.display()))?,
                    None if self.job.is_needed(step) => {
                        return Err(CliExitCode::Precondition.because(format!(
                            "another step needs the result of {step}: pass `--result FILE` with the output of {step}"
                        )));
                    }
                    None => Vec::new(),
                };
                Ok(self.run.finish_step(step, result).await?)
            }
            (true, false) => Ok(self
                .run
                .record(StepEvent::Reset { step: step.to_owned(), source: connection::process_name() })
                .await?),
            _ => Err(CliExitCode::Precondition.because(format!(
                "nothing was done: the step {step} was not started, or is already done. Omit --resolve"
            ))),
        }
    }

    /// Records a step as done, even if its result is too large for the steps that need it.
    async fn record_done(&mut self, step: &Step, mut captured: OutputTail) -> Result<(), CliError> {
        if captured.dropped > 0 {
            captured.truncate_front(UNUSED_RESULT_BYTES_MAX);
        }
        let OutputTail { bytes: kept, dropped: rest, .. } = captured;
        Ok(self
            .run
            .record(StepEvent::Done { step: step.name.clone(), result: kept.into(), truncated_bytes: rest })
            .await?)
    }

    /// Rejects a step that needs a result that was truncated.
    fn reject_truncated_inputs(&self, step: &Step) -> Result<(), CliError> {
        for need in &step.needs {
            let StepState::Done { result, truncated_bytes: rest @ 1.. } = self.run.state(need) else {
                continue;
            };
            let cause = match result.len() as u64 + rest {
                bytes if bytes > CHUNKED_VALUE_BYTES_MAX as u64 => format!(
                    "it has {bytes} bytes, and the limit is {CHUNKED_VALUE_BYTES_MAX}. Make the step write a file \
                     and print its name"
                ),
                _ => "no step needed it when it ran".to_owned(),
            };
            return Err(CliExitCode::Error.because(format!(
                "step {need} is done, and step {} needs its result, but the result was truncated: {cause}. If {need} \
                 can safely run again, pass `--resolve {need}=again`. Otherwise pass `--resolve {need}=done --result \
                 FILE`",
                step.name
            )));
        }
        Ok(())
    }

    /// Returns the error for a step whose outcome is unknown, with the commands that resume the run.
    fn unknown_outcome(&self, step: &Step, detail: &str) -> CliError {
        let (name, args) = (&step.name, self.args);
        let reason = match self.run.state(name) {
            StepState::Unknown { reason, .. } => reason,
            _ => "an earlier attempt failed".to_owned(),
        };
        let file = quote(args.file.as_deref().expect("clap requires FILE"));
        let id = args.id.as_ref().map(|id| format!(" --id={}", quote_word(id))).unwrap_or_default();
        let resolve =
            format!("{} run {file}{id} --resolve {}", program_with_context(self.global), quote_word(name));
        let result = if self.job.is_needed(name) { " --result FILE" } else { "" };
        CliExitCode::Precondition.because(sanitize(&format!(
            "the outcome of the step {name} is unknown: {reason}. {detail}Find out whether it took effect. If it did, \
             run `{resolve}=done{result}`. If it did not, and none of its requests can still arrive, run \
             `{resolve}=again`"
        )))
    }

    /// Runs the check of a step, and records the step as done if the check says so. Returns whether it is done.
    async fn check(&mut self, step: &Step) -> Result<bool, CliError> {
        let mut slot = self.supervisor.reserve_slot()?;
        let error = match self.run_command(&step.check, step, &mut slot).await? {
            StepExit::Code(0, captured, _) => {
                self.record_done(step, captured).await?;
                return print_line(&format!("{}  done according to its check", step.name)).map(|()| true);
            }
            StepExit::Code(code, _, last_stderr_line) => match require_not_done(code, &last_stderr_line) {
                Ok(()) => return Ok(false),
                Err(failure) => failure,
            },
            StepExit::Killed(reason) | StepExit::NotStarted(reason) => reason,
        };
        Err(self.unknown_outcome(step, &format!("Its check failed: {error}. ")))
    }

    /// Follows the library's plan for the next attempt of a step. Returns `false` if the step turns out to be done.
    async fn may_start(&mut self, step: &Step) -> Result<bool, CliError> {
        for action in self.run.retry_plan(&step.name, step.retry_policy()).await? {
            match action {
                RetryStep::Check if self.check(step).await? => return Ok(false),
                RetryStep::Check => {}
                RetryStep::WaitUntil(end) => {
                    let rest = end.into_std().saturating_duration_since(Instant::now());
                    if !rest.is_zero() && self.wait_deadline.is_some_and(|deadline| deadline < end.into_std())
                    {
                        return Err(self.unknown_outcome(step, CHECKED_TOO_EARLY));
                    }
                    let text = format!(
                        "the check of {} reports not done. Checking again in {}",
                        step.name,
                        time(rest)
                    );
                    buffered_stdout::notice("sequor run", &sanitize(&text));
                    sleep_until(end).await;
                }
                RetryStep::Run => return Ok(true),
            }
        }
        Err(self.unknown_outcome(step, ""))
    }

    /// Runs a step until it succeeds or its retries are exhausted.
    async fn run_with_retries(&mut self, step: &Step) -> Result<(), CliError> {
        let (name, mut delay) = (&step.name, step.backoff);
        self.reject_truncated_inputs(step)?;
        for retries_left in (0..=step.retries).rev() {
            if !self.may_start(step).await? {
                break;
            }
            let Some(reason) = self.attempt(step).await? else { break };
            let is_unknown = self.run.state(name) != StepState::Pending;
            if is_unknown && step.check.is_empty() {
                return Err(self.unknown_outcome(step, ""));
            }
            // The step may have taken effect although it failed, for example if only its response was lost.
            if is_unknown && self.check(step).await? {
                break;
            }
            if retries_left == 0 {
                return Err(if is_unknown {
                    self.unknown_outcome(step, CHECKED_TOO_EARLY)
                } else {
                    failed(name, &reason)
                });
            }
            buffered_stdout::notice(
                "sequor run",
                &format!("{name} failed ({reason}); retrying in {}", time(delay)),
            );
            sleep(delay).await;
            delay = delay.saturating_mul(2).min(Duration::from_secs(3600));
        }
        Ok(())
    }

    /// Runs a step once, and records its outcome. Returns the reason if it failed.
    async fn attempt(&mut self, step: &Step) -> Result<Option<String>, CliError> {
        let (name, started_at, mut slot) = (&step.name, Instant::now(), self.supervisor.reserve_slot()?);
        self.run.start_step(name).await?;
        if self.supervisor.stop_reason().is_some() {
            // Record that the step never started. Otherwise its outcome would be unknown.
            let reason = "its runner stopped before starting it".to_owned();
            self.run.record(StepEvent::Failed { step: name.clone(), reason }).await?;
            return Err(self.supervisor.failure());
        }
        let (reason, is_declared_safe) = match self.run_command(&step.command, step, &mut slot).await? {
            StepExit::Code(0, captured, _) => {
                self.record_done(step, captured).await?;
                return print_line(&format!("{name}  done in {}", time(started_at.elapsed()))).map(|()| None);
            }
            StepExit::Code(code, captured, line) => {
                let line = if line.is_empty() { last_line(&captured.bytes) } else { line };
                let line = if line.is_empty() { line } else { format!(", last output: {line}") };
                (
                    format!("exit code {code}{line}"),
                    step.retry_on.as_ref().is_some_and(|safe| safe.lists(code)),
                )
            }
            StepExit::NotStarted(reason) => (reason, true),
            StepExit::Killed(reason) => (reason, false),
        };
        self.run
            .fail_step(name, reason.clone(), step.retry_policy().is_safe_failure(is_declared_safe))
            .await?;
        Ok(Some(reason))
    }

    /// Returns the shorter of the step's own timeout and `--timeout`.
    fn timeout(&self, step: &Step) -> Duration {
        step.timeout.into_iter().chain(self.args.supervision.timeout).min().unwrap_or(DEFAULT_STEP_TIMEOUT)
    }

    /// Writes the results that a step needs to a private temporary directory. Returns the command and the directory.
    fn prepare(&self, argv: &[String], step: &Step) -> Result<(SupervisedCommand, TempDir), CliError> {
        let own = Permissions::from_mode(0o700);
        let dir = tempfile::Builder::new().prefix("sequor-run-").permissions(own).tempdir();
        let cannot = || "cannot write the results to a temporary directory: check TMPDIR".to_owned();
        let dir = dir.context(cannot)?;
        let mut command = enclose(SupervisedCommand::new(argv), &call_name(self.job, self.args))
            .unattended()
            .with_timeout(Some(self.timeout(step)))
            .leave_running(step.leave_running || self.args.supervision.leave_running)
            .stdout(Stdio::piped());
        command =
            command.env("SEQUOR_STEP", &step.name).env("SEQUOR_STEP_TOKEN", self.run.token().to_string());
        for need in &step.needs {
            if let StepState::Done { result, .. } = self.run.state(need) {
                let file = dir.path().join(result_env_var(need));
                fs::write(&file, result).context(cannot)?;
                command = command.env(result_env_var(need), file);
            }
        }
        // On a terminal, pass stderr through so that colors and progress bars work. A check's is part of its answer.
        Ok((command.pipe_stderr(argv == step.check || !stderr().is_terminal()), dir))
    }

    /// Runs the command or the check of a step, and captures its stdout.
    async fn run_command(
        &self,
        argv: &[String],
        step: &Step,
        slot: &mut CommandSlot,
    ) -> Result<StepExit, CliError> {
        // A script can also exit with the codes of a missing program, after it has taken effect.
        let is_missing = !is_executable(argv[0].as_ref());
        let started = self.prepare(argv, step).and_then(|(command, dir)| Ok((slot.start(command)?, dir)));
        let (mut outputs, _folder) = match started {
            Ok(started) => started,
            Err(error) if self.supervisor.stop_reason().is_some() => return Err(error),
            Err(error) => return Ok(StepExit::NotStarted(error.to_string())),
        };
        let stdout = outputs.stdout.take().expect("stdout is piped");
        let stderr_tail = supervisor::OutputForwarder::start(outputs);
        let max_bytes =
            if self.job.is_needed(&step.name) { CHUNKED_VALUE_BYTES_MAX } else { UNUSED_RESULT_BYTES_MAX };
        let mut captured = OutputTail::new(max_bytes);
        let ended = captured.read_to_end(stdout, slot).await;
        // Waiting for the last line also forwards the remainder of the command's stderr.
        let line = stderr_tail.last_line().await;
        let CommandExit::Code(code) = ended? else {
            return Ok(StepExit::Killed(format!("it timed out after {}", time(self.timeout(step)))));
        };
        Ok(match signal_from_exit_code(code) {
            None if is_missing && matches!(code, 126 | 127) => {
                StepExit::NotStarted(format!("cannot start {}", argv[0]))
            }
            Some(signal) => StepExit::Killed(format!("it was killed by signal {signal}")),
            None => StepExit::Code(code, captured, line),
        })
    }
}

/// How the command of a step ended.
enum StepExit {
    /// The command exited with this code, this output, and this last line on stderr.
    Code(u8, OutputTail, String),
    /// The command could not be started for this reason.
    NotStarted(String),
    /// The command was killed for this reason, so its progress is unknown.
    Killed(String),
}
