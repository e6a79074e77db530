//! Executes the command of one scheduled run, and records its outcome.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::{buffered_stdout, humanize::format_timestamp, sanitize::sanitize},
};
use sequor_jobs::{ScheduleClient, ScheduledRun, TaskAttempt, TaskError};
use tokio::{sync::Notify, time::sleep};

use crate::{
    job::task_executor::{OutputMode, TaskEnd, TaskExecutor},
    supervisor::{CommandArgs, CommandSlot, Supervisor},
};

/// Delay before retrying after an error.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The `SEQUOR_CONTEXT` of a command without a context. If the variable were unset, the command would find the worker's
/// default context file. The error for a missing file shows this text.
const NO_CONTEXT: &str = "/nonexistent/(see sequor cron run --command-context)";

pub(super) fn log(text: &str) {
    buffered_stdout::print_notice("sequor cron", &sanitize(text));
}

/// Logs a failed operation, and sleeps before the next attempt.
///
/// # Errors
/// Fails if the ACL denies the operation, because retrying would not help.
pub(super) async fn log_and_back_off(error_context: &str, failure: CliError) -> Result<(), CliError> {
    if let CliError::Message { exit: CliExitCode::NotAllowed, .. } = failure {
        // Replace the brokers' error. It names the narrowest ACL rule for the rejected request, whereas a worker needs
        // the rule `cron *`.
        let text =
            "the cluster rejected this worker. It needs the ACL rule `cron *`: see `sequor access list`";
        return Err(CliExitCode::NotAllowed.with_message(format!("{error_context}: {text}")));
    }

    log(&format!("{error_context}: {failure}"));
    sleep(RETRY_DELAY).await;
    Ok(())
}

/// Retries a request until it succeeds.
///
/// # Errors
/// Fails if the ACL denies the request: see [`log_and_back_off`].
pub(super) async fn retry_until_ok<T, E: Into<CliError>, F: Future<Output = Result<T, E>>>(
    error_context: &str,
    request: impl Fn() -> F,
) -> Result<T, CliError> {
    loop {
        match request().await.map_err(Into::into) {
            Ok(response) => return Ok(response),
            Err(failure) => log_and_back_off(error_context, failure).await?,
        }
    }
}

/// A scheduled run that this worker has claimed.
pub(super) struct ClaimedRun {
    pub(super) scheduled_run: ScheduledRun,
    pub(super) schedule_client: ScheduleClient,
    pub(super) supervisor: Supervisor,
    /// The path of the context file for the command, if it may use the cluster.
    pub(super) command_context: Option<String>,
    /// Is notified if the schedule is paused, or this machine no longer allows it.
    pub(super) stop_retries_signal: Arc<Notify>,
}

impl ClaimedRun {
    /// Executes the run's task, and then finishes or abandons the run.
    pub(super) async fn execute_and_finish(self, mut attempt: TaskAttempt, mut slot: CommandSlot) {
        let Self { scheduled_run: run, schedule_client, supervisor, .. } = &self;
        let error_context = format!("{}: cannot record the outcome", run.schedule_name);
        let written = if Box::pin(self.try_execute_task(&mut attempt, &mut slot)).await {
            retry_until_ok(&error_context, || schedule_client.finish_run(run)).await.map(drop)
        } else {
            // Release the claim explicitly, instead of relying on lease expiry. Log time does not advance while no
            // broker runs, so the lease may still be alive, and then only this worker knows that the command has
            // stopped.
            retry_until_ok(&error_context, || schedule_client.release_claim(run)).await
        };
        if let Err(rejection) = written {
            supervisor.stop_on_access_denied(rejection);
        }
    }

    /// Executes the task, and logs a failure. Returns `false` if another worker may have to continue it.
    async fn try_execute_task(&self, attempt: &mut TaskAttempt, slot: &mut CommandSlot) -> bool {
        let ScheduledRun { schedule_name, fire_time_ms, schedule, .. } = &self.scheduled_run;
        let fire_time = format_timestamp(*fire_time_ms);
        let task_name = format!("{schedule_name} at {fire_time}");
        let executor = TaskExecutor {
            display_name: &task_name,
            log,
            command: schedule.command.iter().map(Into::into).collect(),
            retry_options: &schedule.retry,
            supervision_args: CommandArgs {
                timeout: schedule.timeout,
                leave_running: schedule.leave_running,
            },
            output: OutputMode::Logged,
            environment: vec![
                ("SEQUOR_FIRE_TIME", fire_time),
                ("SEQUOR_CONTEXT", self.command_context.as_deref().unwrap_or(NO_CONTEXT).to_owned()),
                ("SEQUOR_FENCING_TOKEN", String::new()),
            ],
            input_files_by_env_var: Vec::new(),
            cancellation: Some(self.cancelled().boxed().shared()),
            stop_retries_signal: Some(&self.stop_retries_signal),
            supervisor: &self.supervisor,
        };

        match executor.execute(attempt, slot).await {
            Ok(TaskEnd::Succeeded(_) | TaskEnd::FoundDone(_)) => return true,
            Ok(TaskEnd::Failed(failure)) => {
                log(&format!("{task_name} failed: {}", failure.reason));
                // The command has exited by itself and has no retry left, even if this worker is stopping.
                if matches!(failure.error, CliError::Code(code) if schedule.retry.is_retryable_exit_code(code))
                {
                    return true;
                }
            }
            Ok(TaskEnd::Unknown(outcome, _)) => {
                let check = outcome.check_error.map(|error| format!(". Its check failed: {error}"));
                log(&format!(
                    "the outcome of {task_name} is unknown: {}{}",
                    outcome.reason,
                    check.unwrap_or_default()
                ));
            }
            Ok(TaskEnd::Stopped) => log(&format!("{task_name} was stopped before its next attempt")),
            Err(error) => {
                let names_task = matches!(
                    error,
                    TaskError::ResultUnavailable(_) | TaskError::Superseded(_) | TaskError::Unrecorded { .. }
                );
                let message = CliError::from(error).to_string();
                log(&if names_task { message } else { format!("{task_name}: {message}") });
                sleep(RETRY_DELAY).await;
                return false;
            }
        }
        self.supervisor.stop_reason().is_none()
    }

    /// Waits until the run is cancelled.
    async fn cancelled(&self) {
        while self.schedule_client.wait_for_cancellation(&self.scheduled_run).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }
}
