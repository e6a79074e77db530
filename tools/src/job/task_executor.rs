//! Runs the command and the check of a task when the library asks for them, and reports how they ended. `once`, job
//! steps and scheduled runs differ only in their environment and in what becomes of their output.

use std::{
    ffi::{OsStr, OsString},
    fs::{self, Permissions},
    future::pending,
    io::{IsTerminal as _, stderr, stdout},
    os::unix::fs::PermissionsExt as _,
    process::Stdio,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture, Shared};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _, wrap_action_error},
    terminal::{
        humanize::format_elapsed,
        output_queue::{self, StdStream},
    },
};
use sequor_jobs::{
    CheckOutcome, RetryOptions, TaskAction, TaskAttempt, TaskError, TaskOutput, TaskResult, UnknownOutcome,
    WorkOutcome,
};
use tempfile::TempDir;
use tokio::{process::ChildStdout, sync::Notify, time::sleep};

use super::output_tail::OutputTail;
use crate::supervisor::{
    CommandArgs, CommandExit, CommandSlot, LockLostError, OutputForwarder, OutputPipes, SupervisedCommand,
    Supervisor, last_non_blank_line, may_be_executable, open_pseudo_terminal, signal_from_exit_code,
};

/// Maximum number of output bytes that `sequor once` stores for later calls.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// Number of bytes that are stored of a captured output that exceeds its limit.
pub(super) const TAIL_BYTES: usize = 64 << 10;

/// What becomes of the standard output of a task's command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputMode {
    /// The command shares this process's input and terminal. Its output is passed through, and stored if it fits.
    Attached,
    /// The output is only stored: completely up to this many bytes, and otherwise its end.
    Captured(usize),
    /// The output only joins this process's log.
    Logged,
}

/// Follows the actions of a task's attempt.
pub(crate) struct TaskExecutor<'a> {
    /// How messages call the task.
    pub(crate) display_name: &'a str,
    pub(crate) log: fn(&str),
    pub(crate) command: Vec<OsString>,
    pub(crate) retry_options: &'a RetryOptions,
    pub(crate) supervision_args: CommandArgs,
    pub(crate) output: OutputMode,
    pub(crate) environment: Vec<(&'static str, String)>,
    /// The contents of temporary files, each with the environment variable that gets its path.
    pub(crate) input_files_by_env_var: Vec<(String, Bytes)>,
    /// Completes when a user cancels the task.
    pub(crate) cancellation: Option<Shared<BoxFuture<'a, ()>>>,
    /// Is notified if no further attempt may start. A command that is running continues.
    pub(crate) stop_retries_signal: Option<&'a Notify>,
    pub(crate) supervisor: &'a Supervisor,
}

/// How a call of a task ended.
pub(crate) enum TaskEnd {
    /// This call's command succeeded. Holds whether its output was passed through.
    Succeeded(Result<(), CliError>),
    /// An earlier call or the check found the task done.
    FoundDone(TaskOutput),
    /// The command failed, and may run again.
    Failed(CommandFailure),
    /// The outcome is unknown. Holds the failure if this call ran the command.
    Unknown(Box<UnknownOutcome>, Option<CommandFailure>),
    /// A cancellation or the supervisor ended the wait for the next attempt.
    Stopped,
}

/// Why a command failed, and the error with which a wrapper of that command exits.
pub(crate) struct CommandFailure {
    pub(crate) reason: String,
    pub(crate) error: CliError,
}

/// A command or a check that has ended.
struct FinishedProcess {
    exit: Result<CommandExit, CliError>,
    stdout: OutputTail,
    /// The last line of the output that joined this process's log.
    last_logged_line: String,
    stdout_forward_result: Result<(), CliError>,
}

