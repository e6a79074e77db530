//! Runs the command and the check of a task when the library asks for them, and reports how they ended.

use std::{io::IsTerminal as _, process::Stdio};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _, cannot},
    global_flags::GlobalArgs,
    terminal::{
        humanize::time,
        output_queue::{self, StdStream},
    },
};
use sequor_jobs::{CheckOutcome, RunOnceAttempt, RunOnceError, TaskAction, TaskResult, WorkOutcome};
use tokio::{process::ChildStdout, time::sleep};

use super::{CommandArgv, RunOnceArgs, log, output_incomplete_message, replay_output, task_failure};
use crate::{
    job::{check_answer::require_not_done, enclosing_calls::enclose, output_tail::OutputTail},
    supervisor::{
        CommandExit, CommandSlot, OutputForwarder, SupervisedCommand, Supervisor, SupervisorStopReason,
        is_executable, lock_lost, open_pseudo_terminal, signal_from_exit_code,
    },
};

/// Maximum number of output bytes that are stored for later calls.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Follows the actions of a task's attempt while holding the task's lock.
pub(super) struct RunOnceExecutor<'a> {
    pub(super) args: &'a RunOnceArgs,
    pub(super) global: &'a GlobalArgs,
    pub(super) name: &'a str,
    pub(super) attempt: &'a mut RunOnceAttempt,
    pub(super) supervisor: &'a Supervisor,
}

/// How the command of this call ended.
enum CommandEnd {
    /// The command succeeded. Holds whether its output was forwarded.
    Succeeded(Result<(), CliError>),
    /// The command failed for this reason. The call fails with this error unless the task turns out to be done.
    Failed(String, CliError),
}

impl RunOnceExecutor<'_> {
    pub(super) async fn work(mut self) -> Result<(), CliError> {
        // The slot makes the supervisor wait until an outcome is recorded.
        let (mut slot, mut end) = (self.supervisor.reserve_slot()?, None);
        let mut action = self.attempt.next_action().await;
        let last = loop {
            action = match action {
                Ok(TaskAction::Check) => {
                    let outcome = self.check(&mut slot).await;
                    self.attempt.report_check(outcome).await
                }
                Ok(TaskAction::Wait(rest)) => {
                    log(&format!(
                        "the check of {} reports not done. Checking again in {}, when --grace has passed",
                        self.name,
                        time(rest)
                    ));
                    // Without a slot, a signal ends the wait at once.
                    drop(slot);
                    sleep(rest).await;
                    slot = self.supervisor.reserve_slot()?;
                    self.attempt.next_action().await
                }
                Ok(TaskAction::Work) => {
                    let (outcome, command_end) = self.run_command(&mut slot).await;
                    end = Some(command_end);
                    self.attempt.report_work(outcome).await
                }
                Ok(TaskAction::Return(done)) => break Ok(Some(done)),
                Ok(TaskAction::Fail) => break Ok(None),
                Err(error) => break Err(error),
            };
        };
        match (last, end) {
            (Ok(_), Some(CommandEnd::Succeeded(forwarded))) => {
                forwarded.context(|| output_incomplete_message(self.name))
            }
            (Ok(Some(done)), _) => {
                replay_output(self.name, &done, self.args);
                Ok(())
            }
            (Ok(None), Some(CommandEnd::Failed(reason, failure))) => {
                log(&format!("{} failed: {reason}. The next call runs its command again", self.name));
                Err(failure)
            }
            (Ok(None), None) => unreachable!("only a command that was due can fail"),
            (Err(error @ RunOnceError::Unknown { .. }), Some(CommandEnd::Failed(_, failure))) => {
                log(&task_failure(error, self.global).to_string());
                Err(failure)
            }
            (Err(error), _) => Err(task_failure(error, self.global)),
        }
    }

    async fn run_command(&mut self, slot: &mut CommandSlot) -> (WorkOutcome, CommandEnd) {
        let not_started = |failure| {
            (WorkOutcome::NotStarted, CommandEnd::Failed("it could not be started".to_owned(), failure))
        };
        // A script can also exit with the codes of a missing program, after it has taken effect.
        let is_missing = !is_executable(&self.args.command[0]);
        let stdout = match self.start(slot) {
            Ok(stdout) => stdout,
            Err(failure) => return not_started(failure),
        };
        let mut captured = OutputTail::new(OUTPUT_BYTES_MAX);
        let (exit, forwarded) = forward_output(slot, stdout, &mut captured).await;
        let stopped = CliError::Code(CliExitCode::Precondition as u8);
        let (reason, failure, is_declared_safe) = match exit {
            Ok(CommandExit::Code(code @ (126 | 127))) if is_missing => {
                return not_started(CliError::Code(code));
            }
            // The exit code says nothing after a forwarded signal: many programs then exit with 0 or 1, regardless of
            // their progress.
            Ok(CommandExit::Code(..=128))
                if matches!(self.supervisor.stop_reason(), Some(SupervisorStopReason::Signal(_))) =>
            {
                (
                    "a signal arrived before all of its processes had exited".to_owned(),
                    self.supervisor.failure(),
                    false,
                )
            }
            Ok(CommandExit::Code(0)) => {
                return (WorkOutcome::Done(task_result(captured)), CommandEnd::Succeeded(forwarded));
            }
            Ok(CommandExit::Code(code)) => {
                let reason = signal_from_exit_code(code)
                    .map_or(format!("it exited with code {code}"), |signal| {
                        format!("it was terminated by signal {signal}")
                    });
                (
                    reason,
                    CliError::Code(code),
                    self.args.retry_on.as_ref().is_some_and(|safe| safe.lists(code)),
                )
            }
            Ok(CommandExit::TimedOut | CommandExit::Cancelled) => {
                let timeout = time(self.args.supervision.timeout.unwrap_or_default());
                (format!("it timed out after {timeout}"), stopped, false)
            }
            Err(failure) if failure == lock_lost() => {
                ("its lock was not renewed in time".to_owned(), stopped, false)
            }
            Err(failure) => (failure.to_string(), stopped, false),
        };
        (
            WorkOutcome::Failed { reason: reason.clone(), is_declared_safe },
            CommandEnd::Failed(reason, failure),
        )
    }

    /// Runs the `--check` command.
    async fn check(&mut self, slot: &mut CommandSlot) -> CheckOutcome {
        let CommandArgv(words) =
            self.args.check.as_ref().expect("only a call with a check is told to run it");
        let mut captured = OutputTail::new(OUTPUT_BYTES_MAX);
        let command = self.with_environment(self.args.supervision.command(words)).unattended();
        let mut outputs = match slot.start(command.stdout(Stdio::piped()).pipe_stderr(true)) {
            Ok(outputs) => outputs,
            Err(failure) => return CheckOutcome::Failed(failure.to_string()),
        };
        let stdout = outputs.stdout.take().expect("stdout is piped");
        let stderr = OutputForwarder::start(outputs);
        let exit = captured.read_to_end(stdout, slot).await;
        let last_stderr_line = stderr.last_line().await;
        CheckOutcome::Failed(match exit {
            _ if self.supervisor.stop_reason().is_some() => "it was stopped".to_owned(),
            Ok(CommandExit::Code(0)) => return CheckOutcome::Done(task_result(captured)),
            Ok(CommandExit::Code(code)) => match require_not_done(code, &last_stderr_line) {
                Ok(()) => return CheckOutcome::NotDone,
                Err(failure) => failure,
            },
            Ok(CommandExit::TimedOut | CommandExit::Cancelled) => "it timed out".to_owned(),
            Err(failure) => failure.to_string(),
        })
    }

    fn with_environment(&self, command: SupervisedCommand) -> SupervisedCommand {
        enclose(command, &format!("once {}", self.name))
            .env("SEQUOR_ONCE", self.name)
            .env("SEQUOR_ONCE_TOKEN", self.attempt.token().to_string())
    }

    /// Starts the command, and returns its stdout. On a terminal, the command writes to a pseudo-terminal, so that it
    /// does not buffer its output.
    fn start(&self, slot: &mut CommandSlot) -> Result<ChildStdout, CliError> {
        let command = self.with_environment(self.args.supervision.command(&self.args.command));
        let is_terminal = std::io::stdout().is_terminal();
        // Without a free pseudo-terminal, a pipe still delivers all output.
        let Some((reader, writer)) = is_terminal.then(open_pseudo_terminal).and_then(Result::ok) else {
            return Ok(slot.start(command.stdout(Stdio::piped()))?.stdout.expect("stdout is piped"));
        };
        let reader = ChildStdout::from_std(reader.into()).map_err(cannot("read a pseudo-terminal"))?;
        slot.start(command.stdout(writer))?;
        Ok(reader)
    }
}

fn task_result(mut captured: OutputTail) -> TaskResult {
    captured.truncate_front(OUTPUT_BYTES_MAX);
    if captured.dropped == 0 { TaskResult::Value(captured.bytes.into()) } else { TaskResult::Discarded }
}

/// Forwards and captures the command's stdout until the command exits. Also returns whether forwarding succeeded. A
/// forwarding error does not stop the command, so that `| head` cannot kill it.
async fn forward_output(
    slot: &mut CommandSlot,
    mut stdout: ChildStdout,
    captured: &mut OutputTail,
) -> (Result<CommandExit, CliError>, Result<(), CliError>) {
    let mut forwarded = Ok(());
    let forward = async {
        while let Some(chunk) = captured.read(&mut stdout).await {
            if forwarded.is_ok() {
                StdStream::Out.push(chunk);
                forwarded = output_queue::flush_stdout().await;
            }
        }
    };
    let end = tokio::select! {
        () = forward => slot.wait().await,
        end = slot.wait() => end,
    };
    // Drain the pipe without forwarding, so that a slow reader of stdout does not delay recording the outcome.
    let rest = captured.drain_pipe(&stdout);
    if forwarded.is_ok() {
        StdStream::Out.push(rest);
    }
    (end, forwarded)
}