impl TaskExecutor<'_> {
    /// Follows the actions until the call ends. Holding `slot` makes the supervisor wait until an outcome is recorded.
    pub(crate) async fn execute(
        &self,
        attempt: &mut TaskAttempt,
        slot: &mut CommandSlot,
    ) -> Result<TaskEnd, TaskError> {
        let mut failure: Option<CommandFailure> = None;
        let mut action = attempt.next_action().await;
        loop {
            action = match action {
                Ok(TaskAction::Check) => attempt.report_check(self.run_check_command(slot).await).await,
                Ok(TaskAction::Wait(rest)) => {
                    let reason = match failure.take() {
                        Some(failure) => {
                            format!("{} failed ({}). Retrying", self.display_name, failure.reason)
                        }
                        None => {
                            format!("the check of {} reports not done. Checking again", self.display_name)
                        }
                    };
                    let revoked = OptionFuture::from(self.stop_retries_signal.map(Notify::notified));
                    let wait = async {
                        (self.log)(&format!("{reason} in {}", format_elapsed(rest)));
                        sleep(rest).await;
                    };
                    tokio::select! {
                        biased;
                        () = self.supervisor.wait_until_stopping() => return Ok(TaskEnd::Stopped),
                        () = self.cancelled() => return Ok(TaskEnd::Stopped),
                        Some(()) = revoked => return Ok(TaskEnd::Stopped),
                        () = wait => attempt.next_action().await,
                    }
                }
                Ok(TaskAction::Work) => match self.run_command(slot).await {
                    Ok(process) => {
                        attempt
                            .report_work(WorkOutcome::Done(self.result_from_stdout(process.stdout)))
                            .await?;
                        return Ok(TaskEnd::Succeeded(process.stdout_forward_result));
                    }
                    Err((outcome, command_failure)) => {
                        // A worker that is stopping may exit before it has recorded the outcome.
                        if self.output == OutputMode::Logged && self.supervisor.stop_reason().is_some() {
                            (self.log)(&format!(
                                "{} has ended: {}",
                                self.display_name, command_failure.reason
                            ));
                        }
                        failure = Some(command_failure);
                        attempt.report_work(outcome).await
                    }
                },
                Ok(TaskAction::Return(output)) => return Ok(TaskEnd::FoundDone(output)),
                Ok(TaskAction::Fail) => {
                    return Ok(TaskEnd::Failed(failure.expect("only a command can fail")));
                }
                Err(TaskError::Unknown { outcome, .. }) => return Ok(TaskEnd::Unknown(outcome, failure)),
                Err(error) => return Err(error),
            };
        }
    }

    /// Runs the command. Returns its process if it succeeded, and otherwise what to report.
    async fn run_command(
        &self,
        slot: &mut CommandSlot,
    ) -> Result<FinishedProcess, (WorkOutcome, CommandFailure)> {
        let failed = |reason: String, error, is_declared_safe| {
            (
                WorkOutcome::Failed { reason: reason.clone(), is_declared_safe },
                CommandFailure { reason, error },
            )
        };
        // An attached caller sees the error, and may correct the command. Others need a record of the failure.
        let not_started = |reason, error| match self.output {
            OutputMode::Attached => (WorkOutcome::NotStarted, CommandFailure { reason, error }),
            OutputMode::Captured(_) | OutputMode::Logged => failed(reason, error, true),
        };
        let stopped = |reason| failed(reason, CliError::Code(CliExitCode::Precondition as u8), false);

        // A script can also exit with the codes of a missing program, after it has taken effect.
        let is_missing = !may_be_executable(&self.command[0]);
        // On a terminal, a step's stderr is passed through, so that colors and progress bars work.
        let logs_stderr = match self.output {
            OutputMode::Attached => false,
            OutputMode::Captured(_) => !stderr().is_terminal(),
            OutputMode::Logged => true,
        };
        let process = self.run_process(&self.command, self.output, logs_stderr, slot).await;
        let process = process.map_err(|error| not_started(format!("it was not started: {error}"), error))?;

        Err(match &process.exit {
            // The exit code says nothing after a forwarded signal: many programs then exit with 0 or 1, regardless of
            // their progress.
            Ok(CommandExit::Code(..=128)) if self.supervisor.has_forwarded_signal() => {
                let reason = "a signal arrived before all of its processes had exited".to_owned();
                failed(reason, self.supervisor.stop_error(), false)
            }
            Ok(CommandExit::Code(0)) => return Ok(process),
            Ok(CommandExit::Code(code @ (126 | 127))) if is_missing => {
                not_started(self.describe_exit(*code, &process), CliError::Code(*code))
            }
            Ok(CommandExit::Code(code)) => failed(
                self.describe_exit(*code, &process),
                CliError::Code(*code),
                self.retry_options.is_retryable_exit_code(*code),
            ),
            Ok(CommandExit::TimedOut) => stopped(format!(
                "it timed out after {}",
                format_elapsed(self.supervision_args.timeout.unwrap_or_default())
            )),
            Ok(CommandExit::Cancelled) => stopped("a user cancelled it".to_owned()),
            Err(error) if error.is::<LockLostError>() => {
                stopped("its lock was not renewed in time".to_owned())
            }
            Err(_) => stopped("its worker was stopped".to_owned()),
        })
    }

    fn describe_exit(&self, code: u8, process: &FinishedProcess) -> String {
        let exit = signal_from_exit_code(code).map_or(format!("it exited with code {code}"), |signal| {
            format!("it was terminated by signal {signal}")
        });
        let line = match self.output {
            OutputMode::Captured(_) if process.last_logged_line.is_empty() => {
                last_non_blank_line(&process.stdout.bytes)
            }
            _ => process.last_logged_line.clone(),
        };
        if line.is_empty() { exit } else { format!("{exit}, last output: {line}") }
    }

    async fn run_check_command(&self, slot: &mut CommandSlot) -> CheckOutcome {
        let output = OutputMode::Captured(self.stored_output_bytes_max());
        let process = match self.run_process(&self.retry_options.check, output, true, slot).await {
            Ok(process) => process,
            Err(error) => return CheckOutcome::Failed(error.to_string()),
        };

        CheckOutcome::Failed(match (process.exit, &*process.last_logged_line) {
            _ if self.supervisor.stop_reason().is_some() => "it was stopped".to_owned(),
            (Ok(CommandExit::Code(0)), _) => {
                return CheckOutcome::Done(self.result_from_stdout(process.stdout));
            }
            (Ok(CommandExit::Code(1)), "") => return CheckOutcome::NotDone,
            // Many programs also exit with 1 when they fail, but they then write to stderr.
            (Ok(CommandExit::Code(1)), line) => {
                format!("it wrote to stderr, so its exit code 1 does not count as not done: {line}")
            }
            (Ok(CommandExit::Code(code)), _) => {
                format!("it exited with {code}; expected 0 (done) or 1 (not done)")
            }
            (Ok(CommandExit::TimedOut), _) => "it timed out".to_owned(),
            (Ok(CommandExit::Cancelled), _) => "a user cancelled it".to_owned(),
            (Err(error), _) => error.to_string(),
        })
    }

    /// Runs the command or the check until it has exited. Fails if it cannot be started.
    async fn run_process(
        &self,
        argv: &[impl AsRef<OsStr>],
        output: OutputMode,
        logs_stderr: bool,
        slot: &mut CommandSlot,
    ) -> Result<FinishedProcess, CliError> {
        let (command, _input_directory) = self.prepare_command(argv)?;
        let mut pipes = start_with_captured_stdout(command.pipe_stderr(logs_stderr), output, slot)?;
        let mut pipe = pipes.stdout.take_if(|_| output != OutputMode::Logged);
        let logged = OutputForwarder::start(pipes);

        // An error in passing the output through does not stop the command, so that `| head` cannot kill it.
        let mut stdout_forward_result = Ok(());
        let mut stdout = OutputTail::new(self.stored_output_bytes_max());
        let read = async {
            while let Some(pipe) = &mut pipe
                && let Some(chunk) = stdout.read_chunk(pipe).await
            {
                if output == OutputMode::Attached && stdout_forward_result.is_ok() {
                    StdStream::Out.push(chunk);
                    stdout_forward_result = output_queue::flush_stdout().await;
                }
            }
            pending().await
        };
        let exit = tokio::select! {
            never = read => never,
            exit = self.wait_for_exit(slot) => exit,
        };

        // The rest is only queued, so that a slow reader of stdout does not delay recording the outcome.
        let rest = pipe.map(|pipe| stdout.drain_pipe(&pipe)).unwrap_or_default();
        if output == OutputMode::Attached && stdout_forward_result.is_ok() {
            StdStream::Out.push(rest);
        }
        Ok(FinishedProcess {
            exit,
            stdout,
            last_logged_line: logged.wait_for_last_line().await,
            stdout_forward_result,
        })
    }

    /// Returns a command with the task's environment, and the private directory with its input files.
    fn prepare_command(
        &self,
        argv: &[impl AsRef<OsStr>],
    ) -> Result<(SupervisedCommand, Option<TempDir>), CliError> {
        let mut command = self.supervision_args.build_command(argv);
        for (variable, value) in &self.environment {
            command = command.env(variable, value);
        }
        if self.input_files_by_env_var.is_empty() {
            return Ok((command, None));
        }

        let cannot_write = || "cannot write the results to a temporary directory: check TMPDIR".to_owned();
        let private = Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new().prefix("sequor-run-").permissions(private).tempdir();
        let directory = directory.context(cannot_write)?;
        for (variable, contents) in &self.input_files_by_env_var {
            let path = directory.path().join(variable);
            fs::write(&path, contents).context(cannot_write)?;
            command = command.env(variable, path);
        }
        Ok((command, Some(directory)))
    }

    async fn wait_for_exit(&self, slot: &mut CommandSlot) -> Result<CommandExit, CliError> {
        tokio::select! {
            exit = slot.wait() => return exit,
            () = self.cancelled() => slot.cancel(),
        }
        slot.wait().await
    }

    async fn cancelled(&self) {
        match self.cancellation.clone() {
            Some(cancellation) => cancellation.await,
            None => pending().await,
        }
    }

    fn stored_output_bytes_max(&self) -> usize {
        match self.output {
            OutputMode::Attached => OUTPUT_BYTES_MAX,
            OutputMode::Captured(bytes) => bytes,
            OutputMode::Logged => 0,
        }
    }

    fn result_from_stdout(&self, mut stdout: OutputTail) -> TaskResult {
        stdout.keep_last_bytes(self.stored_output_bytes_max());
        match self.output {
            OutputMode::Logged => TaskResult::Absent,
            _ if stdout.dropped_bytes == 0 => TaskResult::Value(stdout.bytes.into()),
            OutputMode::Attached => TaskResult::Discarded,
            OutputMode::Captured(_) => {
                stdout.keep_last_bytes(TAIL_BYTES);
                TaskResult::Tail { bytes: stdout.bytes.into(), truncated_bytes: stdout.dropped_bytes }
            }
        }
    }
}

/// Starts a command whose stdout this process reads. On a terminal, an attached command writes to a pseudo-terminal, so
/// that it does not buffer its output.
fn start_with_captured_stdout(
    command: SupervisedCommand,
    output: OutputMode,
    slot: &mut CommandSlot,
) -> Result<OutputPipes, CliError> {
    if output != OutputMode::Attached {
        return slot.start(command.detach_from_terminal().stdout(Stdio::piped()));
    }

    // Without a free pseudo-terminal, a pipe still delivers all output.
    let Some((reader, writer)) = stdout().is_terminal().then(open_pseudo_terminal).and_then(Result::ok)
    else {
        return slot.start(command.stdout(Stdio::piped()));
    };
    let reader = ChildStdout::from_std(reader.into()).map_err(wrap_action_error("read a pseudo-terminal"))?;
    Ok(OutputPipes { stdout: Some(reader), ..slot.start(command.stdout(writer))? })
}
